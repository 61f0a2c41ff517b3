//! The newest WAL of a timeline, kept in memory while replicas follow it, so that a commit reaches them without a file read.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use lakebed_types::Lsn;

/// A replica that lags by more reads from the files.
const MAX_BYTES: usize = 256 << 10;

#[derive(Debug, Default)]
pub(crate) struct RecentWal(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    replicas: usize,
    /// Verified, but not necessarily committed.
    bytes: VecDeque<u8>,
    end: Lsn,
}

/// Counts as a replica until it is dropped.
pub(crate) struct Subscription<'a>(&'a RecentWal);

impl RecentWal {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn subscribe(&self) -> Subscription<'_> {
        self.lock().replicas += 1;
        Subscription(self)
    }

    pub(crate) fn has_replicas(&self) -> bool {
        self.lock().replicas > 0
    }

    /// Must get every write before its commit is published. One that replaces WAL discards everything earlier.
    pub(crate) fn write(&self, begin: Lsn, wal: &[u8]) {
        let mut state = self.lock();
        if state.replicas == 0 {
            return;
        }
        let kept = if begin == state.end {
            MAX_BYTES.saturating_sub(wal.len())
        } else {
            0
        };
        let excess = state.bytes.len().saturating_sub(kept);
        state.bytes.drain(..excess);
        state.bytes.extend(&wal[wal.len().saturating_sub(MAX_BYTES)..]);
        state.end = Lsn(begin.0 + wal.len() as u64);
    }
}

impl Subscription<'_> {
    /// A range that the caller knows to be committed, if all of it is here.
    pub(crate) fn read(&self, range: Range<Lsn>) -> Option<Vec<u8>> {
        let state = self.0.lock();
        let index = |lsn: Lsn| {
            state
                .bytes
                .len()
                .checked_sub(state.end.0.checked_sub(lsn.0)?.try_into().ok()?)
        };
        Some(
            state
                .bytes
                .range(index(range.start)?..index(range.end)?)
                .copied()
                .collect(),
        )
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.replicas -= 1;
        if state.replicas == 0 {
            *state = State::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_serves_only_the_newest_contiguous_writes() {
        let recent = RecentWal::default();
        recent.write(Lsn(8), b"ab");
        let replica = recent.subscribe();
        recent.write(Lsn(10), b"cd");
        recent.write(Lsn(12), b"ef");
        assert_eq!(replica.read(Lsn(11)..Lsn(13)).unwrap(), b"de");
        assert_eq!(replica.read(Lsn(9)..Lsn(13)), None);
        assert_eq!(replica.read(Lsn(11)..Lsn(15)), None);

        // A new term replaces the end.
        recent.write(Lsn(12), b"XY");
        assert_eq!(replica.read(Lsn(12)..Lsn(14)).unwrap(), b"XY");
        assert_eq!(replica.read(Lsn(11)..Lsn(14)), None);

        recent.write(Lsn(14), &vec![b'z'; MAX_BYTES - 1]);
        assert_eq!(replica.read(Lsn(13)..Lsn(15)).unwrap(), b"Yz");
        assert_eq!(replica.read(Lsn(12)..Lsn(15)), None);

        // It misses the writes without a replica, which may replace what it has.
        drop(replica);
        assert!(!recent.has_replicas());
        assert_eq!(recent.subscribe().read(Lsn(13)..Lsn(15)), None);
    }
}
