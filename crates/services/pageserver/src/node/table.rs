//! The shards that a node holds, with their generations and open timelines. Nothing here does I/O.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use lakebed_layer::ImagePolicy;
use lakebed_types::{Generation, ShardCount, ShardIdentity, TenantId, TimelineId};
use tokio::sync::{OwnedMutexGuard, watch};
use tokio_util::sync::CancellationToken;

use super::pending::PendingOpens;
use super::{Attachment, NodeError, ShardKey, TimelineSpec};
use crate::metrics::ShardTotals;
use crate::timeline::Timeline;

/// An open timeline, with the handles of its tasks.
#[derive(Clone)]
pub(super) struct Running {
    pub timeline: Arc<Timeline>,
    pub spec: TimelineSpec,
    /// Sends the feed its safekeepers.
    pub safekeepers: watch::Sender<Vec<String>>,
    pub stop: CancellationToken,
}

struct Shard {
    generation: Generation,
    timelines: HashMap<TimelineId, Running>,
    /// Attached timelines that are not open yet, or cannot be opened.
    unopened: HashMap<TimelineId, TimelineSpec>,
    /// Timelines that were deleted without being open, whose import may still arrive.
    aborted: HashSet<TimelineId>,
    /// The shards that it is split into are about to replace it.
    retired: bool,
    /// It has replaced the shard that it was split from.
    took_over: bool,
    /// It was removed at this generation. The entry stays, so that a delayed attach cannot bring it back.
    dropped: bool,
    /// It was dropped on this node only, because another node owns it.
    released: bool,
    /// The first generation of this node's [tenure](super::tenure).
    tenure: Generation,
    /// Many stored timelines may have to be opened, so it pays to list the shard.
    opens_in_bulk: bool,
    totals: Arc<ShardTotals>,
}

impl Shard {
    fn new(generation: Generation) -> Shard {
        Shard {
            generation,
            timelines: Default::default(),
            retired: false,
            unopened: Default::default(),
            aborted: HashSet::new(),
            took_over: false,
            dropped: false,
            released: false,
            tenure: generation,
            opens_in_bulk: false,
            totals: Arc::default(),
        }
    }

    fn open_timelines(&self) -> impl Iterator<Item = Arc<Timeline>> {
        self.timelines.values().map(|running| running.timeline.clone())
    }

    fn spec(&self, id: TimelineId) -> Option<&TimelineSpec> {
        let open = self.timelines.get(&id).map(|running| &running.spec);
        open.or_else(|| self.unopened.get(&id))
    }

    fn take_running(&mut self) -> Vec<Running> {
        std::mem::take(&mut self.timelines).into_values().collect()
    }
}

type Shards = BTreeMap<ShardKey, Shard>;

fn of_tenant(shards: &Shards, tenant: TenantId) -> impl Iterator<Item = (ShardIdentity, &Shard)> {
    let least = ShardCount::new(1).and_then(|one| ShardIdentity::new(0, one));
    let from = least
        .into_iter()
        .flat_map(move |least| shards.range((tenant, least)..));
    from.map_while(move |((of, shard), found)| (*of == tenant).then_some((*shard, found)))
}

#[derive(Default)]
pub(super) struct ShardTable {
    shards: RwLock<Shards>,
    turns: Turns,
    import_turns: Turns,
    pending: PendingOpens,
}

