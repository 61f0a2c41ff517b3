//! Which file has which slot of the shared arena.
//!
//! A slot is given once and never to a second file: a process that still holds a removed file may store into its
//! words at any later time. When all slots are given, shared memory is full, or half of the files are open that this
//! process may have open, further ones are fetched whole and need none. Files that are made here have nothing to be
//! fetched, and get slots only so that their pages may go again ([`crate::local_cache`]); the second half is not for them.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use lakebed_shim_abi::file_table::{Failure, SharedFile};
use lakebed_shim_abi::inodes::Inode;
use lakebed_shim_abi::region::{Region, SlotRef};
use lakebed_shim_abi::word::{State, Word, futex};
use lakebed_types::{PageKey, RelTag, SlruKind};
use rustix::process::{Resource, getrlimit};

use crate::shared_memory;

/// Which pages a file is made of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pages {
    /// Blocks of a relation fork.
    Relation {
        /// The relation fork.
        rel: RelTag,
        /// First block of the segment.
        first: u32,
    },
    /// Pages of an SLRU.
    Slru {
        /// Which one.
        kind: SlruKind,
        /// First page of the segment.
        first: u64,
    },
}

impl Pages {
    /// The page in this place of the file.
    pub fn key(&self, block: u32) -> PageKey {
        match *self {
            Pages::Relation { rel, first } => PageKey::Rel {
                rel,
                block: first + block,
            },
            Pages::Slru { kind, first } => PageKey::Slru {
                kind,
                page: first + u64::from(block),
            },
        }
    }
}

/// A file with states.
#[derive(Debug)]
pub struct SlotFile {
    /// Its pages.
    pub pages: Pages,
    /// The local file.
    pub file: File,
    /// Where that is.
    pub path: PathBuf,
}

/// All slots.
#[derive(Debug)]
pub struct Slots {
    pub(super) region: Region,
    given: Mutex<Given>,
    /// Most that are open at a time.
    pub(super) most: usize,
    /// Somebody went without, and the log says so.
    told: AtomicBool,
    /// This process, as the holder of blocks.
    pub(super) pid: u32,
}

/// Files by slot.
#[derive(Debug, Default)]
struct Given {
    /// None for one that was removed or is not adopted yet.
    files: Vec<Option<Arc<SlotFile>>>,
    /// The others.
    open: usize,
    /// A slot that was taken for a file whose states found no memory.
    spare: Option<u32>,
}

impl Given {
    fn insert(&mut self, slot: u32, file: SlotFile) {
        let slot = slot as usize;
        self.files.resize(self.files.len().max(slot + 1), None);
        if self.files[slot].is_none() {
            self.files[slot] = Some(Arc::new(file));
            self.open += 1;
        }
    }
}

