//! Disk space that cannot be evicted: layers that are being written, uploaded or downloaded.
//!
//! [`Space`] counts it, so that cached layers are evicted for it. A [`Share`] limits it, however many timelines write.

use std::sync::Arc;

use lakebed_fair::{FairQueue, Owner, Permit, Request};

use super::layer_disk::LayerDisk;

/// Bytes that count towards the disk's budget until this is dropped.
#[derive(Debug)]
pub(crate) struct Space {
    disk: Arc<LayerDisk>,
    bytes: u64,
}

impl Space {
    /// Counts bytes that are on disk already.
    pub fn of(disk: &Arc<LayerDisk>, bytes: u64) -> Space {
        disk.count(bytes);
        Space {
            disk: disk.clone(),
            bytes,
        }
    }

    /// Counts bytes that are about to be written. It may evict, and so block.
    pub fn grow(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.disk.count(bytes);
        self.disk.evict_for(bytes);
    }
}

impl Drop for Space {
    fn drop(&mut self) {
        self.disk.uncount(self.bytes);
    }
}

/// A part of the budget, which one kind of work reserves through a fair queue.
#[derive(Debug)]
pub(super) struct Share {
    queue: FairQueue,
    kib: u64,
}

/// A reservation in a [`Share`], until it is dropped.
pub(crate) type Room = Permit;

fn kib(bytes: u64) -> u64 {
    bytes.div_ceil(1024)
}

impl Share {
    /// `reserve` is further room for branches that need little.
    pub fn new(bytes: u64, reserve: u64) -> Share {
        Share {
            queue: FairQueue::with_reserve(kib(bytes), kib(reserve)),
            kib: kib(bytes),
        }
    }

    /// Work that needs more than the whole share runs alone.
    pub async fn reserve(&self, owner: Owner, bytes: u64) -> Room {
        self.queue.acquire(Request::new(owner).units(kib(bytes))).await
    }

    pub fn try_reserve(&self, owner: Owner, bytes: u64) -> Option<Room> {
        if kib(bytes) > self.kib {
            return None;
        }
        self.queue.try_acquire(Request::new(owner).units(kib(bytes)))
    }
}
