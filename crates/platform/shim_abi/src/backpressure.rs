//! Slows down whatever fills a compute's disk while eviction is behind.
//!
//! The sidecar publishes how much space should stay free. Each consumer measures the free space itself, so a slow sidecar
//! does not let it run ahead. Freeing space takes SQL, WAL and checkpoints, which may need a lock that a waiting process holds.
//! Therefore every wait is limited, and the consumers that eviction depends on may use part of the reserve.
//! The exception is a wait for pageservers, which need nothing of Postgres: relations then stop growing for as long as it takes.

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
    /// WAL, whichever process writes it.
    Wal,
    /// Pages that a checkpoint or the background writer writes.
    Background,
    /// Pages that the sidecar fetches.
    Fetch,
}

/// The bytes that should stay free. The default slows nothing down.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reserve {
    /// What eviction and a checkpoint can restore together.
    pub total: u64,
    /// What eviction alone can restore. A checkpoint that waited for more would wait for itself.
    pub by_eviction: u64,
}

/// The shared state. All zeros slows nothing down.
#[repr(C)]
#[derive(Debug, Default)]
pub struct Backpressure {
    total: AtomicU64,
    by_eviction: AtomicU64,
    pauses: AtomicU64,
    overfull: AtomicBool,
    awaits_pageservers: AtomicBool,
}

impl Backpressure {
    /// Sets the bytes that should stay free, and whether transactions must wait however many are.
    pub fn set(&self, reserve: Reserve, overfull: bool) {
        self.total.store(reserve.total, Ordering::Relaxed);
        self.by_eviction.store(reserve.by_eviction, Ordering::Relaxed);
        self.overfull.store(overfull, Ordering::Relaxed);
    }

    /// Sets whether eviction is waiting for pageservers.
    pub fn set_awaits_pageservers(&self, awaits: bool) {
        self.awaits_pageservers.store(awaits, Ordering::Relaxed);
    }

    /// Whether the growth of relations may wait beyond [`MAX_PAUSES`].
    pub fn awaits_pageservers(&self) -> bool {
        self.awaits_pageservers.load(Ordering::Relaxed)
    }

    /// Whether `consumer` must wait for a [`PAUSE`], which is then counted.
    pub fn must_pause(&self, consumer: Consumer, free_bytes: impl FnOnce() -> u64) -> bool {
        let total = self.total.load(Ordering::Relaxed);
        let by_eviction = self.by_eviction.load(Ordering::Relaxed);
        let (floor, overfull) = match consumer {
            Consumer::Transaction => (total, self.overfull.load(Ordering::Relaxed)),
            // Eviction needs WAL to be flushed, so WAL waits last unless it is what fills the disk.
            Consumer::Wal => (total.saturating_sub(by_eviction / 2), false),
            Consumer::Background => (by_eviction / 3 * 2, false),
            Consumer::Fetch => (by_eviction / 2, false),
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
