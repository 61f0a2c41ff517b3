//! Which endpoints leave a host that stays under pressure.
//!
//! The target must stay well below the level at which it would shed the endpoint again. After each attempt, both hosts fill a new
//! window of samples before either takes part in another.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use lakebed_placement::endpoint::Located;
use lakebed_placement::operation::{Kind, Operations};
use lakebed_placement::replicated::Tables;
use lakebed_placement::{Name, State};
use lakebed_proto::v1::{self, EndpointState};

use super::{Cooldown, sizes};
use crate::Leader;
use crate::endpoints::{fitness, minimum, siblings};
use crate::health::Fitness;
use crate::platforms::{Fit, fit, is_pinned};

/// The rounds by which a host is judged: five minutes by default.
const WINDOW: usize = 20;
/// Samples of a window that may disagree with the rest, or be missing.
const OUTLIERS: usize = 2;
/// The share of its processors or memory from which a host is under pressure.
const PRESSURE: f64 = 0.9;
/// The share that a target may reach with the endpoint.
const ROOM: f64 = 0.7;
/// A compute uses more once it no longer competes.
const GROWTH: f64 = 1.25;
/// A move that frees less of the host is not worth a restart.
const LEAST_RELIEF: f64 = 0.02;
/// Moves in the cluster at a time.
const MAX_CONCURRENT: usize = 4;
/// Rounds before a failed attempt is repeated. The host's other endpoints get their turn meanwhile.
const RETRY_ROUNDS: u64 = 4 * WINDOW as u64;
/// The parts of each pair of amounts.
const RESOURCES: [&str; 2] = ["processors", "memory"];

#[derive(Default)]
struct Host {
    /// The used shares, newest first.
    samples: VecDeque<Option<[f64; 2]>>,
    capacity: [f64; 2],
    computes: Vec<v1::ComputeLoad>,
    /// The shares that it stays above and below, once its window is full.
    range: Option<([f64; 2], [f64; 2])>,
}

impl Host {
    fn record(&mut self, report: Option<v1::HostLoad>) {
        let report = report.filter(|load| load.cpu_millis > 0 && load.memory_bytes > 0);
        self.samples.push_front(report.map(|load| {
            (self.capacity, self.computes) =
                ([load.cpu_millis as f64, load.memory_bytes as f64], load.computes);
            [
                load.used_cpu_millis as f64 / self.capacity[0],
                load.used_memory_bytes as f64 / self.capacity[1],
            ]
        }));
        self.samples.truncate(WINDOW);
        let ranked = |part: usize, missing: f64, rank: usize| {
            let mut shares: Vec<f64> = self
                .samples
                .iter()
                .map(|own| own.map_or(missing, |own| own[part]))
                .collect();
            shares.sort_by(f64::total_cmp);
            shares[rank]
        };
        self.range = self.samples[0]
            .filter(|_| self.samples.len() == WINDOW)
            .map(|last| {
                (
                    [0, 1].map(|part| ranked(part, 0.0, OUTLIERS).min(last[part])),
                    [0, 1].map(|part| ranked(part, 1.0, WINDOW - 1 - OUTLIERS).max(last[part])),
                )
            });
    }

    /// The scarce resource, with its used share. A lack of memory is the more dangerous.
    fn pressure(&self) -> Option<(usize, f64)> {
        let (low, _) = self.range?;
        [1, 0]
            .into_iter()
            .map(|part| (part, low[part]))
            .find(|(_, share)| *share >= PRESSURE)
    }

    /// Its higher share with a further compute, if it has room for that.
    fn share_with(&self, need: [f64; 2]) -> Option<f64> {
        let (_, high) = self.range?;
        let [cpu, memory] = [0, 1].map(|part| high[part] + need[part] / self.capacity[part]);
        Some(cpu.max(memory)).filter(|share| *share <= ROOM)
    }
}

/// Of an automatic handover. Each has its own delays, so that new buffers do not hold up a move.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    Move,
    Buffers,
}

/// The load of the agents' hosts, and the recent moves between them.
pub(crate) struct Hosts {
    pub(super) interval: Duration,
    hosts: BTreeMap<Name, Host>,
    /// By endpoint.
    cooldowns: BTreeMap<(String, Purpose), Cooldown>,
    /// By endpoint: the round of the last attempt.
    attempts: BTreeMap<(String, Purpose), u64>,
    /// The hosts under pressure on which endpoints have opted in and cannot move.
    pub problems: Vec<v1::Problem>,
}

impl Hosts {
    pub fn new(interval: Duration) -> Hosts {
        Hosts {
            interval,
            hosts: BTreeMap::new(),
            cooldowns: BTreeMap::new(),
            attempts: BTreeMap::new(),
            problems: Vec::new(),
        }
    }

    pub fn is_under_pressure(&self, agent: &Name) -> bool {
        self.hosts.get(agent).and_then(Host::pressure).is_some()
    }

