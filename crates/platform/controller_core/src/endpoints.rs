//! Which agent runs an endpoint, and when it may start the compute.
//!
//! An endpoint gets an agent on demand, and at once if it is always on or has lost its agent while running. It leaves an agent
//! that cannot run it for one that can.
//!
//! The minimums of an agent's endpoints must fit its capacity. Each decision that adds to their sum also reserves the amount.

use std::collections::BTreeSet;

use lakebed_placement::endpoint::{EndpointChange, Located, Mode};
use lakebed_placement::takeovers::Assignment;
use lakebed_placement::{Condition, Name, State, TimelineState};
use lakebed_proto::reason::{Heartbeat, Reason};
use lakebed_proto::resources::Resources;
use lakebed_proto::v1;
use lakebed_types::{TenantId, TimelineId};
use tonic::{Code, Status};

use crate::Leader;
use crate::agents::Agents;
use crate::handover::{self, Handover};
use crate::health::{Fitness, Process};
use crate::platforms::{Fit, fit, is_pinned};

/// For this long after a takeover, a start fences any writer without asking the safekeepers.
const FENCE_MICROS: i64 = 60_000_000;
/// A start that has failed on this many hosts is tried on no other.
const MAX_HOSTS: usize = 3;

/// The next step towards a usable agent.
#[derive(Debug)]
#[non_exhaustive]
pub enum Step {
    /// The endpoint has one.
    Done,
    /// Wait for heartbeats that are late, for at most six times the node timeout.
    Wait,
    /// Propose this.
    Assign(Box<EndpointChange>),
}

/// Decides where an endpoint runs.
pub fn place(core: &mut Leader, found: Located<'_>) -> Result<Step, Status> {
    let (name, owner) = (found.name.as_str(), found.endpoint.agent.as_ref());
    let minimum = minimum(found);
    if owner.is_some_and(|agent| is_pinned(&core.agents, agent, found)) {
        return Ok(Step::Done);
    }
    if let Some(agent) =
        owner.filter(|agent| core.agents.address(agent).is_some() && !core.agents.may_run(agent, name))
    {
        match redirect(core, found, agent) {
            Step::Done => {}
            step => return Ok(step),
        }
    }
    let chosen = match owner {
        Some(agent) if core.agents.can_serve(agent, name, minimum) => {
            match better_suited(core, found, agent).or_else(|| replacement(core, found, agent)) {
                None => return Ok(Step::Done),
                other => other,
            }
        }
        Some(agent) if core.agents.peers.is_awaited(agent) => return Ok(Step::Wait),
        Some(agent) if core.agents.address(agent).is_none() && core.agents.is_excused(agent, name) => {
            return Ok(Step::Wait);
        }
        // An agent that has just started is as good as a proven one: it is usually the emptiest.
        _ => core
            .agents
            .choose(&expected_siblings(&core.agents, found), name, minimum, |agent| {
                rank(core, agent, found, Fitness::Unknown)
            }),
    };
    let agents = &mut core.agents;
    let take_over = owner.is_some_and(|agent| agents.needs_fencing(agent, name));
    match chosen {
        // Its start will displace a standby.
        Some(agent) if owner == Some(&agent) => return Ok(Step::Done),
        Some(agent) => return Ok(assign(agents, found, agent, take_over)),
        None => {}
    }
    match agents.silent_with_room(name, minimum) {
        _ if agents.is_new() => Ok(Step::Wait),
        // Its host, or the leader's, may only be overloaded.
        Some(agent) if agents.peers.condition(agent) < Condition::LongDown => Ok(Step::Wait),
        _ if agents
            .drains
            .names()
            .any(|agent| agents.can_serve(agent, name, minimum)) =>
        {
            Err(Status::unavailable(format!(
                "only a drained agent has room for endpoint {name}: start another agent, or run `lakebed node drain --undo`"
            )))
        }
        Some(agent) => Err(Status::unavailable(format!(
            "no agent is running that has room for endpoint {name}: agent {agent} sends no heartbeats; see `lakebed status`"
        ))),
        None if agents.choose(&[], name, Resources::NONE, |_| ()).is_some() => {
            Err(Status::unavailable(format!(
                "no agent has room for endpoint {name}, whose minimum is {minimum}: lower it, or start another agent"
            )))
        }
        None if agents.list().iter().any(|agent| agent.alive) => Err(Status::unavailable(format!(
            "no agent has room for endpoint {name}: start another agent, or raise `max_computes`"
        ))),
        None => Err(Status::unavailable(format!(
            "no agent is running to start endpoint {name}: start one with `lakebed agent`"
        ))),
    }
}

