//! Draining an agent: it gets no new endpoints, and its running ones are moved one at a time. Suspended ones move
//! [at their next start](crate::endpoints::redirect).
//!
//! An operator's drain is stored. That of a stopping agent, a *departure*, is not, and so ends with its process.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_placement::operation::{Kind, OperationId, Operations};
use lakebed_placement::records::RecordChange;
use lakebed_placement::{Name, State, drains};
use lakebed_proto::v1::{self, EndpointState};
use tonic::{Code, Status};

use crate::Leader;
use crate::endpoints::{minimum, successor};

/// Pause between two attempts on one endpoint, each of which delays its clients.
const RETRY: Duration = Duration::from_secs(10);
/// The same after a failed start, which has cost a restart.
const RETRY_START: Duration = Duration::from_secs(300);
/// A departure ends unless the agent announces it again within this time.
const DEPARTURE_TIME: Duration = Duration::from_secs(30);
/// Time for open transactions in a departure's forced move. No operator has asked to end them, so it exceeds the default.
const LAST_WAIT_MS: u32 = 10_000;
/// A departure waits for warm caches only this long, because its agent soon forces the moves.
const WARMING_TIME: Duration = Duration::from_secs(10);
const MAX_REASONS: usize = 16;

#[derive(Default)]
struct Drain {
    force: bool,
    moving: Option<Move>,
    /// By endpoint: when its next attempt is due, and why the last failed.
    attempts: BTreeMap<String, (Duration, Option<String>)>,
    departure: Option<Departure>,
    /// The endpoints whose forced moves have failed.
    immovable: BTreeSet<String>,
}

struct Departure {
    process: u64,
    force: bool,
    began: Duration,
    until: Duration,
}

/// The drains by agent.
#[derive(Default)]
pub(crate) struct Drains(BTreeMap<Name, Drain>);

impl Drains {
    /// Follows the stored drains and the departures.
    pub fn read(&mut self, state: &State) {
        let mut before = std::mem::take(&mut self.0);
        let mut wanted: BTreeMap<Name, bool> = drains::all(state).collect();
        for (agent, drain) in &before {
            if let Some(departure) = &drain.departure {
                *wanted.entry(agent.clone()).or_default() |= departure.force;
            }
        }
        for (agent, force) in wanted {
            let mut drain = before.remove(&agent).unwrap_or_default();
            if std::mem::replace(&mut drain.force, force) != force {
                drain.attempts.clear();
                drain.immovable.clear();
            }
            self.0.insert(agent, drain);
        }
    }

    pub fn forget_moves(&mut self) {
        self.0.values_mut().for_each(|drain| drain.moving = None);
    }

    pub fn contains(&self, agent: &Name) -> bool {
        self.0.contains_key(agent)
    }

    /// Whether the agent's endpoints must leave without delay.
    pub fn is_urgent(&self, agent: &Name, now: Duration) -> bool {
        let is_late = |departure: &Departure| now >= departure.began + WARMING_TIME;
        self.0
            .get(agent)
            .is_some_and(|drain| drain.force || drain.departure.as_ref().is_some_and(is_late))
    }

    /// An endpoint whose move fails may return.
    pub fn turns_away(&self, agent: &Name, endpoint: &str) -> bool {
        self.0.get(agent).is_some_and(|drain| {
            drain
                .moving
                .as_ref()
                .is_none_or(|order| order.endpoint != endpoint)
        })
    }

    pub fn names(&self) -> impl Iterator<Item = &Name> {
        self.0.keys()
    }
}

fn read(core: &mut Leader, state: &State) {
    let peers = &core.agents.peers;
    for (agent, drain) in &mut core.agents.drains.0 {
        drain.departure.take_if(|departure| {
            let process = peers.get(agent).map(|known| known.process);
            process != Some(departure.process) || departure.until <= peers.now()
        });
    }
    core.agents.drains.read(state);
}

