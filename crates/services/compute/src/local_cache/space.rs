//! How a compute's disk is divided: what to evict, when to slow writes down, and when to checkpoint. Pure.

use lakebed_shim_abi::backpressure::Reserve;

use crate::files::evict::LocalBytes;

/// The smallest automatic bound. With less, read-ahead would be evicted before Postgres has read it.
const SMALLEST_BOUND: u64 = 8 << 20;
/// Most bytes that are evicted in one pass: a compute that is to stop waits for it, a second or two.
pub(super) const AT_ONCE: u64 = 512 << 20;
/// This part of the bound is free after a pass.
const FREED: u64 = 8;
/// Writes are never slowed down for lack of space while this much is free.
const LARGEST_RESERVE: u64 = 1 << 30;
/// The cache may exceed its bound by a quarter, and at least by this, before transactions are slowed down.
const SMALLEST_OVERRUN: u64 = 256 << 20;

pub(super) fn automatic_bound(used: u64, free: u64) -> u64 {
    (used.saturating_add(free) / 2).max(SMALLEST_BOUND)
}

/// Whether a checkpoint is due that lets this many bytes be freed.
pub(super) fn needs_checkpoint(frees: u64, free: u64) -> bool {
    frees > free / 4
}

/// Whether the free space has changed enough to measure the files. Writes without WAL show only there.
pub(super) fn has_moved(measured_free: u64, free: u64, limit: u64) -> bool {
    // A file system that cannot tell shows no change.
    free == u64::MAX || free.abs_diff(measured_free) >= measured_free.min(limit) / 64
}

/// One measurement, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Space {
    pub(super) files: LocalBytes,
    pub(super) free: u64,
    pub(super) limit: u64,
}

impl Space {
    /// A configured limit that does not fit on the disk is lowered, so that eviction begins before the reserve is reached.
    fn bound(&self) -> u64 {
        let fits = self
            .files
            .all
            .saturating_add(self.free)
            .saturating_sub(2 * LARGEST_RESERVE);
        self.limit
            .min(fits.max(automatic_bound(self.files.all, self.free)))
    }

    /// Where large unlogged tables leave nothing of the bound, the others keep a part: otherwise each page would be evicted as
    /// soon as it was read.
    fn room(&self) -> u64 {
        self.bound()
            .saturating_sub(self.files.stay)
            .max(self.bound() / FREED)
    }

    /// Bytes to evict now.
    pub(super) fn excess(&self) -> u64 {
        let (others, room) = (self.files.all.saturating_sub(self.files.stay), self.room());
        match others > room {
            true => AT_ONCE.min(others - (room - room / FREED)),
            false => 0,
        }
    }

    /// The room for evictable pages while it is full, and otherwise 0. What a pass frees does not end that.
    pub(super) fn full_bytes(&self, was_full: bool) -> u64 {
        let (others, room) = (self.files.all.saturating_sub(self.files.stay), self.room());
        let slack = if was_full { 2 * (room / FREED) } else { 0 };
        if others > room - slack { room } else { 0 }
    }

    /// The space to keep free: a third of what is free or will be. Waiting does not free `pinned` bytes, so they may fill the disk.
    pub(super) fn reserve(&self, pinned: u64, removable_wal: u64) -> Reserve {
        let kept = pinned.max(self.files.stay + SMALLEST_BOUND.max(self.bound() / FREED));
        let evictable = self.files.all.saturating_sub(kept);
        let share = |reclaimable: u64| LARGEST_RESERVE.min(reclaimable.saturating_add(self.free) / 3);
        Reserve {
            total: share(evictable + removable_wal),
            by_eviction: share(evictable),
        }
    }

    /// Whether the pages that wait for a round are far more than the bound, which may stand for a quota.
    pub(super) fn is_overfull(&self, recent: u64) -> bool {
        recent.saturating_sub(self.bound()) > SMALLEST_OVERRUN.max(self.bound() / 4)
    }
}

#[cfg(test)]
mod tests {
    use lakebed_shim_abi::backpressure::{Backpressure, Consumer};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn space(all: u64, stay: u64, free: u64, limit: u64) -> Space {
        Space {
            files: LocalBytes { all, stay },
            free,
            limit,
        }
    }

