//! What is attached to a node, as the controllers describe it, and its list on local disk.
//!
//! With the list a node that restarts while the controllers are down goes on.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use lakebed_fs::atomic;
use lakebed_types::{Generation, ImageBounds, ShardIdentity, TenantId, TimelineId};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::table::ShardTable;
use super::{NodeError, blocking};
use crate::storage::manifest::{Cluster, Parent};
use crate::timeline::history::Kept;

/// The file of the list.
const ATTACHMENTS: &str = "attachments.json";
/// When the list is written that nobody waits for.
const SOON: Duration = Duration::from_millis(100);
/// The same for the longest lists.
const LATEST: Duration = Duration::from_secs(5);
/// Between those two, delayed saves write at this rate.
const BYTES_PER_MILLISECOND: u64 = 2000;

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

/// The shard table's copy on local disk.
pub(super) struct AttachmentFile {
    path: PathBuf,
    table: Arc<ShardTable>,
    /// A delayed save is scheduled.
    scheduled: AtomicBool,
    /// Size of the last list.
    bytes: AtomicU64,
    /// Held from the snapshot to the rename, so that an older snapshot cannot replace a newer one.
    writing: Mutex<()>,
}

impl AttachmentFile {
    pub fn new(data_dir: &Path, table: &Arc<ShardTable>) -> Arc<Self> {
        Arc::new(AttachmentFile {
            path: data_dir.join(ATTACHMENTS),
            table: table.clone(),
            scheduled: AtomicBool::new(false),
            bytes: AtomicU64::new(0),
            writing: Mutex::default(),
        })
    }

    /// Saves the list a moment later. After a crash before that, the controller attaches the missing timelines.
    pub fn save_soon(self: &Arc<Self>, tasks: &TaskTracker, shutdown: CancellationToken) {
        if self.scheduled.swap(true, Ordering::Relaxed) {
            return;
        }
        // A long list would otherwise keep a processor busy for as long as branches are being created.
        let delay = Duration::from_millis(self.bytes.load(Ordering::Relaxed) / BYTES_PER_MILLISECOND);
        let (file, delay) = (self.clone(), delay.clamp(SOON, LATEST));
        tasks.spawn(async move {
            shutdown.run_until_cancelled(tokio::time::sleep(delay)).await;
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

    fn write(&self) -> Result<(), NodeError> {
        let _one = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        self.scheduled.store(false, Ordering::Relaxed);
        let attachments = self.table.attachments();
        let path = &self.path;
        let failed = |source| NodeError::Local {
            path: path.clone(),
            source,
        };
        let json = serde_json::to_vec_pretty(&attachments).map_err(|error| failed(error.into()))?;
        self.bytes.store(json.len() as u64, Ordering::Relaxed);
        atomic::replace(path, &json).map(drop).map_err(failed)
    }

    /// The list that a former process left, if any.
    pub fn load(&self) -> Vec<Attachment> {
        let path = &self.path;
        let Ok(bytes) = std::fs::read(path) else {
            return Vec::new();
        };
        serde_json::from_slice(&bytes).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "the list of attachments is unreadable; waiting for the controller");
            Vec::new()
        })
    }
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
