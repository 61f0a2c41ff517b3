//! Free space maps, corrected as they are read.
//!
//! A clean stop saves them, but WAL does not carry them: after a crash, and on a branch of a running compute, the
//! tier has an older map or none. `VACUUM` would never repair it, because it skips all-visible pages. So a leaf page
//! that was not saved since the last crash is checked against a sample of the heap pages that it describes, and is
//! rebuilt from all of them if it is wrong. As on a promoted standby, the next `VACUUM` updates the upper levels.

use bytes::Bytes;
use lakebed_page_client::pages::PageError;
use lakebed_redo::fsm::{self, FreeSpace};
use lakebed_redo::{PageBytes, checksum, page};
use lakebed_types::{ForkNumber, PAGE_SIZE, PageKey, RelTag};
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::{FileError, Files, WHOLE_BATCH};

/// Heap pages read to check a leaf: 1 MiB of the 32 that it describes.
const SAMPLE_PAGES: usize = 128;
/// Units of 32 bytes by which the whole sample may be off: a quarter of a page.
const TOLERANCE: u32 = 64;

impl Files {
    /// Where a compute last started without a clean stop before it.
    pub(crate) fn last_crash(&self) -> lakebed_types::Lsn {
        self.start.last_crash
    }

    /// Whether this page of a map may lack changes that were lost in a crash.
    pub(super) fn predates_crash(&self, map: &PageBytes) -> bool {
        self.start.last_crash.is_valid() && page::lsn(map) <= self.start.last_crash
    }

    /// Blocks of the main fork of a table. `None` for an index, whose map every `VACUUM` rebuilds.
    async fn table_blocks(&self, rel: RelTag) -> Result<Option<u32>, FileError> {
        let heap = rel.with_fork(ForkNumber::Main);
        let visibility = self.relation(rel.with_fork(ForkNumber::Vm)).await?;
        let blocks = self.relation(heap).await?.blocks;
        if visibility.blocks.is_some() || blocks.unwrap_or(0) == 0 {
            return Ok(blocks);
        }
        // A table that was never vacuumed has no visibility map, but recovery records the space that pruning freed in
        // it. Only the pages of a table have no special space.
        match self.pages.get(&[PageKey::Rel { rel: heap, block: 0 }]).await {
            Ok(first) if page::special(whole(&first[0])?) == PAGE_SIZE => Ok(blocks),
            Ok(_) | Err(PageError::Damaged { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// The size of a map of which the tier has `stored` blocks: after a crash, leaves that were lost count too.
    pub(super) async fn map_blocks(
        &self,
        rel: RelTag,
        stored: Option<u32>,
    ) -> Result<Option<u32>, FileError> {
        if !self.start.last_crash.is_valid() {
            return Ok(stored);
        }
        let last = self
            .table_blocks(rel)
            .await?
            .and_then(|blocks| blocks.checked_sub(1));
        Ok(stored.max(last.map(|last| fsm::leaf_block(last) + 1)))
    }

    /// A page of a map as Postgres gets it.
    pub(super) async fn corrected(&self, rel: RelTag, block: u32, stored: Bytes) -> Result<Bytes, FileError> {
        let heap = rel.with_fork(ForkNumber::Main);
        let main = self.relation(heap).await?;
        let Some(first) = fsm::first_heap_block(block).filter(|_| !main.unlogged) else {
            return Ok(stored);
        };
        let mut map = Box::new(*whole(&stored)?);
        // Postgres extends relations without WAL, and before 15.7 and 16.3 fails on a slot past the end.
        let count = main.blocks.unwrap_or(0).saturating_sub(first).min(fsm::SLOTS);
        let mut slots = fsm::slots(&map)[..count as usize].to_vec();
        if self.predates_crash(&map) && self.table_blocks(rel).await?.is_some() {
            match self.check(heap, first, &mut slots).await {
                // The map is a hint: one unreadable heap page must not fail every insert.
                Err(FileError::Page(error @ PageError::Damaged { .. })) => {
                    tracing::warn!(%rel, block, %error, "cannot rebuild a page of the free space map");
                }
                checked => checked?,
            }
        }
        fsm::set_slots(&mut map, &slots);
        checksum::set(&mut map, block);
        Ok(Bytes::from(map as Box<[u8]>))
    }

    /// Corrects the slots of the heap blocks from `first` on.
    async fn check(&self, heap: RelTag, first: u32, slots: &mut [u8]) -> Result<(), FileError> {
        // Shuffled, so that no regular pattern of deleted rows escapes the sample.
        let mut random = StdRng::seed_from_u64(self.start.last_crash.0 ^ u64::from(first));
        let mut order = rand::seq::index::sample(&mut random, slots.len(), slots.len()).into_vec();
        let (sample, rest) = order.split_at_mut(SAMPLE_PAGES.min(slots.len()));
        if self.measure(heap, first, sample, slots).await? > TOLERANCE {
            rest.sort_unstable();
            for batch in rest.chunks(WHOLE_BATCH as usize) {
                self.measure(heap, first, batch, slots).await?;
            }
        }
        Ok(())
    }

    /// Sets the slots at `indexes` from their heap pages; returns how far off they were.
    async fn measure(
        &self,
        rel: RelTag,
        first: u32,
        indexes: &[usize],
        slots: &mut [u8],
    ) -> Result<u32, FileError> {
        let key = |&index: &usize| PageKey::Rel {
            rel,
            block: first + index as u32,
        };
        let keys: Vec<PageKey> = indexes.iter().map(key).collect();
        let mut error = 0;
        for (&index, heap) in indexes.iter().zip(self.pages.get(&keys).await?) {
            let FreeSpace { slot, fits_a_row } = fsm::free_space(whole(&heap)?);
            let recorded = std::mem::replace(&mut slots[index], slot);
            // The slack at the end of a full page is no reason to read the whole table.
            if fits_a_row || recorded > slot {
                error += u32::from(slot.abs_diff(recorded));
            }
        }
        Ok(error)
    }
}

pub(super) fn whole(page: &[u8]) -> Result<&PageBytes, FileError> {
    let short = |_| FileError::Protocol(format!("a pageserver sent a page of {} bytes", page.len()));
    page.try_into().map_err(short)
}
