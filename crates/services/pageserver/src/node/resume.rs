//! A node that restarts opens what it had, and serves others meanwhile.
//!
//! ```text
//!  list on local disk ──► expected ──┬── a controller attaches it ─────────────► served
//!                                    └── none does soon: opened from the list ──┘
//! ```
//!
//! A reader who asks for one
//! that is not open yet has that one opened first ([`Node::find`]). A controller that hears of the start gives its shards new
//! generations, and what was opened before would be closed again: so controllers have a head start.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::BoxFuture;
use lakebed_crypto::Access;
use lakebed_transport::Backoff;
use tokio::sync::watch;

use super::attach::Begin;
use super::{Attachment, Node};

/// Shards that are opened side by side.
const SHARDS_AT_ONCE: usize = 8;
/// Pause before a shard is tried again while object storage is away, at first and at most.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

impl Node {
    /// Opens what the local file lists and object storage has, in the background: the list may be older than a deletion. What
    /// controllers attach within `head_start` is theirs. What cannot be opened is left to them and said in the log.
    pub fn resume(self: &Arc<Self>, head_start: Duration) {
        let shards = self.attachments.load();
        if shards.is_empty() {
            return;
        }
        for attachment in &shards {
            self.table.pending().insert(attachment.clone());
        }
        let node = self.clone();
        self.tasks.spawn(async move {
            let begin = Instant::now();
            let open = shards.into_iter().map(|attachment| node.open_again(attachment));
            let open: Vec<_> = open.collect();
            let open = async {
                tokio::time::sleep(head_start).await;
                let open = futures::stream::iter(open).buffer_unordered(SHARDS_AT_ONCE);
                open.collect::<()>().await;
            };
            if node.shutdown.run_until_cancelled(open).await.is_some() {
                let (timelines, seconds) = (node.table.timeline_count(), begin.elapsed().as_secs_f64());
                tracing::info!(timelines, seconds, "reopened the previously attached shards");
            }
        });
    }

    async fn open_again(self: &Arc<Self>, attachment: Attachment) {
        let (tenant, shard) = (attachment.tenant, attachment.shard);
        let key = (tenant, shard);
        let _expected = self.table.pending().remove_on_drop(key, &self.shutdown);
        let mut backoff = Backoff::new(RETRY.0, RETRY.1);
        loop {
            let keys = self.keyring().changes();
            let turn = self.table.turn(key).await;
            // A controller was here first, and knows better.
            if self.table.is_released(key) || self.table.generation(key) > Some(attachment.generation) {
                return;
            }
            let Err(error) = self.attach_now(attachment.clone(), Begin::WhatIsStored).await else {
                return;
            };
            if error.is_of_key() {
                tracing::warn!(%tenant, %shard, %error, "cannot open the shard again until its key is there");
                drop(turn);
                // Another task waits, so that the shards of other tenants get their turn.
                self.open_with_key(attachment, keys);
                return;
            }
            if !error.is_of_storage() {
                tracing::warn!(%tenant, %shard, %error, "could not reopen every attached shard; waiting for the controller");
                return;
            }
            let pause = backoff.next_delay();
            tracing::warn!(%tenant, %shard, %error, ?pause, "could not open the shard again; trying once more");
            drop(turn);
            tokio::time::sleep(pause).await;
        }
    }

    /// Tries [`Node::open_again`] once more when the keyring has changed and has the tenant's key.
    fn open_with_key(self: &Arc<Self>, attachment: Attachment, mut changes: watch::Receiver<u64>) {
        let node = self.clone();
        let open: BoxFuture<'static, ()> = Box::pin(async move {
            while changes.changed().await.is_ok() {
                if matches!(
                    node.keyring().get(attachment.tenant),
                    Ok(Access::Encrypted { .. })
                ) {
                    if node.table.held_at((attachment.tenant, attachment.shard))
                        != Some(attachment.generation)
                    {
                        return;
                    }
                    node.table.pending().insert(attachment.clone());
                    return node.open_again(attachment).await;
                }
            }
        });
        self.spawn(open);
    }
}
