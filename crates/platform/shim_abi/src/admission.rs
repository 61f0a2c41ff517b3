//! Decides which pages enter a full local cache.
//!
//! Storing a page and evicting it again costs about as much as fetching it, and displaces another. So while the cache is full:
//!
//! * A read of one absent block *bypasses* the file, and leaves a stamp in the block's [word](crate::word). The page is stored
//!   at its next miss if that comes soon, and after a few misses if the cache would have kept it between them.
//! * A write of an absent block is *skipped* if the evictor could remove the page at once.
//!
//! A cache whose disk is slower than the pageservers counts as full. It also *sheds*: such a write of a present block makes it absent,
//! and so does a read of one block that had to wait for the disk.
//!
//! | Bits of a stamp | Hold |
//! |---|---|
//! | 0 | 1 |
//! | 1–13 | The time of the read, on a clock that bypassing reads advance. When it wraps, a page may be stored early. |
//! | 14–31 | For an all-visible page, the settled LSN at that time, as a distance from the boot LSN that is rounded down |

use core::sync::atomic::Ordering::{Relaxed, SeqCst};
use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use crate::PAGE_SIZE;
use crate::hints::PD_ALL_VISIBLE;
use crate::word::{State, Word};

const STAMPED: u32 = 1;
const TIME_MASK: u32 = (1 << 13) - 1;
const DISTANCE_SHIFT: u32 = 14;
/// A distance keeps the exponent of an `f64`, and seven bits of its fraction.
const DROPPED_BITS: u32 = 45;
/// The time in which as many reads bypass the cache as it has pages.
const WINDOW: u32 = 64;
/// Read-ahead counts a bypassed block for this long. Any longer, and random reads would look like a scan.
const IN_USE: u32 = WINDOW / 8;
/// A tiny cache counts as this large, so that read-ahead still sees a scan.
const FEWEST_PAGES: u64 = 256;
/// `sizeof(BTPageOpaqueData)`.
const BTREE_SPECIAL_BYTES: usize = 16;

type Page = [u8; PAGE_SIZE];

/// The shared state. All zeros admits every page.
#[repr(C, align(64))]
#[derive(Debug, Default)]
pub struct Admission {
    /// What a bypassing read adds to the clock; 0 while the cache has room.
    step: AtomicU64,
    /// With 32 fractional bits.
    clock: AtomicU64,
    boot: AtomicU64,
    settled: AtomicU64,
    bypassed: AtomicU64,
    skipped: AtomicU64,
    candidates: AtomicU64,
    sheds: AtomicBool,
    settled_epoch: AtomicU32,
    /// Writes of buffers to evictable files, stored or not.
    pub writes: AtomicU64,
    /// A sample of Postgres's reads that the kernel's cache could not serve.
    pub disk_waits: Waits,
    /// Those of bypassing reads.
    pub fetch_waits: Waits,
}

/// A count of waits, and their total time.
#[repr(C)]
#[derive(Debug, Default)]
pub struct Waits {
    count: AtomicU64,
    microseconds: AtomicU64,
}

impl Waits {
    /// Counts one.
    pub fn add(&self, microseconds: u64) {
        self.microseconds.fetch_add(microseconds, Relaxed);
        self.count.fetch_add(1, Relaxed);
    }

    /// The count, and the microseconds.
    pub fn totals(&self) -> (u64, u64) {
        (self.count.load(Relaxed), self.microseconds.load(Relaxed))
    }
}

impl Admission {
    /// Sets the size of a full cache, or 0 if it has room.
    pub fn set_window(&self, pages: u64) {
        let step = (u64::from(WINDOW) << 32) / pages.max(FEWEST_PAGES);
        self.step.store(if pages == 0 { 0 } else { step }, Relaxed);
    }

    /// See [`Admission::sheds`].
    pub fn set_shedding(&self, sheds: bool) {
        self.sheds.store(sheds, Relaxed);
    }

    /// Whether a skipped write, or a read that waited for the disk, may remove the block's page.
    pub fn sheds(&self) -> bool {
        self.sheds.load(Relaxed)
    }

    /// Allows skipped writes, on a compute that first reads at `boot`.
    pub fn start_at(&self, boot: u64) {
        self.boot.store(boot, SeqCst);
        self.settle(boot);
    }

    /// Records that every transaction that wrote WAL up to `lsn` has ended, and that no new fetch reads at a lower LSN.
    pub fn settle(&self, lsn: u64) {
        self.settled.fetch_max(lsn, SeqCst);
    }

    /// Records that the evictor may take every page that was written up to this epoch.
    pub fn settle_epoch(&self, epoch: u32) {
        self.settled_epoch.fetch_max(epoch, SeqCst);
    }

    /// Whether any page may be left out of the files.
    pub fn is_full(&self) -> bool {
        self.step.load(Relaxed) > 0
    }

    fn now(&self) -> u32 {
        (self.clock.load(Relaxed) >> 32) as u32
    }

    /// Whether a read of this block alone should bypass the file.
    pub fn bypasses(&self, word: Word) -> bool {
        // Each read raises the version by two, so every fourth miss of a block has the whole window.
        let window = if word.version() % 8 >= 6 {
            WINDOW
        } else {
            WINDOW / 4
        };
        self.is_full() && word.state() == State::Absent && !is_within(word, self.now(), window)
    }

