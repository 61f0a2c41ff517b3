//! Measures the agents' hosts, and carries out the [moves that relieve them](lakebed_controller_core::balance::hosts).

use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{StreamExt, stream};
use lakebed_controller_core::balance::hosts::{self, Move};
use lakebed_controller_core::balance::{interval, sizes};
use lakebed_proto::v1;
use lakebed_proto::v1::host_loads_client::HostLoadsClient;

use crate::base::AgentCalls;
use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::work::restart::hand_over_for;

const TIMEOUT: Duration = Duration::from_secs(5);

const CONCURRENT_CALLS: usize = 64;

/// Runs while this member manages the cluster. A handover that has begun is stored, so any leader finishes it.
pub async fn relieve_hosts(controller: &Controller) {
    let (mut moves, mut round) = (FuturesUnordered::new(), Box::pin(next_round(controller)));
    loop {
        tokio::select! {
            orders = &mut round => {
                moves.extend(orders.into_iter().map(|order| carry_out(controller, order)));
                round.set(next_round(controller));
            }
            Some(()) = moves.next() => {}
        }
    }
}

async fn next_round(controller: &Controller) -> Vec<Move> {
    tokio::time::sleep(interval(controller.config.timeouts())).await;
    let mut agents = controller.core().agents.list();
    agents.retain(|agent| agent.alive);
    let calls = stream::iter(agents).map(|agent| async move {
        let call = async |channel| {
            HostLoadsClient::new(channel)
                .get_host_load(v1::LoadRequest::default())
                .await
        };
        let load = AgentCalls::of(controller)
            .connections()
            .call(&agent.address, TIMEOUT, call)
            .await;
        let load = load
            .inspect_err(|error| tracing::debug!(agent = agent.name, %error, "no report of the host's load"));
        agent.name.parse().ok().zip(load.ok())
    });
    let reports: Vec<_> = calls.buffer_unordered(CONCURRENT_CALLS).collect().await;
    let state = controller.raft.state();
    let (tables, mut core) = (controller.raft.tables(), controller.core());
    let reports = reports.into_iter().flatten().collect();
    sizes::record(&mut core, &state, &reports);
    hosts::record(&mut core, reports);
    match controller.config.auto_repair {
        true => hosts::plan(&mut core, &state, &tables, unix_micros()),
        false => Vec::new(),
    }
}

async fn carry_out(controller: &Controller, order: Move) {
    let Move {
        endpoint,
        from,
        to,
        reason,
        ..
    } = &order;
    let request = v1::HandOverRequest {
        endpoint: endpoint.clone(),
        to_agent: to.to_string(),
        // One attempt, because each delays the clients.
        timeout_ms: 1,
        ..Default::default()
    };
    if let Err(status) = hand_over_for(controller, request, None, Some(&order)).await {
        return tracing::info!(endpoint, %from, %to, error = status.message(), "an automatic handover has failed");
    }
    let tenant = controller.decide(|core, state| Some(core.index.find(state, endpoint).ok()?.tenant.0));
    let details = format!("endpoint={endpoint} from={from} to={to} reason={reason}");
    let action = if to == from {
        "ResizeBuffers"
    } else {
        "MoveEndpoint"
    };
    controller.audit_own(action, &details, tenant).await;
}
