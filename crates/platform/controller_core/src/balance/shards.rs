//! Which shards move to even out the pageservers' sizes and loads.
//!
//! Each move lowers the sum of the squares of all pageservers' relative sizes and loads, and worsens no tenant's spread, so moves end
//! if the loads stay. Against noise, a move must clear a margin even with the source at its usual low and the target at its usual high.
//!
//! A plan visits each shard once, and all pageservers only for a shard that would gain on an ideal target.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_placement::repair::{MAX_MOVES, spread_preview};
use lakebed_placement::{Condition, Conditions, NodeRole, Observed, ShardMove, State, TenantState};
use lakebed_types::{NodeId, ShardIdentity, TenantId};

use super::shard_loads::{LEAST_SCALE, Series, Shard, ShardLoads, WINDOW, is_rebalancing, mean};

/// Shards in motion at a time. Each move pauses reads briefly and starts with a cold cache.
const MAX_CONCURRENT: usize = 4;
/// An automatic move counts against that limit for this many rounds.
const WARM_UP_ROUNDS: u64 = 4;
/// The target, with the shard, must stay this far below the source's present level. It is a share of the mean pageserver.
const AUTOMATIC_MARGIN: f64 = 0.2;
const REQUESTED_MARGIN: f64 = 0.02;

/// Moves with their reasons.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Plan {
    /// The most useful first.
    pub moves: Vec<(ShardMove, String)>,
    /// The cost of planning, in pairs of a shard and a target.
    pub comparisons: usize,
}

/// The moves to begin now: those of a running rebalance, or else automatic ones.
pub fn plan(loads: &ShardLoads, state: &State, observed: &Observed, conditions: &Conditions) -> Plan {
    let is_requested = is_rebalancing(state);
    let planner = Planner::new(loads, state, conditions, is_requested, &[]);
    let (mut busy, mut warming) = (BTreeSet::new(), 0);
    for (&id, tenant) in state.active_tenants() {
        for (shard, placed) in tenant.shards_in_force() {
            let is_recent = |known: &Shard| {
                known.node != placed.node
                    || known.cooldown.moves > 0 && loads.round < known.cooldown.round + WARM_UP_ROUNDS
            };
            warming += usize::from(!is_requested && loads.get(id, shard).is_some_and(is_recent));
            if conditions.of(placed.node).is_up() && !observed.is_attached(id, shard, &placed) {
                busy.insert(id);
            }
        }
    }
    planner.run(MAX_CONCURRENT.saturating_sub(busy.len().max(warming)), |item| {
        let may_move = match item.known {
            known if is_requested => known.is_none_or(|known| !known.is_rebalanced),
            known => {
                known.is_some_and(|known| known.node == item.owner && known.cooldown.has_ended(loads.round))
            }
        };
        may_move && !busy.contains(&item.tenant) && !state.tenants[&item.tenant].pinned
    })
}

/// An estimate of the first [`MAX_MOVES`] moves of a rebalance.
pub fn preview(loads: &ShardLoads, state: &State, conditions: &Conditions) -> Vec<ShardMove> {
    let mut moves = spread_preview(state, conditions, loads.extra());
    let plan = Planner::new(loads, state, conditions, true, &moves)
        .run(MAX_MOVES.saturating_sub(moves.len()), |_| true);
    moves.extend(plan.moves.into_iter().map(|(planned, _)| planned));
    moves
}

struct Item<'a> {
    tenant: TenantId,
    shard: ShardIdentity,
    owner: NodeId,
    known: Option<&'a Shard>,
    weight: [f64; 2],
}

/// A pageserver that may give and take shards.
struct Node {
    bytes: f64,
    load: Series,
    /// Its size with the load that it usually exceeds.
    low: [f64; 2],
    /// Its size with the load that it rarely exceeds.
    high: [f64; 2],
}

impl Node {
    const EMPTY: Node = Node {
        bytes: 0.0,
        load: [0.0; WINDOW],
        low: [0.0; 2],
        high: [0.0; 2],
    };

    fn add(&mut self, item: &Item<'_>, sign: f32) {
        self.bytes += f64::from(sign) * item.weight[0];
        if let Some(known) = item.known.filter(|_| item.weight[1] > 0.0) {
            self.load
                .iter_mut()
                .zip(known.load)
                .for_each(|(sum, own)| *sum += sign * own);
        }
    }

    fn summarize(&mut self) {
        let (mut sorted, mean) = (self.load, mean(&self.load));
        sorted.sort_by(f32::total_cmp);
        self.low = [self.bytes, mean.min(sorted[WINDOW / 5].into())];
        self.high = [self.bytes, mean.max(sorted[WINDOW - 1 - WINDOW / 5].into())];
    }

    fn weight(&self) -> [f64; 2] {
        [self.bytes, mean(&self.load)]
    }
}

struct Planner<'a> {
    state: &'a State,
    nodes: BTreeMap<NodeId, Node>,
    items: Vec<Item<'a>>,
    /// The new owners.
    planned: BTreeMap<(TenantId, ShardIdentity), NodeId>,
    scale: [f64; 2],
    margin: f64,
}

