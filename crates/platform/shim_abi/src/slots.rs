//! The block states of local files.
//!
//! A *slot* holds one [word](crate::word) for each block of a file. Any process can give one to a file that it creates, and finds it
//! again by the file's inode or name.
//!
//! ```text
//! free ──► live ──► removed ──► free, with the next generation
//! ```
//!
//! A process touches a slot only through a [`Slot`], which counts it as a user. Only a live slot gets new users, and the sidecar frees
//! only a removed one that has none. A frozen process thus delays the reuse of one slot, and never touches that of another file.
//!
//! A lock excludes other creations and removals of the same name, and of a few others, for one system call. No caller waits for it here.

mod names;
#[cfg(test)]
mod tests;

use core::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use core::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64};

use crate::SEGMENT_BLOCKS;
use crate::file_name::FileId;
use crate::index::{Buckets, GetMemory, Index, Overflow, hash_key};
use crate::region::{Region, SlotRef};
use crate::word::{Word, futex};
pub use names::Refusal;

/// The most slots, whatever the size of the arena.
pub const CAPACITY: u32 = 1 << 19;
/// The words of the first blocks are in a slot's entry, so that a small file costs no page of the arena.
const INLINE_WORDS: u32 = 26;
const WORDS_PER_PAGE: u32 = 512;
const NAME_LOCKS: usize = 1 << 12;

/// A slot's state has its generation above these two, and the number of its users below them.
const LIVE: u64 = 1 << 31;
const REMOVED: u64 = 1 << 30;
const USERS: u64 = REMOVED - 1;

/// The identity of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inode {
    pub(crate) device: u64,
    pub(crate) number: u64,
}

impl Inode {
    /// From `st_dev` and `st_ino`.
    pub const fn new(device: u64, number: u64) -> Inode {
        Inode { device, number }
    }
}

/// Whether a file's blocks are exempt from eviction, for code that accesses it without the shim. It only advances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Pin {
    /// Blocks may be absent.
    None = 0,
    /// Blocks may still be absent, but writers must not make any evictable.
    Requested = 1,
    /// Every block is present for good.
    Complete = 2,
}

/// The two ways to find a slot.
#[derive(Clone, Copy)]
enum Key {
    Inode,
    Name,
}

#[repr(C, align(256))]
#[derive(Debug)]
struct Entry {
    state: AtomicU64,
    /// By [`Key`].
    keys: [[AtomicU64; 2]; 2],
    /// So many blocks, from the first one on, have words. It falls only when the slot is freed.
    blocks: AtomicU32,
    pin: AtomicU8,
    is_evictable: AtomicBool,
    words: [AtomicU64; INLINE_WORDS as usize],
}

const _: () = assert!(size_of::<Entry>() == 256);

impl Entry {
    fn key(&self, kind: Key) -> [u64; 2] {
        self.keys[kind as usize].each_ref().map(|word| word.load(SeqCst))
    }
}

/// One bit for each slot.
#[repr(C)]
#[derive(Debug)]
struct Bitmap([AtomicU64; CAPACITY as usize / 64]);

impl Bitmap {
    fn set(&self, slot: u32) {
        let (word, bit) = (&self.0[slot as usize / 64], 1 << (slot % 64));
        if word.load(SeqCst) & bit == 0 {
            word.fetch_or(bit, SeqCst);
        }
    }

    /// Clears the bits of the first `count` slots one by one, and returns those that were set.
    fn take(&self, count: u32) -> impl Iterator<Item = u32> {
        let words = (0..count.div_ceil(64)).zip(&self.0);
        words.flat_map(|(index, word)| {
            let mut bits = word.load(SeqCst);
            core::iter::from_fn(move || {
                loop {
                    let position = Some(bits.trailing_zeros()).filter(|_| bits != 0)?;
                    bits &= bits - 1;
                    if word.fetch_and(!(1 << position), SeqCst) & 1 << position != 0 {
                        return Some(index * 64 + position);
                    }
                }
            })
        })
    }
}

