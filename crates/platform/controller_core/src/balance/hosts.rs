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

use super::Cooldown;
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

/// The load of the agents' hosts, and the recent moves between them.
pub(crate) struct Hosts {
    interval: Duration,
    hosts: BTreeMap<Name, Host>,
    /// By endpoint.
    cooldowns: BTreeMap<String, Cooldown>,
    /// By endpoint: the round of the last attempt.
    attempts: BTreeMap<String, u64>,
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
            let Some(to) = own.destination() else { continue };
            if operation.is_running() {
                running += 1;
                own.from
                    .iter()
                    .chain([to])
                    .for_each(|agent| drop(self.hosts.remove(agent)));
            }
            // A move that was rolled back has cost a restart too.
            if operation.is_changed {
                let round = self.round(operation.began_unix_micros);
                let cooldown = self.cooldowns.entry(own.endpoint.to_string()).or_default();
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

    fn may_try(&self, endpoint: &str, now: u64) -> bool {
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
    /// The agent that has room.
    pub to: Name,
    /// For people.
    pub reason: String,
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
            loads.may_try(found.name.as_str(), now) && !changing.contains(&found.timeline.0)
        });
        let chosen = candidates.iter().find_map(|(found, used)| {
            let (to, expected) = target(core, *found, &from, *used)?;
            let reason = format!(
                "{pressure}, and agent {to} should reach {:.0} %",
                expected * 100.0
            );
            Some(Move {
                endpoint: found.name.to_string(),
                from: from.clone(),
                to,
                reason,
            })
        });
        if let Some(order) = chosen {
            let loads = &mut core.agents.loads;
            loads
                .hosts
                .retain(|agent, _| ![&order.from, &order.to].contains(&agent));
            loads.attempts.insert(order.endpoint.clone(), now);
            moves.push(order);
        } else if has_candidates {
            let obstacle = match candidates.first() {
                Some((found, _)) => format!("no suitable agent has room for endpoint {}", found.name),
                None => "its endpoints were moved or tried recently".to_owned(),
            };
            problems.push(v1::Problem {
                what: format!("{pressure}, but {obstacle}"),
                action: "start another agent, limit an endpoint, or see `lakebed operation list` for blocked moves".to_owned(),
            });
        }
    }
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
            loads.attempts.get(found.name.as_str()),
            std::cmp::Reverse(used[part] as u64),
        )
    });
    all
}

/// The suitable agent that would be the least used with the endpoint, and that share.
fn target(core: &Leader, found: Located<'_>, from: &Name, used: [f64; 2]) -> Option<(Name, f64)> {
    let (agents, options, siblings) = (&core.agents, found.endpoint.options(), siblings(found));
    let source = &agents.loads.hosts[from];
    let limits = [f64::from(options.cpu_millis), options.memory_bytes as f64];
    let need = [0, 1].map(|part| match limits[part] > 0.0 {
        true => limits[part].min(used[part] * GROWTH),
        false => used[part] * GROWTH,
    });
    let with_room = agents
        .loads
        .hosts
        .iter()
        .filter_map(|(agent, host)| Some((agent, host, host.share_with(need)?)));
    let suitable = with_room.filter(|(agent, host, _)| {
        // A smaller host must not shrink the endpoint, and one failure must not take a primary with its replica.
        (0..2).all(|part| host.capacity[part] >= limits[part].min(source.capacity[part]))
            && !siblings.contains(agent)
            && (!agents.shares_zone(agent, &siblings) || agents.shares_zone(from, &siblings))
            && agents.accepts(agent, found.name.as_str(), minimum(found))
            && agents.has_spare(agent, found.name.as_str(), minimum(found))
            && agents.platforms.objection(agent, found).is_none()
            && fit(agents, agent, found) == Fit::Good
            && fitness(core, agent, found) <= Fitness::Unknown
    });
    let (agent, _, share) = suitable.min_by(|one, other| one.2.total_cmp(&other.2))?;
    Some((agent.clone(), share))
}