    /// Whether none of a host's last samples would have been under pressure with a further compute.
    pub(super) fn can_bear(&self, agent: &Name, need: [f64; 2], samples: usize) -> bool {
        self.hosts.get(agent).is_some_and(|host| {
            let mut known = host.samples.iter().take(samples).flatten();
            known.all(|used| (0..2).all(|part| used[part] + need[part] / host.capacity[part] < PRESSURE))
        })
    }

    /// Rounds count from 1970, so that stored operations give a new leader the cooldowns.
    fn round(&self, unix_micros: i64) -> u64 {
        unix_micros.max(0) as u64 / self.interval.as_micros() as u64
    }

    /// Follows the stored handovers, and returns how many moves run.
    fn read(&mut self, operations: &Operations, now: u64) -> usize {
        let (mut all, mut running): (Vec<_>, _) = (operations.all().collect(), 0);
        all.sort_by_key(|operation| operation.began_unix_micros);
        for operation in all {
            let Kind::Handover(own) = &operation.kind else {
                continue;
            };
            let purpose = match own.destination() {
                Some(_) => Purpose::Move,
                None if own.pressure.is_some() => Purpose::Buffers,
                None => continue,
            };
            running += usize::from(operation.is_running());
            if operation.is_running() && purpose == Purpose::Move {
                own.from
                    .iter()
                    .chain(&own.to)
                    .for_each(|agent| drop(self.hosts.remove(agent)));
            }
            // A move that was rolled back has cost a restart too.
            if operation.is_changed {
                let round = self.round(operation.began_unix_micros);
                let cooldown = self
                    .cooldowns
                    .entry((own.endpoint.to_string(), purpose))
                    .or_default();
                if cooldown.round < round {
                    // A drain or an operator's move is no sign of oscillation.
                    cooldown.moves *= u32::from(own.pressure.is_some());
                    cooldown.record(round);
                }
            }
        }
        self.cooldowns.retain(|_, cooldown| !cooldown.is_forgotten(now));
        self.attempts
            .retain(|_, round| now < *round + super::MEMORY_ROUNDS);
        running
    }

    /// Counts up to a window.
    pub(super) fn rounds_since_move(&self, agent: &Name) -> usize {
        self.hosts.get(agent).map_or(0, |host| host.samples.len())
    }

    pub(super) fn attempt(&mut self, order: &Move, unix_micros: i64) {
        let purpose = if order.to == order.from {
            Purpose::Buffers
        } else {
            Purpose::Move
        };
        if purpose == Purpose::Move {
            self.hosts
                .retain(|agent, _| ![&order.from, &order.to].contains(&agent));
        }
        self.attempts
            .insert((order.endpoint.clone(), purpose), self.round(unix_micros));
    }

    pub(super) fn may_try(&self, endpoint: &str, purpose: Purpose, unix_micros: i64) -> bool {
        let (endpoint, now) = (&(endpoint.to_owned(), purpose), self.round(unix_micros));
        self.cooldowns
            .get(endpoint)
            .is_none_or(|cooldown| cooldown.has_ended(now))
            && self
                .attempts
                .get(endpoint)
                .is_none_or(|round| now >= round + RETRY_ROUNDS)
    }
}

/// An order to hand an endpoint over without ending any session.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Move {
    /// The endpoint.
    pub endpoint: String,
    /// The agent under pressure.
    pub from: Name,
    /// The agent that has room; `from` if only the shared buffers change.
    pub to: Name,
    /// For people.
    pub reason: String,
}

impl Move {
    pub(super) fn new(endpoint: &str, from: &Name, to: Name, reason: String) -> Move {
        Move {
            endpoint: endpoint.to_owned(),
            from: from.clone(),
            to,
            reason,
        }
    }
}

/// Records a round. `reports` has the agents that responded.
pub fn record(core: &mut Leader, mut reports: BTreeMap<Name, v1::HostLoad>) {
    let agents = &mut core.agents;
    let mut known = std::mem::take(&mut agents.loads.hosts);
    for (name, _) in agents
        .peers
        .iter()
        .filter(|(name, _)| agents.peers.alive(name).is_some())
    {
        let mut host = known.remove(name).unwrap_or_default();
        host.record(reports.remove(name));
        agents.loads.hosts.insert(name.clone(), host);
    }
}

