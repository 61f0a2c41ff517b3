//! Admits an entry to a cache at its second use.
//!
//! Computes keep what they read, so most pages are requested once. Caching those would only take new memory and evict others.

use std::hash::{BuildHasher, Hash};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use rustc_hash::FxBuildHasher;

/// Fingerprints of recent names, two for each hash, so that two names that take turns do not keep each other out.
#[derive(Debug)]
pub(super) struct Doorkeeper(Box<[AtomicU32]>);

impl Doorkeeper {
    /// For a cache of about this many entries.
    pub(super) fn new(entries: usize) -> Doorkeeper {
        Doorkeeper((0..entries).map(|_| AtomicU32::new(0)).collect())
    }

    /// Whether the name was seen recently. Concurrent calls may forget one.
    pub(super) fn admits(&self, name: impl Hash) -> bool {
        // Twice, because the hashes of neighbouring names are regular.
        let hash = FxBuildHasher.hash_one(FxBuildHasher.hash_one(name));
        let Some(index) = ((hash >> 16) as usize).checked_rem(self.0.len()) else {
            return false;
        };
        let (mark, seen) = (u32::from(hash as u16 | 1), self.0[index].load(Relaxed));
        let is_known = seen & 0xFFFF == mark || seen >> 16 == mark;
        if !is_known {
            self.0[index].store(seen << 16 | mark, Relaxed);
        }
        is_known
    }
}
