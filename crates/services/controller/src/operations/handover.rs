//! The calls to agents that [a handover](lakebed_controller_core::operations::handover) makes.

use std::time::Duration;

use lakebed_control_client::endpoint::control;
use lakebed_controller_core::endpoints::reserve_move;
use lakebed_controller_core::operations::Report;
use lakebed_controller_core::operations::handover::{Call, Replaced};
use lakebed_placement::restart::Restart;
use lakebed_proto::metadata::REQUEST_ID;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1::compute_restarts_client::ComputeRestartsClient;
use lakebed_proto::v1::{self, EndpointAction, EndpointState};
use tokio::time::Instant;
use tonic::{Code, Request, Status};

use crate::controller::Controller;
use crate::service::agent_calls::has_agent;
use crate::service::endpoints::{await_reservations, control_endpoint, platforms};
use crate::service::{AgentCalls, Result, Views};
use crate::wire;

/// An agent's time for the checkpoint, the last attempt, the stop and the start.
const REPLACE_TIME: Duration = Duration::from_secs(300);
/// How long a start is repeated while something else than the compute fails. It covers the detection of a lost agent.
const START_TIME: Duration = Duration::from_secs(20);
const START_RETRY: Duration = Duration::from_millis(200);

pub(super) async fn act(controller: &Controller, call: Call) -> Result<Report> {
    match call {
        Call::Replace {
            request,
            request_id,
            is_return,
        } => {
            let info = Views::of(controller).endpoint_info(&request.endpoint).await?;
            if !request.to_agent.is_empty() {
                prepare_move(controller, &info, &request.to_agent, is_return).await?;
            }
            let reply = replace(AgentCalls::of(controller), &info, request, &request_id).await?;
            Ok(Report::Replaced(Replaced::new(info.generation, reply)))
        }
        Call::Start(endpoint) => start(controller, endpoint.as_str()).await,
        call => Err(Status::internal(format!("no code carries out {call:?}"))),
    }
}

async fn prepare_move(
    controller: &Controller,
    info: &v1::EndpointInfo,
    to: &str,
    is_return: bool,
) -> Result<()> {
    let to = wire::name(to)?;
    if !is_return {
        let minimum = Resources::minimum(|name| info.options.as_ref()?.settings.get(name));
        platforms::refresh(controller, info, &to).await;
        await_reservations(controller, minimum).await;
        controller
            .decide(|core, state| reserve_move(&mut core.agents, core.index.find(state, &info.name)?, &to))?;
    }
    if controller.core().agents.address(&to).is_none() {
        return Err(Status::failed_precondition(format!(
            "agent {to} is not running; see `lakebed status`"
        )));
    }
    tracing::info!(endpoint = info.name, from = info.agent, %to, "moving an endpoint");
    Ok(())
}

async fn replace(
    calls: AgentCalls<'_>,
    info: &v1::EndpointInfo,
    request: v1::HandOverRequest,
    id: &str,
) -> Result<v1::ComputeReplacement> {
    if !has_agent(info) {
        return match info.status.clone().unwrap_or_default() {
            status if status.state() == EndpointState::Suspended => Ok(Default::default()),
            status => Err(Status::unavailable(status.message)),
        };
    }
    let restart =
        Restart::new(request.force, request.wait_ms, request.timeout_ms).map_err(Status::invalid_argument)?;
    let (mut request, id) = (Request::new(request), id.parse().expect("an ID is hexadecimal"));
    request.metadata_mut().insert(REQUEST_ID, id);
    let call = async |channel| ComputeRestartsClient::new(channel).replace_compute(request).await;
    let replaced = calls.call(info, restart.timeout() + REPLACE_TIME, call).await;
    replaced.map_err(|status| match status.code() {
        Code::Unimplemented => Status::failed_precondition(format!(
            "agent {} is too old for a handover; upgrade it, which ends its sessions",
            info.agent
        )),
        _ => status,
    })
}

async fn start(controller: &Controller, name: &str) -> Result<Report> {
    let began = Instant::now();
    loop {
        match control_endpoint(controller, control(name, EndpointAction::Start)).await {
            Err(status) if matches!(status.code(), Code::Unavailable | Code::FailedPrecondition) => {
                if began.elapsed() > START_TIME {
                    return Err(Status::unavailable(status.message()));
                }
                tokio::time::sleep(START_RETRY).await;
            }
            result => return result.map(|_| Report::Done),
        }
    }
}