pub(crate) fn assign(agents: &mut Agents, found: Located<'_>, agent: Name, take_over: bool) -> Step {
    if let Some(owner) = found.endpoint.agent.as_ref().filter(|_| !take_over) {
        agents.leave(owner, found.name.as_str(), found.endpoint.generation);
    }
    if take_over {
        agents.takes_over(&agent, found.name.as_str());
    }
    agents.expect(&agent, found.name.as_str(), minimum(found));
    Step::Assign(Box::new(EndpointChange::Assign {
        name: found.name.clone(),
        generation: found.endpoint.generation,
        agent,
        take_over,
    }))
}

/// Moves an endpoint off a draining agent that does not run it, as a request to start it proves. If no other agent can take the
/// endpoint, it stays: a drain must not cause an outage.
pub fn redirect(core: &mut Leader, found: Located<'_>, agent: &Name) -> Step {
    if found.endpoint.agent.as_ref() != Some(agent)
        || is_pinned(&core.agents, agent, found)
        || !core.agents.drains.turns_away(agent, found.name.as_str())
    {
        return Step::Done;
    }
    match successor(core, found) {
        Some(other) => assign(&mut core.agents, found, other, false),
        None if core.agents.is_new() => Step::Wait,
        None => Step::Done,
    }
}

/// A healthy agent that can take an endpoint from a draining one.
pub(crate) fn successor(core: &Leader, found: Located<'_>) -> Option<Name> {
    let rank = |agent: &Name| {
        let is_excluded = core.agents.platforms.objection(agent, found).is_some();
        (
            is_excluded,
            fitness(core, agent, found).max(Fitness::Unknown),
            fit(&core.agents, agent, found),
        )
    };
    let best = core
        .agents
        .choose(&siblings(found), found.name.as_str(), minimum(found), rank);
    best.filter(|agent| matches!(rank(agent), (false, Fitness::Unknown, _)))
}

/// Orders the agents for a start. A fitness better than `enough` makes no difference.
fn rank(core: &Leader, agent: &Name, found: Located<'_>, enough: Fitness) -> (bool, Fitness, Fit) {
    let fit = fit(&core.agents, agent, found);
    let has_failed = core
        .agents
        .host_failures
        .get(found.name.as_str())
        .is_some_and(|failed| failed.contains_key(agent));
    (
        fit >= Fit::Bad || has_failed && core.agents.platforms.agents_differ,
        fitness(core, agent, found).max(enough),
        fit,
    )
}

/// What an endpoint reserves while it runs.
pub fn minimum(found: Located<'_>) -> Resources {
    Resources::minimum(|name| found.endpoint.options.as_ref()?.settings.get(name))
}

fn check_room(agents: &Agents, found: Located<'_>, agent: &Name, minimum: Resources) -> Result<(), Status> {
    let (name, room) = (found.name, agents.room_for(agent, found.name.as_str()));
    // The previous leader has kept a standby's room free too.
    let is_reserved = agents
        .standby_room(agent, name.as_str())
        .is_some_and(|room| minimum.fits(room));
    let is_early = !agents.reservation_delay(minimum).is_zero() && !is_reserved;
    match minimum.fits(room) && !is_early {
        true => Ok(()),
        false if is_early || agents.peers.is_awaited(agent) => Err(not_yet(format!(
            "the new leader does not know the load of agent {agent} yet"
        ))),
        false => Err(Status::failed_precondition(format!(
            "agent {agent} has only {room} left for endpoint {name}, not {minimum}: lower a minimum, or choose \
             another agent with `lakebed endpoint restart --handover --to-agent`"
        ))),
    }
}

