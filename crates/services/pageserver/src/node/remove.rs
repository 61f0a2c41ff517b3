//! Removes timelines and shards from a node: for ever, or because another node owns them.

use std::collections::BTreeSet;
use std::sync::Arc;

use lakebed_blobstore::{BlobStore, PartialUpload, paths};
use lakebed_types::{Generation, TimelineId};

use super::running::Running;
use super::{Attached, Node, NodeError, ShardKey};
use crate::split::deleting::Marker;
use crate::storage::deletion;
use crate::storage::manifest::Place;
use crate::timeline::TimelineError;

impl Node {
    /// Deletes a timeline: stops serving it, has its parent forget it, deletes its local files and its objects.
    /// Idempotent; repeat it after an error.
    ///
    /// # Errors
    /// The shard is not owned at `generation`, something still branches from the timeline, or see [`NodeError`].
    pub async fn delete_timeline(
        self: &Arc<Self>,
        key: ShardKey,
        generation: Generation,
        timeline: TimelineId,
    ) -> Result<(), NodeError> {
        let node = self.clone();
        self.complete(
            key,
            async move { node.delete_now(key, generation, timeline).await },
        )
        .await
    }

    async fn delete_now(
        &self,
        key: ShardKey,
        generation: Generation,
        timeline: TimelineId,
    ) -> Result<(), NodeError> {
        let was_attached = self.table.has_timeline(key, timeline);
        let (running, others) = self.table.remove_timeline(key, generation, timeline)?;
        if let Some(running) = running {
            // Writes in flight finish first: one that is cancelled may still take effect later.
            running.timeline.end().await;
            running.stop.cancel();
        }
        self.storage.manifest_copy(key, generation, timeline).remove();
        // Before the parent forgets it: from then on what is left could not be read, and nobody would look for it.
        let place = Place::new(&self.storage.store(generation), key.0, key.1, timeline);
        deletion::delete(&self.storage.store(generation), &place, key, generation).await?;
        if !was_attached && !others.iter().any(|other| other.has_branch(timeline)) {
            // A former owner may still be creating it, and nothing would remove the branch point later.
            super::claims::fence_all(self, &others).await?;
        }
        // Also when it did not run here: the parent remembers it over a restart.
        for other in &others {
            match other {
                Attached::Open(open) => open.remove_branch(timeline).await?,
                Attached::Closed(closed) if closed.timeline.history().knows_branch(timeline) => {
                    self.open_attached(other).await?.remove_branch(timeline).await?;
                }
                Attached::Closed(_) => {}
            }
        }
        let _ = std::fs::remove_dir_all(self.storage.directory(key, timeline));
        self.pages.forget(timeline);
        self.attachments.save_part(key, vec![timeline]).await
    }

    /// Deletes a shard and its objects, after a split has replaced it or was aborted.
    /// Idempotent; repeat it after an error.
    ///
    /// # Errors
    /// The shard is owned at a higher generation, or object storage fails.
    pub async fn drop_shard(
        self: &Arc<Self>,
        key: ShardKey,
        generation: Generation,
    ) -> Result<(), NodeError> {
        let node = self.clone();
        self.complete(key, async move { node.drop_now(key, generation).await })
            .await
    }

    async fn drop_now(&self, key: ShardKey, generation: Generation) -> Result<(), NodeError> {
        let running = self.table.begin_drop(key, generation);
        self.claim(key, generation)?;
        self.end_work(key, running).await;
        let store = self.storage.store(generation);
        let marker = Marker::store(&store, key, self.config.node_id, None).await;
        let marker = marker.map_err(TimelineError::from)?;
        let deleted = delete_timelines(&store, key, generation).await;
        // A request that has failed may still take effect.
        if !deleted.as_ref().is_err_and(NodeError::is_of_storage) {
            marker.remove().await.map_err(TimelineError::from)?;
        }
        deleted?;
        self.table.finish_drop(key, generation)?;
        let _ = std::fs::remove_dir_all(self.storage.shard_directory(key));
        self.attachments.save_part(key, Vec::new()).await
    }

    /// Forgets a shard that is held at `generation` or a lower one, without any request to object storage. Its local
    /// files are deleted unless it is a secondary here. Idempotent.
    ///
    /// # Errors
    /// The list of attachments cannot be written: repeat the call.
    pub async fn release_shard(
        self: &Arc<Self>,
        key: ShardKey,
        generation: Generation,
    ) -> Result<(), NodeError> {
        let node = self.clone();
        self.complete(key, async move { node.release_now(key, generation).await })
            .await
    }

    async fn release_now(&self, key: ShardKey, generation: Generation) -> Result<(), NodeError> {
        match self.table.held_at(key) {
            Some(held) if held > generation => return Ok(()),
            Some(_) => {
                self.end_work(key, self.table.release(key, generation)).await;
                tracing::info!(tenant = %key.0, shard = %key.1, "released a shard that another node owns");
            }
            // An earlier call may have failed below.
            None => {}
        }
        self.attachments.save_part(key, Vec::new()).await?;
        if !self.secondaries.contains(key) {
            self.secondaries.remove_files(key).await;
        }
        Ok(())
    }

    /// Runs a change in the shard's turn, even if the caller is cancelled. Otherwise a timeline could keep running outside
    /// the table, and store objects after its deletion.
    pub(super) async fn complete(
        &self,
        key: ShardKey,
        change: impl Future<Output = Result<(), NodeError>> + Send + 'static,
    ) -> Result<(), NodeError> {
        let one = self.table.turn(key).await;
        let done = tokio::spawn(async move {
            let _one = one;
            change.await
        });
        done.await
            .map_err(|error| TimelineError::Internal(format!("a change of a shard: {error}")))?
    }

    /// Ends the work on a shard whose timelines were taken out of the table. Nothing is stored after this returns.
    async fn end_work(&self, key: ShardKey, running: Vec<Running>) {
        self.fills.cancel(key).await;
        for Running { timeline, stop, .. } in &running {
            // Writes in flight finish first: one that is cancelled may still take effect later.
            timeline.end().await;
            stop.cancel();
            self.pages.forget(timeline.identity.timeline);
        }
        self.storage.remove_manifest_copies(key);
    }
}

async fn delete_timelines(store: &BlobStore, key: ShardKey, generation: Generation) -> Result<(), NodeError> {
    let (tenant, shard) = key;
    let listed = store.list(&paths::shard(tenant, shard)).await;
    let listed = listed.map_err(TimelineError::from)?;
    let uploads = PartialUpload::list(store, &paths::shard(tenant, shard)).await;
    let uploads = uploads.map_err(TimelineError::from)?;
    let mut left: BTreeSet<TimelineId> = listed
        .iter()
        .chain(uploads.iter().map(|upload| &upload.path))
        .filter_map(|path| paths::timeline_in(path))
        .collect();
    // Branches before their parents.
    while !left.is_empty() {
        let before = left.len();
        let mut held_up = None;
        for timeline in left.clone() {
            let place = Place::new(store, tenant, shard, timeline);
            match deletion::delete(store, &place, key, generation).await {
                Ok(()) => {
                    left.remove(&timeline);
                }
                Err(error @ NodeError::HasBranch { .. }) => held_up = Some(error),
                Err(error) => return Err(error),
            }
        }
        if let (Some(error), true) = (held_up, left.len() == before) {
            return Err(error);
        }
    }
    Ok(())
}
