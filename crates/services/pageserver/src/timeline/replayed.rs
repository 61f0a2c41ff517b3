//! What reads replay is added up, and compaction is told when it has paid for images.
//!
//! Every read comes by here, so it is one addition; the page that brings the sum past the next multiple of [`COUNTED_AT_ONCE`]
//! stands for all of them. So a partition gets its part of what was replayed, however the pages are spread.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use lakebed_layer::{LayerMap, PlanPolicy, Replayed};
use lakebed_types::PageKey;

/// Deltas for which one page stands.
const COUNTED_AT_ONCE: u64 = 1024;

/// Of one timeline.
#[derive(Debug, Default)]
pub(super) struct Replays {
    sum: AtomicU64,
    by_partition: Mutex<Replayed>,
}

impl Replays {
    /// Counts deltas that a read has from current layers and those of level 0. Returns whether images are due.
    pub fn count(&self, map: &LayerMap, key: &PageKey, deltas: usize, policy: &PlanPolicy) -> bool {
        if deltas == 0 {
            return false;
        }
        let deltas = deltas as u64;
        let before = self.sum.fetch_add(deltas, Ordering::Relaxed);
        let passed = before.wrapping_add(deltas) / COUNTED_AT_ONCE - before / COUNTED_AT_ONCE;
        passed > 0
            && self
                .by_partition()
                .add(map, key, passed * COUNTED_AT_ONCE, policy)
    }

    pub fn by_partition(&self) -> MutexGuard<'_, Replayed> {
        // Sums, each of them right at any moment.
        self.by_partition.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