/// Refuses to assign an endpoint to another agent that could not start it. The assignment would stop its compute.
/// Returns false if the branch is not ready.
pub fn check_arrival(
    agents: &Agents,
    found: Located<'_>,
    agent: &Name,
    is_held: bool,
) -> Result<bool, Status> {
    match &found.endpoint.agent {
        Some(present) if present == agent => Ok(true),
        Some(_) if !is_startable(found, is_held)? => Ok(false),
        Some(present) => {
            // What is known of platforms may be stale, so it only protects a running compute.
            let suits = match agents.may_run(present, found.name.as_str()) {
                true => check_platform(agents, found, agent),
                false => Ok(()),
            };
            match suits.and_then(|()| check_room(agents, found, agent, minimum(found))) {
                // After a failed precondition, `up` would start without the endpoint, and fence that compute.
                Err(error) if error.code() == Code::FailedPrecondition => {
                    Err(Status::resource_exhausted(error.message()))
                }
                checked => checked.map(|()| true),
            }
        }
        None => check_room(agents, found, agent, minimum(found)).map(|()| true),
    }
}

/// Whether a start on `agent` must wait for standbys to give up their room. That is logged first, because a later leader takes
/// the room of a standby for free.
pub fn awaits_room(agents: &mut Agents, found: Located<'_>, agent: &Name) -> bool {
    found.endpoint.agent.as_ref() == Some(agent)
        && agents.displace(agent, found.name.as_str(), minimum(found))
}

fn standby_is_leaving(agent: &Name) -> Status {
    not_yet(format!("a standby is giving up its room on agent {agent}"))
}

/// The reason makes a start by hand wait. Otherwise it would go on without the endpoint's settings and limits.
fn not_yet(cause: String) -> Status {
    Reason::BranchNotReady.status(tonic::Code::Unavailable, format!("{cause}; try again"))
}

fn check_platform(agents: &Agents, found: Located<'_>, agent: &Name) -> Result<(), Status> {
    match agents.platforms.objection(agent, found) {
        None => Ok(()),
        Some(objection) => Err(Status::failed_precondition(format!(
            "agent {agent} does not suit endpoint {}: {objection}; choose another, or run `lakebed platform adopt`",
            found.name
        ))),
    }
}

/// Reserves room on the target of a move, before the compute is stopped.
pub fn reserve_move(agents: &mut Agents, found: Located<'_>, to: &Name) -> Result<(), Status> {
    check_platform(agents, found, to)?;
    reserve_room(agents, found, to)
}

pub(crate) fn reserve_room(agents: &mut Agents, found: Located<'_>, to: &Name) -> Result<(), Status> {
    if agents.drains.contains(to) {
        return Err(Status::failed_precondition(format!(
            "agent {to} is draining; choose another, or run `lakebed node drain agent-{to} --undo`"
        )));
    }
    if agents.address(to).is_some() {
        check_room(agents, found, to, minimum(found))?;
        agents.expect(to, found.name.as_str(), minimum(found));
    }
    Ok(())
}

/// Reserves a higher minimum for a running endpoint, before that is stored.
pub fn resize(agents: &mut Agents, found: Located<'_>, wanted: Resources) -> Result<(), Status> {
    let name = found.name.as_str();
    if let Some(agent) = &found.endpoint.agent
        && !wanted.fits(minimum(found))
        && (agents.is_active(agent, name) || agents.peers.is_awaited(agent))
    {
        check_room(agents, found, agent, wanted)?;
        if agents.displace(agent, name, wanted) {
            return Err(standby_is_leaving(agent));
        }
        agents.expect(agent, name, wanted);
    }
    Ok(())
}

/// The agents of the branch's other endpoints.
pub(crate) fn siblings(found: Located<'_>) -> Vec<&Name> {
    let others = found
        .timeline
        .1
        .endpoints
        .iter()
        .filter(|(other, _)| *other != found.name);
    others.filter_map(|(_, other)| other.agent.as_ref()).collect()
}

/// Includes first assignments that are not in the log yet, because a branch's readers are placed at the same moment.
fn expected_siblings<'a>(agents: &'a Agents, found: Located<'a>) -> Vec<&'a Name> {
    let others = found.timeline.1.endpoints.iter();
    let unassigned = others.filter(|(name, other)| *name != found.name && other.agent.is_none());
    let expected = unassigned.flat_map(|(name, _)| agents.expecting(name.as_str()));
    expected.chain(siblings(found)).collect()
}

pub(crate) fn fitness(core: &Leader, agent: &Name, found: Located<'_>) -> Fitness {
    let (fitness, failed) = (
        core.health.fitness(agent, found),
        core.agents.host_failures.get(found.name.as_str()),
    );
    match failed.is_some_and(|failed| failed.contains_key(agent)) {
        true => fitness.max(Fitness::Doubtful),
        false => fitness,
    }
}