/// Begins or prolongs the departure of an agent's `process`.
pub fn depart(
    core: &mut Leader,
    state: &State,
    agent: &Name,
    process: u64,
    force: bool,
) -> Result<v1::DepartureProgress, Status> {
    if core.agents.peers.get(agent).map(|known| known.process) != Some(process) {
        return Err(Status::unavailable(format!(
            "the leader has not heard from this process of agent {agent}; try again"
        )));
    }
    let now = core.agents.peers.now();
    let departure = &mut core.agents.drains.0.entry(agent.clone()).or_default().departure;
    *departure = Some(Departure {
        process,
        force,
        began: departure.as_ref().map_or(now, |it| it.began),
        until: now + DEPARTURE_TIME,
    });
    read(core, state);
    let drain = &core.agents.drains.0[agent];
    let moving = drain.moving.as_ref().map(|order| &order.endpoint);
    let mut progress = v1::DepartureProgress::default();
    progress.leaving = moving.is_some().into();
    for name in core.agents.active(agent).filter(|name| Some(*name) != moving) {
        let may_leave = has_successor(core, state, name) || !force && may_get_successor(core, state, name);
        match may_leave && !drain.immovable.contains(name) {
            true => progress.leaving += 1,
            false => progress.staying += 1,
        }
    }
    Ok(progress)
}

/// The command that starts or ends a drain.
pub fn command(
    core: &Leader,
    state: &State,
    agent: &Name,
    draining: bool,
    force: bool,
) -> Result<RecordChange, Status> {
    if core.agents.peers.get(agent).is_none() && drains::all(state).all(|(name, _)| name != *agent) {
        return Err(match core.agents.is_new() {
            true => Status::unavailable(format!(
                "the new leader has not heard from agent {agent} yet; try again"
            )),
            false => Status::not_found(format!("there is no agent {agent}; see `lakebed status`")),
        });
    }
    if draining && !drains::is_possible(agent) {
        return Err(Status::invalid_argument(format!(
            "agent {agent} has a reserved name; stop it instead, or rename it"
        )));
    }
    Ok(RecordChange::DrainAgent {
        agent: agent.clone(),
        draining,
        force,
    })
}

/// An order to move a running endpoint.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Move {
    /// The draining agent.
    pub agent: Name,
    /// The agent that has room reserved for it.
    pub to: Name,
    /// The endpoint.
    pub endpoint: String,
    /// Sessions that block the move are ended.
    pub force: bool,
    /// Time for open transactions; 0 for the default.
    pub wait_ms: u32,
    /// Its handover, if that is running already.
    pub operation: Option<OperationId>,
}

fn has_successor(core: &Leader, state: &State, endpoint: &str) -> bool {
    core.index
        .find(state, endpoint)
        .is_ok_and(|found| successor(core, found).is_some())
}

/// Whether only its health rules another agent out. One that has just restarted fails checks until DNS caches have its new address.
fn may_get_successor(core: &Leader, state: &State, endpoint: &str) -> bool {
    let agents = &core.agents;
    core.index.find(state, endpoint).is_ok_and(|found| {
        let others = agents.peers.iter().map(|(other, _)| other);
        others
            .filter(|other| agents.accepts(other, endpoint, minimum(found)))
            .any(|other| agents.platforms.objection(other, found).is_none())
    })
}

/// Takes over the moves that an earlier leader began. Report the end of each to [`finished`].
pub fn resume(core: &mut Leader, state: &State, operations: &Operations) -> Vec<Move> {
    read(core, state);
    let mut moves = Vec::new();
    for operation in operations.running() {
        if let Kind::Handover(own) = &operation.kind
            && let Some((agent, to)) = own.from.as_ref().zip(own.destination())
            && let Some(drain @ Drain { moving: None, .. }) = core.agents.drains.0.get_mut(agent)
        {
            drain.moving = Some(Move {
                agent: agent.clone(),
                to: to.clone(),
                endpoint: own.endpoint.to_string(),
                force: own.force,
                wait_ms: own.wait_ms,
                operation: Some(operation.id),
            });
            moves.extend(drain.moving.clone());
        }
    }
    moves
}

/// The moves to begin now. Report the end of each to [`finished`].
pub fn plan(core: &mut Leader, state: &State) -> Vec<Move> {
    read(core, state);
    let (draining, mut moves): (Vec<Name>, _) = (core.agents.drains.names().cloned().collect(), Vec::new());
    for agent in draining {
        let current = core.agents.drains.0[&agent].moving.clone();
        let order =
            current.or_else(|| next_move(core, state, &agent).inspect(|next| moves.push(next.clone())));
        // A reservation expires unless it is renewed.
        if let Some(order) = &order
            && let Ok(found) = core.index.find(state, &order.endpoint)
            && minimum(found).fits(core.agents.room_for(&order.to, &order.endpoint))
        {
            core.agents.expect(&order.to, &order.endpoint, minimum(found));
        }
        core.agents.drains.0.entry(agent).or_default().moving = order;
    }
    moves
}

