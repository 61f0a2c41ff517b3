//! A branch goes on from an earlier position, or from the head of another branch, in place.
//!
//! The position becomes a branch point like any other; then, in one command, the branch's name moves to the new timeline and
//! the timeline until now gets another name. So nothing is lost, and restoring again undoes it.

use lakebed_control_client::operations::RequestId;
use lakebed_controller_core::inheritance::{self, options_of};
use lakebed_placement::Rejection;
use lakebed_placement::operation::{Kind, Operation};
use lakebed_placement::records::BranchRef;
use lakebed_proto::v1;
use lakebed_proto::v1::restore_branch_request::At as WireAt;
use lakebed_types::{Lsn, TenantId, TimelineId};
use tonic::Status;

use super::branch_import::active;
use super::owners::{self, Owner};
use super::replacements::KeepFor;
use crate::base::branch_point::At;
use crate::base::controller::Controller;
use crate::base::raft_node::Applied;
use crate::base::restored::Target;
use crate::base::{Answer, Result, notices, wire};
use crate::work::branches::{earlier, request_tag};
use crate::work::restore::replacement;
use crate::work::{Log, Views, operations};

pub async fn restore_branch(
    controller: &Controller,
    mut request: v1::RestoreBranchRequest,
    keep_for: KeepFor,
) -> Answer<v1::RestoreBranchResponse> {
    // No default here: what is changed has to be named.
    let Target {
        name,
        timeline: expected,
        activate,
    } = Target::decode(&request.branch)?;
    let at = match request.at {
        Some(WireAt::AtLsn(lsn)) => At::Lsn(Lsn(lsn)),
        Some(WireAt::AtUnixMicros(micros)) => At::Time(micros),
        None => return Err(Status::invalid_argument("a restore needs a target time or LSN")),
    };
    let (log, tenant) = (Log::of(controller), std::mem::take(&mut request.tenant));
    let tag = request_tag(&request.request_id, &request).map(|tag| keep_for.in_stored_tag(tag));
    if let Some((id, timeline, Some(previous))) = earlier(log, &tenant, tag.as_ref()).await? {
        operations::await_turn(controller, timeline).await;
        // The timeline remembers its request for longer than the table of operations does.
        if !controller.operations(|view| {
            view.all().any(|known| {
                known.is_changed && known.branch.timeline == previous && known.target == Some(timeline)
            })
        }) {
            return respond(controller, id, (previous, timeline), Vec::new()).await;
        }
    }
    let tag = tag.map(|stored| operations::Tag {
        stored,
        is_replay: false,
    });
    let plan = async {
        let branch = branch_in_turn(controller, &tenant, name.as_str()).await?;
        operations::preempt_handovers(controller, branch.timeline).await;
        if expected.is_some_and(|expected| expected != branch.timeline) {
            return Err(Status::failed_precondition(format!(
                "branch '{name}' has been restored, reset or replaced since you read it; reload and choose the moment again"
            )));
        }
        log.look(|state| active(state, &tenant, name.as_str())).await?;
        if activate {
            // A leader from before format 8 would not finish the activation.
            log.begin_records().await?;
        }
        let new = replacement(controller, &branch, (branch.timeline, at), &request.keep_as).await?;
        let mut operation = operations::new(branch, Kind::Restore(new), tag.clone())?;
        operation.activate_as = activate.then(|| name.clone());
        Ok(operation)
    };
    replace(controller, &tenant, tag.as_ref(), keep_for.in_plan(plan)).await
}

pub async fn reset_branch(
    controller: &Controller,
    owner: Option<Owner>,
    (mut request, request_id): (v1::ResetBranchRequest, Option<RequestId>),
    keep_for: KeepFor,
) -> Answer<v1::RestoreBranchResponse> {
    let tenant = std::mem::take(&mut request.tenant);
    let tag = keep_for.in_tag(operations::tag("reset", request_id, &request));
    let plan = async {
        let Some(owner) = owner else {
            return plan_reset(controller, &tenant, &request, tag.clone()).await;
        };
        let check = |branch: &BranchRef| owner.check(controller, branch.timeline);
        // Planning already cancels the branch's handovers.
        check(&Views::of(controller).branch_ref(&tenant, &request.branch).await?)?;
        owner.require(request.keep_as.is_empty(), "cannot keep a previous state")?;
        request.from = owner.source(controller, &request.from)?;
        let operation = plan_reset(controller, &tenant, &request, tag.clone()).await?;
        check(&operation.branch)?;
        let previous = (operation.branch.tenant, operation.branch.timeline);
        owners::purge_time(controller, &controller.raft.state(), previous, Some(operation.id));
        Ok(operation)
    };
    replace(controller, &tenant, tag.as_ref(), keep_for.in_plan(plan)).await
}

