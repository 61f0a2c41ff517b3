//! Asks an agent about the platform of a branch.

use lakebed_controller_core::platforms;
use lakebed_placement::Name;
use lakebed_placement::replicated::TableChange;
use lakebed_proto::v1;
use lakebed_proto::v1::compute_platforms_client::ComputePlatformsClient;
use tonic::{Code, Status};

use super::endpoints::CONTROL_TIMEOUT;
use crate::base::agent_calls::has_agent;
use crate::base::controller::Controller;
use crate::base::{AgentCalls, Result};
use crate::work::Log;

/// Until all controllers read tables, only the leader knows the needs.
pub(crate) async fn store(log: Log<'_>, changes: Vec<TableChange>) -> Result<()> {
    if !changes.is_empty() && log.has_tables() {
        futures::future::try_join_all(changes.into_iter().map(|change| log.append_table_change(change)))
            .await?;
    }
    Ok(())
}

pub(crate) async fn step(
    controller: &Controller,
    info: &v1::EndpointInfo,
    request: Option<v1::AdoptPlatformRequest>,
    targets: Vec<v1::PlatformOfHost>,
) -> Result<v1::PlatformAdoption> {
    if !has_agent(info) {
        return Err(Status::not_found(format!(
            "endpoint {} has no running agent; if an adoption was interrupted, run it again",
            info.name
        )));
    }
    let mut step = v1::PlatformStep::default();
    (step.endpoint, step.timeline, step.request, step.targets) =
        (info.name.clone(), info.timeline.clone(), request, targets);
    let call = async |channel| ComputePlatformsClient::new(channel).run_platform_step(step).await;
    let adoption = AgentCalls::of(controller)
        .call(info, CONTROL_TIMEOUT, call)
        .await
        .map_err(|status| match status.code() {
            Code::Unimplemented => {
                Status::failed_precondition(format!("agent {} is too old for this; upgrade it", info.agent))
            }
            _ => status,
        })?;
    let changes = adoption.needs.clone().map(|needs| {
        let (state, tables) = (controller.raft.state(), controller.raft.tables());
        platforms::learn(&mut controller.core(), &state, tables.platforms(), needs)
    });
    store(Log::of(controller), changes.unwrap_or_default()).await?;
    Ok(adoption)
}

/// Updates the needs of a running endpoint before it moves to another platform. If that fails, the new compute's start decides.
pub(crate) async fn refresh(controller: &Controller, info: &v1::EndpointInfo, to: &Name) {
    if info
        .agent
        .parse()
        .is_ok_and(|from| platforms::differ(&controller.core().agents, &from, to))
    {
        let mut request = v1::AdoptPlatformRequest::default();
        request.check = true;
        if let Err(status) = step(controller, info, Some(request), Vec::new()).await {
            tracing::debug!(
                endpoint = info.name,
                error = status.message(),
                "cannot survey the endpoint"
            );
        }
    }
}
