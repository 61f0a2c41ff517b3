//! Taking pages out of local files: the evictor's part of [`lakebed_shim_abi::word`].
//!
//! A page may go when the tier would give back one that does as well. [`crate::local_cache`] decides which epochs of writes
//! the tier has. The page itself must be:
//!
//! * of a relation's main fork, or of its free space map, which the shim logs. The tier's visibility maps are not the server's own, and
//!   SLRUs are small;
//! * logged. An unlogged relation has a fork `init` beside it. Pages without a position in WAL are new, or of an index that is being
//!   built (GiST, GIN and SP-GiST give them position 1, `GistBuildLSN`). Before that fork exists, [`HIGH_UNLOGGED_LSN`] tells in Postgres 19;
//! * without a vacuum cycle id. A vacuum that is under way finds by it which B-tree pages were split meanwhile
//!   (`access/nbtree/README`), and redo does not restore it.
//!
//! A sequence stays too: it would skip numbers, as it does after a crash.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lakebed_redo::{is_sequence, page};
use lakebed_scratch::space;
use lakebed_shim_abi::SEGMENT_BLOCKS;
use lakebed_shim_abi::backpressure::{Consumer, MAX_PAUSES, PAUSE};
use lakebed_shim_abi::word::{PINNED, State, Word};
use lakebed_types::{Lsn, PAGE_SIZE};
use lakebed_wal::control::HIGH_UNLOGGED_LSN;
use rustix::fs::{FallocateFlags, fallocate};

use super::Files;
use super::command_ids::{CommandIds, HeapPage};
use super::slots::{SlotFile, Slots};
use crate::local_cache::free_bytes;

/// Blocks that are held at a time, and freed in one call. Who wants one of them waits.
const RUN: u32 = 128;
/// The most of them that are present. Each is read while the earlier ones are held.
const RUN_PRESENT: u32 = 32;
/// Fetched pages between two measurements of the free space.
const STEP: u64 = 16;

/// Where the next pages are taken: it goes round all files, and spares once those that were read again.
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

/// Which written pages may be evicted, by the epoch of their last write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Horizon {
    /// Up to this epoch, the writing transactions have ended and the tier has their WAL.
    pub(crate) settled: u32,
    /// Up to this epoch, the tier has the WAL that preceded the writes. That suffices for heap and B-tree pages. Other access
    /// methods may write pages first and log them at the end.
    pub(crate) ingested: u32,
    /// Where this compute's WAL begins. An older page may be a copy of an unlogged relation that has no init fork yet.
    pub(crate) boot: Lsn,
}

/// One pass over the files. Sizes are in bytes, and cover all files only if the pass is short.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pass {
    pub(crate) horizon: Horizon,
    pub(crate) wanted: u64,
    pub(crate) freed: u64,
    /// Pages that were written after the horizon.
    pub(crate) recent: u64,
    /// Pages of zeros, whose contents are still in shared buffers.
    pub(crate) unwritten: u64,
}

impl Horizon {
    fn settled_at(epoch: u32) -> Horizon {
        Horizon {
            settled: epoch,
            ingested: epoch,
            ..Horizon::default()
        }
    }
}

impl Pass {
    pub(crate) fn is_short(&self) -> bool {
        self.freed < self.wanted
    }

    /// Whether it is short although the tier has all writes.
    pub(crate) fn needs_settling(&self) -> bool {
        self.is_short() && self.recent == 0
    }
}

impl Files {
    /// Bytes that files with states, and kept files, take on the local disk.
    pub fn local_bytes(&self) -> LocalBytes {
        let mut bytes = self.slots.reconcile();
        bytes.all += self.kept.bytes();
        bytes
    }

    /// Takes out pages that were last written in epoch `safe` or before, until there are `wanted` bytes less or all were looked at. How
    /// many bytes that were.
    ///
    /// # Errors
    /// The file system cannot make holes, or the disk fails.
    pub fn evict(&self, safe: u32, wanted: u64, hand: &mut Hand) -> io::Result<u64> {
        self.slots.reconcile();
        Ok(self.evict_up_to(Horizon::settled_at(safe), wanted, hand)?.freed)
    }

