//! Probes the other voters and this member's Raft thread, and acts on the verdict of [`Fitness`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use lakebed_controller_core::fitness::{Fitness, Observation, Peer};

use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::base::raft_node::ELECTION_TICKS;

const INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the controller stops.
pub(crate) async fn run(controller: Arc<Controller>) {
    controller.ending.run_until_cancelled(watch(&controller)).await;
}

async fn watch(controller: &Controller) {
    let (own, raft) = (controller.config.node_id, &controller.raft);
    let election_timeout = Duration::from_millis(controller.config.raft_tick_ms) * ELECTION_TICKS as u32;
    let mut fitness = Fitness::new(own, election_timeout);
    loop {
        let (began, mut seen) = (Instant::now(), Observation::default());
        tokio::time::sleep(INTERVAL).await;
        let status = controller.raft_status();
        if status.voters.contains(&own) || status.learners.contains(&own) {
            let mut probes = Vec::new();
            for id in status.voters.into_iter().filter(|id| *id != own) {
                probes.push(async move { (id, probe(controller, id).await) });
            }
            seen.peers = join_all(probes).await.into_iter().collect();
        }
        (seen.turns, seen.leader) = raft.progress();
        seen.hears_leader = controller.peers.take_senders().contains(&seen.leader);
        seen.elapsed = began.elapsed();
        let verdict = fitness.observe(&seen);
        let (yields, successor) = (verdict.yields_to.is_some(), verdict.transfer_to);
        controller.fitness.send_if_modified(|known| {
            match (&known.fault, &verdict.fault) {
                (None, Some(fault)) => tracing::warn!("this controller is unfit: {fault}"),
                (Some(_), None) => tracing::info!("this controller is fit again"),
                _ => {}
            }
            std::mem::replace(known, verdict) != *known
        });
        raft.hide_leader(if yields { seen.leader } else { 0 });
        if let Some(successor) = successor {
            raft.hand_over_to(successor);
        }
    }
}

async fn probe(controller: &Controller, id: u64) -> Result<Peer, String> {
    let address = controller.member(id).ok_or("its address is unknown")?.address;
    let sent = unix_micros();
    let info = controller
        .probe(&address)
        .await
        .map_err(|error| error.to_string())?;
    if info.node_id != id {
        return Err(format!("{address} leads to controller {}", info.node_id));
    }
    let mut peer = Peer::default();
    peer.leader = info.leader_id;
    if let Some(vitals) = info.vitals {
        // The smallest offset that fits the round trip, so that a delay is not taken for skew.
        let clock = vitals.clock_unix_micros;
        peer.clock_offset_micros = clock.saturating_sub(clock.max(sent).min(unix_micros()));
        peer.problem = vitals.problem;
    }
    Ok(peer)
}
