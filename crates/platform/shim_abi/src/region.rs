//! The layout of the shared region.
//!
//! | offset | holds |
//! |---|---|
//! | 0 | [`Control`], one page |
//! | 4096 | the ring of WAL writes ([`crate::ring`]) |
//! | then, page-aligned | the [mailboxes](crate::mailbox), the [working set](crate::working_set), the [stored files](crate::stored) and the [slots](crate::slots) |
//! | then, 1 MiB-aligned | the arena: slot *n* has [`SEGMENT_BLOCKS`] state words at 1 MiB × *n* |
//!
//! The file is sparse (up to a TiB of it). A slot costs 256 bytes, and for a file of more than 208 KiB one 4 KiB page for each 4 MiB.
//!
//! Shared memory may be full, and a process that then touches a part without memory is killed (SIGBUS). So everything after
//! [`Layout::fixed_bytes`] is touched only once it is known to have memory.
//!
//! A new region is all zeros: the sidecar creates it at [`Layout::total_bytes`], fills in what is not zero with
//! [`Region::initialise`] and only then starts Postgres.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use crate::admission::Admission;
use crate::backpressure::Backpressure;
pub use crate::compat::SlotHeader;
use crate::holes::Holes;
use crate::mailbox::{MAILBOXES, Mailbox};
use crate::quota::Quotas;
use crate::read_lease::ReadLease;
use crate::ring::WalEntry;
use crate::slots::{self, SlotTable};
use crate::stop_reason::StopReason;
use crate::stored::{self, StoredFiles};
use crate::working_set::WorkingSet;
use crate::{MAGIC, SEGMENT_BLOCKS, VERSION};

/// Bytes of a slot's words.
pub const SLOT_BYTES: usize = SEGMENT_BLOCKS as usize * 8;
pub(crate) const PAGE: usize = 4096;
/// Most slots: an arena of one TiB.
pub const MAX_SLOTS: u32 = 1 << 20;
/// Most entries of the WAL ring.
pub const MAX_RING_ENTRIES: u32 = 1 << 20;

/// Whether Postgres may go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Life {
    /// The sidecar serves.
    Serving = 1,
    /// Another compute has this timeline now: nothing may be acknowledged any more.
    Fenced = 2,
    /// The sidecar ends.
    Stopped = 3,
}

/// First page of the region. Each group on its own cache lines.
#[repr(C, align(64))]
#[derive(Debug)]
pub struct Control {
    magic: AtomicU64,
    version: AtomicU32,
    slots: AtomicU32,
    ring_entries: AtomicU32,
    /// Process id of the sidecar.
    pub sidecar_pid: AtomicU32,
    life: AtomicU32,
    /// The eviction epoch now; a write leaves it in the words of its blocks.
    pub epoch: AtomicU32,
    /// Set by the sidecar: an extension needs full page writes.
    pub page_images_required: AtomicBool,
    /// Set by the shim: Postgres has turned them on for good.
    pub page_images_in_force: AtomicBool,
    /// Set by the sidecar before Postgres starts: this is a read replica.
    pub replica: AtomicBool,
    /// Set by the sidecar: when writes wait for eviction.
    pub backpressure: Backpressure,
    pub(crate) wal: WalLines,
    /// Counters that the shim keeps for the sidecar to show.
    pub counters: Counters,
    /// Set by the sidecar: a [`crate::demand::MissCost`].
    pub miss_cost: AtomicU32,
    /// Set by the shim when it stops Postgres.
    pub stop_reason: StopReason,
    /// Changed by the sidecar, and by backends that shed pages.
    pub holes: Holes,
    /// The limits on database size and local disk.
    pub quotas: Quotas,
    /// Which pages enter the local files.
    pub admission: Admission,
    /// Set by the sidecar of a primary.
    pub read_lease: ReadLease,
}

/// Positions of the WAL ring; see [`crate::ring`].
#[repr(C, align(64))]
#[derive(Debug)]
pub(crate) struct WalLines {
    pub(crate) reserved: AtomicU64,
    pub(crate) published_wake: AtomicU32,
    pub(crate) published_waiters: AtomicU32,
    pub(crate) consumed: Padded,
    pub(crate) acked: Padded,
    /// An LSN, unlike the others: see [`Region::wal_durable`].
    pub(crate) durable: Padded,
    /// Zero in a replica.
    pub(crate) segment_bytes: AtomicU32,
    /// The number of the latest segment that was written.
    pub(crate) segment: AtomicU64,
}

/// A position that one side raises and the other waits for, on a line of its own.
#[repr(C, align(64))]
#[derive(Debug)]
pub(crate) struct Padded {
    pub(crate) position: AtomicU64,
    pub(crate) wake: AtomicU32,
    pub(crate) waiters: AtomicU32,
}

