//! Agents whose computes compete for processors and memory. A compute takes its demand along, and uses more where it can.

mod sizes;

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_controller_core::balance::hosts::{self, Move};
use lakebed_controller_core::index::Index;
use lakebed_controller_core::{Leader, drain, endpoints, platforms};
use lakebed_placement::Name;
use lakebed_placement::endpoint::{EndpointChange, Mode, Options};
use lakebed_placement::liveness::Timeouts;
use lakebed_placement::operation::handover::Handover;
use lakebed_placement::operation::{Effect, Kind, Operation, OperationChange, OperationId, Phase};
use lakebed_placement::policies::{Policy, PolicyChange};
use lakebed_placement::records::BranchRef;
use lakebed_placement::replicated::TableChange;
use lakebed_proto::{convert, v1};
use lakebed_types::NodeId;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::{add_tenant, cluster};
use crate::agents::heartbeat;
use crate::log::{Contents, Log};

/// A round takes a second.
const TIMEOUTS: Timeouts = Timeouts {
    steady: Duration::from_secs(4),
    ..crate::group::TIMEOUTS
};
/// In rounds of the default length.
const HOUR: u32 = 240;
const CAPACITY: [f64; 2] = [8000.0, (32u64 << 30) as f64];

fn agent(number: usize) -> Name {
    format!("a{number}").parse().unwrap()
}

/// Amounts are shares of a host's processors and memory.
#[derive(Clone, Default)]
struct Host {
    other_programs: [f64; 2],
    is_silent: bool,
    zone: &'static str,
}

struct Compute {
    host: usize,
    demand: [f64; 2],
    has_opted_in: bool,
    is_blocked: bool,
    attempts: usize,
    sizer: Option<lakebed_sizing::Sizer>,
}

struct World {
    random: StdRng,
    log: Log,
    core: Leader,
    elected: Duration,
    hosts: Vec<Host>,
    computes: BTreeMap<String, Compute>,
    /// The mutant: a move leaves no record.
    forgets_moves: bool,
}

impl World {
    /// Takes the host, demand and choice of each endpoint.
    fn new(seed: u64, hosts: usize, computes: &[(usize, [f64; 2], bool)]) -> World {
        let mut state = cluster(1);
        for _ in computes {
            add_tenant(&mut state, vec![NodeId(1)]);
        }
        let mut world = World {
            random: StdRng::seed_from_u64(seed),
            log: Log {
                state: Contents(state.into()),
                ..Log::default()
            },
            core: Leader::new(TIMEOUTS),
            elected: Duration::ZERO,
            hosts: vec![Host::default(); hosts],
            computes: BTreeMap::new(),
            forgets_moves: false,
        };
        world.store(TableChange::Begin);
        for (number, &(host, demand, has_opted_in)) in computes.iter().enumerate() {
            let (name, mut policy) = (format!("t{number}-main"), Policy::default());
            policy.auto_move = has_opted_in;
            world.apply(world.assignment(&name, agent(host)));
            let change = PolicyChange::of(world.log.state.find_endpoint(&name).unwrap(), policy);
            world.store(TableChange::Policy(Box::new(change)));
            world.computes.insert(
                name,
                Compute {
                    host,
                    demand,
                    has_opted_in,
                    is_blocked: false,
                    attempts: 0,
                    sizer: None,
                },
            );
        }
        world.elect();
        world
    }

    fn apply(&mut self, change: EndpointChange) {
        assert_eq!(self.log.apply(change.into()), Ok(true));
    }

    fn store(&mut self, change: TableChange) {
        assert_eq!(self.log.append(self.log.tables(change)), Ok(true));
    }

    fn assignment(&self, name: &str, agent: Name) -> EndpointChange {
        let found = self.log.state.find_endpoint(name).unwrap();
        EndpointChange::Assign {
            name: found.name.clone(),
            generation: found.endpoint.generation,
            agent,
            take_over: false,
        }
    }

    fn elect(&mut self) {
        (self.core, self.elected) = (Leader::new(TIMEOUTS), self.log.now);
        self.core.index = Index::of(&self.log.state);
    }

    fn demand(&self, host: usize, part: usize) -> f64 {
        let own = self.computes.values().filter(|compute| compute.host == host);
        own.map(|compute| compute.demand[part]).sum::<f64>() + self.hosts[host].other_programs[part]
    }