impl ShardTable {
    fn read(&self) -> RwLockReadGuard<'_, Shards> {
        self.shards.read().expect("the shard table's lock is poisoned")
    }

    fn write(&self) -> RwLockWriteGuard<'_, Shards> {
        self.shards.write().expect("the shard table's lock is poisoned")
    }

    pub fn pending(&self) -> &PendingOpens {
        &self.pending
    }

    /// Waits for the shard's turn, which excludes any other attach, import or removal of it.
    pub fn turn(&self, key: ShardKey) -> impl Future<Output = OwnedMutexGuard<()>> + use<> {
        self.turns.next(key)
    }

    /// Excludes other imports of a root while one gives up its [turn](Self::turn). It is taken first.
    pub fn import_turn(&self, key: ShardKey) -> impl Future<Output = OwnedMutexGuard<()>> + use<> {
        self.import_turns.next(key)
    }

    /// Whether a controller has described the timeline, which it does only once that has its data or a parent.
    pub fn is_described(&self, key: ShardKey, id: TimelineId) -> bool {
        let shards = self.read();
        shards.get(&key).is_some_and(|shard| shard.spec(id).is_some())
    }

    pub fn timeline(
        &self,
        tenant: TenantId,
        shard: ShardIdentity,
        id: TimelineId,
    ) -> Result<Arc<Timeline>, NodeError> {
        let shards = self.read();
        let found = shards
            .get(&(tenant, shard))
            .filter(|found| !found.released)
            .ok_or(NodeError::NotAttached { tenant, shard })?;
        found
            .timelines
            .get(&id)
            .map(|running| running.timeline.clone())
            .ok_or(NodeError::NoTimeline(id))
    }

    pub fn catalogue_of(&self, tenant: TenantId, id: TimelineId) -> Result<Arc<Timeline>, NodeError> {
        let shards = self.read();
        let own = of_tenant(&shards, tenant).filter(|(shard, _)| shard.keeps_catalogue());
        let found = own.filter_map(|(shard, found)| Some((shard.count().get(), found.timelines.get(&id)?)));
        found
            .min_by_key(|(count, _)| *count)
            .map(|(_, running)| running.timeline.clone())
            .ok_or(NodeError::NoTimeline(id))
    }

    pub fn timelines(&self) -> Vec<Arc<Timeline>> {
        self.read().values().flat_map(Shard::open_timelines).collect()
    }

    /// A tenant's open timelines, in one shard or in all.
    pub fn timelines_of(&self, tenant: TenantId, only: Option<ShardIdentity>) -> Vec<Arc<Timeline>> {
        let shards = self.read();
        let own = of_tenant(&shards, tenant).filter(|(shard, _)| only.is_none_or(|only| only == *shard));
        own.flat_map(|(_, found)| found.open_timelines()).collect()
    }

    pub fn totals(&self, key: ShardKey) -> Arc<ShardTotals> {
        self.read()
            .get(&key)
            .map(|shard| shard.totals.clone())
            .unwrap_or_default()
    }

    /// Of the shards that have an open timeline.
    pub fn all_totals(&self) -> Vec<(ShardKey, Arc<ShardTotals>)> {
        let shards = self.read();
        let open = shards.iter().filter(|(_, shard)| !shard.timelines.is_empty());
        open.map(|(key, shard)| (*key, shard.totals.clone())).collect()
    }

    pub fn timeline_count(&self) -> u64 {
        self.read()
            .values()
            .map(|shard| shard.timelines.len() as u64)
            .sum()
    }

    /// The shard's latest generation here, even if it was dropped.
    pub fn generation(&self, key: ShardKey) -> Option<Generation> {
        self.read().get(&key).map(|shard| shard.generation)
    }

    pub fn is_released(&self, key: ShardKey) -> bool {
        self.read().get(&key).is_some_and(|shard| shard.released)
    }

    pub fn check_owned(&self, key: ShardKey, generation: Generation) -> Result<(), NodeError> {
        owned(&mut self.write(), key, generation).map(drop)
    }

    pub fn held_shards(&self) -> HashMap<ShardKey, Generation> {
        let shards = self.read();
        let pending = self.pending.shards();
        let pending = pending.iter().map(|(key, found)| (*key, found.generation));
        let mut held: HashMap<_, _> = pending.collect();
        for (key, shard) in shards.iter().filter(|(_, shard)| !shard.dropped) {
            let known = held.entry(*key).or_insert(shard.generation);
            *known = shard.generation.max(*known);
        }
        held
    }

    /// The generation at which a shard is attached or about to be resumed.
    pub fn held_at(&self, key: ShardKey) -> Option<Generation> {
        let shards = self.read();
        let attached = shards.get(&key).filter(|shard| !shard.dropped);
        let pending = self.pending.shards().get(&key).map(|found| found.generation);
        attached.map(|shard| shard.generation).max(pending)
    }

    /// Whether a shard of the tenant is attached or about to be resumed.
    pub fn holds(&self, tenant: TenantId) -> bool {
        let shards = self.read();
        of_tenant(&shards, tenant).any(|(_, shard)| !shard.dropped)
            || self.pending.shards().keys().any(|key| key.0 == tenant)
    }

    /// A tenant's plaintext layers in object storage. A timeline that is not open counts as one.
    pub fn plaintext_objects(&self, tenant: TenantId) -> u64 {
        let shards = self.read();
        let pending = self.pending.shards();
        let pending = pending.iter().filter(|(key, _)| key.0 == tenant);
        let pending = pending.map(|(_, attachment)| attachment.timelines.len() as u64);
        let held = of_tenant(&shards, tenant).filter(|(_, shard)| !shard.dropped);
        let held = held.map(|(_, shard)| {
            let open = shard
                .open_timelines()
                .map(|timeline| timeline.encryptor().plaintext_objects());
            open.sum::<u64>() + shard.unopened.len() as u64
        });
        pending.chain(held).sum()
    }

    /// The shards to attach again after a restart.
    pub fn attachments(&self) -> Vec<Attachment> {
        let shards = self.read();
        // What is not open yet stays listed: this process may end before it is.
        let mut pending = self.pending.shards().clone();
        let attachment = |((tenant, shard), found): (&ShardKey, &Shard)| {
            let running = found.timelines.values().map(|running| running.spec.clone());
            let mut left = found.unopened.clone();
            let expected = pending.remove(&(*tenant, *shard));
            let expected = expected.into_iter().flat_map(|expected| expected.timelines);
            left.extend(expected.map(|spec| (spec.timeline, spec)));
            // One that is about to be reopened may still run.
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
        attachments.extend(pending.into_values());
        attachments
    }

    /// An attached shard, with those of these timelines that it has.
    pub fn attachment(&self, key: ShardKey, timelines: &[TimelineId]) -> Option<Attachment> {
        let shards = self.read();
        let found = shards.get(&key).filter(|shard| !shard.dropped)?;
        Some(Attachment {
            tenant: key.0,
            shard: key.1,
            generation: found.generation,
            retired: found.retired,
            timelines: timelines
                .iter()
                .filter_map(|id| found.spec(*id))
                .cloned()
                .collect(),
        })
    }

    /// Records the ownership of a shard. If the generation is new, returns the timelines of the previous one.
    pub fn claim(&self, key: ShardKey, generation: Generation) -> Result<Option<Vec<Running>>, NodeError> {
        let ((tenant, shard), mut shards) = (key, self.write());
        match shards.get(&key) {
            Some(found) if found.generation > generation => Err(stale(key, found.generation, generation)),
            Some(found) if found.generation == generation => match found.dropped {
                true => Err(NodeError::NotAttached { tenant, shard }),
                false => Ok(None),
            },
            _ => Ok(Some(replace(&mut shards, key, Shard::new(generation)))),
        }
    }

    pub fn set_tenure(&self, key: ShardKey, first: Generation) {
        if let Some(shard) = self.write().get_mut(&key) {
            shard.tenure = first;
        }
    }

    pub fn set_opens_in_bulk(&self, key: ShardKey, in_bulk: bool) {
        if let Some(shard) = self.write().get_mut(&key) {
            shard.opens_in_bulk = in_bulk;
        }
    }

    /// The start of the tenure, if timelines are to be opened without a claim. A retired shard must fence its former owners.
    pub fn defers_claims(&self, key: ShardKey) -> Option<Generation> {
        let shards = self.read();
        let shard = shards.get(&key)?;
        (shard.opens_in_bulk && !shard.retired).then_some(shard.tenure)
    }

    /// Makes an open timeline and its descendants pending again. Returns `None` if it was closed already.
    pub fn close_with_descendants(&self, timeline: &Arc<Timeline>) -> Option<(Attachment, Vec<Running>)> {
        let (identity, is_it) = (&timeline.identity, |other: &Arc<Timeline>| {
            Arc::ptr_eq(other, timeline)
        });
        let mut shards = self.write();
        let shard = shards.get_mut(&(identity.tenant, identity.shard))?;
        shard
            .timelines
            .get(&identity.timeline)
            .filter(|running| is_it(&running.timeline))?;
        let (mut closed, mut next) = (Vec::from_iter(shard.timelines.remove(&identity.timeline)), 0);
        while let Some(parent) = closed.get(next).map(|running| running.timeline.clone()) {
            if !parent.kept_history().branches.is_empty() {
                let children = shard
                    .timelines
                    .extract_if(|_, other| other.timeline.hangs_on(parent.identity.timeline));
                closed.extend(children.map(|(_, running)| running));
            }
            next += 1;
        }
        let attachment = Attachment {
            tenant: identity.tenant,
            shard: identity.shard,
            generation: shard.generation,
            timelines: closed.iter().map(|running| running.spec.clone()).collect(),
            retired: shard.retired,
        };
        shard.opens_in_bulk |= closed.len() > 1;
        self.pending.insert(attachment.clone());
        Some((attachment, closed))
    }

    /// Notes what is about to be opened. It stays in the list on local disk, whether it can be opened or not.
    /// Returns the timelines whose description is new.
    pub fn list_unopened(&self, key: ShardKey, specs: &[TimelineSpec]) -> Vec<TimelineId> {
        let mut shards = self.write();
        let Some(shard) = shards.get_mut(&key) else {
            return Vec::new();
        };
        let changed = Vec::from_iter(
            specs
                .iter()
                .filter(|spec| shard.spec(spec.timeline) != Some(spec)),
        );
        let new = changed
            .iter()
            .filter(|spec| !shard.timelines.contains_key(&spec.timeline));
        shard
            .unopened
            .extend(new.map(|&spec| (spec.timeline, spec.clone())));
        changed.iter().map(|spec| spec.timeline).collect()
    }

    /// Applies a new description to an open timeline. Returns false if it is not open.
    pub fn update(&self, key: ShardKey, spec: &TimelineSpec, images: ImagePolicy) -> bool {
        let mut shards = self.write();
        let timelines = shards.get_mut(&key).map(|shard| &mut shard.timelines);
        let Some(running) = timelines.and_then(|timelines| timelines.get_mut(&spec.timeline)) else {
            return false;
        };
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

    pub fn is_unopened(&self, key: ShardKey, timeline: TimelineId) -> bool {
        let is_listed = |shard: &Shard| shard.unopened.contains_key(&timeline);
        self.read().get(&key).is_some_and(is_listed)
    }

    /// The newest description of a timeline that is attached, or about to be resumed, and not open.
    pub fn unopened(&self, key: ShardKey, id: TimelineId) -> Option<(Generation, TimelineSpec)> {
        let shards = self.read();
        let pending = self.pending.shards();
        match (shards.get(&key), pending.get(&key)) {
            (held, Some(next)) if held.is_none_or(|held| held.generation < next.generation) => {
                let spec = next.timelines.iter().find(|spec| spec.timeline == id)?;
                Some((next.generation, spec.clone()))
            }
            (Some(held), _) if !held.dropped && !held.timelines.contains_key(&id) => {
                Some((held.generation, held.unopened.get(&id)?.clone()))
            }
            _ => None,
        }
    }

    pub fn unlist_unopened(&self, key: ShardKey, timeline: TimelineId) {
        if let Some(shard) = self.write().get_mut(&key) {
            shard.unopened.remove(&timeline);
        }
    }

    /// Makes an opened timeline available to requests.
    pub fn insert(&self, key: ShardKey, running: Running) {
        let (id, mut shards) = (running.spec.timeline, self.write());
        if let Some(shard) = shards.get_mut(&key) {
            if shard.retired {
                running.timeline.retire();
            }
            shard.timelines.insert(id, running);
        }
        // Under the lock, so that `attachments` finds the timeline in one of the two.
        self.pending.opened(key, id);
    }

    /// Removes a timeline that has no branches. Returns it if it was open, and the shard's other timelines.
    pub fn remove_timeline(
        &self,
        key: ShardKey,
        generation: Generation,
        timeline: TimelineId,
    ) -> Result<(Option<Running>, Vec<Arc<Timeline>>), NodeError> {
        let mut shards = self.write();
        let found = owned(&mut shards, key, generation)?;
        let is_child = |other: &&Running| other.timeline.hangs_on(timeline);
        if let Some(child) = found.timelines.values().find(is_child) {
            let child = child.spec.timeline;
            return Err(NodeError::HasBranch { timeline, child });
        }
        found.unopened.remove(&timeline);
        let running = found.timelines.remove(&timeline);
        found.aborted.extend(running.is_none().then_some(timeline));
        Ok((running, found.open_timelines().collect()))
    }

    /// Refuses the import of a timeline that was deleted, or into a shard that is not owned at `generation`.
    pub fn check_importable(
        &self,
        key: ShardKey,
        generation: Generation,
        timeline: TimelineId,
    ) -> Result<(), NodeError> {
        match owned(&mut self.write(), key, generation)?
            .aborted
            .contains(&timeline)
        {
            true => Err(NodeError::NoTimeline(timeline)),
            false => Ok(()),
        }
    }

    /// Marks a shard as retired, and returns the timelines that are open already.
    pub fn retire(&self, key: ShardKey, generation: Generation) -> Result<Vec<Arc<Timeline>>, NodeError> {
        let mut shards = self.write();
        let shard = owned(&mut shards, key, generation)?;
        shard.retired = true;
        Ok(shard.open_timelines().collect())
    }

    /// The timelines of a new shard, or `None` if it has taken over already.
    pub fn begin_takeover(
        &self,
        key: ShardKey,
        generation: Generation,
    ) -> Result<Option<Vec<Running>>, NodeError> {
        let mut shards = self.write();
        let shard = owned(&mut shards, key, generation)?;
        Ok((!shard.took_over).then(|| shard.timelines.values().cloned().collect()))
    }

    pub fn finish_takeover(&self, key: ShardKey, generation: Generation) -> Result<(), NodeError> {
        owned(&mut self.write(), key, generation).map(|shard| shard.took_over = true)
    }

    /// Removes a shard's timelines and lets it be claimed again, unless its generation is higher.
    pub fn begin_drop(&self, key: ShardKey, generation: Generation) -> Vec<Running> {
        match self.write().get_mut(&key) {
            Some(shard) if shard.generation <= generation => {
                (shard.dropped, shard.released) = (false, false);
                shard.take_running()
            }
            _ => Vec::new(),
        }
    }

    pub fn finish_drop(&self, key: ShardKey, generation: Generation) -> Result<(), NodeError> {
        owned(&mut self.write(), key, generation).map(|shard| shard.dropped = true)
    }

    /// Marks a shard as owned by another node, and returns its timelines.
    pub fn release(&self, key: ShardKey, generation: Generation) -> Vec<Running> {
        let mut released = Shard::new(generation);
        (released.dropped, released.released) = (true, true);
        let mut shards = self.write();
        self.pending.remove(key);
        replace(&mut shards, key, released)
    }
}

/// A lock for each shard.
#[derive(Debug, Default)]
struct Turns(Mutex<HashMap<ShardKey, Arc<tokio::sync::Mutex<()>>>>);

impl Turns {
    fn next(&self, key: ShardKey) -> impl Future<Output = OwnedMutexGuard<()>> + use<> {
        let mut turns = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        turns.entry(key).or_default().clone().lock_owned()
    }
}

/// Replaces a shard's entry, and returns the timelines of the former one.
fn replace(shards: &mut Shards, key: ShardKey, shard: Shard) -> Vec<Running> {
    let former = shards.insert(key, shard);
    former.map_or_else(Vec::new, |mut former| former.take_running())
}

fn stale((tenant, shard): ShardKey, known: Generation, asked: Generation) -> NodeError {
    NodeError::StaleGeneration {
        tenant,
        shard,
        known,
        asked,
    }
}

/// The shard, if it is owned at just this generation.
fn owned(shards: &mut Shards, key: ShardKey, generation: Generation) -> Result<&mut Shard, NodeError> {
    let (tenant, shard) = key;
    let found = shards
        .get_mut(&key)
        .filter(|found| !found.released)
        .ok_or(NodeError::NotAttached { tenant, shard })?;
    if found.generation != generation {
        return Err(stale(key, found.generation, generation));
    }
    Ok(found)
}
