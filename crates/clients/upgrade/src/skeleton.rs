//! Writes the old data directory: the base backup, the catalogs and sequences, and placeholders for everything else.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::{StreamExt, TryStreamExt};
use lakebed_control_client::branch::{Branch, Placement};
use lakebed_page_client::catalogue::CatalogueClient;
use lakebed_page_client::history_lease::{HistoryLease, LeaseHolder};
use lakebed_page_client::pages::PageClient;
use lakebed_types::data_directory::{
    DEFAULT_TABLESPACE, FileKind, GLOBAL_TABLESPACE, RELATION_SEGMENT_BLOCKS, SLRU_SEGMENT_PAGES, classify,
    database_directory, is_inside, tablespace_of,
};
use lakebed_types::{ForkNumber, Lsn, PAGE_SIZE, PageKey, PgVersion, RelTag, Term};
use lakebed_wal::clean_stop::MARKER_FILE;
use tokio_util::sync::CancellationToken;

use crate::Workspace;
use crate::catalogs::{PG_CLASS, mapped_files, needed_files};
use crate::placeholders::{Placeholders, segment_path, segments};

/// The clients retry for ever, and the branch may be stopped meanwhile.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
const BATCH_PAGES: usize = 256;
const CONCURRENT_FILES: usize = 16;

pub(crate) struct Skeleton {
    /// All that the branch has.
    pub forks: BTreeSet<RelTag>,
    pub placeholders: Placeholders,
    /// The branch has unlogged relations, and was not stopped cleanly at this LSN.
    pub has_reset_unlogged: bool,
}

struct Source {
    catalogue: CatalogueClient,
    pages: PageClient,
    version: PgVersion,
    data: PathBuf,
}

impl LeaseHolder for Source {
    fn pg_port(&self) -> u16 {
        0
    }
}

async fn in_time<T, E: Into<anyhow::Error>>(
    request: impl Future<Output = Result<T, E>>,
) -> anyhow::Result<T> {
    let response = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    let response = response.context("a pageserver does not respond; check `lakebed status`")?;
    response.map_err(Into::into)
}

impl Skeleton {
    /// `last_record` is the start of the record that ends at `lsn`.
    pub async fn write(
        workspace: &Workspace,
        branch: &Branch,
        lsn: Lsn,
        last_record: Lsn,
    ) -> anyhow::Result<Skeleton> {
        let (_shards, shards) = tokio::sync::watch::channel(branch.shards.clone());
        let (placement, stop) = (
            Placement {
                shards,
                stale: Default::default(),
            },
            CancellationToken::new(),
        );
        let _stop = stop.clone().drop_guard();
        let source = Source {
            catalogue: CatalogueClient::new(branch, lsn, &placement),
            pages: PageClient::start(branch, lsn, &placement, &stop).context("the branch has no shards")?,
            version: branch.version,
            data: workspace.old_data(),
        };
        let _lease = HistoryLease::take(branch, (Term(0), lsn), &source, &placement, &stop).await?;
        let places = source.base_backup(workspace, last_record).await?;
        let mut forks = BTreeMap::new();
        for &(tablespace, database) in &places {
            forks.extend(in_time(source.catalogue.list(tablespace, database)).await?);
        }
        let needed = source.needed(&places, &forks).await?;
        let is_clean = fs::remove_file(source.data.join(MARKER_FILE)).is_ok();
        let (mut copies, mut shared, mut has_reset_unlogged) = (Vec::new(), BTreeMap::new(), false);
        for (&rel, &blocks) in &forks {
            let (main, init) = (rel.with_fork(ForkNumber::Main), rel.with_fork(ForkNumber::Init));
            let is_reset = forks.contains_key(&init) && !(is_clean && forks.contains_key(&main));
            if rel == init {
                // The server starts without recovery, which would do this.
                copies.extend([(init, init)].into_iter().chain(is_reset.then_some((init, main))));
                has_reset_unlogged |= !is_clean;
            } else if !is_reset {
                if rel.dbnode != 0 && !needed.contains(&(rel.dbnode, rel.relnode)) {
                    shared.insert(rel, blocks);
                } else if rel.fork != ForkNumber::Fsm {
                    // A stored free space map can point past the end of its table.
                    copies.push((rel, rel));
                }
            }
        }
        let copies = futures::stream::iter(copies).map(|(from, to)| source.copy(from, to, forks[&from]));
        copies
            .buffer_unordered(CONCURRENT_FILES)
            .try_collect::<()>()
            .await?;
        Ok(Skeleton {
            forks: forks.into_keys().collect(),
            placeholders: Placeholders::create(&source.data, source.version, shared)?,
            has_reset_unlogged,
        })
    }
}

