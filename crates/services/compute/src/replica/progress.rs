//! How far a replica is: `replayed <= sent <= committed`, each the end of a record.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use lakebed_types::Lsn;

/// Limit on remembered commit times. Beyond it the last entry grows, which overstates the lag.
const MAX_PENDING: usize = 4096;
/// After this long without a quorum's response, the replica no longer knows that it is current.
const SILENCE: Duration = Duration::from_secs(3);

/// See the module header.
#[derive(Debug)]
pub struct Progress {
    replayed: Lsn,
    sent: Lsn,
    committed: Lsn,
    /// Commit LSNs after `replayed`, with the time at which each became known.
    pending: VecDeque<(Lsn, Instant)>,
    quorum_responded: Instant,
}

impl Progress {
    pub(crate) fn new(boot: Lsn, now: Instant) -> Progress {
        Progress {
            replayed: boot,
            sent: boot,
            committed: boot,
            pending: VecDeque::new(),
            quorum_responded: now,
        }
    }

    /// Postgres has reported replay up to here.
    pub(crate) fn replayed(&self) -> Lsn {
        self.replayed
    }

    /// No page of this replica has a later change.
    pub(crate) fn sent(&self) -> Lsn {
        self.sent
    }

    pub(super) fn note_commit(&mut self, lsn: Lsn, now: Instant) {
        if lsn <= self.committed {
            return;
        }
        self.committed = lsn;
        let is_full = self.pending.len() == MAX_PENDING;
        match self.pending.back_mut() {
            Some((last, _)) if is_full => *last = lsn,
            _ => self.pending.push_back((lsn, now)),
        }
    }

    pub(super) fn note_quorum(&mut self, now: Instant) {
        self.quorum_responded = now;
    }

    /// To be called before Postgres gets the WAL.
    pub(super) fn note_sent(&mut self, lsn: Lsn) {
        assert!(lsn <= self.committed, "WAL to {lsn} is not known to be committed");
        self.sent = self.sent.max(lsn);
    }

    pub(super) fn note_replayed(&mut self, lsn: Lsn) {
        self.replayed = self.replayed.max(lsn.min(self.sent));
        while self
            .pending
            .front()
            .is_some_and(|(commit, _)| *commit <= self.replayed)
        {
            self.pending.pop_front();
        }
    }

    pub(super) fn lag_bytes(&self) -> u64 {
        self.committed.0 - self.replayed.0
    }

    /// For how long the replica has not been known to be current.
    pub(super) fn lag(&self, now: Instant) -> Duration {
        let behind = self
            .pending
            .front()
            .map(|(_, since)| now.saturating_duration_since(*since));
        let silent =
            Some(now.saturating_duration_since(self.quorum_responded)).filter(|silent| *silent > SILENCE);
        behind.max(silent).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_the_age_of_the_oldest_unreplayed_commit_or_of_the_last_contact() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let lag = |progress: &Progress, seconds| (progress.lag_bytes(), progress.lag(at(seconds)).as_secs());
        let mut progress = Progress::new(Lsn(100), start);
        assert_eq!(lag(&progress, 1), (0, 0));
        progress.note_commit(Lsn(200), at(1));
        progress.note_commit(Lsn(300), at(2));
        progress.note_sent(Lsn(300));
        assert_eq!(lag(&progress, 3), (200, 2));
        progress.note_replayed(Lsn(200));
        assert_eq!(lag(&progress, 3), (100, 1));
        progress.note_replayed(Lsn(300));
        assert_eq!(lag(&progress, 3), (0, 0));
        assert_eq!(lag(&progress, 9), (0, 9));
        progress.note_quorum(at(8));
        assert_eq!(lag(&progress, 9), (0, 0));
    }
}