fn next_move(core: &Leader, state: &State, agent: &Name) -> Option<Move> {
    let (agents, drain) = (&core.agents, &core.agents.drains.0[agent]);
    let due = |name: &String| drain.attempts.get(name).map_or(Duration::ZERO, |(at, _)| *at);
    let mut ready: Vec<&String> = agents
        .active(agent)
        .filter(|name| {
            due(name) <= agents.peers.now()
                && agents.status(Some(agent), name).state() == EndpointState::Running
        })
        .collect();
    ready.sort_by_key(|name| due(name));
    ready.into_iter().find_map(|name| {
        let found = core
            .index
            .find(state, name)
            .ok()
            .filter(|found| found.endpoint.agent.as_ref() == Some(agent))?;
        agents
            .reservation_delay(minimum(found))
            .is_zero()
            .then_some(Move {
                agent: agent.clone(),
                to: successor(core, found)?,
                endpoint: name.clone(),
                force: drain.force,
                wait_ms: match drain.departure {
                    Some(Departure { force: true, .. }) => LAST_WAIT_MS,
                    _ => 0,
                },
                operation: None,
            })
    })
}

/// Records the end of a move.
pub fn finished(core: &mut Leader, ended: Move, failure: Option<Status>) {
    let now = core.agents.peers.now();
    if let Some(drain) = core.agents.drains.0.get_mut(&ended.agent) {
        drain.moving = None;
        let pause = match &failure {
            Some(status) if status.code() == Code::Aborted => RETRY_START,
            _ => RETRY,
        };
        if ended.force && failure.is_some() {
            drain.immovable.insert(ended.endpoint.clone());
        }
        let reason = failure.map(|status| status.message().to_owned());
        drain.attempts.insert(ended.endpoint, (now + pause, reason));
    }
}

fn waiting_for(core: &Leader, state: &State, agent: &Name, drain: &Drain) -> Vec<String> {
    if core.agents.peers.is_awaited(agent) {
        return vec![format!("agent {agent} has not reported to the new leader yet")];
    }
    let starting = drain
        .moving
        .iter()
        .map(|order| &order.endpoint)
        .filter(|name| !core.agents.is_active(agent, name));
    let reason = |name: &String| match drain.attempts.get(name) {
        _ if !has_successor(core, state, name) => {
            let objection = core.index.find(state, name).ok().and_then(|found| {
                let mut others = core.agents.peers.iter().filter(|(other, _)| *other != agent);
                others.find_map(|(other, _)| Some((other, core.agents.platforms.objection(other, found)?)))
            });
            let detail = objection.map(|(other, why)| {
                format!(" and suits it (agent {other}: {why}); see `lakebed platform adopt`")
            });
            format!(
                "endpoint {name} cannot leave agent {agent}: no other healthy agent has room{}",
                detail.unwrap_or_default()
            )
        }
        Some((_, Some(failure))) => format!("endpoint {name} cannot leave agent {agent}: {failure}"),
        _ => format!("endpoint {name} is leaving agent {agent}"),
    };
    core.agents
        .active(agent)
        .chain(starting)
        .take(MAX_REASONS)
        .map(reason)
        .collect()
}

/// The load of all agents, including drained ones that have stopped.
pub fn list(core: &mut Leader, state: &State) -> Vec<v1::AgentLoad> {
    read(core, state);
    let agents = &core.agents;
    let mut all: BTreeMap<&Name, v1::AgentInfo> = agents
        .peers
        .iter()
        .map(|(name, _)| name)
        .zip(agents.list())
        .collect();
    for name in agents.drains.names() {
        all.entry(name).or_default().name = name.to_string();
    }
    let describe = |(name, info)| {
        let (capacity, reserved) = agents.usage(name);
        let waiting = agents
            .drains
            .0
            .get(name)
            .map(|drain| waiting_for(core, state, name, drain));
        v1::AgentLoad {
            agent: Some(info),
            draining: waiting.is_some(),
            drained: waiting.as_ref().is_some_and(Vec::is_empty),
            waiting_for: waiting.unwrap_or_default(),
            cpu_millis: capacity.cpu_millis,
            memory_bytes: capacity.memory_bytes,
            reserved_cpu_millis: reserved.cpu_millis,
            reserved_memory_bytes: reserved.memory_bytes,
        }
    };
    all.into_iter().map(describe).collect()
}
