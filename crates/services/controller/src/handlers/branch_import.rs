//! The import of a branch with a newer major version, and the switch to it.

use lakebed_control_client::operations::RequestId;
use lakebed_placement::entry::UpgradeStep;
use lakebed_placement::operation::Kind;
use lakebed_placement::{Rejection, TimelineState};
use lakebed_proto::v1;
use lakebed_types::{Generation, Lsn, TenantId, TimelineId};
use tonic::Status;

use super::replacements::KeepFor;
use super::restore::{branch_in_turn, replace};
use crate::base::branch_point::At;
use crate::base::controller::Controller;
use crate::base::raft_node::Applied;
use crate::base::{Answer, Result, random_id, wire};
use crate::work::branches::expires;
use crate::work::restore::keep_as;
use crate::work::{BranchPoints, Log, Views, operations};

async fn import_of(log: Log<'_>, tenant: &str, timeline: &[u8]) -> Result<(TenantId, TimelineId)> {
    let timeline = TimelineId::from_slice(timeline)
        .map_err(|error| Status::invalid_argument(format!("timeline_id: {error}")))?;
    log.look(|state| Ok((wire::tenant(state, tenant)?.0, timeline)))
        .await
}

pub async fn begin_branch_import(
    log: Log<'_>,
    views: Views<'_>,
    points: BranchPoints<'_>,
    request: v1::BeginBranchImportRequest,
) -> Result<v1::BranchInfo> {
    let (name, from) = (wire::name(&request.name)?, &request.parent);
    let found = log.look(|state| {
        let (tenant, parent) = active(state, &request.tenant, from)?;
        Ok((state.lineage(tenant, parent), tenant, parent))
    });
    let (lineage, tenant, parent) = found.await?;
    let lsn = Lsn(request.parent_lsn);
    let point = points.find(&lineage, tenant, parent, At::Lsn(lsn)).await?;
    if (point.parent, point.lsn) != (parent, lsn) {
        return Err(Status::invalid_argument(format!(
            "{lsn} is not a record boundary in the WAL of branch '{from}'"
        )));
    }
    let timeline = TimelineId(random_id()?);
    let step = UpgradeStep::Begin {
        name,
        parent,
        lsn,
        last_record: point.last_record,
        safekeepers: points.safekeepers(tenant, parent).await?,
    };
    log.propose_step((tenant, timeline), step).await?;
    views.timeline_info(tenant, timeline).await
}

pub async fn finish_branch_import(
    log: Log<'_>,
    views: Views<'_>,
    request: v1::FinishBranchImportRequest,
) -> Result<v1::BranchInfo> {
    let (tenant, timeline) = import_of(log, &request.tenant, &request.timeline_id).await?;
    let imported = request.imported.unwrap_or_default();
    let step = UpgradeStep::Finish {
        cluster: log.admit_cluster(imported.cluster.as_ref()).await?,
        start_lsn: Lsn(imported.start_lsn),
        last_record: Lsn(imported.last_record_start),
        shards: request.shards,
        generation: Generation(request.generation),
        expires_unix_micros: expires(request.ttl_seconds),
    };
    log.propose_step((tenant, timeline), step).await?;
    tracing::info!(%tenant, %timeline, "branch imported");
    views.active_branch(tenant, timeline).await
}

pub async fn abort_branch_import(
    log: Log<'_>,
    request: v1::AbortBranchImportRequest,
) -> Result<v1::AbortBranchImportResponse> {
    let import = import_of(log, &request.tenant, &request.timeline_id).await?;
    log.propose_step(import, UpgradeStep::Abort).await?;
    Ok(v1::AbortBranchImportResponse {})
}

pub async fn switch_branch(
    controller: &Controller,
    (mut request, request_id): (v1::SwitchBranchRequest, Option<RequestId>),
    keep_for: KeepFor,
) -> Answer<v1::RestoreBranchResponse> {
    let (log, tenant) = (Log::of(controller), std::mem::take(&mut request.tenant));
    let tag = keep_for.in_tag(operations::tag("switch", request_id, &request));
    let plan = async {
        let branch = branch_in_turn(controller, &tenant, &request.branch).await?;
        let kind = log.look(|state| {
            let (_, to) = active(state, &tenant, &request.to)?;
            if to == active(state, &tenant, &request.branch)?.1 {
                return Err(Status::invalid_argument(format!(
                    "branch '{}' cannot replace itself",
                    branch.name
                )));
            }
            super::exposure::check_replacement(controller, state, &branch, to)?;
            Ok(Kind::Switch {
                to,
                keep_as: keep_as(state, &branch, &request.keep_as)?,
            })
        });
        let kind = kind.await?;
        if let Kind::Switch { to, .. } = kind {
            super::exposure::check_agents(controller, branch.tenant, to).await?;
        }
        if !log.state().has_branch_versions() {
            log.check_branch_versions()?;
        }
        operations::new(branch, kind, tag.clone())
    };
    replace(controller, &tenant, tag.as_ref(), keep_for.in_plan(plan)).await
}

/// An active branch, by name or timeline ID.
pub(super) fn active(state: &Applied<'_>, tenant: &str, branch: &str) -> Result<(TenantId, TimelineId)> {
    let (id, tenant) = wire::tenant(state, tenant)?;
    let name = match branch.parse() {
        Ok(timeline) => tenant
            .name_of(timeline)
            .cloned()
            .ok_or_else(|| wire::rejected(&Rejection::NoTimeline(timeline)))?,
        Err(_) => wire::name(branch)?,
    };
    let (timeline, found) = wire::branch(tenant, &name)?;
    match found.state {
        TimelineState::Active => Ok((id, timeline)),
        state => Err(wire::rejected(&Rejection::TimelineIs { timeline, state })),
    }
}
