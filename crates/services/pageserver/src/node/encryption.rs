//! The tasks that follow the keyring: one encrypts what was stored as plaintext, the other drops cached data when a key goes.
//!
//! Objects are encrypted by their owner, one at a time. A local plaintext file is then replaced by a download, while reads
//! go on. Once a tenant requires encryption, only local files are looked at: a plaintext object is refused, not adopted.

use std::collections::{HashMap, HashSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use lakebed_crypto::{Access, KeyError, Keyring};
use lakebed_types::{TenantId, TimelineId};
use tokio::time::Instant;

use super::secondary::Secondaries;
use super::storage::{NodeStorage, parse_key};
use super::table::ShardTable;
use super::{Attached, NodeError, ShardKey, blocking};
use crate::clock::sleep_until;
use crate::read::page_cache::PageCache;
use crate::storage::layer_store::is_plaintext;
use crate::timeline::TimelineError;

/// Pause between passes over a tenant that is being encrypted, since timelines may be attached meanwhile.
const PASS: Duration = Duration::from_secs(1);
/// Pause after a pass that failed. The next one may download a corrupt layer again.
const RETRY: Duration = Duration::from_secs(15);

/// A plaintext file in a timeline's directory.
struct Plaintext {
    shard: ShardKey,
    timeline: TimelineId,
    path: PathBuf,
}

/// Brings the tenants' data on this node in line with the keyring.
pub(super) struct TenantEncryptor<'a> {
    table: &'a ShardTable,
    storage: &'a NodeStorage,
    secondaries: &'a Secondaries,
}

impl<'a> TenantEncryptor<'a> {
    pub fn new(table: &'a ShardTable, storage: &'a NodeStorage, secondaries: &'a Secondaries) -> Self {
        TenantEncryptor {
            table,
            storage,
            secondaries,
        }
    }

    fn keyring(&self) -> &Keyring {
        self.storage.disk().keyring()
    }

    pub async fn plaintext_remaining(&self, tenant: TenantId) -> Result<u64, NodeError> {
        let objects = match self.keyring().get(tenant)? {
            Access::Encrypted { required: true, .. } => 0,
            Access::Encrypted { required: false, .. } => self.table.plaintext_objects(tenant),
            Access::Plain => {
                return Err(
                    KeyError::Unavailable("this pageserver has not received it yet".to_owned()).into(),
                );
            }
        };
        Ok(objects + self.plaintext_files(tenant).await?.len() as u64)
    }

    pub fn holds(&self, tenant: TenantId) -> bool {
        let is_its = |(name, _): &(String, PathBuf)| parse_key(name).is_some_and(|key| key.0 == tenant);
        self.table.holds(tenant)
            || entries(&self.storage.shards_directory()).map_or(true, |found| found.iter().any(is_its))
    }

    pub async fn encrypt_tenants(&self) {
        let mut changes = self.keyring().changes();
        // When each tenant's next pass is due; never, once it is finished.
        let mut due: HashMap<TenantId, Option<Instant>> = HashMap::new();
        loop {
            changes.borrow_and_update();
            let before = std::mem::take(&mut due);
            for tenant in self.keyring().tenants() {
                let Ok(Access::Encrypted { required, .. }) = self.keyring().get(tenant) else {
                    continue;
                };
                let next = match before.get(&tenant) {
                    Some(next) if next.is_none_or(|next| next > Instant::now()) => *next,
                    _ => match self.encrypt_tenant(tenant, required).await {
                        Ok(0) if required => None,
                        Ok(_) => Some(Instant::now() + PASS),
                        Err(error) => {
                            tracing::warn!(%tenant, %error, "could not encrypt every layer; trying again");
                            Some(Instant::now() + RETRY)
                        }
                    },
                };
                due.insert(tenant, next);
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep_until(due.values().flatten().min().copied()) => {}
            }
        }
    }

