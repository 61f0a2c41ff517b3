//! What the shim asks about files: which exist, their pages, their removal, and what no WAL carries.
//!
//! Each managed path has a lock of its own. The state of a relation file is in the shared [`table`], where Postgres changes
//! it too. SLRU segments, and relation files that have no room there, have their state under the lock:
//!
//! ```text
//! unknown ──► slotted   a sparse local file, its blocks fetched on demand; with a bounded cache also what Postgres makes
//!        ├──► local     a whole local file: made by Postgres, an SLRU segment, a reset unlogged relation
//!        └──► gone      in the tier at the boot position, removed since; also what never was
//! ```
//!
//! Shard 0 is asked *as of the boot position* throughout, and so are pages until some are [taken out](evict) of local files:
//! whatever this compute changed since, it has locally. So the answers never change while it runs, whatever is ingested meanwhile.

mod carried;
mod command_ids;
mod connection;
pub mod evict;
mod fill;
mod free_space;
pub(crate) mod keep;
pub(crate) mod names;
pub(crate) mod prune_hint;
mod save;
pub mod server;
mod slots;
mod table;
pub(crate) mod untouched;
mod warm;

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use lakebed_page_client::catalogue::{CatalogueClient, Relation};
use lakebed_page_client::pages::{PageClient, PageError};
use lakebed_shim_abi::file_table::{Failure, FileState, SharedFile};
use lakebed_shim_abi::message::Outcome;
use lakebed_shim_abi::path::{self as shim_path, PathKind, WalSegment};
use lakebed_shim_abi::region::{Region, SlotRef};
use lakebed_types::data_directory::{FileKind, RELATION_SEGMENT_BLOCKS, SLRU_SEGMENT_PAGES, classify};
use lakebed_types::{ForkNumber, PAGE_SIZE, PageKey, RelTag, Term};
use tokio::sync::{Mutex as AsyncMutex, Semaphore};

use crate::configuration::libraries::Libraries;
use crate::kept::pool::Pool;
use crate::lifecycle::clean_stop::StartKind;
use crate::lifecycle::data_dir::{Owner, give, make_directories};
use crate::old_wal::OldWal;
use carried::Carried;
use command_ids::CommandIds;
use names::{database_of, init_fork, is_carried, possible_files, segment_blocks};
use slots::{Pages, SlotFile, Slots};
use table::Table;

/// Pages fetched at a time when a file is made whole.
const WHOLE_BATCH: u32 = 256;
/// `FirstNormalObjectId` (`access/transam.h`). Only the catalogs of a new database are created with lower relfilenodes.
const FIRST_NORMAL_OID: u32 = 16384;
/// How often a name is checked while a Postgres process creates or removes its file.
const BUSY_POLL: Duration = Duration::from_millis(1);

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

