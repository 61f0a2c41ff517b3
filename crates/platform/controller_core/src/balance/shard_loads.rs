//! The size and recent load of each shard. They stay with a shard when it moves, so a plan never waits for its own effect to be measured.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_placement::choose::ExtraLoads;
use lakebed_placement::{NodeRole, State};
use lakebed_proto::{convert, v1};
use lakebed_types::{NodeId, ShardIdentity, TenantId};

use super::Cooldown;

/// The rounds by which load is judged: ten minutes by default.
pub(super) const WINDOW: usize = 40;
/// A pageserver may miss this many of them.
const MAX_MISSED: u32 = 4;
/// A new leader's first rounds. They give a rebalance its rates.
const FIRST_ROUNDS: u64 = 3;
/// Added to each shard's size, so that empty ones are balanced by count.
const BASE_BYTES: f64 = (64u64 << 20) as f64;
/// Ingesting this much WAL counts as serving one page.
const WAL_BYTES_PER_PAGE: u64 = 2048;
/// Differences are relative to the mean pageserver, or to these bytes and pages a second if they are more.
pub(super) const LEAST_SCALE: [f64; 2] = [(10u64 << 30) as f64, 5000.0];

/// Pages a second, indexed by round.
pub(super) type Series = [f32; WINDOW];

#[derive(Clone)]
pub(super) struct Shard {
    /// Its owner in the last round.
    pub node: NodeId,
    layer_bytes: Option<u64>,
    pub load: Series,
    mean_load: f64,
    /// That owner's last count of pages.
    counter: Option<(Duration, u64)>,
    pub cooldown: Cooldown,
    /// It has moved since the running rebalance began.
    pub is_rebalanced: bool,
}

/// What the pageservers have reported up to one round.
#[derive(Default)]
pub struct ShardLoads {
    pub(super) round: u64,
    shards: BTreeMap<(TenantId, ShardIdentity), Shard>,
    /// A bit for each round with a complete report; the lowest is the last.
    reported: BTreeMap<NodeId, u64>,
    /// Assumed for a shard that no pageserver has reported.
    mean_bytes: u64,
    extra: ExtraLoads,
}

impl ShardLoads {
    /// The knowledge after a further round. `reports` has the pageservers that responded, with the time of each response.
    #[must_use]
    pub fn after(
        &self,
        state: &State,
        reports: &BTreeMap<NodeId, (Duration, v1::ShardLoadList)>,
    ) -> ShardLoads {
        let mut next = ShardLoads {
            round: self.round + 1,
            ..ShardLoads::default()
        };
        let is_rebalancing = is_rebalancing(state);
        for (&id, tenant) in &state.tenants {
            for (identity, placed) in tenant.shards_in_force() {
                let known = self.get(id, identity).cloned();
                let mut shard = known.unwrap_or_else(|| Shard::new(placed.node));
                let previous = std::mem::replace(&mut shard.node, placed.node);
                if previous != placed.node {
                    (shard.counter, shard.is_rebalanced) = (None, true);
                    // A drain is no sign of oscillation.
                    if !state.is_draining(previous) {
                        shard.cooldown.record(next.round);
                    }
                }
                shard.is_rebalanced &= is_rebalancing;
                next.shards.insert((id, identity), shard);
            }
        }
        for (&node, _) in state
            .nodes
            .iter()
            .filter(|(_, node)| node.role == NodeRole::Pageserver)
        {
            let report = reports.get(&node);
            let is_complete = report.is_some_and(|(_, list)| !list.opening);
            let earlier = self.reported.get(&node).unwrap_or(&0);
            next.reported.insert(node, earlier << 1 | u64::from(is_complete));
            let Some((at, list)) = report else { continue };
            for load in &list.shards {
                let key = convert::shard(load.shard.as_ref()).ok();
                // A former owner reports a shard until it has released it.
                if let Some(shard) = key
                    .and_then(|key| next.shards.get_mut(&key))
                    .filter(|shard| shard.node == node)
                {
                    shard.record(next.round, *at, load, is_complete);
                }
            }
        }
        let sizes = next.shards.values().filter_map(|shard| shard.layer_bytes);
        next.mean_bytes = sizes.clone().fold(0, u64::saturating_add) / sizes.count().max(1) as u64;
        next.extra = next.weigh_nodes();
        next
    }