impl<'a> Planner<'a> {
    fn new(
        loads: &'a ShardLoads,
        state: &'a State,
        conditions: &Conditions,
        is_requested: bool,
        earlier: &[ShardMove],
    ) -> Planner<'a> {
        let usable = state.nodes.iter().filter(|(id, node)| {
            let is_ready = match is_requested {
                true => conditions.of(**id) <= Condition::Up,
                false => conditions.of(**id) == Condition::Steady && loads.is_measured(**id),
            };
            is_ready && node.role == NodeRole::Pageserver && !node.draining && !node.address.is_empty()
        });
        let mut nodes: BTreeMap<NodeId, Node> = usable.map(|(id, _)| (*id, Node::EMPTY)).collect();
        let planned: BTreeMap<_, _> = earlier
            .iter()
            .map(|own| ((own.tenant, own.shard), own.to))
            .collect();
        let mut items = Vec::new();
        for (&id, tenant) in &state.tenants {
            for (shard, placed) in tenant.shards_in_force() {
                let owner = planned.get(&(id, shard)).copied().unwrap_or(placed.node);
                let Some(node) = nodes.get_mut(&owner) else {
                    continue;
                };
                let known = loads.get(id, shard);
                let item = Item {
                    tenant: id,
                    shard,
                    owner,
                    known,
                    weight: loads.weight(known),
                };
                node.add(&item, 1.0);
                if owner == placed.node
                    && tenant.state == TenantState::Active
                    && tenant.split.is_empty()
                    && !tenant.has_import()
                {
                    items.push(item);
                }
            }
        }
        nodes.values_mut().for_each(Node::summarize);
        // An operator's request also evens out small shards.
        let (least, margin) = match is_requested {
            true => ([1.0, LEAST_SCALE[1]], REQUESTED_MARGIN),
            false => (LEAST_SCALE, AUTOMATIC_MARGIN),
        };
        let total = |part: usize| nodes.values().map(|node| node.weight()[part]).sum::<f64>();
        let scale = [0, 1].map(|part| least[part].max(total(part) / nodes.len().max(1) as f64));
        Planner {
            state,
            nodes,
            items,
            planned,
            scale,
            margin,
        }
    }

    /// Half of what a move takes off the sums of squares of size and of load, after the margin.
    fn gains(&self, item: &Item<'_>, source: [f64; 2], target: [f64; 2]) -> [f64; 2] {
        [0, 1].map(|part| {
            let (weight, scale) = (item.weight[part], self.scale[part]);
            weight / scale * ((source[part] - target[part] - weight) / scale - self.margin)
        })
    }

    fn run(mut self, budget: usize, may_move: impl Fn(&Item<'_>) -> bool) -> Plan {
        let ideal = [0, 1].map(|part| {
            self.nodes
                .values()
                .map(|node| node.high[part])
                .fold(f64::MAX, f64::min)
        });
        let items = std::mem::take(&mut self.items);
        let mut plan = Plan {
            moves: Vec::new(),
            comparisons: items.len(),
        };
        let promise = |item: &Item<'_>| {
            self.gains(item, self.nodes[&item.owner].low, ideal)
                .iter()
                .sum::<f64>()
        };
        let mut candidates: Vec<_> = items
            .iter()
            .map(|item| (promise(item), item))
            .filter(|(gain, item)| *gain > 0.0 && may_move(item))
            .collect();
        candidates.sort_by(|one, other| other.0.total_cmp(&one.0));
        for (_, item) in candidates {
            if plan.moves.len() == budget {
                break;
            }
            plan.comparisons += self.nodes.len();
            if let Some(to) = self.best_target(item) {
                plan.moves.push(self.assign(item, to));
            }
        }
        plan
    }

    fn best_target(&self, item: &Item<'_>) -> Option<NodeId> {
        let others = self.state.tenants[&item.tenant]
            .shards_in_force()
            .filter(|(shard, _)| *shard != item.shard);
        let (mut zones, mut owners) = (BTreeMap::<&str, usize>::new(), BTreeMap::<NodeId, usize>::new());
        for (shard, placed) in others {
            let owner = self
                .planned
                .get(&(item.tenant, shard))
                .copied()
                .unwrap_or(placed.node);
            *zones.entry(self.state.zone(owner)).or_default() += 1;
            *owners.entry(owner).or_default() += 1;
        }
        // The order by which repairs spread a tenant, so that they never undo this move.
        let crowding = |node| (zones.get(self.state.zone(node)), owners.get(&node));
        let (source, present) = (self.nodes[&item.owner].low, crowding(item.owner));
        let gains = self
            .nodes
            .iter()
            .map(|(id, node)| (self.gains(item, source, node.high).iter().sum::<f64>(), *id));
        let useful = gains.filter(|(gain, id)| *gain > 0.0 && crowding(*id) <= present);
        useful
            .max_by(|one, other| one.0.total_cmp(&other.0))
            .map(|(_, id)| id)
    }

    fn assign(&mut self, item: &Item<'_>, to: NodeId) -> (ShardMove, String) {
        let Item {
            tenant,
            shard,
            owner: from,
            ..
        } = *item;
        assert_ne!(from, to, "a shard gains nothing on its own pageserver");
        let (source, target) = (&self.nodes[&from], &self.nodes[&to]);
        let [size, load] = self.gains(item, source.low, target.high);
        let text = |[bytes, load]: [f64; 2]| {
            format!(
                "{:.1} GiB and {:.0} pages/s",
                bytes / f64::from(1 << 30),
                load.abs()
            )
        };
        let reason = format!(
            "{}: pageserver {from} had {}, pageserver {to} had {}, and the shard has {}",
            if size >= load { "size" } else { "load" },
            text(source.weight()),
            text(target.weight()),
            text(item.weight)
        );
        for (id, sign) in [(from, -1.0), (to, 1.0)] {
            self.nodes.entry(id).and_modify(|node| {
                node.add(item, sign);
                node.summarize();
            });
        }
        self.planned.insert((tenant, shard), to);
        (
            ShardMove {
                tenant,
                shard,
                from,
                to,
            },
            reason,
        )
    }
}