#[derive(Clone, Copy, Debug)]
enum PathState {
    Unknown,
    Slotted(SlotRef),
    Local,
    Gone,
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
    table: Table,
    requests: server::Requests,
    pages: PageClient,
    catalogue: CatalogueClient,
    carried: Carried,
    old_wal: OldWal,
    /// Whether pages may be taken out of files that Postgres makes as well.
    bounded: bool,
    /// A replica stores nothing in the tier, and has only the init forks of unlogged relations.
    replica: bool,
    start: StartKind,
    pub(crate) kept: Pool,
    pub(crate) libraries: Libraries,
    paths: Mutex<HashMap<String, Arc<AsyncMutex<PathState>>>>,
    listed: AsyncMutex<HashSet<String>>,
    prefetches: Arc<Semaphore>,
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
        Files {
            command_ids: CommandIds::new(data.with_file_name("command-ids"), pages.read_lsn()),
            data,
            owner,
            on_demand,
            term,
            slots: Slots::new(region),
            table: Table::new(region, bounded),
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
            paths: Mutex::default(),
            listed: AsyncMutex::default(),
            prefetches: Arc::new(Semaphore::new(fill::PREFETCH_PAGES)),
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

    /// Files with block states.
    pub fn slots_given(&self) -> usize {
        self.slots.given()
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

    /// Catches up with the files that Postgres has created and removed. Blocks on the disk.
    fn reconcile(&self) {
        self.table.reconcile(&self.slots, &self.data);
    }

    /// The local managed files. The slot is the default one for a file without block states.
    fn existing(&self) -> Vec<(String, SlotRef)> {
        let mut files: Vec<_> = self.table.present().collect();
        for (path, state) in self.paths.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            match state.try_lock().as_deref() {
                Ok(PathState::Slotted(of)) => files.push((path.clone(), *of)),
                Ok(PathState::Local) => files.push((path.clone(), SlotRef::default())),
                // A locked one is being opened or removed.
                Ok(PathState::Unknown | PathState::Gone) | Err(_) => {}
            }
        }
        files
    }

    fn state(&self, path: &str) -> Arc<AsyncMutex<PathState>> {
        let mut paths = self.paths.lock().unwrap_or_else(PoisonError::into_inner);
        let state = paths
            .entry(path.to_owned())
            .or_insert_with(|| Arc::new(AsyncMutex::new(PathState::Unknown)));
        state.clone()
    }

    fn io(&self, path: &str) -> impl Fn(io::Error) -> FileError {
        let path = path.to_owned();
        move |source| FileError::Io {
            path: path.clone(),
            source,
        }
    }

    /// See [`lakebed_shim_abi::message::Question::Open`].
    ///
    /// # Errors
    /// See [`FileError`].
    pub async fn open(&self, path: &str, create: bool) -> Result<(Outcome, SlotRef), FileError> {
        if let PathKind::Wal(segment) = shim_path::classify(path.as_bytes()) {
            // Postgres removes and makes segments by itself, so nothing is remembered of them.
            let there = self.fetch_wal(path, segment).await?;
            let outcome = if there {
                Outcome::Existing
            } else {
                Outcome::Missing
            };
            return Ok((outcome, SlotRef::default()));
        }
        if create {
            self.look_up_new_database(path).await?;
        }
        if let Some(file) = self.table.entry(path) {
            return self.open_shared(path, file, create).await;
        }
        let state = self.state(path);
        let mut state = state.lock().await;
        if matches!(*state, PathState::Unknown) {
            *state = self.look_up(path).await?;
        }
        match *state {
            PathState::Slotted(of) => Ok((Outcome::Existing, of)),
            PathState::Local => Ok((Outcome::Existing, SlotRef::default())),
            PathState::Unknown | PathState::Gone if create => {
                *state = self.create_new(path).await?;
                let of = match *state {
                    PathState::Slotted(of) => of,
                    _ => SlotRef::default(),
                };
                Ok((Outcome::Created, of))
            }
            PathState::Unknown | PathState::Gone => Ok((Outcome::Missing, SlotRef::default())),
        }
    }

    /// At the first file of a new database, one request to shard 0 replaces one for each range of relfilenodes.
    async fn look_up_new_database(&self, path: &str) -> Result<(), FileError> {
        if let FileKind::Relation { rel, .. } = classify(path)
            && rel.relnode < FIRST_NORMAL_OID
            // Replay tries to create every file that it changes.
            && !self.replica
            && self.table.find(path).is_none()
        {
            self.relations(path, rel.spcnode, rel.dbnode).await?;
        }
        Ok(())
    }

    async fn open_shared(
        &self,
        path: &str,
        file: SharedFile,
        create: bool,
    ) -> Result<(Outcome, SlotRef), FileError> {
        loop {
            match file.state() {
                FileState::Present(of) => return Ok((Outcome::Existing, of)),
                FileState::Missing if !create => return Ok((Outcome::Missing, SlotRef::default())),
                FileState::Missing => match self.slots.create(file, || self.create(path)) {
                    Ok((_, of)) => return Ok((Outcome::Created, of)),
                    Err(Failure::System(error)) => return Err(error),
                    Err(_) => tokio::time::sleep(BUSY_POLL).await,
                },
                FileState::Unknown | FileState::Remote(_) => self.resolve(path, file).await?,
            }
        }
    }

    /// Makes an unknown or remote file present or missing.
    async fn resolve(&self, path: &str, file: SharedFile) -> Result<(), FileError> {
        let _lock = self.state(path).lock_owned().await;
        if matches!(file.state(), FileState::Missing | FileState::Present(_)) {
            return Ok(());
        }
        table::publish_gaps(&self.catalogue, self.start.last_crash.is_valid(), path, file).await?;
        let state = match self.look_up(path).await? {
            PathState::Slotted(of) => FileState::Present(of),
            PathState::Local => FileState::Present(SlotRef::default()),
            PathState::Unknown | PathState::Gone => FileState::Missing,
        };
        let is_first = file.resolve(state);
        assert!(
            is_first || state == FileState::Missing,
            "{path} was created although the tier has it"
        );
        Ok(())
    }

    /// Makes an unknown file remote or missing, which needs no local file.
    async fn describe(&self, path: &str, file: SharedFile) -> Result<(), FileError> {
        if file.state() == FileState::Unknown {
            let blocks = self.blocks_in_tier(path).await?;
            // A concurrent `resolve` may find the file after all: the size of a free space map can depend on a page read.
            let _lock = match blocks {
                Some(_) => None,
                None => Some(self.state(path).lock_owned().await),
            };
            file.resolve(blocks.map_or(FileState::Missing, FileState::Remote));
        }
        Ok(())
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

    /// See [`lakebed_shim_abi::message::Answer::NotInTier`].
    async fn not_in_tier(&self, path: &str) -> Result<Option<RangeInclusive<u32>>, FileError> {
        let FileKind::Relation { rel, .. } = classify(path) else {
            return Ok(None);
        };
        let found = self.catalogue.unused_around(rel).await;
        found.map_err(|status| FileError::Catalogue(rel.to_string(), status.message().to_owned()))
    }

    async fn fetch_wal(&self, path: &str, segment: WalSegment) -> Result<bool, FileError> {
        let fetched = self.old_wal.prepare(&self.data.join("pg_wal"), segment).await;
        fetched.map_err(|error| FileError::Wal(path.to_owned(), format!("{error:#}")))
    }

    /// Makes an empty local file. It must get no holes before it has a slot, because a link may lead a reader to it.
    fn create(&self, path: &str) -> Result<File, FileError> {
        let local = self.data.join(path);
        let failed = self.io(path);
        if let Some(directory) = local.parent()
            && !directory.exists()
        {
            make_directories(directory, self.owner).map_err(&failed)?;
        }
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(true);
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = options.open(&local).map_err(&failed)?;
        give(&local, self.owner).map_err(&failed)?;
        Ok(file)
    }

    /// Finds out what a path is at the boot position.
    async fn look_up(&self, path: &str) -> Result<PathState, FileError> {
        let (rel, segment) = match classify(path) {
            FileKind::Relation { rel, segment } => (rel, segment),
            // All of them came with the basebackup, or were named in it.
            FileKind::Slru { .. } => {
                return match self.on_demand.get(path) {
                    // Also when there is a local file: an attempt that failed has left it without its pages.
                    Some(bytes) => self.attach_slru(path, *bytes).await,
                    None if self.data.join(path).exists() => Ok(PathState::Local),
                    None => Ok(PathState::Gone),
                };
            }
            FileKind::Wal | FileKind::Control | FileKind::Transient | FileKind::Carried => {
                return Err(FileError::Protocol(format!("{path} is not a managed file")));
            }
        };
        // Eviction and the clean stop recognise an unlogged relation by its local init fork.
        if self.relation(rel).await?.unlogged {
            self.kept.forget(path);
            Box::pin(self.open(&init_fork(path), false)).await?;
        }
        let (source, blocks) = self.source(rel).await?;
        let Some(blocks) = segment_blocks(blocks, segment) else {
            return Ok(PathState::Gone);
        };
        let first = segment.saturating_mul(RELATION_SEGMENT_BLOCKS);
        let pages = Pages::Relation { rel: source, first };
        if let Some(of) = keep::adopt(self, path, pages, blocks) {
            return Ok(PathState::Slotted(of));
        }
        if source == rel {
            return self.attach(path, pages, blocks).await;
        }
        let file = self.create(path)?;
        self.fetch_whole(path, pages, blocks, &file).await?;
        Ok(PathState::Local)
    }

    async fn relation(&self, rel: RelTag) -> Result<Relation, FileError> {
        let found = self.catalogue.relation(rel).await;
        found.map_err(|status| FileError::Catalogue(rel.to_string(), status.message().to_owned()))
    }

    /// The fork whose pages this one starts with, and its size if it exists.
    async fn source(&self, rel: RelTag) -> Result<(RelTag, Option<u32>), FileError> {
        let found = self.relation(rel).await?;
        Ok(match (found.unlogged, rel.fork) {
            (false, ForkNumber::Fsm) => (rel, self.map_blocks(rel, found.blocks).await?),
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
                    *page = Box::pin(self.corrected(rel, block, std::mem::take(page))).await?;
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

    /// A segment that the basebackup only told of.
    async fn attach_slru(&self, path: &str, bytes: u64) -> Result<PathState, FileError> {
        let blocks = u32::try_from(bytes / PAGE_SIZE as u64).ok();
        let (FileKind::Slru { kind, segment }, Some(blocks)) = (classify(path), blocks) else {
            return Err(FileError::Protocol(format!(
                "{path} cannot be fetched page by page"
            )));
        };
        let first = segment * SLRU_SEGMENT_PAGES;
        self.attach(path, Pages::Slru { kind, first }, blocks).await
    }

    /// A file that Postgres makes.
    async fn create_new(&self, path: &str) -> Result<PathState, FileError> {
        match classify(path) {
            FileKind::Relation { rel, segment } if rel.fork == ForkNumber::Main => {
                let first = segment.saturating_mul(RELATION_SEGMENT_BLOCKS);
                self.attach(path, Pages::Relation { rel, first }, 0).await
            }
            _ => self.create(path).map(|_| PathState::Local),
        }
    }

    async fn attach(&self, path: &str, pages: Pages, blocks: u32) -> Result<PathState, FileError> {
        let file = self.create(path)?;
        if blocks == 0 && !self.bounded {
            return Ok(PathState::Local);
        }
        let copy = file.try_clone().map_err(self.io(path))?;
        let slot_file = SlotFile {
            pages,
            file,
            path: self.data.join(path),
        };
        match self.slots.give(slot_file, blocks) {
            Some(of) => {
                let sized = copy.set_len(u64::from(blocks) * PAGE_SIZE as u64);
                sized
                    .inspect_err(|_| self.slots.remove(of))
                    .map_err(self.io(path))?;
                Ok(PathState::Slotted(of))
            }
            None if blocks == 0 => Ok(PathState::Local),
            None => {
                self.fetch_whole(path, pages, blocks, &copy).await?;
                Ok(PathState::Local)
            }
        }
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

    /// Makes every relation of a database directory, or every segment of an SLRU, appear in the listings of Postgres.
    ///
    /// # Errors
    /// See [`FileError`].
    pub async fn list_dir(&self, path: &str) -> Result<(), FileError> {
        let mut listed = self.listed.lock().await;
        if listed.contains(path) {
            return Ok(());
        }
        let Some((tablespace, database)) = database_of(path) else {
            let directory = format!("{}/", path.trim_end_matches('/'));
            for named in self
                .on_demand
                .keys()
                .filter(|named| named.starts_with(&directory))
            {
                self.open(named, false).await?;
            }
            listed.insert(path.to_owned());
            return Ok(());
        };
        let relations = self.relations(path, tablespace, database).await?;
        let directory = path.trim_end_matches('/');
        if !relations.is_empty() {
            make_directories(&self.data.join(directory), self.owner).map_err(self.io(path))?;
        }
        for (rel, blocks) in relations {
            for name in possible_files(directory, rel, blocks) {
                self.announce(&name).await?;
            }
        }
        listed.insert(path.to_owned());
        Ok(())
    }

    /// Makes a relation file appear in listings, if it exists.
    async fn announce(&self, path: &str) -> Result<(), FileError> {
        match self.table.entry(path) {
            Some(file) => self.describe(path, file).await,
            None => self.open(path, false).await.map(drop),
        }
    }

    async fn unlink_shared(
        &self,
        path: &str,
        file: SharedFile,
        remove: impl Fn() -> Result<bool, FileError>,
    ) -> Result<bool, FileError> {
        loop {
            self.describe(path, file).await?;
            let _lock = self.state(path).lock_owned().await;
            if matches!(file.state(), FileState::Remote(_)) {
                // A failed download may have left a local file.
                remove()?;
                return Ok(file.resolve(FileState::Missing));
            }
            match file.remove(|| remove().map(drop)) {
                Ok(()) => return Ok(true),
                Err(Failure::Missing) => return Ok(false),
                Err(Failure::System(error)) => return Err(error),
                Err(_) => tokio::time::sleep(BUSY_POLL).await,
            }
        }
    }

    /// Removes a managed or carried file; tells whether it existed.
    ///
    /// # Errors
    /// See [`FileError`].
    pub async fn unlink(&self, path: &str) -> Result<bool, FileError> {
        self.kept.forget(path);
        let local = self.data.join(path);
        let remove = || match fs::remove_file(&local) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(self.io(path)(error)),
        };
        if is_carried(path) {
            let existed = remove()?;
            if existed {
                self.put(path, None).await?;
            }
            return Ok(existed);
        }
        if let Some(file) = self.table.entry(path) {
            return self.unlink_shared(path, file, remove).await;
        }
        let state = self.state(path);
        let mut state = state.lock().await;
        if matches!(*state, PathState::Unknown) {
            *state = match classify(path) {
                // Its pages are not wanted any more.
                FileKind::Relation { .. } => match self.blocks_in_tier(path).await? {
                    Some(_) => PathState::Local,
                    None => PathState::Gone,
                },
                _ if local.exists() || self.on_demand.contains_key(path) => PathState::Local,
                _ => PathState::Gone,
            };
        }
        let existed = match *state {
            PathState::Slotted(of) => {
                remove()?;
                self.slots.remove(of);
                true
            }
            PathState::Local => {
                remove()?;
                true
            }
            PathState::Unknown | PathState::Gone => false,
        };
        *state = PathState::Gone;
        Ok(existed)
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
        if self.replica {
            return Ok(());
        }
        let put = self.catalogue.put_file(self.term, path, content.clone());
        let stored = self.carried.change(path, content.as_deref(), put).await;
        stored.map_err(|status| FileError::Catalogue(path.to_owned(), status.message().to_owned()))
    }
}

#[cfg(test)]
mod tests;
