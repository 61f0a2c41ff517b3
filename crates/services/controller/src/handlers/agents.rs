//! What agents and gateways ask of the controllers.

use std::time::Duration;

use lakebed_control_client::endpoint::BRANCH_NOT_READY;
use lakebed_controller_core::endpoints::{self, Claim, Step};
use lakebed_controller_core::followers::admit_writer;
use lakebed_controller_core::roster;
use lakebed_placement::Name;
use lakebed_placement::endpoint::{EndpointChange, Located};
use lakebed_placement::takeovers::Assignment;
use lakebed_proto::reason::{Heartbeat, Reason};
use lakebed_proto::resources::Resources;
use lakebed_proto::{convert, v1};
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::base::in_use::Members;
use crate::base::{Result, wire};
use crate::work::endpoints::assign_to;
use crate::work::leader::maintenance::yield_to_compute;
use crate::work::{Log, Views};

/// Keeps a response below the limit on messages.
const MAX_RELEASED: usize = 8192;

/// How long a claim waits for standbys to give up their room, and how often it looks.
const ROOM_WAIT: Duration = Duration::from_secs(1);

const ROOM_POLL: Duration = Duration::from_millis(50);

pub async fn register_agent(
    controller: &Controller,
    (mut heartbeat, capacity): (Heartbeat, Resources),
) -> Result<v1::RegisterAgentResponse> {
    let request = &mut heartbeat.request;
    let log = Log::of(controller);
    let (vitals, received) = (request.vitals.take(), unix_micros());
    let info = request.agent.clone().unwrap_or_default();
    let name = wire::name(&info.name)?;
    wire::address(&info.address)?;
    wire::zone(&info.zone)?;
    if info.max_computes == 0 {
        return Err(Status::invalid_argument("max_computes must be at least 1"));
    }
    let stopping = request.stopping;
    let response = log.look(|state| {
        let mut core = controller.core();
        if core.agents.address(&name).is_none() && !stopping {
            tracing::info!(agent = %name, address = info.address, "agent registered");
        }
        let orders = endpoints::take_heartbeat(&mut core, state, &name, heartbeat)?;
        core.agents.set_capacity(&name, capacity);
        core.roster.record(roster::name("agent", &name), vitals, received);
        drop(core);
        Ok(v1::RegisterAgentResponse {
            endpoints: orders
                .keep
                .iter()
                .map(|found| controller.describe(*found))
                .collect(),
            start: orders.start,
            cluster: state.version().map(|own| own.cluster.clone()).unwrap_or_default(),
        })
    });
    match response.await? {
        _ if stopping => agent_stopped(log, Views::of(controller), name).await,
        response => Ok(response),
    }
}

/// The response lists the endpoints that the agent had, which it notes in their logs.
async fn agent_stopped(log: Log<'_>, views: Views<'_>, agent: Name) -> Result<v1::RegisterAgentResponse> {
    tracing::info!(%agent, "agent stopped");
    let released = log.look(|state| {
        let own = state
            .endpoints()
            .filter(|found| found.endpoint.agent.as_ref() == Some(&agent));
        let brief = |found| v1::EndpointInfo {
            options: None,
            status: None,
            gateway: None,
            ..views.describe(found)
        };
        Ok(own.take(MAX_RELEASED).map(brief).collect())
    });
    let endpoints = released.await?;
    if log.state().cluster.is_some() {
        log.propose(EndpointChange::Unassign { agent }).await?;
    }
    Ok(v1::RegisterAgentResponse {
        endpoints,
        ..Default::default()
    })
}

/// Spares the claim a refusal.
async fn await_room(controller: &Controller, name: &str, agent: &Name) {
    let deadline = tokio::time::Instant::now() + ROOM_WAIT;
    let must_wait = || {
        controller.decide(|core, state| {
            let found = core.index.find(state, name);
            found.is_ok_and(|found| endpoints::awaits_room(&mut core.agents, found, agent))
        })
    };
    while must_wait() && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(ROOM_POLL).await;
    }
}

