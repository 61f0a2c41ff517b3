//! Shards: their owners, and more of them.
//!
//! A split makes a second set of shards beside the first. Every generation in it is above that of the shard it is a part of,
//! since layers keep their names when they are copied; whatever raises the one raises the other.

use std::collections::BTreeMap;

use lakebed_types::{Generation, NodeId, ShardCount, ShardIdentity, ShardIndex, TenantId};

use super::{Applied, changed, raise_generation};
use crate::change::ShardMove;
use crate::command::{Outcome, Rejection};
use crate::index::Draft;
use crate::state::*;

impl Draft<'_> {
    pub(super) fn move_shard(&mut self, id: TenantId, index: ShardIndex, to: NodeId) -> Applied {
        self.all_registered([&to], NodeRole::Pageserver)?;
        let draining = self.is_draining(to);
        let tenant = self.tenant_mut(id)?;
        let at = usize::from(index);
        let shard = tenant.shards.get(at).ok_or(Rejection::NoShard(index))?;
        if shard.node == to {
            return Ok(Outcome::Unchanged);
        }
        if draining {
            return Err(Rejection::DrainingPageserver(to));
        }
        change_owners(tenant, |tenant| {
            if let Some(shard) = tenant.shards.get_mut(at) {
                shard.node = to;
                raise_generation(shard);
            }
        });
        Ok(Outcome::Applied)
    }

    pub(super) fn move_shards(&mut self, moves: &[ShardMove]) -> Applied {
        self.all_registered(moves.iter().map(|planned| &planned.to), NodeRole::Pageserver)?;
        let mut moved = false;
        for planned in moves.iter().filter(|planned| planned.from != planned.to) {
            let Some(tenant) = self.get_mut(planned.tenant) else {
                continue;
            };
            change_owners(tenant, |tenant| {
                if let Some(shard) =
                    placement_mut(tenant, planned.shard).filter(|shard| shard.node == planned.from)
                {
                    shard.node = planned.to;
                    raise_generation(shard);
                    moved = true;
                }
            });
        }
        Ok(changed(moved))
    }

    pub(super) fn place_secondaries(
        &mut self,
        secondaries: &[(TenantId, ShardIndex, Option<NodeId>)],
    ) -> Applied {
        self.all_registered(
            secondaries.iter().filter_map(|(_, _, node)| node.as_ref()),
            NodeRole::Pageserver,
        )?;
        let mut placed = false;
        for &(id, index, node) in secondaries {
            let Some(tenant) = self.get_mut(id) else {
                continue;
            };
            let (Some(owner), Some(known)) = (tenant.shards.get(usize::from(index)), &mut tenant.secondaries)
            else {
                continue;
            };
            placed |= match node.filter(|node| *node != owner.node) {
                Some(node) => known.insert(index, node) != Some(node),
                None => known.remove(&index).is_some(),
            };
        }
        Ok(changed(placed))
    }

    pub(super) fn split_shards(&mut self, id: TenantId, nodes: &[NodeId]) -> Applied {
        self.all_registered(nodes, NodeRole::Pageserver)?;
        let tenant = self.tenant_mut(id)?;
        tenant.require(TenantState::Active)?;
        let (now, wanted) = (tenant.shards.len(), nodes.len());
        if now == wanted || tenant.split.len() == wanted {
            return Ok(Outcome::Unchanged);
        }
        if !tenant.split.is_empty() {
            return Err(Rejection::SplitUnderWay(tenant.split.len()));
        }
        let count = u8::try_from(wanted).ok().and_then(ShardCount::new);
        let count = count.filter(|_| wanted > now && wanted.is_multiple_of(now));
        let count = count.ok_or(Rejection::NoMultiple { now, wanted })?;
        if tenant.former.iter().any(|former| former.shard.count() == count) {
            return Err(Rejection::StillDropping(wanted));
        }
        let place = |node: &NodeId| ShardPlacement {
            node: *node,
            generation: tenant.split_generation,
        };
        tenant.split = nodes.iter().map(place).collect();
        keep_splits_above(tenant);
        Ok(Outcome::Applied)
    }

    /// Everything must be as it was when the new shards had taken over: an owner that began anew since may know less.
    pub(super) fn split_finished(
        &mut self,
        id: TenantId,
        retired: Generation,
        generations: &[Generation],
    ) -> Applied {
        let tenant = self.tenant_mut(id)?;
        let known: Vec<Generation> = tenant.split.iter().map(|shard| shard.generation).collect();
        let first = tenant.shards.first().map(|shard| shard.generation);
        if known.is_empty() || known != generations || first != Some(retired) {
            return Ok(Outcome::Unchanged);
        }
        let new = std::mem::take(&mut tenant.split);
        let old = std::mem::replace(&mut tenant.shards, new);
        give_up(tenant, old);
        tenant.secondaries.iter_mut().for_each(BTreeMap::clear);
        Ok(Outcome::Applied)
    }

    pub(crate) fn abort_split(&mut self, id: TenantId) -> Applied {
        let tenant = self.tenant_mut(id)?;
        if tenant.split.is_empty() {
            return Ok(Outcome::Unchanged);
        }
        let split = std::mem::take(&mut tenant.split);
        let used = split.iter().map(|shard| shard.generation).max();
        tenant.split_generation = used.unwrap_or_default().max(tenant.split_generation);
        give_up(tenant, split);
        // It may have been told to take no files any more.
        tenant.shards.first_mut().into_iter().for_each(raise_generation);
        Ok(Outcome::Applied)
    }

    pub(super) fn shard_dropped(
        &mut self,
        id: TenantId,
        shard: ShardIdentity,
        generation: Generation,
    ) -> Applied {
        let tenant = self.tenant_mut(id)?;
        tenant.split_generation = tenant.split_generation.max(generation);
        let before = tenant.former.len();
        tenant.former.retain(|former| former.shard != shard);
        Ok(changed(tenant.former.len() < before))
    }
}

