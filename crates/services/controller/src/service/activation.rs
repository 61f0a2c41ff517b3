//! Carries out [a recorded activation](crate::activation): within its request, or else before anything depends on it.

use lakebed_page_client::configuration::is_active;
use lakebed_placement::{Name, TimelineState};
use lakebed_types::{TenantId, TimelineId};
use tonic::Status;

use super::{Result, Views};
use crate::controller::Controller;
use crate::{activation, wire};

fn due_activation(controller: &Controller, tenant: TenantId, timeline: TimelineId) -> Option<Name> {
    activation::due(controller.raft.state().tenants.get(&tenant)?, timeline)
}

/// Idempotent.
async fn activate(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
    name: &Name,
) -> Result<()> {
    let views = Views::of(controller);
    let ids = (tenant.to_string(), timeline.to_string());
    let stored = views.stored_configuration(&ids.0, &ids.1).await?;
    // An earlier attempt may be visible without being durable, so it is always written.
    match stored.activate_as(name.as_str()).await {
        // A concurrent attempt has finished, and let a compute start.
        Err(status) if status.code() == tonic::Code::Aborted => {
            let now = views.stored_configuration(&ids.0, &ids.1).await?;
            if !is_active(name.as_str(), &now.configuration) {
                return Err(status);
            }
        }
        result => result?,
    }
    let finished = controller.edit_primary(tenant, timeline, |_, options| {
        activation::finish(options, timeline, name)
    });
    finished.await.map_err(wire::not_proposed)
}

/// Activates a branch for a waiting client. Returns a notice if that is left to the next start.
pub async fn conclude_activation(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
    name: &Name,
) -> Result<Option<String>> {
    let Err(status) = activate(controller, tenant, timeline, name).await else {
        return Ok(None);
    };
    let cause = status.message();
    match due_activation(controller, tenant, timeline) {
        Some(_) => Ok(Some(format!(
            "branch '{name}' will be activated before its endpoint starts: {cause}"
        ))),
        // A branch without an endpoint has no record.
        None => Err(Status::aborted(format!(
            "the change was made, but the branch may be isolated until you run `lakebed branch activate {name}`: {cause}"
        ))),
    }
}

/// Finishes the activation of an interrupted request.
pub async fn settle_activation(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
) -> Result<()> {
    match due_activation(controller, tenant, timeline) {
        Some(name) => activate(controller, tenant, timeline, &name).await,
        None => Ok(()),
    }
}

/// As [`settle_activation`](settle_activation), before a claim. After a failure, the claim is refused and retried.
pub async fn settle_activation_of(controller: &Controller, endpoint: &str) {
    let ready = controller.decide(|core, state| {
        let found = core.index.find(state, endpoint).ok()?;
        (found.timeline.1.state == TimelineState::Active).then_some((found.tenant.0, found.timeline.0))
    });
    if let Some((tenant, timeline)) = ready
        && let Err(status) = settle_activation(controller, tenant, timeline).await
    {
        tracing::warn!(%tenant, %timeline, error = status.message(), "cannot activate a restored or renamed branch");
    }
}