/// What the shim counts.
#[repr(C, align(64))]
#[derive(Debug)]
pub struct Counters {
    /// Blocks that a process waited for.
    pub blocks_filled: AtomicU64,
    /// Microseconds spent waiting for fills.
    pub fill_wait_us: AtomicU64,
    /// Managed files that were opened, or requested from the sidecar.
    pub opens: AtomicU64,
    /// Reads done again because a block changed its state meanwhile.
    pub reads_repeated: AtomicU64,
    /// Calls of `fdatasync` that had to wait.
    pub flush_waits: AtomicU64,
    /// Microseconds spent waiting in them.
    pub flush_wait_us: AtomicU64,
    /// WAL writes that found the ring full.
    pub ring_full: AtomicU64,
}

#[repr(C)]
struct Tables {
    mailboxes: [Mailbox; MAILBOXES],
    stored_head: stored::Head,
    slot_head: slots::Head,
    working_set: WorkingSet,
    stored_body: stored::Body,
    slot_body: slots::Body,
}

const _: () = {
    assert!(size_of::<Control>() <= PAGE);
    assert!(size_of::<WalEntry>() == 32);
    assert!(SLOT_BYTES == 1 << 20);
};

/// A file's place in the arena.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotRef {
    /// Number of the slot.
    pub slot: u32,
    /// Which of its files.
    pub generation: u32,
}

/// Where the parts of a region are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Slots of the arena.
    pub slots: u32,
    /// Entries of the WAL ring, a power of two.
    pub ring_entries: u32,
}

/// Why a region is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegionError {
    /// Not a region, or one that is not initialised.
    Magic,
    /// Of another build.
    Version,
    /// Numbers out of bounds, or a file too short for them.
    Size,
}

impl Layout {
    /// A layout within bounds.
    pub fn new(slots: u32, ring_entries: u32) -> Result<Layout, RegionError> {
        let ring_fits = ring_entries.is_power_of_two() && ring_entries <= MAX_RING_ENTRIES;
        if slots == 0 || slots > MAX_SLOTS || !ring_fits {
            return Err(RegionError::Size);
        }
        Ok(Layout { slots, ring_entries })
    }

    fn tables(&self) -> usize {
        (PAGE + self.ring_entries as usize * size_of::<WalEntry>()).next_multiple_of(PAGE)
    }

    /// The bytes from the start that every compute uses. The rest gets its memory page by page.
    pub fn fixed_bytes(&self) -> usize {
        self.tables() + core::mem::offset_of!(Tables, stored_body)
    }

    /// The bytes through which an open file finds its slot.
    pub fn inode_index(&self) -> core::ops::Range<usize> {
        let start = self.tables() + core::mem::offset_of!(Tables, slot_head.buckets);
        start..start + size_of::<crate::index::Buckets>()
    }

    pub(crate) fn end_of_tables(&self) -> usize {
        self.tables() + size_of::<Tables>()
    }

    /// Where the words begin.
    pub fn arena(&self) -> usize {
        self.end_of_compat().next_multiple_of(SLOT_BYTES)
    }

    /// Size of the file.
    pub fn total_bytes(&self) -> usize {
        self.arena() + self.slots as usize * SLOT_BYTES
    }
}

/// A mapped region. Copies refer to the same memory.
#[derive(Clone, Copy, Debug)]
pub struct Region {
    pub(crate) base: *mut u8,
    pub(crate) layout: Layout,
}

// SAFETY: everything behind `base` is accessed through atomics or guarded by one, and the mapping outlives the region by the contract
// of `Region::attach`.
unsafe impl Send for Region {}
// SAFETY: as above.
unsafe impl Sync for Region {}

impl Region {
    /// Reads the layout from the first page, before the whole file is mapped.
    ///
    /// # Safety
    /// `page` points to at least 4096 mapped bytes of a region's file, aligned to a page.
    pub unsafe fn probe(page: *mut u8) -> Result<Layout, RegionError> {
        // SAFETY: `Control` fits the page (asserted above), is made of atomics alone and any bits are valid for them.
        let control = unsafe { &*page.cast::<Control>() };
        if control.magic.load(Ordering::Acquire) != MAGIC {
            return Err(RegionError::Magic);
        }
        if control.version.load(Ordering::Relaxed) != VERSION {
            return Err(RegionError::Version);
        }
        Layout::new(
            control.slots.load(Ordering::Relaxed),
            control.ring_entries.load(Ordering::Relaxed),
        )
    }

    /// A region over a mapping of `bytes` bytes.
    ///
    /// # Safety
    /// `base` is a shared, readable and writable mapping of `bytes` bytes, page-aligned, that lives as long as any
    /// copy of the region is used.
    pub unsafe fn attach(base: *mut u8, bytes: usize, layout: Layout) -> Result<Region, RegionError> {
        if bytes < layout.total_bytes() {
            return Err(RegionError::Size);
        }
        Ok(Region { base, layout })
    }

    /// Makes zeros a region. The sidecar does this once, before Postgres starts; `acked` and all positions are zero.
    pub fn initialise(&self, sidecar_pid: u32) {
        let control = self.control();
        control.version.store(VERSION, Ordering::Relaxed);
        control.slots.store(self.layout.slots, Ordering::Relaxed);
        control
            .ring_entries
            .store(self.layout.ring_entries, Ordering::Relaxed);
        control.sidecar_pid.store(sidecar_pid, Ordering::Relaxed);
        // Zero is "never written"; the first epoch is 1.
        control.epoch.store(1, Ordering::Relaxed);
        self.set_life(Life::Serving);
        control.magic.store(MAGIC, Ordering::Release);
    }

