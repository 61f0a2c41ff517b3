//! What of a timeline's history is kept, and which LSNs may be read.
//!
//! ```text
//!   LSN ──┬─────●──────────●─────────┬──────────────────────────────►
//!       start  branch    lease    horizon     every LSN can be read
//! ```
//!
//! The controllers say how far the horizon may rise ([`Kept`]), and every branch that must be there before it does. A *lease*
//! keeps one LSN, for whom it is granted to, as long as it is renewed: a compute reads at the LSN at which it booted, for as
//! long as it runs. In order:
//! 1. the horizon rises in memory: from now on reads, leases and branches below it are refused, but at LSNs that are kept;
//! 2. the manifest has it, and with it the leases below it;
//! 3. merges give up what nobody reads ([`super::compaction`]).
//!
//! A read asks before it begins, and once more when it has collected its values: so whatever a merge gave up in between, no
//! page is ever built of less than it needs. Leases end by this process's own monotonic clock. After a start the
//! horizon does not rise and no lease ends before a whole lease's time is over, so that everybody who held one can renew it.
//!
//! A shard that is split off is not asked for leases before it is in force. Until then the controllers allow it nothing, and what
//! is kept below its horizon stays; when they begin to, there is a lease's time once more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

use lakebed_layer::ReadPoints;
use lakebed_types::{Lsn, TimelineId};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{Common, TimelineError};
use crate::catalogue::Catalogue;
use crate::clock::sleep_until;
use crate::storage::manifest::KeptLease;

/// Leases of one timeline: computes of one branch are one, but for those that are being superseded.
const MAX_LEASES: usize = 1000;

/// How far the horizon may rise, as the controllers say.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// To here.
    pub horizon: Lsn,
    /// Every branch that was made below it: before it rises they must be there.
    pub branches: BTreeSet<TimelineId>,
}

/// What is kept, as of one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// Zero as long as nothing was given up.
    horizon: Lsn,
    branches: BTreeMap<TimelineId, Lsn>,
    /// Those that are being made, and that no manifest has yet.
    pending_branches: BTreeMap<TimelineId, Lsn>,
    /// When each ends.
    leases: BTreeMap<(Lsn, String), Instant>,
    allowed: Kept,
    /// Nothing is given up before.
    quiet_until: Option<Instant>,
    deleted: bool,
    /// Compaction removes the page versions after it.
    trim: Option<Lsn>,
}

/// Why a lease is not granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoLease {
    /// The LSN is not kept any more.
    NotKept,
    /// There are too many.
    TooMany,
}

impl History {
    /// As a manifest had it. Nothing is given up and no lease ends before `quiet_until`.
    pub fn restored(
        horizon: Lsn,
        branches: BTreeMap<TimelineId, Lsn>,
        leases: Vec<KeptLease>,
        quiet_until: Instant,
    ) -> History {
        let lease = |lease: KeptLease| ((lease.lsn, lease.holder), quiet_until);
        History {
            horizon,
            branches,
            leases: leases.into_iter().map(lease).collect(),
            quiet_until: Some(quiet_until),
            ..History::default()
        }
    }

    pub fn with_trim(self, trim: Option<Lsn>) -> History {
        History { trim, ..self }
    }

    pub fn set_branches(&mut self, branches: BTreeMap<TimelineId, Lsn>) {
        self.pending_branches
            .retain(|branch, _| !branches.contains_key(branch));
        self.branches = branches;
    }

    pub fn begin_branch(&mut self, branch: TimelineId, lsn: Lsn) {
        self.pending_branches.insert(branch, lsn);
    }

    /// Refuses all reads from now on.
    pub fn mark_deleted(&mut self) {
        self.deleted = true;
    }

    /// Gives up what follows `lsn`, unless a branch starts there or a compute may still read the timeline.
    pub fn begin_trim(&mut self, lsn: Lsn, now: Instant) {
        let mut points = self.branches.values().chain(self.pending_branches.values());
        if points.all(|point| *point <= lsn)
            && !self.is_quiet(now)
            && self.leases.values().all(|until| *until <= now)
        {
            self.trim = Some(lsn.min(self.trim.unwrap_or(Lsn::MAX)));
        }
    }

    pub fn trim(&self) -> Option<Lsn> {
        self.trim
    }

