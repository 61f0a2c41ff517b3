//! A node's memory budget.
//!
//! The budget is divided into fixed [`Shares`], so that nothing waits for memory that a different kind of work holds: a
//! flush needs none from the write buffers, and a read needs none at all. Caches evict, transfers wait in fair queues,
//! and ingest is admitted by the [`ledger`]. WAL that is not admitted stays on the safekeepers.

mod ledger;
mod shares;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lakebed_fair::{FairQueue, Owner, Permit, Request};
use lakebed_layer::SpareMemory;
use lakebed_layer::format::IndexCache;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

pub(crate) use ledger::Demand;
use ledger::{Ledger, Usage};
pub(crate) use shares::Shares;

pub(crate) const MIB: usize = 1 << 20;
/// Usage is rounded up to this, so that most changes need no lock.
const GRANULE: usize = 32 << 10;
/// An upload holds at most three parts of 8 MiB.
const UPLOAD_BYTES: usize = 24 * MIB;
/// The read buffer, index block and decoded block of a layer that is being compacted.
const INPUT_BYTES: usize = 256 << 10;

/// How a node's memory budget is used.
#[derive(Clone, Copy, Debug, Serialize)]
#[non_exhaustive]
pub struct MemoryUse {
    /// The budget.
    pub budget_bytes: usize,
    /// Memtables and their spare memory.
    pub write_buffer_bytes: usize,
    /// Timeline metadata, estimated.
    pub metadata_bytes: usize,
    /// Index blocks.
    pub index_cache_bytes: usize,
    /// Reserved for the page and block caches.
    pub read_cache_bytes: usize,
    /// Reserved by WAL feeds, flushes, imports and compactions.
    pub transfer_bytes: usize,
    /// Timelines whose ingest is waiting for memory.
    pub feeds_waiting: usize,
}

/// See the module header.
#[derive(Debug)]
pub(crate) struct Memory {
    pub shares: Shares,
    pub index_cache: IndexCache,
    /// Receive buffers of busy WAL feeds.
    pub feeds: Pool,
    pub feeds_waiting: Waiters,
    uploads: Pool,
    imports: Pool,
    pub compactions: Pool,
    accounts: Mutex<Accounts>,
    next_id: AtomicU64,
    freed: Notify,
}

#[derive(Debug)]
struct Accounts {
    ledger: Ledger,
    /// Each is notified when its timeline is selected for a flush.
    flushers: HashMap<u64, Arc<Notify>>,
}

impl Default for Memory {
    fn default() -> Memory {
        Memory::new(Shares::default())
    }
}

impl Memory {
    pub fn new(shares: Shares) -> Memory {
        Memory {
            shares,
            index_cache: IndexCache::new(shares.index_cache),
            feeds: Pool::new(shares.feeds),
            feeds_waiting: Waiters::default(),
            uploads: Pool::new(shares.uploads),
            imports: Pool::new(shares.imports),
            compactions: Pool::new(shares.compactions),
            accounts: Mutex::new(Accounts {
                ledger: Ledger::new(shares.timelines),
                flushers: HashMap::new(),
            }),
            next_id: AtomicU64::new(0),
            freed: Notify::new(),
        }
    }

    fn accounts(&self) -> MutexGuard<'_, Accounts> {
        self.accounts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the ledger, and wakes the flushers and feeds that this concerns.
    fn change(&self, change: impl FnOnce(&mut Ledger)) {
        let Accounts { ledger, flushers } = &mut *self.accounts();
        let before = ledger.total();
        change(ledger);
        while let Some(id) = ledger.select_for_flush() {
            flushers.get(&id).inspect(|flusher| flusher.notify_one());
        }
        if ledger.total().buffered < before.buffered {
            self.freed.notify_waiters();
        }
    }

    pub fn open_account(self: &Arc<Self>) -> Account {
        let (id, selected) = (
            self.next_id.fetch_add(1, Ordering::Relaxed),
            Arc::<Notify>::default(),
        );
        self.accounts().flushers.insert(id, selected.clone());
        Account {
            memory: self.clone(),
            id,
            usage: Mutex::default(),
            is_stuck: AtomicBool::new(false),
            selected,
        }
    }

