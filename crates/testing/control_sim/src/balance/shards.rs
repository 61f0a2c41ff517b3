//! Pageservers whose shards differ in size and load.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_controller_core::Leader;
use lakebed_controller_core::balance::shards::{plan, preview};
use lakebed_controller_core::repairs::Repairs;
use lakebed_placement::plan::{Action, PlacedShard};
use lakebed_placement::{Call, Change, Condition, Conditions, Observed, ShardMove, State, choose};
use lakebed_proto::{convert, v1};
use lakebed_types::{NodeId, ShardCount, ShardIdentity, TenantId};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::{SAFEKEEPER, add_tenant, apply, cluster};
use crate::group::TIMEOUTS;

const ROUND: Duration = Duration::from_secs(15);
const HOUR: u32 = 240;

struct Shard {
    node: NodeId,
    /// GiB, and pages a second.
    weight: [f64; 2],
    pages: u64,
    moves: usize,
    /// Its new owner reports only part of its size.
    is_opening: bool,
}

struct World {
    random: StdRng,
    state: State,
    core: Leader,
    observed: Observed,
    conditions: Conditions,
    shards: BTreeMap<(TenantId, ShardIdentity), Shard>,
    /// The pageservers that report nothing.
    silent: BTreeSet<NodeId>,
    is_automatic: bool,
    now: Duration,
    moves: Vec<(ShardMove, String)>,
}

impl World {
    fn new(seed: u64, pageservers: u64) -> World {
        let state = cluster(pageservers);
        World {
            random: StdRng::seed_from_u64(seed),
            conditions: Conditions(
                state
                    .nodes
                    .keys()
                    .map(|node| (*node, Condition::Steady))
                    .collect(),
            ),
            state,
            core: Leader::new(TIMEOUTS),
            observed: Observed::default(),
            shards: BTreeMap::new(),
            silent: BTreeSet::new(),
            is_automatic: true,
            now: Duration::ZERO,
            moves: Vec::new(),
        }
    }

    /// Balanced by count, in three zones. The shards on one third of the nodes are larger, and those on another third busier.
    fn skewed(seed: u64, pageservers: u64, tenants: u64) -> World {
        let mut world = World::new(seed, pageservers);
        for id in 1..=pageservers {
            apply(
                &mut world.state,
                Change::SetZone {
                    node: NodeId(id),
                    zone: format!("z{}", id % 3),
                },
            );
        }
        for number in 0..tenants {
            let count = world.random.random_range(1..=3);
            let nodes: Vec<u64> = (0..count)
                .map(|index| 1 + (number + index) % pageservers)
                .collect();
            world.add(&nodes, [10.0, 1000.0]);
        }
        for shard in world.shards.values_mut() {
            for part in 0..2 {
                let is_heavy = (shard.node.0 - 1) * 3 / pageservers == 2 * part as u64;
                shard.weight[part] *= world.random.random_range(0.1..1.0) * if is_heavy { 5.0 } else { 1.0 };
            }
        }
        world
    }

    fn add(&mut self, nodes: &[u64], weight: [f64; 2]) -> TenantId {
        let tenant = add_tenant(&mut self.state, nodes.iter().copied().map(NodeId).collect());
        for (shard, placed) in self.state.tenants[&tenant].shards_in_force() {
            self.shards.insert(
                (tenant, shard),
                Shard {
                    node: placed.node,
                    weight,
                    pages: 0,
                    moves: 0,
                    is_opening: false,
                },
            );
        }
        self.attach(tenant);
        tenant
    }

    fn attach(&mut self, tenant: TenantId) {
        for (shard, placed) in self.state.tenants[&tenant].shards_in_force() {
            let shard = PlacedShard {
                shard,
                generation: placed.generation,
            };
            let action = Action::AttachShard {
                shard,
                timelines: Vec::new(),
            };
            self.observed.done(&Call {
                node: placed.node,
                address: String::new(),
                tenant,
                action,
            });
        }
    }

    fn elect(&mut self) {
        self.core = Leader::new(TIMEOUTS);
    }

    fn pageservers(&self) -> impl Iterator<Item = NodeId> {
        self.state
            .nodes
            .keys()
            .copied()
            .filter(|node| *node != SAFEKEEPER)
    }