/// The part that always has memory.
#[repr(C)]
#[derive(Debug)]
pub(crate) struct Head {
    changes: AtomicU64,
    /// So many slots, from the first one on, have had a file.
    taken: AtomicU32,
    live: AtomicU32,
    tracks_new_files: AtomicBool,
    name_locks: [AtomicBool; NAME_LOCKS],
    /// Apart from the fields that every access reads.
    progress: AtomicU64,
    is_vacuumed: AtomicBool,
    free: Bitmap,
    touched: Bitmap,
    /// By [`Key`]. They are separate, so that the shim can check one against the other.
    pub(crate) buckets: [Buckets; 2],
}

#[repr(C)]
#[derive(Debug)]
pub(crate) struct Body {
    overflows: [Overflow; 2],
    entries: [Entry; CAPACITY as usize],
}

/// The slots of a region.
#[derive(Clone, Copy, Debug)]
pub struct SlotTable(pub(crate) Region);

impl SlotTable {
    fn head(&self) -> &Head {
        self.0.slot_parts().0
    }

    fn index(&self, kind: Key) -> Index<'_> {
        let (head, body) = self.0.slot_parts();
        Index(&head.buckets[kind as usize], &body.overflows[kind as usize])
    }

    fn entry(&self, slot: u32) -> &Entry {
        &self.0.slot_parts().1.entries[slot as usize]
    }

    /// The number of slots.
    pub fn capacity(&self) -> u32 {
        CAPACITY.min(self.0.layout().slots)
    }

    /// How many slots, from the first one on, have had a file.
    pub fn taken(&self) -> u32 {
        self.head().taken.load(SeqCst).min(self.capacity())
    }

    /// How many have one now.
    pub fn live(&self) -> u32 {
        self.head().live.load(SeqCst)
    }

    /// Rises when a slot is given, or can be freed.
    pub fn changes(&self) -> u64 {
        self.head().changes.load(SeqCst)
    }

    /// Rises while files are written or removed, with or without a slot.
    pub fn progress(&self) -> u64 {
        self.head().progress.load(Relaxed)
    }

    /// Raises [`SlotTable::progress`].
    pub fn note_progress(&self) {
        self.head().progress.fetch_add(1, Relaxed);
    }

    /// Set by the sidecar when WAL marks pages all-visible, and cleared by the process that then logs the free space maps.
    pub fn is_vacuumed(&self) -> &AtomicBool {
        &self.head().is_vacuumed
    }

    /// The slot with this number, if it is live.
    pub fn at(&self, slot: u32) -> Option<Slot> {
        let entry = (slot < self.taken()).then(|| self.entry(slot))?;
        let enter = |state: u64| (state & LIVE != 0).then(|| state + 1);
        let generation = (entry.state.fetch_update(SeqCst, SeqCst, enter).ok()? >> 32) as u32;
        let of = SlotRef { slot, generation };
        Some(Slot { table: *self, of })
    }

    /// The slot of a message, unless its file was removed.
    pub fn get(&self, of: SlotRef) -> Option<Slot> {
        self.at(of.slot).filter(|slot| slot.of == of)
    }

    fn find(&self, kind: Key, key: [u64; 2]) -> Option<Slot> {
        let mut found = self.index(kind).find(hash_key(key));
        found.find_map(|slot| self.at(slot).filter(|slot| slot.entry().key(kind) == key))
    }

    /// The slot of an open file. A file has it before it has an absent block, and before another process can open it.
    pub fn of_inode(&self, inode: Inode) -> Option<Slot> {
        self.find(Key::Inode, [inode.device, inode.number])
    }

    /// The slot of the file that has this name now.
    pub fn of_name(&self, file: FileId) -> Option<Slot> {
        self.find(Key::Name, file.key())
    }

    /// Whether `test` holds for the words of these blocks. It counts no user, so the result is only a hint.
    pub fn seems(&self, slot: u32, blocks: core::ops::Range<u32>, test: impl Fn(Word) -> bool) -> bool {
        let Some(entry) = (slot < self.taken()).then(|| self.entry(slot)) else {
            return true;
        };
        let word = |block| Word::from_bits(self.word(slot, block).load(Relaxed));
        entry.state.load(Relaxed) & LIVE == 0
            || (blocks.start..blocks.end.min(entry.blocks.load(Acquire)))
                .map(word)
                .all(test)
    }

    fn word(&self, slot: u32, block: u32) -> &AtomicU64 {
        let inline = self.entry(slot).words.get(block as usize);
        inline.unwrap_or_else(|| self.0.word(slot, block))
    }

    /// A free slot, or else the first that was never used.
    fn take(&self, get_memory: GetMemory) -> Option<u32> {
        self.head().free.take(self.taken()).next().or_else(|| {
            let next =
                |slot| (slot < self.capacity() && get_memory(&self.entry(slot).blocks)).then(|| slot + 1);
            self.head().taken.fetch_update(SeqCst, SeqCst, next).ok()
        })
    }

    /// Gives a slot to a file that no other process can open yet. Its first `absent` blocks are only in the tier.
    /// `None` if there is no slot or no memory.
    pub fn give(&self, file: FileId, inode: Inode, absent: u32, get_memory: GetMemory) -> Option<Slot> {
        self.forget(file, Some(inode));
        let number = self.take(get_memory)?;
        let entry = self.entry(number);
        let keys = [[inode.device, inode.number], file.key()];
        for (places, key) in entry.keys.iter().zip(keys) {
            (0..2).for_each(|at| places[at].store(key[at], SeqCst));
        }
        entry.blocks.store(INLINE_WORDS, SeqCst);
        entry.pin.store(Pin::None as u8, SeqCst);
        entry.is_evictable.store(false, SeqCst);
        entry.words.iter().for_each(|word| word.store(0, Relaxed));
        // Generation 0 is that of a file without a slot.
        let generation = ((entry.state.load(SeqCst) >> 32) as u32).wrapping_add(1).max(1);
        entry.state.store(u64::from(generation) << 32 | LIVE | 1, SeqCst);
        self.head().live.fetch_add(1, SeqCst);
        self.head().changes.fetch_add(1, SeqCst);
        let of = SlotRef {
            slot: number,
            generation,
        };
        let slot = Slot { table: *self, of };
        let is_indexed = |kind| {
            self.index(kind)
                .insert(hash_key(entry.key(kind)), number, get_memory)
        };
        if slot.extend(absent, get_memory) < absent || ![Key::Inode, Key::Name].into_iter().all(is_indexed) {
            slot.remove();
            return None;
        }
        (0..absent).for_each(|block| slot.word(block).store(Word::ABSENT.bits(), SeqCst));
        slot.touch();
        Some(slot)
    }

    /// A new file may get the name or inode of one whose removal is unfinished, or has bypassed the shim.
    fn forget(&self, file: FileId, inode: Option<Inode>) {
        let former = [self.of_name(file), inode.and_then(|inode| self.of_inode(inode))];
        former.iter().flatten().for_each(Slot::remove);
    }

    /// For the sidecar: the slots that were [touched](Slot::touch) or removed since the last call.
    pub fn take_touched(&self) -> impl Iterator<Item = u32> {
        self.head().touched.take(self.taken())
    }

    /// For the sidecar, one call at a time: frees a slot if it is removed and has no user. `clear` must zero its words in the arena.
    pub fn free(&self, slot: u32, clear: impl FnOnce()) {
        let Some(entry) = (slot < self.taken()).then(|| self.entry(slot)) else {
            return;
        };
        if entry.state.load(SeqCst) & (REMOVED | USERS) == REMOVED {
            if entry.blocks.swap(0, SeqCst) > INLINE_WORDS {
                clear();
            }
            entry.state.fetch_and(!REMOVED, SeqCst);
            self.head().free.set(slot);
        }
    }
}

