//! Disk space that cannot be evicted: layers that are being written, uploaded or downloaded.
//!
//! [`Space`] counts it, so that cached layers are evicted for it. A [`Share`] limits it, however many timelines write.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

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

/// A part of the budget, which one kind of work reserves in the order of arrival.
#[derive(Debug)]
pub(super) struct Share {
    free: Arc<Semaphore>,
    kib: u32,
}

/// A reservation in a [`Share`], until it is dropped.
#[derive(Debug)]
pub(crate) struct Room {
    _permit: OwnedSemaphorePermit,
}

fn kib(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(1024)).unwrap_or(u32::MAX).max(1)
}

impl Share {
    pub fn new(bytes: u64) -> Share {
        Share {
            free: Arc::new(Semaphore::new(kib(bytes) as usize)),
            kib: kib(bytes),
        }
    }

    /// Work that needs more than the whole share runs alone.
    pub async fn reserve(&self, bytes: u64) -> Room {
        let permit = self
            .free
            .clone()
            .acquire_many_owned(kib(bytes).min(self.kib))
            .await;
        Room {
            _permit: permit.expect("the semaphore is never closed"),
        }
    }

    pub fn try_reserve(&self, bytes: u64) -> Option<Room> {
        let permit = self.free.clone().try_acquire_many_owned(kib(bytes)).ok()?;
        Some(Room { _permit: permit })
    }
}
