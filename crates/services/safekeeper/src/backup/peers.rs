//! What the other members of a timeline say about it.
//!
//! The controller knows where safekeepers are; while it is away the addresses that it told last are used. A member that
//! does not answer in time has not reported, no more and no less. One whose address is not known is waited for likewise, and
//! the controller is asked again: safekeepers that start together do not find each other in its first answer.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use lakebed_control_client::controller::Client;
use lakebed_control_client::controllers::Controllers;
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{connect, convert, v1};
use lakebed_types::{Epoch, Generation, Lsn, NodeId, Term};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use super::plan::{Report, ShardReport};
use crate::storage::data_dir::Name;

/// How long a member may take to report.
const PATIENCE: Duration = Duration::from_secs(2);
/// A member that was silent for so long is not waited for again in this time: many timelines ask, and few at a time.
const REST: Duration = Duration::from_secs(5);
/// How long a controller may take.
const CONTROLLER_PATIENCE: Duration = Duration::from_secs(5);
/// The pause between two looks at the controller's list.
const FOLLOW: Duration = Duration::from_secs(10);
/// The same while nothing is known yet, or not where somebody is who is asked for.
const FOLLOW_FIRST: Duration = Duration::from_secs(1);

/// Where the other safekeepers are.
#[derive(Debug, Default)]
pub struct Peers {
    addresses: watch::Sender<BTreeMap<NodeId, String>>,
    /// Somebody asks for one that is not among them.
    unknown: Notify,
    connections: Mutex<BTreeMap<String, Channel>>,
    /// Who was silent, and until when nobody waits for them.
    silent: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Peers {
    /// Replaces what is known about where safekeepers are.
    pub fn set(&self, addresses: BTreeMap<NodeId, String>) {
        let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        connections.retain(|address, _| addresses.values().any(|known| known == address));
        drop(connections);
        self.addresses.send_replace(addresses);
    }

    /// Where one of them is, once that is known.
    async fn address(&self, node: NodeId) -> Option<String> {
        let mut addresses = self.addresses.subscribe();
        let is_known = |known: &BTreeMap<NodeId, String>| known.contains_key(&node);
        if !is_known(&addresses.borrow()) {
            self.unknown.notify_one();
        }
        let known = addresses.wait_for(is_known).await.ok()?;
        known.get(&node).cloned()
    }

    /// What one of them reports about a timeline; `None` when it does not, or was silent a moment ago.
    pub async fn ask(&self, node: NodeId, timeline: Name) -> Option<Report> {
        Some(report(node, &self.prompt_status(node, timeline).await?))
    }

    /// As [`Peers::ask`], with the hash of that member's store address. A node of another epoch is no member.
    pub(super) async fn ask_with_store(
        &self,
        node: NodeId,
        timeline: Name,
        epoch: Epoch,
    ) -> Option<(Report, u32)> {
        let status = self.prompt_status(node, timeline).await?;
        is_of_epoch(&status, epoch).then(|| (report(node, &status), status.store_hash))
    }

    pub(crate) async fn prompt_status(
        &self,
        node: NodeId,
        timeline: Name,
    ) -> Option<v1::SafekeeperTimelineStatus> {
        let silent = || self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        let begin = Instant::now();
        if silent().get(&node).is_some_and(|until| begin < *until) {
            return None;
        }
        let status = self.status(node, timeline).await;
        if status.is_none() && begin.elapsed() >= PATIENCE {
            silent().insert(node, Instant::now() + REST);
        }
        status
    }

    /// What one of them says about a timeline; `None` when it does not.
    pub async fn status(&self, node: NodeId, timeline: Name) -> Option<v1::SafekeeperTimelineStatus> {
        let asked = async {
            let address = self.address(node).await?;
            let channel = self.channel(&address).await?;
            let request = convert::timeline_ref(timeline.0, timeline.1);
            let answer = SafekeeperClient::new(channel).get_timeline_status(request).await;
            Some(answer.ok()?.into_inner())
        };
        let said = tokio::time::timeout(PATIENCE, asked).await.ok().flatten();
        if said.is_none()
            && let Some(address) = self.addresses.borrow().get(&node)
        {
            let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
            connections.remove(address);
        }
        said
    }

    /// WAL of one of them, as much of the range as it has: committed WAL, or on behalf of a term what it flushed.
    ///
    /// # Errors
    /// Why there is none, in words. After a silence of a few seconds that is the reason.
    pub async fn read(
        &self,
        node: NodeId,
        timeline: Name,
        (begin, end): (Lsn, Lsn),
        term: Term,
    ) -> Result<Vec<u8>, String> {
        let address = tokio::time::timeout(PATIENCE, self.address(node)).await;
        let address = address.ok().flatten().ok_or("its address is not known")?;
        let channel = tokio::time::timeout(PATIENCE, self.channel(&address)).await;
        let channel = channel.ok().flatten().ok_or("it cannot be reached")?;
        let request = v1::ReadWalRequest {
            timeline: Some(convert::timeline_ref(timeline.0, timeline.1)),
            begin_lsn: begin.0,
            end_lsn: end.0,
            committed_only: term == Term(0),
            term: term.0,
        };
        let mut wal = Vec::new();
        let read = async {
            let silent = |_| tonic::Status::deadline_exceeded("it does not go on");
            let mut client = SafekeeperClient::new(channel);
            let asked = tokio::time::timeout(PATIENCE, client.read_wal(request)).await;
            let mut chunks = asked.map_err(silent)??.into_inner();
            let wanted = usize::try_from(end.0 - begin.0).unwrap_or(usize::MAX);
            while wal.len() < wanted {
                let next = tokio::time::timeout(PATIENCE, chunks.message()).await;
                match next.map_err(silent)?? {
                    Some(chunk) => wal.extend_from_slice(&chunk.wal),
                    None => break,
                }
            }
            Ok::<(), tonic::Status>(())
        };
        match read.await {
            // What came before damage of its own may be what is asked for.
            Err(status) if wal.is_empty() => Err(status.to_string()),
            _ => Ok(wal),
        }
    }

    async fn channel(&self, address: &str) -> Option<Channel> {
        let known = {
            let connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
            connections.get(address).cloned()
        };
        if known.is_some() {
            return known;
        }
        let channel = connect(address).await.ok()?;
        let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        connections.insert(address.to_owned(), channel.clone());
        Some(channel)
    }

    /// Asks the controllers where safekeepers are, again and again, until `stop`; sooner when somebody asks for one that is not known.
    pub async fn follow(&self, controllers: Vec<String>, stop: CancellationToken) {
        loop {
            let listed = tokio::time::timeout(CONTROLLER_PATIENCE, list(&controllers)).await;
            let addresses = listed.ok().flatten();
            // A controller that has lost its directory knows no nodes.
            let known = addresses
                .filter(|addresses| !addresses.is_empty())
                .map(|addresses| self.set(addresses))
                .is_some();
            let pause = if known { FOLLOW } else { FOLLOW_FIRST };
            let soonest = Instant::now() + FOLLOW_FIRST;
            let sooner = async {
                self.unknown.notified().await;
                tokio::time::sleep_until(soonest).await;
            };
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
                () = sooner => {}
            }
        }
    }
}