    /// Each load varies by 80 %, with rare tenfold bursts, and some reports are lost.
    fn measure(&mut self) {
        self.now += ROUND;
        let mut reports: BTreeMap<_, _> = self
            .pageservers()
            .map(|node| (node, (self.now, v1::ShardLoadList::default())))
            .collect();
        for (&(tenant, identity), shard) in &mut self.shards {
            let noise = match self.random.random_bool(0.01) {
                true => 10.0,
                false => self.random.random_range(0.2..1.8),
            };
            shard.pages += (shard.weight[1] * noise * ROUND.as_secs_f64()) as u64;
            let (mut load, is_opening) = (v1::ShardLoad::default(), std::mem::take(&mut shard.is_opening));
            load.shard = Some(convert::shard_ref(tenant, identity));
            load.layer_bytes = if is_opening {
                0
            } else {
                (shard.weight[0] * f64::from(1 << 30)) as u64
            };
            load.pages_served = shard.pages;
            let (_, list) = reports.get_mut(&shard.node).unwrap();
            list.opening |= is_opening;
            list.shards.push(load);
        }
        reports.retain(|node, _| !self.silent.contains(node) && self.random.random_bool(0.99));
        self.core.shard_loads = self.core.shard_loads.after(&self.state, &reports).into();
    }

    /// The leader plans again after each change of the state, without a new measurement.
    fn repair(&mut self) {
        for _ in 0..=self.shards.len() {
            let loads = self.core.shard_loads.clone();
            let repairs = Repairs::plan(
                &loads,
                || &mut self.core,
                &self.state,
                &self.observed,
                &self.conditions,
                self.is_automatic,
            );
            if repairs.is_empty() {
                return;
            }
            let moves = repairs.reasons().clone();
            assert!(moves.len() <= 4, "{moves:?}");
            for command in repairs.commands(&mut self.core, false) {
                apply(&mut self.state, command);
            }
            for (planned, reason) in moves {
                assert!(
                    !reason.starts_with("spread"),
                    "a move has crowded a tenant: {planned:?}"
                );
                let shard = self.shards.get_mut(&(planned.tenant, planned.shard)).unwrap();
                (shard.node, shard.pages, shard.is_opening) = (planned.to, 0, true);
                shard.moves += 1;
                self.attach(planned.tenant);
                self.moves.push((planned, reason));
            }
        }
        panic!("the moves of one round do not end");
    }

    /// Returns the number of moves.
    fn run(&mut self, rounds: u32) -> usize {
        let before = self.moves.len();
        for round in 0..rounds {
            self.measure();
            // Longer runs plan once a minute, which saves time.
            if rounds <= 8 || round % 4 == 0 {
                self.repair();
            }
        }
        self.moves.len() - before
    }

    fn rebalance(&mut self) -> usize {
        apply(&mut self.state, Change::SetRebalancing { rebalancing: true });
        let moves = self.run(3);
        assert!(!self.state.cluster.as_ref().unwrap().rebalancing);
        moves
    }

    /// The largest and the busiest of the reporting pageservers, relative to their mean.
    fn imbalance(&self) -> [f64; 2] {
        [0, 1].map(|part| {
            let sum = |node| {
                self.shards
                    .values()
                    .filter(|shard| shard.node == node)
                    .map(|shard| shard.weight[part])
                    .sum()
            };
            let sums: Vec<f64> = self
                .pageservers()
                .filter(|node| !self.silent.contains(node))
                .map(sum)
                .collect();
            sums.iter().copied().fold(0.0, f64::max) * sums.len() as f64 / sums.iter().sum::<f64>()
        })
    }

    fn most_moves(&self) -> usize {
        self.shards.values().map(|shard| shard.moves).max().unwrap()
    }
}

#[test]
fn noisy_shards_converge_and_stay_through_elections() {
    for seed in super::seeds() {
        let mut world = World::skewed(seed, 9, 90);
        world.silent.extend((seed % 2 == 1).then_some(NodeId(5)));
        let before = world.imbalance();
        // Each election also ends all cooldowns.
        let mut term = || {
            world.elect();
            assert_eq!(world.run(30), 0, "seed {seed}: a new leader must measure first");
            let rounds = world.random.random_range(0..HOUR / 2);
            world.run(rounds)
        };
        let [early, late] = [(); 2].map(|()| (0..6).map(|_| term()).sum::<usize>());
        let (after, most) = (world.imbalance(), world.most_moves());
        println!(
            "seed {seed}: {before:.2?} to {after:.2?} by {early} + {late} moves, at most {most} of a shard"
        );
        assert!(before.iter().all(|part| *part > 2.0) && after.iter().all(|part| *part < 1.6));
        assert!(early < world.shards.len() / 2 && late <= 3 && most <= 2);
        for (index, (own, _)) in world.moves.iter().enumerate() {
            assert!(!world.silent.contains(&own.from) && !world.silent.contains(&own.to));
            let mut earlier = world.moves[..index].iter();
            assert!(
                !earlier
                    .any(|(other, _)| (other.tenant, other.shard, other.from)
                        == (own.tenant, own.shard, own.to))
            );
        }
    }
}

