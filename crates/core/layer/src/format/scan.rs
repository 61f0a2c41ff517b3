//! Reads the neighbouring pages of one request from one layer.
//!
//! A system call costs as much as copying a page, and a chunk of an encrypted file or a block of deltas holds several pages. So adjacent
//! blocks are read and decrypted together, and a shared block is checked and decoded once.

use bytes::Bytes;
use lakebed_types::{Lsn, PageKey};

use super::block::BlockPlace;
use super::index::Entries;
use super::reader::ReadAt;

/// Limits the first read, because newer layers may complete most of the following pages.
const FIRST_BYTES: u64 = 32 << 10;
/// Limits later reads, which should stay in the processor's cache.
const MOST_BYTES: u64 = 128 << 10;
/// Reading this many unneeded bytes costs less than another system call.
const GAP_BYTES: u64 = 4 << 10;

/// What earlier pages of a request have read from one layer. It must not be used with another.
#[derive(Debug, Default)]
pub struct Scan {
    /// Unchecked bytes of the layer from `offset` on.
    window: Bytes,
    offset: u64,
    has_failed: bool,
    /// The last decoded block that has further pages.
    pub(super) shared: Option<(BlockPlace, Bytes)>,
}

impl Scan {
    /// The stored block, if it has been read.
    pub(super) fn block(&self, place: BlockPlace) -> Option<Bytes> {
        self.has(place).then(|| {
            self.window
                .slice((place.offset - self.offset) as usize..(place.end() - self.offset) as usize)
        })
    }

    fn has(&self, place: BlockPlace) -> bool {
        self.offset <= place.offset && place.end() <= self.offset + self.window.len() as u64
    }

    /// The range to read for the entry `at`, if the pages `ahead` need blocks that follow it closely.
    pub(super) fn plan(
        &self,
        entries: &Entries,
        at: usize,
        mut ahead: &[PageKey],
        upto: Lsn,
    ) -> Option<BlockPlace> {
        let first = entries.place(at)?;
        let is_shared = self.shared.as_ref().is_some_and(|(place, _)| *place == first);
        if ahead.is_empty() || self.has_failed || is_shared || self.has(first) {
            return None;
        }
        let limit = first.offset.saturating_add(if self.window.is_empty() {
            FIRST_BYTES
        } else {
            MOST_BYTES
        });
        let mut end = first.end();
        let mut following = (at + 1..).map_while(|at| entries.get(at)).peekable();
        while let Some(entry) = following.next() {
            ahead = &ahead[ahead.iter().take_while(|key| **key < entry.key).count()..];
            if ahead.is_empty()
                || entry.place.offset.saturating_sub(end) > GAP_BYTES
                || entry.place.end() > limit
            {
                break;
            }
            let is_superseded = following
                .peek()
                .is_some_and(|next| next.key == entry.key && next.stands_alone && next.lsn <= upto);
            if ahead[0] == entry.key && entry.lsn <= upto && !is_superseded {
                end = end.max(entry.place.end());
            }
        }
        (end > first.end()).then_some(BlockPlace {
            offset: first.offset,
            length: (end - first.offset) as u32,
        })
    }

    /// After a failure, blocks are read one by one, so that only the affected pages fail.
    pub(super) fn read(&mut self, source: &impl ReadAt, range: BlockPlace) {
        // Freed first, so that the allocator can return the same, cached memory.
        self.window = Bytes::new();
        match source.read_at(range.offset, range.length as usize) {
            Ok(window) => (self.window, self.offset) = (window, range.offset),
            Err(_) => self.has_failed = true,
        }
    }
}