async fn list(controllers: &[String]) -> Option<BTreeMap<NodeId, String>> {
    let get = |mut client: Client| async move {
        let request = v1::GetControllerStatusRequest {
            addresses_only: true,
            ..Default::default()
        };
        client.get_status(request).await
    };
    let controllers = Controllers::new(controllers.to_vec());
    let (_, status) = controllers
        .call_idempotent(CONTROLLER_PATIENCE, get, |_| false)
        .await;
    let safekeepers = status.ok()?.nodes.into_iter().filter_map(|registered| {
        let node = registered.node?;
        let role = v1::NodeRole::Safekeeper as i32;
        (registered.role == role).then_some((NodeId(node.node_id), node.address))
    });
    Some(safekeepers.collect())
}

pub(crate) fn is_of_epoch(status: &v1::SafekeeperTimelineStatus, epoch: Epoch) -> bool {
    let membership = status.membership.as_ref();
    membership.is_none_or(|members| Epoch::of(Generation(members.generation)) == epoch)
}

fn report(node: NodeId, status: &v1::SafekeeperTimelineStatus) -> Report {
    let shards = status.shard_reports.iter().filter_map(|shard| {
        let number = |wire: u32| u8::try_from(wire).ok();
        Some(ShardReport {
            shard: (number(shard.shard_count)?, number(shard.shard_index)?),
            generation: Generation(shard.generation),
            remote_consistent: Lsn(shard.remote_consistent_lsn),
            fed: shard.fed,
            slots: Lsn(shard.slots_lsn),
        })
    });
    Report {
        node,
        works: status.stopped_reason.is_empty(),
        commit: Lsn(status.commit_lsn),
        backup: Lsn(status.backup_lsn),
        shards: shards.collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn who_registers_late_is_asked_for_and_waited_for() {
        let peers = Arc::new(Peers::default());
        let known = |nodes: &[u64]| {
            nodes
                .iter()
                .map(|node| (NodeId(*node), format!("h{node}:1")))
                .collect()
        };
        peers.set(known(&[1]));
        assert_eq!(peers.address(NodeId(1)).await.as_deref(), Some("h1:1"));
        let asking = peers.clone();
        let late = tokio::spawn(async move { asking.address(NodeId(2)).await });
        peers.unknown.notified().await;
        peers.set(known(&[1, 2]));
        assert_eq!(late.await.unwrap().as_deref(), Some("h2:1"));
    }
}
