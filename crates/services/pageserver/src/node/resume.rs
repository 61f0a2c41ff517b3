//! A node that starts anew opens what it had, and serves others meanwhile.
//!
//! ```text
//!  list on local disk ──► expected ──┬── a controller attaches it ─────────────► served
//!                                    └── none does soon: opened from the list ──┘
//! ```
//!
//! Nearly all of the time is spent waiting for object storage, some tenths of a second for each timeline. A reader who asks for one
//! that is not open yet has that one opened first ([`Node::find`]). A controller that hears of the start gives its shards new
//! generations, and what was opened before would be closed again: so controllers have a head start.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::BoxFuture;
use lakebed_crypto::Access;
use lakebed_transport::Backoff;
use lakebed_types::{Generation, ShardIdentity, TenantId, TimelineId};
use tokio::sync::watch;

use super::attach::Begin;
use super::{Attachment, Node, NodeError, ShardKey};
use crate::timeline::Timeline;

/// Shards that are opened side by side.
const SHARDS_AT_ONCE: usize = 8;
/// How long who asks for a timeline waits until it is open.
const PATIENCE: Duration = Duration::from_secs(60);
/// Pause before a shard is tried again while object storage is away, at first and at most.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// Timelines of a shard that are about to be opened. Nobody waits for them any more when this is dropped.
pub(super) struct Expected<'a> {
    node: &'a Node,
    key: ShardKey,
}

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        // What did not get its turn before the end stays in the list.
        if self.node.shutdown.is_cancelled() {
            return;
        }
        self.node.resuming.send_modify(|resuming| {
            resuming.remove(&self.key);
        });
    }
}

/// A request waits for a timeline, which is therefore opened before others.
struct Awaited<'a> {
    node: &'a Node,
    timeline: (TenantId, TimelineId),
}

impl Awaited<'_> {
    fn new(node: &Node, timeline: (TenantId, TimelineId)) -> Awaited<'_> {
        node.awaited
            .send_modify(|awaited| *awaited.entry(timeline).or_default() += 1);
        Awaited { node, timeline }
    }
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.node.awaited.send_if_modified(|awaited| {
            if let Some(requests @ 2..) = awaited.get_mut(&self.timeline) {
                *requests -= 1;
            } else {
                awaited.remove(&self.timeline);
            }
            false
        });
    }
}

impl Node {
    /// Opens what the local file lists and object storage has, in the background: the list may be older than a deletion. What
    /// controllers attach within `head_start` is theirs. What cannot be opened is left to them and said in the log.
    pub fn resume(self: &Arc<Self>, head_start: Duration) {
        let shards = self.attached_before();
        if shards.is_empty() {
            return;
        }
        for attachment in &shards {
            self.expect(attachment);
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
                let (timelines, seconds) = (node.timelines().len(), begin.elapsed().as_secs_f64());
                tracing::info!(timelines, seconds, "reopened the previously attached shards");
            }
        });
    }

    fn expect(&self, attachment: &Attachment) {
        let key = (attachment.tenant, attachment.shard);
        self.resuming.send_modify(|resuming| {
            resuming.insert(key, attachment.clone());
        });
    }

    /// Has readers wait for the timelines that a shard is about to get: if it begins anew here, or an attach that was
    /// interrupted is repeated.
    pub(super) fn expect_new(&self, attachment: &Attachment) -> Option<Expected<'_>> {
        let key = (attachment.tenant, attachment.shard);
        let mut expected = attachment.clone();
        match self.generation(key).cmp(&Some(attachment.generation)) {
            Ordering::Less => {}
            // A single timeline is a new branch, and no complete list.
            Ordering::Equal if attachment.timelines.len() > 1 && self.held_at(key).is_some() => {
                expected
                    .timelines
                    .retain(|spec| self.timeline(key.0, key.1, spec.timeline).is_err());
            }
            Ordering::Equal | Ordering::Greater => return None,
        }
        self.expect(&expected);
        Some(Expected { node: self, key })
    }

    fn generation(&self, key: ShardKey) -> Option<Generation> {
        self.with_shards(|shards| shards.get(&key).map(|shard| shard.generation))
    }

    async fn open_again(self: &Arc<Self>, attachment: Attachment) {
        let (tenant, shard) = (attachment.tenant, attachment.shard);
        let key = (tenant, shard);
        let _expected = Expected { node: self, key };
        let mut backoff = Backoff::new(RETRY.0, RETRY.1);
        loop {
            let keys = self.keyring().changes();
            let turn = self.change(key).await;
            // A controller was here first, and knows better.
            let released = self.with_shards(|shards| shards.get(&key).is_some_and(|shard| shard.released));
            if released || self.generation(key) > Some(attachment.generation) {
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
                    if node.held_at((attachment.tenant, attachment.shard)) != Some(attachment.generation) {
                        return;
                    }
                    node.expect(&attachment);
                    return node.open_again(attachment).await;
                }
            }
        });
        self.tasks
            .spawn(self.shutdown.clone().run_until_cancelled_owned(open));
    }

    /// A timeline runs, so nobody has to wait for it any more. `shards` is locked, see [`Node::write_attachments`].
    pub(super) fn tell_open(&self, key: ShardKey, id: TimelineId) {
        self.resuming.send_if_modified(|resuming| {
            let left = resuming.get_mut(&key).map(|attachment| &mut attachment.timelines);
            left.is_some_and(|left| {
                let found = left.iter().position(|spec| spec.timeline == id);
                found.map(|at| left.swap_remove(at)).is_some()
            })
        });
    }

    /// Timelines that are known to come and are not open yet.
    pub fn still_opening(&self) -> usize {
        let resuming = self.resuming.borrow();
        resuming
            .values()
            .map(|attachment| attachment.timelines.len())
            .sum()
    }

    /// A timeline of a shard. Right after a start waits until it is open.
    ///
    /// # Errors
    /// As [`Node::timeline`], or [`NodeError::Opening`].
    pub async fn find(
        &self,
        tenant: TenantId,
        shard: ShardIdentity,
        id: TimelineId,
    ) -> Result<Arc<Timeline>, NodeError> {
        match self.timeline(tenant, shard, id) {
            Err(NodeError::NotAttached { .. } | NodeError::NoTimeline(_)) => {
                self.resumed((tenant, id), |found| found == shard).await?;
                self.timeline(tenant, shard, id)
            }
            found => found,
        }
    }

    /// Waits until a timeline is open on these of its tenant's shards here, or is not going to be.
    pub(super) async fn resumed(
        &self,
        (tenant, id): (TenantId, TimelineId),
        shards: impl Fn(ShardIdentity) -> bool,
    ) -> Result<(), NodeError> {
        self.keyring().check(tenant)?;
        let is_through = |resuming: &HashMap<ShardKey, Attachment>| {
            let mut own = resuming
                .iter()
                .filter(|((of, shard), _)| *of == tenant && shards(*shard));
            own.all(|(_, attachment)| attachment.timelines.iter().all(|spec| spec.timeline != id))
        };
        if is_through(&self.resuming.borrow()) {
            return Ok(());
        }
        let _awaited = Awaited::new(self, (tenant, id));
        let mut resuming = self.resuming.subscribe();
        let through = tokio::time::timeout(PATIENCE, resuming.wait_for(is_through)).await;
        match through {
            Ok(Ok(_)) => Ok(()),
            _ => Err(NodeError::Opening(id)),
        }
    }
}
