//! The warmer's files. Each is sparse and as long as a whole segment, so no relation can outgrow it; adoption cuts it to size.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use lakebed_redo::PageBytes;
use lakebed_scratch::kept::start_writeback;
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
    /// Those written since the last [`Segments::write_back`].
    changed: BTreeSet<Page>,
}

impl Segments<'_> {
    pub(super) fn new(set: NextSet<'_>) -> Segments<'_> {
        Segments {
            set,
            files: BTreeMap::new(),
            changed: BTreeSet::new(),
        }
    }

    /// Left to itself, the kernel writes a new cache in one burst, which stalls a safekeeper on the same disk.
    pub(super) fn write_back(&mut self) -> io::Result<()> {
        let changed = std::mem::take(&mut self.changed);
        changed.iter().try_for_each(|it| start_writeback(&self.files[it]))
    }
}

/// Adds the files to the record, and leaves both for a primary.
pub(super) fn publish(cache: Cache<Segments<'_>>, version: PgVersion, mut record: Record) -> io::Result<()> {
    let (Segments { set, files, .. }, segments) = cache.finish()?;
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
        self.changed.insert(first);
        file.write_all_at(page, offset(block))
    }

    fn punch(&mut self, first: Page, blocks: Range<u32>) -> io::Result<()> {
        self.files.get(&first).map_or(Ok(()), |file| punch(file, blocks))
    }

    fn remove(&mut self, first: Page) -> io::Result<()> {
        self.changed.remove(&first);
        self.files
            .remove(&first)
            .map_or(Ok(()), |file| self.set.remove(&file))
    }
}