pub(super) async fn plan_reset(
    controller: &Controller,
    tenant: &str,
    request: &v1::ResetBranchRequest,
    tag: Option<operations::Tag>,
) -> Result<Operation> {
    let branch = branch_in_turn(controller, tenant, &request.branch).await?;
    operations::preempt_handovers(controller, branch.timeline).await;
    let source = Log::of(controller).look(|state| {
        let source = reset_source(state, &branch, &request.from)?;
        super::exposure::check_replacement(controller, state, &branch, source).map(|()| source)
    });
    let source = source.await?;
    super::exposure::check_agents(controller, branch.tenant, source).await?;
    let warning = crate::work::followers::freshness::warning(controller, source).await;
    let mut new = replacement(controller, &branch, (source, At::Head), &request.keep_as).await?;
    (new.settings_from, new.discard) = (source, request.keep_as.is_empty());
    let mut operation = operations::new(branch, Kind::Reset(new), tag)?;
    warning.iter().for_each(|warning| operation.notice(warning));
    Ok(operation)
}

fn reset_source(state: &Applied<'_>, branch: &BranchRef, from: &str) -> Result<TimelineId> {
    let (id, name, own) = (branch.tenant, &branch.name, branch.timeline);
    let source = match from {
        "" => state.reset_source(id, own).map_err(|reason| {
            Status::failed_precondition(format!(
                "branch '{name}' {reason}; name the branch to reset it from, with --from"
            ))
        })?,
        from => wire::branch(wire::tenant(state, &id.to_string())?.1, &wire::name(from)?)?.0,
    };
    if source == own {
        return Err(Status::invalid_argument(format!(
            "branch '{name}' cannot be reset from itself"
        )));
    }
    let merged = inheritance::settings(options_of(state, id, own), options_of(state, id, source));
    wire::endpoints::changed(merged, v1::EndpointChange::default()).map_err(|status| {
        Status::failed_precondition(format!(
            "the endpoint of branch '{name}' cannot inherit settings: {}",
            status.message()
        ))
    })?;
    Ok(source)
}

/// A branch as the request finds it, after a wait for earlier operations. If one of those replaces it, the request fails: its user
/// has not seen the result.
pub(super) async fn branch_in_turn(controller: &Controller, tenant: &str, name: &str) -> Result<BranchRef> {
    let branch = Views::of(controller).branch_ref(tenant, name).await?;
    operations::await_turn(controller, branch.timeline).await;
    match Views::of(controller).branch_ref(tenant, name).await? == branch {
        true => Ok(branch),
        false => Err(wire::rejected(&Rejection::OtherTimeline(branch.name))),
    }
}

/// Runs a restore, reset or switch.
pub(super) async fn replace(
    controller: &Controller,
    tenant: &str,
    tag: Option<&operations::Tag>,
    plan: impl Future<Output = Result<Operation>>,
) -> Answer<v1::RestoreBranchResponse> {
    let operation = operations::run(controller, tenant, tag, plan).await?;
    let BranchRef { tenant, timeline, .. } = operation.branch;
    respond(
        controller,
        tenant,
        (timeline, operation.target.unwrap_or(timeline)),
        operation.notices,
    )
    .await
}

async fn respond(
    controller: &Controller,
    tenant: TenantId,
    (previous, timeline): (TimelineId, TimelineId),
    notices: Vec<String>,
) -> Answer<v1::RestoreBranchResponse> {
    let views = Views::of(controller);
    let response = v1::RestoreBranchResponse {
        branch: Some(views.active_branch(tenant, timeline).await?),
        // Without a grace period it may be gone already.
        before: views
            .timeline_info(tenant, previous)
            .await
            .ok()
            .filter(|before| !before.name.is_empty()),
    };
    Ok(notices::respond(response, notices))
}