/// The moves to begin after a round.
pub fn plan(core: &mut Leader, state: &State, tables: &Tables, unix_micros: i64) -> Vec<Move> {
    let loads = &mut core.agents.loads;
    let now = loads.round(unix_micros);
    let budget = MAX_CONCURRENT.saturating_sub(loads.read(tables.operations(), now));
    let sources = loads
        .hosts
        .iter()
        .filter_map(|(name, host)| Some((name.clone(), host.pressure()?)));
    let (sources, mut moves, mut problems): (Vec<_>, _, _) = (sources.collect(), Vec::new(), Vec::new());
    let changing: BTreeSet<_> = tables
        .operations()
        .running()
        .map(|own| own.branch.timeline)
        .collect();
    for (from, (part, share)) in sources {
        if moves.len() == budget || core.agents.drains.contains(&from) {
            continue;
        }
        let (loads, pressure) = (
            &core.agents.loads,
            format!(
                "agent {from} stayed at {:.0} % of its {} or more",
                share * 100.0,
                RESOURCES[part]
            ),
        );
        let mut candidates = candidates(core, state, tables, &from, part);
        let has_candidates = !candidates.is_empty();
        candidates.retain(|(found, _)| {
            loads.may_try(found.name.as_str(), Purpose::Move, unix_micros)
                && tables.policies().of(*found).permits_handover(unix_micros)
                && !changing.contains(&found.timeline.0)
        });
        let chosen = candidates.iter().find_map(|(found, used)| {
            let (to, expected) = target(core, *found, &from, *used)?;
            let reason = format!(
                "{pressure}, and agent {to} should reach {:.0} %",
                expected * 100.0
            );
            Some(Move::new(found.name.as_str(), &from, to, reason))
        });
        if let Some(order) = chosen {
            core.agents.loads.attempt(&order, unix_micros);
            moves.push(order);
        } else if has_candidates {
            let obstacle = match candidates.first() {
                Some((found, _)) => format!("no suitable agent has room for endpoint {}", found.name),
                None => "its endpoints were moved or tried recently, or wait for their maintenance windows"
                    .to_owned(),
            };
            problems.push(v1::Problem {
                what: format!("{pressure}, but {obstacle}"),
                action: "start another agent, limit an endpoint, or see `lakebed operation list` for blocked moves".to_owned(),
            });
        }
    }
    // An endpoint gets one handover at a time.
    let ordered = moves
        .iter()
        .filter_map(|order| core.index.find(state, &order.endpoint).ok());
    let changing = changing
        .into_iter()
        .chain(ordered.map(|found| found.timeline.0))
        .collect();
    let round = sizes::Round {
        state,
        tables,
        unix_micros,
        changing: &changing,
    };
    problems.extend(round.plan(core, budget, &mut moves));
    core.agents.loads.problems = problems;
    moves
}

/// The endpoints that have opted in and would free enough of a resource, with what they use. The untried and largest come first.
fn candidates<'a>(
    core: &Leader,
    state: &'a State,
    tables: &Tables,
    agent: &Name,
    part: usize,
) -> Vec<(Located<'a>, [f64; 2])> {
    let (loads, mut all) = (&core.agents.loads, Vec::new());
    let host = &loads.hosts[agent];
    for compute in &host.computes {
        let used = [compute.cpu_millis as f64, compute.memory_bytes as f64];
        if used[part] >= LEAST_RELIEF * host.capacity[part]
            && core.agents.status(Some(agent), &compute.endpoint).state() == EndpointState::Running
            && let Ok(found) = core.index.find(state, &compute.endpoint)
            && found.endpoint.agent.as_ref() == Some(agent)
            && tables.policies().of(found).auto_move
            && !is_pinned(&core.agents, agent, found)
        {
            all.push((found, used));
        }
    }
    all.sort_by_key(|(found, used)| {
        (
            loads.attempts.get(&(found.name.to_string(), Purpose::Move)),
            std::cmp::Reverse(used[part] as u64),
        )
    });
    all
}

/// The suitable agent that would be the least used with the endpoint, and that share.
fn target(core: &Leader, found: Located<'_>, from: &Name, used: [f64; 2]) -> Option<(Name, f64)> {
    let (agents, limits) = (&core.agents, limits(found));
    let need = [0, 1].map(|part| match limits[part] > 0.0 {
        true => limits[part].min(used[part] * GROWTH),
        false => used[part] * GROWTH,
    });
    let with_room = agents
        .loads
        .hosts
        .iter()
        .filter_map(|(agent, host)| Some((agent, host.share_with(need)?)));
    let suitable = with_room.filter(|(agent, _)| {
        agents.has_headroom(agent, found.name.as_str(), minimum(found)) && suits(core, found, from, agent)
    });
    let (agent, share) = suitable.min_by(|one, other| one.1.total_cmp(&other.1))?;
    Some((agent.clone(), share))
}

fn limits(found: Located<'_>) -> [f64; 2] {
    let options = found.endpoint.options();
    [f64::from(options.cpu_millis), options.memory_bytes as f64]
}

/// Whether an agent is a safe target for an automatic move, whatever its load.
pub(super) fn suits(core: &Leader, found: Located<'_>, from: &Name, agent: &Name) -> bool {
    let (agents, siblings) = (&core.agents, siblings(found));
    let capacity = |agent| {
        agents
            .loads
            .hosts
            .get(agent)
            .map_or([0.0; 2], |host| host.capacity)
    };
    // A smaller host must not shrink the endpoint, and one failure must not take a primary with its replica.
    (0..2).all(|part| capacity(agent)[part] >= limits(found)[part].min(capacity(from)[part]))
        && !siblings.contains(&agent)
        && (!agents.shares_zone(agent, &siblings) || agents.shares_zone(from, &siblings))
        && agents.accepts(agent, found.name.as_str(), minimum(found))
        && agents.has_spare(agent, found.name.as_str(), minimum(found))
        && agents.platforms.objection(agent, found).is_none()
        && fit(agents, agent, found) == Fit::Good
        && fitness(core, agent, found) <= Fitness::Unknown
}