    /// Its layout.
    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// Its first page.
    pub fn control(&self) -> &Control {
        // SAFETY: the mapping is at least a page and lives as long as `self`, see `attach`.
        unsafe { &*self.base.cast::<Control>() }
    }

    /// Whether Postgres may go on; any value but a known one is `Stopped`.
    pub fn life(&self) -> Life {
        match self.control().life.load(Ordering::Acquire) {
            1 => Life::Serving,
            2 => Life::Fenced,
            _ => Life::Stopped,
        }
    }

    /// Tells every process. Waiters notice within their timeout.
    pub fn set_life(&self, life: Life) {
        self.control().life.store(life as u32, Ordering::Release);
    }

    fn tables(&self) -> &Tables {
        // SAFETY: before the arena, page-aligned, and any bits are valid.
        unsafe { &*self.base.add(self.layout.tables()).cast() }
    }

    /// For pages that bypass the files.
    pub fn mailboxes(&self) -> &[Mailbox] {
        &self.tables().mailboxes
    }

    /// The sample of the pages that Postgres reads.
    pub fn working_set(&self) -> &WorkingSet {
        &self.tables().working_set
    }

    /// The relation files that the tier has.
    pub fn stored_files(&self) -> StoredFiles<'_> {
        StoredFiles {
            head: &self.tables().stored_head,
            body: &self.tables().stored_body,
        }
    }

    /// The block states of local files.
    pub fn slot_table(&self) -> SlotTable {
        SlotTable(*self)
    }

    pub(crate) fn slot_parts(&self) -> (&slots::Head, &slots::Body) {
        (&self.tables().slot_head, &self.tables().slot_body)
    }

    /// The place of a block in the arena, which must have memory to be touched. Use [`Slot::word`](slots::Slot::word).
    ///
    /// # Panics
    /// When slot or block is out of range: the caller has clipped to [`SEGMENT_BLOCKS`].
    pub fn word(&self, slot: u32, block: u32) -> &AtomicU64 {
        assert!(
            slot < self.layout.slots && block < SEGMENT_BLOCKS,
            "block {block} of slot {slot}"
        );
        let offset = self.layout.arena() + slot as usize * SLOT_BYTES + block as usize * 8;
        // SAFETY: within `total_bytes` by the assertion, aligned to 8, an atomic.
        unsafe { &*self.base.add(offset).cast::<AtomicU64>() }
    }

    /// Where the words of a slot are, and how many bytes they take; none beyond the last slot.
    pub fn words_of(&self, slot: u32) -> Option<(*mut u8, usize)> {
        let offset = self.layout.arena() + slot as usize * SLOT_BYTES;
        // SAFETY: within `total_bytes`.
        (slot < self.layout.slots).then(|| (unsafe { self.base.add(offset) }, SLOT_BYTES))
    }

    pub(crate) fn ring_entry(&self, sequence: u64) -> &WalEntry {
        let index = (sequence - 1) & u64::from(self.layout.ring_entries - 1);
        // SAFETY: index < ring_entries, so this is between the first page and the tables; atomics alone.
        unsafe { &*self.base.add(PAGE).cast::<WalEntry>().add(index as usize) }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Untouched, so that only what a test uses takes memory. Never freed.
    fn zeros(bytes: usize) -> *mut u8 {
        let start = vec![0u8; bytes + PAGE].leak().as_mut_ptr();
        start.wrapping_add(start.align_offset(PAGE))
    }

    /// With all slots, for tests that touch no word in the arena.
    pub(crate) fn without_arena() -> Region {
        let layout = Layout::new(slots::CAPACITY, 8).expect("bounds");
        // SAFETY: zeroed, aligned and never freed; the callers access nothing beyond it.
        unsafe { Region::attach(zeros(layout.arena()), usize::MAX, layout) }.expect("large enough")
    }

    /// A region in ordinary memory, never freed.
    pub(crate) fn region(slots: u32, ring_entries: u32) -> Region {
        let layout = Layout::new(slots, ring_entries).expect("bounds");
        let bytes = layout.total_bytes();
        let base = zeros(bytes);
        // SAFETY: as large as asked for, aligned, never freed.
        unsafe {
            assert_eq!(Region::probe(base), Err(RegionError::Magic));
            let region = Region::attach(base, bytes, layout).expect("large enough");
            region.initialise(1);
            assert_eq!(Region::probe(base), Ok(layout));
            region
        }
    }

    #[test]
    fn bounds_are_checked() {
        assert_eq!(Layout::new(0, 8), Err(RegionError::Size));
        assert_eq!(Layout::new(MAX_SLOTS + 1, 8), Err(RegionError::Size));
        assert_eq!(Layout::new(1, 7), Err(RegionError::Size));
        assert!(Layout::new(MAX_SLOTS, MAX_RING_ENTRIES).is_ok());
    }
}