impl Slots {
    /// None given.
    pub fn new(region: Region) -> Slots {
        let may_be_open = getrlimit(Resource::Nofile).current;
        Slots {
            region,
            given: Mutex::default(),
            most: may_be_open.map_or(usize::MAX, |files| {
                usize::try_from(files / 2).unwrap_or(usize::MAX)
            }),
            told: AtomicBool::new(false),
            pid: std::process::id(),
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Given> {
        self.given.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Files that have one.
    pub fn given(&self) -> usize {
        self.lock().open
    }

    /// Gives the next slot to a file; none when there is no more. Its first `absent` blocks are in the tier alone.
    pub fn give(&self, file: SlotFile, absent: u32) -> Option<SlotRef> {
        let mut given = self.lock();
        let slots = self.region.slots();
        given.spare = given.spare.or_else(|| self.region.files().take_slot(slots));
        let slot = given.spare.unwrap_or(slots);
        let part = if absent == 0 { 2 } else { 1 };
        let there_is_room = given.open < self.most / part && slots / part as u32 > slot;
        let header = self
            .region
            .slot(slot)
            .filter(|_| there_is_room && self.region.extend(slot, absent, shared_memory::get) >= absent)
            .filter(|_| self.register(&file.file, slot));
        let Some(header) = header else {
            self.warn_once(given.open);
            return None;
        };
        for block in 0..absent {
            self.region
                .word(slot, block)
                .store(Word::ABSENT.bits(), Ordering::Relaxed);
        }
        let of = SlotRef::live(slot);
        header.generation.store(of.generation, Ordering::Release);
        given.spare = None;
        given.insert(slot, file);
        Some(of)
    }

    /// Creates a file of the file table, which gives it a slot if there is room.
    pub(super) fn create<E>(
        &self,
        file: SharedFile,
        create: impl FnOnce() -> Result<File, E>,
    ) -> Result<(File, SlotRef), Failure<E>> {
        file.create_registered(create, |file, slot| self.register(file, slot))
    }

    /// Lets the shim recognise the file. If that fails, the file must not get the slot.
    fn register(&self, file: &File, slot: u32) -> bool {
        let inode = file
            .metadata()
            .map(|status| Inode::new(status.dev(), status.ino()));
        inode.is_ok_and(|inode| self.region.inodes().register(inode, slot, shared_memory::get))
    }

    fn warn_once(&self, open: usize) {
        if !self.told.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                given = self.region.files().slots_taken(),
                open,
                "the file state table or /dev/shm is full: further files are downloaded in full and never evicted"
            );
        }
    }

    /// Whether a file that was created here may be kept open. Logs the first time that such files go untracked.
    pub(super) fn has_room_for_new_file(&self) -> bool {
        let open = self.given();
        let has_room = open < self.most / 2;
        if !has_room || self.region.files().slots_taken() >= self.region.slots() / 2 {
            self.warn_once(open);
        }
        has_room
    }

    /// Adds a file that got its slot from the file table.
    pub(super) fn adopt(&self, of: SlotRef, file: SlotFile) {
        let mut given = self.lock();
        if self.is_current(of) {
            given.insert(of.slot, file);
        }
    }

    /// The file of a slot, unless it was removed.
    pub fn get(&self, of: SlotRef) -> Option<Arc<SlotFile>> {
        if !self.region.is_current(of) {
            return None;
        }
        self.lock().files.get(of.slot as usize)?.clone()
    }

    /// All files that there are.
    pub fn all(&self) -> Vec<(SlotRef, Arc<SlotFile>)> {
        let given = self.lock();
        let files = (0..).zip(given.files.iter());
        let there = files.filter_map(|(slot, file)| Some((SlotRef::live(slot), file.clone()?)));
        there.collect()
    }

    /// How many blocks of a file, from the first one on, have a state. The others are local.
    pub fn blocks(&self, of: SlotRef) -> u32 {
        self.region.blocks(of.slot)
    }

    /// Whether the file is still there.
    pub fn is_current(&self, of: SlotRef) -> bool {
        self.region.is_current(of)
    }

    /// The state of a block.
    pub fn word(&self, of: SlotRef, block: u32) -> &AtomicU64 {
        self.region.word(of.slot, block)
    }

    /// The file was removed: who still holds it treats it as local.
    pub fn remove(&self, of: SlotRef) {
        if let Some(header) = self.region.slot(of.slot) {
            header.generation.store(SlotRef::REMOVED, Ordering::Release);
        }
        let mut given = self.lock();
        let file = given.files.get_mut(of.slot as usize).and_then(Option::take);
        given.open -= usize::from(file.is_some());
        // Closing the last descriptor frees the file's blocks, which must not delay other users of the lock.
        drop(given);
        if self.blocks(of) > 0 {
            shared_memory::give_back(&self.region, of.slot);
        }
    }

    /// Takes an absent block for filling. False if somebody else has it or it is there.
    pub fn claim(&self, of: SlotRef, block: u32) -> bool {
        if block >= self.blocks(of) {
            return false;
        }
        let place = self.region.word(of.slot, block);
        let word = Word::from_bits(place.load(Ordering::Acquire));
        let busy = word.next(State::Busy, self.pid);
        word.state() == State::Absent
            && place
                .compare_exchange(word.bits(), busy.bits(), Ordering::AcqRel, Ordering::Relaxed)
                .is_ok()
    }

    /// Ends a claim. A fill is no write: what the tier has may go again at any time, so the epoch is 0.
    pub fn release(&self, of: SlotRef, block: u32, filled: bool) {
        let place = self.region.word(of.slot, block);
        let word = Word::from_bits(place.load(Ordering::Acquire));
        let state = if filled { State::Present } else { State::Absent };
        let held = place.swap(word.next(state, 0).with_unread(true).bits(), Ordering::Release);
        shared_memory::wake(Word::from_bits(held).is_unread().then(|| futex(place)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared_memory::SharedMemory;

    fn some_file() -> SlotFile {
        SlotFile {
            pages: Pages::Slru {
                kind: SlruKind::Clog,
                first: 0,
            },
            file: tempfile::tempfile().expect("a file"),
            path: PathBuf::new(),
        }
    }

    #[test]
    fn no_more_files_are_open_than_may_be() {
        let name = format!("lakebed-slots-{}", std::process::id());
        let memory = SharedMemory::create(&name, None).expect("memory");
        let mut slots = Slots::new(memory.region());
        slots.most = 2;
        let give_with = |slots: &Slots, absent| slots.give(some_file(), absent);
        let give = |slots: &Slots| give_with(slots, 1);
        let first = give(&slots);
        assert_eq!(
            give_with(&slots, 0),
            None,
            "the rest is for those that the tier has"
        );
        let second = give(&slots);
        assert!(first.is_some() && second.is_some());
        assert_eq!(give(&slots), None, "it is fetched whole");
        slots.remove(first.expect("a slot"));
        let third = give(&slots).expect("there is room again");
        assert_eq!((third.slot, slots.given()), (2, 2), "no slot is used twice");
        let word = slots.word(first.expect("a slot"), 0).load(Ordering::Relaxed);
        assert_eq!(word, 0, "its memory has been given back");
        let there: Vec<u32> = slots.all().iter().map(|(of, _)| of.slot).collect();
        assert_eq!(there, [1, 2]);
    }

    #[test]
    fn a_file_whose_states_have_no_memory_is_fetched_whole() {
        let name = format!("lakebed-full-{}", std::process::id());
        let memory = SharedMemory::create(&name, None).expect("memory");
        let slots = Slots::new(memory.region());
        // To a process that touches it, the memory behind a file's end is like that of a full file system.
        let shared = File::options().write(true).open(memory.path()).expect("its file");
        let arena = memory.region().layout().arena() as u64;
        shared.set_len(arena + 4096).expect("a shorter file");
        let file = |blocks| slots.give(some_file(), blocks);
        assert_eq!(file(513), None);
        let small = file(512).expect("there is memory for these");
        assert_eq!(file(1), None);
        assert_eq!(slots.blocks(small), 512);
        assert!(slots.claim(small, 511) && !slots.claim(small, 512));
    }
}
