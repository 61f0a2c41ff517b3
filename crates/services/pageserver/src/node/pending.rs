//! Timelines that are about to be opened. A request for one waits, and has it opened before the others.

use std::collections::HashMap;
use std::time::Duration;

use lakebed_types::{ShardIdentity, TenantId, TimelineId};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Attachment, NodeError, ShardKey};

/// How long a request waits for its timeline to open.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of requests that wait for each timeline.
type Waiters = HashMap<(TenantId, TimelineId), usize>;

#[derive(Default)]
pub(super) struct PendingOpens {
    shards: watch::Sender<HashMap<ShardKey, Attachment>>,
    awaited: watch::Sender<Waiters>,
}

/// Ends the wait for a shard's timelines when it is dropped.
pub(super) struct Expected<'a> {
    pending: &'a PendingOpens,
    key: ShardKey,
    shutdown: &'a CancellationToken,
}

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        // A shard that a shutdown interrupted must stay in the attachment file.
        if !self.shutdown.is_cancelled() {
            self.pending.remove(self.key);
        }
    }
}

/// A request waits for a timeline, which is therefore opened before others.
pub(super) struct Awaited<'a> {
    awaited: &'a watch::Sender<Waiters>,
    timeline: (TenantId, TimelineId),
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.awaited.send_if_modified(|awaited| {
            if let Some(requests @ 2..) = awaited.get_mut(&self.timeline) {
                *requests -= 1;
            } else {
                awaited.remove(&self.timeline);
            }
            false
        });
    }
}

impl PendingOpens {
    /// The shards that are being attached, each with the timelines that are not open yet.
    pub fn shards(&self) -> watch::Ref<'_, HashMap<ShardKey, Attachment>> {
        self.shards.borrow()
    }

    pub fn watch_awaited(&self) -> watch::Receiver<Waiters> {
        self.awaited.subscribe()
    }

    pub fn insert(&self, attachment: Attachment) {
        let key = (attachment.tenant, attachment.shard);
        self.shards
            .send_modify(|shards| drop(shards.insert(key, attachment)));
    }

    pub fn remove(&self, key: ShardKey) {
        self.shards.send_modify(|shards| drop(shards.remove(&key)));
    }

    pub fn remove_on_drop<'a>(&'a self, key: ShardKey, shutdown: &'a CancellationToken) -> Expected<'a> {
        Expected {
            pending: self,
            key,
            shutdown,
        }
    }

    /// Wakes the requests that wait for a timeline.
    pub fn opened(&self, key: ShardKey, id: TimelineId) {
        self.shards.send_if_modified(|pending| {
            let left = pending.get_mut(&key).map(|attachment| &mut attachment.timelines);
            left.is_some_and(|left| {
                let found = left.iter().position(|spec| spec.timeline == id);
                found.map(|at| left.swap_remove(at)).is_some()
            })
        });
    }

    pub fn still_opening(&self) -> usize {
        let pending = self.shards.borrow();
        pending
            .values()
            .map(|attachment| attachment.timelines.len())
            .sum()
    }

    /// Has a timeline opened before others, until the result is dropped.
    pub fn prefer(&self, timeline: (TenantId, TimelineId)) -> Awaited<'_> {
        let awaited = &self.awaited;
        awaited.send_modify(|awaited| *awaited.entry(timeline).or_default() += 1);
        Awaited { awaited, timeline }
    }

    /// Waits until a timeline is open on these of its tenant's shards here, or is not going to be.
    pub async fn wait(
        &self,
        tenant: TenantId,
        id: TimelineId,
        shards: impl Fn(ShardIdentity) -> bool,
    ) -> Result<(), NodeError> {
        let is_settled = |pending: &HashMap<ShardKey, Attachment>| {
            let mut own = pending
                .iter()
                .filter(|((of, shard), _)| *of == tenant && shards(*shard));
            own.all(|(_, attachment)| attachment.timelines.iter().all(|spec| spec.timeline != id))
        };
        if is_settled(&self.shards.borrow()) {
            return Ok(());
        }
        let _awaited = self.prefer((tenant, id));
        let mut pending = self.shards.subscribe();
        let settled = tokio::time::timeout(OPEN_TIMEOUT, pending.wait_for(is_settled)).await;
        match settled {
            Ok(Ok(_)) => Ok(()),
            _ => Err(NodeError::Opening(id)),
        }
    }
}
