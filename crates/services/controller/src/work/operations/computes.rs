//! Stops the computes of a branch, and starts its primary.

use std::time::Duration;

use lakebed_control_client::endpoint::control;
use lakebed_controller_core::inheritance::primary_of;
use lakebed_controller_core::writers::QUIET;
use lakebed_placement::Rejection;
use lakebed_placement::endpoint::EndpointName;
use lakebed_placement::operation::Primary;
use lakebed_placement::records::BranchRef;
use lakebed_proto::v1::control_request::Action;
use lakebed_proto::v1::upgrade_steps_client::UpgradeStepsClient;
use lakebed_proto::v1::{self, EndpointAction, EndpointMode, EndpointState};
use tokio::time::Instant;
use tonic::{Code, Response, Status, Streaming};

use crate::base::agent_calls::has_agent;
use crate::base::controller::Controller;
use crate::base::in_use::Members;
use crate::base::nodes::OVERLOAD_TIMEOUT;
use crate::base::{AgentCalls, Result, wire};
use crate::work::endpoints::{CONTROL_TIMEOUT, control_endpoint, current_status};
use crate::work::leader::maintenance::yield_to_compute;
use crate::work::{Log, Views};

const FIXED_TIMEOUT: Duration = Duration::from_secs(5);

/// A writer that has just left is still reported for a moment.
const ATTEMPTS: u32 = 3;

const DISCONNECT_TIME: Duration = Duration::from_millis(500);

/// Once this closes, the agent restarts a compute that was started by hand as soon as no operation holds its branch.
pub(super) type Pause = Option<Streaming<v1::UpgradeEvent>>;

/// Stops a primary that was started by hand, which would refuse to be released.
pub(super) async fn pause(controller: &Controller, branch: &BranchRef, pause: &mut Pause) -> Result<Primary> {
    let Some((name, _)) = primary_of(&controller.raft.state(), branch.tenant, branch.timeline) else {
        return Ok(Primary::Suspended);
    };
    let calls = AgentCalls::of(controller);
    let info = Views::of(controller).endpoint_info(name.as_str()).await?;
    // A stalled Postgres delays the answer, and the last heartbeat may precede its start. A needless start costs less than a missed one.
    let status = current_status(calls, &info).await;
    let may_run = status.map_or(has_agent(&info), |status| {
        matches!(status.state(), EndpointState::Running | EndpointState::Starting)
    });
    let request = v1::EndpointRef {
        name: info.name.clone(),
    };
    let call = async |channel| {
        let mut events = UpgradeStepsClient::new(channel)
            .pause_compute(request)
            .await?
            .into_inner();
        let is_paused = events.message().await?.is_some();
        Ok(Response::new(is_paused.then_some(events)))
    };
    if has_agent(&info) && pause.is_none() {
        *pause = match calls.call(&info, CONTROL_TIMEOUT, call).await {
            Err(status) if status.code() == Code::Unimplemented => None,
            result => result?,
        };
    }
    Ok(match pause {
        Some(_) => Primary::Pinned,
        None if may_run => Primary::Running,
        None => Primary::Suspended,
    })
}

/// Stops a held branch's endpoints. Refuses while any other compute runs on it; one that starts later asks for the name once more.
pub(crate) async fn stop(controller: &Controller, branch: &BranchRef, primary: Primary) -> Result<()> {
    let (began, mut attempts, mut was_managed) = (Instant::now(), 0, primary != Primary::Suspended);
    loop {
        let is_silent = has_silent_agent(controller, branch);
        was_managed |= is_silent;
        if release(controller, branch, true).await? {
            return Ok(());
        }
        // On an overloaded host, heartbeats are late, and so is the end of a stopped compute's connections.
        attempts += 1;
        if attempts >= ATTEMPTS && (!was_managed || began.elapsed() >= 2 * OVERLOAD_TIMEOUT) {
            let name = &branch.name;
            return Err(match (is_silent, was_managed) {
                (true, _) => Status::unavailable(format!(
                    "the compute of branch '{name}' runs under an agent that sends no heartbeats; see `lakebed status`, and try again"
                )),
                (_, true) => Status::unavailable(format!(
                    "the endpoint of branch '{name}' was stopped, but the safekeepers still report a writer; stop any `lakebed compute` or \
                     `lakebed wal-client` process on it, and try again"
                )),
                _ => Status::failed_precondition(format!(
                    "a `lakebed compute` or `lakebed wal-client` process that no agent manages runs on branch '{name}': stop it first"
                )),
            });
        }
        tokio::time::sleep(DISCONNECT_TIME).await;
    }
}

