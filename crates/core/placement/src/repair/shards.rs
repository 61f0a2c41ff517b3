//! Which shards move, and where their secondaries are.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{NodeId, ShardIdentity, TenantId};

use super::MAX_MOVES;
use crate::change::{Change, ShardMove};
use crate::choose::ExtraLoads;
use crate::command::Command;
use crate::fleet::Fleet;
use crate::liveness::{Condition, Conditions};
use crate::plan::Observed;
use crate::state::{NodeRole, State, Tenant, TenantState};

/// Shards that may be moving off live pageservers at a time. Each move pauses reads briefly and starts with a cold cache.
const MAX_OPTIONAL_MOVES: usize = 4;

pub(super) fn is_attaching(
    id: TenantId,
    tenant: &Tenant,
    observed: &Observed,
    conditions: &Conditions,
) -> bool {
    let mut shards = tenant.shards_in_force();
    tenant.state == TenantState::Active
        && shards.any(|(shard, placed)| {
            conditions.of(placed.node).is_up() && !observed.is_attached(id, shard, &placed)
        })
}

pub(super) fn plan(
    state: &State,
    observed: &Observed,
    conditions: &Conditions,
    automatic: bool,
    extra: Option<&ExtraLoads>,
) -> Vec<Command> {
    let mut mover = Mover::new(state, conditions, extra);
    mover.evacuate(|node| conditions.of(node).is_down() && (automatic || state.is_draining(node)));
    let rebalancing = state.cluster.as_ref().is_some_and(|cluster| cluster.rebalancing);
    // Tenants with a shard in motion get no further optional move, and count against the limit.
    let active = state.active_tenants();
    mover.busy = active
        .filter(|(id, tenant)| is_attaching(**id, tenant, observed, conditions))
        .map(|(id, _)| *id)
        .collect();
    if mover.moves.is_empty() {
        mover.budget = MAX_OPTIONAL_MOVES.saturating_sub(mover.busy.len());
        mover.evacuate(|node| state.is_draining(node));
        if automatic || rebalancing {
            mover.spread(if rebalancing {
                Condition::Up
            } else {
                Condition::Steady
            });
        }
        if rebalancing && extra.is_none() {
            mover.even_out();
        }
    }
    if !mover.moves.is_empty() {
        return vec![Change::MoveShards { moves: mover.moves }.into()];
    }
    let mut commands = Vec::from_iter(secondaries(state, mover.fleet));
    let all_known = state
        .nodes
        .keys()
        .all(|node| conditions.of(*node) != Condition::Unknown);
    if rebalancing && mover.busy.is_empty() && all_known {
        commands.push(Change::SetRebalancing { rebalancing: false }.into());
    }
    commands
}

/// Only the moves off nodes that are down.
pub(super) fn fail_over(state: &State, conditions: &Conditions) -> Option<Command> {
    let mut mover = Mover::new(state, conditions, None);
    mover.evacuate(|node| conditions.of(node).is_down());
    (!mover.moves.is_empty()).then(|| Change::MoveShards { moves: mover.moves }.into())
}

pub(super) fn preview(state: &State, conditions: &Conditions, extra: Option<&ExtraLoads>) -> Vec<ShardMove> {
    let mut mover = Mover::new(state, conditions, extra);
    // A rebalance begins by unpinning all tenants.
    mover.ignores_pins = true;
    mover.spread(Condition::Up);
    if extra.is_none() {
        mover.even_out();
    }
    mover.moves
}

struct Mover<'a> {
    state: &'a State,
    fleet: Fleet,
    moves: Vec<ShardMove>,
    /// The planned owner of each shard in `moves`.
    planned: BTreeMap<(TenantId, ShardIdentity), NodeId>,
    /// The most moves.
    budget: usize,
    /// Tenants that get no optional move now.
    busy: BTreeSet<TenantId>,
    ignores_pins: bool,
}