#[test]
fn a_dominant_shard_stays_and_new_shards_avoid_it() {
    for (weight, cause) in [
        ([500.0, 100.0], "size: pageserver 1 had 500.4 GiB"),
        ([1.0, 90_000.0], "load: pageserver 1 had"),
    ] {
        let mut world = World::new(0, 3);
        world.add(&[1], weight);
        let [pinned, neighbour, ..] = [1, 1, 2, 2, 2, 3, 3, 3].map(|node| world.add(&[node], [0.1, 300.0]));
        world.state.tenants.get_mut(&pinned).unwrap().pinned = true;
        world
            .shards
            .values_mut()
            .for_each(|shard| shard.weight[1] *= f64::from(weight[0] == 1.0));
        assert_eq!(world.run(2 * HOUR), 1, "{:?}", world.moves);
        let (planned, reason) = &world.moves[0];
        assert!(
            planned.tenant == neighbour && reason.starts_with(cause),
            "{reason}"
        );
        let (one, extra) = (ShardCount::new(1).unwrap(), world.core.shard_loads.extra());
        assert_ne!(
            choose::weighted_shards(&world.state, &world.conditions, one, None, extra).unwrap(),
            [NodeId(1)]
        );
    }
}

#[test]
fn short_bursts_move_nothing_and_a_shifting_load_is_chased_ever_less() {
    // In each period, the shards that then share the next pageserver become busy.
    let most_moves = |period: u32, forgets: bool| {
        let mut world = World::new(0, 3);
        for number in 0..12 {
            world.add(&[1 + number % 3], [0.0; 2]);
        }
        for turn in 0..7 * HOUR / period {
            for shard in world.shards.values_mut() {
                shard.weight[1] = 9000.0 * f64::from(shard.node.0 == u64::from(1 + turn % 3));
            }
            if forgets {
                world.elect();
            }
            world.run(period);
        }
        world.most_moves()
    };
    assert_eq!(most_moves(HOUR / 12, false), 0);
    assert!((1..=3).contains(&most_moves(HOUR / 2, false)));
    // The mutant: a leader without cooldowns.
    assert!(most_moves(HOUR / 2, true) > 3);
}

#[test]
fn a_rebalance_weighs_small_shards_and_counts_unreported_ones() {
    for (is_silent, expected) in [(false, 5), (true, 3)] {
        let mut world = World::new(0, 2);
        world
            .silent
            .extend([NodeId(1), NodeId(2)].into_iter().filter(|_| is_silent));
        for gib in [1.0, 0.1, 0.1, 0.1, 0.1, 0.1] {
            world.add(&[1], [gib, 0.0]);
        }
        assert_eq!(world.run(HOUR), 0);
        let announced = preview(&world.core.shard_loads, &world.state, &world.conditions).len();
        world.elect();
        assert_eq!(world.rebalance(), announced);
        assert_eq!(
            world
                .shards
                .values()
                .filter(|shard| shard.node == NodeId(1))
                .count(),
            expected
        );
        assert_eq!(world.rebalance(), 0);
    }
}

#[test]
fn thousands_of_shards_are_planned_in_linear_work() {
    let mut world = World::skewed(0, 30, 1050);
    world.is_automatic = false;
    (0..45).for_each(|_| world.measure());
    assert_eq!(world.run(1), 0);
    let cost = |world: &World| {
        plan(
            &world.core.shard_loads,
            &world.state,
            &world.observed,
            &world.conditions,
        )
        .comparisons
    };
    let (count, before, first) = (world.shards.len(), world.imbalance(), cost(&world));
    world.is_automatic = true;
    assert_eq!(world.run(4), 4, "the limit for a minute");
    let moves = world.rebalance();
    assert_eq!(world.run(8), 0);
    let (after, last) = (world.imbalance(), cost(&world));
    println!("{count} shards: {before:.2?} to {after:.2?} by {moves} moves; {first} and {last} comparisons");
    assert!(first.max(last) < 2 * count && moves < count / 2 && after.iter().all(|part| *part < 1.3));
}