/// The right to touch a slot. It stays its file's while this exists, even if the file is removed.
#[derive(Debug)]
pub struct Slot {
    table: SlotTable,
    of: SlotRef,
}

impl Slot {
    fn entry(&self) -> &Entry {
        self.table.entry(self.of.slot)
    }

    /// How a message names it.
    pub fn of(&self) -> SlotRef {
        self.of
    }

    /// The name of its file.
    pub fn file(&self) -> FileId {
        FileId::from_key(self.entry().key(Key::Name))
    }

    /// The inode of its file.
    pub fn inode(&self) -> Inode {
        let [device, number] = self.entry().key(Key::Inode);
        Inode::new(device, number)
    }

    /// False once its file is removed.
    pub fn is_live(&self) -> bool {
        self.entry().state.load(SeqCst) & LIVE != 0
    }

    /// How many blocks, from the first one on, have words. The others are local.
    pub fn blocks(&self) -> u32 {
        self.entry().blocks.load(Acquire).min(SEGMENT_BLOCKS)
    }

    /// The word of a block, which must [have one](Slot::blocks).
    pub fn word(&self, block: u32) -> &AtomicU64 {
        self.table.word(self.of.slot, block)
    }

    /// Gets memory for the words of the blocks up to `end`, as far as there is any. Returns how many blocks have words now.
    pub fn extend(&self, end: u32, get_memory: GetMemory) -> u32 {
        let mut blocks = self.blocks();
        while blocks < end.min(SEGMENT_BLOCKS) && get_memory(futex(self.word(blocks))) {
            blocks = (blocks + 1).next_multiple_of(WORDS_PER_PAGE);
        }
        self.entry().blocks.fetch_max(blocks, SeqCst).max(blocks)
    }

