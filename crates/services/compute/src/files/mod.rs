//! What the shim asks about files: which exist, their pages, their removal, and what no WAL carries.
//!
//! The first use of a file that the tier has makes its name [local](locations): the file is then a sparse one whose blocks are fetched on
//! demand, or a whole one, such as a reset unlogged relation. From then on the local file system says whether it exists.
//!
//! Shard 0 is asked *as of the boot position* throughout, and so are pages until some are [taken out](evict) of local files:
//! whatever this compute changed since, it has locally. So the answers never change while it runs, whatever is ingested meanwhile.

mod carried;
mod command_ids;
mod connection;
mod decoding_snapshots;
pub mod evict;
mod fill;
mod free_space;
pub(crate) mod keep;
mod locations;
pub(crate) mod names;
mod neighbours;
pub(crate) mod open;
pub(crate) mod prune_hint;
mod save;
pub mod server;
mod slots;
pub(crate) mod untouched;
mod usage;
mod warm;

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use lakebed_page_client::catalogue::{CatalogueClient, Relation};
use lakebed_page_client::pages::{PageClient, PageError};
use lakebed_shim_abi::region::Region;
use lakebed_types::data_directory::{FileKind, classify};
use lakebed_types::{ForkNumber, PageKey, RelTag, Term};
use tokio::sync::{Mutex as AsyncMutex, Semaphore};

use crate::configuration::libraries::Libraries;
use crate::kept::pool::Pool;
use crate::lifecycle::clean_stop::StartKind;
use crate::lifecycle::data_dir::Owner;
use crate::old_wal::OldWal;
use carried::Carried;
use command_ids::CommandIds;
use decoding_snapshots::DecodingSnapshots;
use locations::Locations;
use names::{init_fork, is_carried, segment_blocks};
use slots::{Pages, Slots};

/// Pages fetched at a time when a file is made whole.
const WHOLE_BATCH: u32 = 256;

/// Why a question is refused.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The local disk.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: String,
        /// What happened.
        source: io::Error,
    },
    /// A page.
    #[error(transparent)]
    Page(#[from] PageError),
    /// Shard 0.
    #[error("cannot look up {0} on shard 0: {1}")]
    Catalogue(String, String),
    /// A segment of old WAL.
    #[error("{0}: {1}")]
    Wal(String, String),
    /// The shim asked for what it should not.
    #[error("{0}")]
    Protocol(String),
}

/// Counters.
#[derive(Debug, Default)]
pub struct FileCounters {
    /// Pages written into local files.
    pub filled: AtomicU64,
    /// Pages fetched ahead of being asked for.
    pub prefetched: AtomicU64,
    /// Files fetched whole.
    pub whole: AtomicU64,
    /// Pages taken out of local files.
    pub evicted: AtomicU64,
}

/// See the module header.
#[derive(Debug)]
pub struct Files {
    pub(crate) command_ids: CommandIds,
    data: PathBuf,
    owner: Owner,
    /// Segments of SLRUs that the basebackup only told of, with their sizes in bytes.
    on_demand: HashMap<String, u64>,
    term: Term,
    slots: Slots,
    locations: Locations,
    requests: server::Requests,
    pages: PageClient,
    catalogue: CatalogueClient,
    carried: Carried,
    snapshots: DecodingSnapshots,
    old_wal: OldWal,
    /// Whether pages may be taken out of files that Postgres makes as well.
    bounded: bool,
    /// A replica stores nothing in the tier, and has only the init forks of unlogged relations.
    replica: bool,
    start: StartKind,
    pub(crate) kept: Pool,
    pub(crate) libraries: Libraries,
    /// Directories of the tier whose files are all published.
    listed: AsyncMutex<HashSet<String>>,
    prefetches: Arc<Semaphore>,
    /// Small files that are about to be fetched because a [neighbour](neighbours) was used.
    chosen: std::sync::Mutex<HashSet<RelTag>>,
    /// Pages fetched since the disk was last seen to have room.
    unmeasured_pages: AtomicU64,
    counters: FileCounters,
}