    /// Completes when write buffers are freed after this call.
    pub fn freed(&self) -> Notified<'_> {
        self.freed.notified()
    }

    /// Reserves the buffers that upload a table. A small table needs none, so it does not queue behind large ones.
    pub async fn reserve_upload(&self, owner: Owner, table_bytes: usize) -> Option<Reservation> {
        match table_bytes < MIB {
            true => None,
            false => Some(self.uploads.reserve(owner, table_bytes.min(UPLOAD_BYTES)).await),
        }
    }

    /// Reserves an estimate of what a compaction holds: its inputs' buffers, its outputs' keys and one upload.
    pub async fn reserve_compaction(&self, owner: Owner, inputs: usize, output_bytes: usize) -> Reservation {
        let bytes =
            (inputs * INPUT_BYTES).min(output_bytes) + output_bytes / 128 + output_bytes.min(UPLOAD_BYTES);
        // At most half, so that one long compaction does not stall all others.
        self.compactions
            .reserve(owner, bytes.clamp(1, self.shares.compactions / 2 / MIB * MIB))
            .await
    }

    /// Reserves one portion of an import, of at most `max_bytes`, and its upload.
    pub async fn reserve_import(self: &Arc<Self>, owner: Owner, max_bytes: usize) -> ImportPortion {
        let bytes = (self.shares.imports / 4).min(max_bytes);
        ImportPortion {
            bytes,
            owner,
            memory: self.clone(),
            reservation: Some(self.imports.reserve(owner, 2 * bytes).await),
        }
    }

    pub fn used(&self) -> MemoryUse {
        let total = self.accounts().ledger.total();
        let pools = [&self.feeds, &self.uploads, &self.imports, &self.compactions];
        MemoryUse {
            budget_bytes: self.shares.budget,
            write_buffer_bytes: total.buffered,
            metadata_bytes: total.metadata,
            index_cache_bytes: self.index_cache.shared_bytes(),
            read_cache_bytes: self.shares.page_cache + self.shares.block_cache,
            transfer_bytes: pools
                .iter()
                .map(|pool| pool.mebibytes.held() as usize * MIB)
                .sum(),
            feeds_waiting: self.feeds_waiting.count(),
        }
    }
}

/// The memory of an import. An import can take hours, so imports take turns by portion.
pub(crate) struct ImportPortion {
    pub bytes: usize,
    owner: Owner,
    memory: Arc<Memory>,
    reservation: Option<Reservation>,
}

impl ImportPortion {
    /// Lets waiting imports go first, after a portion is stored. Returns the `spare` memory if there are none.
    pub async fn renew(&mut self, spare: SpareMemory) -> SpareMemory {
        if !self.memory.imports.is_contended() {
            return spare;
        }
        drop((spare, self.reservation.take()));
        self.reservation = Some(self.memory.imports.reserve(self.owner, 2 * self.bytes).await);
        SpareMemory::default()
    }
}

/// One timeline's entry in the ledger, until it is dropped.
#[derive(Debug)]
pub(crate) struct Account {
    memory: Arc<Memory>,
    id: u64,
    usage: Mutex<Usage>,
    is_stuck: AtomicBool,
    selected: Arc<Notify>,
}

impl Account {
    pub fn memory(&self) -> &Memory {
        &self.memory
    }

    /// Records the bytes that a flush can free, and those that it cannot.
    pub fn set(&self, buffered: usize, metadata: usize) {
        let [buffered, metadata] = [buffered, metadata].map(|bytes| bytes.next_multiple_of(GRANULE));
        let usage = Usage { buffered, metadata };
        let mut recorded = self.usage.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::replace(&mut *recorded, usage) != usage {
            self.record(usage);
        }
    }

    /// Whether the timeline may ingest another batch now.
    pub fn admits(&self, demand: Demand) -> bool {
        self.memory.accounts().ledger.admits(self.id, demand)
    }

    /// Whether there is room for what only speeds up reads.
    pub fn has_spare_room(&self) -> bool {
        self.memory.accounts().ledger.has_spare_room()
    }

    /// Has the timeline free its write buffers, if it has any.
    pub fn select(&self) {
        let usage = self.usage.lock().unwrap_or_else(PoisonError::into_inner);
        if usage.buffered > 0 {
            self.selected.notify_one();
        }
    }

