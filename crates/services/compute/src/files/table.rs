//! The sidecar's side of the [file table](lakebed_shim_abi::file_table): it adds directories, and catches up with the files
//! that Postgres has created and removed.

use std::fs::File;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, PoisonError};

use lakebed_page_client::catalogue::CatalogueClient;
use lakebed_shim_abi::file_table::{Directory, Failure, SharedFile};
use lakebed_shim_abi::region::{Region, SlotRef};
use lakebed_types::ForkNumber;
use lakebed_types::data_directory::{FileKind, RELATION_SEGMENT_BLOCKS, classify, is_inside};
use rustix::fs::{Mode, OFlags};

use super::FileError;
use super::slots::{Pages, SlotFile, Slots};

#[derive(Debug)]
pub(super) struct Table {
    region: Region,
    /// Whether the cache has a limit. Only then do new files need slots.
    bounded: bool,
    adding: Mutex<()>,
    seen: Mutex<Seen>,
}

/// The table as of the last reconciliation.
#[derive(Debug, Default)]
struct Seen {
    changes: u64,
    slots_taken: u32,
    /// Slots that were taken and not yet released.
    in_use: Vec<u32>,
}

impl Table {
    pub(super) fn new(region: Region, bounded: bool) -> Table {
        region.files().tracks_new_files.store(bounded, Ordering::SeqCst);
        Table {
            region,
            bounded,
            adding: Mutex::default(),
            seen: Mutex::default(),
        }
    }

    /// A relation file, if its directory is in the table.
    pub(super) fn find(&self, path: &str) -> Option<SharedFile> {
        SharedFile::find(self.region, path.as_bytes())
    }

    /// Gives a relation file an entry. None for other files and if there is no room; a path always gets the same result.
    pub(super) fn entry(&self, path: &str) -> Option<SharedFile> {
        let add = || {
            let is_relation = matches!(classify(path), FileKind::Relation { .. });
            let (directory, name) = path.rsplit_once('/').filter(|_| is_relation)?;
            let _adding = self.adding.lock().unwrap_or_else(PoisonError::into_inner);
            Directory::add(self.region, directory.as_bytes())?.file(name.as_bytes())
        };
        self.find(path).or_else(add).filter(SharedFile::reserve)
    }

    /// The local files that have an entry.
    pub(super) fn present(&self) -> impl Iterator<Item = (String, SlotRef)> {
        let files = SharedFile::all_present(&self.region).map(|(file, of)| (file.path(), of));
        files.filter(|(path, _)| is_inside(path))
    }

    /// Never blocks.
    pub(super) fn is_reconciled(&self) -> bool {
        let changes = self.region.files().changes.load(Ordering::SeqCst);
        self.seen.try_lock().is_ok_and(|seen| seen.changes == changes)
    }

    /// Releases the slots of removed files, and opens new files so that their pages can be evicted. Blocks on the disk.
    pub(super) fn reconcile(&self, slots: &Slots, data: &Path) {
        let table = self.region.files();
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let changes = table.changes.load(Ordering::SeqCst);
        if changes == seen.changes {
            return;
        }
        let taken = seen.slots_taken..table.slots_taken().min(self.region.slots());
        seen.slots_taken = taken.end;
        seen.in_use.extend(taken);
        let is_removed = |slot: &mut u32| {
            self.region.is_current(SlotRef {
                slot: *slot,
                generation: SlotRef::REMOVED,
            })
        };
        for slot in seen.in_use.extract_if(.., is_removed) {
            slots.remove(SlotRef::live(slot));
        }
        let mut is_complete = true;
        for (file, of) in SharedFile::all_present(&self.region) {
            if of != SlotRef::default() && slots.get(of).is_none() && slots.has_room_for_new_file() {
                is_complete &= adopt(&file, slots, data);
            }
        }
        table
            .tracks_new_files
            .store(self.bounded && slots.has_room_for_new_file(), Ordering::SeqCst);
        if is_complete {
            seen.changes = changes;
        }
    }
}

