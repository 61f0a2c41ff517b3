//! What is attached to a node, as the controllers describe it, and its list on local disk.
//!
//! With the list a node that restarts while the controllers are down goes on.
//!
//! A long list is not rewritten for each change. Its *journal* has a line with its version and the list's CRC32C, and then
//! an [`Entry`] in JSON on each line. The list is rewritten when the journal is as long, and when the node stops. A release
//! without journals therefore sees an outdated list only after a crash, as does a node that was absent during the changes.

use std::collections::{BTreeMap, HashSet};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use lakebed_fs::atomic;
use lakebed_types::{Generation, ImageBounds, ShardIdentity, TenantId, TimelineId};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::table::ShardTable;
use super::{NodeError, ShardKey, blocking};
use crate::storage::manifest::{Cluster, Parent};
use crate::timeline::history::Kept;

/// The file of the list.
const ATTACHMENTS: &str = "attachments.json";
/// When the list is written that nobody waits for.
const SOON: Duration = Duration::from_millis(100);
const JOURNAL: &str = "attachments.journal";
/// A shorter list has no journal.
const LONG_BYTES: usize = 64 << 10;

/// One shard as the controller describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// Tenant.
    pub tenant: TenantId,
    /// Shard.
    pub shard: ShardIdentity,
    /// Generation of the ownership.
    pub generation: Generation,
    /// Its timelines.
    pub timelines: Vec<TimelineSpec>,
    /// It is about to be replaced by the shards that it is split into.
    #[serde(default)]
    pub retired: bool,
}

/// One timeline as the controller describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineSpec {
    /// Timeline.
    pub timeline: TimelineId,
    /// Parent and branch point, for a branch.
    pub parent: Option<Parent>,
    /// Whose WAL it is.
    pub cluster: Cluster,
    /// gRPC addresses of its safekeepers.
    pub safekeepers: Vec<String>,
    /// How much of its history may be given up. A list from before there was this field allows nothing.
    #[serde(default)]
    pub kept: Kept,
    /// When its pages get images, as far as its tenant says so.
    #[serde(default)]
    pub images: ImageBounds,
}

/// A change of one shard.
#[derive(Serialize, Deserialize)]
struct Entry {
    key: ShardKey,
    changed: Vec<TimelineId>,
    /// With those of the changed timelines that exist. `None` if the shard is gone.
    now: Option<Attachment>,
}

#[derive(Default)]
struct Journal {
    /// Of the list that it continues.
    checksum: u32,
    bytes: usize,
    /// Zero if the list must be rewritten first.
    limit: usize,
}

fn heading(checksum: u32) -> Vec<u8> {
    format!("1 {checksum:08x}\n").into_bytes()
}

/// The shard table's copy on local disk.
pub(super) struct AttachmentFile {
    path: PathBuf,
    table: Arc<ShardTable>,
    /// A delayed save is scheduled.
    scheduled: AtomicBool,
    /// Spares the changes of a short list the wait for `journal`.
    is_long: AtomicBool,
    /// A change is in neither the list nor the journal, so no entry may follow.
    is_behind: AtomicBool,
    /// Held from the snapshot to the rename, so that an older snapshot cannot replace a newer one.
    journal: Mutex<Journal>,
}

impl AttachmentFile {
    pub fn new(data_dir: &Path, table: &Arc<ShardTable>) -> Arc<Self> {
        Arc::new(AttachmentFile {
            path: data_dir.join(ATTACHMENTS),
            table: table.clone(),
            scheduled: AtomicBool::new(false),
            is_long: AtomicBool::new(false),
            is_behind: AtomicBool::new(false),
            journal: Mutex::default(),
        })
    }

    /// Saves the list a moment later. After a crash before that, the controller attaches the missing timelines.
    pub fn save_soon(self: &Arc<Self>, tasks: &TaskTracker, shutdown: CancellationToken) {
        if self.scheduled.swap(true, Ordering::Relaxed) {
            return;
        }
        let file = self.clone();
        tasks.spawn(async move {
            shutdown.run_until_cancelled(tokio::time::sleep(SOON)).await;
            if let Err(error) = file.save().await {
                tracing::warn!(%error, "could not save the list of attachments; after a restart the controller reattaches missing shards");
            }
        });
    }

    /// Writes the list of attachments to local disk, in whatever order. It is durable when this returns.
    pub async fn save(self: &Arc<Self>) -> Result<(), NodeError> {
        let file = self.clone();
        blocking(move || file.write()).await?
    }

    /// Durably saves a change of a shard and of these timelines.
    pub async fn save_part(
        self: &Arc<Self>,
        key: ShardKey,
        changed: Vec<TimelineId>,
    ) -> Result<(), NodeError> {
        match self.append(key, changed, true).await {
            true => Ok(()),
            false => self.save().await,
        }
    }

    /// Adds a change to the journal. Returns false if the list has to be saved instead.
    pub async fn append(self: &Arc<Self>, key: ShardKey, changed: Vec<TimelineId>, sync: bool) -> bool {
        let file = self.clone();
        let appended = blocking(move || file.write_entry(key, changed, sync));
        let is_saved = self.is_long.load(Ordering::Relaxed) && matches!(appended.await, Ok(Ok(true)));
        self.is_behind.fetch_or(!is_saved, Ordering::SeqCst);
        is_saved
    }