    fn not_kept(&self, asked: Lsn) -> TimelineError {
        let horizon = self.horizon;
        TimelineError::NotKept { asked, horizon }
    }

    /// Forgets a branch whose creation was aborted.
    pub fn abort_branch(&mut self, branch: TimelineId) {
        self.pending_branches.remove(&branch);
    }

    pub fn has_branches(&self) -> bool {
        !self.branches.is_empty()
    }

    pub fn has_branch(&self, branch: TimelineId) -> bool {
        self.branches.contains_key(&branch)
    }

    /// As [`History::has_branch`], or the branch is being made.
    pub fn knows_branch(&self, branch: TimelineId) -> bool {
        self.has_branch(branch) || self.pending_branches.contains_key(&branch)
    }

    /// Branches that begin at `lsn`.
    pub fn branches_at(&self, lsn: Lsn) -> Vec<TimelineId> {
        let all = self.branches.iter().chain(&self.pending_branches);
        let there = all.filter(|(_, at)| **at == lsn);
        there.map(|(branch, _)| *branch).collect()
    }

    /// Whether a read at `lsn` finds all that it needs.
    pub fn is_readable(&self, lsn: Lsn) -> bool {
        let from = (lsn, String::new());
        lsn >= self.horizon
            || self.branches.values().any(|branch| *branch == lsn)
            || self
                .leases
                .range(from..)
                .next()
                .is_some_and(|((at, _), _)| *at == lsn)
    }

    /// Grants or renews a lease.
    pub fn grant(&mut self, lsn: Lsn, holder: &str, until: Instant) -> Result<(), NoLease> {
        if !self.is_readable(lsn) || self.trim.is_some_and(|end| lsn > end) {
            return Err(NoLease::NotKept);
        }
        let lease = (lsn, holder.to_owned());
        if self.leases.len() >= MAX_LEASES && !self.leases.contains_key(&lease) {
            return Err(NoLease::TooMany);
        }
        self.leases.insert(lease, until);
        Ok(())
    }

    pub fn release(&mut self, lsn: Lsn, holder: &str) {
        self.leases.remove(&(lsn, holder.to_owned()));
    }

    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    fn is_quiet(&self, now: Instant) -> bool {
        self.quiet_until.is_some_and(|until| now < until)
    }

    /// Forgets leases that are over, and raises the horizon as far as it may.
    fn advance(&mut self, now: Instant, stored: Lsn) {
        if self.is_quiet(now) {
            return;
        }
        self.quiet_until = None;
        let (allowed, horizon) = (self.allowed.horizon, self.horizon);
        self.leases
            .retain(|(lsn, _), until| *until > now || is_held(*lsn, horizon, allowed));
        let there = |branch: &TimelineId| self.branches.contains_key(branch);
        if self.allowed.branches.iter().all(there) {
            // Not beyond what is stored: then a page's newest version is always in the window.
            self.horizon = self.horizon.max(self.allowed.horizon.min(stored));
        }
    }

    /// When [`History::advance`] may do something that it did not do before.
    fn next_change(&self) -> Option<Instant> {
        // Before that no lease ends.
        if self.quiet_until.is_some() {
            let has_work = !self.leases.is_empty() || self.allowed.horizon > self.horizon;
            return self.quiet_until.filter(|_| has_work);
        }
        let ends = self.leases.iter();
        let ends = ends.filter(|((lsn, _), _)| !is_held(*lsn, self.horizon, self.allowed.horizon));
        ends.map(|(_, until)| *until).min()
    }

    /// Leases that a manifest with this horizon must have.
    pub fn leases_below(&self, horizon: Lsn) -> Vec<KeptLease> {
        let below = self.leases.keys().filter(|(lsn, _)| *lsn < horizon);
        let kept = below.map(|(lsn, holder)| KeptLease {
            lsn: *lsn,
            holder: holder.clone(),
        });
        kept.collect()
    }

    /// What merges keep for, with a horizon that is durable.
    fn points(&self, horizon: Lsn) -> ReadPoints {
        let singles = self.branches.values().copied();
        let singles = singles.chain(self.leases.keys().map(|(lsn, _)| *lsn));
        ReadPoints::new(singles.map(|lsn| (lsn, lsn)).chain([(horizon, Lsn::MAX)]))
    }
}

