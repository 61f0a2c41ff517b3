//! Until when a primary may send results to its clients. Afterwards another compute may have replaced it.

use core::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// A time in milliseconds of `CLOCK_BOOTTIME`. A replica sets none, and has no limit.
#[repr(C)]
#[derive(Debug)]
pub struct ReadLease {
    end_ms: AtomicU64,
}

impl ReadLease {
    /// Also shortens it.
    pub fn set_end(&self, end_ms: u64) {
        self.end_ms.store(end_ms.max(1), SeqCst);
    }

    /// Calls `now_ms` only if there is a limit.
    pub fn holds(&self, now_ms: impl FnOnce() -> u64) -> bool {
        let end_ms = self.end_ms.load(SeqCst);
        end_ms == 0 || now_ms() < end_ms
    }
}
