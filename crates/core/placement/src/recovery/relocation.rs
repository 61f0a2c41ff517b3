//! Gives what a recovery restores from object storage the generations of a new [`Epoch`].

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{Epoch, Generation, NodeId, TenantId, TimelineId};

use crate::apply::purge_subtree;
use crate::state::{Node, NodeRole, State, Tenant, TimelineState};

/// The epoch that holds a tenant's layers.
pub fn layer_epoch(tenant: &Tenant) -> Epoch {
    let first = tenant.shards.first();
    first.map_or(Epoch::ORIGINAL, |shard| Epoch::of(shard.generation))
}

/// The epoch that holds a timeline's archived WAL.
pub fn wal_epoch(state: &State, (tenant, timeline): (TenantId, TimelineId)) -> Option<Epoch> {
    let found = state.timeline(tenant, timeline)?;
    Some(Epoch::of(found.safekeepers.generation))
}

/// Whether any objects are outside the original epoch, where earlier releases do not find them.
pub fn uses_epochs(state: &State) -> bool {
    state
        .tenants
        .values()
        .any(|tenant| layer_epoch(tenant) > Epoch::ORIGINAL)
}

/// The safekeepers that run on the disks that `state` records.
pub fn survivors(state: &State, running: &BTreeMap<NodeId, Node>) -> BTreeSet<NodeId> {
    let survives = |(id, known): &(&NodeId, &Node)| {
        let is_same = |found: &Node| (found.role, found.incarnation) == (known.role, known.incarnation);
        known.role == NodeRole::Safekeeper && !known.lost && running.get(id).is_some_and(is_same)
    };
    state.nodes.iter().filter(survives).map(|(id, _)| *id).collect()
}

/// Moves a tenant's shards and its `restored` timelines into `epoch`.
pub fn relocate(tenant: &mut Tenant, restored: impl Fn(TimelineId) -> bool, epoch: Epoch) {
    assert!(layer_epoch(tenant) < epoch, "generations only rise");
    // The recovery's own manifests have the first.
    let generation = Generation(epoch.first_generation().0 + 1);
    tenant
        .shards
        .iter_mut()
        .for_each(|shard| shard.generation = generation);
    // Their objects stay behind with the earlier epoch.
    tenant.split.clear();
    tenant.former.clear();
    for (_, timeline) in tenant.timelines.iter_mut().filter(|(id, _)| restored(**id)) {
        (timeline.safekeepers.generation, timeline.settled_generation) = (generation, generation);
    }
}

/// Deletes the `lost` timelines of a relocated tenant. Those that no surviving safekeeper `holds` are forgotten at once, so that no
/// node deletes their objects.
pub fn discard(tenant: &mut Tenant, lost: &BTreeSet<TimelineId>, holds: impl Fn(TimelineId) -> bool) {
    lost.iter().for_each(|timeline| purge_subtree(tenant, *timeline));
    let timelines = &mut tenant.timelines;
    timelines.retain(|id, timeline| timeline.state != TimelineState::Deleting || holds(*id));
    let kept: BTreeSet<TimelineId> = timelines.keys().copied().collect();
    for timeline in timelines.values_mut() {
        let is_orphan = timeline.parent.take_if(|parent| !kept.contains(parent)).is_some();
        assert!(
            !is_orphan || timeline.state == TimelineState::Deleting,
            "a live branch keeps its parent"
        );
    }
}
