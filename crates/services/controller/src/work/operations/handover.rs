//! The calls to agents that [a handover](lakebed_controller_core::operations::handover) makes.

use std::time::Duration;

use lakebed_control_client::endpoint::control;
use lakebed_controller_core::endpoints::reserve_move;
use lakebed_controller_core::operations::Report;
use lakebed_controller_core::operations::handover::{Call, Replaced};
use lakebed_controller_core::{Leader, warming};
use lakebed_placement::endpoint::Located;
use lakebed_placement::restart::Restart;
use lakebed_proto::metadata::REQUEST_ID;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1::compute_restarts_client::ComputeRestartsClient;
use lakebed_proto::v1::standbys_client::StandbysClient;
use lakebed_proto::v1::{self, EndpointAction, EndpointState};
use tokio::time::Instant;
use tonic::{Code, Request, Status};

use crate::base::agent_calls::has_agent;
use crate::base::controller::Controller;
use crate::base::{AgentCalls, Result, wire};
use crate::work::Views;
use crate::work::endpoints::{await_reservations, control_endpoint};
use crate::work::platforms::refresh;

/// An agent's time for the checkpoint, the last attempt, the stop and the start.
const REPLACE_TIME: Duration = Duration::from_secs(300);

/// How long a start is repeated while something else than the compute fails. It covers the detection of a lost agent.
const START_TIME: Duration = Duration::from_secs(20);

const SAVE_TIME: Duration = Duration::from_secs(10);

const POLL: Duration = Duration::from_millis(200);

pub(super) async fn act(controller: &Controller, call: Call) -> Result<Report> {
    match call {
        Call::Replace {
            request,
            request_id,
            is_return,
        } => {
            let mut info = prepare(controller, &request, is_return).await?;
            if !is_return && !request.force && warm(controller, &info, &request.to_agent).await.is_some() {
                // Either agent may have failed meanwhile.
                let before = std::mem::replace(&mut info, prepare(controller, &request, is_return).await?);
                if info.agent == request.to_agent {
                    return start(controller, &info.name).await;
                }
                if info.agent != before.agent {
                    return Err(Status::unavailable(format!(
                        "endpoint {} was reassigned meanwhile; try again",
                        info.name
                    )));
                }
            }
            if !request.to_agent.is_empty() {
                tracing::info!(
                    endpoint = info.name,
                    from = info.agent,
                    to = request.to_agent,
                    "moving an endpoint"
                );
            }
            let reply = replace(AgentCalls::of(controller), &info, request, &request_id).await?;
            Ok(Report::Replaced(Replaced::new(info.generation, reply)))
        }
        Call::Start(endpoint) => start(controller, endpoint.as_str()).await,
        call => Err(Status::internal(format!("no code carries out {call:?}"))),
    }
}

/// Finds the endpoint, and checks the target of a move.
async fn prepare(
    controller: &Controller,
    request: &v1::HandOverRequest,
    is_return: bool,
) -> Result<v1::EndpointInfo> {
    let info = Views::of(controller).endpoint_info(&request.endpoint).await?;
    if request.to_agent.is_empty() {
        return Ok(info);
    }
    let to = wire::name(&request.to_agent)?;
    if !is_return {
        let minimum = Resources::minimum(|name| info.options.as_ref()?.settings.get(name));
        refresh(controller, &info, &to).await;
        await_reservations(controller, minimum).await;
        controller
            .decide(|core, state| reserve_move(&mut core.agents, core.index.find(state, &info.name)?, &to))?;
    }
    if controller.core().agents.address(&to).is_none() {
        return Err(Status::failed_precondition(format!(
            "agent {to} is not running; see `lakebed status`"
        )));
    }
    Ok(info)
}

/// Waits for the target of a move to [warm](warming) its cache. Returns `None` if that was not tried.
async fn warm(controller: &Controller, info: &v1::EndpointInfo, to: &str) -> Option<()> {
    let holds = |test: fn(&Leader, Located<'_>) -> bool| {
        controller.decide(|core, state| {
            core.index
                .find(state, &info.name)
                .is_ok_and(|found| test(core, found))
        })
    };
    let to = wire::name(to).ok()?;
    (info.mode() == v1::EndpointMode::Primary && holds(warming::may_wait)).then_some(())?;
    let mut request = v1::SaveHotPagesRequest::default();
    (request.endpoint, request.min_bytes) = (info.name.clone(), warming::MIN_BYTES);
    let save = async |channel| StandbysClient::new(channel).save_hot_pages(request).await;
    match AgentCalls::of(controller)
        .call(info, SAVE_TIME, save)
        .await
        .map(|it| it.cached_bytes)
    {
        Ok(0) => return None,
        Ok(bytes) => {
            tracing::info!(endpoint = info.name, %to, bytes, "warming a cache before a move");
            warming::begin(&mut controller.core(), &info.name, &to, bytes);
        }
        Err(status) => tracing::warn!(
            endpoint = info.name,
            error = status.message(),
            "cannot warm a cache before a move"
        ),
    }
    while holds(warming::is_pending) {
        tokio::time::sleep(POLL).await;
    }
    Some(())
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
                tokio::time::sleep(POLL).await;
            }
            result => return result.map(|_| Report::Done),
        }
    }
}
