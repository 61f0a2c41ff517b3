//! Restarts and moves that keep an endpoint's connections, and their rollback.
//!
//! Nothing of this is stored. If the leader fails midway, the parked sessions wake the endpoint wherever it is assigned.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lakebed_control_client::endpoint::control;
use lakebed_controller_core::endpoints::reserve_move;
use lakebed_placement::endpoint::EndpointChange;
use lakebed_placement::restart::Restart;
use lakebed_proto::resources::{Resources, is_minimum};
use lakebed_proto::v1::compute_restarts_client::ComputeRestartsClient;
use lakebed_proto::v1::{self, EndpointAction, EndpointState};
use tonic::{Code, Status};

use super::{await_reservations, control_endpoint, get_endpoint, update_endpoint};
use crate::controller::Controller;
use crate::handover::is_reserved;
use crate::service::agent_calls::has_agent;
use crate::service::{AgentCalls, Log, Result, Views};
use crate::wire::{self, endpoints};

/// An agent's time for the checkpoint, the last attempt, the stop and the start.
const REPLACE_TIME: Duration = Duration::from_secs(300);
/// How long a start is repeated while something else than the compute fails. It covers the detection of a lost agent.
const START_TIME: Duration = Duration::from_secs(20);
const START_RETRY: Duration = Duration::from_millis(200);

/// Runs to its end even if the caller disconnects, because sessions are waiting.
pub async fn hand_over_endpoint(
    controller: &Arc<Controller>,
    request: v1::HandOverRequest,
) -> Result<v1::HandOverResponse> {
    let shared = controller.clone();
    let task = tokio::spawn(async move { hand_over(&shared, request).await });
    task.await.map_err(|error| Status::internal(error.to_string()))?
}

async fn hand_over(controller: &Controller, request: v1::HandOverRequest) -> Result<v1::HandOverResponse> {
    let before = Views::of(controller).endpoint_info(&request.endpoint).await?;
    let target = request.to_agent.clone();
    if !target.is_empty() && target != before.agent {
        let agent = wire::name(&target)?;
        await_reservations(
            controller,
            Resources::minimum(|name| before.options.as_ref()?.settings.get(name)),
        )
        .await;
        controller.decide(|core, state| {
            reserve_move(&mut core.agents, core.index.find(state, &before.name)?, &agent)
        })?;
    }
    let replacement = replace(controller, &before, request).await?;
    let started = match (&replacement.previous, replacement.failure) {
        (None, _) => get_endpoint(Views::of(controller), AgentCalls::of(controller), &before.name).await,
        (Some(_), None) => start(controller, &before.name).await,
        (Some(_), Some(failure)) => Err(Status::aborted(failure)),
    };
    let failure = match (started, replacement.previous) {
        // The controllers try other agents if a host fails a start.
        (Ok(endpoint), _) if !target.is_empty() && endpoint.agent != target => Status::aborted(format!(
            "agent {target} did not start endpoint {}, and it runs again on agent {}; see the log of {target}",
            endpoint.name, endpoint.agent
        )),
        (Ok(endpoint), _) => {
            return Ok(v1::HandOverResponse {
                endpoint: Some(endpoint),
                ended: replacement.ended,
            });
        }
        (Err(failure), Some(previous)) if failure.code() == Code::Aborted => {
            let outcome = roll_back(controller, &before, previous).await;
            let outcome = outcome.unwrap_or_else(|status| match status.code() {
                Code::Aborted => "it fails with the previous options too".to_owned(),
                _ => format!("the rollback failed too ({})", status.message()),
            });
            Status::aborted(format!(
                "the new compute of endpoint {} failed to start, and {outcome}: {}",
                before.name,
                failure.message()
            ))
        }
        (Err(failure), _) => failure,
    };
    Err(with_ended(failure, &replacement.ended))
}

fn with_ended(failure: Status, ended: &[String]) -> Status {
    match ended {
        [] => failure,
        _ => Status::new(
            failure.code(),
            format!("{}; the handover ended {}", failure.message(), ended.join(", ")),
        ),
    }
}