pub async fn claim_endpoint(
    controller: &Controller,
    request: v1::ClaimEndpointRequest,
) -> Result<v1::EndpointInfo> {
    let log = Log::of(controller);
    let agent = wire::name(&request.agent)?;
    let is_held = |found: Located<'_>| {
        let tables = controller.raft.tables();
        tables.followers().is_incomplete(found.timeline.0)
            || controller.operations(|view| view.is_held(found))
    };
    let not_ready = |found: Located<'_>| {
        let message = format!("the branch of endpoint {} {BRANCH_NOT_READY}", found.name);
        Reason::BranchNotReady.status(tonic::Code::Unavailable, message)
    };
    if request.running {
        let arrival = log.look(|state| {
            let found = controller.find_endpoint(state, &request.name)?;
            let is_held = is_held(found);
            let is_ready = endpoints::check_arrival(&controller.core().agents, found, &agent, is_held)?;
            is_ready.then_some(()).ok_or_else(|| not_ready(found))
        });
        arrival.await?;
        assign_to(log, Views::of(controller), &request.name, &agent).await?;
    } else {
        leave_draining(controller, &request.name, &agent).await?;
    }
    await_room(controller, &request.name, &agent).await;
    let found = log.look(|state| {
        let found = controller.find_endpoint(state, &request.name)?;
        let is_held = is_held(found);
        let claim = endpoints::claim(
            &mut controller.core().agents,
            found,
            &agent,
            is_held,
            unix_micros(),
        )?;
        if claim == Claim::NotReady {
            return Err(not_ready(found));
        }
        let info = controller.describe(found);
        let must_be_unused =
            claim == Claim::IfUnused && info.mode() == v1::EndpointMode::Primary && !request.running;
        let members = must_be_unused.then(|| Members::of(state, found.tenant.0, found.timeline));
        Ok((info, found.timeline.0, members))
    });
    let (info, timeline, members) = found.await?;
    super::uses::admit(controller, info.timeline.as_ref()).await?;
    super::limits::admit(controller, &info.name).await?;
    let Some(members) = members else { return Ok(info) };
    // Ends the leader's own maintenance, whose proposer would look like a compute.
    yield_to_compute(controller, timeline);
    match members.writer_and_term(&controller.nodes).await {
        Some((false, _)) => Ok(info),
        Some((true, term)) if controller.raft.tables().takeovers().may_fence(timeline, term) => Ok(info),
        Some((true, _)) => Err(Status::aborted(format!(
            "branch {} is in use by a compute or wal-client that no agent started; stop that, or connect to it directly",
            info.branch
        ))),
        None => Err(Status::unavailable(format!(
            "too few safekeepers of branch {} respond; see `lakebed status`",
            info.branch
        ))),
    }
}

/// Refuses a branch that was just resolved to a compute whose assignment has ended, or that would write to a follower.
pub fn confirm_start(
    controller: &Controller,
    branch: v1::BranchInfo,
    assignment: Option<AsciiMetadataValue>,
    writes: bool,
) -> Result<v1::BranchInfo> {
    let parse = |text: AsciiMetadataValue| {
        text.to_str()
            .ok()
            .and_then(Assignment::parse)
            .ok_or_else(|| Status::invalid_argument("the assignment is malformed"))
    };
    let assignment = assignment.map(parse).transpose()?;
    let timeline = convert::timeline(branch.timeline.as_ref());
    let timeline = timeline.map_err(|error| Status::internal(error.to_string()))?;
    match admit_writer(&controller.raft.tables(), timeline.1, assignment.as_ref()) {
        Ok(true) => return Ok(branch),
        Err(refusal) if writes => return Err(refusal),
        _ => {}
    }
    if let Some(assignment) = assignment {
        controller.decide(|core, state| {
            endpoints::confirm(state, timeline, &assignment)?;
            let found = core.index.find(state, &branch.endpoint);
            found.map_or(Ok(()), |found| endpoints::admit(&mut core.agents, found))
        })?;
    }
    Ok(branch)
}

/// For gateways, which do not reach the endpoints of a masked copy.
pub async fn resolve_endpoint(controller: &Controller, name: &str) -> Result<v1::EndpointInfo> {
    let private =
        Log::of(controller).look(|state| Ok(controller.find_endpoint(state, name)?.endpoint.lake_job));
    if private.await?.is_some() {
        return Err(Status::not_found(format!(
            "endpoint '{name}' belongs to a masked copy that is not complete; see `lakebed lake list`"
        )));
    }
    controller.place_endpoint(name).await
}

/// Reassigns an endpoint that a draining agent wants to start. Its claim then fails, and gateways resolve the name again.
async fn leave_draining(controller: &Controller, name: &str, agent: &Name) -> Result<()> {
    let step = controller.decide(|core, state| {
        let found = core.index.find(state, name).ok()?;
        Some(endpoints::redirect(core, found, agent))
    });
    match step {
        Some(Step::Assign(change)) => controller.assign_endpoint(*change).await,
        Some(Step::Wait) => Err(Status::unavailable(format!(
            "agent {agent} is draining, and the other agents have not reported yet; try again"
        ))),
        _ => Ok(()),
    }
}

pub async fn register_gateway(
    controller: &Controller,
    mut info: v1::GatewayInfo,
) -> Result<v1::RegisterGatewayResponse> {
    wire::address(&info.address)?;
    wire::address(&info.public_address)?;
    if !info.domain.is_empty() {
        wire::address(&format!("{}:1", info.domain))?;
    }
    wire::zone(&info.zone)?;
    let (vitals, received) = (info.vitals.take(), unix_micros());
    controller.active().await?;
    let mut core = controller.core();
    core.roster
        .record(roster::name("gateway", &info.address), vitals, received);
    let id = core.gateways.heartbeat(info)?;
    Ok(v1::RegisterGatewayResponse {
        id,
        gateways: core.gateways.list().cloned().collect(),
    })
}