    /// One pass over a tenant. Returns how many plaintext files it found on local disk.
    async fn encrypt_tenant(&self, tenant: TenantId, required: bool) -> Result<usize, NodeError> {
        let mut outcome = Ok(());
        if !required {
            for timeline in self.table.attached_to(tenant, None) {
                if timeline.plaintext_objects() == 0 {
                    continue;
                }
                let own = timeline.identity();
                let encrypt = async {
                    let open = self
                        .table
                        .opened((tenant, own.shard), own.timeline, self.keyring())
                        .await?;
                    Ok::<_, NodeError>(open.encryptor().encrypt_objects().await?)
                };
                outcome = outcome.and(encrypt.await);
            }
        }
        let files = self.plaintext_files(tenant).await?;
        let places: HashSet<_> = files.iter().map(|file| (file.shard, file.timeline)).collect();
        for (shard, id) in &places {
            let timeline = self.table.opened(*shard, *id, self.keyring()).await;
            for handle in timeline
                .as_ref()
                .map(|timeline| timeline.handles())
                .unwrap_or_default()
            {
                let replaced = handle.replace_plaintext().await;
                outcome = outcome.and(replaced.map_err(|error| TimelineError::Unobtainable(error).into()));
            }
        }
        for shard in places.iter().map(|(shard, _)| *shard).collect::<HashSet<_>>() {
            for handle in self.secondaries.copied_handles(shard) {
                if handle.replace_plaintext().await.is_err() {
                    handle.evict();
                }
            }
        }
        for file in &files {
            self.remove_unused(file).await?;
        }
        outcome?;
        Ok(files.len())
    }

    /// Deletes a cached file that is still plaintext, unless its timeline is open or about to be.
    async fn remove_unused(&self, file: &Plaintext) -> Result<(), NodeError> {
        let in_use = || {
            self.table.has_timeline(file.shard, file.timeline)
                || self.table.pending().shards().contains_key(&file.shard)
        };
        if in_use() {
            return Ok(());
        }
        let _turn = self.table.turn(file.shard).await;
        let removed = match is_plaintext(&file.path) {
            Ok(true) if !in_use() => fs::remove_file(&file.path),
            other => other.map(drop),
        };
        removed.map_err(|source| NodeError::Local {
            path: file.path.clone(),
            source,
        })
    }

    async fn plaintext_files(&self, tenant: TenantId) -> Result<Vec<Plaintext>, NodeError> {
        let path = self.storage.shards_directory();
        blocking(move || find_plaintext(&path, tenant).map_err(|source| NodeError::Local { path, source }))
            .await?
    }

    /// Drops the data keys and cached pages of tenants whose key cannot be used.
    pub async fn forget_without_key(&self, pages: &PageCache) {
        let mut changes = self.keyring().changes();
        let mut forgotten = HashSet::new();
        loop {
            changes.borrow_and_update();
            let mut locked = self.keyring().tenants();
            locked.retain(|tenant| self.keyring().check(*tenant).is_err());
            forgotten.retain(|tenant| locked.contains(tenant));
            locked.retain(|tenant| !forgotten.contains(tenant));
            let mut again = None;
            for tenant in locked {
                let mut closed = true;
                for timeline in self.table.attached_to(tenant, None) {
                    let Attached::Open(timeline) = timeline else {
                        continue;
                    };
                    closed &= timeline.forget_data_keys();
                    pages.forget(timeline.identity.timeline);
                    tokio::task::yield_now().await;
                }
                if closed {
                    forgotten.insert(tenant);
                } else {
                    again = Some(Instant::now() + PASS);
                }
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep_until(again) => {}
            }
        }
    }
}

fn find_plaintext(shards: &Path, tenant: TenantId) -> io::Result<Vec<Plaintext>> {
    let mut found = Vec::new();
    for (name, directory) in entries(shards)? {
        let Some(shard) = parse_key(&name).filter(|key| key.0 == tenant) else {
            continue;
        };
        for (name, directory) in entries(&directory)? {
            let Ok(timeline) = name.parse() else { continue };
            for (_, path) in entries(&directory)? {
                if is_plaintext(&path)? {
                    found.push(Plaintext {
                        shard,
                        timeline,
                        path,
                    });
                }
            }
        }
    }
    Ok(found)
}

/// Names and paths in a directory, which may just have been deleted.
fn entries(directory: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let named = |entry: fs::DirEntry| (entry.file_name().to_string_lossy().into_owned(), entry.path());
    match fs::read_dir(directory) {
        Ok(entries) => entries.map(|entry| entry.map(named)).collect(),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}
