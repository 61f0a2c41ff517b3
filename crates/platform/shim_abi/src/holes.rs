//! Tells a reader whether a hole was filled or punched, in any file, during its read.
//!
//! At all other times, each page of a local file is either right or all zeros.

use core::sync::atomic::Ordering::SeqCst;
use core::sync::atomic::{AtomicU64, fence};

/// Counts of changes. One that failed may have left half a page, so it never counts as finished.
#[repr(C, align(64))]
#[derive(Debug, Default)]
pub struct Holes {
    started: AtomicU64,
    finished: AtomicU64,
}

impl Holes {
    /// Runs a system call that fills or punches holes.
    pub fn change<E>(&self, call: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        self.started.fetch_add(1, SeqCst);
        fence(SeqCst);
        call()?;
        self.finished.fetch_add(1, SeqCst);
        Ok(())
    }

    /// How many changes have started.
    pub fn changes(&self) -> u64 {
        self.started.load(SeqCst)
    }

    /// The result of `read`, if no change overlapped it.
    pub fn unchanged_during<T>(&self, read: impl FnOnce() -> T) -> Option<T> {
        let finished = self.finished.load(SeqCst);
        let is_quiet = || self.started.load(SeqCst) == finished;
        let result = is_quiet().then(read)?;
        fence(SeqCst);
        is_quiet().then_some(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_counts_only_if_no_change_overlaps_it_or_has_failed() {
        let holes = Holes::default();
        assert_eq!(holes.unchanged_during(|| holes.change(|| Ok::<_, ()>(()))), None);
        assert_eq!(
            holes.change(|| holes.unchanged_during(|| ()).map_or(Ok(()), Err)),
            Ok(())
        );
        assert_eq!(holes.unchanged_during(|| 1), Some(1));
        assert_eq!(holes.change(|| Err(())), Err(()));
        assert_eq!(holes.unchanged_during(|| 1), None);
    }
}
