//! The safekeepers' membership, and how it changes under a running proposer.
//!
//! The controller is polled periodically, and at once when a safekeeper rejects a request because it has a newer generation.
//! The proposer also adopts a newer membership from a safekeeper, so a change continues without a controller if the
//! members' addresses are known. It reports back when learners have caught up and when a generation is in effect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lakebed_control_client::branch::{Branch, Joining};
use lakebed_quorum::membership::Membership;
use lakebed_types::{Generation, Lsn, NodeId};
use tokio::sync::{Notify, watch};

/// Interval between requests for a newer membership that is known to exist.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The safekeepers of a branch at some time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Safekeepers {
    /// The voting members.
    pub membership: Membership,
    /// The learners, which receive WAL but do not vote.
    pub joining: Option<Joining>,
    /// `host:port` of each member and learner, where known.
    pub addresses: BTreeMap<NodeId, String>,
}

impl From<&Branch> for Safekeepers {
    fn from(branch: &Branch) -> Safekeepers {
        Safekeepers {
            membership: branch.membership.clone(),
            joining: branch.joining.clone(),
            addresses: branch.safekeepers.clone(),
        }
    }
}

impl Safekeepers {
    /// Merges the controller's view, whose addresses are useful even if it lags. Returns whether the membership is new.
    fn merge(&mut self, view: Safekeepers) -> bool {
        self.addresses.extend(view.addresses);
        if view.membership.generation >= self.membership.generation {
            self.joining = view.joining;
        }
        self.adopt(view.membership)
    }

    /// The number of the attempt to join, and its learners.
    pub(super) fn learners(&self) -> (u64, BTreeSet<NodeId>) {
        let joining = self.joining.as_ref();
        joining.map_or_else(Default::default, |joining| {
            (joining.attempt, joining.learners.clone())
        })
    }

    /// Adopts a membership if it is newer, and returns whether it was.
    fn adopt(&mut self, membership: Membership) -> bool {
        let later = membership.generation > self.membership.generation;
        if later {
            self.membership = membership;
        }
        let (members, (_, learners)) = (&self.membership, self.learners());
        self.addresses
            .retain(|node, _| members.contains(*node) || learners.contains(node));
        later
    }
}

/// A proposer's knowledge of its safekeepers, and its way to the control plane.
#[derive(Debug)]
pub struct Members {
    current: Safekeepers,
    /// The controller's latest view.
    told: watch::Receiver<Safekeepers>,
    /// Wakes the task that polls the controller.
    stale: Arc<Notify>,
    /// The last generation that is in force, with all who joined in it caught up; 0 before the first.
    settled: watch::Sender<Generation>,
    /// The attempt whose learners have caught up, while they have.
    caught_up: watch::Sender<Option<u64>>,
}

impl Members {
    /// Begins with what `told` holds.
    pub fn new(
        told: watch::Receiver<Safekeepers>,
        stale: Arc<Notify>,
        settled: watch::Sender<Generation>,
        caught_up: watch::Sender<Option<u64>>,
    ) -> Members {
        let current = told.borrow().clone();
        Members {
            current,
            told,
            stale,
            settled,
            caught_up,
        }
    }

    /// Without a controller: changes are heard of from safekeepers alone, and nobody is told.
    pub fn of(branch: &Branch) -> Members {
        let (_, told) = watch::channel(Safekeepers::from(branch));
        let (settled, caught_up) = (watch::Sender::default(), watch::Sender::default());
        Members::new(told, Arc::default(), settled, caught_up)
    }

    /// What the controller says, now and later.
    pub fn told(&self) -> watch::Receiver<Safekeepers> {
        self.told.clone()
    }

    pub(super) fn current(&self) -> &Safekeepers {
        &self.current
    }

    /// Merges the controller's latest view. Returns whether the membership is new.
    pub(super) fn refresh(&mut self) -> bool {
        let told = self.told.borrow_and_update().clone();
        self.current.merge(told)
    }

    /// Adopts a safekeeper's membership if it is newer, and returns whether it was.
    pub(super) fn adopt(&mut self, membership: Membership) -> bool {
        self.current.adopt(membership)
    }

    pub(super) fn poll_controller(&self) {
        self.stale.notify_one();
    }

    pub(super) fn settled(&self, generation: Generation) {
        replace(&self.settled, generation);
    }

    /// Learners of this attempt have caught up, or none have.
    pub(super) fn caught_up(&self, attempt: Option<u64>) {
        replace(&self.caught_up, attempt);
    }
}

/// Sets the value, and wakes watchers only if it changed.
pub(crate) fn replace<T: PartialEq>(tell: &watch::Sender<T>, new: T) {
    tell.send_if_modified(|known| {
        let changed = *known != new;
        *known = new;
        changed
    });
}

