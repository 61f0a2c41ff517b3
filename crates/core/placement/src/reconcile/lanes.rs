//! Which steps may be under way together.
//!
//! Each node has lanes of its own, and so has the log: a node that does not answer keeps its steps waiting until their
//! time is over, and must not keep those of others from beginning.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{NodeId, ShardIdentity, TenantId, TimelineId};

use crate::plan::Action;
use crate::{Command, Intent};

/// Steps under way at a time on one node, and proposals to the log.
const MAX_RUNNING: usize = 32;

/// What steps under way on one node must not share.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    Shard(TenantId, ShardIdentity),
    Safekeeper(TimelineId),
    Proposal(Command),
}

/// The node that a step is for, none for the log, and its lane there.
pub(super) fn lane(intent: &Intent) -> (Option<NodeId>, Lane) {
    let call = match intent {
        // If the node could leave and rejoin meanwhile, this would record a timeline that it no longer has.
        Intent::Propose(Command::CreatedOnSafekeeper { timeline, node, .. }) => {
            return (Some(*node), Lane::Safekeeper(*timeline));
        }
        Intent::Propose(command) => return (None, Lane::Proposal(command.clone())),
        Intent::Call(call) => call,
    };
    let lane = match &call.action {
        Action::AttachShard { shard, .. }
        | Action::CreateOnShard { shard, .. }
        | Action::DeleteOnShard { shard, .. }
        | Action::DetachOnShard { shard, .. }
        | Action::FillShard { shard, .. }
        | Action::RetireShard { shard }
        | Action::TakeOverShard { shard, .. }
        | Action::DropShard { shard } => Lane::Shard(call.tenant, shard.shard),
        Action::CreateOnSafekeeper { timeline, .. }
        | Action::TellSafekeeper { timeline, .. }
        | Action::DeleteOnSafekeeper { timeline }
        | Action::LeaveSafekeeper { timeline } => Lane::Safekeeper(*timeline),
    };
    (Some(call.node), lane)
}

/// The lanes of steps that are under way, by node.
#[derive(Debug, Default)]
pub(super) struct Lanes(BTreeMap<Option<NodeId>, BTreeSet<Lane>>);

impl Lanes {
    /// Takes the lane of a step, if that is free and its node has room for another step.
    pub(super) fn take(&mut self, intent: &Intent) -> bool {
        let (node, lane) = lane(intent);
        let taken = self.0.entry(node).or_default();
        taken.len() < MAX_RUNNING && taken.insert(lane)
    }

    pub(super) fn is_full(&self, node: Option<NodeId>) -> bool {
        self.0.get(&node).is_some_and(|taken| taken.len() >= MAX_RUNNING)
    }

    /// Whether no step holds this one's lane.
    pub(super) fn is_free(&self, intent: &Intent) -> bool {
        let (node, lane) = lane(intent);
        self.0.get(&node).is_none_or(|taken| !taken.contains(&lane))
    }

    /// A step has ended.
    pub(super) fn leave(&mut self, intent: &Intent) {
        let (node, lane) = lane(intent);
        if let Some(taken) = self.0.get_mut(&node) {
            taken.remove(&lane);
            if taken.is_empty() {
                self.0.remove(&node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::Call;

    use super::*;

    fn delete(node: u64, timeline: u8) -> Intent {
        Intent::Call(Call {
            node: NodeId(node),
            address: format!("n{node}:1"),
            tenant: TenantId([1; 16]),
            action: Action::LeaveSafekeeper {
                timeline: TimelineId([timeline; 16]),
            },
        })
    }

    #[test]
    fn a_safekeeper_does_not_leave_while_its_creation_is_being_recorded() {
        let mut lanes = Lanes::default();
        assert!(lanes.take(&Intent::Propose(Command::CreatedOnSafekeeper {
            tenant: TenantId([1; 16]),
            timeline: TimelineId([7; 16]),
            node: NodeId(1)
        })));
        assert!(!lanes.take(&delete(1, 7)));
    }

    #[test]
    fn a_node_that_does_not_answer_holds_up_nobody_else() {
        let mut lanes = Lanes::default();
        let begun = (0..100).filter(|timeline| lanes.take(&delete(1, *timeline)));
        assert_eq!(begun.count(), MAX_RUNNING);
        let tenant = TenantId([1; 16]);
        let rows = [
            (delete(2, 0), true, "another node"),
            (delete(2, 0), false, "the same object of one node"),
            (delete(2, 1), true, "another object there"),
            (
                Intent::Propose(Command::TenantDeleted { tenant }),
                true,
                "the log",
            ),
            (delete(1, 99), false, "the node without room"),
        ];
        for (step, begins, what) in rows {
            assert_eq!(lanes.take(&step), begins, "{what}");
        }
        lanes.leave(&delete(1, 0));
        assert!(lanes.take(&delete(1, 99)), "there is room again");
    }
}
