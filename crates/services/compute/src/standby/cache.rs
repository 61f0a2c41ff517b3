//! The warmer's pages. Each one that is present equals the tier's after the last applied record. Pure, given a [`Disk`].
//!
//! ```text
//! absent ──► wanted ──► pending ──► present ──► absent, after a removal or any doubt
//! ```
//!
//! Replay never waits for a pageserver. The records of a pending page are set aside, and applied when it arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use lakebed_ingest::Effects;
use lakebed_redo::{Managers, PageBytes, PageRecord, StoredPlace, checksum, page};
use lakebed_shim_abi::SEGMENT_BLOCKS;
use lakebed_types::PAGE_SIZE;
use lakebed_wal::record::DecodedRecord;

use super::changes::{self, Page, locate, only, overlaps};
use crate::files::prune_hint;
use crate::kept::record::BlockMap;

/// Files, each known by its first page.
pub(crate) trait Disk {
    fn read(&mut self, at: Page, page: &mut PageBytes) -> io::Result<()>;
    /// Creates the file if necessary.
    fn write(&mut self, at: Page, page: &PageBytes) -> io::Result<()>;
    /// This and `remove` ignore a file that was never written.
    fn punch(&mut self, first: Page, blocks: Range<u32>) -> io::Result<()>;
    fn remove(&mut self, first: Page) -> io::Result<()>;
}

/// All but the first limit the memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub pages: usize,
    pub files: usize,
    pub map_bytes: usize,
    pub dirty_pages: usize,
    pub wanted_pages: usize,
    pub deferred_bytes: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Segment {
    /// It ends after the highest block that was ever present.
    pub map: BlockMap,
    pages: usize,
}

type Deferred = (StoredPlace, Vec<u8>);

pub(crate) struct Cache<D> {
    pub limits: Limits,
    /// Whether a file is dropped when one of its pages changes. Punching single pages could be slower than replay.
    pub is_behind: bool,
    disk: D,
    has_checksums: bool,
    segments: BTreeMap<Page, Segment>,
    pages: usize,
    map_bytes: usize,
    /// Present pages that are newer than the disk's, and lack their checksum.
    dirty: BTreeMap<Page, Box<PageBytes>>,
    wanted: BTreeSet<Page>,
    pending: BTreeMap<Page, Vec<Deferred>>,
    deferred_bytes: usize,
}

impl<D: Disk> Cache<D> {
    pub(crate) fn new(disk: D, has_checksums: bool, limits: Limits) -> Cache<D> {
        Cache {
            limits,
            is_behind: false,
            disk,
            has_checksums,
            segments: BTreeMap::new(),
            pages: 0,
            map_bytes: 0,
            dirty: BTreeMap::new(),
            wanted: BTreeSet::new(),
            pending: BTreeMap::new(),
            deferred_bytes: 0,
        }
    }

    pub(crate) fn pages(&self) -> usize {
        self.pages
    }

    pub(super) fn disk(&mut self) -> &mut D {
        &mut self.disk
    }

    /// Whether it is close to one of its limits.
    pub(super) fn is_crowded(&self) -> bool {
        let Limits {
            pages,
            files,
            map_bytes,
            ..
        } = self.limits;
        [
            (self.pages, pages),
            (self.segments.len(), files),
            (self.map_bytes, map_bytes),
        ]
        .into_iter()
        .any(|(used, limit)| used >= limit - limit / 16)
    }

    fn has(&self, at: Page) -> bool {
        let (first, block) = locate(at);
        self.segments
            .get(&first)
            .is_some_and(|segment| segment.map.has(block))
    }

    fn has_room_for(&self, at: Page) -> bool {
        let (first, block) = locate(at);
        let mapped = self.segments.get(&first).map(|segment| segment.map.bytes());
        self.pages + self.pending.len() < self.limits.pages
            && (mapped.is_some() || self.segments.len() < self.limits.files)
            && (mapped > Some(block as usize / 8) || self.map_bytes < self.limits.map_bytes)
    }

    /// Takes the next record. After an error of any method, the cache must not be used.
    pub(crate) fn apply(&mut self, record: &DecodedRecord<'_>, effects: &Effects) -> io::Result<()> {
        for block in changes::named(record) {
            let at = (block.rel, block.block);
            if !self.replay(at, PageRecord::new(record, block))? {
                let (first, _) = locate(at);
                self.forget(match self.is_behind && self.has(at) {
                    true => first..(at.0, first.1.saturating_add(SEGMENT_BLOCKS)),
                    false => only(at),
                })?;
                if self.wanted.len() < self.limits.wanted_pages {
                    self.wanted.insert(at);
                }
            }
        }
        changes::replaced(effects)
            .into_iter()
            .try_for_each(|pages| self.forget(pages))
    }