/// One proposer's progress through a membership change.
#[derive(Debug, Default)]
pub(super) struct Reconfiguration {
    /// The highest generation with which a safekeeper has rejected a request.
    observed: Generation,
    polled_at: Option<Instant>,
    /// A generation that a quorum has accepted, and the commit LSN at that time.
    accepted: Option<(Generation, Lsn)>,
}

impl Reconfiguration {
    pub(super) fn observed(&mut self, generation: Generation) {
        self.observed = self.observed.max(generation);
    }

    /// Whether to request a newer membership now.
    pub(super) fn should_poll(&mut self, current: &Safekeepers, now: Instant) -> bool {
        let is_due = self.observed > current.membership.generation
            && self.polled_at.is_none_or(|at| now - at >= POLL_INTERVAL);
        if is_due {
            self.polled_at = Some(now);
        }
        is_due
    }

    pub(super) fn accepted(&mut self, generation: Generation, commit: Lsn) {
        self.accepted = Some((generation, commit));
    }

    pub(super) fn superseded(&mut self) {
        self.accepted = None;
    }

    /// Returns the accepted generation, once, when its new members have flushed all WAL that was committed before it.
    /// Only then is a departing safekeeper replaced.
    pub(super) fn settle(
        &mut self,
        members: &Membership,
        flush_lsn: impl Fn(NodeId) -> Option<Lsn>,
    ) -> Option<Generation> {
        let (generation, commit) = self.accepted?;
        let caught_up = |node: &NodeId| members.old.contains(node) || flush_lsn(*node) >= Some(commit);
        let is_settled = members.new.iter().flatten().all(caught_up);
        self.accepted.take_if(|_| is_settled).map(|_| generation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn safekeepers(generation: u64, nodes: &[u64]) -> Safekeepers {
        Safekeepers {
            membership: Membership {
                generation: Generation(generation),
                old: nodes.iter().copied().map(NodeId).collect(),
                new: None,
            },
            joining: None,
            addresses: nodes
                .iter()
                .map(|node| (NodeId(*node), format!("at{generation}:{node}")))
                .collect(),
        }
    }

    #[test]
    fn a_generation_settles_once_when_its_new_members_reach_the_commit_lsn() {
        let joint = Membership {
            new: Some(safekeepers(2, &[2, 3, 4]).membership.old),
            ..safekeepers(2, &[1, 2, 3]).membership
        };
        let mut change = Reconfiguration::default();
        change.accepted(Generation(2), Lsn(100));
        let settled = [None, Some(Lsn(99)), Some(Lsn(100)), Some(Lsn(101))]
            .map(|flush| change.settle(&joint, |node| flush.filter(|_| node == NodeId(4))));
        assert_eq!(settled, [None, None, Some(Generation(2)), None]);
    }

    #[test]
    fn the_latest_generation_counts_whoever_tells_it() {
        let mut now = safekeepers(1, &[1, 2, 3]);
        // From a safekeeper, which knows no addresses.
        assert!(now.adopt(safekeepers(3, &[2, 3, 4]).membership));
        assert_eq!(
            now.addresses.keys().map(|node| node.0).collect::<Vec<_>>(),
            [2, 3]
        );
        // From a controller that is behind, about a safekeeper that has moved.
        assert!(!now.merge(safekeepers(2, &[1, 2, 3, 4])));
        assert_eq!(now.membership.generation, Generation(3));
        let addresses: Vec<_> = now.addresses.values().map(String::as_str).collect();
        assert_eq!(addresses, ["at2:2", "at2:3", "at2:4"]);
        assert!(!now.merge(safekeepers(3, &[2, 3, 4])));
        // Who is to join is reached, and is no member.
        let joins = |attempt| {
            Some(Joining {
                attempt,
                learners: [NodeId(7)].into(),
                within_bytes: 1,
            })
        };
        let with = |generation, attempt| Safekeepers {
            joining: joins(attempt),
            membership: safekeepers(generation, &[2, 3, 4]).membership,
            ..safekeepers(generation, &[2, 3, 4, 7])
        };
        assert!(!now.merge(with(3, 1)));
        assert_eq!(now.addresses.len(), 4);
        assert!(!now.merge(with(2, 9)), "a controller that is behind");
        assert_eq!(now.learners(), (1, [NodeId(7)].into()));
        assert!(!now.merge(safekeepers(3, &[2, 3, 4])));
        assert_eq!((now.addresses.len(), now.learners()), (3, (0, [].into())));
        assert!(now.merge(safekeepers(4, &[4])));
        assert_eq!(now, safekeepers(4, &[4]));
    }
}
