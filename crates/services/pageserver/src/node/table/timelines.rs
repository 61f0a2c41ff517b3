//! How single timelines are found in the shard table, enter and leave it, and change between open and closed.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use lakebed_crypto::Keyring;
use lakebed_layer::ImagePolicy;
use lakebed_types::{Generation, ShardIdentity, TenantId, TimelineId};

use super::{Shard, ShardTable, Shards, of_tenant, owned, shrink};
use crate::node::running::Running;
use crate::node::{Attached, Attachment, Closed, NodeError, ShardKey, TimelineSpec, closed};
use crate::timeline::{Identity, Timeline};

/// Dropping it ends the closed timeline's task, and wakes the requests that wait for it.
pub(super) struct ClosedEntry {
    pub closed: Arc<Closed>,
    /// Boxed, because a map has room for up to twice its entries.
    pub spec: Box<TimelineSpec>,
}

impl ClosedEntry {
    pub fn attached(&self) -> Attached {
        Attached::Closed(self.closed.clone())
    }

    pub fn parent(&self) -> Option<TimelineId> {
        self.closed.timeline.parent.map(|parent| parent.timeline)
    }
}

impl Drop for ClosedEntry {
    fn drop(&mut self) {
        self.closed.left.cancel();
    }
}

/// The shard that has this very instance of a timeline.
fn holder<'a>(shards: &'a mut Shards, timeline: &Attached) -> Option<&'a mut Shard> {
    let Identity {
        tenant,
        shard,
        timeline: id,
        ..
    } = timeline.identity();
    let shard = shards.get_mut(&(*tenant, *shard))?;
    let is_it = match timeline {
        Attached::Open(open) => Arc::ptr_eq(&shard.timelines.get(id)?.timeline, open),
        Attached::Closed(closed) => Arc::ptr_eq(&shard.closed.get(id)?.closed, closed),
    };
    is_it.then_some(shard)
}

impl ShardTable {
    pub fn find(&self, (tenant, shard): ShardKey, id: TimelineId) -> Result<Attached, NodeError> {
        let shards = self.read();
        let found = shards.get(&(tenant, shard)).filter(|found| !found.released);
        let found = found.ok_or(NodeError::NotAttached { tenant, shard })?;
        found.find(id).ok_or(NodeError::NoTimeline(id))
    }

    /// An open timeline. A closed one opens in the background.
    pub fn timeline(
        &self,
        tenant: TenantId,
        shard: ShardIdentity,
        id: TimelineId,
    ) -> Result<Arc<Timeline>, NodeError> {
        match self.find((tenant, shard), id)? {
            Attached::Open(timeline) => Ok(timeline),
            Attached::Closed(closed) => {
                closed.want();
                Err(NodeError::Opening(id))
            }
        }
    }

    /// Waits for a closed timeline to open.
    pub async fn opened(
        &self,
        key: ShardKey,
        id: TimelineId,
        keyring: &Keyring,
    ) -> Result<Arc<Timeline>, NodeError> {
        closed::opened(|| async {
            let found = self.find(key, id)?;
            if let Attached::Closed(_) = found {
                keyring.check(key.0)?;
            }
            Ok(found)
        })
        .await
    }

    /// Whether the timeline is open or closed.
    pub fn has_timeline(&self, key: ShardKey, id: TimelineId) -> bool {
        self.read().get(&key).is_some_and(|shard| shard.has(id))
    }

    pub fn catalogue_of(&self, tenant: TenantId, id: TimelineId) -> Result<Attached, NodeError> {
        let shards = self.read();
        let own =
            of_tenant(&shards, tenant).filter(|(shard, found)| shard.keeps_catalogue() && found.has(id));
        let oldest = own.min_by_key(|(shard, _)| shard.count().get());
        oldest
            .and_then(|(_, found)| found.find(id))
            .ok_or(NodeError::NoTimeline(id))
    }

    /// The open timelines.
    pub fn timelines(&self) -> Vec<Arc<Timeline>> {
        self.read().values().flat_map(Shard::open_timelines).collect()
    }

    pub fn running(&self) -> Vec<Running> {
        let shards = self.read();
        let all = shards.values().flat_map(|shard| shard.timelines.values());
        all.inspect(|running| running.usage.lend()).cloned().collect()
    }

    pub fn open_count(&self) -> usize {
        self.read().values().map(|shard| shard.timelines.len()).sum()
    }

    pub fn closed_count(&self) -> usize {
        self.read().values().map(|shard| shard.closed.len()).sum()
    }

    /// How many timelines have opened since the start.
    pub fn opened_total(&self) -> u64 {
        self.opened_total.load(Ordering::Relaxed)
    }

    /// Returns when a timeline has opened since the last call.
    pub async fn has_opened(&self) {
        self.opened.notified().await;
    }

    pub fn attached(&self) -> Vec<Attached> {
        self.read().values().flat_map(Shard::attached).collect()
    }

    /// A tenant's timelines, in one shard or in all.
    pub fn attached_to(&self, tenant: TenantId, only: Option<ShardIdentity>) -> Vec<Attached> {
        let shards = self.read();
        let own = of_tenant(&shards, tenant).filter(|(shard, _)| only.is_none_or(|only| only == *shard));
        own.flat_map(|(_, found)| found.attached()).collect()
    }

    /// Makes an opened timeline available to requests.
    pub fn insert(&self, key: ShardKey, running: Running) {
        let (id, mut shards) = (running.spec.timeline, self.write());
        if let Some(shard) = shards.get_mut(&key) {
            self.insert_into(shard, running);
        }
        // Under the lock, so that `attachments` finds the timeline in one of the two.
        self.pending.opened(key, id);
    }

