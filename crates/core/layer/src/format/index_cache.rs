//! A size-limited cache of index blocks. The caches of several timelines can share one limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use lakebed_fair::Owner;

use super::index::Entries;
use crate::LayerId;
use crate::clock::{Clock, Kept};

/// The index blocks of one timeline of a shard, within which layer IDs are unique.
#[derive(Debug)]
pub struct IndexCache {
    pool: Arc<Pool>,
    id: u64,
    bytes: Arc<AtomicUsize>,
    limit: usize,
}

#[derive(Debug)]
struct Pool {
    /// By cache, layer and offset.
    blocks: Clock<(u64, LayerId, u64), Block>,
    next_id: AtomicU64,
}

struct Block {
    entries: Entries,
    owner_bytes: Arc<AtomicUsize>,
}

impl Kept for Block {
    fn size(&self) -> usize {
        self.entries.size()
    }

    fn inserted(&self, bytes: usize) {
        self.owner_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn evicted(&self, bytes: usize) {
        self.owner_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl IndexCache {
    /// Holds at most so many bytes; 0 holds nothing.
    pub fn new(bytes: usize) -> IndexCache {
        let pool = Pool {
            blocks: Clock::new(bytes),
            next_id: AtomicU64::new(0),
        };
        IndexCache::in_pool(Arc::new(pool), bytes)
    }

    /// An empty cache of at most `bytes`, whose blocks also count against the limit given to [`IndexCache::new`].
    #[must_use]
    pub fn share(&self, bytes: usize) -> IndexCache {
        IndexCache::in_pool(self.pool.clone(), bytes)
    }

    fn in_pool(pool: Arc<Pool>, limit: usize) -> IndexCache {
        IndexCache {
            id: pool.next_id.fetch_add(1, Ordering::Relaxed),
            pool,
            bytes: Arc::default(),
            limit,
        }
    }

    /// Looks at the index block at this offset of a layer, if it is here.
    pub(super) fn look<T>(&self, layer: LayerId, offset: u64, look: impl FnOnce(&Entries) -> T) -> Option<T> {
        let name = (self.id, layer, offset);
        self.pool.blocks.look(&name, |block| look(&block.entries))
    }

    pub(super) fn put(&self, layer: LayerId, offset: u64, entries: Entries) {
        if entries.size() > self.limit {
            return;
        }
        let owner_bytes = self.bytes.clone();
        let block = Block { entries, owner_bytes };
        self.pool.blocks.put((self.id, layer, offset), block);
        if self.bytes() > self.limit {
            // A quarter at a time, because this visits the whole pool.
            let target = self.limit / 4 * 3;
            // Descendants read these layers too.
            let largest = self.pool.blocks.largest_owner(|(id, ..)| *id == self.id);
            self.shrink_to(target, largest);
            self.shrink_to(target, None);
        }
    }

    /// Evicts blocks that `reader` brought in, or any.
    fn shrink_to(&self, bytes: usize, reader: Option<Owner>) {
        for spare_used in [true, false] {
            if self.bytes() > bytes {
                let blocks = &self.pool.blocks;
                blocks.evict(spare_used, |owner, (id, ..)| {
                    *id == self.id && reader.is_none_or(|reader| reader == owner) && self.bytes() > bytes
                });
            }
        }
    }

    /// Ages the blocks of all caches that share the limit: see [`Clock::age`].
    pub fn age(&self) {
        self.pool.blocks.age();
    }

    /// Evicts all of its own blocks.
    pub fn clear(&self) {
        self.shrink_to(0, None);
    }

    /// Bytes that are held.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Bytes that are held by all caches that share the limit.
    pub fn shared_bytes(&self) -> usize {
        self.pool.blocks.bytes()
    }
}

impl Drop for IndexCache {
    fn drop(&mut self) {
        self.clear();
    }
}
