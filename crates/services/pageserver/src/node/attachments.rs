//! What is attached to a node, as the controllers describe it, and its list on local disk.
//!
//! With the list a node that restarts while the controllers are down goes on.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use lakebed_fs::atomic;
use lakebed_types::{Generation, ImageBounds, ShardIdentity, TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use super::{Node, NodeError, Shard, ShardKey, blocking};
use crate::storage::manifest::{Cluster, Parent};
use crate::timeline::history::Kept;

/// The file of the list.
const ATTACHMENTS: &str = "attachments.json";
/// When the list is written that nobody waits for.
const SOON: Duration = Duration::from_millis(100);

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

impl Node {
    fn attachments_file(&self) -> PathBuf {
        self.config.data_dir.join(ATTACHMENTS)
    }

    /// As [`Node::remember`], a moment later. A node that ends before that has what is missing from the controller.
    pub(super) fn remember_soon(self: &Arc<Self>) {
        if self.to_remember.swap(true, Ordering::Relaxed) {
            return;
        }
        let node = self.clone();
        self.tasks.spawn(async move {
            node.shutdown.run_until_cancelled(tokio::time::sleep(SOON)).await;
            if let Err(error) = node.remember().await {
                tracing::warn!(%error, "could not save the list of attachments; after a restart the controller reattaches missing shards");
            }
        });
    }

    /// Writes the list of attachments to local disk, in whatever order. It is durable when this returns.
    pub(super) async fn remember(self: &Arc<Self>) -> Result<(), NodeError> {
        let node = self.clone();
        blocking(move || node.write_attachments()).await?
    }

    fn write_attachments(&self) -> Result<(), NodeError> {
        let _one = self.remembering.lock().unwrap_or_else(PoisonError::into_inner);
        self.to_remember.store(false, Ordering::Relaxed);
        let attachments = self.with_shards(|shards| {
            // What is not open yet stays listed: this process may end before it is.
            let mut resuming = self.resuming.borrow().clone();
            let attachment = |((tenant, shard), found): (&ShardKey, &Shard)| {
                let running = found.timelines.values().map(|running| running.spec.clone());
                let mut left = found.unopened.clone();
                let expected = resuming.remove(&(*tenant, *shard));
                let expected = expected.into_iter().flat_map(|expected| expected.timelines);
                left.extend(expected.map(|spec| (spec.timeline, spec)));
                // One that is about to be opened anew may still run.
                left.retain(|timeline, _| !found.timelines.contains_key(timeline));
                Attachment {
                    tenant: *tenant,
                    shard: *shard,
                    generation: found.generation,
                    retired: found.retired,
                    timelines: running.chain(left.into_values()).collect(),
                }
            };
            let kept = shards.iter().filter(|(_, shard)| !shard.dropped);
            let mut attachments: Vec<_> = kept.map(attachment).collect();
            attachments.extend(resuming.into_values());
            attachments
        });
        let path = self.attachments_file();
        let failed = |source| NodeError::Local {
            path: path.clone(),
            source,
        };
        let json = serde_json::to_vec_pretty(&attachments).map_err(|error| failed(error.into()))?;
        atomic::replace(&self.config.data_dir.join(ATTACHMENTS), &json)
            .map(drop)
            .map_err(failed)
    }

    /// The list that a former process left, if any.
    pub(super) fn attached_before(&self) -> Vec<Attachment> {
        let path = self.attachments_file();
        let Ok(bytes) = std::fs::read(&path) else {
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
