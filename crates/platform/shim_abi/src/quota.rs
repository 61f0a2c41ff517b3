//! Limits on what a compute stores.
//!
//! The sidecar measures the files, and writers add what they have written since, so a slow sidecar does not let them run ahead.
//! Nobody subtracts. Instead, a writer that finds no room requests a new measurement before it gives up.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// One limit and its usage, in bytes. All zeros is no limit.
#[repr(C)]
#[derive(Debug, Default)]
pub struct Quota {
    limit: AtomicU64,
    /// All growth so far.
    added: AtomicU64,
    /// The last measurement minus `added` at its start, modulo 2^64.
    offset: AtomicU64,
    is_measured: AtomicBool,
}

impl Quota {
    /// 0 if there is none.
    pub fn limit(&self) -> u64 {
        self.limit.load(SeqCst)
    }

    /// Growth is not counted without a limit, so a first one needs a new measurement.
    pub fn set_limit(&self, limit: u64) {
        if self.limit() == 0 {
            self.is_measured.store(false, SeqCst);
        }
        self.limit.store(limit, SeqCst);
    }

    /// All growth so far.
    pub fn added(&self) -> u64 {
        self.added.load(SeqCst)
    }

    /// Publishes a measurement that began after [`Quota::added`] returned `added`.
    pub fn set_measured(&self, bytes: u64, added: u64) {
        self.offset.store(bytes.wrapping_sub(added), SeqCst);
        self.is_measured.store(true, SeqCst);
    }

    /// The last measurement and the growth since. `None` without a limit or a measurement.
    pub fn used(&self) -> Option<u64> {
        let is_known = self.limit() > 0 && self.is_measured.load(SeqCst);
        // In this order, `added` is at least what the offset subtracts.
        is_known.then(|| self.offset.load(SeqCst).wrapping_add(self.added()))
    }

    /// Whether `bytes` fit, if the limit may be exceeded by `margin`. `None` before the first measurement.
    pub fn has_room(&self, bytes: u64, margin: u64) -> Option<bool> {
        match self.limit() {
            0 => Some(true),
            limit => Some(self.used()?.saturating_add(bytes) <= limit.saturating_add(margin)),
        }
    }

    /// What the limit leaves.
    pub fn free(&self) -> u64 {
        self.used()
            .map_or(u64::MAX, |used| self.limit().saturating_sub(used))
    }

    /// Counts growth.
    pub fn add(&self, bytes: u64) {
        if self.limit() > 0 {
            self.added.fetch_add(bytes, SeqCst);
        }
    }
}

/// The shared state.
#[repr(C, align(64))]
#[derive(Debug, Default)]
pub struct Quotas {
    /// The size of all relations but temporary ones, whether or not they are cached.
    pub database: Quota,
    /// Unlogged relations, temporary relations and temporary files.
    pub local_only: Quota,
    /// All local files. Near this limit, writers wait for eviction as on a full disk.
    pub disk: Quota,
    /// The limit on local disk as the user has set it.
    pub disk_setting: AtomicU64,
    /// Neither eviction nor a checkpoint can bring the files within that limit.
    pub is_disk_exhausted: AtomicBool,
    requested: AtomicU64,
    answered: AtomicU64,
}

impl Quotas {
    /// Whether there is a limit.
    pub fn are_set(&self) -> bool {
        self.database.limit() > 0 || self.local_only.limit() > 0
    }

    /// Requests a measurement, and returns the number of the request.
    pub fn request(&self) -> u64 {
        self.requested.fetch_add(1, SeqCst).wrapping_add(1)
    }

    /// The number of the latest request.
    pub fn requested(&self) -> u64 {
        self.requested.load(SeqCst)
    }

    /// A measurement that began after this request is published.
    pub fn answer(&self, request: u64) {
        self.answered.store(request, SeqCst);
    }

    /// See [`Quotas::answer`].
    pub fn is_answered(&self, request: u64) -> bool {
        self.answered.load(SeqCst) >= request
    }
}