    /// The demand for processors varies by 20 %, with rare bursts that fill the host.
    fn report(&mut self, host: usize) -> v1::HostLoad {
        let demand = self.demand(host, 0);
        let used = demand * self.random.random_range(0.8..1.2) + f64::from(self.random.random_bool(0.03));
        let mut load = v1::HostLoad::default();
        [load.cpu_millis, load.memory_bytes] = CAPACITY.map(|amount| amount as u64);
        load.used_cpu_millis = (used.min(1.0) * CAPACITY[0]) as u64;
        load.used_memory_bytes = (self.demand(host, 1) * CAPACITY[1]) as u64;
        for (name, compute) in self.computes.iter().filter(|(_, compute)| compute.host == host) {
            let mut own = v1::ComputeLoad::default();
            own.endpoint.clone_from(name);
            own.cpu_millis = (compute.demand[0] / demand.max(1.0) * CAPACITY[0]) as u64;
            own.memory_bytes = (compute.demand[1] * CAPACITY[1]) as u64;
            load.computes.push(own);
        }
        self.report_sizes(host, &mut load);
        load
    }

    /// Returns the number of attempts.
    fn run(&mut self, rounds: u32) -> usize {
        (0..rounds).map(|_| self.round()).sum()
    }

    fn round(&mut self) -> usize {
        self.log.now += Duration::from_secs(1);
        self.core.advance(self.log.now - self.elected);
        let mut reports = BTreeMap::new();
        for host in 0..self.hosts.len() {
            let load = self.report(host);
            let mut request = heartbeat(0, load.computes.iter().map(|own| own.endpoint.clone()));
            request.agent.as_mut().unwrap().zone = self.hosts[host].zone.to_owned();
            endpoints::heartbeat(&mut self.core, &self.log.state, &agent(host), request).unwrap();
            if !self.hosts[host].is_silent && self.random.random_bool(0.99) {
                reports.insert(agent(host), load);
            }
        }
        lakebed_controller_core::balance::sizes::record(&mut self.core, &self.log.state, &reports);
        hosts::record(&mut self.core, reports);
        let orders = hosts::plan(
            &mut self.core,
            &self.log.state,
            self.log.state.0.tables(),
            self.log.unix_micros(),
        );
        orders.iter().for_each(|order| self.hand_over(order));
        orders.len()
    }

    fn hand_over(&mut self, order: &Move) {
        let assignment = self.assignment(&order.endpoint, order.to.clone());
        let to = (0..self.hosts.len())
            .find(|host| agent(*host) == order.to)
            .unwrap();
        let compute = self.computes.get_mut(&order.endpoint).unwrap();
        assert!(
            compute.has_opted_in && !self.hosts[compute.host].is_silent && !self.hosts[to].is_silent,
            "{order:?}"
        );
        compute.attempts += 1;
        let is_changed = !compute.is_blocked;
        if is_changed {
            compute.host = to;
            if let Some(sizer) = &mut compute.sizer {
                sizes::hand_over(sizer, order.to != order.from);
            }
        }
        if self.forgets_moves {
            return self.apply(assignment);
        }
        let found = self.log.state.find_endpoint(&order.endpoint).unwrap();
        let mut own = Handover::new(found, Some(order.to.clone()));
        own.pressure = Some(order.reason.clone());
        let branch = BranchRef {
            tenant: found.tenant.0,
            name: "main".parse().unwrap(),
            timeline: found.timeline.0,
        };
        let mut operation = Operation::new(OperationId(self.random.random()), branch, Kind::Handover(own), 1);
        (operation.phase, operation.is_changed) = (Phase::Ended, is_changed);
        let change = OperationChange::new(
            operation,
            (is_changed && order.to != order.from).then(|| Effect::of(assignment)),
        );
        self.store(TableChange::Operation(Box::new(change)));
    }
}

#[test]
fn crowded_hosts_are_relieved_and_no_endpoint_moves_twice() {
    for seed in super::seeds() {
        let mut random = StdRng::seed_from_u64(seed);
        // The first host lacks processors, and the second memory.
        let compute = |number: usize| match number % 2 {
            0 => (0, [random.random_range(0.1..0.25), 0.01], number > 4),
            _ => (1, [0.01, random.random_range(0.092..0.1)], number > 4),
        };
        let mut world = World::new(seed, 6, &(0..20).map(compute).collect::<Vec<_>>());
        world.hosts[2].is_silent = true;
        for _ in 0..12 {
            world.elect();
            assert_eq!(world.run(19), 0, "seed {seed}: a new leader must measure first");
            world.run(random.random_range(0..HOUR));
        }
        for host in 0..6 {
            let limit = if host < 2 { 1.05 } else { 0.8 };
            assert!(
                world.demand(host, 0) < limit && world.demand(host, 1) < 0.9,
                "seed {seed}, host {host}"
            );
        }
        assert!(
            world.computes.values().all(|compute| compute.attempts <= 1),
            "seed {seed}"
        );
    }
}

