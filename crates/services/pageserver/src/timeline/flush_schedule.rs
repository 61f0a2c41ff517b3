//! What the parts of a timeline tell its flush task, and what they may leave to its next flush.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lakebed_types::Lsn;
use tokio::sync::Notify;

use crate::catalogue::below::is_prewarm_list;

/// A step of the horizon is small if the retained WAL is this many times as long.
const SMALL_STEPS: u64 = 16;

/// Advice only: no guarantee depends on it.
#[derive(Debug, Default)]
pub(crate) struct FlushSchedule {
    awaited: AtomicU64,
    changed: Notify,
    /// A flush is scheduled, and nothing is waiting for it.
    is_routine: AtomicBool,
}

impl FlushSchedule {
    /// Requests a prompt flush of the WAL up to `lsn`.
    pub fn request(&self, lsn: Lsn) {
        if self.awaited.fetch_max(lsn.0, Ordering::Relaxed) < lsn.0 {
            self.notify();
        }
    }

    pub fn requested(&self) -> Lsn {
        Lsn(self.awaited.load(Ordering::Relaxed))
    }

    /// Has the flush task reconsider, after a change that does not move the last record.
    pub fn notify(&self) {
        self.changed.notify_one();
    }

    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    pub fn set_routine(&self, is_routine: bool) {
        self.is_routine.store(is_routine, Ordering::Relaxed);
    }

    /// Whether a file needs no flush of its own. A running compute keeps rewriting its list of pages to prewarm, and an
    /// older list is nearly as good.
    pub fn can_defer_file(&self, path: &str) -> bool {
        is_prewarm_list(path) && self.is_routine.load(Ordering::Relaxed)
    }

    /// Whether a rise of the horizon needs no manifest of its own.
    pub fn can_defer_horizon(&self, stored: Lsn, horizon: Lsn, flushed: Lsn) -> bool {
        let (step, retained) = (
            horizon.0.saturating_sub(stored.0),
            flushed.0.saturating_sub(horizon.0),
        );
        step < retained / SMALL_STEPS && self.is_routine.load(Ordering::Relaxed)
    }
}