/// Whether a lease stays although its time is over: the controllers allow nothing yet, and what it keeps would be gone.
fn is_held(lsn: Lsn, horizon: Lsn, allowed: Lsn) -> bool {
    !allowed.is_valid() && lsn < horizon
}

/// What is kept, and the LSNs of databases that were copied as far as the copies are read there: a page of a copy begins as
/// its template's was. `copies` are from when to when each is there.
fn with_copies(kept: ReadPoints, mut copies: Vec<(Lsn, Option<Lsn>)>) -> ReadPoints {
    // Newest first: a copy may be a template itself.
    copies.sort_unstable();
    let mut points = kept;
    for (born, gone) in copies.into_iter().rev() {
        if points.newest_in(born, gone.unwrap_or(Lsn::MAX)).is_some() {
            points = points.and(born);
        }
    }
    points
}

/// A lease, for status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// What can be read.
    pub lsn: Lsn,
    /// By whom.
    pub holder: String,
    /// For so long.
    pub left: Duration,
}

/// What is kept, for status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptHistory {
    /// From here on every LSN can be read.
    pub horizon: Lsn,
    /// To here it may rise.
    pub allowed: Lsn,
    /// Branch points.
    pub branches: BTreeMap<TimelineId, Lsn>,
    /// Leases.
    pub leases: Vec<Lease>,
}

/// Decides which LSNs may be read. The layer set makes its decisions durable.
#[derive(Debug)]
pub(super) struct Retention {
    common: Arc<Common>,
    history: RwLock<History>,
    /// The highest horizon that the controllers are known to have committed. No branch starts before it.
    committed_horizon: watch::Sender<Lsn>,
}

impl Retention {
    pub fn new(common: &Arc<Common>, history: History) -> Arc<Self> {
        Arc::new(Retention {
            common: common.clone(),
            committed_horizon: watch::Sender::new(history.horizon),
            history: RwLock::new(history),
        })
    }