    fn insert_into(&self, shard: &mut Shard, running: Running) {
        if shard.retired {
            running.timeline.retire();
        }
        shard.timelines.insert(running.spec.timeline, running);
        self.opened_total.fetch_add(1, Ordering::Relaxed);
        self.opened.notify_one();
    }

    /// Applies a new description to a timeline, which opens for that if it is closed. Returns false if it is neither.
    pub fn update(&self, key: ShardKey, spec: &TimelineSpec, images: ImagePolicy) -> bool {
        let mut shards = self.write();
        let Some(shard) = shards.get_mut(&key) else {
            return false;
        };
        if let Some(entry) = shard.closed.get_mut(&spec.timeline) {
            if *entry.spec != *spec {
                TimelineSpec::clone_from(&mut entry.spec, spec);
                entry.closed.change();
            }
            return true;
        }
        let Some(running) = shard.timelines.get_mut(&spec.timeline) else {
            return false;
        };
        if running.spec != *spec {
            running.usage.lend();
        }
        running.spec.parent = spec.parent;
        if running.spec.kept != spec.kept {
            running.spec.kept = spec.kept.clone();
            running.timeline.allow(spec.kept.clone());
        }
        if running.spec.images != spec.images {
            running.spec.images = spec.images;
            running.timeline.set_image_policy(images);
        }
        if running.spec.safekeepers != spec.safekeepers {
            running.spec.safekeepers.clone_from(&spec.safekeepers);
            running.safekeepers.send_replace(spec.safekeepers.clone());
        }
        true
    }

    /// Returns the timeline's safekeepers, if only the table and the caller have a reference to it.
    pub fn begin_closing(&self, timeline: &Arc<Timeline>) -> Option<Vec<String>> {
        let mut shards = self.write();
        let shard = holder(&mut shards, &Attached::Open(timeline.clone()))?;
        let running = shard.timelines.get(&timeline.identity.timeline)?;
        running.usage.take_lent();
        (Arc::strong_count(timeline) == 2).then(|| running.spec.safekeepers.clone())
    }

    /// Replaces a timeline by what remains of it, unless it was lent or changed since [`ShardTable::begin_closing`].
    pub fn finish_closing(&self, timeline: &Arc<Timeline>, closed: &Arc<Closed>) -> bool {
        let (id, mut shards) = (timeline.identity.timeline, self.write());
        let Some(shard) = holder(&mut shards, &Attached::Open(timeline.clone())) else {
            return false;
        };
        if shard.timelines[&id].usage.take_lent() {
            return false;
        }
        let spec = shard
            .timelines
            .remove(&id)
            .expect("it was just found")
            .spec
            .into();
        shrink(&mut shard.timelines);
        let closed = closed.clone();
        shard.closed.insert(id, ClosedEntry { closed, spec });
        true
    }

    /// Replaces a closed timeline by the result of `open` for its description, unless it has left the table.
    pub fn reopen(
        &self,
        closed: &Arc<Closed>,
        open: impl FnOnce(TimelineSpec) -> Running,
    ) -> Option<Running> {
        let mut shards = self.write();
        let shard = holder(&mut shards, &Attached::Closed(closed.clone()))?;
        let entry = shard.closed.remove(&closed.timeline.identity.timeline)?;
        let running = open(TimelineSpec::clone(&entry.spec));
        if closed.is_wanted() {
            running.usage.note();
        }
        self.insert_into(shard, running.clone());
        Some(running)
    }

    /// Makes a timeline and its descendants pending again, and returns those that were open. Returns `None` if it has left
    /// the table already.
    pub fn take_with_descendants(&self, timeline: &Attached) -> Option<(Attachment, Vec<Running>)> {
        let (identity, mut shards) = (timeline.identity(), self.write());
        let shard = holder(&mut shards, timeline)?;
        let mut attachment = Attachment {
            tenant: identity.tenant,
            shard: identity.shard,
            generation: shard.generation,
            timelines: Vec::new(),
            retired: shard.retired,
        };
        let (mut open, mut left) = (Vec::new(), vec![identity.timeline]);
        while let Some(id) = left.pop() {
            let mut has_branches = false;
            if let Some(running) = shard.timelines.remove(&id) {
                has_branches = !running.timeline.kept_history().branches.is_empty();
                attachment.timelines.push(running.spec.clone());
                open.push(running);
            } else if let Some(entry) = shard.closed.remove(&id) {
                has_branches = entry.closed.timeline.history().has_branches();
                attachment.timelines.push(TimelineSpec::clone(&entry.spec));
            }
            if has_branches {
                left.extend(shard.children(id));
            }
        }
        shard.opens_in_bulk |= attachment.timelines.len() > 1;
        self.pending.insert(attachment.clone());
        Some((attachment, open))
    }

    /// Removes a timeline that has no branches. Returns it if it was open, and the shard's other timelines.
    pub fn remove_timeline(
        &self,
        key: ShardKey,
        generation: Generation,
        timeline: TimelineId,
    ) -> Result<(Option<Running>, Vec<Attached>), NodeError> {
        let mut shards = self.write();
        let found = owned(&mut shards, key, generation)?;
        if let Some(child) = found.children(timeline).next() {
            return Err(NodeError::HasBranch { timeline, child });
        }
        if !found.has(timeline) {
            found.aborted.insert(timeline);
        }
        found.unopened.remove(&timeline);
        found.closed.remove(&timeline);
        Ok((found.timelines.remove(&timeline), found.attached().collect()))
    }
}