#[test]
fn endpoints_that_would_fill_any_host_part_once() {
    let mut world = World::new(0, 4, &[(0, [5.0, 0.1], true); 2]);
    assert_eq!(world.run(4 * HOUR), 1);
    let problem = world.core.agents.shortages().next().unwrap().what;
    assert!(
        problem.contains("100 % of its processors or more, but no suitable agent has room"),
        "{problem}"
    );
}

#[test]
fn pressure_that_follows_an_endpoint_moves_it_ever_less_under_any_leader() {
    let in_eight_hours = |forgets_moves| {
        let mut world = World::new(0, 2, &[(0, [0.2, 0.1], true)]);
        world.forgets_moves = forgets_moves;
        let term = |_| {
            world.hosts.fill(Host::default());
            world.hosts[world.computes["t0-main"].host].other_programs[0] = 1.0;
            world.elect();
            world.run(HOUR / 4)
        };
        (0..32).map(term).sum::<usize>()
    };
    assert_eq!(in_eight_hours(false), 4);
    assert!(in_eight_hours(true) > 30);
}

#[test]
fn a_blocked_endpoint_gives_way_to_the_next() {
    let mut world = World::new(
        0,
        2,
        &[
            (0, [0.0, 0.3], true),
            (0, [0.0, 0.2], true),
            (0, [0.0, 0.45], false),
        ],
    );
    world.computes.get_mut("t0-main").unwrap().is_blocked = true;
    assert_eq!(world.run(HOUR), 2);
    assert_eq!(world.computes["t1-main"].host, 1);
}

#[test]
fn only_a_suitable_agent_with_room_is_a_target() {
    let drained = |world: &mut World| {
        let change = drain::command(&world.core, &world.log.state, &agent(1), true, false).unwrap();
        assert_eq!(world.log.append(world.log.records(change)), Ok(true));
    };
    let has_replica = |world: &mut World| {
        let found = world.log.state.find_endpoint("t0-main").unwrap();
        let (tenant, timeline) = (found.tenant.0, found.timeline.0);
        world.apply(EndpointChange::Create {
            tenant,
            timeline,
            name: "r".parse().ok(),
            id: 9,
            mode: Mode::Replica,
            options: Options::default(),
        });
        world.apply(world.assignment("r", agent(1)));
    };
    let other_platform = |world: &mut World| {
        let (state, found) = (
            &world.log.state,
            world.log.state.find_endpoint("t0-main").unwrap(),
        );
        for number in 0..2 {
            let (mut report, mut host, mut needs) =
                <(v1::PlatformReport, v1::PlatformOfHost, v1::PlatformNeeds)>::default();
            (host.postgres_major, host.components) = (15, [("libc".to_owned(), number.to_string())].into());
            (needs.postgres_major, needs.components) = (15, host.components.clone());
            (needs.endpoint, needs.generation) = (found.name.to_string(), found.endpoint.generation);
            needs.timeline = Some(convert::timeline_ref(found.tenant.0, found.timeline.0));
            report.hosts.push(host);
            report.needs.extend((number == 0).then_some(needs));
            platforms::report(
                &mut world.core,
                state,
                state.0.tables().platforms(),
                &agent(number),
                report,
            )
            .unwrap();
        }
    };
    let obstacles: [fn(&mut World); 7] = [
        |_| (),
        |world| world.hosts[1].other_programs[0] = 0.6,
        |world| world.hosts[1].other_programs[1] = 0.6,
        |world| world.hosts[1].is_silent = true,
        drained,
        has_replica,
        other_platform,
    ];
    let moves = obstacles.map(|obstacle| {
        let mut world = World::new(0, 2, &[(0, [0.3, 0.1], true), (0, [1.0, 0.1], false)]);
        world.run(1);
        obstacle(&mut world);
        world.run(HOUR)
    });
    assert_eq!(moves, [1, 0, 0, 0, 0, 0, 0]);

    // The zones of the source, the replica and the only target.
    let moves = [["a", "b", "b"], ["a", "b", "a"], ["a", "b", "c"], ["", "", ""]].map(|zones| {
        let mut world = World::new(0, 3, &[(0, [0.3, 0.1], true), (0, [1.0, 0.1], false)]);
        for (host, zone) in world.hosts.iter_mut().zip(zones) {
            host.zone = zone;
        }
        has_replica(&mut world);
        world.run(HOUR)
    });
    assert_eq!(moves, [0, 1, 1, 1]);
}
