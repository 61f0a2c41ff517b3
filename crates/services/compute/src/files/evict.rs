//! Taking pages out of local files: the evictor's part of [`lakebed_shim_abi::word`].
//!
//! A page may go when the tier would give back one that does as well. [`crate::local_cache`] sees to the time: what was written here in
//! an epoch that is *safe* was written by transactions that have ended, and the tier is read at a position behind them. Here is what
//! the page itself must be:
//!
//! * of a relation's main fork. The tier's maps of free space and visibility are not the server's own, and SLRUs are small;
//! * logged. An unlogged relation has a fork `init` beside it. Pages without a position in WAL are new, or of an index that is being
//!   built (GiST, GIN and SP-GiST give them position 1, `GistBuildLSN`);
//! * without a vacuum cycle id. A vacuum that is under way finds by it which B-tree pages were split meanwhile
//!   (`access/nbtree/README`), and redo does not restore it.
//!
//! Relations of a few pages stay: they are read all the time, and sequences would skip numbers, as they do after a crash.

use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use lakebed_shim_abi::SEGMENT_BLOCKS;
use lakebed_shim_abi::region::SlotRef;
use lakebed_shim_abi::word::{State, Word};
use lakebed_types::{ForkNumber, PAGE_SIZE};
use rustix::fs::{FallocateFlags, fallocate};

use super::Files;
use super::slots::{Pages, SlotFile, Slots};

/// Relations with fewer blocks stay.
const FEW_BLOCKS: u32 = 32;
/// Greatest cycle id (`access/nbtree.h`).
const MAX_BT_CYCLE_ID: u16 = 0xFF7F;
/// Blocks that are held at a time, and freed in one call. Who wants one of them waits.
const RUN: usize = 16;

/// Where the next pages are taken: it goes round all files, so what came first goes first.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hand {
    slot: u32,
    block: u32,
}

/// What local files take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalBytes {
    /// All of them.
    pub all: u64,
    /// Those of them that never go, such as unlogged tables.
    pub stay: u64,
}

impl Files {
    /// Bytes that files with states take on the local disk.
    pub fn local_bytes(&self) -> LocalBytes {
        self.reconcile();
        let mut bytes = LocalBytes::default();
        for (_, file) in self.slots.all() {
            // What cannot be looked at is being removed.
            let here = file.file.metadata().map_or(0, |status| status.blocks() * 512);
            bytes.all += here;
            // Small ones are many, and no sum that matters.
            if here >= u64::from(FEW_BLOCKS) * PAGE_SIZE as u64 && !may_go(&file) {
                bytes.stay += here;
            }
        }
        bytes
    }

    /// Takes out pages that were last written in epoch `safe` or before, until there are `wanted` bytes less or all were looked at. How
    /// many bytes that were.
    ///
    /// # Errors
    /// The file system cannot make holes, or the disk fails.
    pub fn evict(&self, safe: u32, wanted: u64, hand: &mut Hand) -> io::Result<u64> {
        let mut freed = 0;
        let evicted = self.slots.evict(safe, wanted, hand, &mut freed);
        let pages = freed / PAGE_SIZE as u64;
        self.counters.evicted.fetch_add(pages, Ordering::Relaxed);
        evicted.map(|()| freed)
    }
}

impl Slots {
    fn evict(&self, safe: u32, wanted: u64, hand: &mut Hand, freed: &mut u64) -> io::Result<()> {
        let files = self.all();
        let begin = files.partition_point(|(of, _)| of.slot < hand.slot);
        let (before, after) = files.split_at(begin);
        let resumed = after.first().is_some_and(|(of, _)| of.slot == hand.slot);
        let mut from = if resumed { hand.block } else { 0 };
        // The first one comes last as well, for what lies before the hand there.
        for (of, file) in after.iter().chain(before).chain(after.first()) {
            if *freed >= wanted {
                break;
            }
            let stopped_at = match may_go(file) {
                true => self.evict_from(*of, file, from, (safe, wanted), freed)?,
                false => None,
            };
            *hand = match stopped_at {
                Some(block) => Hand { slot: of.slot, block },
                None => Hand {
                    slot: of.slot + 1,
                    block: 0,
                },
            };
            from = 0;
        }
        Ok(())
    }

