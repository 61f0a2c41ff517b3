//! Refuses a change that would leave a branch unable to start.
//!
//! Only what the change makes different is judged, so a branch that is already broken can be restored.

use lakebed_controller_core::inheritance::{self, options_of, primary_of};
use lakebed_placement::endpoint::Options;
use lakebed_placement::operation::{Kind, Operation};
use lakebed_placement::records::BranchRef;
use lakebed_types::{TenantId, TimelineId};
use tonic::Status;

use super::setting_checks::{agents_have, check_endpoint_settings};
use crate::base::Result;
use crate::base::controller::Controller;

/// Checks a restore, reset or switch. An upgrade's agent checks its own.
pub async fn check_operation(controller: &Controller, operation: &Operation) -> Result<()> {
    let BranchRef { tenant, timeline, .. } = operation.branch;
    let (data, settings_from) = match &operation.kind {
        Kind::Restore(new) | Kind::Reset(new) => (new.parent, new.settings_from),
        Kind::Switch { to, .. } => (*to, timeline),
        _ => return Ok(()),
    };
    let [own, added] = [timeline, settings_from].map(|id| options_of(&controller.raft.state(), tenant, id));
    check(
        controller,
        (tenant, timeline),
        data,
        inheritance::settings(own, added),
    )
    .await
}

/// Checks a branch that gets the settings of `source` and the data of `parent`.
pub async fn check_new_branch(controller: &Controller, source: &BranchRef, parent: TimelineId) -> Result<()> {
    let Some(donor) = controller
        .raft
        .state()
        .endpoint_donor(source.tenant, source.timeline)
    else {
        return Ok(());
    };
    let inherited = options_of(&controller.raft.state(), source.tenant, donor);
    let options = inheritance::settings(Options::default(), inherited);
    check(controller, (source.tenant, donor), parent, options).await
}

/// Compares the primary of `present` with one that has these options and runs on the timeline `data`.
async fn check(
    controller: &Controller,
    (tenant, present): (TenantId, TimelineId),
    data: TimelineId,
    options: Options,
) -> Result<()> {
    let version = |id| Some(controller.raft.state().cluster_of(tenant, id)?.postgres_major);
    let primary = primary_of(&controller.raft.state(), tenant, present);
    let (Some((name, endpoint)), Some(old), Some(new)) = (primary, version(present), version(data)) else {
        return Ok(());
    };
    let (mut accepted, major) = (endpoint.options().settings, new.major());
    if old != new {
        accepted.clear();
        // At generation 0, no agent has ever run it.
        if endpoint.generation > 0
            && agents_have(controller, new).await == Some(false)
            && agents_have(controller, old).await == Some(true)
        {
            return Err(Status::failed_precondition(format!(
                "the branch would need Postgres {major}, which no agent has; install it, and try again"
            )));
        }
    }
    let checked = check_endpoint_settings(controller, (tenant, data), &accepted, &options).await;
    checked.map_err(|refusal| {
        Status::failed_precondition(format!(
            "with version {major} and the endpoint's settings, {}; change the setting with `lakebed endpoint update {name}`, and try again",
            refusal.message()
        ))
    })
}