/// The tablespace and database whose directory this is.
fn place_of(directory: &str) -> Option<(u32, u32)> {
    match directory.split('/').collect::<Vec<_>>()[..] {
        ["global"] => Some((GLOBAL_TABLESPACE, 0)),
        ["base", database] => Some((DEFAULT_TABLESPACE, database.parse().ok()?)),
        ["pg_tblspc", tablespace, _, database] => tablespace.parse().ok().zip(database.parse().ok()),
        _ => None,
    }
}

impl Source {
    /// Returns the tablespace and database of each directory with relations.
    async fn base_backup(
        &self,
        workspace: &Workspace,
        last_record: Lsn,
    ) -> anyhow::Result<BTreeSet<(u32, u32)>> {
        let mut chunks = in_time(self.catalogue.basebackup(Term(0), last_record)).await?;
        let mut places = BTreeSet::new();
        while let Some(chunk) = in_time(chunks.message()).await? {
            let relative = chunk.path.trim_end_matches('/');
            ensure!(
                is_inside(relative),
                "the base backup has the invalid path `{relative}`"
            );
            let path = self.data.join(relative);
            let failed = || format!("creating `{relative}` of the data directory");
            if let Some(oid) = tablespace_of(relative) {
                // In-place tablespaces too, which pg_upgrade does not support.
                let location = workspace.tablespaces().join(oid.to_string());
                fs::create_dir_all(&location)?;
                symlink(location, path)?;
            } else if chunk.path.ends_with('/') {
                // After a crash the tier may have a file and a directory of one name. A compute also gets the directory.
                if path.is_file() {
                    fs::remove_file(&path).with_context(failed)?;
                }
                fs::create_dir_all(path).with_context(failed)?;
                places.extend(place_of(relative));
            } else if chunk.on_demand {
                let FileKind::Slru { kind, segment } = classify(relative) else {
                    bail!("the base backup lacks the content of {relative}");
                };
                let first = segment * SLRU_SEGMENT_PAGES;
                let pages = first..first + chunk.file_bytes / PAGE_SIZE as u64;
                self.download(relative, pages.map(|page| PageKey::Slru { kind, page }))
                    .await?;
            } else {
                let file = File::options()
                    .write(true)
                    .create(true)
                    .truncate(false)
                    .open(path)
                    .with_context(failed)?;
                file.write_all_at(&chunk.data, chunk.offset)?;
                if chunk.last && chunk.file_bytes > 0 {
                    file.set_len(chunk.file_bytes)?;
                }
            }
        }
        Ok(places)
    }

    /// The database and file number of each catalog and sequence.
    async fn needed(
        &self,
        places: &BTreeSet<(u32, u32)>,
        forks: &BTreeMap<RelTag, u32>,
    ) -> anyhow::Result<BTreeSet<(u32, u32)>> {
        let mut needed = BTreeSet::new();
        for &(spcnode, dbnode) in places {
            let directory = database_directory(self.version, spcnode, dbnode);
            let map = self.data.join(&directory).join("pg_filenode.map");
            // Only a database's default tablespace has one.
            if dbnode == 0 || !map.try_exists()? {
                continue;
            }
            let corrupt = || format!("the catalog in {directory} is corrupt");
            let mapped = mapped_files(&fs::read(map)?).with_context(corrupt)?;
            let relnode = *mapped.get(&PG_CLASS).with_context(corrupt)?;
            let rel = RelTag {
                spcnode,
                dbnode,
                relnode,
                fork: ForkNumber::Main,
            };
            // A database that is being created may lack it.
            let blocks = 0..forks.get(&rel).copied().unwrap_or(0);
            let keys: Vec<_> = blocks.map(|block| PageKey::Rel { rel, block }).collect();
            let mut files: Vec<u32> = mapped.into_values().collect();
            for batch in keys.chunks(BATCH_PAGES) {
                for page in in_time(self.pages.get(batch)).await? {
                    files.extend(needed_files(&page, self.version).with_context(corrupt)?);
                }
            }
            needed.extend(files.into_iter().map(|file| (dbnode, file)));
        }
        Ok(needed)
    }

    async fn copy(&self, rel: RelTag, to: RelTag, blocks: u32) -> anyhow::Result<()> {
        for (segment, size) in segments(blocks) {
            let first = segment * RELATION_SEGMENT_BLOCKS;
            let keys = (first..first + size).map(|block| PageKey::Rel { rel, block });
            self.download(&segment_path(self.version, to, segment), keys)
                .await?;
        }
        Ok(())
    }

    async fn download(&self, path: &str, keys: impl Iterator<Item = PageKey>) -> anyhow::Result<()> {
        let (file, keys) = (File::create(self.data.join(path))?, keys.collect::<Vec<_>>());
        for (index, batch) in keys.chunks(BATCH_PAGES).enumerate() {
            let pages = in_time(self.pages.get(batch)).await?;
            file.write_all_at(&pages.concat(), (index * BATCH_PAGES * PAGE_SIZE) as u64)?;
        }
        Ok(())
    }
}
