//! Finds a controller's group through the `peers` of its configuration.
//!
//! An empty controller asks the leader to add it. A group is founded only when every peer answers and is empty, and only by
//! the lowest ID, so there is never a second one.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use lakebed_control_client::controller::Client;
use lakebed_placement::state::FORMAT;
use lakebed_proto::v1;

use crate::base::controller::{Controller, PROPOSE_TIMEOUT};
use crate::base::nodes::NodeError;

const RETRY: Duration = Duration::from_millis(250);

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for the leader's snapshot to arrive before this controller asks again.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

impl Controller {
    /// Asks whichever controller is at an address who it is.
    pub(crate) async fn probe(&self, address: &str) -> Result<v1::MemberInfo, NodeError> {
        let ask = async |channel| Client::new(channel).get_member(v1::GetMemberRequest {}).await;
        self.peers.connections.call(address, PROBE_TIMEOUT, ask).await
    }
}

/// Runs until the controller stops.
pub(crate) async fn run(controller: Arc<Controller>) {
    controller
        .ending
        .run_until_cancelled(find_group(&controller))
        .await;
}

async fn find_group(controller: &Controller) {
    let mut status = controller.raft.status();
    let patience = tokio::time::Instant::now() + SNAPSHOT_TIMEOUT;
    loop {
        // Also finds peers whose addresses have changed.
        let peers = probe_all(controller).await;
        if controller.raft_status().voters.is_empty()
            && let Err(obstacle) = join(controller, &peers).await
            && controller.peers.set_join_obstacle(&obstacle)
        {
            tracing::info!(obstacle, "cannot join the other controllers yet; retrying");
        }
        tokio::time::sleep(RETRY).await;
        // Its own name may take a while to resolve.
        let is_done = controller.peers.knows_self()
            || controller.config.peers.is_empty()
            || tokio::time::Instant::now() > patience;
        if is_done && status.wait_for(|status| status.leader == 0).await.is_err() {
            return;
        }
    }
}

type Probed<'a> = (&'a String, Result<v1::MemberInfo, NodeError>);

/// The other peers, and what they said.
async fn probe_all(controller: &Controller) -> Vec<Probed<'_>> {
    let probes = controller
        .config
        .peers
        .iter()
        .map(|address| async move { (address, controller.probe(address).await) });
    let mut peers = join_all(probes).await;
    peers.retain(|(address, answer)| match answer {
        Ok(peer) if peer.process == controller.process => {
            controller.peers.found_self(address);
            false
        }
        Ok(peer) => {
            controller.peers.found(peer.node_id, address);
            true
        }
        Err(_) => true,
    });
    peers
}

async fn join(controller: &Controller, peers: &[Probed<'_>]) -> Result<(), String> {
    let (id, mut status) = (controller.config.node_id, controller.raft.status());
    let answered = || {
        peers
            .iter()
            .filter_map(|(address, answer)| Some((*address, answer.as_ref().ok()?)))
    };
    if let Some((address, _)) = answered().find(|(_, peer)| peer.node_id == id) {
        return Err(format!(
            "the controller at {address} also has node_id {id}; give each controller its own"
        ));
    }
    if !controller.config.peers.is_empty() && !controller.peers.knows_self() {
        return Err("no address in `peers` leads to this controller; add its own".to_owned());
    }
    if let Some((address, _)) = answered().find(|(_, peer)| peer.leader_id != 0) {
        let own = controller.member(id).ok_or("its own address is unknown")?;
        let request = v1::AddControllerRequest {
            node_id: id,
            address: own.address,
            zone: own.zone,
            state_format: FORMAT,
        };
        let add = async |channel| Client::new(channel).add_controller(request).await;
        controller
            .peers
            .connections
            .call(address, 3 * PROPOSE_TIMEOUT, add)
            .await
            .map_err(|error| error.to_string())?;
        controller.raft.admit();
    } else if answered().any(|(_, peer)| !peer.empty) {
        // The peers that do not respond may be a working majority.
        let empty = 1 + answered().filter(|(_, peer)| peer.empty).count();
        if 2 * empty <= peers.len() {
            return Err(
                "the peers that it reaches have no leader; check that the others are running and connected"
                    .to_owned(),
            );
        }
        return Err("its peers have no leader; if most controllers have lost their directories, empty the rest and run `lakebed recover`".to_owned());
    } else if let Some(error) = peers.iter().find_map(|(_, answer)| answer.as_ref().err()) {
        return Err(format!("a new group needs all of `peers` to be running: {error}"));
    } else if answered().all(|(_, peer)| peer.node_id > id) {
        tracing::info!("all controllers are empty; founding their group");
        controller.raft.found();
    } else {
        return Err("the controller with the lowest ID is founding the group".to_owned());
    }
    let joined = tokio::time::timeout(
        SNAPSHOT_TIMEOUT,
        status.wait_for(|status| !status.voters.is_empty()),
    )
    .await;
    joined
        .map(drop)
        .map_err(|_| "the leader has not reached this controller; check its address".to_owned())
}
