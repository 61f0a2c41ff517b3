//! Which agent runs an endpoint, and when it may start the compute.
//!
//! An endpoint gets an agent on demand, and at once if it is always on or has lost its agent while running.

use lakebed_placement::endpoint::{EndpointChange, Located, Mode};
use lakebed_placement::{Name, State, TimelineState};
use lakebed_proto::v1;
use tonic::Status;

use crate::Leader;
use crate::agents::Agents;
use crate::handover::{self, Handover};

/// For this long after a takeover, a start fences any other writer of the branch.
const FENCE_MICROS: i64 = 60_000_000;

/// The next step towards a usable agent.
#[derive(Debug)]
#[non_exhaustive]
pub enum Step {
    /// The endpoint has one.
    Done,
    /// Wait for the first heartbeats, which takes at most the node timeout.
    Wait,
    /// Propose this.
    Assign(Box<EndpointChange>),
}

/// Decides where an endpoint runs.
pub fn place(agents: &mut Agents, found: Located<'_>) -> Result<Step, Status> {
    let (name, owner) = (found.name.as_str(), found.endpoint.agent.as_ref());
    match owner {
        Some(agent) if agents.can_serve(agent, name) => return Ok(Step::Done),
        Some(agent) if agents.peers.is_awaited(agent) => return Ok(Step::Wait),
        _ => {}
    }
    let take_over = owner.is_some_and(|agent| agents.may_run(agent, name));
    let endpoints = found.timeline.1.endpoints.iter();
    let others = endpoints.filter(|(other, _)| *other != found.name);
    let siblings: Vec<&Name> = others.filter_map(|(_, other)| other.agent.as_ref()).collect();
    match agents.choose(&siblings) {
        Some(agent) => {
            agents.expect(&agent, name);
            let (name, generation) = (found.name.clone(), found.endpoint.generation);
            Ok(Step::Assign(Box::new(EndpointChange::Assign {
                name,
                generation,
                agent,
                take_over,
            })))
        }
        None if agents.is_new() => Ok(Step::Wait),
        None if agents.list().iter().any(|agent| agent.alive) => Err(Status::unavailable(format!(
            "no agent has room for endpoint {name}: start another agent, or raise `max_computes`"
        ))),
        None => Err(Status::unavailable(format!(
            "no agent is running to start endpoint {name}: start one with `lakebed agent`"
        ))),
    }
}

/// Plans the starts that wait for no client, and returns the assignments that they need. To be called several times a second.
pub fn plan(Leader { agents, index, .. }: &mut Leader, state: &State) -> Vec<EndpointChange> {
    let (mut wanted, mut changes) = (agents.orphans(), Vec::new());
    let is_always_on = |name: &&String| {
        index
            .find(state, name)
            .is_ok_and(|found| found.endpoint.is_always_on())
    };
    wanted.extend(index.always_on.iter().filter(is_always_on).cloned());
    agents.due.clear();
    for name in wanted {
        let Ok(found) = index.find(state, &name) else {
            continue;
        };
        match (place(agents, found), &found.endpoint.agent) {
            (Ok(Step::Done), Some(agent)) => agents.due.entry(agent.clone()).or_default().push(name),
            (Ok(Step::Assign(change)), _) => changes.push(*change),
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

/// Takes an agent's heartbeat. The leader must have confirmed that `state` is current, or its answer would stop computes.
pub fn heartbeat<'a>(
    Leader { agents, index, .. }: &mut Leader,
    state: &'a State,
    agent: &Name,
    mut request: v1::RegisterAgentRequest,
) -> Result<Orders<'a>, Status> {
    let mut keep = Vec::new();
    request.endpoints.retain(|report| {
        let found = index.find(state, &report.name).ok();
        let own = found.filter(|found| found.endpoint.agent.as_ref() == Some(agent));
        keep.extend(own);
        own.is_some()
    });
    agents.record(agent, request)?;
    let start = agents.due.get(agent).cloned().unwrap_or_default();
    Ok(Orders { keep, start })
}

/// Whether an agent may start a compute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Claim {
    /// Yes, and it may fence another writer.
    Granted,
    /// Only if the safekeepers have no writer.
    IfUnused,
    /// Not until the branch is created or restored.
    NotReady,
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
    if found.timeline.1.state != TimelineState::Active || is_held || handover::blocks_start(found) {
        return Ok(Claim::NotReady);
    }
    if Handover::is_unreadable(&endpoint.options(), found.timeline.0) {
        return Err(Status::data_loss(format!(
            "cannot read the record of an unfinished reset or restore of endpoint {name}: upgrade the \
             controllers, or reset or restore the branch and set its passwords again"
        )));
    }
    agents.claimed(agent, name.as_str());
    Ok(match endpoint.taken_over_unix_micros {
        Some(at) if unix_micros - at < FENCE_MICROS => Claim::Granted,
        _ if endpoint.mode == Mode::Primary => Claim::IfUnused,
        _ => Claim::Granted,
    })
}
