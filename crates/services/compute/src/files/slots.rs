//! The sidecar's side of the [slots](lakebed_shim_abi::slots): it gives them to the tier's files, and opens their files.
//!
//! A slot knows its file's name and inode, so the sidecar keeps only a few files open. When there is no slot or no shared memory,
//! a file is fetched whole and needs none.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lakebed_shim_abi::FileId;
use lakebed_shim_abi::region::{Region, SlotRef};
use lakebed_shim_abi::slots::{Inode, Slot, SlotTable};
use lakebed_shim_abi::word::{State, Word, futex};
use lakebed_types::data_directory::{RELATION_SEGMENT_BLOCKS, SLRU_SEGMENT_PAGES, slru_file};
use lakebed_types::{ForkNumber, PageKey, PgVersion, RelTag, SlruKind};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Resource, getrlimit};

use super::names::relation_path;
use super::usage::Usage;
use crate::shared_memory;

/// The most files that stay open, and at most a quarter of the process's limit.
const MAX_OPEN: u64 = 1024;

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
    /// The name under which a slot has them. An SLRU has tablespace 0.
    fn id(self) -> Option<FileId> {
        match self {
            Pages::Relation { rel, first } => file_id(rel, first / RELATION_SEGMENT_BLOCKS),
            Pages::Slru { kind, first } => {
                let database = SlruKind::ALL.iter().position(|it| *it == kind)? as u32;
                FileId::new((0, database), (first / SLRU_SEGMENT_PAGES).try_into().ok()?, 0, 0)
            }
        }
    }

    /// The inverse of [`Pages::id`].
    fn of(id: FileId) -> Option<Pages> {
        let (relnode, fork, segment) = id.numbers();
        if id.tablespace == 0 {
            let kind = *SlruKind::ALL.get(id.database as usize)?;
            let first = u64::from(relnode) * SLRU_SEGMENT_PAGES;
            return Some(Pages::Slru { kind, first });
        }
        let rel = RelTag {
            spcnode: id.tablespace,
            dbnode: id.database,
            relnode,
            fork: ForkNumber::from_number(fork)?,
        };
        let first = segment.checked_mul(RELATION_SEGMENT_BLOCKS)?;
        Some(Pages::Relation { rel, first })
    }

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

pub(super) fn file_id(rel: RelTag, segment: u32) -> Option<FileId> {
    FileId::new((rel.spcnode, rel.dbnode), rel.relnode, rel.fork as u8, segment)
}

pub(super) fn inode_of(file: &File) -> Option<Inode> {
    let status = file.metadata().ok()?;
    Some(Inode::new(status.dev(), status.ino()))
}

/// A file with block states. Its slot is not reused while this exists.
#[derive(Clone, Debug)]
pub struct SlotFile {
    /// Its states.
    pub slot: Slot,
    /// Its pages.
    pub pages: Pages,
}

impl SlotFile {
    fn new(slot: Slot) -> Option<SlotFile> {
        let pages = Pages::of(slot.file())?;
        Some(SlotFile { slot, pages })
    }

    pub(super) fn is_free_space_map(&self) -> bool {
        matches!(self.pages, Pages::Relation { rel, .. } if rel.fork == ForkNumber::Fsm)
    }

    /// The state of a block that has one.
    pub fn word(&self, block: u32) -> Word {
        Word::from_bits(self.slot.word(block).load(Ordering::Acquire))
    }

    /// Takes an absent block for filling. False if another process has it, or it is present.
    pub fn claim(&self, block: u32, pid: u32) -> bool {
        if block >= self.slot.blocks() {
            return false;
        }
        let word = self.word(block);
        let busy = word.next(State::Busy, pid);
        word.state() == State::Absent
            && self
                .slot
                .word(block)
                .compare_exchange(word.bits(), busy.bits(), Ordering::AcqRel, Ordering::Relaxed)
                .is_ok()
    }

    /// Ends a claim. A fill is no write: what the tier has can be evicted at any time, so the epoch is 0.
    pub fn release(&self, block: u32, filled: bool) {
        let place = self.slot.word(block);
        let state = if filled { State::Present } else { State::Absent };
        let held = place.swap(
            self.word(block).next(state, 0).with_unread(true).bits(),
            Ordering::Release,
        );
        shared_memory::wake(Word::from_bits(held).is_unread().then(|| futex(place)));
    }
}