    /// Runs and counts a bypassing read, and returns the stamp for its word.
    pub fn stamp<'a, E>(&self, fetch: impl FnOnce() -> Result<&'a Page, E>) -> Result<u32, E> {
        // Before the fetch, which then reads at this LSN or a later one.
        let settled = self
            .distance(self.settled.load(SeqCst))
            .min(1 << f64::MANTISSA_DIGITS);
        let page = fetch()?;
        self.bypassed.fetch_add(1, Relaxed);
        self.clock.fetch_add(self.step.load(Relaxed), Relaxed);
        let settled = if is_all_visible(page) {
            (settled as f64).to_bits() >> DROPPED_BITS
        } else {
            0
        };
        Ok((settled as u32) << DISTANCE_SHIFT | (self.now() & TIME_MASK) << 1 | STAMPED)
    }

    /// From the boot LSN, plus one.
    fn distance(&self, lsn: u64) -> u64 {
        lsn.saturating_sub(self.boot.load(SeqCst)).saturating_add(1)
    }

    /// Words as [read-ahead](crate::demand) should see them: a block that was just bypassed is in use.
    #[inline]
    pub fn for_read_ahead(&self) -> impl Fn(Word) -> Word {
        let now = self.now();
        move |word| match is_within(word, now, IN_USE) {
            true => word.next(State::Present, 0),
            false => word,
        }
    }

    /// Whether this is a table's page whose WAL the tier has. An unlogged index can have a page with an LSN that never advances.
    pub fn is_settled_heap(&self, page: &Page) -> bool {
        usize::from(half(page, 16)) == PAGE_SIZE && (2..=self.settled.load(SeqCst)).contains(&lsn(page))
    }

    /// Whether Postgres's write of a buffer can be skipped, which is then counted. The file must be evictable.
    ///
    /// If the block is present, the caller must hold it from before this call, and then make it absent.
    pub fn skips(&self, page: &Page, word: impl FnOnce() -> Word) -> bool {
        // In this order: a fetch at a lower LSN began earlier, so it holds the block or has made it present.
        let settled = self.settled.load(SeqCst);
        let (word, lsn) = (word(), lsn(page));
        // The tier has the all-visible flag if it had it at the read, and no change has followed.
        let settled_at_read =
            f64::from_bits(u64::from(word.epoch() >> DISTANCE_SHIFT) << DROPPED_BITS) as u64;
        let may_skip = match word.state() {
            State::Absent => !is_all_visible(page) || self.distance(lsn) <= settled_at_read,
            // The evictor has the same rules. An older LSN can be that of an unlogged copy.
            State::Present => {
                self.sheds() && !is_all_visible(page) && word.bits() != 0 && self.distance(lsn) > 1
            }
            State::Busy | State::Evicting => false,
        };
        if !may_skip || !lsn_covers_changes(page) {
            return false;
        }
        self.candidates.fetch_add(1, Relaxed);
        // A copied file has the LSNs of its source, so only the epoch tells that the tier has that file.
        let is_skipped = lsn <= settled
            && (word.state() == State::Absent || word.epoch() <= self.settled_epoch.load(SeqCst));
        self.skipped.fetch_add(is_skipped.into(), Relaxed);
        is_skipped
    }

    /// Whether the tier's version does as well as `page`, which an evictable file held under this word.
    ///
    /// Unlike a buffer that is being written, this page may be all-visible: that was logged before the word's epoch ended.
    pub fn is_in_tier(&self, page: &Page, word: Word) -> bool {
        let is_fetched = word.epoch() == 0;
        word.state() == State::Present
            && word.bits() != 0
            && word.epoch() <= self.settled_epoch.load(SeqCst)
            && lsn_covers_changes(page)
            && lsn(page) <= self.settled.load(SeqCst)
            && (is_fetched || self.distance(lsn(page)) > 1)
    }

    /// Reads that bypassed the files.
    pub fn bypassed(&self) -> u64 {
        self.bypassed.load(Relaxed)
    }

    /// Writes that were skipped.
    pub fn skipped(&self) -> u64 {
        self.skipped.load(Relaxed)
    }

    /// Those, and the writes that a later settled LSN would have spared.
    pub fn candidates(&self) -> u64 {
        self.candidates.load(Relaxed)
    }
}

#[inline]
fn is_within(word: Word, now: u32, window: u32) -> bool {
    let age = now.wrapping_sub(word.epoch() >> 1) & TIME_MASK;
    word.state() == State::Absent && word.epoch() & STAMPED != 0 && age <= window
}

/// Offsets are those of `PageHeaderData` (`storage/bufpage.h`).
fn half(page: &Page, at: usize) -> u16 {
    u16::from_le_bytes([page[at], page[at + 1]])
}

fn lsn(page: &Page) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *page;
    u64::from_le_bytes([e, f, g, h, a, b, c, d])
}

/// Vacuum, and in Postgres 19 any scan, sets this flag without advancing the page's LSN.
pub fn is_all_visible(page: &Page) -> bool {
    half(page, 10) & PD_ALL_VISIBLE != 0
}

/// A logged page of a table, or of a B-tree without a vacuum cycle ID. Other access methods may write first and log later.
fn lsn_covers_changes(page: &Page) -> bool {
    let special = usize::from(half(page, 16));
    let is_btree = special == PAGE_SIZE - BTREE_SPECIAL_BYTES && half(page, PAGE_SIZE - 2) == 0;
    lsn(page) > 1 && (special == PAGE_SIZE || is_btree)
}

#[cfg(test)]
mod tests;