    /// Returns when the timeline must free its write buffers, and then call [`Account::flushed`].
    pub async fn selected(&self) {
        self.selected.notified().await;
    }

    /// While a timeline can neither flush nor ingest, its write buffers count like metadata, which cannot block others.
    pub fn set_stuck(&self, is_stuck: bool) {
        let usage = self.usage.lock().unwrap_or_else(PoisonError::into_inner);
        self.is_stuck.store(is_stuck, Ordering::Relaxed);
        self.record(*usage);
    }

    fn record(&self, mut usage: Usage) {
        if self.is_stuck.load(Ordering::Relaxed) {
            usage.metadata += std::mem::take(&mut usage.buffered);
        }
        self.memory.change(|ledger| ledger.set(self.id, usage));
    }

    /// Lets the timeline be selected again.
    pub fn flushed(&self) {
        self.memory.change(|ledger| ledger.deselect(self.id));
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.memory.change(|ledger| ledger.remove(self.id));
        self.memory.accounts().flushers.remove(&self.id);
    }
}

/// Memory that returns to its [`Pool`] when this is dropped.
pub(crate) type Reservation = Permit;

/// A share that is reserved through a fair queue. A request for more than the whole share gets the whole share.
#[derive(Debug)]
pub(crate) struct Pool {
    mebibytes: FairQueue,
    waiters: Waiters,
    wanted: Notify,
}

impl Pool {
    fn new(bytes: usize) -> Pool {
        Pool {
            mebibytes: FairQueue::new((bytes / MIB) as u64),
            waiters: Waiters::default(),
            wanted: Notify::new(),
        }
    }

    fn request(owner: Owner, bytes: usize) -> Request {
        Request::new(owner).units(bytes.div_ceil(MIB) as u64)
    }

    pub fn try_reserve(&self, owner: Owner, bytes: usize) -> Option<Reservation> {
        self.mebibytes.try_acquire(Pool::request(owner, bytes))
    }

    pub async fn reserve(&self, owner: Owner, bytes: usize) -> Reservation {
        let _waiting = self.waiters.enter();
        self.wanted.notify_waiters();
        self.mebibytes.acquire(Pool::request(owner, bytes)).await
    }

    /// Returns when a task is waiting for a reservation.
    pub async fn contended(&self) {
        let wanted = self.wanted.notified();
        if !self.is_contended() {
            wanted.await;
        }
    }

    pub fn is_contended(&self) -> bool {
        self.waiters.count() > 0
    }
}

/// Counts waiting tasks, which may be cancelled.
#[derive(Debug, Default)]
pub(crate) struct Waiters(Arc<()>);

impl Waiters {
    /// Counts the caller until it drops the result.
    pub fn enter(&self) -> Arc<()> {
        self.0.clone()
    }

    fn count(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_new_import_waits_for_one_portion_only() {
        let memory = Arc::<Memory>::default();
        let reserve = || memory.reserve_import(Owner::default(), usize::MAX);
        let (mut first, second) = (reserve().await, reserve().await);
        let mut third = std::pin::pin!(reserve());
        assert!(futures::FutureExt::now_or_never(&mut third).is_none());
        let (_, bytes) = tokio::join!(first.renew(SpareMemory::default()), async { third.await.bytes });
        assert_eq!(bytes, second.bytes);
    }

    #[test]
    fn a_stuck_timeline_does_not_block_others() {
        let memory = Arc::<Memory>::default();
        let (stuck, other) = (memory.open_account(), memory.open_account());
        stuck.set(memory.shares.timelines, 0);
        for is_stuck in [true, false] {
            stuck.set_stuck(is_stuck);
            assert_eq!(other.has_spare_room(), is_stuck);
        }
    }

    #[tokio::test]
    async fn compactions_queue_for_their_share_and_none_takes_it_all() {
        use futures::FutureExt;

        let memory = Memory::default();
        let reserve = || {
            memory
                .reserve_compaction(Owner::default(), 1 << 20, 1 << 40)
                .now_or_never()
        };
        let mut running: Vec<_> = std::iter::from_fn(reserve).take(9).collect();
        assert_eq!(running.len(), 2);
        assert_eq!(memory.shares.compactions / memory.used().transfer_bytes, 1);
        running.pop();
        assert!(reserve().is_some());
    }
}