impl<'a> Mover<'a> {
    fn new(state: &'a State, conditions: &Conditions, extra: Option<&ExtraLoads>) -> Mover<'a> {
        let mut fleet = Fleet::new(state, conditions, NodeRole::Pageserver);
        if let Some(extra) = extra {
            fleet.add_loads(extra);
        }
        Mover {
            state,
            fleet,
            moves: Vec::new(),
            planned: BTreeMap::new(),
            budget: MAX_MOVES,
            busy: BTreeSet::new(),
            ignores_pins: false,
        }
    }

    fn is_full(&self) -> bool {
        self.moves.len() >= self.budget
    }

    fn push(&mut self, tenant: TenantId, shard: ShardIdentity, from: NodeId, to: NodeId) {
        self.fleet.shift(Some(from), Some(to));
        self.planned.insert((tenant, shard), to);
        self.moves.push(ShardMove {
            tenant,
            shard,
            from,
            to,
        });
    }

    /// The owners of the other shards of the same set, after the planned moves.
    fn siblings(&self, id: TenantId, tenant: &Tenant, of: ShardIdentity) -> Vec<NodeId> {
        let others = tenant
            .all_shards()
            .filter(|(shard, _)| shard.count() == of.count() && *shard != of);
        others
            .map(|(shard, placed)| self.planned.get(&(id, shard)).copied().unwrap_or(placed.node))
            .collect()
    }

    /// Moves every shard off the nodes that `leaves` selects, to its secondary if that is up.
    fn evacuate(&mut self, leaves: impl Fn(NodeId) -> bool) {
        let leaving: BTreeMap<NodeId, Condition> = self
            .fleet
            .slots()
            .iter()
            .filter(|slot| slot.load > 0 && leaves(slot.id))
            .map(|slot| (slot.id, slot.condition))
            .collect();
        if leaving.is_empty() {
            return;
        }
        for (&id, tenant) in &self.state.tenants {
            for (shard, placed) in tenant.all_shards() {
                let Some(&condition) = leaving.get(&placed.node) else {
                    continue;
                };
                if self.is_full() {
                    return;
                }
                if !condition.is_down() && (tenant.has_import() || self.busy.contains(&id)) {
                    continue;
                }
                let worst = if condition >= Condition::LongDown {
                    Condition::Flapping
                } else {
                    Condition::Up
                };
                let secondary = tenant
                    .secondary(shard.index())
                    .filter(|_| tenant.shard_count() == Some(shard.count()));
                let warm = secondary.filter(|node| {
                    self.fleet
                        .slot(*node)
                        .is_some_and(|slot| slot.open && slot.condition <= worst)
                });
                if let Some(to) = warm.or_else(|| {
                    self.fleet
                        .best(&self.siblings(id, tenant, shard), worst, |_| true)
                }) {
                    self.push(id, shard, placed.node, to);
                }
            }
        }
    }

    /// The tenants whose shards may move without need.
    fn movable(&self) -> Vec<(TenantId, &'a Tenant)> {
        let state: &'a State = self.state;
        let settled = |(id, tenant): &(&TenantId, &Tenant)| {
            tenant.state == TenantState::Active
                && !tenant.has_import()
                && tenant.split.is_empty()
                && !self.busy.contains(id)
                && (self.ignores_pins || !tenant.pinned)
        };
        state
            .tenants
            .iter()
            .filter(settled)
            .map(|(id, tenant)| (*id, tenant))
            .collect()
    }

    /// Moves a shard if there is a node, no worse than `worst`, where it shares a zone with fewer of its siblings, or else a
    /// node. With `by_load`, an equal spread on a node with at least two shards fewer also counts.
    fn improve(
        &mut self,
        (id, tenant): (TenantId, &Tenant),
        (shard, from): (ShardIdentity, NodeId),
        worst: Condition,
        by_load: bool,
    ) -> bool {
        let Some(at) = self
            .fleet
            .index(from)
            .filter(|_| !self.is_full() && !self.planned.contains_key(&(id, shard)))
        else {
            return false;
        };
        let (slots, spread) = (
            self.fleet.slots(),
            self.fleet.spread(&self.siblings(id, tenant, shard)),
        );
        let crowding = |at: usize| (spread.zones[slots[at].zone], spread.nodes[at]);
        let candidates =
            (0..slots.len()).filter(|other| slots[*other].open && slots[*other].condition <= worst);
        let Some(best) = candidates.min_by_key(|other| (crowding(*other), slots[*other].load)) else {
            return false;
        };
        let evener = by_load && crowding(best) == crowding(at) && slots[best].load + 2 <= slots[at].load;
        let better = slots[at].condition.is_up() && (crowding(best) < crowding(at) || evener);
        if better {
            let to = slots[best].id;
            self.push(id, shard, from, to);
        }
        better
    }

    /// Spreads each tenant over zones and nodes.
    fn spread(&mut self, worst: Condition) {
        let usable = self
            .fleet
            .slots()
            .iter()
            .filter(|slot| slot.open && slot.condition <= worst);
        let zones: BTreeSet<usize> = usable.map(|slot| slot.zone).collect();
        for (id, tenant) in self.movable() {
            if self.is_full() {
                return;
            }
            // Rules out most tenants without a look at every node.
            let owners: BTreeSet<NodeId> = tenant.shards.iter().map(|shard| shard.node).collect();
            let counts = self
                .fleet
                .zone_counts(tenant.shards.iter().map(|shard| &shard.node));
            let emptiest = zones.iter().map(|zone| counts[*zone]).min().unwrap_or(usize::MAX);
            if owners.len() == tenant.shards.len()
                && counts.iter().all(|count| count.saturating_sub(emptiest) < 2)
            {
                continue;
            }
            for (shard, placed) in tenant.shards_in_force() {
                self.improve((id, tenant), (shard, placed.node), worst, false);
            }
        }
    }

    /// Moves shards from the fullest pageservers to the emptiest, as far as no tenant's spread gets worse.
    fn even_out(&mut self) {
        let mut held: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        for (id, tenant) in self.movable() {
            for (shard, placed) in tenant.shards_in_force() {
                held.entry(placed.node).or_default().push(((id, tenant), shard));
            }
        }
        while !self.is_full() {
            let slots = self.fleet.slots();
            let emptiest = slots
                .iter()
                .filter(|slot| slot.open && slot.condition <= Condition::Up)
                .map(|slot| slot.load)
                .min();
            let fullest = slots
                .iter()
                .filter(|slot| held.contains_key(&slot.id))
                .max_by_key(|slot| slot.load);
            let Some(from) = fullest
                .zip(emptiest)
                .filter(|(slot, least)| slot.load >= least + 2)
                .map(|(slot, _)| slot.id)
            else {
                return;
            };
            let mut shards = held.remove(&from).unwrap_or_default();
            while let Some((tenant, shard)) = shards.pop() {
                if self.improve(tenant, (shard, from), Condition::Up, true) {
                    held.insert(from, shards);
                    break;
                }
            }
        }
    }
}

/// Gives each shard that wants one a secondary on another pageserver, in another zone if possible.
fn secondaries(state: &State, mut fleet: Fleet) -> Option<Command> {
    let wanting = || {
        state
            .tenants
            .iter()
            .filter(|(_, tenant)| tenant.secondaries.is_some())
    };
    fleet.clear_loads();
    for node in wanting().flat_map(|(_, tenant)| tenant.secondaries.iter().flat_map(|placed| placed.values()))
    {
        fleet.shift(None, Some(*node));
    }
    let (steady_zones, mut secondaries) = (fleet.steady_zones(), Vec::new());
    for (&id, tenant) in wanting() {
        for (index, owner) in tenant.placed_shards() {
            let present = tenant.secondary(index);
            let usable = present
                .and_then(|node| fleet.slot(node))
                .filter(|slot| slot.open && slot.condition < Condition::LongDown);
            let zone = fleet.slot(owner.node).map(|slot| slot.zone);
            let worst = match usable {
                None => Condition::Up,
                Some(slot)
                    if Some(slot.zone) == zone && steady_zones.iter().any(|other| *other != slot.zone) =>
                {
                    Condition::Steady
                }
                Some(_) => continue,
            };
            // Away from the owner above all, and then from its siblings, so that the shard need not move again after a failover.
            let avoided: Vec<NodeId> = tenant
                .shards
                .iter()
                .flat_map(|sibling| [sibling.node, owner.node])
                .collect();
            let node = fleet.best(&avoided, worst, |node| node != owner.node);
            if node != present && secondaries.len() < MAX_MOVES {
                fleet.shift(present, node);
                secondaries.push((id, index, node));
            }
        }
    }
    (!secondaries.is_empty()).then(|| Change::PlaceSecondaries { secondaries }.into())
}