    /// Whether a rebalance must wait for further rounds, which should therefore follow quickly.
    pub fn is_starting(&self) -> bool {
        self.round < FIRST_ROUNDS
    }

    /// Steers new and displaced shards to the pageservers that have the least.
    pub fn extra(&self) -> &ExtraLoads {
        &self.extra
    }

    pub(super) fn get(&self, tenant: TenantId, shard: ShardIdentity) -> Option<&Shard> {
        self.shards.get(&(tenant, shard))
    }

    /// Whether a pageserver has reported in the last round, and in nearly all of the window.
    pub(super) fn is_measured(&self, node: NodeId) -> bool {
        let rounds = self.reported.get(&node).unwrap_or(&0) & ((1 << WINDOW) - 1);
        rounds & 1 == 1 && rounds.count_ones() + MAX_MISSED >= WINDOW as u32
    }

    /// Bytes, and mean pages a second.
    pub(super) fn weight(&self, shard: Option<&Shard>) -> [f64; 2] {
        let bytes = shard
            .and_then(|shard| shard.layer_bytes)
            .unwrap_or(self.mean_bytes);
        [
            bytes as f64 + BASE_BYTES,
            shard.map_or(0.0, |shard| shard.mean_load),
        ]
    }

    fn weigh_nodes(&self) -> ExtraLoads {
        let mut nodes: BTreeMap<NodeId, (f64, [f64; 2])> = self
            .reported
            .keys()
            .map(|node| (*node, Default::default()))
            .collect();
        for shard in self.shards.values() {
            let ((count, sum), weight) = (nodes.entry(shard.node).or_default(), self.weight(Some(shard)));
            (*count, *sum) = (*count + 1.0, [sum[0] + weight[0], sum[1] + weight[1]]);
        }
        let total = [0, 1].map(|part| nodes.values().map(|(_, sum)| sum[part]).sum::<f64>());
        // Its larger share of the cluster, in average shards, less its count.
        let excess = |(count, sum): &(f64, [f64; 2])| {
            let parts = (0..2).filter(|part| total[*part] >= LEAST_SCALE[*part]);
            let share = parts.map(|part| sum[part] / total[part]).reduce(f64::max);
            share.map_or(0.0, |share| share * self.shards.len() as f64 - count)
        };
        let least = nodes.values().map(excess).fold(0.0, f64::min);
        nodes
            .iter()
            .map(|(node, held)| (*node, (excess(held) - least).round() as usize))
            .collect()
    }
}

impl Shard {
    fn new(node: NodeId) -> Shard {
        Shard {
            node,
            layer_bytes: None,
            load: [0.0; WINDOW],
            mean_load: 0.0,
            counter: None,
            cooldown: Cooldown::default(),
            is_rebalanced: false,
        }
    }

    /// A round without a rate keeps the sample of the previous window.
    fn record(&mut self, round: u64, at: Duration, report: &v1::ShardLoad, is_complete: bool) {
        self.layer_bytes = self
            .layer_bytes
            .filter(|_| !is_complete)
            .max(Some(report.layer_bytes));
        let pages = report
            .pages_served
            .saturating_add(report.wal_bytes_ingested / WAL_BYTES_PER_PAGE);
        let previous = self.counter.replace((at, pages));
        if let Some((since, before)) = previous.filter(|(since, before)| *since < at && *before <= pages) {
            let rate = (pages - before) as f32 / (at - since).as_secs_f32();
            self.load[round as usize % WINDOW] = rate;
            // Until the window is full, the mean so far stands in for the rest.
            if let Some((seen, rest)) = self.load.split_at_mut_checked(round as usize + 1) {
                let (first, rates) = seen.split_at_mut(2);
                first.fill(mean(rates) as f32);
                rest.fill(first[0]);
            }
            self.mean_load = mean(&self.load);
        }
    }
}

pub(super) fn mean(samples: &[f32]) -> f64 {
    f64::from(samples.iter().sum::<f32>()) / samples.len() as f64
}

pub(crate) fn is_rebalancing(state: &State) -> bool {
    state.cluster.as_ref().is_some_and(|cluster| cluster.rebalancing)
}
