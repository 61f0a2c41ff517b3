//! Renaming a branch, and changing its expiry.

use lakebed_control_client::operations::RequestId;
use lakebed_placement::operation::Kind;
use lakebed_placement::records::RecordChange;
use lakebed_placement::records::names::BranchUpdate;
use lakebed_proto::v1;
use tonic::Status;

use super::exposure;
use super::owners::Owner;
use super::restore::branch_in_turn;
use crate::base::controller::Controller;
use crate::base::{Answer, notices, wire};
use crate::work::{Log, Views, operations};

pub async fn update_branch(
    controller: &Controller,
    owner: Option<Owner>,
    (mut request, request_id): (v1::UpdateBranchRequest, Option<RequestId>),
) -> Answer<v1::BranchInfo> {
    if request.ttl_seconds.is_some_and(|ttl| ttl.value == Some(0)) {
        return Err(Status::invalid_argument(
            "a branch's TTL must be at least one second",
        ));
    }
    let (log, views, tenant) = (
        Log::of(controller),
        Views::of(controller),
        std::mem::take(&mut request.tenant),
    );
    let mut update = BranchUpdate::default();
    update.name = request
        .name
        .as_deref()
        .filter(|name| *name != request.branch)
        .map(wire::name)
        .transpose()?;
    update.ttl_seconds = request.ttl_seconds.map(|ttl| ttl.value.unwrap_or(0));
    update.protected = request.protected;
    if let Some(owner) = &owner {
        owner.require(
            update.name.is_none() && update.protected.is_none(),
            "can change only a branch's TTL",
        )?;
        owner.check_ttl(request.ttl_seconds.and_then(|ttl| ttl.value))?;
    }
    if update.name.is_none() {
        let branch = views.branch_ref(&tenant, &request.branch).await?;
        owner.map_or(Ok(()), |it| it.check_extension(controller, branch.timeline))?;
        let commit = log.commit_record(RecordChange::UpdateBranch(branch.clone(), update.clone()));
        let mut notice = None;
        if update.protected.is_some() {
            notice = exposure::take_away(controller, (branch.tenant, branch.timeline), commit)
                .await?
                .1;
        } else if update != BranchUpdate::default() {
            commit.await?;
        }
        let info = views.timeline_info(branch.tenant, branch.timeline).await?;
        return Ok(notices::respond(info, notice));
    }
    // Agents know computes by their branch's name, so a rename stops those.
    let tag = operations::tag("rename", request_id, &request);
    let plan = async {
        let branch = branch_in_turn(controller, &tenant, &request.branch).await?;
        // A mistake must not end any session.
        let checked = log.look(|state| Ok(update.check(wire::tenant(state, &tenant)?.1, branch.timeline)));
        checked.await?.map_err(|rejection| wire::rejected(&rejection))?;
        log.begin_records().await?;
        if update.protected.is_some() {
            exposure::keep(controller, branch.tenant, branch.timeline).await?;
        }
        operations::new(branch, Kind::Rename(update), tag.clone())
    };
    let renamed = operations::run(controller, &tenant, tag.as_ref(), plan).await?;
    let info = views
        .timeline_info(renamed.branch.tenant, renamed.branch.timeline)
        .await?;
    Ok(notices::respond(info, renamed.notices))
}