    #[test]
    fn growth_counts_against_a_small_limit_on_a_large_disk() {
        let (free, limit) = (500 << 30, 64 << 20);
        assert!(!has_moved(free, free - 8192, limit));
        assert!(has_moved(free, free - limit / 8, limit));
        assert!(has_moved(u64::MAX, u64::MAX, limit));
    }

    #[test]
    fn a_cache_stays_full_after_a_pass_but_not_after_a_large_drop() {
        let full = |used, was_full| space(used * MIB, 0, u64::MAX, 80 * MIB).full_bytes(was_full) / MIB;
        assert_eq!(
            [full(80, false), full(81, false), full(70, true), full(50, true)],
            [0, 80, 80, 0]
        );
    }

    #[test]
    fn computes_that_share_a_disk_leave_a_share_free() {
        const DISK: u64 = 100 << 30;
        let mut used = [DISK, 0, 0];
        for turn in 0..60 {
            used[turn % 3] = automatic_bound(used[turn % 3], DISK - used.iter().sum::<u64>());
        }
        assert_eq!(used.map(|bytes| (bytes + (1 << 29)) >> 30), [25; 3]);
        assert_eq!(automatic_bound(0, 0), SMALLEST_BOUND);
    }

    #[test]
    fn what_never_goes_leaves_a_part_to_the_others() {
        for (all, stay, expected) in [
            (800, 0, 0),
            (801, 0, 101),
            (900, 200, 175),
            (800, 200, 0),
            // More stays than there may be.
            (5100, 5000, 0),
            (5200, 5000, 112),
        ] {
            assert_eq!(space(all, stay, u64::MAX, 800).excess(), expected, "{all} {stay}");
        }
    }

    #[test]
    fn writes_wait_only_while_eviction_or_a_checkpoint_is_due() {
        let sizes = [0, 1, 7, 30, 100, 900, 3000, 100_000].map(|size| size * MIB);
        let pairs = || sizes.into_iter().flat_map(|a| sizes.map(|b| (a, b)));
        for ((others, stay), (free, wal)) in pairs().flat_map(|a| pairs().map(move |b| (a, b))) {
            for limit in [automatic_bound(others + stay, free), 20 * MIB, 1 << 40] {
                let space = space(others + stay, stay, free, limit);
                let is_due = space.excess() > 0 || needs_checkpoint(wal, free);
                assert!(is_due || free >= space.reserve(0, wal).total, "{space:?} {wal}");
                assert!(free >= space.reserve(others + stay, 0).total, "{space:?}");
            }
        }
        assert!(space(800 * MIB, 0, 200 * MIB, 500 * MIB).reserve(0, 0).total > 200 * MIB);
    }

    #[test]
    fn a_checkpoint_does_not_wait_for_the_wal_that_it_removes() {
        let (cache, backpressure) = (30 * MIB, Backpressure::default());
        let space = space(cache, 0, cache, cache);
        assert_eq!(space.excess(), 0);
        backpressure.set(space.reserve(0, 200 * MIB), false);
        let waits = |consumer| backpressure.must_pause(consumer, || space.free);
        assert!(waits(Consumer::Transaction) && waits(Consumer::Wal));
        assert!(!waits(Consumer::Background) && !waits(Consumer::Fetch));
    }

    #[test]
    fn pages_that_fill_the_disk_wait_before_wal_does() {
        let (space, backpressure) = (space(810 * MIB, 0, 190 * MIB, 500 * MIB), Backpressure::default());
        backpressure.set(space.reserve(0, 16 * MIB), false);
        let waits = |consumer| backpressure.must_pause(consumer, || space.free);
        assert!(waits(Consumer::Background) && !waits(Consumer::Wal));
    }

    #[test]
    fn a_fixed_limit_slows_writes_on_a_large_disk() {
        let space = space(6000 * MIB, 0, u64::MAX, 4000 * MIB);
        assert!(!space.is_overfull(5000 * MIB) && space.is_overfull(5001 * MIB));
    }
}