impl Files {
    /// Serves the files of one data directory, `on_demand` being those that the basebackup only told of, with their sizes
    /// in bytes. Where local files are `bounded`, pages can be [taken out](evict) of them.
    pub fn new(
        (data, on_demand, bounded): (PathBuf, HashMap<String, u64>, bool),
        owner: Owner,
        term: Term,
        region: Region,
        pages: PageClient,
        catalogue: CatalogueClient,
        old_wal: OldWal,
    ) -> Files {
        region.slot_table().track_new_files(bounded);
        Files {
            slots: Slots::new(region, data.clone(), old_wal.version()),
            locations: Locations::new(region, old_wal.version()),
            snapshots: DecodingSnapshots::new(&data),
            command_ids: CommandIds::new(data.with_file_name("command-ids"), pages.read_lsn()),
            data,
            owner,
            on_demand,
            term,
            requests: server::Requests::default(),
            pages,
            catalogue,
            carried: Carried::default(),
            old_wal,
            bounded,
            replica: region.control().replica.load(Ordering::SeqCst),
            start: StartKind::default(),
            kept: Pool::default(),
            libraries: Libraries::new(region),
            listed: AsyncMutex::default(),
            prefetches: Arc::new(Semaphore::new(fill::PREFETCH_PAGES)),
            chosen: Default::default(),
            unmeasured_pages: AtomicU64::new(0),
            counters: FileCounters::default(),
        }
    }

    /// The same, given how the previous compute ended.
    pub(crate) fn after(self, start: StartKind, kept: Pool) -> Files {
        Files { start, kept, ..self }
    }

    /// What was counted.
    pub fn counters(&self) -> &FileCounters {
        &self.counters
    }

    /// What the page client counted.
    pub fn pages(&self) -> &PageClient {
        &self.pages
    }

    /// Where a compute last started without a clean stop before it.
    pub(crate) fn last_crash(&self) -> lakebed_types::Lsn {
        self.start.last_crash
    }

    /// Files with block states.
    pub fn slots_given(&self) -> usize {
        self.slots.table.live() as usize
    }

    /// Round trips for files since the start, for the status page.
    pub(crate) fn requests_json(&self) -> serde_json::Value {
        serde_json::json!({
            "open": self.requests.open.load(Ordering::Relaxed),
            "unlink": self.requests.unlink.load(Ordering::Relaxed),
            "list": self.requests.list.load(Ordering::Relaxed),
            "to_pageserver": self.catalogue.relation_requests(),
        })
    }

    /// For the status page: the files with block states, the slots ever needed, and whether the sidecar has seen all removals.
    pub(crate) fn slots_json(&self) -> serde_json::Value {
        serde_json::json!({
            "now": self.slots.table.live(),
            "most": self.slots.table.taken(),
            "is_current": self.slots.is_reconciled(),
        })
    }

    /// Rises while Postgres writes WAL or pages, or gets responses.
    pub(crate) fn progress(&self) -> u64 {
        let (_, responses) = server::begun_and_ended(self);
        responses + self.slots.region.wal_reserved() + self.slots.table.progress()
    }

    fn io(&self, path: &str) -> impl Fn(io::Error) -> FileError {
        let path = path.to_owned();
        move |source| FileError::Io {
            path: path.clone(),
            source,
        }
    }

    /// The size of a relation file at the boot position, if it existed.
    async fn blocks_in_tier(&self, path: &str) -> Result<Option<u32>, FileError> {
        let FileKind::Relation { rel, segment } = classify(path) else {
            return Ok(None);
        };
        Ok(segment_blocks(self.source(rel).await?.1, segment))
    }

    async fn relations(
        &self,
        path: &str,
        tablespace: u32,
        database: u32,
    ) -> Result<Vec<(RelTag, u32)>, FileError> {
        let relations = self.catalogue.list(tablespace, database).await;
        relations.map_err(|status| FileError::Catalogue(path.to_owned(), status.message().to_owned()))
    }

    async fn relation(&self, rel: RelTag) -> Result<Relation, FileError> {
        let found = self.catalogue.relation(rel).await;
        found.map_err(|status| FileError::Catalogue(rel.to_string(), status.message().to_owned()))
    }

    /// The fork whose pages this one starts with, and its size if it exists.
    async fn source(&self, rel: RelTag) -> Result<(RelTag, Option<u32>), FileError> {
        let found = self.relation(rel).await?;
        Ok(match (found.unlogged, rel.fork) {
            (false, _) => (rel, found.blocks),
            (true, _) if self.replica => (rel, None),
            (true, _) if self.start.is_clean && found.blocks.is_some() => (rel, found.blocks),
            // Postgres starts without recovery, so `ResetUnloggedRelations` (`storage/file/reinit.c`) is done here.
            (true, ForkNumber::Main) => {
                let init = rel.with_fork(ForkNumber::Init);
                (init, self.relation(init).await?.blocks)
            }
            (true, _) => (rel, None),
        })
    }

