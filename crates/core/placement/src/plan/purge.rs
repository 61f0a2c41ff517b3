//! Deletes a timeline on one shard, and before it any descendants that the controllers do not know.
//!
//! A former owner can store a branch after its purge, and a recovery's backup can lack one. The pageserver then refuses to delete
//! the parent, and names the branch.
//!
//! A branch is logged before it is stored, and only below a live parent. So a state in which a timeline is being deleted has every
//! descendant that any later state has, and even a deposed leader judges correctly. No recovery returns to an earlier state,
//! because deletions wait for a backup. During a recovery's hold, an unknown branch may have commits that somebody still wants.

use lakebed_types::{TenantId, TimelineId};

use crate::recovery::aftermath;
use crate::state::{State, TimelineState};

/// The deletions of one [`DeleteOnShard`](super::Action::DeleteOnShard).
#[derive(Debug)]
pub struct Purge {
    tenant: TenantId,
    /// The planned timeline, and then a child of each.
    path: Vec<TimelineId>,
}

impl Purge {
    /// Begins with the planned timeline.
    pub fn new(tenant: TenantId, timeline: TimelineId) -> Purge {
        Purge {
            tenant,
            path: vec![timeline],
        }
    }

    /// The timeline to delete now; `None` when all are deleted.
    pub fn target(&self) -> Option<TimelineId> {
        self.path.last().copied()
    }

    /// The pageserver has deleted the target.
    pub fn deleted(&mut self) {
        self.path.pop();
    }

    /// The pageserver has refused because of `child`. Makes that the target and returns true, if it may be deleted.
    #[must_use]
    pub fn descend(&mut self, state: &State, child: TimelineId) -> bool {
        let may_delete = state.tenants.get(&self.tenant).is_some_and(|tenant| {
            let planned = self.path.first().and_then(|id| tenant.timelines.get(id));
            planned.is_some_and(|planned| planned.state == TimelineState::Deleting)
                && !tenant.timelines.contains_key(&child)
                && !self.path.contains(&child)
                && aftermath::held_until(state, state.clock_unix_micros).is_none()
        });
        self.path.extend(may_delete.then_some(child));
        may_delete
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::*;

    #[test]
    fn only_unknown_descendants_of_a_purged_branch_are_deleted() {
        let [main, dev, child, grandchild] = [1, 2, 8, 9].map(timeline_id);
        let (mut state, mut purge) = (active(), Purge::new(tenant_id(1), dev));
        assert!(!purge.descend(&State::default(), child));
        assert!(!purge.descend(&state, child), "this state is older than both");
        apply(&mut state, branch("dev", 2, 1, 1500)).unwrap();
        make_ready(&mut state, 2);
        assert!(!purge.descend(&state, child), "a later state may have it");

        let timelines = &mut state.tenants.get_mut(&tenant_id(1)).unwrap().timelines;
        timelines.get_mut(&dev).unwrap().state = TimelineState::Deleting;
        assert!(apply(&mut state, branch("late", 8, 2, 1500)).is_err());
        assert!(!purge.descend(&state, main));
        let mut held = state.clone();
        aftermath::hold(&mut held, state.clock_unix_micros + 1);
        assert!(!purge.descend(&held, child));
        assert!(purge.descend(&state, child) && purge.descend(&state, grandchild));
        assert!(!purge.descend(&state, child), "a cycle");
        for expected in [Some(grandchild), Some(child), Some(dev), None] {
            assert_eq!(purge.target(), expected);
            purge.deleted();
        }
    }
}
