//! The shards that a node holds, with their generations and timelines. Nothing here does I/O.

mod timelines;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use lakebed_types::{Generation, ShardCount, ShardIdentity, TenantId, TimelineId};
use tokio::sync::{Notify, OwnedMutexGuard};

use self::timelines::ClosedEntry;
use super::pending::PendingOpens;
use super::running::Running;
use super::{Attached, Attachment, NodeError, ShardKey, TimelineSpec};
use crate::metrics::ShardTotals;
use crate::timeline::Timeline;

struct Shard {
    generation: Generation,
    timelines: HashMap<TimelineId, Running>,
    closed: HashMap<TimelineId, ClosedEntry>,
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
            closed: Default::default(),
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
        self.timelines.values().map(Running::lend)
    }

    fn attached(&self) -> impl Iterator<Item = Attached> {
        let closed = self.closed.values().map(ClosedEntry::attached);
        self.open_timelines().map(Attached::Open).chain(closed)
    }

    fn count(&self) -> usize {
        self.timelines.len() + self.closed.len()
    }

    /// Whether the timeline is open or closed.
    fn has(&self, id: TimelineId) -> bool {
        self.timelines.contains_key(&id) || self.closed.contains_key(&id)
    }

    /// A lookup, which counts as a use.
    fn find(&self, id: TimelineId) -> Option<Attached> {
        let Some(running) = self.timelines.get(&id) else {
            return self.closed.get(&id).map(ClosedEntry::attached);
        };
        running.usage.note();
        Some(Attached::Open(running.lend()))
    }

    /// The timelines that read from this one.
    fn children(&self, id: TimelineId) -> impl Iterator<Item = TimelineId> {
        let open = self
            .timelines
            .iter()
            .filter(move |(_, it)| it.timeline.hangs_on(id));
        let closed = self.closed.iter().filter(move |(_, it)| it.parent() == Some(id));
        open.map(|(id, _)| *id).chain(closed.map(|(id, _)| *id))
    }

    fn spec(&self, id: TimelineId) -> Option<&TimelineSpec> {
        let open = self.timelines.get(&id).map(|running| &running.spec);
        let closed = || self.closed.get(&id).map(|entry| &*entry.spec);
        open.or_else(closed).or_else(|| self.unopened.get(&id))
    }

    fn take_running(&mut self) -> Vec<Running> {
        self.closed.clear();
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
    opened: Notify,
    opened_total: AtomicU64,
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

    pub fn totals(&self, key: ShardKey) -> Arc<ShardTotals> {
        self.read()
            .get(&key)
            .map(|shard| shard.totals.clone())
            .unwrap_or_default()
    }

    /// Of the shards that have a timeline.
    pub fn all_totals(&self) -> Vec<(ShardKey, Arc<ShardTotals>)> {
        let shards = self.read();
        let open = shards.iter().filter(|(_, shard)| shard.count() > 0);
        open.map(|(key, shard)| (*key, shard.totals.clone())).collect()
    }

    pub fn timeline_count(&self) -> u64 {
        self.read().values().map(|shard| shard.count() as u64).sum()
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

    /// A tenant's plaintext layers in object storage. A timeline that is not opened yet counts as one.
    pub fn plaintext_objects(&self, tenant: TenantId) -> u64 {
        let shards = self.read();
        let pending = self.pending.shards();
        let pending = pending.iter().filter(|(key, _)| key.0 == tenant);
        let pending = pending.map(|(_, attachment)| attachment.timelines.len() as u64);
        let held = of_tenant(&shards, tenant).filter(|(_, shard)| !shard.dropped);
        let held = held.map(|(_, shard)| {
            let attached = shard.attached().map(|timeline| timeline.plaintext_objects());
            attached.sum::<u64>() + shard.unopened.len() as u64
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
            let closed = found
                .closed
                .values()
                .map(|entry| TimelineSpec::clone(&entry.spec));
            let mut left = found.unopened.clone();
            let expected = pending.remove(&(*tenant, *shard));
            let expected = expected.into_iter().flat_map(|expected| expected.timelines);
            left.extend(expected.map(|spec| (spec.timeline, spec)));
            // One that is about to be reopened may still run.
            left.retain(|timeline, _| !found.has(*timeline));
            Attachment {
                tenant: *tenant,
                shard: *shard,
                generation: found.generation,
                retired: found.retired,
                timelines: running.chain(closed).chain(left.into_values()).collect(),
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
        for spec in &changed {
            if !shard.has(spec.timeline) {
                shard.unopened.insert(spec.timeline, TimelineSpec::clone(spec));
            }
        }
        changed.iter().map(|spec| spec.timeline).collect()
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
            (Some(held), _) if !held.dropped && !held.has(id) => {
                Some((held.generation, held.unopened.get(&id)?.clone()))
            }
            _ => None,
        }
    }

    pub fn unlist_unopened(&self, key: ShardKey, timeline: TimelineId) {
        if let Some(shard) = self.write().get_mut(&key) {
            shard.unopened.remove(&timeline);
            shrink(&mut shard.unopened);
        }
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

    /// Marks a shard as retired, and returns the timelines that it has already.
    pub fn retire(&self, key: ShardKey, generation: Generation) -> Result<Vec<Attached>, NodeError> {
        let mut shards = self.write();
        let shard = owned(&mut shards, key, generation)?;
        shard.retired = true;
        Ok(shard.attached().collect())
    }

    /// The timelines of a new shard, or `None` if it has taken over already.
    pub fn begin_takeover(
        &self,
        key: ShardKey,
        generation: Generation,
    ) -> Result<Option<Vec<(Attached, TimelineSpec)>>, NodeError> {
        let mut shards = self.write();
        let shard = owned(&mut shards, key, generation)?;
        let open = shard
            .timelines
            .values()
            .map(|it| (Attached::Open(it.lend()), it.spec.clone()));
        let closed = shard
            .closed
            .values()
            .map(|it| (it.attached(), TimelineSpec::clone(&it.spec)));
        Ok((!shard.took_over).then(|| open.chain(closed).collect()))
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

/// Frees the room that a map needed only while a whole shard was opened.
fn shrink<T>(map: &mut HashMap<TimelineId, T>) {
    if map.len() < map.capacity() / 4 {
        map.shrink_to(map.len() * 2);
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
