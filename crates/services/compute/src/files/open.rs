//! Opening, listing and removing managed files.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{OpenOptionsExt, fchown};
use std::time::Duration;

use lakebed_shim_abi::message::Outcome;
use lakebed_shim_abi::path::{self as shim_path, PathKind};
use lakebed_shim_abi::region::SlotRef;
use lakebed_shim_abi::slots::Refusal;
use lakebed_shim_abi::stored::Location;
use lakebed_types::PAGE_SIZE;
use lakebed_types::data_directory::{
    FileKind, RELATION_SEGMENT_BLOCKS, SLRU_SEGMENT_PAGES, classify, database_directory,
};

use super::names::{database_of, init_fork, is_carried, possible_files, segment_blocks};
use super::slots::{Pages, SlotFile, inode_of};
use super::{FileError, Files, keep};
use crate::lifecycle::data_dir::make_directories;
use crate::shared_memory;

/// `FirstNormalObjectId` (`access/transam.h`). Only the catalogs of a new database are created with lower relfilenodes.
pub(crate) const FIRST_NORMAL_OID: u32 = 16384;
/// How often a name is checked while a Postgres process creates or removes its file.
const BUSY_POLL: Duration = Duration::from_millis(1);

/// Repeats an operation on a name while another process creates or removes it.
async fn unless_busy<T>(attempt: impl Fn() -> Result<T, Refusal<io::Error>>) -> io::Result<T> {
    loop {
        match attempt() {
            Ok(result) => return Ok(result),
            Err(Refusal::System(error)) => return Err(error),
            Err(_) => tokio::time::sleep(BUSY_POLL).await,
        }
    }
}

fn pages_of(path: &str) -> Result<Pages, FileError> {
    match classify(path) {
        FileKind::Relation { rel, segment } => Ok(Pages::Relation {
            rel,
            first: segment.saturating_mul(RELATION_SEGMENT_BLOCKS),
        }),
        FileKind::Slru { kind, segment } => Ok(Pages::Slru {
            kind,
            first: segment * SLRU_SEGMENT_PAGES,
        }),
        _ => Err(FileError::Protocol(format!("{path} is not a managed file"))),
    }
}