fn placement_mut(tenant: &mut Tenant, shard: ShardIdentity) -> Option<&mut ShardPlacement> {
    let count = usize::from(shard.count().get());
    let set = [&mut tenant.shards, &mut tenant.split]
        .into_iter()
        .find(|set| set.len() == count);
    match set {
        Some(set) => set.get_mut(usize::from(shard.index())),
        None => tenant
            .former
            .iter_mut()
            .find(|former| former.shard == shard)
            .map(|former| &mut former.placement),
    }
}

/// Raises every generation of a tenant by the same step, which preserves their order.
pub(crate) fn skip_generations(tenant: &mut Tenant, step: u64) {
    let former = tenant.former.iter_mut().map(|former| &mut former.placement);
    let placements = tenant.shards.iter_mut().chain(&mut tenant.split).chain(former);
    for generation in placements
        .map(|shard| &mut shard.generation)
        .chain([&mut tenant.split_generation])
    {
        generation.0 = generation.0.saturating_add(step);
    }
}

/// Raises generations of shards, and with them those of a split.
pub(super) fn change_owners(tenant: &mut Tenant, change: impl FnOnce(&mut Tenant)) {
    let first = |shards: &[ShardPlacement]| shards.first().map(|shard| shard.generation);
    let (old, new) = (first(&tenant.shards), first(&tenant.split));
    change(tenant);
    if let Some(secondaries) = &mut tenant.secondaries {
        let owner = |index: ShardIndex| tenant.shards.get(usize::from(index)).map(|shard| shard.node);
        secondaries.retain(|index, node| owner(*index) != Some(*node));
    }
    keep_splits_above(tenant);
    // With a new generation the old shard 0 takes files again until it is retired once more, so the new one has to take over anew.
    if first(&tenant.shards) > old && first(&tenant.split) == new {
        tenant.split.first_mut().into_iter().for_each(raise_generation);
    }
}

/// Makes every generation of a split higher than those of what is copied.
fn keep_splits_above(tenant: &mut Tenant) {
    let parts = tenant.shards.len();
    for (index, part) in tenant.split.iter_mut().enumerate() {
        let whole = index.checked_rem(parts).and_then(|at| tenant.shards.get(at));
        let whole = whole.map_or(Generation(0), |whole| whole.generation);
        let above = Generation(whole.0.saturating_add(1));
        let unused = Generation(tenant.split_generation.0.saturating_add(1));
        part.generation = part.generation.max(above).max(unused);
    }
}

/// Shards that are to be deleted with all that they have.
pub(super) fn give_up(tenant: &mut Tenant, shards: Vec<ShardPlacement>) {
    let former = identified(&shards).map(|(shard, placement)| FormerShard { shard, placement });
    tenant.former.extend(former);
}
