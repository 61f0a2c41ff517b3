//! All nodes, each behind its fence.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_control_client::controller::{version_from_wire, version_to_wire};
use lakebed_placement::{Node, NodeRole, StateVersion};
use lakebed_proto::metadata::FENCING_TOKEN;
use lakebed_proto::v1;
use lakebed_transport::version::{PROTOCOL, TRIM_PROTOCOL};
use lakebed_types::NodeId;
use lakebed_types::fence::Fence;
use tokio::time::timeout;
use tonic::{Request, Status};

use crate::environment::{self, STORE};
use crate::grpc::{self, Call, Reply, reply};
use crate::network::{self, Link};
use crate::pageserver::{self, Pageserver, Store};
use crate::safekeeper::{self, Safekeeper};
use crate::site::{site, wait};
use crate::{Mutant, checks};

pub const SAFEKEEPERS: [NodeId; 4] = [NodeId(1), NodeId(2), NodeId(3), NodeId(4)];
pub const PAGESERVERS: [NodeId; 3] = [NodeId(11), NodeId(12), NodeId(13)];

pub fn all() -> impl Iterator<Item = NodeId> {
    SAFEKEEPERS.into_iter().chain(PAGESERVERS)
}

#[derive(Default)]
pub struct Nodes {
    pub safekeepers: BTreeMap<NodeId, Safekeeper>,
    pub pageservers: BTreeMap<NodeId, Pageserver>,
    pub store: Store,
    /// The newest state of which each has heard.
    pub seen: BTreeMap<NodeId, StateVersion>,
    /// Those that run a release without Postgres 19.
    pub outdated: Vec<NodeId>,
    incarnations: BTreeMap<NodeId, u64>,
    fences: BTreeMap<NodeId, Fence>,
    starts: u64,
}

impl Nodes {
    /// Starts or restarts a node.
    pub fn start(&mut self, node: NodeId) {
        self.starts += 1;
        self.fences.insert(node, Fence::new(self.starts));
        if SAFEKEEPERS.contains(&node) {
            self.safekeepers.entry(node).or_default();
        } else {
            self.pageservers.entry(node).or_default().restart();
            self.incarnations.insert(node, self.starts);
        }
    }

    pub fn describe(&self, node: NodeId) -> Node {
        Node {
            role: if SAFEKEEPERS.contains(&node) {
                NodeRole::Safekeeper
            } else {
                NodeRole::Pageserver
            },
            address: network::address(node),
            incarnation: self.incarnations.get(&node).copied().unwrap_or(1),
            draining: false,
            lost: false,
            zone: String::new(),
            evacuation: None,
        }
    }

    pub fn heartbeat(&self, node: NodeId) -> v1::RegisterNodeRequest {
        let Node {
            address, incarnation, ..
        } = self.describe(node);
        let (role, timelines) = match self.safekeepers.get(&node) {
            Some(safekeeper) => (v1::NodeRole::Safekeeper, safekeeper.0.len()),
            None => (
                v1::NodeRole::Pageserver,
                self.pageservers[&node]
                    .0
                    .values()
                    .map(|shard| shard.running.len())
                    .sum(),
            ),
        };
        v1::RegisterNodeRequest {
            node_id: node.0,
            role: role.into(),
            address,
            incarnation,
            timelines: timelines as _,
            protocol: if self.outdated.contains(&node) {
                TRIM_PROTOCOL
            } else {
                PROTOCOL
            },
            store: STORE.to_owned(),
            seen: self.seen.get(&node).map(version_to_wire),
            ..Default::default()
        }
    }
}

pub async fn send_heartbeats(node: NodeId) {
    loop {
        let send = async {
            let mut report = site(|s| s.is_up(Link::From(node)).then(|| s.nodes.heartbeat(node)))?;
            if site(|s| s.is(Mutant::IgnoresObjections)) {
                (report.seen, report.timelines) = (None, 0);
            }
            let seen = version_from_wire(&rpc!(register_node, Request::new(report)).await.ok()?.state?);
            site(|s| {
                (s.is_up(Link::To(node)) && s.nodes.seen.get(&node).is_none_or(|own| seen.is_after(own)))
                    .then(|| s.nodes.seen.insert(node, seen))
            })
        };
        let _ = futures::future::join(timeout(Duration::from_secs(2), send), wait(1)).await;
    }
}

pub async fn execute(node: NodeId, call: &Call) -> Result<Reply, Status> {
    let (is_safekeeper, method) = (SAFEKEEPERS.contains(&node), call.method.as_str());
    let deleted = match method {
        "GiveUpTimeline" => Some(grpc::named(&call.message::<v1::DeleteTimelineRequest>().timeline)),
        "DeleteTimeline" if !is_safekeeper => Some(grpc::timeline(
            &call.message::<v1::DeletePageserverTimelineRequest>().timeline,
        )),
        "SetTenantKeys" => {
            let condition = message!(KeyCondition {
                state: v1::KeyState::Available
            });
            let hold = |key: v1::WrappedTenantKey| {
                message!(HeldTenantKey {
                    condition: condition.clone(),
                    version: key.version,
                    plaintext_remaining: 0_u64
                })
            };
            return reply(v1::SetTenantKeysResponse {
                keys: call
                    .message::<v1::SetTenantKeysRequest>()
                    .keys
                    .into_iter()
                    .map(hold)
                    .collect(),
            });
        }
        "Probe" => return Err(Status::unimplemented("")),
        "ReadMeter" => return reply(()),
        _ => None,
    };
    if let Some(timeline) = deleted
        && let Some(backup) = environment::backup().await
    {
        site(|s| s.check(checks::deletion(backup.state(), timeline)));
    }
    site(|s| {
        let unfenced = if is_safekeeper {
            Mutant::UnfencedSafekeepers
        } else {
            Mutant::UnfencedPageservers
        };
        if matches!(
            method,
            "AttachShard" | "CreateTimeline" | "DeleteTimeline" | "GiveUpTimeline"
        ) && !s.is(unfenced)
        {
            let token = call
                .metadata(FENCING_TOKEN)
                .and_then(|token| token.parse().ok())
                .expect("a fencing token");
            let admitted = s.nodes.fences.get_mut(&node).expect("a node").admit(token);
            admitted.map_err(|issued| grpc::refusal(FENCING_TOKEN, issued))?;
        }
        match is_safekeeper {
            true => safekeeper::execute(s, node, call)
                .ok_or_else(|| Status::not_found("the timeline is unknown, or the call is outdated"))?,
            false => pageserver::execute(s, node, call)
                .ok_or_else(|| Status::failed_precondition("it lacks the shard or the timeline"))?,
        }
    })
}
