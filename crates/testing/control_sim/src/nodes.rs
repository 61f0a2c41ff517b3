//! All nodes, each behind its fence.

use std::collections::BTreeMap;

use lakebed_placement::{Call, Command, Node, NodeRole, State, StateVersion};
use lakebed_proto::v1;
use lakebed_types::fence::{Fence, FencingToken};
use lakebed_types::{NodeId, TimelineId};

use crate::Mutant;
use crate::pageserver::{Pageserver, Store};
use crate::safekeeper::Safekeeper;

pub const SAFEKEEPERS: [NodeId; 4] = [NodeId(1), NodeId(2), NodeId(3), NodeId(4)];
pub const PAGESERVERS: [NodeId; 3] = [NodeId(11), NodeId(12), NodeId(13)];

pub fn all() -> impl Iterator<Item = NodeId> {
    SAFEKEEPERS.into_iter().chain(PAGESERVERS)
}

#[derive(Debug)]
pub enum Answer {
    /// With the timelines that could not be opened.
    Done(Vec<TimelineId>),
    InProgress,
    Failed,
    Fenced(FencingToken),
}

#[derive(Default)]
pub struct Nodes {
    pub safekeepers: BTreeMap<NodeId, Safekeeper>,
    pub pageservers: BTreeMap<NodeId, Pageserver>,
    pub store: Store,
    /// The newest state of which each has heard.
    pub seen: BTreeMap<NodeId, StateVersion>,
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
            address: node.to_string(),
            incarnation: self.incarnations.get(&node).copied().unwrap_or(1),
            draining: false,
            lost: false,
            zone: String::new(),
            evacuation: None,
        }
    }

    pub fn registration(&self, node: NodeId) -> Command {
        let Node {
            role,
            address,
            incarnation,
            ..
        } = self.describe(node);
        Command::RegisterNode {
            node,
            role,
            address,
            incarnation,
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
            protocol: u32::MAX,
            ..Default::default()
        }
    }

    pub fn execute(
        &mut self,
        call: &Call,
        state: &State,
        token: FencingToken,
        is_slow: bool,
        mutant: Option<Mutant>,
    ) -> Answer {
        let safekeeper = self.safekeepers.get_mut(&call.node);
        let unfenced = if safekeeper.is_some() {
            Mutant::UnfencedSafekeepers
        } else {
            Mutant::UnfencedPageservers
        };
        if call.action.is_fenced()
            && mutant != Some(unfenced)
            && let Err(issued) = self.fences.get_mut(&call.node).expect("a node").admit(token)
        {
            return Answer::Fenced(issued);
        }
        let answer = match safekeeper {
            Some(safekeeper) => safekeeper.execute(&call.action),
            None => {
                let pageserver = self.pageservers.get_mut(&call.node).expect("a node");
                pageserver.execute(call.tenant, &call.action, state, &mut self.store, is_slow)
            }
        };
        answer.unwrap_or(Answer::Failed)
    }
}