/// The files that were used last, by slot and generation. When the newer half is full, the older one is closed.
type OpenFiles = [HashMap<(u32, u32), Arc<File>>; 2];

/// All slots.
#[derive(Debug)]
pub struct Slots {
    pub(super) region: Region,
    pub(super) table: SlotTable,
    data: PathBuf,
    version: PgVersion,
    open: Mutex<OpenFiles>,
    pub(super) max_open: usize,
    pub(super) usage: Mutex<Usage>,
    /// Of all files as they were last measured, and of those that the tier has added since.
    pub(super) blocks: AtomicU64,
    has_warned: AtomicBool,
    /// This process, as the holder of blocks.
    pub(super) pid: u32,
}

impl Slots {
    /// For the files of a data directory.
    pub fn new(region: Region, data: PathBuf, version: PgVersion) -> Slots {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Slots {
            region,
            table: region.slot_table(),
            data,
            version,
            open: Mutex::default(),
            max_open: MAX_OPEN.min(limit / 4) as usize,
            usage: Mutex::default(),
            blocks: AtomicU64::new(0),
            has_warned: AtomicBool::new(false),
            pid: std::process::id(),
        }
    }

    /// Gives a slot to a file that Postgres cannot open yet. Its first `absent` blocks are only in the tier.
    pub fn give(&self, pages: Pages, file: File, absent: u32) -> Option<SlotFile> {
        let Some(slot) = self
            .table
            .give(pages.id()?, inode_of(&file)?, absent, shared_memory::get)
        else {
            self.warn_of_untracked();
            return None;
        };
        self.keep_open(slot.of(), Arc::new(file));
        self.blocks.fetch_add(absent.into(), Ordering::Relaxed);
        Some(SlotFile { slot, pages })
    }