    pub fn read(&self) -> RwLockReadGuard<'_, History> {
        self.history.read().expect("the history's lock is poisoned")
    }

    pub fn write(&self) -> RwLockWriteGuard<'_, History> {
        self.history.write().expect("the history's lock is poisoned")
    }

    /// Expires leases and raises the horizon in memory, at most to `disk_consistent`. Returns the horizon.
    pub fn advance(&self, disk_consistent: Lsn) -> Lsn {
        let mut history = self.write();
        history.advance(Instant::now(), disk_consistent);
        history.horizon
    }

    /// The horizon in memory, which may not be durable yet.
    pub fn horizon(&self) -> Lsn {
        self.read().horizon
    }

    /// The LSNs that compaction must keep readable, given the durable horizon.
    pub fn read_points(&self, horizon: Lsn) -> ReadPoints {
        let kept = self.read().points(horizon);
        with_copies(kept, self.common.catalogue.ask(Catalogue::copies))
    }

    pub fn check_kept(&self, lsn: Lsn) -> Result<(), TimelineError> {
        let history = self.read();
        if history.deleted {
            return Err(TimelineError::Deleted(self.common.identity.timeline));
        }
        if !history.is_readable(lsn) {
            return Err(history.not_kept(lsn));
        }
        Ok(())
    }

    /// Fails if a trim may have removed page versions that `lsn` needs.
    pub fn check_untrimmed(&self, lsn: Lsn) -> Result<(), TimelineError> {
        match self.read().trim.is_some_and(|end| lsn > end) {
            true => Err(TimelineError::Deleted(self.common.identity.timeline)),
            false => Ok(()),
        }
    }

    pub fn watch_committed_horizon(&self) -> watch::Receiver<Lsn> {
        self.committed_horizon.subscribe()
    }

    pub fn allow(&self, kept: Kept) {
        self.committed_horizon.send_if_modified(|known| {
            let rises = kept.horizon > *known;
            *known = kept.horizon.max(*known);
            rises
        });
        let comes_into_force = self.common.layers().map.is_of_split();
        let quiet_until = Instant::now() + self.common.thresholds.lease;
        let mut history = self.write();
        if history.allowed != kept {
            if comes_into_force && !history.allowed.horizon.is_valid() {
                history.quiet_until = history.quiet_until.max(Some(quiet_until));
            }
            history.allowed = kept;
            drop(history);
            self.common.compaction_due.notify_one();
        }
    }

    pub fn lease(&self, lsn: Lsn, holder: &str) -> Result<Duration, TimelineError> {
        let time = self.common.thresholds.lease;
        self.check_kept(lsn)?;
        let mut history = self.write();
        let granted = history.grant(lsn, holder, Instant::now() + time);
        granted.map_err(|refusal| match refusal {
            NoLease::NotKept => history.not_kept(lsn),
            NoLease::TooMany => TimelineError::TooManyLeases(MAX_LEASES),
        })?;
        drop(history);
        // Compaction sets its timer for the lease's end.
        self.common.compaction_due.notify_one();
        Ok(time)
    }

    pub fn release(&self, lsn: Lsn, holder: &str) {
        self.write().release(lsn, holder);
        self.common.compaction_due.notify_one();
    }

    /// Whether it has no lease, and no rise of the horizon that waits for a time.
    pub fn is_at_rest(&self) -> bool {
        let history = self.read();
        history.leases.is_empty() && history.next_change().is_none()
    }

    pub async fn merges_may_be_due(&self) {
        let next = self.read().next_change();
        tokio::select! {
            () = self.common.compaction_due.notified() => {}
            () = sleep_until(next.map(Into::into)) => {}
        }
    }

    pub fn kept_history(&self) -> KeptHistory {
        let now = Instant::now();
        let history = self.read();
        KeptHistory {
            horizon: history.horizon.max(self.common.identity.consistent),
            allowed: history.allowed.horizon,
            branches: history.branches.clone(),
            leases: history
                .leases
                .iter()
                .map(|((lsn, holder), until)| Lease {
                    lsn: *lsn,
                    holder: holder.clone(),
                    left: until.saturating_duration_since(now),
                })
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(10);

    fn branch(number: u8) -> TimelineId {
        TimelineId([number; 16])
    }

    fn allowed(horizon: u64, branches: &[u8]) -> Kept {
        Kept {
            horizon: Lsn(horizon),
            branches: branches.iter().map(|number| branch(*number)).collect(),
        }
    }

    fn readable(history: &History) -> Vec<u64> {
        (0..10)
            .map(|ten| ten * 10)
            .filter(|lsn| history.is_readable(Lsn(*lsn)))
            .collect()
    }

    #[test]
    fn nothing_is_due_before_the_quiet_time_is_over() {
        let now = Instant::now();
        let second = Duration::from_secs(1);
        let mut history = History::restored(Lsn(10), BTreeMap::new(), Vec::new(), now + 9 * second);
        assert_eq!(history.next_change(), None, "an idle timeline needs no timer");
        history.grant(Lsn(20), "a compute", now + second).unwrap();
        assert_eq!(history.next_change(), Some(now + 9 * second));
        history.advance(now + 9 * second, Lsn(30));
        assert_eq!(history.next_change(), None, "the lease is over");
    }

    #[test]
    fn the_horizon_rises_past_what_is_held() {
        let now = Instant::now();
        let mut history = History::default();
        assert_eq!(readable(&history).len(), 10);
        history.grant(Lsn(20), "a", now + LEASE).unwrap();
        history.set_branches([(branch(1), Lsn(40))].into());
        history.allowed = allowed(60, &[1]);
        history.advance(now, Lsn(90));
        assert_eq!(readable(&history), [20, 40, 60, 70, 80, 90]);
        assert_eq!(history.points(Lsn(60)), {
            ReadPoints::new([20, 40].map(|lsn| (Lsn(lsn), Lsn(lsn)))).and_since(Lsn(60))
        });
        // What is kept may be leased by others too, what is not may not.
        assert_eq!(history.grant(Lsn(20), "b", now + LEASE * 2), Ok(()));
        assert_eq!(history.grant(Lsn(21), "b", now + LEASE), Err(NoLease::NotKept));
        let below = |history: &History| -> Vec<_> {
            let kept = history.leases_below(Lsn(60)).into_iter();
            kept.map(|lease| (lease.lsn.0, lease.holder)).collect()
        };
        assert_eq!(below(&history), [(20, "a".to_owned()), (20, "b".to_owned())]);
        assert_eq!(history.next_change(), Some(now + LEASE));
        history.advance(now + LEASE, Lsn(90));
        assert_eq!(below(&history), [(20, "b".to_owned())]);
        history.release(Lsn(20), "b");
        assert_eq!(history.grant(Lsn(20), "a", now + LEASE), Err(NoLease::NotKept));
        // It never falls, and never passes what is stored.
        history.allowed = allowed(50, &[]);
        history.advance(now + LEASE, Lsn(90));
        assert_eq!(readable(&history), [40, 60, 70, 80, 90]);
        history.allowed = allowed(90, &[]);
        history.advance(now + LEASE, Lsn(75));
        assert_eq!(readable(&history), [40, 80, 90]);
    }

    #[test]
    fn nothing_is_given_up_before_every_branch_is_there() {
        let now = Instant::now();
        let mut history = History {
            allowed: allowed(60, &[1, 2]),
            ..History::default()
        };
        history.set_branches([(branch(1), Lsn(10))].into());
        history.advance(now, Lsn(90));
        assert_eq!(readable(&history).len(), 10);
        history.set_branches([(branch(1), Lsn(10)), (branch(2), Lsn(30)), (branch(3), Lsn(50))].into());
        history.advance(now, Lsn(90));
        assert_eq!(readable(&history), [10, 30, 50, 60, 70, 80, 90]);
    }

    #[test]
    fn after_a_start_everybody_has_time_to_come_back() {
        let now = Instant::now();
        let lease = KeptLease {
            lsn: Lsn(20),
            holder: "a".to_owned(),
        };
        let mut history = History::restored(Lsn(50), BTreeMap::new(), vec![lease], now + LEASE);
        history.allowed = allowed(80, &[]);
        history.advance(now + LEASE / 2, Lsn(90));
        assert_eq!(readable(&history), [20, 50, 60, 70, 80, 90]);
        // One that had a lease above the horizon of then, which no manifest has.
        history.grant(Lsn(60), "b", now + LEASE * 2).unwrap();
        history.advance(now + LEASE, Lsn(90));
        assert_eq!(readable(&history), [60, 80, 90]);
    }

    #[test]
    fn what_is_leased_stays_until_something_is_allowed() {
        let now = Instant::now();
        let lease = |lsn| KeptLease {
            lsn: Lsn(lsn),
            holder: "a".to_owned(),
        };
        let mut history = History::restored(Lsn(50), BTreeMap::new(), vec![lease(20)], now + LEASE);
        history.grant(Lsn(60), "b", now + LEASE).unwrap();
        assert_eq!(history.next_change(), Some(now + LEASE));
        history.advance(now + LEASE, Lsn(90));
        // Nothing of the other one is given up, whether it is leased or not.
        assert_eq!(readable(&history), [20, 50, 60, 70, 80, 90]);
        assert_eq!((history.leases.len(), history.next_change()), (1, None));
        history.allowed = allowed(70, &[]);
        history.advance(now + LEASE, Lsn(90));
        assert_eq!(readable(&history), [70, 80, 90]);
    }

    #[test]
    fn a_template_is_kept_as_it_was_as_long_as_a_copy_is_read() {
        let kept = ReadPoints::new([(Lsn(35), Lsn(35))]).and_since(Lsn(80));
        type Copies = &'static [(u64, Option<u64>)];
        let rows: [(Copies, &[u64]); 6] = [
            (&[(10, None)], &[10]),
            (&[(10, Some(30))], &[]),
            (&[(10, Some(36))], &[10]),
            (&[(40, Some(80))], &[]),
            (&[(50, Some(81))], &[50]),
            // A copy of a copy that is gone.
            (&[(20, Some(30)), (25, None)], &[20, 25]),
        ];
        for (copies, expected) in rows {
            let copies = copies
                .iter()
                .map(|(born, gone)| (Lsn(*born), gone.map(Lsn)))
                .collect();
            let points = with_copies(kept.clone(), copies);
            let found: Vec<u64> = (1..35)
                .chain(36..80)
                .filter(|lsn| points.contains(Lsn(*lsn)))
                .collect();
            assert_eq!(found, expected);
        }
    }
}