/// Spares a suspended endpoint the refusal by its own agent.
fn better_suited(core: &Leader, found: Located<'_>, owner: &Name) -> Option<Name> {
    core.agents
        .platforms
        .objection(owner, found)
        .filter(|_| !core.agents.may_run(owner, found.name.as_str()))?;
    // A failed start does not rule an agent out: all of them refuse a replica during its primary's rebuild.
    let is_usable = |agent: &Name| {
        core.agents.platforms.suits(agent, found) && core.health.fitness(agent, found) <= Fitness::Unknown
    };
    let rank = |agent: &Name| (!is_usable(agent), rank(core, agent, found, Fitness::Unknown));
    core.agents
        .choose(&siblings(found), found.name.as_str(), minimum(found), rank)
        .filter(is_usable)
}

/// The agent that should take an endpoint from one that is alive.
fn replacement(core: &mut Leader, found: Located<'_>, owner: &Name) -> Option<Name> {
    let name = found.name.as_str();
    let is_unfit = core.health.fitness(owner, found) == Fitness::Unfit;
    let tried = core
        .agents
        .host_failures
        .get(name)
        .map_or(0, |failed| failed.len());
    let worst = match () {
        () if !core.health.allows_leaving(owner) => return None,
        // No session is at stake, so an attempt needs no proof.
        () if core.agents.cannot_start(owner, name) && tried < MAX_HOSTS => Fitness::Unknown,
        () if is_unfit => Fitness::Proven,
        () => return None,
    };
    let rank = |agent: &Name| rank(core, agent, found, Fitness::Proven);
    let may_try =
        |agent: &Name| worst == Fitness::Unknown || core.agents.platforms.objection(agent, found).is_none();
    let other = core
        .agents
        .choose(&siblings(found), name, minimum(found), rank)
        .filter(|agent| fitness(core, agent, found) <= worst && may_try(agent))?;
    if is_unfit {
        core.health.hold(owner);
    }
    Some(other)
}

/// Plans the starts and moves that wait for no client, and returns the assignments that they need. To be called several times a second.
pub fn plan(core: &mut Leader, state: &State) -> Vec<EndpointChange> {
    let Leader {
        agents,
        index,
        health,
        ..
    } = core;
    let (mut wanted, mut changes) = (agents.orphans(), Vec::new());
    wanted.extend(index.always_on(state).iter().map(|it| it.name.to_string()));
    agents.due.clear();
    agents.unplaced.clear();
    agents.drains.read(state);
    let mut troubled = BTreeSet::new();
    for finding in health.findings() {
        if let Process::Agent(agent) = &finding.process {
            troubled.extend(agents.active(agent).cloned());
        }
    }
    for (name, failed) in &agents.host_failures {
        troubled.extend(
            failed
                .keys()
                .any(|agent| agents.cannot_start(agent, name))
                .then(|| name.clone()),
        );
    }
    for name in wanted.union(&troubled) {
        let Ok(found) = core.index.find(state, name) else {
            continue;
        };
        match (place(core, found), &found.endpoint.agent) {
            (Ok(Step::Done), Some(agent)) if wanted.contains(name) => core
                .agents
                .due
                .entry(agent.clone())
                .or_default()
                .push(name.clone()),
            (Ok(Step::Assign(change)), _) => changes.push(*change),
            (Err(status), _) if minimum(found) != Resources::NONE => {
                core.agents.unplaced.push(status.message().to_owned())
            }
            _ => {}
        }
    }
    changes
}

/// The answer to an agent's heartbeat.
#[non_exhaustive]
pub struct Orders<'a> {
    /// The reported endpoints that are still its own. It stops the others.
    pub keep: Vec<Located<'a>>,
    /// The endpoints to start.
    pub start: Vec<String>,
}

/// [`take_heartbeat`] for an agent that sends no reasons.
pub fn heartbeat<'a>(
    leader: &mut Leader,
    state: &'a State,
    agent: &Name,
    request: v1::RegisterAgentRequest,
) -> Result<Orders<'a>, Status> {
    take_heartbeat(
        leader,
        state,
        agent,
        Heartbeat::decode(tonic::Request::new(request)),
    )
}

