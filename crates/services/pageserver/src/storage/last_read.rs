//! When a layer or segment was last read, and by which branches.

use std::hash::BuildHasher;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, PoisonError};

use lakebed_fair::Owner;
use rustc_hash::FxBuildHasher;

use super::layer_disk::LayerDisk;
use super::working_sets::Read;

/// The branches that are remembered. A further one replaces a scan, or else the oldest.
const READERS: usize = ReaderSet::BITS as usize;
/// A scan is recognised only after its first reads. Those of this many ticks before still count as part of it.
const DETECTION_TICKS: u64 = 3;

/// Some of the readers of one [`LastRead`], with a bit for each.
pub(crate) type ReaderSet = u16;

#[derive(Debug, Default)]
pub(crate) struct LastRead {
    tick: AtomicU64,
    order: AtomicU64,
    /// A hash of the latest reader and time, and its set, so that a repeated read takes no lock.
    latest: AtomicU64,
    readers: Mutex<Vec<Read>>,
}

impl LastRead {
    /// Records a read, and returns the set that stands for its owner.
    pub fn touch(&self, disk: &LayerDisk, owner: Owner) -> ReaderSet {
        let at = disk.now();
        let hash = FxBuildHasher.hash_one((owner, at)) << ReaderSet::BITS;
        if let Ok(set @ 1..) = ReaderSet::try_from(self.latest.load(Relaxed) ^ hash) {
            return set;
        }
        self.tick.fetch_max(at.0, Relaxed);
        self.order.fetch_max(at.1, Relaxed);
        let mut readers = self.readers.lock().unwrap_or_else(PoisonError::into_inner);
        let known = readers.iter().position(|read| read.owner == owner);
        let earlier = known
            .map(|slot| readers[slot])
            .filter(|read| disk.is_recent(read.at));
        let since = earlier.map_or(at.0, |read| read.since);
        let is_established = earlier.is_some_and(|read| !read.is_scan) && since + DETECTION_TICKS <= at.0;
        let read = Read {
            owner,
            since,
            at,
            is_scan: !is_established && disk.is_scanning(owner),
        };
        let least_needed =
            || (0..READERS).min_by_key(|slot| readers.get(*slot).map(|read| (!read.is_scan, read.at)));
        let slot = known.or_else(least_needed).unwrap_or_default();
        match readers.get_mut(slot) {
            Some(old) => *old = read,
            None => {
                readers.reserve_exact(1);
                readers.push(read);
            }
        }
        self.latest.store(hash | 1 << slot, Relaxed);
        1 << slot
    }

    /// Sets the tick, unless there was a read.
    pub fn assume(&self, tick: u64) {
        let _ = self.tick.compare_exchange(0, tick, Relaxed, Relaxed);
    }

    /// The [time](LayerDisk::now) of the last read.
    pub fn get(&self) -> Option<(u64, u64)> {
        let tick = self.tick.load(Relaxed);
        (tick > 0).then(|| (tick, self.order.load(Relaxed)))
    }

    /// The last read by each branch in `set` that still uses it.
    pub(super) fn recent(&self, disk: &LayerDisk, set: ReaderSet) -> Vec<Read> {
        let readers = self.readers.lock().unwrap_or_else(PoisonError::into_inner);
        let slots = (0..readers.len()).filter(|slot| set & 1 << slot != 0);
        slots
            .map(|slot| readers[slot])
            .filter(|read| disk.is_recent(read.at))
            .collect()
    }

    /// Evicted data belongs to the branch that fetches it again.
    pub fn forget_readers(&self) {
        let mut readers = self.readers.lock().unwrap_or_else(PoisonError::into_inner);
        *readers = Vec::new();
        self.latest.store(0, Relaxed);
    }
}
