//! The warmer's files. Each is sparse and as long as a whole segment, so no relation can outgrow it; adoption cuts it to size.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use lakebed_redo::PageBytes;
use lakebed_types::PgVersion;

use super::cache::{Cache, Disk};
use super::changes::{Page, locate};
use crate::files::names::relation_path;
use crate::kept::pool::{NextSet, describe_segment, offset, punch};
use crate::kept::record::Record;

pub(super) struct Segments<'a> {
    set: NextSet<'a>,
    /// They stay open, so the kernel remembers their failed writes.
    files: BTreeMap<Page, File>,
}

impl Segments<'_> {
    pub(super) fn new(set: NextSet<'_>) -> Segments<'_> {
        Segments {
            set,
            files: BTreeMap::new(),
        }
    }
}

/// Adds the files to the record, and leaves both for a primary.
pub(super) fn publish(cache: Cache<Segments<'_>>, version: PgVersion, mut record: Record) -> io::Result<()> {
    let (Segments { set, files }, segments) = cache.finish()?;
    for ((rel, first), segment) in segments {
        let path = relation_path(version, rel, first / lakebed_shim_abi::SEGMENT_BLOCKS);
        record
            .files
            .push(describe_segment(&files[&(rel, first)], path, segment.map)?);
    }
    set.publish(&record)
}

impl Disk for Segments<'_> {
    fn read(&mut self, at: Page, page: &mut PageBytes) -> io::Result<()> {
        let (first, block) = locate(at);
        self.files[&first].read_exact_at(page, offset(block))
    }

    fn write(&mut self, at: Page, page: &PageBytes) -> io::Result<()> {
        let (first, block) = locate(at);
        let file = match self.files.entry(first) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(new) => new.insert(self.set.create_segment()?),
        };
        file.write_all_at(page, offset(block))
    }

    fn punch(&mut self, first: Page, blocks: Range<u32>) -> io::Result<()> {
        self.files.get(&first).map_or(Ok(()), |file| punch(file, blocks))
    }

    fn remove(&mut self, first: Page) -> io::Result<()> {
        self.files
            .remove(&first)
            .map_or(Ok(()), |file| self.set.remove(&file))
    }
}