    fn write_entry(&self, key: ShardKey, changed: Vec<TimelineId>, sync: bool) -> io::Result<bool> {
        let mut journal = self.journal.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_behind.load(Ordering::SeqCst) {
            return Ok(false);
        }
        if journal.bytes >= journal.limit || changed.is_empty() && !sync {
            return Ok(journal.bytes < journal.limit);
        }
        // Nothing may follow a line that has failed.
        let limit = std::mem::take(&mut journal.limit);
        let (path, now) = (
            self.path.with_file_name(JOURNAL),
            self.table.attachment(key, &changed),
        );
        let mut line = serde_json::to_vec(&Entry { key, changed, now })?;
        line.push(b'\n');
        if journal.bytes == 0 {
            atomic::replace(&path, &heading(journal.checksum))?;
        }
        journal.bytes += line.len();
        let mut file = std::fs::File::options().append(true).open(path)?;
        file.write_all(&line)?;
        if sync {
            file.sync_data()?;
        }
        journal.limit = limit;
        Ok(true)
    }

    /// Moves the journal into the list, where earlier releases find it.
    pub async fn close(self: &Arc<Self>) {
        let has_entries = self.journal.lock().is_ok_and(|journal| journal.bytes > 0);
        if has_entries && let Err(error) = self.save().await {
            tracing::warn!(%error, "could not save the list of attachments; its journal stays");
        }
    }

    fn write(&self) -> Result<(), NodeError> {
        let mut journal = self.journal.lock().unwrap_or_else(PoisonError::into_inner);
        self.scheduled.store(false, Ordering::Relaxed);
        self.is_behind.store(false, Ordering::SeqCst);
        journal.limit = 0;
        let path = &self.path;
        let failed = |source| NodeError::Local {
            path: path.clone(),
            source,
        };
        let json = serde_json::to_vec(&self.table.attachments()).map_err(|error| failed(error.into()))?;
        atomic::replace(path, &json).map_err(failed)?;
        // The list may have become the one that the journal names again.
        match std::fs::remove_file(path.with_file_name(JOURNAL)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| atomic::sync_directory(&path.with_file_name("."))),
        }
        .map_err(failed)?;
        *journal = Journal {
            checksum: crc32c::crc32c(&json),
            bytes: 0,
            limit: json.len(),
        };
        self.is_long.store(json.len() >= LONG_BYTES, Ordering::Relaxed);
        Ok(())
    }

    /// The list that a former process left, if any.
    pub fn load(&self) -> Vec<Attachment> {
        let path = &self.path;
        let Ok(bytes) = std::fs::read(path) else {
            return Vec::new();
        };
        let list = serde_json::from_slice(&bytes).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "the list of attachments is unreadable; waiting for the controller");
            Vec::new()
        });
        let journal = std::fs::read(path.with_file_name(JOURNAL)).unwrap_or_default();
        match journal.strip_prefix(&heading(crc32c::crc32c(&bytes))[..]) {
            Some(entries) => {
                // It must be merged at the stop, even if this process adds nothing.
                self.journal.lock().unwrap_or_else(PoisonError::into_inner).bytes = entries.len();
                replay(list, entries)
            }
            None => list,
        }
    }
}

/// Applies the entries of a journal, up to a torn one.
fn replay(list: Vec<Attachment>, entries: &[u8]) -> Vec<Attachment> {
    let by_id =
        |shard: &mut Attachment| BTreeMap::from_iter(shard.timelines.drain(..).map(|it| (it.timeline, it)));
    let keyed = |mut shard: Attachment| ((shard.tenant, shard.shard), (by_id(&mut shard), shard));
    let mut shards = BTreeMap::from_iter(list.into_iter().map(keyed));
    for entry in serde_json::Deserializer::from_slice(entries)
        .into_iter()
        .map_while(Result::ok)
    {
        let Entry { key, changed, now } = entry;
        let known = shards.remove(&key);
        let Some(mut now) = now else { continue };
        let known = known.filter(|(_, known)| known.generation == now.generation);
        let mut timelines = known.map(|(timelines, _)| timelines).unwrap_or_default();
        for id in &changed {
            timelines.remove(id);
        }
        timelines.extend(by_id(&mut now));
        shards.insert(key, (timelines, now));
    }
    let whole = shards.into_values().map(|(timelines, shard)| Attachment {
        timelines: timelines.into_values().collect(),
        ..shard
    });
    whole.collect()
}

/// Those that hang on none of the others, then those that hang on these, and so on.
pub(super) fn parents_first(mut specs: Vec<TimelineSpec>) -> Vec<Vec<TimelineSpec>> {
    let mut sorted = Vec::new();
    while !specs.is_empty() {
        let waiting: HashSet<TimelineId> = specs.iter().map(|spec| spec.timeline).collect();
        let hangs_on_none = |parent: Parent| !waiting.contains(&parent.timeline);
        let (ready, rest): (Vec<_>, Vec<_>) = specs
            .into_iter()
            .partition(|spec| spec.parent.is_none_or(hangs_on_none));
        if ready.is_empty() {
            // A cycle cannot be opened; opening reports the missing parent.
            sorted.push(rest);
            break;
        }
        sorted.push(ready);
        specs = rest;
    }
    sorted
}

#[cfg(test)]
mod tests;
