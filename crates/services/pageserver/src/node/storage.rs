//! Where a node keeps its timelines, on local disk and in object storage, and with which settings.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lakebed_blobstore::BlobStore;
use lakebed_layer::ImagePolicy;
use lakebed_redo::Managers;
use lakebed_types::{Epoch, Generation, ImageBounds, ShardCount, ShardIdentity, TimelineId};

use super::{ShardKey, blocking};
use crate::config::PageserverConfig;
use crate::storage::layer_disk::LayerDisk;
use crate::storage::manifest_copy::ManifestCopy;
use crate::timeline::{Storage, Thresholds};

/// Directory of files that are being deleted.
pub(crate) const DISCARDED: &str = "discarded";

/// Fixed when the node starts.
pub(super) struct NodeStorage {
    data_dir: PathBuf,
    disk: Arc<LayerDisk>,
    root_store: BlobStore,
    thresholds: Thresholds,
    managers: Managers,
}

impl NodeStorage {
    pub fn new(
        config: &PageserverConfig,
        disk: Arc<LayerDisk>,
        root_store: BlobStore,
        managers: Managers,
    ) -> Self {
        let mut thresholds = Thresholds::of_size(config.flush_bytes);
        thresholds.images.deltas = config.image_deltas;
        thresholds.images.bytes = config.image_bytes;
        thresholds.plan.replayed = config.image_replayed;
        thresholds.index_cache_bytes = config.index_cache_bytes;
        thresholds.rewind_seconds = config.rewind_s;
        thresholds.lease = Duration::from_secs(config.lease_s);
        NodeStorage {
            data_dir: config.data_dir.clone(),
            disk,
            root_store,
            thresholds,
            managers,
        }
    }

    pub fn disk(&self) -> &Arc<LayerDisk> {
        &self.disk
    }

    /// The objects of all epochs.
    pub fn root_store(&self) -> &BlobStore {
        &self.root_store
    }

    /// The objects that the owner of a generation may use.
    pub fn store(&self, generation: Generation) -> BlobStore {
        self.root_store.in_epoch(Epoch::of(generation))
    }

    pub fn shards_directory(&self) -> PathBuf {
        self.data_dir.join("shards")
    }

    pub fn shard_directory(&self, (tenant, shard): ShardKey) -> PathBuf {
        self.shards_directory().join(format!("{tenant}-{shard}"))
    }

    pub fn directory(&self, key: ShardKey, timeline: TimelineId) -> PathBuf {
        self.shard_directory(key).join(timeline.to_string())
    }

    pub fn manifests_directory(&self, (tenant, shard): ShardKey) -> PathBuf {
        self.data_dir.join(format!("manifests/{tenant}-{shard}"))
    }

    /// Each epoch has its own, because a recovery may give the same LSNs other pages.
    pub fn manifest_copy(&self, key: ShardKey, generation: Generation, timeline: TimelineId) -> ManifestCopy {
        let name = format!("{timeline}-{}", Epoch::of(generation));
        ManifestCopy::new(self.manifests_directory(key).join(name))
    }

    pub fn remove_manifest_copies(&self, key: ShardKey) {
        // There may be none.
        let _ = std::fs::remove_dir_all(self.manifests_directory(key));
    }

    /// A tenant's own bounds, and this node's where it has none.
    pub fn image_policy(&self, own: ImageBounds) -> ImagePolicy {
        ImagePolicy {
            deltas: own.deltas.unwrap_or(self.thresholds.images.deltas),
            bytes: own.bytes.unwrap_or(self.thresholds.images.bytes),
        }
    }

    pub fn of_timeline(&self, key: ShardKey, generation: Generation, timeline: TimelineId) -> Storage {
        Storage {
            directory: self.directory(key, timeline),
            disk: self.disk.clone(),
            store: self.store(generation),
            thresholds: self.thresholds,
            managers: self.managers.clone(),
        }
    }

    /// Deletes the layers and manifest copies of timelines that were purged while another node owned the shard.
    pub async fn remove_purged(&self, key: ShardKey, is_purged: impl Fn(TimelineId) -> bool) {
        let directories = [self.shard_directory(key), self.manifests_directory(key)];
        let timeline = |path: &PathBuf| path.file_name()?.to_str()?.split('-').next()?.parse().ok();
        let entries = directories.iter().flat_map(std::fs::read_dir).flatten().flatten();
        let paths = entries.map(|entry| entry.path());
        let purged: Vec<_> = paths
            .filter(|path| timeline(path).is_some_and(&is_purged))
            .collect();
        for path in purged {
            // The next start tries again.
            let _ = blocking(move || std::fs::remove_file(&path).or_else(|_| std::fs::remove_dir_all(&path)))
                .await;
        }
    }

    /// Deletes a shard's local files.
    pub async fn discard(&self, key: ShardKey) {
        // Renamed first: the deletion continues if the caller is cancelled, and must not meet a new owner's files.
        let discarded = self.data_dir.join(DISCARDED);
        let _ = std::fs::create_dir_all(&discarded);
        let name = self.disk.next_download().to_string();
        // They are only a cache, and may be gone already.
        let _ = std::fs::rename(self.shard_directory(key), discarded.join(name));
        let _ = blocking(move || std::fs::remove_dir_all(discarded)).await;
    }
}

/// The inverse of the name in [`NodeStorage::shard_directory`].
pub(super) fn parse_key(name: &str) -> Option<ShardKey> {
    let (tenant, shard) = name.rsplit_once('-')?;
    let (index, count) = shard.split_once("of")?;
    let shard = ShardIdentity::new(index.parse().ok()?, ShardCount::new(count.parse().ok()?)?)?;
    Some((tenant.parse().ok()?, shard))
}
