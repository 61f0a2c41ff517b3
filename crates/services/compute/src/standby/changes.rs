//! Which pages of main forks a record changes. Pure.

use std::collections::BTreeMap;
use std::ops::Range;

use lakebed_ingest::{CatalogueChange, Effects, StopChange, rmgr};
use lakebed_shim_abi::SEGMENT_BLOCKS;
use lakebed_types::{ForkNumber, PageKey, RelTag};
use lakebed_wal::record::{BlockRef, DecodedRecord};

/// `XLOG_FPI_FOR_HINT`, which changes nothing without an image.
const HINT: (u8, u8) = (rmgr::XLOG, 0xA0);

/// A fork and a block. In this order, the pages of a relation or database are one range. No block has the number `u32::MAX`.
pub(crate) type Page = (RelTag, u32);

pub(crate) const ALL: Range<Page> = database(0, 0).start..database(u32::MAX, u32::MAX).end;

pub(super) fn only((rel, block): Page) -> Range<Page> {
    (rel, block)..(rel, block.saturating_add(1))
}

const fn database(spcnode: u32, dbnode: u32) -> Range<Page> {
    let first = RelTag {
        spcnode,
        dbnode,
        relnode: 0,
        fork: ForkNumber::Main,
    };
    (first, 0)
        ..(
            RelTag {
                relnode: u32::MAX,
                ..first
            },
            u32::MAX,
        )
}

/// The first page of a page's file, and its block in that file.
pub(crate) fn locate((rel, block): Page) -> (Page, u32) {
    ((rel, block - block % SEGMENT_BLOCKS), block % SEGMENT_BLOCKS)
}

/// The files that have some of `pages`, with those blocks of each. `files` is keyed by first page.
pub(super) fn overlaps<T>(
    files: &mut BTreeMap<Page, T>,
    pages: Range<Page>,
) -> impl Iterator<Item = (Page, &mut T, Range<u32>)> {
    let (start, end) = (locate(pages.start), locate(pages.end));
    files.range_mut(start.0..pages.end).map(move |(first, file)| {
        let inside = |(segment, block): (Page, u32)| (segment == *first).then_some(block);
        (
            *first,
            file,
            inside(start).unwrap_or(0)..inside(end).unwrap_or(SEGMENT_BLOCKS),
        )
    })
}

/// The pages on which the record is replayed.
pub(super) fn named<'a, 'b>(record: &'a DecodedRecord<'b>) -> impl Iterator<Item = &'a BlockRef<'b>> {
    let is_hint = (record.rmid, record.info & rmgr::INFO_MASK) == HINT;
    let has_image = |block: &BlockRef<'_>| block.image.as_ref().is_some_and(|image| image.apply);
    record
        .blocks
        .iter()
        .filter(move |block| block.rel.fork == ForkNumber::Main && (!is_hint || has_image(block)))
}

/// The pages that it removes or replaces afterwards. The patterns are exhaustive, so that a new effect needs a decision here.
pub(super) fn replaced(effects: &Effects) -> Vec<Range<Page>> {
    use CatalogueChange::*;
    let Effects {
        catalogue,
        saved_page,
        vm_clears: _,
        vm_truncates: _,
        slru: _,
        commit_ts: _,
    } = effects;
    let from = |rel: RelTag, block| (rel, block)..(rel, u32::MAX);
    let mut ranges = Vec::new();
    if let Some((PageKey::Rel { rel, block }, _)) = saved_page {
        ranges.push(only((*rel, *block)));
    }
    for change in catalogue {
        match change {
            RelationCreated { rel } | RelationDropped { rel } => ranges.push(from(*rel, 0)),
            RelationTruncated { rel, blocks } | CleanStop(StopChange::Size { rel, blocks }) => {
                ranges.push(from(*rel, *blocks))
            }
            DatabaseCreatedByCopy { db, tablespace, .. } | DatabaseCreatedWalLog { db, tablespace } => {
                ranges.push(database(*tablespace, *db))
            }
            DatabaseDropped { db, tablespaces } => {
                ranges.extend(tablespaces.iter().map(|tablespace| database(*tablespace, *db)))
            }
            // No file of an unlogged relation is adopted.
            CleanStop(StopChange::ResetUnlogged | StopChange::Complete(_))
            | RelationMapUpdated { .. }
            | TwoPhasePrepared { .. }
            | TwoPhaseFinished { .. }
            | TablespaceCreated { .. }
            | TablespaceDropped { .. }
            | OriginAdvanced { .. }
            | OriginDropped { .. }
            | SlruTruncated { .. }
            | TransactionEnd { .. }
            | FullPageWrites { .. }
            | ParametersChanged(_)
            | RestorePoint { .. }
            | LogicalRewriteMapping { .. } => {}
        }
    }
    ranges
}

/// Both kinds.
pub(crate) fn all(record: &DecodedRecord<'_>, effects: &Effects) -> impl Iterator<Item = Range<Page>> {
    named(record)
        .map(|block| only((block.rel, block.block)))
        .chain(replaced(effects))
}
