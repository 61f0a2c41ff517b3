//! All nodes, each behind its fence.

use std::collections::BTreeMap;

use lakebed_placement::{Call, Command, NodeRole};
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
    fences: BTreeMap<NodeId, Fence>,
    starts: u64,
}

impl Nodes {
    /// Starts or restarts a node, and returns its registration.
    pub fn start(&mut self, node: NodeId) -> Command {
        self.starts += 1;
        self.fences.insert(node, Fence::new(self.starts));
        let (role, incarnation) = if SAFEKEEPERS.contains(&node) {
            self.safekeepers.entry(node).or_default();
            (NodeRole::Safekeeper, 1)
        } else {
            self.pageservers.entry(node).or_default().restart();
            (NodeRole::Pageserver, self.starts)
        };
        Command::RegisterNode {
            node,
            role,
            address: node.to_string(),
            incarnation,
        }
    }

    pub fn execute(
        &mut self,
        call: &Call,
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
                pageserver.execute(call.tenant, &call.action, &mut self.store, is_slow)
            }
        };
        answer.unwrap_or(Answer::Failed)
    }
}
