//! Keeps the command IDs of evicted heap pages while the transactions that wrote them may be open.
//!
//! Redo resets `t_cid` and `HEAP_COMBOCID`, by which a transaction tells its earlier changes from its later ones. Every eviction
//! of a heap page that changed after the *settled* LSN therefore saves a [`Note`], and every fetch applies it.
//!
//! A block becomes absent only by an eviction, which replaces its note, or once its page is settled, so writes, truncations and drops need not discard notes.
//! The page's LSN decides, not its epoch: a fetched page has none, and keeps none if Postgres overwrites it with the same LSN.
//! Notes are not durable, because a crash ends all transactions.

mod note;
mod store;

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use lakebed_redo::{PageBytes, page};
use lakebed_types::{ForkNumber, Lsn, PageKey};

pub(super) use note::HeapPage;
use note::Note;
use store::Store;

/// See the module header.
#[derive(Debug)]
pub(crate) struct CommandIds {
    settled: AtomicU64,
    store: Mutex<Store>,
    restored: AtomicU64,
}

impl CommandIds {
    /// Creates its files at `path`, and unlinks them at once.
    pub(super) fn new(path: PathBuf, settled: Lsn) -> CommandIds {
        CommandIds {
            settled: AtomicU64::new(settled.0),
            store: Mutex::new(Store::new(path)),
            restored: AtomicU64::new(0),
        }
    }

    fn store(&self) -> MutexGuard<'_, Store> {
        self.store.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that every transaction that wrote WAL up to `lsn` has ended.
    pub(crate) fn settle(&self, lsn: Lsn) {
        self.settled.fetch_max(lsn.0, Ordering::SeqCst);
        self.store().expire(lsn);
    }

    pub(crate) fn settled(&self) -> Lsn {
        Lsn(self.settled.load(Ordering::SeqCst))
    }

    /// The number of fetched pages whose command IDs had to be corrected.
    pub(crate) fn restored(&self) -> u64 {
        self.restored.load(Ordering::Relaxed)
    }

    fn unsettled<'a>(&self, page: &'a PageBytes) -> Option<HeapPage<'a>> {
        let is_recent = page::lsn(page) > self.settled();
        is_recent.then(|| HeapPage::parse(page))?
    }

    /// Prepares the eviction of a block that the caller holds. False if the page must stay.
    #[must_use]
    pub(super) fn save(&self, key: PageKey, page: &PageBytes) -> bool {
        let (PageKey::Rel { rel, block }, Some(heap)) = (key, self.unsettled(page)) else {
            return true;
        };
        // If the disk is full, the page stays until other evictions make room or its transactions end.
        Note::of(&heap).is_some_and(|note| self.store().put(rel, block, page::lsn(page), &note.0).is_ok())
    }

    /// Corrects a page from the tier, for a block that the caller holds.
    pub(super) fn restore(&self, key: PageKey, fetched: &mut Bytes) -> io::Result<()> {
        if let PageKey::Rel { rel, block } = key
            && rel.fork == ForkNumber::Main
            && let Some(heap) = fetched.first_chunk().and_then(|page| self.unsettled(page))
        {
            let note = self.store().get(rel, block)?;
            if let Some(note) = note
                && let Some(corrected) = Note(note).apply(&heap, block)?
            {
                *fetched = Bytes::copy_from_slice(&corrected);
                self.restored.fetch_add(1, Ordering::Relaxed);
            }
        }
        Ok(())
    }
}