    pub(super) fn warn_of_untracked(&self) {
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                files = self.table.live(),
                "the file state table or /dev/shm is full: further files are downloaded in full and never evicted"
            );
        }
    }

    /// The file of a message, unless it was removed.
    pub fn get(&self, of: SlotRef) -> Option<SlotFile> {
        SlotFile::new(self.table.get(of)?)
    }

    /// The file of a slot, if it has one.
    pub fn at(&self, slot: u32) -> Option<SlotFile> {
        SlotFile::new(self.table.at(slot)?)
    }

    /// The file that has these pages now.
    pub fn of_pages(&self, pages: Pages) -> Option<SlotFile> {
        SlotFile::new(self.table.of_name(pages.id()?)?)
    }

    /// Where the local file is.
    pub fn path(&self, pages: Pages) -> PathBuf {
        self.data.join(match pages {
            Pages::Relation { rel, first } => {
                relation_path(self.version, rel, first / RELATION_SEGMENT_BLOCKS)
            }
            Pages::Slru { kind, first } => slru_file(self.version, kind, first / SLRU_SEGMENT_PAGES),
        })
    }

    fn open_files(&self) -> MutexGuard<'_, OpenFiles> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The local file of a slot. Fails with `NotFound` if it was removed.
    pub fn open(&self, file: &SlotFile) -> io::Result<Arc<File>> {
        let of = file.slot.of();
        let key = (of.slot, of.generation);
        let older = match &mut *self.open_files() {
            [newer, _] if newer.contains_key(&key) => return Ok(newer[&key].clone()),
            [_, older] => older.remove(&key),
        };
        let opened = match older {
            Some(opened) => opened,
            None => {
                let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
                let opened = File::from(rustix::fs::open(self.path(file.pages), flags, Mode::empty())?);
                // A file that has the name and the inode number of a removed one is created after the slot is removed.
                if inode_of(&opened) != Some(file.slot.inode()) || !file.slot.is_live() {
                    return Err(io::ErrorKind::NotFound.into());
                }
                Arc::new(opened)
            }
        };
        self.keep_open(of, opened.clone());
        Ok(opened)
    }

    fn keep_open(&self, of: SlotRef, file: Arc<File>) {
        let mut open = self.open_files();
        let closed = (open[0].len() >= self.max_open / 2).then(|| {
            open.swap(0, 1);
            std::mem::take(&mut open[0])
        });
        open[0].insert((of.slot, of.generation), file);
        // Closing the last descriptor of a removed file frees its blocks, which must not delay other users of the lock.
        drop((open, closed));
    }

    /// Closes the files that were removed, which frees their disk space.
    pub(super) fn close_removed(&self) {
        let is_removed = |&(slot, generation): &(u32, u32), _: &mut Arc<File>| {
            self.table.get(SlotRef { slot, generation }).is_none()
        };
        let closed: Vec<_> = self
            .open_files()
            .iter_mut()
            .flat_map(|half| half.extract_if(is_removed))
            .collect();
        drop(closed);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::shared_memory::SharedMemory;

    /// Slots for the files of a temporary data directory.
    pub struct Fixture {
        pub home: tempfile::TempDir,
        pub memory: SharedMemory,
        pub slots: Slots,
    }

    impl Fixture {
        pub fn new(slots: u32) -> Fixture {
            let home = tempfile::tempdir().unwrap();
            std::fs::create_dir_all(home.path().join("base/5")).unwrap();
            let name = format!("lakebed{}", home.path().file_name().unwrap().display());
            let memory = SharedMemory::with_slots(&name, None, slots).unwrap();
            let slots = Slots::new(memory.region(), home.path().to_owned(), PgVersion::V15);
            Fixture { home, memory, slots }
        }

        /// A relation of the tier with this many blocks.
        pub fn give(&self, relnode: u32, absent: u32) -> Option<(SlotFile, File)> {
            let pages = Pages::of(FileId::new((1663, 5), relnode, 0, 0)?)?;
            let file = File::create_new(self.slots.path(pages)).unwrap();
            file.set_len(u64::from(absent) * 8192).unwrap();
            Some((self.slots.give(pages, file.try_clone().unwrap(), absent)?, file))
        }

        pub fn remove(&self, file: &SlotFile) {
            let unlink = || std::fs::remove_file(self.slots.path(file.pages));
            self.slots.table.remove(file.slot.file(), unlink).unwrap();
        }
    }

    #[test]
    fn a_few_slots_and_descriptors_serve_any_number_of_files() {
        let mut fixture = Fixture::new(8);
        fixture.slots.max_open = 2;
        let slots = &fixture.slots;
        let lasting = [1, 2, 3, 4, 5].map(|relnode| fixture.give(relnode, 1).unwrap().0);
        let (frozen, _) = fixture.give(6, 600).unwrap();
        fixture.remove(&frozen);
        for round in 0..100 {
            let (new, _) = fixture.give(6, 600).expect("a slot");
            assert_ne!(new.slot.of().slot, frozen.slot.of().slot);
            assert!(new.claim(599, 1), "it has the word of an earlier file");
            let file = &lasting[round % 5];
            slots.open(file).unwrap().write_all_at(&[round as u8], 0).unwrap();
            assert_eq!(std::fs::read(slots.path(file.pages)).unwrap()[0], round as u8);
            assert!(slots.open_files().iter().map(HashMap::len).sum::<usize>() <= 2);
            slots.reconcile();
            assert_eq!(slots.open(&frozen).unwrap_err().kind(), io::ErrorKind::NotFound);
            fixture.remove(&new);
        }
        assert_eq!(slots.table.live(), 5);
        assert_eq!(slots.reconcile().stay, 0);
    }

    #[test]
    fn a_file_whose_states_have_no_memory_gets_no_slot() {
        let fixture = Fixture::new(8);
        // To a process that touches it, the memory after a file's end is like that of a full file system.
        let shared = File::options().write(true).open(fixture.memory.path()).unwrap();
        shared
            .set_len(fixture.memory.region().layout().arena() as u64 + 4096)
            .unwrap();
        let (first, _) = fixture.give(1, 512).unwrap();
        assert!(first.claim(511, 1) && !first.claim(512, 1));
        assert!(fixture.give(2, 27).is_none());
        assert!(fixture.give(3, 26).is_some());
    }
}
