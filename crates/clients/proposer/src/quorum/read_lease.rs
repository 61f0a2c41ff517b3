//! Until when a writer may assume that it has no successor, and so show its data to clients.
//!
//! The controllers replace a primary only after a quorum has not heard from it for [`DURATION_MS`]. The caller supplies the time,
//! and reports only safekeepers that are still in its term.

use std::collections::BTreeMap;

use lakebed_quorum::membership::Membership;
use lakebed_types::NodeId;

/// How long a safekeeper's response counts.
pub const DURATION_MS: u64 = 1500;
/// How long its status counts. It is brief, because the controllers may replace a writer whose streams are silent.
const STATUS_MS: u64 = 500;
/// The status is requested this long before the end, which an idle writer's heartbeats do not let happen.
const RENEWAL_MS: u64 = 400;
/// Responses that waited in a socket have all been read after this long.
const BACKLOG_MS: u64 = 200;

/// Milliseconds of `CLOCK_BOOTTIME`, which also runs while the host is suspended.
pub(super) fn now_ms() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000
}

#[derive(Debug, Default)]
struct Contact {
    confirmed_ms: u64,
    /// When responses resumed after the confirmation had lapsed.
    resumed_ms: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct ReadLease {
    contacts: BTreeMap<NodeId, Contact>,
    /// When the election began.
    began_ms: u64,
}

impl ReadLease {
    pub(super) fn new(began_ms: u64) -> ReadLease {
        ReadLease {
            began_ms,
            ..ReadLease::default()
        }
    }

    /// A response on the WAL stream, which does not say when it was requested. After a lapse it may be from before a
    /// pause of this process, so it counts only if more follow.
    pub(super) fn on_response(&mut self, node: NodeId, now_ms: u64) {
        let contact = self.contacts.entry(node).or_default();
        contact.confirmed_ms = contact.confirmed_ms.max(self.began_ms);
        if now_ms >= contact.confirmed_ms + DURATION_MS {
            let recent = contact.resumed_ms.filter(|at| now_ms < at + DURATION_MS);
            if now_ms < *contact.resumed_ms.insert(recent.unwrap_or(now_ms)) + BACKLOG_MS {
                return;
            }
        }
        contact.confirmed_ms = contact.confirmed_ms.max(now_ms);
    }

    /// A response to a request for the status, which needs no disk.
    pub(super) fn on_status(&mut self, node: NodeId, requested_ms: u64) {
        let contact = self.contacts.entry(node).or_default();
        let equivalent_ms = (requested_ms + STATUS_MS).saturating_sub(DURATION_MS);
        contact.confirmed_ms = contact.confirmed_ms.max(equivalent_ms);
    }

    /// The members whose status to request, because the lease is about to end without them.
    pub(super) fn overdue(&self, membership: &Membership, now_ms: u64) -> Vec<NodeId> {
        let lasts = |node| self.confirmed_ms(node).max(self.began_ms) + DURATION_MS > now_ms + RENEWAL_MS;
        if membership.is_quorum(lasts) {
            return Vec::new();
        }
        let members = membership.old.iter().chain(membership.new.iter().flatten());
        members.copied().filter(|node| !lasts(*node)).collect()
    }

    /// Zero until a quorum has responded.
    pub(super) fn end_ms(&self, membership: &Membership) -> u64 {
        let times = self.contacts.values().map(|contact| contact.confirmed_ms);
        let agreed = times.filter(|at| membership.is_quorum(|node| self.confirmed_ms(node) >= *at));
        agreed.max().map_or(0, |at| at + DURATION_MS)
    }

    fn confirmed_ms(&self, node: NodeId) -> u64 {
        self.contacts.get(&node).map_or(0, |contact| contact.confirmed_ms)
    }
}

#[cfg(test)]
mod tests {
    use lakebed_types::Generation;

    use super::*;

    fn members(old: &[u64], new: Option<&[u64]>) -> Membership {
        let set = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        Membership {
            generation: Generation::default(),
            old: set(old),
            new: new.map(set),
        }
    }

    #[test]
    fn it_needs_a_quorum_of_every_set() {
        let (mut lease, three) = (ReadLease::new(10_000), members(&[1, 2, 3], None));
        lease.on_response(NodeId(1), 10_100);
        lease.on_response(NodeId(4), 10_100);
        assert_eq!(lease.end_ms(&three), 0);
        lease.on_response(NodeId(2), 10_200);
        lease.on_response(NodeId(2), 11_000);
        assert_eq!(lease.end_ms(&three), 11_600);
        assert_eq!(lease.end_ms(&members(&[1, 2, 3], Some(&[4, 5, 6]))), 0);
        assert_eq!(lease.overdue(&three, 11_200), [NodeId(1), NodeId(3)]);
        lease.on_response(NodeId(1), 11_200);
        assert_eq!(lease.overdue(&three, 11_200), []);
    }

    #[test]
    fn responses_from_before_a_pause_do_not_renew_it() {
        let (mut lease, one) = (ReadLease::new(10_000), members(&[1], None));
        for now_ms in [10_100, 15_000, 15_001, 20_000, 20_100] {
            lease.on_response(NodeId(1), now_ms);
            assert_eq!(lease.end_ms(&one), 11_600, "at {now_ms}");
        }
        lease.on_status(NodeId(1), 11_200);
        assert_eq!(lease.end_ms(&one), 11_700);
        lease.on_response(NodeId(1), 20_250);
        assert_eq!(lease.end_ms(&one), 21_750);
    }
}
