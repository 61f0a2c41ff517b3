//! Fetching blocks into local files, on demand and ahead of it.

use std::fs::File;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use lakebed_shim_abi::SEGMENT_BLOCKS;
use lakebed_shim_abi::message::Blocks;
use lakebed_types::{PAGE_SIZE, PageKey};
use rustix::io::{Errno, pwritev};

use super::slots::SlotFile;
use super::{FileError, Files};

/// Pages that may be on their way ahead of demand: 32 MiB.
pub(super) const PREFETCH_PAGES: usize = 4096;
/// Prefetched blocks are requested and released in aligned pieces of this many, so a reader waits for one piece only.
const PIECE_BLOCKS: u32 = 64;

impl Files {
    /// Puts pages into a local file; the asker holds their words.
    ///
    /// # Errors
    /// See [`FileError`].
    pub async fn fill(&self, blocks: Blocks) -> Result<(), FileError> {
        let Some(file) = self.slots.get(blocks.of) else {
            return Ok(()); // Removed meanwhile: what the asker reads does not matter.
        };
        self.fetch(&file, blocks.first, blocks.count).await
    }

    pub(super) async fn fetch(&self, file: &SlotFile, first: u32, count: u32) -> Result<(), FileError> {
        let end = first.saturating_add(count).min(SEGMENT_BLOCKS);
        let keys: Vec<PageKey> = (first..end).map(|block| file.pages.key(block)).collect();
        let pages = self.read(&keys).await?;
        write_pages(&file.file, first, &pages).map_err(|source| FileError::Io {
            path: file.pages.key(first).to_string(),
            source,
        })?;
        self.counters
            .filled
            .fetch_add(pages.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Fetches absent blocks that will be asked for soon. Those beyond [`PREFETCH_PAGES`] are left out.
    pub fn prefetch(self: &Arc<Self>, blocks: Blocks) {
        let end = blocks.first.saturating_add(blocks.count).min(SEGMENT_BLOCKS);
        let Some(file) = self.slots.get(blocks.of) else {
            return;
        };
        let room = self.prefetches.available_permits() as u32;
        let wanted = end.saturating_sub(blocks.first).min(room);
        let Ok(mut permits) = self.prefetches.clone().try_acquire_many_owned(wanted) else {
            return;
        };
        let claimed: Vec<u32> = (blocks.first..blocks.first + wanted)
            .filter(|block| self.slots.claim(blocks.of, *block))
            .collect();
        for run in claimed.chunk_by(|a, b| a + 1 == *b && b % PIECE_BLOCKS != 0) {
            let (files, file, permit) = (self.clone(), file.clone(), permits.split(run.len()));
            let (first, count) = (run[0], run.len() as u32);
            tokio::spawn(async move {
                let _permit = permit;
                let fetched = files.fetch(&file, first, count).await.is_ok();
                if fetched {
                    files
                        .counters
                        .prefetched
                        .fetch_add(count.into(), Ordering::Relaxed);
                }
                for block in first..first + count {
                    files.slots.release(blocks.of, block, fetched);
                }
            });
        }
    }
}

/// Writes consecutive blocks, with one system call as a rule.
pub(super) fn write_pages(file: &File, first: u32, pages: &[Bytes]) -> io::Result<()> {
    let mut slices: Vec<IoSlice<'_>> = pages.iter().map(|page| IoSlice::new(page)).collect();
    let (mut rest, mut offset) = (&mut slices[..], u64::from(first) * PAGE_SIZE as u64);
    while !rest.is_empty() {
        match pwritev(file, rest, offset) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                IoSlice::advance_slices(&mut rest, written);
                offset += written as u64;
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