/// Whether an agent that cannot be told may run the branch's primary.
fn has_silent_agent(controller: &Controller, branch: &BranchRef) -> bool {
    controller.decide(|core, state| {
        primary_of(state, branch.tenant, branch.timeline).is_some_and(|(name, endpoint)| {
            endpoint
                .agent
                .as_ref()
                .is_some_and(|agent| core.agents.address(agent).is_none())
                || core.agents.is_orphan(name.as_str())
        })
    })
}

/// Stops the endpoints of a follower, whose writer is fenced instead.
pub(crate) async fn stop_readers(controller: &Controller, branch: &BranchRef) -> Result<()> {
    release(controller, branch, false).await.map(drop)
}

/// Returns false if the branch must be unused, and is not.
async fn release(controller: &Controller, branch: &BranchRef, must_be_unused: bool) -> Result<bool> {
    let hosted = Log::of(controller).look(|state| {
        Ok(Views::of(controller).hosted_endpoints(state, branch.tenant, Some(branch.timeline)))
    });
    let (fixed, mut moving): (Vec<_>, Vec<_>) = hosted
        .await?
        .into_iter()
        .filter(has_agent)
        .partition(|info| info.mode() == EndpointMode::Fixed);
    let (calls, release) = (
        AgentCalls::of(controller),
        Action::Run(EndpointAction::Release.into()),
    );
    // If the primary cannot be stopped, the replicas are left alone.
    moving.sort_by_key(|info| info.mode() != EndpointMode::Primary);
    for info in &moving {
        calls.tell(info, release.clone(), CONTROL_TIMEOUT).await?;
    }
    if must_be_unused && !is_unused(controller, branch).await? {
        return Ok(false);
    }
    // They know their timeline by the name that it is about to lose. One that is missed exits with an error when it notices.
    for info in &fixed {
        let _ = calls.tell(info, release.clone(), FIXED_TIMEOUT).await;
    }
    Ok(true)
}

async fn is_unused(controller: &Controller, branch: &BranchRef) -> Result<bool> {
    let (name, timeline, nodes) = (&branch.name, branch.timeline, &controller.nodes);
    let members = Members::find(&controller.raft.state(), branch.tenant, timeline);
    let members = members.ok_or_else(|| wire::rejected(&Rejection::NoTimeline(timeline)))?;
    match members.have_proposer(nodes).await {
        Ok(false) => Ok(true),
        // It may be the leader's own maintenance proposer.
        Ok(true) if !controller.core().writers.was_seen(timeline, QUIET) => {
            yield_to_compute(controller, timeline);
            Ok(false)
        }
        Ok(true) => Ok(members.stay_without_writer(nodes).await),
        Err(reasons) => Err(Status::unavailable(format!(
            "too few safekeepers of branch '{name}' reported whether a compute runs on it: {reasons}; try again"
        ))),
    }
}

/// Tries other agents if the endpoint's own cannot start it.
pub(crate) async fn start(controller: &Controller, endpoint: &EndpointName, limit: Duration) -> Result<()> {
    // A recovery should find the change that the next commits build on.
    controller.backed_up().await;
    let start = control_endpoint(controller, control(endpoint.as_str(), EndpointAction::Start));
    let started = tokio::time::timeout(limit, start).await;
    started
        .map_err(|_| Status::deadline_exceeded(format!("it takes longer than {limit:?}")))?
        .map(drop)
}