/// Takes an agent's heartbeat. The leader must have confirmed that `state` is current, or its answer would stop computes.
pub fn take_heartbeat<'a>(
    Leader { agents, index, .. }: &mut Leader,
    state: &'a State,
    agent: &Name,
    Heartbeat {
        mut request, reasons, ..
    }: Heartbeat,
) -> Result<Orders<'a>, Status> {
    let mut keep: Vec<Located<'a>> = Vec::new();
    request.endpoints.retain(|report| {
        let found = index.find(state, &report.name).ok();
        let own = found.filter(|found| found.endpoint.agent.as_ref() == Some(agent));
        if own.is_none() && found.is_some_and(|found| found.endpoint.agent.is_some()) {
            agents.moved_from(agent, &report.name);
        }
        keep.extend(own);
        own.is_some()
    });
    let minimums = keep.iter().map(|found| (found.name.as_str(), minimum(*found)));
    agents.record(agent, request, &reasons, &minimums.collect())?;
    // A new leader must not know an agent without knowing that it is draining.
    agents.drains.read(state);
    let start = agents.due.get(agent).cloned().unwrap_or_default();
    Ok(Orders { keep, start })
}

/// Decides whether a primary that an agent has started may serve. `state` must have every change that preceded the request.
pub fn confirm(
    state: &State,
    (tenant, timeline): (TenantId, TimelineId),
    assignment: &Assignment,
) -> Result<(), Status> {
    if Assignment::of_primary(state, tenant, timeline).as_ref() == Some(assignment) {
        return Ok(());
    }
    Err(moved())
}

/// Follows [`confirm`]. A move that is decided but not logged yet would leave the compute to block its successor.
pub fn admit(agents: &mut Agents, found: Located<'_>) -> Result<(), Status> {
    let (name, owner) = (found.name.as_str(), found.endpoint.agent.as_ref());
    let agent = owner
        .filter(|agent| agents.leaving(agent, name) != Some(found.endpoint.generation))
        .ok_or_else(moved)?;
    agents.confirmed(agent, name);
    Ok(())
}

fn moved() -> Status {
    Reason::EndpointMoved.status(
        Code::FailedPrecondition,
        "the endpoint was moved or deleted while its compute was starting",
    )
}

/// Whether an agent may start a compute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Claim {
    /// Yes, and it may fence another writer.
    Granted,
    /// Only if the safekeepers have no writer, or one that a [takeover](lakebed_placement::takeovers) may fence.
    IfUnused,
    /// Not until the branch is created or restored.
    NotReady,
}

/// Whether the branch is ready for a compute on any agent.
fn is_startable(found: Located<'_>, is_held: bool) -> Result<bool, Status> {
    if found.timeline.1.state != TimelineState::Active || is_held || handover::blocks_start(found) {
        return Ok(false);
    }
    let Located { name, endpoint, .. } = found;
    if Handover::is_unreadable(&endpoint.options(), found.timeline.0) {
        return Err(Status::data_loss(format!(
            "cannot read the record of an unfinished reset or restore of endpoint {name}: upgrade the \
             controllers, or reset or restore the branch and set its passwords again"
        )));
    }
    crate::hidden_settings::check(found)?;
    Ok(true)
}

/// Decides on an agent's request to start a compute. `is_held` means that a restore is vacating the timeline.
pub fn claim(
    agents: &mut Agents,
    found: Located<'_>,
    agent: &Name,
    is_held: bool,
    unix_micros: i64,
) -> Result<Claim, Status> {
    let Located { name, endpoint, .. } = found;
    if endpoint.agent.as_ref() != Some(agent) {
        return Err(Status::failed_precondition(format!(
            "endpoint {name} is not assigned to agent {agent}"
        )));
    }
    if !is_startable(found, is_held)? {
        return Ok(Claim::NotReady);
    }
    check_room(agents, found, agent, minimum(found))?;
    if awaits_room(agents, found, agent) {
        return Err(standby_is_leaving(agent));
    }
    agents.claimed(agent, name.as_str(), minimum(found));
    Ok(match endpoint.taken_over_unix_micros {
        Some(at) if unix_micros - at < FENCE_MICROS => Claim::Granted,
        _ if endpoint.mode == Mode::Primary => Claim::IfUnused,
        _ => Claim::Granted,
    })
}