    /// Pages as Postgres gets them. Every page must come from here, after its block was claimed.
    async fn fetch(&self, keys: &[PageKey]) -> Result<Vec<Bytes>, FileError> {
        let mut pages = self.pages.get(keys).await?;
        for (key, page) in keys.iter().zip(&mut pages) {
            let restored = self.command_ids.restore(*key, page);
            restored.map_err(|error| self.io(&key.to_string())(error))?;
            match *key {
                PageKey::Rel { rel, block } if rel.fork == ForkNumber::Main => prune_hint::clear(block, page),
                PageKey::Rel { rel, block } if rel.fork == ForkNumber::Fsm => {
                    // Boxed, because this future is large and most reads do not need it.
                    *page = Box::pin(self.clipped(rel, block, std::mem::take(page))).await?;
                }
                _ => {}
            }
        }
        Ok(pages)
    }

    /// The same for pages that are about to be written to a file.
    async fn read(&self, keys: &[PageKey]) -> Result<Vec<Bytes>, FileError> {
        let pages = self.fetch(keys).await?;
        self.wait_for_room(pages.len()).await;
        Ok(pages)
    }

    async fn fetch_whole(&self, path: &str, pages: Pages, blocks: u32, file: &File) -> Result<(), FileError> {
        for batch in (0..blocks).step_by(WHOLE_BATCH as usize) {
            let until = blocks.min(batch + WHOLE_BATCH);
            let keys: Vec<PageKey> = (batch..until).map(|block| pages.key(block)).collect();
            fill::write_pages(file, batch, &self.read(&keys).await?).map_err(self.io(path))?;
        }
        self.counters.whole.fetch_add(1, Ordering::Relaxed);
        self.counters
            .filled
            .fetch_add(u64::from(blocks), Ordering::Relaxed);
        Ok(())
    }

    /// Carries what a rename changed to the tier.
    ///
    /// # Errors
    /// See [`FileError`].
    pub async fn renamed(&self, from: &str, to: &str) -> Result<(), FileError> {
        let local = self.data.join(to);
        if local.is_dir() {
            for entry in fs::read_dir(&local).map_err(self.io(to))? {
                let entry = entry.map_err(self.io(to))?;
                let name = entry.file_name().to_string_lossy().into_owned();
                let (old, new) = (format!("{from}/{name}"), format!("{to}/{name}"));
                if is_carried(&new) {
                    let content = fs::read(entry.path()).map_err(self.io(&new))?;
                    self.put(&new, Some(content)).await?;
                }
                if is_carried(&old) {
                    self.put(&old, None).await?;
                }
            }
            return Ok(());
        }
        if is_carried(to) {
            let content = fs::read(&local).map_err(self.io(to))?;
            self.put(to, Some(content)).await?;
        }
        if is_carried(from) {
            self.put(from, None).await?;
        }
        Ok(())
    }

    pub(crate) async fn put(&self, path: &str, content: Option<Vec<u8>>) -> Result<(), FileError> {
        let is_snapshot = decoding_snapshots::lsn_of(path).is_some();
        if self.replica || is_snapshot && content.is_some() {
            return Ok(());
        }
        if !is_snapshot && !path.starts_with("pg_replslot/") {
            return self.store(path, content).await;
        }
        if let Some(state) = &content {
            for snapshot in self
                .snapshots
                .due(&self.data, path, state)
                .map_err(self.io(path))?
            {
                let content = fs::read(self.data.join(&snapshot)).map_err(self.io(&snapshot))?;
                self.store(&snapshot, Some(content)).await?;
                self.snapshots.note_snapshot(snapshot);
            }
        }
        if !is_snapshot {
            self.store(path, content.clone()).await?;
        }
        for snapshot in self.snapshots.obsolete_after(path, content.as_deref()) {
            self.store(&snapshot, None).await?;
        }
        Ok(())
    }

    async fn store(&self, path: &str, content: Option<Vec<u8>>) -> Result<(), FileError> {
        let put = self.catalogue.put_file(self.term, path, content.clone());
        let stored = self.carried.change(path, content.as_deref(), put).await;
        stored.map_err(|status| FileError::Catalogue(path.to_owned(), status.message().to_owned()))
    }
}

#[cfg(test)]
mod tests;