/// Publishes which files near this one the tier lacks: Postgres probes every fork of a relation, and numbers new ones in order.
pub(super) async fn publish_gaps(
    catalogue: &CatalogueClient,
    has_crashed: bool,
    path: &str,
    file: SharedFile,
) -> Result<(), FileError> {
    let FileKind::Relation { rel, .. } = classify(path) else {
        return Ok(());
    };
    let failed = |status: tonic::Status| FileError::Catalogue(rel.to_string(), status.message().to_owned());
    if let Some(range) = catalogue.unused_around(rel).await.map_err(failed)? {
        file.publish_unused(&range);
        return Ok(());
    }
    let (mut lacking, mut longest) = ([false; 4], 0);
    for fork in [
        ForkNumber::Main,
        ForkNumber::Fsm,
        ForkNumber::Vm,
        ForkNumber::Init,
    ] {
        let found = catalogue.relation(rel.with_fork(fork)).await.map_err(failed)?;
        // `Files::source` may derive these from another fork, which is at least as many segments long.
        let may_be_derived = found.unlogged || (fork == ForkNumber::Fsm && has_crashed);
        lacking[fork as usize] = found.blocks.is_none() && !may_be_derived;
        longest = longest.max(found.blocks.unwrap_or(0));
    }
    file.publish_lacking(lacking, longest <= RELATION_SEGMENT_BLOCKS);
    Ok(())
}

/// False if it must be tried again.
fn adopt(file: &SharedFile, slots: &Slots, data: &Path) -> bool {
    let path = file.path();
    let (FileKind::Relation { rel, segment }, true) = (classify(&path), is_inside(&path)) else {
        return true;
    };
    let (path, first) = (data.join(path), segment.saturating_mul(RELATION_SEGMENT_BLOCKS));
    let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    match file.open(|| rustix::fs::open(&path, flags, Mode::empty()).map(File::from)) {
        Ok((file, of)) if of != SlotRef::default() => {
            let pages = Pages::Relation { rel, first };
            slots.adopt(of, SlotFile { pages, file, path });
            true
        }
        Err(Failure::System(error)) => {
            tracing::debug!(%error, path = %path.display(), "cannot open a new relation file");
            false
        }
        Ok(_) | Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::shared_memory::{self, SharedMemory};

    #[test]
    fn new_files_are_adopted_within_the_limit_and_removed_ones_are_released() {
        let home = tempfile::tempdir().unwrap();
        fs::create_dir(home.path().join("global")).unwrap();
        let memory = SharedMemory::create(&format!("lakebed-table-{}", std::process::id()), None).unwrap();
        let region = memory.region();
        let (table, mut slots) = (Table::new(region, true), Slots::new(region));
        slots.most = 2;
        let create = |path| {
            let file = table.entry(path).unwrap();
            file.publish_unused(&(1..=9));
            file.create(|| File::create(home.path().join(path))).unwrap()
        };
        let remove = |path| {
            table
                .entry(path)
                .unwrap()
                .remove(|| fs::remove_file(home.path().join(path)))
                .unwrap()
        };

        let (_old, first) = create("global/1");
        region.extend(first.slot, 1, shared_memory::get);
        slots.word(first, 0).store(4, Ordering::SeqCst);
        remove("global/1");
        let (new, second) = create("global/1");
        table.reconcile(&slots, home.path());
        assert_eq!(
            slots.word(first, 0).load(Ordering::SeqCst),
            0,
            "freed, though never adopted"
        );
        let inode = |file: &File| file.metadata().unwrap().ino();
        assert_eq!(inode(&slots.get(second).unwrap().file), inode(&new));
        assert_eq!(create("global/2").1, SlotRef::default(), "at the limit");

        remove("global/1");
        table.reconcile(&slots, home.path());
        assert_eq!(slots.given(), 0);
        assert_ne!(create("global/3").1, SlotRef::default());
    }
}
