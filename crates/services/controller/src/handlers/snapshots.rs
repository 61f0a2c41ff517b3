//! Snapshots on demand, and the task that follows [their schedules](lakebed_controller_core::snapshots).

use lakebed_control_client::operations::RequestId;
use lakebed_placement::records::RecordChange;
use lakebed_placement::records::snapshots::Period;
use lakebed_placement::{Name, State, Tenant};
use lakebed_proto::v1;
use lakebed_types::{TenantId, TimelineId};
use tonic::Status;

use super::lists::{check_token, page};
use super::replacements::KeepFor;
use super::restore::{plan_reset, replace};
use crate::base::config::ControllerConfig;
use crate::base::controller::Controller;
use crate::base::{AgentCalls, Answer, Result, wire};
use crate::work::deletion::delete;
use crate::work::snapshots::{generated_name, take_snapshot};
use crate::work::{BranchPoints, Log, Views, operations};

fn describe(state: &State, tenant: (TenantId, &Tenant), id: TimelineId) -> Option<v1::SnapshotInfo> {
    let snapshot = state.snapshot(id)?;
    Some(v1::SnapshotInfo {
        snapshot: Some(wire::branch_info(
            state,
            tenant,
            (id, tenant.1.timelines.get(&id)?),
        )),
        branch: tenant
            .1
            .name_of(snapshot.of)
            .map(Name::to_string)
            .unwrap_or_default(),
        period: snapshot.period.map_or("", Period::as_str).to_owned(),
    })
}

async fn find_snapshot(log: Log<'_>, tenant: &str, name: &str) -> Result<(TimelineId, v1::SnapshotInfo)> {
    let name = wire::name(name)?;
    log.look(|state| {
        let tenant = wire::tenant(state, tenant)?;
        let found = tenant
            .1
            .branches
            .get(&name)
            .and_then(|id| Some((*id, describe(state, tenant, *id)?)));
        found.ok_or_else(|| {
            Status::not_found(format!(
                "tenant '{}' has no snapshot '{name}'; `lakebed snapshot list` shows the names",
                tenant.1.name
            ))
        })
    })
    .await
}

pub async fn create_snapshot(
    log: Log<'_>,
    views: Views<'_>,
    points: BranchPoints<'_>,
    request: v1::CreateSnapshotRequest,
) -> Result<v1::SnapshotInfo> {
    let name = (!request.name.is_empty())
        .then(|| wire::name(&request.name))
        .transpose()?;
    let branch = views
        .branch_ref(&request.tenant, wire::branch_name(&request.branch)?.as_str())
        .await?;
    let tenant = branch.tenant;
    let taken = take_snapshot(log, points, branch, name, None).await?;
    let (name, timeline) = taken.ok_or_else(|| Status::internal("the snapshot was not recorded"))?;
    views.active_branch(tenant, timeline).await?;
    Ok(find_snapshot(log, &request.tenant, name.as_str()).await?.1)
}

pub async fn list_snapshots(
    log: Log<'_>,
    request: v1::ListSnapshotsRequest,
) -> Result<v1::ListSnapshotsResponse> {
    check_token(&request.page_token)?;
    log.look(|state| {
        let (id, tenant) = wire::tenant(state, &request.tenant)?;
        let of = match request.branch.as_str() {
            "" => None,
            branch => Some(wire::branch(tenant, &wire::name(branch)?)?.0),
        };
        let items = tenant
            .branches
            .values()
            .filter(|timeline| {
                state
                    .snapshot(**timeline)
                    .is_some_and(|snapshot| of.is_none_or(|of| of == snapshot.of))
            })
            .map(|timeline| {
                (
                    format!(
                        "{:020},{timeline}",
                        tenant.timelines[timeline].created_unix_micros
                    ),
                    *timeline,
                )
            });
        let render = |timeline| describe(state, (id, tenant), timeline).unwrap_or_default();
        let (snapshots, next_page_token) =
            page(items.collect(), request.page_size, &request.page_token, render);
        Ok(v1::ListSnapshotsResponse {
            snapshots,
            next_page_token,
        })
    })
    .await
}

pub async fn delete_snapshot(
    log: Log<'_>,
    views: Views<'_>,
    calls: AgentCalls<'_>,
    config: &ControllerConfig,
    request: v1::DeleteSnapshotRequest,
) -> Result<v1::DeleteBranchResponse> {
    let v1::DeleteSnapshotRequest { tenant, name } = request;
    let timeline = find_snapshot(log, &tenant, &name).await?.0.0.to_vec().into();
    let request = v1::DeleteBranchRequest {
        tenant,
        name,
        purge: false,
        timeline,
    };
    delete(log, views, calls, config, request, false).await
}

pub async fn restore_snapshot(
    controller: &Controller,
    (mut request, request_id): (v1::RestoreSnapshotRequest, Option<RequestId>),
    keep_for: KeepFor,
) -> Answer<v1::RestoreBranchResponse> {
    let (log, tenant) = (Log::of(controller), std::mem::take(&mut request.tenant));
    let tag = keep_for.in_tag(operations::tag("snapshot", request_id, &request));
    let plan = async {
        let (name, mut keep_as) = (request.name, request.keep_as);
        let branch = find_snapshot(log, &tenant, &name).await?.1.branch;
        if branch.is_empty() {
            return Err(Status::failed_precondition(format!(
                "the branch of snapshot '{name}' is deleted; `lakebed branch create NAME --from {name}` makes a new one"
            )));
        }
        if keep_as.is_empty() {
            let generated = log.look(|state| {
                Ok(generated_name(
                    wire::tenant(state, &tenant)?.1,
                    &wire::name(&branch)?,
                    "before",
                ))
            });
            keep_as = generated.await?.to_string();
        }
        let reset = v1::ResetBranchRequest {
            tenant: String::new(),
            branch,
            from: name,
            keep_as,
        };
        plan_reset(controller, &tenant, &reset, tag.clone()).await
    };
    replace(controller, &tenant, tag.as_ref(), keep_for.in_plan(plan)).await
}

pub async fn get_snapshot_schedule(
    log: Log<'_>,
    request: v1::GetSnapshotScheduleRequest,
) -> Result<v1::SnapshotSchedule> {
    log.look(|state| {
        let (_, tenant) = wire::tenant(state, &request.tenant)?;
        let schedule = state.schedule(wire::branch(tenant, &wire::name(&request.branch)?)?.0);
        let keep = |period| schedule.get(&period).map_or(0, |rule| rule.keep);
        Ok(v1::SnapshotSchedule {
            daily: keep(Period::Daily),
            weekly: keep(Period::Weekly),
            monthly: keep(Period::Monthly),
        })
    })
    .await
}

pub async fn set_snapshot_schedule(
    log: Log<'_>,
    views: Views<'_>,
    request: v1::SetSnapshotScheduleRequest,
) -> Result<v1::SnapshotSchedule> {
    let given = [
        (Period::Daily, request.daily),
        (Period::Weekly, request.weekly),
        (Period::Monthly, request.monthly),
    ];
    let keep = given
        .into_iter()
        .filter_map(|(period, keep)| Some((period, keep?)))
        .collect();
    let (tenant, branch) = (request.tenant, request.branch);
    let found = views.branch_ref(&tenant, &branch).await?;
    log.commit_record(RecordChange::Schedule(found, keep)).await?;
    get_snapshot_schedule(log, v1::GetSnapshotScheduleRequest { tenant, branch }).await
}
