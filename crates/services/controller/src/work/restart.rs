//! Hands an endpoint over to a new compute.

use lakebed_control_client::operations::RequestId;
use lakebed_controller_core::balance::hosts::Move;
use lakebed_placement::Rejection;
use lakebed_placement::operation::Kind;
use lakebed_placement::operation::handover::Handover;
use lakebed_placement::records::BranchRef;
use lakebed_placement::restart::Restart;
use lakebed_proto::v1;
use tonic::Status;

use super::endpoints::get_endpoint;
use crate::base::controller::Controller;
use crate::base::{AgentCalls, Result, wire};
use crate::work::{Log, Views, operations};

/// Fails at once if another operation excludes it.
pub(crate) async fn hand_over(
    controller: &Controller,
    request: v1::HandOverRequest,
    id: Option<RequestId>,
) -> Result<v1::HandOverResponse> {
    hand_over_for(controller, request, id, None).await
}

/// As [`hand_over`], perhaps to relieve a host.
pub(crate) async fn hand_over_for(
    controller: &Controller,
    request: v1::HandOverRequest,
    id: Option<RequestId>,
    relief: Option<&Move>,
) -> Result<v1::HandOverResponse> {
    let (log, views, name) = (Log::of(controller), Views::of(controller), &request.endpoint);
    let tenant = log.look(|state| Ok(views.find_endpoint(state, name)?.tenant.0.to_string()));
    let tag = operations::tag("handover", id, &request);
    let plan = log.look(|state| {
        Restart::new(request.force, request.wait_ms, request.timeout_ms).map_err(Status::invalid_argument)?;
        let to = (!request.to_agent.is_empty()).then(|| wire::name(&request.to_agent));
        let found = views.find_endpoint(state, name)?;
        let mut own = Handover::new(found, to.transpose()?);
        if relief.is_some_and(|order| own.from.as_ref() != Some(&order.from)) {
            return Err(Status::aborted("the endpoint has moved meanwhile"));
        }
        own.pressure = relief.map(|order| order.reason.clone());
        (own.force, own.wait_ms, own.timeout_ms) = (request.force, request.wait_ms, request.timeout_ms);
        let (tenant, timeline) = (found.tenant.0, found.timeline.0);
        let name = found.tenant.1.name_of(timeline).cloned();
        let name = name.ok_or_else(|| wire::rejected(&Rejection::NoTimeline(timeline)))?;
        let branch = BranchRef {
            tenant,
            name,
            timeline,
        };
        operations::new(branch, Kind::Handover(own), tag.clone())
    });
    let operation = operations::run(controller, &tenant.await?, tag.as_ref(), plan).await?;
    let Kind::Handover(Handover { ended, .. }) = operation.kind else {
        return Err(Status::internal("the operation is not a handover"));
    };
    let endpoint = Some(get_endpoint(views, AgentCalls::of(controller), name).await?);
    Ok(v1::HandOverResponse { endpoint, ended })
}
