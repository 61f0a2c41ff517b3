//! Shards that have moved to another node.

use std::collections::HashMap;
use std::sync::Arc;

use lakebed_types::Generation;

use super::{Node, NodeError, Shard, ShardKey, blocking};

/// Directory of files that are being deleted.
pub(crate) const DISCARDED: &str = "discarded";

impl Node {
    /// Every shard that is attached or about to be resumed, with its generation.
    pub fn held_shards(&self) -> HashMap<ShardKey, Generation> {
        self.with_shards(|shards| {
            let resuming = self.resuming.borrow();
            let resuming = resuming.iter().map(|(key, found)| (*key, found.generation));
            let mut held: HashMap<_, _> = resuming.collect();
            for (key, shard) in shards.iter().filter(|(_, shard)| !shard.dropped) {
                let known = held.entry(*key).or_insert(shard.generation);
                *known = shard.generation.max(*known);
            }
            held
        })
    }

    /// The generation at which a shard is attached or about to be resumed.
    pub(super) fn held_at(&self, key: ShardKey) -> Option<Generation> {
        self.with_shards(|shards| {
            let attached = shards.get(&key).filter(|shard| !shard.dropped);
            let resuming = self.resuming.borrow().get(&key).map(|found| found.generation);
            attached.map(|shard| shard.generation).max(resuming)
        })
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
        self.to_the_end(key, async move { node.release_now(key, generation).await })
            .await
    }

    async fn release_now(self: &Arc<Self>, key: ShardKey, generation: Generation) -> Result<(), NodeError> {
        match self.held_at(key) {
            Some(held) if held > generation => return Ok(()),
            Some(_) => {
                // The entry stays, so that a delayed attach cannot bring the shard back.
                let released = Shard {
                    dropped: true,
                    released: true,
                    ..Shard::new(generation, false)
                };
                let former = self.with_shards(|shards| {
                    self.resuming.send_modify(|resuming| {
                        resuming.remove(&key);
                    });
                    shards.insert(key, released)
                });
                let running = former.map(|shard| shard.timelines).unwrap_or_default();
                self.end_work(key, running).await;
                tracing::info!(tenant = %key.0, shard = %key.1, "released a shard that another node owns");
            }
            // An earlier call may have failed below.
            None => {}
        }
        self.remember().await?;
        if !self.is_secondary(key) {
            self.remove_files(key).await;
        }
        Ok(())
    }

    /// Deletes the cached layers of a shard that is not held. The caller has the shard's turn.
    pub(super) async fn remove_files(&self, key: ShardKey) {
        debug_assert!(self.held_at(key).is_none());
        self.forget_copies(key);
        // Renamed first: the deletion continues if the caller is cancelled, and must not meet a new owner's files.
        let discarded = self.config.data_dir.join(DISCARDED);
        let _ = std::fs::create_dir_all(&discarded);
        let name = self.disk.next_download().to_string();
        // They are only a cache, and may be gone already.
        let _ = std::fs::rename(self.shard_directory(key), discarded.join(name));
        let _ = blocking(move || std::fs::remove_dir_all(discarded)).await;
    }
}