impl Files {
    /// See [`lakebed_shim_abi::message::Question::Open`].
    ///
    /// # Errors
    /// See [`FileError`].
    pub async fn open(&self, path: &str, create: bool) -> Result<(Outcome, SlotRef), FileError> {
        if let PathKind::Wal(segment) = shim_path::classify(path.as_bytes()) {
            // Postgres removes and makes segments by itself, so nothing is remembered of them.
            let fetched = self.old_wal.prepare(&self.data.join("pg_wal"), segment).await;
            return match fetched.map_err(|error| FileError::Wal(path.to_owned(), format!("{error:#}")))? {
                true => Ok((Outcome::Existing, SlotRef::default())),
                false => Ok((Outcome::Missing, SlotRef::default())),
            };
        }
        if create {
            self.look_up_new_database(path).await?;
        }
        let pages = pages_of(path)?;
        if self.locate(path).await? != Location::Local {
            let _lock = self.locations.lock(path).await;
            if self.locate(path).await? != Location::Local {
                let is_stored = self.materialise(path, pages).await?;
                self.locations.make_local(path, is_stored);
            }
        }
        loop {
            let opened = match self.find_local(path, pages).await {
                Err(error) if error.kind() == ErrorKind::NotFound && create => {
                    self.create_local(path).await.map(|of| (Outcome::Created, of))
                }
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    Ok((Outcome::Missing, SlotRef::default()))
                }
                found => found.map(|of| (Outcome::Existing, of)),
            };
            if !opened
                .as_ref()
                .is_err_and(|error| error.kind() == ErrorKind::AlreadyExists)
            {
                return opened.map_err(self.io(path));
            }
        }
    }

    /// The slot of a file whose name is local.
    async fn find_local(&self, path: &str, pages: Pages) -> io::Result<SlotRef> {
        let exists = || fs::symlink_metadata(self.data.join(path));
        match self.locations.id(path) {
            Some(id) => Ok(unless_busy(|| self.slots.table.open(id, exists)).await?.1),
            None => exists().map(|_| {
                self.own_slot(path, pages)
                    .map(|it| it.slot.of())
                    .unwrap_or_default()
            }),
        }
    }

    /// Another spelling of a path, such as another cluster's directory in a tablespace, is an ordinary file.
    fn own_slot(&self, path: &str, pages: Pages) -> Option<SlotFile> {
        self.is_own(path, pages).then(|| self.slots.of_pages(pages))?
    }

    fn is_own(&self, path: &str, pages: Pages) -> bool {
        self.slots.path(pages) == self.data.join(path)
    }

    async fn create_local(&self, path: &str) -> io::Result<SlotRef> {
        let create = || self.create(path, File::options().create_new(true));
        match self.locations.id(path) {
            Some(id) => Ok(
                unless_busy(|| self.slots.table.create(id, create, inode_of, shared_memory::get))
                    .await?
                    .1,
            ),
            None => create().map(|_| SlotRef::default()),
        }
    }

    /// Makes an empty local file. It must get no holes before it has a slot, because a link may lead a reader to it.
    fn create(&self, path: &str, options: &mut fs::OpenOptions) -> io::Result<File> {
        let local = self.data.join(path);
        options.read(true).write(true).mode(0o600);
        let file = match (options.open(&local), local.parent()) {
            (Err(error), Some(directory)) if error.kind() == ErrorKind::NotFound => {
                make_directories(directory, self.owner)?;
                options.open(&local)?
            }
            (opened, _) => opened?,
        };
        if let Some((user, group)) = self.owner {
            fchown(&file, Some(user), Some(group))?;
        }
        Ok(file)
    }

    /// At the first file of a new database, one request to shard 0 replaces one for each range of relfilenodes.
    async fn look_up_new_database(&self, path: &str) -> Result<(), FileError> {
        if let FileKind::Relation { rel, .. } = classify(path)
            && rel.relnode < FIRST_NORMAL_OID
            // Replay tries to create every file that it changes.
            && !self.replica
            && !self.slots.region.stored_files().has_files((rel.spcnode, rel.dbnode))
        {
            self.relations(path, rel.spcnode, rel.dbnode).await?;
        }
        Ok(())
    }

    /// Publishes the file's neighbours too: Postgres probes every fork of a relation, and uses relations that were created together.
    async fn locate(&self, path: &str) -> Result<Location, FileError> {
        if let (Some(id), FileKind::Relation { rel, .. }) = (self.locations.id(path), classify(path))
            && !self.slots.region.stored_files().is_published(id)
        {
            const { assert!(lakebed_page_client::catalogue::NEIGHBOURS == lakebed_shim_abi::stored::GROUP) };
            let forks = self.catalogue.neighbours(rel).await;
            let forks =
                forks.map_err(|status| FileError::Catalogue(rel.to_string(), status.message().to_owned()))?;
            self.locations.publish(id, &forks);
        }
        Ok(self.locations.of(path))
    }

    /// Makes the local file of a name that is not local. Returns false if the tier lacks it.
    async fn materialise(&self, path: &str, pages: Pages) -> Result<bool, FileError> {
        let (source, blocks) = match pages {
            _ if !self.is_own(path, pages) => return Ok(false),
            // All others came with the base backup.
            Pages::Slru { .. } => (
                pages,
                self.on_demand
                    .get(path)
                    .map(|bytes| (bytes / PAGE_SIZE as u64) as u32),
            ),
            Pages::Relation { rel, first } => {
                // Eviction and the clean stop recognise an unlogged relation by its local init fork.
                if self.relation(rel).await?.unlogged {
                    self.kept.forget(path);
                    Box::pin(self.open(&init_fork(path), false)).await?;
                }
                let (rel, blocks) = self.source(rel).await?;
                (
                    Pages::Relation { rel, first },
                    segment_blocks(blocks, first / RELATION_SEGMENT_BLOCKS),
                )
            }
        };
        let Some(blocks) = blocks else { return Ok(false) };
        self.locations.begin(path);
        if keep::adopt(self, path, pages, blocks) {
            return Ok(true);
        }
        // An attempt that failed may have left it without its pages.
        let file = self
            .create(path, File::options().create(true).truncate(true))
            .map_err(self.io(path))?;
        let absent = if source == pages { blocks } else { 0 };
        let copy = file.try_clone().map_err(self.io(path))?;
        let tracked = (absent > 0 || self.bounded)
            .then(|| self.slots.give(pages, copy, absent))
            .flatten();
        let filled = match &tracked {
            Some(_) if source == pages => file
                .set_len(u64::from(blocks) * PAGE_SIZE as u64)
                .map_err(self.io(path)),
            _ => self.fetch_whole(path, source, blocks, &file).await,
        };
        match tracked {
            Some(file) if filled.is_err() => file.slot.remove(),
            Some(file) => file.slot.touch(),
            None => {}
        }
        filled.map(|()| true)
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
        let directory = path.trim_end_matches('/');
        match database_of(path) {
            Some((tablespace, database)) => {
                let relations = self.relations(path, tablespace, database).await?;
                if relations.is_empty() {
                    return Ok(());
                }
                make_directories(&self.data.join(directory), self.owner).map_err(self.io(path))?;
                for (rel, blocks) in relations {
                    for name in possible_files(directory, rel, blocks) {
                        self.announce(&name).await?;
                    }
                }
            }
            None => {
                let prefix = format!("{directory}/");
                for named in self.on_demand.keys().filter(|named| named.starts_with(&prefix)) {
                    self.open(named, false).await?;
                }
            }
        }
        listed.insert(path.to_owned());
        Ok(())
    }

    /// Makes a relation file appear in listings, if it exists. With an entry, that needs no local file.
    async fn announce(&self, path: &str) -> Result<(), FileError> {
        if self.locate(path).await? == Location::Unknown
            && !self
                .blocks_in_tier(path)
                .await?
                .is_some_and(|blocks| self.locations.make_remote(path, blocks))
        {
            self.open(path, false).await?;
        }
        Ok(())
    }

    /// Removes a managed or carried file; tells whether it existed.
    ///
    /// # Errors
    /// See [`FileError`].
    pub async fn unlink(&self, path: &str) -> Result<bool, FileError> {
        self.kept.forget(path);
        let remove = || fs::remove_file(self.data.join(path));
        let existed = |result: io::Result<()>| match result {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            result => result.map(|()| true).map_err(self.io(path)),
        };
        if is_carried(path) {
            let existed = existed(remove())?;
            if existed {
                self.put(path, None).await?;
            }
            return Ok(existed);
        }
        let (pages, _lock) = (pages_of(path)?, self.locations.lock(path).await);
        let mut is_stored = false;
        if self.locate(path).await? != Location::Local && self.is_own(path, pages) {
            is_stored = self.on_demand.contains_key(path) || self.blocks_in_tier(path).await?.is_some();
        }
        // A failed download may have left a local file too.
        let was_local = existed(match self.locations.id(path) {
            Some(id) => unless_busy(|| self.slots.table.remove(id, remove)).await,
            None => remove().map(|()| self.own_slot(path, pages).iter().for_each(|it| it.slot.remove())),
        })?;
        self.locations.make_local(path, is_stored);
        Ok(is_stored || was_local)
    }

    /// The local relation files that Postgres sees, with their block states if they have any. Blocks on the disk.
    pub(super) fn existing(&self) -> io::Result<Vec<(String, Option<SlotFile>)>> {
        // A database or tablespace may be dropped meanwhile.
        let names = |directory: &str| match fs::read_dir(self.data.join(directory)) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                Ok(Vec::new())
            }
            entries => entries?
                .map(|entry| Ok(format!("{directory}/{}", entry?.file_name().display())))
                .collect::<io::Result<_>>(),
        };
        let version = self.old_wal.version();
        let mut directories = names("base")?;
        directories.push(database_directory(version, 1664, 0));
        for tablespace in names("pg_tblspc")? {
            directories.extend(names(&format!(
                "{tablespace}/{}",
                version.tablespace_directory()
            ))?);
        }
        let mut files = Vec::new();
        for directory in directories.iter().filter(|it| database_of(it).is_some()) {
            for path in names(directory)?
                .into_iter()
                .filter(|path| self.locations.is_complete(path))
            {
                if let (Some(_), Ok(pages)) = (self.locations.id(&path), pages_of(&path)) {
                    files.push((path, self.slots.of_pages(pages)));
                }
            }
        }
        Ok(files)
    }
}
