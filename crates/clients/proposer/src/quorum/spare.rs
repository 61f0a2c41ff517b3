//! Chooses the spare safekeeper: a member outside the fastest majority, which receives WAL in batches.
//!
//! A commit waits for the fastest majority, but the other members' flushes compete with it for processors and disks. Under
//! load, the slowest member therefore receives WAL only every [`BATCH_INTERVAL`], or when a commit has waited for [`LATE`]. A commit
//! still needs a quorum. The choice is measured, and reverted if it makes commits slower. The caller supplies the time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use lakebed_types::{Lsn, NodeId};

const BATCH_INTERVAL: Duration = Duration::from_millis(16);
const LATE: Duration = Duration::from_millis(2);
/// How long commits are measured before a spare is chosen, and before the choice is judged.
const SAMPLE: Duration = Duration::from_millis(500);
/// The fewest flushes in that time for which a spare is worthwhile.
const BUSY: u32 = 100;
/// Limit on commit latency with a spare, relative to that without one.
const SLOWER_PERCENT: u32 = 125;
/// At most one commit in this many may be late.
const ON_TIME: u32 = 20;
/// The spare was outside the quorum of at least one commit in this many.
const LAGGING_SHARE: u32 = 5;
/// How long a choice lasts.
const TENURE: Duration = Duration::from_secs(30);
/// How long there is no spare after one made commits slower.
const COOLDOWN: Duration = Duration::from_secs(60);

/// Statistics of the commits since `began`.
#[derive(Debug)]
struct Period {
    began: Instant,
    commits: u32,
    took: Duration,
    /// How often each member was outside the quorum.
    lagging: BTreeMap<NodeId, u32>,
    late: u32,
}

impl Period {
    fn new(began: Instant) -> Period {
        Period {
            began,
            commits: 0,
            took: Duration::ZERO,
            lagging: BTreeMap::new(),
            late: 0,
        }
    }

    fn mean(&self) -> Duration {
        self.took / self.commits.max(1)
    }

    /// Whether there is as much to do as [`BUSY`] says, up to `now`.
    fn is_busy(&self, now: Instant) -> bool {
        let due = (now - self.began).as_millis() * u128::from(BUSY) / SAMPLE.as_millis();
        u128::from(self.commits) >= due
    }
}

/// See the module header.
#[derive(Debug)]
pub(super) struct Spare {
    node: Option<NodeId>,
    period: Period,
    /// Mean commit latency without a spare.
    baseline: Duration,
    cooldown_until: Instant,
    written: Lsn,
    /// The oldest WAL that is not committed: since when, and where it ends.
    uncommitted: Option<(Instant, Lsn)>,
    /// Since when WAL waits for the spare member.
    pending_since: Option<Instant>,
    /// The last poll, while the timer is armed.
    polled_at: Option<Instant>,
}

impl Spare {
    pub(super) fn new(now: Instant) -> Spare {
        Spare {
            node: None,
            period: Period::new(now),
            baseline: Duration::ZERO,
            cooldown_until: now,
            written: Lsn::INVALID,
            uncommitted: None,
            pending_since: None,
            polled_at: None,
        }
    }

    /// WAL up to `end` was sent to all but the spare. Returns whether this armed the timer.
    pub(super) fn on_append(&mut self, now: Instant, end: Lsn) -> bool {
        self.written = end;
        self.uncommitted.get_or_insert((now, end));
        if self.node.is_none() {
            return false;
        }
        self.pending_since.get_or_insert(now);
        let was_idle = self.polled_at.is_none();
        self.polled_at.get_or_insert(now);
        was_idle
    }

    /// A quorum has everything below `commit`, and the `lagging` members do not.
    pub(super) fn on_commit(&mut self, now: Instant, commit: Lsn, lagging: impl Iterator<Item = NodeId>) {
        let Some((since, _)) = self.uncommitted.filter(|(_, end)| *end <= commit) else {
            return;
        };
        self.period.commits += 1;
        self.period.took += now - since;
        lagging.for_each(|node| *self.period.lagging.entry(node).or_default() += 1);
        self.uncommitted = (self.written > commit).then_some((now, self.written));
    }