    /// Goes through the blocks of a file. Where it stopped, if that is not its end.
    fn evict_from(
        &self,
        of: SlotRef,
        file: &SlotFile,
        from: u32,
        (safe, wanted): (u32, u64),
        freed: &mut u64,
    ) -> io::Result<Option<u32>> {
        let blocks = file.file.metadata()?.len() / PAGE_SIZE as u64;
        let end = u32::try_from(blocks).unwrap_or(u32::MAX).min(SEGMENT_BLOCKS);
        if end < FEW_BLOCKS {
            return Ok(None);
        }
        let end = end.min(self.blocks(of));
        let mut held = Vec::with_capacity(RUN);
        for block in from..end {
            let taken = self.take(of, file, block, safe);
            held.extend(taken);
            if taken.is_none() || held.len() == RUN {
                self.free(of, file, block + u32::from(taken.is_some()), &mut held, freed)?;
                if *freed >= wanted {
                    return Ok(Some(block + 1));
                }
            }
        }
        self.free(of, file, end, &mut held, freed)?;
        Ok(None)
    }

    /// Takes hold of a block that may go; what its state was.
    fn take(&self, of: SlotRef, file: &SlotFile, block: u32, safe: u32) -> Option<Word> {
        // A file that was dropped meanwhile has given its words back: to look at one would take memory for it again.
        if !self.is_current(of) {
            return None;
        }
        let place = self.word(of, block);
        let bits = place.load(Ordering::Acquire);
        let word = Word::from_bits(bits);
        // Nobody has written a block whose word is 0, so it has no bytes; or it had no word then, and stays.
        if bits == 0 || word.state() != State::Present || word.epoch() > safe {
            return None;
        }
        let mut page = [0; PAGE_SIZE];
        // What cannot be read stays: the file has been cut meanwhile, or its disk fails, which Postgres will hear of by itself.
        file.file.read_exact_at(&mut page, offset(block)).ok()?;
        // Exactly this word: nothing was written since the page was looked at.
        let evicting = word.next(State::Evicting, self.pid);
        let taken = is_replaceable(&page)
            && place
                .compare_exchange(bits, evicting.bits(), Ordering::AcqRel, Ordering::Relaxed)
                .is_ok();
        taken.then_some(word)
    }

    /// Makes a hole of the blocks that are held, the last of which is the one before `end`.
    fn free(
        &self,
        of: SlotRef,
        file: &SlotFile,
        end: u32,
        held: &mut Vec<Word>,
        freed: &mut u64,
    ) -> io::Result<()> {
        if held.is_empty() {
            return Ok(());
        }
        let (first, bytes) = (end - held.len() as u32, (held.len() * PAGE_SIZE) as u64);
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let punched = fallocate(&file.file, hole, offset(first), bytes);
        for (block, word) in (first..).zip(held.drain(..)).take_while(|_| self.is_current(of)) {
            let (state, epoch) = match punched {
                Ok(()) => (State::Absent, 0),
                // It is as it was.
                Err(_) => (State::Present, word.epoch()),
            };
            let next = word.next(State::Evicting, 0).next(state, epoch);
            let next = next.with_unread(word.is_unread());
            self.word(of, block).store(next.bits(), Ordering::Release);
        }
        punched?;
        *freed += bytes;
        Ok(())
    }
}

fn offset(block: u32) -> u64 {
    u64::from(block) * PAGE_SIZE as u64
}

/// Whether pages of this file may go at all.
fn may_go(file: &SlotFile) -> bool {
    matches!(file.pages, Pages::Relation { rel, .. } if rel.fork == ForkNumber::Main)
        && !init_fork(&file.path).exists()
}

/// Where an unlogged relation has its `init` fork, from the path of a segment.
fn init_fork(segment: &Path) -> PathBuf {
    let name = segment.file_name().unwrap_or_default().to_string_lossy();
    segment.with_file_name(super::init_fork(&name))
}

