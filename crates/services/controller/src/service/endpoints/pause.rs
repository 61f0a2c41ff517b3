//! Stops a branch's computes for a restore, reset, rename or upgrade, and brings its primary back.

use std::time::Duration;

use lakebed_control_client::endpoint::control;
use lakebed_proto::v1::upgrade_steps_client::UpgradeStepsClient;
use lakebed_proto::v1::{self, EndpointAction, EndpointState};
use lakebed_types::{TenantId, TimelineId};
use tonic::{Code, Response, Streaming};

use super::{Action, CONTROL_TIMEOUT, control_endpoint, get_endpoint};
use crate::controller::Controller;
use crate::inheritance::primary_of;
use crate::service::agent_calls::has_agent;
use crate::service::{AgentCalls, Log, Result, Views};

/// How long a restore waits for Postgres. The start continues afterwards.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The primary endpoint of a branch that is being replaced.
#[derive(Default)]
pub(crate) struct Paused {
    was_running: bool,
    /// The agent restarts a compute that was started by hand when this closes, so also if the request or the controller fails.
    by_hand: Option<Streaming<v1::UpgradeEvent>>,
}

/// Stops a compute that was started by hand, which `vacate` would refuse. The caller holds the timeline.
pub async fn pause_primary(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
) -> Result<Paused> {
    let calls = AgentCalls::of(controller);
    let Some((name, _)) = primary_of(&controller.raft.state(), tenant, timeline) else {
        return Ok(Paused::default());
    };
    let info = get_endpoint(Views::of(controller), calls, name.as_str()).await?;
    if !has_agent(&info) {
        return Ok(Paused::default());
    }
    let request = v1::EndpointRef {
        name: info.name.clone(),
    };
    let pause = async |channel| {
        let mut events = UpgradeStepsClient::new(channel)
            .pause_compute(request)
            .await?
            .into_inner();
        let is_paused = events.message().await?.is_some();
        Ok(Response::new(is_paused.then_some(events)))
    };
    let by_hand = match calls.call(&info, CONTROL_TIMEOUT, pause).await {
        Err(status) if status.code() == Code::Unimplemented => None,
        result => result?,
    };
    Ok(Paused {
        was_running: info
            .status
            .is_some_and(|status| status.state() == EndpointState::Running),
        by_hand,
    })
}

/// Stops the computes at fixed LSNs of a timeline that is about to lose its name, by which they know it. One that is missed
/// exits with an error when it notices.
pub async fn release_fixed_endpoints(controller: &Controller, tenant: TenantId, timeline: TimelineId) {
    let fixed = Log::of(controller).look(|state| {
        let own = state
            .endpoints()
            .filter(|found| (found.tenant.0, found.timeline.0) == (tenant, timeline));
        let hosted = own.map(|found| controller.describe(found)).filter(has_agent);
        Ok(hosted
            .filter(|info| info.mode() == v1::EndpointMode::Fixed)
            .collect::<Vec<_>>())
    });
    for info in fixed.await.unwrap_or_default() {
        let _ = AgentCalls::of(controller)
            .tell(
                &info,
                Action::Run(EndpointAction::Release.into()),
                RELEASE_TIMEOUT,
            )
            .await;
    }
}

/// Starts a compute that has a port of its own, or that was running and has subscriptions and jobs to resume. An isolated
/// one waits for a connection, so that an activation that follows needs no restart. A failure is a notice, because the
/// branch has been changed regardless.
pub async fn resume_primary(
    controller: &Controller,
    endpoint: &str,
    paused: Paused,
    is_active: bool,
) -> Option<String> {
    let is_needed = paused.by_hand.is_some() || (paused.was_running && is_active);
    if !is_needed {
        return None;
    }
    let start = control_endpoint(controller, control(endpoint, EndpointAction::Start));
    match tokio::time::timeout(START_TIMEOUT, start).await {
        Ok(Ok(_)) => None,
        Ok(Err(status)) => Some(format!("endpoint {endpoint} did not start: {}", status.message())),
        Err(_) => Some(format!("endpoint {endpoint} is still starting")),
    }
}
