//! Renaming a branch, and changing its expiry.

use lakebed_page_client::configuration::{Stored, is_active};
use lakebed_placement::Name;
use lakebed_placement::records::names::BranchUpdate;
use lakebed_placement::records::{BranchRef, RecordChange};
use lakebed_proto::v1;
use tonic::Status;

use super::activation::{conclude_activation, settle_activation};
use super::endpoints::pause::{pause_primary, resume_primary};
use super::restore::vacate;
use super::{Answer, Log, Result, Views};
use crate::controller::Controller;
use crate::inheritance::options_of;
use crate::{activation, notices, wire};

const PRELOADED: &str = "shared_preload_libraries";
/// A compute cannot tell a rename from a restore that has made its timeline a backup.
const CRON_NOTICE: &str =
    "a rename deactivates the pg_cron jobs that name another host; check `active` in cron.job";

pub async fn update_branch(
    controller: &Controller,
    request: v1::UpdateBranchRequest,
) -> Answer<v1::BranchInfo> {
    let views = Views::of(controller);
    if request.ttl_seconds.is_some_and(|ttl| ttl.value == Some(0)) {
        return Err(Status::invalid_argument(
            "a branch's TTL must be at least one second",
        ));
    }
    let branch = views.branch_ref(&request.tenant, &request.branch).await?;
    let (tenant, timeline) = (branch.tenant, branch.timeline);
    let mut update = BranchUpdate::default();
    update.name = request
        .name
        .as_deref()
        .map(wire::name)
        .transpose()?
        .filter(|name| *name != branch.name);
    update.ttl_seconds = request.ttl_seconds.map(|ttl| ttl.value.unwrap_or(0));
    update.protected = request.protected;
    let mut problems = Vec::new();
    if let Some(name) = update.name.clone() {
        problems = rename(controller, branch, &name, update).await?;
    } else if update != BranchUpdate::default() {
        Log::of(controller)
            .commit_record(RecordChange::UpdateBranch(branch, update))
            .await?;
    }
    Ok(notices::respond(
        views.timeline_info(tenant, timeline).await?,
        problems,
    ))
}

/// Agents know computes by their branch's name, so those are stopped. The pageserver ties an activation to the name too.
/// Whichever step fails, its endpoint next starts as isolated or active as it was. Returns notices.
async fn rename(
    controller: &Controller,
    branch: BranchRef,
    name: &Name,
    update: BranchUpdate,
) -> Result<Vec<String>> {
    let log = Log::of(controller);
    let views = Views::of(controller);
    let (tenant, timeline) = (branch.tenant.to_string(), branch.timeline);
    // A mistake must not end any session.
    log.look(|state| {
        controller.endpoints.upgrades.check_unsealed(timeline)?;
        update
            .check(wire::tenant(state, &tenant)?.1, timeline)
            .map_err(|rejection| wire::rejected(&rejection))
    })
    .await?;
    log.begin_records().await?;
    let id = branch.tenant;
    settle_activation(controller, id, timeline).await?;
    let hold = controller.endpoints.hold(timeline);
    let paused = pause_primary(controller, id, timeline).await?;
    vacate(controller, (id, &branch.name), timeline).await?;
    let stored = views.stored_configuration(&tenant, &timeline.to_string()).await?;
    let [was_active, would_be_active] =
        [&branch.name, name].map(|name| is_active(name.as_str(), &stored.configuration));
    if would_be_active && !was_active {
        stored.change(&[], &[], Some(true)).await?;
    }
    let recorded = controller.edit_primary(id, timeline, |_, options| {
        activation::record(options, timeline, was_active.then_some(name));
    });
    recorded.await.map_err(wire::not_proposed)?;
    log.commit_record(RecordChange::UpdateBranch(branch, update))
        .await?;
    tracing::info!(tenant, %timeline, %name, "branch renamed");
    let mut problems = Vec::from_iter(loads_cron(controller, &stored).then(|| CRON_NOTICE.to_owned()));
    if was_active {
        problems.extend(conclude_activation(controller, id, timeline, name).await?);
    }
    drop(hold);
    let endpoint = views.timeline_info(id, timeline).await?.endpoint;
    problems.extend(resume_primary(controller, &endpoint, paused, was_active).await);
    Ok(problems)
}

fn loads_cron(controller: &Controller, stored: &Stored) -> bool {
    let mut options = options_of(
        &controller.raft.state(),
        stored.branch.tenant,
        stored.branch.timeline,
    );
    let in_files = stored
        .settings()
        .0
        .into_iter()
        .find(|setting| setting.name == PRELOADED);
    let list = options
        .settings
        .remove(PRELOADED)
        .or(in_files.map(|setting| setting.value));
    list.is_some_and(|list| list.contains("pg_cron"))
}
