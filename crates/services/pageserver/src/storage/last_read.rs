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
const READERS: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct LastRead {
    tick: AtomicU64,
    order: AtomicU64,
    /// A hash of the latest reader and time, so that a repeated read takes no lock.
    latest: AtomicU64,
    readers: Mutex<Vec<Read>>,
}

impl LastRead {
    pub fn touch(&self, disk: &LayerDisk, owner: Owner) {
        let at = disk.now();
        let hash = FxBuildHasher.hash_one((owner, at));
        if self.latest.load(Relaxed) == hash {
            return;
        }
        self.tick.fetch_max(at.0, Relaxed);
        self.order.fetch_max(at.1, Relaxed);
        let mut readers = self.readers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(read) = readers.iter_mut().find(|read| read.owner == owner) {
            (read.at, read.is_scan) = (
                at,
                (read.is_scan || !disk.is_recent(read.at)) && disk.is_scanning(owner),
            );
        } else {
            if readers.len() == READERS {
                readers.sort_by_key(|read| (!read.is_scan, read.at));
                readers.swap_remove(0);
            }
            readers.reserve_exact(1);
            readers.push(Read {
                owner,
                at,
                is_scan: disk.is_scanning(owner),
            });
        }
        self.latest.store(hash, Relaxed);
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

    /// The last read by each branch that still uses it.
    pub(super) fn recent(&self, disk: &LayerDisk) -> Vec<Read> {
        let readers = self.readers.lock().unwrap_or_else(PoisonError::into_inner);
        readers
            .iter()
            .copied()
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