    pub(crate) fn evict_up_to(&self, horizon: Horizon, wanted: u64, hand: &mut Hand) -> io::Result<Pass> {
        let mut sweep = Sweep::new(&self.slots, &self.command_ids, horizon, wanted);
        sweep.pass.freed = self.kept.evict(wanted);
        let evicted = if wanted > 0 { sweep.run(hand) } else { Ok(()) };
        let pages = sweep.pass.freed / PAGE_SIZE as u64;
        self.counters.evicted.fetch_add(pages, Ordering::Relaxed);
        evicted.map(|()| sweep.pass)
    }

    /// Gives eviction time to catch up before fetched pages are written.
    pub(super) async fn wait_for_room(&self, pages: usize) {
        let control = self.slots.region.control();
        let (backpressure, quota) = (&control.backpressure, &control.quotas.disk);
        quota.add((pages * PAGE_SIZE) as u64);
        if self.unmeasured_pages.fetch_add(pages as u64, Ordering::Relaxed) + (pages as u64) < STEP {
            return;
        }
        for _ in 0..MAX_PAUSES {
            if !backpressure.must_pause(Consumer::Fetch, || free_bytes(&self.data).min(quota.free())) {
                self.unmeasured_pages.store(0, Ordering::Relaxed);
                return;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// A pass in progress.
struct Sweep<'a> {
    slots: &'a Slots,
    command_ids: &'a CommandIds,
    pass: Pass,
    /// The current file is neither a heap nor a B-tree, so its unsettled pages need not be read.
    is_other_method: bool,
    /// The current file, once a page of it had to be read; `Some(None)` if it must not be evicted after all.
    opened: Option<Option<Arc<File>>>,
    /// Bytes that were fetched ahead of use, and left in place.
    spared: u64,
    /// Reused pages that got a second chance; `None` once they get none.
    reused: Option<u64>,
}

impl<'a> Sweep<'a> {
    fn new(slots: &'a Slots, command_ids: &'a CommandIds, horizon: Horizon, wanted: u64) -> Sweep<'a> {
        Sweep {
            slots,
            command_ids,
            pass: Pass {
                horizon,
                wanted,
                ..Pass::default()
            },
            is_other_method: false,
            opened: None,
            spared: 0,
            reused: Some(0),
        }
    }

    fn run(&mut self, hand: &mut Hand) -> io::Result<()> {
        self.lap(hand)?;
        // What a short pass leaves counts as pinned, so it must spare nothing.
        if self.pass.is_short() && self.reused.take() > Some(0) {
            (self.pass.recent, self.pass.unwritten, self.spared) = (0, 0, 0);
            self.lap(hand)?;
        }
        Ok(())
    }

    fn lap(&mut self, hand: &mut Hand) -> io::Result<()> {
        let Hand { slot, block } = *hand;
        // The hand's file comes last as well, for what lies before the hand there.
        let parts = [
            (slot..slot + 1, block..SEGMENT_BLOCKS),
            (slot + 1..self.slots.table.taken(), 0..SEGMENT_BLOCKS),
            (0..slot, 0..SEGMENT_BLOCKS),
            (slot..slot + 1, 0..block),
        ];
        for (mut slots, blocks) in parts {
            while self.pass.is_short()
                && let Some((file, length)) = self.slots.next_evictable(&mut slots)
            {
                let (freed, slot) = (self.pass.freed, file.slot.of().slot);
                let stopped = self.evict_from(&file, blocks.start..blocks.end.min(length))?;
                if let Some(opened) = self.opened.take().flatten().filter(|_| self.pass.freed > freed) {
                    let swept = offset(blocks.start)..offset(stopped.unwrap_or(blocks.end));
                    if let Err(error) = space::release_holes(&opened, swept) {
                        tracing::warn!(%error, "evicted pages may still take disk space");
                    }
                    file.slot.touch();
                }
                *hand = match stopped {
                    Some(block) => Hand { slot, block },
                    None => Hand {
                        slot: slot + 1,
                        block: 0,
                    },
                };
            }
        }
        Ok(())
    }

    /// Goes through blocks of a file. Where it stopped, if that is not their end.
    fn evict_from(&mut self, file: &SlotFile, blocks: Range<u32>) -> io::Result<Option<u32>> {
        (self.is_other_method, self.opened) = (false, None);
        let end = blocks.end.min(file.slot.blocks());
        let (mut held, mut present) = (Vec::with_capacity(RUN as usize), 0);
        for block in blocks.start..end {
            let taken = self.take(file, block, !held.is_empty());
            held.extend(taken);
            if taken.is_some_and(|word| word.state() == State::Present) {
                present += 1;
                self.pass.freed += PAGE_SIZE as u64;
            }
            // Aligned, so that the kernel need not split the large pages of its cache.
            if taken.is_none()
                || (block + 1).is_multiple_of(RUN)
                || present == RUN_PRESENT
                || !self.pass.is_short()
            {
                present = 0;
                let after = block + u32::from(taken.is_some());
                self.free(file, after, &mut held)?;
                if !self.pass.is_short() {
                    return Ok(Some(block + 1));
                }
            }
        }
        self.free(file, end, &mut held)?;
        Ok(None)
    }

    /// Takes hold of a block that may go; what its state was. A run includes absent blocks, so that one call frees scattered pages.
    fn take(&mut self, file: &SlotFile, block: u32, is_in_run: bool) -> Option<Word> {
        let place = file.slot.word(block);
        let bits = place.load(Ordering::Acquire);
        let word = Word::from_bits(bits);
        let evicting = word.next(State::Evicting, self.slots.pid);
        let hold = || {
            place
                .compare_exchange(bits, evicting.bits(), Ordering::AcqRel, Ordering::Relaxed)
                .ok()
        };
        if is_in_run && word.state() == State::Absent {
            return hold().map(Word::from_bits);
        }
        // Nobody has written a block whose word is 0, so it has no bytes; or it had no word then, and stays.
        if bits == 0 || word.state() != State::Present || word.epoch() == PINNED {
            return None;
        }
        if let Some(reused) = self
            .reused
            .as_mut()
            .filter(|_| word.is_reused() && word.epoch() <= self.pass.horizon.ingested)
        {
            *reused += 1;
            let _ = place.compare_exchange(
                bits,
                word.with_reused(false).bits(),
                Ordering::Relaxed,
                Ordering::Relaxed,
            );
            return None;
        }
        // While written pages wait for a round, the writer's own read-ahead would be the first to go.
        if word.is_unread() && self.spared < self.pass.recent / 4 {
            self.spared += PAGE_SIZE as u64;
            return None;
        }
        let page = self.read_if_evictable(file, block, word.epoch())?;
        // Exactly this word: nothing was written since the page was looked at.
        hold()?;
        if !self.command_ids.save(file.pages.key(block), &page) {
            let kept = evicting
                .next(State::Present, word.epoch())
                .with_unread(word.is_unread());
            place.store(kept.bits(), Ordering::Release);
            return None;
        }
        Some(word)
    }

    fn read_if_evictable(&mut self, file: &SlotFile, block: u32, epoch: u32) -> Option<[u8; PAGE_SIZE]> {
        let horizon = self.pass.horizon;
        if epoch > horizon.ingested {
            self.pass.recent += PAGE_SIZE as u64;
            return None;
        }
        let is_settled = epoch <= horizon.settled;
        if !is_settled && self.is_other_method {
            return None;
        }
        let open = || {
            let may_evict = self.slots.may_evict(file);
            if !may_evict {
                // Its init fork is newer than its measurement.
                file.slot.touch();
            }
            self.slots.open(file).ok().filter(|_| may_evict)
        };
        let opened = self.opened.get_or_insert_with(open).as_ref()?;
        let mut page = [0; PAGE_SIZE];
        // What cannot be read stays: the file has been cut meanwhile, or its disk fails, which Postgres will hear of by itself.
        opened.read_exact_at(&mut page, offset(block)).ok()?;
        if file.is_free_space_map() {
            return is_settled.then_some(page);
        }
        if is_sequence(&page) {
            self.slots.note_sequence(file);
            return None;
        }
        if page::special(&page) == 0 {
            self.pass.unwritten += PAGE_SIZE as u64;
            return None;
        }
        if !is_settled {
            self.is_other_method = page::btree_cycle(&page).is_none() && HeapPage::parse(&page).is_none();
            if self.is_other_method || page::lsn(&page) <= horizon.boot {
                return None;
            }
        }
        is_replaceable(&page).then_some(page)
    }

    /// Makes a hole of the blocks that are held, the last of which is the one before `end`. A failure counts them as not freed.
    fn free(&mut self, file: &SlotFile, end: u32, held: &mut Vec<Word>) -> io::Result<()> {
        // A run begins with a page that was read.
        let (Some(Some(opened)), false) = (&self.opened, held.is_empty()) else {
            return Ok(());
        };
        let (first, bytes) = (end - held.len() as u32, (held.len() * PAGE_SIZE) as u64);
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let holes = &self.slots.region.control().holes;
        let punched = holes.change(|| fallocate(opened, hole, offset(first), bytes));
        for (block, word) in (first..).zip(held.drain(..)) {
            let after = |state, epoch| {
                word.next(State::Evicting, 0)
                    .next(state, epoch)
                    .with_unread(word.is_unread())
            };
            let next = match punched {
                // The same word, which also tells whether the block was ever used.
                _ if word.state() == State::Absent => word,
                Ok(()) => after(State::Absent, 0),
                Err(_) => {
                    self.pass.freed -= PAGE_SIZE as u64;
                    after(State::Present, word.epoch())
                }
            };
            file.slot.word(block).store(next.bits(), Ordering::Release);
        }
        Ok(punched?)
    }
}

fn offset(block: u32) -> u64 {
    u64::from(block) * PAGE_SIZE as u64
}

/// Whether the tier's version of this page does as well, once it has all of its WAL.
fn is_replaceable(page: &[u8; PAGE_SIZE]) -> bool {
    (Lsn(2)..HIGH_UNLOGGED_LSN).contains(&page::lsn(page))
        && page::btree_cycle(page).is_none_or(|cycle| cycle == 0)
}

/// A pass that saves no command IDs.
#[cfg(test)]
fn sweep(slots: &Slots, horizon: Horizon, wanted: u64, hand: &mut Hand) -> Pass {
    slots.reconcile();
    let command_ids = CommandIds::new(Default::default(), Lsn(u64::MAX));
    let mut sweep = Sweep::new(slots, &command_ids, horizon, wanted);
    sweep.run(hand).expect("holes");
    sweep.pass
}

#[cfg(test)]
#[path = "evict_stress.rs"]
mod stress;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::slots::tests::Fixture;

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
            (page(0x5000, btree, 0xFF7F), false, "the same, late"),
            (page(0x5000, 8176, 0xFF80), true, "of a hash index"),
            (
                page(HIGH_UNLOGGED_LSN.0, 8176, 0xFF80),
                false,
                "of an unlogged one",
            ),
        ] {
            assert_eq!(is_replaceable(&page), expected, "{what}");
        }
    }

    #[test]
    fn no_more_goes_than_is_wanted_also_where_pages_lie_apart() {
        let fixture = Fixture::new(8);
        let (slots, (tracked, file)) = (&fixture.slots, fixture.give(1, 64).expect("a slot"));
        for block in (0..64).step_by(2) {
            file.write_all_at(&page(0x5000, 8192, 0), offset(block))
                .expect("a page");
            let written = Word::from_bits(0).next(State::Present, 1);
            tracked.slot.word(block).store(written.bits(), Ordering::Release);
        }
        let mut hand = Hand::default();
        let freed = sweep(slots, Horizon::settled_at(1), offset(3), &mut hand).freed;
        assert_eq!((freed, hand.block), (offset(3), 5));
        assert_eq!(slots.region.control().holes.changes(), 1);
        assert_eq!(tracked.slot.word(1).load(Ordering::Acquire), Word::ABSENT.bits());
    }

    #[test]
    fn open_transactions_pin_all_but_heap_and_btree_pages_that_this_compute_logged() {
        let fixture = Fixture::new(8);
        let slots = &fixture.slots;
        let horizon = Horizon {
            settled: 1,
            ingested: 2,
            boot: Lsn(0x1000),
        };
        for (page, epoch, expected, what) in [
            (page(0x5000, 8192, 0), 2, [1, 0, 0], "heap"),
            (page(0x5000, 8176, 0), 2, [1, 0, 0], "B-tree"),
            (page(0x5000, 8192, 0), 3, [0, 1, 0], "not ingested"),
            (page(0x5000, 8176, 3), 2, [0, 0, 0], "split during a vacuum"),
            (page(0x5000, 8176, 0xFF81), 2, [0, 0, 0], "GiST"),
            (page(0x5000, 8176, 0xFF81), 1, [1, 0, 0], "settled GiST"),
            (page(0x500, 8192, 0), 2, [0, 0, 0], "copied"),
            (page(0, 0, 0), 2, [0, 0, 1], "new"),
        ] {
            let (tracked, file) = fixture.give(1, 64).expect("a slot");
            file.write_all_at(&page, offset(63)).expect("a page");
            let written = Word::ABSENT.next(State::Present, epoch);
            tracked.slot.word(63).store(written.bits(), Ordering::Release);
            let pass = sweep(slots, horizon, u64::MAX, &mut Hand::default());
            assert_eq!(
                [pass.freed, pass.recent, pass.unwritten],
                expected.map(offset),
                "{what}"
            );
            fixture.remove(&tracked);
        }
    }

    #[test]
    fn some_read_ahead_stays_while_written_pages_wait_for_a_round() {
        let fixture = Fixture::new(8);
        let (slots, (tracked, file)) = (&fixture.slots, fixture.give(1, 64).expect("a slot"));
        for block in 0..64 {
            file.write_all_at(&page(0x5000, 8192, 0), offset(block))
                .expect("a page");
            let word = Word::ABSENT.next(State::Present, u32::from(block < 40));
            tracked
                .slot
                .word(block)
                .store(word.with_unread(block >= 40).bits(), Ordering::Release);
        }
        let freed = |epoch| sweep(slots, Horizon::settled_at(epoch), u64::MAX, &mut Hand::default()).freed;
        assert_eq!([0, 1].map(freed), [14, 50].map(offset));
    }

    #[test]
    fn pages_that_were_read_again_go_last() {
        let fixture = Fixture::new(8);
        let (slots, (tracked, file)) = (&fixture.slots, fixture.give(1, 64).expect("a slot"));
        for block in 0..64 {
            file.write_all_at(&page(0x5000, 8192, 0), offset(block))
                .expect("a page");
            let word = Word::ABSENT.next(State::Present, 0).with_reused(block < 40);
            tracked.slot.word(block).store(word.bits(), Ordering::Release);
        }
        sweep(slots, Horizon::default(), offset(30), &mut Hand::default());
        let state = |block| Word::from_bits(tracked.slot.word(block).load(Ordering::Acquire)).state();
        assert!((0..64).filter(|block| state(*block) == State::Present).eq(6..40));
    }

    #[test]
    fn small_relations_leave_but_sequences_and_unlogged_ones_stay() {
        let fixture = Fixture::new(8);
        let mut sequence = page(0x5000, 8184, 0);
        sequence[8184..8186].copy_from_slice(&[0x17; 2]);
        std::fs::write(fixture.home.path().join("base/5/3_init"), "").unwrap();
        let files = [
            (1, page(0x5000, 8192, 0)),
            (2, sequence),
            (3, page(0x5000, 8192, 0)),
        ]
        .map(|(relnode, page)| {
            let (tracked, file) = fixture.give(relnode, 1).unwrap();
            file.write_all_at(&page, 0).unwrap();
            tracked.release(0, true);
            tracked
        });
        sweep(&fixture.slots, Horizon::default(), u64::MAX, &mut Hand::default());
        assert_eq!(
            files.map(|it| it.word(0).state()),
            [State::Absent, State::Present, State::Present]
        );
        let LocalBytes { all, stay } = fixture.slots.reconcile();
        assert_eq!([all, stay], [offset(2); 2]);
    }
}