/// Has the agent park the sessions and stop the compute, and reassigns the endpoint if it is to move.
async fn replace(
    controller: &Controller,
    info: &v1::EndpointInfo,
    mut request: v1::HandOverRequest,
) -> Result<v1::ComputeReplacement> {
    let restart =
        Restart::new(request.force, request.wait_ms, request.timeout_ms).map_err(Status::invalid_argument)?;
    if request.to_agent == info.agent {
        request.to_agent.clear();
    }
    let target = (!request.to_agent.is_empty())
        .then(|| wire::name(&request.to_agent))
        .transpose()?;
    if let Some(target) = &target
        && controller.core().agents.address(target).is_none()
    {
        return Err(Status::failed_precondition(format!(
            "agent {target} is not running; see `lakebed status`"
        )));
    }
    let replacement = match info.status.clone().unwrap_or_default() {
        _ if has_agent(info) => {
            let call = async |channel| ComputeRestartsClient::new(channel).replace_compute(request).await;
            let replaced = AgentCalls::of(controller)
                .call(info, restart.timeout() + REPLACE_TIME, call)
                .await;
            replaced.map_err(|status| match status.code() {
                Code::Unimplemented => Status::failed_precondition(format!(
                    "agent {} is too old for a handover; upgrade it, which ends its sessions",
                    info.agent
                )),
                _ => status,
            })?
        }
        status if status.state() == EndpointState::Suspended => v1::ComputeReplacement::default(),
        status => return Err(Status::unavailable(status.message)),
    };
    if let Some(agent) = target {
        tracing::info!(endpoint = info.name, from = info.agent, to = %agent, "moving an endpoint");
        let assign = EndpointChange::Assign {
            name: endpoints::name(&info.name)?,
            generation: info.generation,
            agent,
            take_over: false,
        };
        Log::of(controller)
            .propose(assign)
            .await
            .map_err(|status| with_ended(status, &replacement.ended))?;
    }
    Ok(replacement)
}

async fn start(controller: &Controller, name: &str) -> Result<v1::EndpointInfo> {
    let began = Instant::now();
    loop {
        match control_endpoint(controller, control(name, EndpointAction::Start)).await {
            Err(status) if matches!(status.code(), Code::Unavailable | Code::FailedPrecondition) => {
                if began.elapsed() > START_TIME {
                    return Err(Status::unavailable(status.message()));
                }
                tokio::time::sleep(START_RETRY).await;
            }
            result => return result,
        }
    }
}

/// Returns the endpoint to the agent and the options with which it ran, and describes the result.
async fn roll_back(
    controller: &Controller,
    before: &v1::EndpointInfo,
    previous: v1::EndpointOptions,
) -> Result<String> {
    let (name, current) = (
        &before.name,
        Views::of(controller).endpoint_info(&before.name).await?,
    );
    if current.id != before.id {
        return Err(Status::not_found("the endpoint was deleted meanwhile"));
    }
    if current.agent != before.agent {
        let back = v1::HandOverRequest {
            endpoint: name.clone(),
            to_agent: before.agent.clone(),
            ..Default::default()
        };
        // The previous options may work on the new agent too.
        if let Err(status) = replace(controller, &current, back).await {
            tracing::warn!(
                endpoint = name,
                error = status.message(),
                "cannot move the endpoint back"
            );
        } else if let Ok(endpoint) = start(controller, name).await {
            // The other host was at fault, so the user's changes stay.
            return Ok(format!("it runs again on agent {}", endpoint.agent));
        }
    }
    let change = reversal(current.options.unwrap_or_default(), previous);
    let mut reverted: Vec<_> = change.set.keys().chain(&change.unset).cloned().collect();
    reverted.sort();
    reverted.extend(change.memory_bytes.map(|_| "memory limit".to_owned()));
    let mut options = String::new();
    if !reverted.is_empty() {
        options = format!(" with the previous {}", reverted.join(", "));
        update_endpoint(
            controller,
            v1::UpdateEndpointRequest {
                name: name.clone(),
                change: Some(change),
            },
        )
        .await?;
        tracing::warn!(
            endpoint = name,
            ?reverted,
            "options rolled back after a failed start"
        );
    }
    Ok(format!(
        "it runs again on agent {}{options}",
        start(controller, name).await?.agent
    ))
}

/// Undoes the changes that apply at a start.
fn reversal(current: v1::EndpointOptions, previous: v1::EndpointOptions) -> v1::EndpointChange {
    // Limits also change while a compute runs, and only too little memory can have failed the start.
    let was_lowered =
        current.memory_bytes != 0 && !(1..=current.memory_bytes).contains(&previous.memory_bytes);
    let is_new =
        |name: &&String| !is_reserved(name) && !is_minimum(name) && !previous.settings.contains_key(*name);
    let unset = current.settings.keys().filter(is_new).cloned().collect();
    let mut set = previous.settings;
    set.retain(|name, value| !is_reserved(name) && current.settings.get(name) != Some(value));
    v1::EndpointChange {
        set,
        unset,
        memory_bytes: was_lowered.then_some(previous.memory_bytes),
        ..Default::default()
    }
}
