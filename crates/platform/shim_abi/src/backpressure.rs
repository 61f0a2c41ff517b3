//! Slows down whatever fills a compute's disk while eviction is behind.
//!
//! The sidecar publishes how much space should stay free. Each consumer measures the free space itself, so a slow sidecar
//! does not let it run ahead. Freeing space takes SQL, WAL and checkpoints, which may need a lock that a waiting process holds.
//! Therefore every wait is limited, and the consumers that eviction depends on may use part of the reserve.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The time between two measurements of a waiting consumer.
pub const PAUSE: Duration = Duration::from_millis(10);
/// After this many pauses, a consumer continues regardless.
pub const MAX_PAUSES: u32 = 100;

/// What takes disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consumer {
    /// Pages that a transaction writes.
    Transaction,
    /// WAL, and pages that a checkpoint or the background writer writes.
    Background,
    /// Pages that the sidecar fetches.
    Fetch,
}

/// The shared state. All zeros slows nothing down.
#[repr(C)]
#[derive(Debug, Default)]
pub struct Backpressure {
    reserve: AtomicU64,
    pauses: AtomicU64,
    overfull: AtomicBool,
}

impl Backpressure {
    /// Sets the bytes that should stay free, and whether transactions must wait however many are.
    pub fn set(&self, reserve: u64, overfull: bool) {
        self.reserve.store(reserve, Ordering::Relaxed);
        self.overfull.store(overfull, Ordering::Relaxed);
    }

    /// Whether `consumer` must wait for a [`PAUSE`], which is then counted.
    pub fn must_pause(&self, consumer: Consumer, free_bytes: impl FnOnce() -> u64) -> bool {
        let reserve = self.reserve.load(Ordering::Relaxed);
        let (floor, overfull) = match consumer {
            Consumer::Transaction => (reserve, self.overfull.load(Ordering::Relaxed)),
            Consumer::Background => (reserve / 3 * 2, false),
            Consumer::Fetch => (reserve / 2, false),
        };
        let must_pause = overfull || (floor > 0 && free_bytes() < floor);
        if must_pause {
            self.pauses.fetch_add(1, Ordering::Relaxed);
        }
        must_pause
    }

    /// Milliseconds that all consumers together have waited.
    pub fn waited_ms(&self) -> u64 {
        self.pauses.load(Ordering::Relaxed) * u64::from(PAUSE.subsec_millis())
    }
}
