//! The import of a branch with a newer major version, and the switch to it.

use std::sync::Arc;
use std::time::Duration;

use lakebed_placement::entry::UpgradeStep;
use lakebed_placement::{Rejection, State, TimelineState};
use lakebed_proto::v1;
use lakebed_types::{Generation, Lsn, TenantId, TimelineId};
use tonic::Status;

use super::branches::expires;
use super::endpoints::handover::finish_earlier_handover;
use super::restore::{before, vacate};
use super::{BranchPoints, Log, Result, Views, random_id};
use crate::branch_point::At;
use crate::controller::upgrades::Seal;
use crate::controller::{Controller, PROPOSE_TIMEOUT};
use crate::leader::maintenance::fence;
use crate::raft_node::unix_micros;
use crate::wire;

const RETRY: Duration = Duration::from_millis(100);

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
    log.propose_step(None, (tenant, timeline), step).await?;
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
        cluster: wire::cluster(imported.cluster.as_ref())?,
        start_lsn: Lsn(imported.start_lsn),
        last_record: Lsn(imported.last_record_start),
        shards: request.shards,
        generation: Generation(request.generation),
        expires_unix_micros: expires(request.ttl_seconds),
    };
    log.propose_step(None, (tenant, timeline), step).await?;
    tracing::info!(%tenant, %timeline, "branch imported");
    views.active_branch(tenant, timeline).await
}

pub async fn abort_branch_import(
    log: Log<'_>,
    request: v1::AbortBranchImportRequest,
) -> Result<v1::AbortBranchImportResponse> {
    let import = import_of(log, &request.tenant, &request.timeline_id).await?;
    log.propose_step(None, import, UpgradeStep::Abort).await?;
    Ok(v1::AbortBranchImportResponse {})
}

pub async fn switch_branch(
    controller: &Arc<Controller>,
    request: v1::SwitchBranchRequest,
) -> Result<v1::RestoreBranchResponse> {
    controller.active().await?;
    let (shared, term) = (controller.clone(), controller.raft_status().term);
    // The seal must outlast the proposal even if the caller disconnects.
    let switch = tokio::spawn(async move {
        let controller = &*shared;
        let found = Log::of(controller).look(|state| {
            active(state, &request.tenant, &request.to)?;
            active(state, &request.tenant, &request.branch)
        });
        let ((tenant, of), name) = (found.await?, wire::name(&request.branch)?);
        let _hold = vacate(controller, (tenant, &name), of).await?;
        let seal = seal_and_fence(controller, tenant, of).await?;
        let timeline = switch_sealed(controller, term, &seal, request).await?;
        drop(seal);
        Ok(v1::RestoreBranchResponse {
            branch: Some(Views::of(controller).active_branch(tenant, timeline).await?),
            before: Some(Views::of(controller).timeline_info(tenant, of).await?),
        })
    });
    switch
        .await
        .map_err(|error| Status::internal(error.to_string()))?
}

/// Makes a timeline's head final until the result is dropped.
pub async fn seal_and_fence(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
) -> Result<Seal<'_>> {
    let seal = controller.endpoints.upgrades.seal(timeline)?;
    let fenced = fence(controller, (tenant, timeline)).await;
    fenced.map_err(|error| Status::unavailable(format!("cannot fence the branch: {error:#}")))?;
    Ok(seal)
}

/// Switches only as the leader of `term`, because no other leader has the seal. Returns the branch's new timeline.
pub async fn switch_sealed(
    controller: &Controller,
    term: u64,
    seal: &Seal<'_>,
    request: v1::SwitchBranchRequest,
) -> Result<TimelineId> {
    let log = Log::of(controller);
    let (name, to) = (wire::name(&request.branch)?, wire::name(&request.to)?);
    if name == to {
        return Err(Status::invalid_argument(format!(
            "branch '{name}' cannot replace itself"
        )));
    }
    let keep_as = match request.keep_as.as_str() {
        "" => before(&name, unix_micros())?,
        given => wire::name(given)?,
    };
    let found = log.look(|state| {
        let (tenant, of) = active(state, &request.tenant, name.as_str())?;
        let (_, timeline) = active(state, &request.tenant, to.as_str())?;
        if state.tenants[&tenant].branches.contains_key(&keep_as) {
            return Err(wire::rejected(&Rejection::BranchExists(keep_as.clone())));
        }
        Ok((state.lineage(tenant, of), tenant, of, timeline))
    });
    let (lineage, tenant, of, timeline) = found.await?;
    if of != seal.timeline() {
        return Err(wire::rejected(&Rejection::OtherTimeline(name)));
    }
    if let Some(failure) = finish_earlier_handover(controller, tenant, of, &mut Vec::new()).await? {
        return Err(failure);
    }
    let holds = (
        vacate(controller, (tenant, &to), timeline).await?,
        vacate(controller, (tenant, &name), of).await?,
    );
    let head = BranchPoints::of(controller)
        .find(&lineage, tenant, of, At::Head)
        .await?
        .lsn;
    log.begin_records_if_possible().await?;
    let step = UpgradeStep::Switch {
        name: name.clone(),
        of,
        head,
        keep_as,
    };
    if let Err(failure) = log.propose_step(Some(term), (tenant, timeline), step).await {
        // A proposal that timed out may still be applied.
        while controller.raft.flush(PROPOSE_TIMEOUT).await.is_err() {
            if tokio::time::timeout(RETRY, log.deposed(term)).await.is_ok() {
                return Err(Status::unavailable(
                    "the controllers' leader changed during the switch; `lakebed branch list` shows whether it took place",
                ));
            }
        }
        if active(&controller.raft.state(), &request.tenant, name.as_str())?.1 != timeline {
            return Err(failure);
        }
    }
    drop(holds);
    tracing::info!(%tenant, branch = request.branch, %timeline, "branch switched");
    Ok(timeline)
}

/// An active branch, by name or timeline ID.
fn active(state: &State, tenant: &str, branch: &str) -> Result<(TenantId, TimelineId)> {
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