    /// Its pin.
    pub fn pin(&self) -> Pin {
        match self.entry().pin.load(SeqCst) {
            0 => Pin::None,
            2 => Pin::Complete,
            _ => Pin::Requested,
        }
    }

    /// Advances its pin.
    pub fn raise_pin(&self, pin: Pin) {
        self.entry().pin.fetch_max(pin as u8, SeqCst);
    }

    /// Whether the sidecar lets its pages [stay out](crate::admission) of a full cache.
    pub fn is_evictable(&self) -> bool {
        self.entry().is_evictable.load(SeqCst)
    }

    /// See [`Slot::is_evictable`].
    pub fn set_evictable(&self, is_evictable: bool) {
        self.entry().is_evictable.store(is_evictable, SeqCst);
    }

    /// To be called after a change of the file's size or disk space. The sidecar measures only such files.
    pub fn touch(&self) {
        self.table.head().touched.set(self.of.slot);
        self.table.note_progress();
    }

    /// Its file no longer has a name. A process that still has it open then treats it as local.
    pub fn remove(&self) {
        let (entry, table) = (self.entry(), &self.table);
        let remove = |state: u64| (state & LIVE != 0).then_some(state & !LIVE | REMOVED);
        if entry.state.fetch_update(SeqCst, SeqCst, remove).is_ok() {
            for kind in [Key::Inode, Key::Name] {
                table.index(kind).remove(hash_key(entry.key(kind)), self.of.slot);
            }
            table.head().live.fetch_sub(1, SeqCst);
        }
    }
}

impl Clone for Slot {
    fn clone(&self) -> Slot {
        self.entry().state.fetch_add(1, SeqCst);
        Slot { ..*self }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if self.entry().state.fetch_sub(1, SeqCst) & REMOVED != 0 {
            self.touch();
            self.table.head().changes.fetch_add(1, SeqCst);
        }
    }
}