    /// When to call [`Spare::poll`] at the latest.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let polled_at = self.polled_at?;
        let late = self.uncommitted.map(|(since, _)| since + LATE);
        Some(match self.pending_since {
            Some(since) => late.map_or(since + BATCH_INTERVAL, |late| late.min(since + BATCH_INTERVAL)),
            None => polled_at + LATE,
        })
    }

    /// Whether to send the spare its batch now.
    pub(super) fn poll(&mut self, now: Instant) -> bool {
        if self.deadline().is_none_or(|due| now < due) {
            self.polled_at = self.polled_at.map(|_| now);
            return false;
        }
        // Without pending WAL, the spare only receives the commit LSN, and the timer stops.
        self.polled_at = self.pending_since.take().map(|_| now);
        if self.uncommitted.is_some_and(|(since, _)| since + LATE <= now) {
            self.period.late += 1;
            // Count a late commit once.
            self.uncommitted = self.uncommitted.map(|(_, end)| (now, end));
        }
        true
    }

    /// Returns the new choice if it changes. `steady` means that all members stream, and that a quorum needs fewer.
    pub(super) fn review(&mut self, now: Instant, steady: bool) -> Option<Option<NodeId>> {
        let (period, time) = (&self.period, now - self.period.began);
        if self.node.is_none() {
            if steady && time < SAMPLE {
                return None;
            }
            let last = period.lagging.iter().max_by_key(|(_, times)| **times);
            // Otherwise the slowest member is one that must not be the spare.
            let last = last.filter(|(_, times)| **times >= period.commits / LAGGING_SHARE);
            let chosen = last.filter(|_| steady && period.is_busy(now) && now >= self.cooldown_until);
            (self.node, self.baseline) = (chosen.map(|(node, _)| *node), period.mean());
            self.period = Period::new(now);
            return self.node.map(Some);
        }
        let judged = time >= SAMPLE;
        let slower =
            period.mean() * 100 > self.baseline * SLOWER_PERCENT || period.late * ON_TIME > period.commits;
        if steady && time < TENURE && !(judged && (slower || !period.is_busy(now))) {
            return None;
        }
        if steady && judged && period.is_busy(now) && slower {
            self.cooldown_until = now + COOLDOWN;
        }
        (self.node, self.pending_since, self.polled_at) = (None, None, None);
        self.period = Period::new(now);
        Some(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    struct Load {
        spare: Spare,
        now: Instant,
        end: Lsn,
        refills: u32,
        changes: Vec<Option<NodeId>>,
    }

    impl Load {
        fn new() -> Load {
            let now = Instant::now();
            Load {
                spare: Spare::new(now),
                now,
                end: Lsn(0),
                refills: 0,
                changes: Vec::new(),
            }
        }

        fn pass(&mut self, time: Duration) {
            self.now += time;
            while let Some(due) = self.spare.deadline().filter(|due| *due <= self.now) {
                self.refills += u32::from(self.spare.poll(due));
            }
        }

        /// Commits for `time`, one after the other, each of which takes so long and is without member 3 on a quorum.
        fn runs(&mut self, time: Duration, takes: Duration) {
            let until = self.now + time;
            while self.now < until {
                self.end = Lsn(self.end.0 + 100);
                self.spare.on_append(self.now, self.end);
                self.pass(takes);
                self.spare.on_commit(self.now, self.end, [NodeId(3)].into_iter());
                self.refills += u32::from(self.spare.poll(self.now));
                self.changes.extend(self.spare.review(self.now, true));
            }
        }
    }

    #[test]
    fn under_load_who_comes_last_gets_wal_now_and_then() {
        let mut load = Load::new();
        load.runs(499 * MS, MS);
        assert_eq!((load.changes.len(), load.refills), (0, 0), "all are watched");
        load.runs(2 * MS, MS);
        assert_eq!(load.changes, [Some(NodeId(3))]);
        load.runs(1000 * MS, MS);
        assert!(
            (55..=70).contains(&load.refills),
            "{} refills in a second",
            load.refills
        );
        // Nothing more is written: what waits goes out, then the commit position, then nobody has to look any more.
        let before = load.refills;
        load.pass(10_000 * MS);
        assert!((1..=2).contains(&(load.refills - before)));
        assert_eq!(load.spare.deadline(), None);
        assert!(
            load.spare.on_append(load.now, Lsn(load.end.0 + 1)),
            "until there is WAL again"
        );
        load.changes.extend(load.spare.review(load.now, true));
        assert_eq!(load.changes.last(), Some(&None), "without load nobody is spare");
    }

    #[test]
    fn wal_that_is_not_committed_in_time_goes_to_the_spare_member() {
        let mut load = Load::new();
        load.runs(501 * MS, MS);
        load.runs(100 * MS, MS);
        let before = load.refills;
        load.spare.on_append(load.now, Lsn(load.end.0 + 100));
        load.pass(LATE - MS / 2);
        assert_eq!(load.refills, before);
        load.pass(MS / 2);
        assert_eq!(load.refills, before + 1);
    }

    #[test]
    fn nobody_stays_spare_who_is_missed() {
        let (mut slow, mut unsteady) = (Load::new(), Load::new());
        for load in [&mut slow, &mut unsteady] {
            load.runs(501 * MS, MS);
            assert_eq!(load.changes, [Some(NodeId(3))]);
        }
        slow.runs(501 * MS, MS * 3 / 2);
        assert_eq!(slow.changes, [Some(NodeId(3)), None]);
        slow.runs(COOLDOWN - MS * 10, MS);
        assert_eq!(slow.changes.len(), 2, "not at once again");
        slow.runs(SAMPLE * 2, MS);
        assert_eq!(slow.changes.len(), 3);
        assert_eq!(unsteady.spare.review(unsteady.now, false), Some(None));
        assert_eq!(unsteady.spare.review(unsteady.now, false), None);
    }

    #[test]
    fn a_member_that_seldom_lags_is_not_the_spare() {
        let now = Instant::now();
        let mut spare = Spare::new(now);
        for end in 1..=500 {
            spare.on_append(now, Lsn(end));
            spare.on_commit(now, Lsn(end), (end % 50 == 0).then_some(NodeId(2)).into_iter());
        }
        assert_eq!(spare.review(now + SAMPLE, true), None);
    }

    #[test]
    fn few_commits_need_nobody_out_of_the_way() {
        let mut load = Load::new();
        load.runs(2000 * MS, 10 * MS);
        assert_eq!(load.changes, []);
    }
}