    /// Returns whether the page has this change now, or will have it when it arrives.
    fn replay(&mut self, at: Page, record: PageRecord<'_>) -> io::Result<bool> {
        if let Some(deferred) = self.pending.get_mut(&at) {
            let (mut bytes, (rel, block)) = (Vec::new(), at);
            record.encode(&mut bytes);
            self.deferred_bytes += bytes.capacity() + size_of::<Deferred>();
            deferred.push((
                StoredPlace {
                    version: record.version,
                    end: record.end,
                    rel,
                    block,
                },
                bytes,
            ));
            return Ok(self.deferred_bytes <= self.limits.deferred_bytes);
        }
        let mut page = match self.dirty.remove(&at) {
            Some(page) => page,
            None if self.is_behind => return Ok(false),
            None if record.starts_page() => Box::new([0; PAGE_SIZE]),
            None if self.has(at) => {
                let mut page = Box::new([0; PAGE_SIZE]);
                self.disk.read(at, &mut page)?;
                // A new checksum would hide corruption.
                if page::is_new(&page) || self.has_checksums && !checksum::is_right(&page, at.1) {
                    return Ok(false);
                }
                page
            }
            None => return Ok(false),
        };
        Ok(self.redo(record, &mut page) && self.store(at, page)?)
    }

    fn redo(&self, record: PageRecord<'_>, page: &mut PageBytes) -> bool {
        record
            .with_data_checksums(self.has_checksums)
            .redo(page, Managers::none())
            .is_ok()
    }

    fn store(&mut self, at: Page, page: Box<PageBytes>) -> io::Result<bool> {
        let is_present = self.has(at);
        if page::is_new(&page) || !(is_present || self.has_room_for(at)) {
            return Ok(false);
        }
        if !is_present {
            let (first, block) = locate(at);
            let segment = self.segments.entry(first).or_default();
            self.map_bytes -= segment.map.bytes();
            segment.map.set(block);
            self.map_bytes += segment.map.bytes();
            segment.pages += 1;
            self.pages += 1;
        }
        self.dirty.insert(at, page);
        if self.dirty.len() >= self.limits.dirty_pages {
            self.flush()?;
        }
        Ok(true)
    }

    pub(crate) fn forget(&mut self, pages: Range<Page>) -> io::Result<()> {
        self.dirty.extract_if(pages.clone(), |_, _| true).for_each(drop);
        self.pending.extract_if(pages.clone(), |_, _| true).for_each(drop);
        let mut emptied = Vec::new();
        for (first, segment, blocks) in overlaps(&mut self.segments, pages) {
            let cleared = segment.map.clear_all(blocks.clone()) as usize;
            segment.pages -= cleared;
            self.pages -= cleared;
            if segment.pages == 0 {
                self.map_bytes -= segment.map.bytes();
                emptied.push(first);
            } else if cleared > 0 {
                self.disk.punch(first, blocks)?;
            }
        }
        for first in emptied {
            self.segments.remove(&first);
            self.disk.remove(first)?;
        }
        Ok(())
    }

    /// Chooses up to `most` pages, which the caller fetches as of the last applied record. Half may be pages that WAL has changed.
    pub(super) fn request(&mut self, mut listed: impl Iterator<Item = Page>, most: usize) -> Vec<Page> {
        assert!(self.pending.is_empty(), "one fetch runs at a time");
        self.deferred_bytes = 0;
        while self.pending.len() < most {
            let next = match self.pending.len() < most / 2 {
                true => self.wanted.pop_first().or_else(|| listed.next()),
                false => listed.next().or_else(|| self.wanted.pop_first()),
            };
            let Some(at) = next else { break };
            if !self.has(at) && self.has_room_for(at) {
                self.pending.insert(at, Vec::new());
            }
        }
        self.pending.keys().copied().collect()
    }

    /// Ends the request, with any of its pages.
    pub(crate) fn receive(&mut self, pages: Vec<(Page, Box<PageBytes>)>) -> io::Result<()> {
        let mut pending = std::mem::take(&mut self.pending);
        for (at, mut page) in pages {
            let redo = |(place, bytes): &Deferred| {
                PageRecord::decode(bytes, *place).is_ok_and(|record| self.redo(record, &mut page))
            };
            if pending
                .remove(&at)
                .is_some_and(|deferred| deferred.iter().all(redo))
            {
                self.store(at, page)?;
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        for (at, mut page) in std::mem::take(&mut self.dirty) {
            prune_hint::clear_in_place(&mut page);
            if self.has_checksums {
                checksum::set(&mut page, at.1);
            }
            self.disk.write(at, &page)?;
        }
        Ok(())
    }

    /// The disk then has exactly the pages of these segments.
    pub(crate) fn finish(mut self) -> io::Result<(D, BTreeMap<Page, Segment>)> {
        self.flush()?;
        Ok((self.disk, self.segments))
    }
}