/// Whether the tier's version of this page does as well, once it has all of its WAL. Offsets are those of `PageHeaderData`
/// (`storage/bufpage.h`) and `BTPageOpaqueData` (`access/nbtree.h`).
fn is_replaceable(page: &[u8; PAGE_SIZE]) -> bool {
    let half = |at: usize| u16::from_le_bytes([page[at], page[at + 1]]);
    // The position comes in two halves, the higher one first.
    let is_logged = page[..4] != [0; 4] || page[5..8] != [0; 3] || page[4] > 1;
    // Access methods whose special space is as long end theirs with a number above `MAX_BT_CYCLE_ID`.
    let of_btree = usize::from(half(16)) == PAGE_SIZE - 16;
    let in_cycle = of_btree && (1..=MAX_BT_CYCLE_ID).contains(&half(PAGE_SIZE - 2));
    is_logged && !in_cycle
}

#[cfg(test)]
#[path = "evict_stress.rs"]
mod stress;

/// A relation in this file.
#[cfg(test)]
fn relation(file: &std::fs::File, path: PathBuf) -> SlotFile {
    let rel = lakebed_types::RelTag {
        spcnode: 1663,
        dbnode: 5,
        relnode: 16384,
        fork: ForkNumber::Main,
    };
    SlotFile {
        pages: Pages::Relation { rel, first: 0 },
        file: file.try_clone().expect("the file"),
        path,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared_memory::SharedMemory;

    fn page(lsn: u64, special: u16, last: u16) -> [u8; PAGE_SIZE] {
        let mut page = [0; PAGE_SIZE];
        page[..4].copy_from_slice(&((lsn >> 32) as u32).to_le_bytes());
        page[4..8].copy_from_slice(&(lsn as u32).to_le_bytes());
        page[16..18].copy_from_slice(&special.to_le_bytes());
        page[PAGE_SIZE - 2..].copy_from_slice(&last.to_le_bytes());
        page
    }

    #[test]
    fn only_pages_that_the_tier_can_give_back_may_go() {
        let (heap, btree) = (8192, 8176);
        for (page, expected, what) in [
            (page(0x1_0000_0000, heap, 0), true, "a table's"),
            (page(0x18, heap, 7), true, "a table's, early in WAL"),
            (page(0x100, heap, 0), true, "its last byte in WAL is 0"),
            (page(0, 0, 0), false, "a new one"),
            (
                page(1, 8176, 0xFF81),
                false,
                "of a GiST index that is being built",
            ),
            (page(0x5000, btree, 0), true, "of a B-tree"),
            (page(0x5000, btree, 3), false, "split during a vacuum"),
            (page(0x5000, btree, MAX_BT_CYCLE_ID), false, "the same, late"),
            (page(0x5000, 8176, 0xFF80), true, "of a hash index"),
        ] {
            assert_eq!(is_replaceable(&page), expected, "{what}");
        }
    }

    #[test]
    fn no_more_goes_than_is_wanted_also_where_pages_lie_apart() {
        let memory =
            SharedMemory::create(&format!("lakebed-apart-{}", std::process::id()), None).expect("memory");
        let (slots, file) = (Slots::new(memory.region()), tempfile::tempfile().expect("a file"));
        let of = slots.give(relation(&file, PathBuf::new()), 64).expect("a slot");
        for block in (0..64).step_by(2) {
            file.write_all_at(&page(0x5000, 8192, 0), offset(block))
                .expect("a page");
            let written = Word::from_bits(0).next(State::Present, 1);
            slots.word(of, block).store(written.bits(), Ordering::Release);
        }
        let (mut freed, mut hand) = (0, Hand::default());
        slots.evict(1, offset(3), &mut hand, &mut freed).expect("holes");
        assert_eq!((freed, hand.block), (offset(3), 6));
    }

    #[test]
    fn an_unlogged_relation_is_known_by_its_init_fork() {
        for path in ["/data/base/5/16384", "/data/base/5/16384.12"] {
            assert_eq!(init_fork(Path::new(path)), Path::new("/data/base/5/16384_init"));
        }
    }
}
