//! Snapshots on demand, and the task that follows [their schedules](lakebed_controller_core::snapshots).

use std::time::Duration;

use futures::{StreamExt, stream};
use lakebed_control_client::operations::RequestId;
use lakebed_controller_core::snapshots::surplus;
use lakebed_placement::records::snapshots::{NewSnapshot, Period};
use lakebed_placement::records::{BranchRef, RecordChange};
use lakebed_placement::{Name, Outcome, State, Tenant};
use lakebed_proto::v1;
use lakebed_types::{TenantId, TimelineId};
use tonic::Status;

use super::deletion::{delete, purge_time};
use super::lists::{check_token, page};
use super::replacements::KeepFor;
use super::restore::{plan_reset, replace};
use super::{AgentCalls, Answer, BranchPoints, Log, Result, Views, random_id};
use crate::branch_point::At;
use crate::config::ControllerConfig;
use crate::controller::Controller;
use crate::environment::unix_micros;
use crate::operations;
use crate::{rfc3339, wire};

const INTERVAL: Duration = Duration::from_secs(1);
/// Snapshots that are taken or pruned at a time.
const AT_A_TIME: usize = 8;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);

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

/// `BRANCH-KIND-TIMESTAMP`, numbered if a script has taken that name within the second.
fn generated_name(tenant: &Tenant, branch: &Name, kind: &str) -> Name {
    let time = rfc3339::format(unix_micros()).replace(|c: char| !c.is_ascii_alphanumeric(), "");
    let numbers = std::iter::once(String::new()).chain((2..=u32::MAX).map(|number| format!("-{number}")));
    numbers
        .map(|number| {
            branch
                .with_suffix(&format!("-{kind}-{time}{number}"))
                .expect("the suffix is valid")
        })
        .find(|name| !tenant.branches.contains_key(name))
        .expect("a tenant has fewer branches")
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

/// Records a snapshot of everything that is committed. Returns none if its rule is no longer due.
async fn take_snapshot(
    log: Log<'_>,
    points: BranchPoints<'_>,
    branch: BranchRef,
    name: Option<Name>,
    period: Option<Period>,
) -> Result<Option<(Name, TimelineId)>> {
    let (tenant, scheduled) = (branch.tenant, period.map(|period| (period, unix_micros())));
    let found = log.look(|state| {
        let (_, found) = wire::tenant(state, &tenant.to_string())?;
        let kind = period.map_or("snapshot", Period::as_str);
        let name = name.unwrap_or_else(|| generated_name(found, &branch.name, kind));
        Ok((state.lineage(tenant, branch.timeline), name))
    });
    let (lineage, name) = found.await?;
    let point = points.find(&lineage, tenant, branch.timeline, At::Head).await?;
    let timeline = TimelineId(random_id()?);
    let new = NewSnapshot {
        name: name.clone(),
        timeline,
        lsn: point.lsn,
        last_record: point.last_record,
        safekeepers: points.safekeepers(tenant, branch.timeline).await?,
        scheduled,
    };
    let outcome = log.commit_record(RecordChange::Snapshot(branch, new)).await?;
    Ok((outcome == Outcome::Applied).then_some((name, timeline)))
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

async fn take_scheduled(controller: &Controller, (branch, period): (BranchRef, Period)) {
    let (tenant, timeline) = (branch.tenant, branch.timeline);
    let taken = tokio::time::timeout(
        ATTEMPT_TIMEOUT,
        take_snapshot(
            Log::of(controller),
            BranchPoints::of(controller),
            branch,
            None,
            Some(period),
        ),
    )
    .await;
    let taken = taken.unwrap_or_else(|_| Err(Status::deadline_exceeded("it timed out")));
    let failure = taken.as_ref().err().map(|status| wire::bounded(status.message()));
    controller
        .core()
        .snapshots
        .finished((timeline, period), unix_micros(), failure);
    match taken {
        Ok(Some((name, _))) => {
            controller
                .audit_own("CreateSnapshot", &format!("name=\"{name}\""), Some(tenant))
                .await
        }
        Ok(None) => {}
        Err(status) => {
            tracing::warn!(%tenant, %timeline, error = status.message(), "cannot take a snapshot")
        }
    }
}

async fn prune(controller: &Controller, (tenant, timeline): (TenantId, TimelineId)) {
    let purge_unix_micros = purge_time(&controller.config, &controller.raft.state(), false);
    match Log::of(controller)
        .commit_record(RecordChange::Prune {
            tenant,
            timeline,
            purge_unix_micros,
        })
        .await
    {
        Ok(Outcome::Applied) => {
            controller
                .audit_own("DeleteSnapshot", &format!("timeline={timeline}"), Some(tenant))
                .await
        }
        Ok(Outcome::Unchanged) => {}
        Err(status) => {
            tracing::warn!(%tenant, %timeline, error = status.message(), "cannot prune a snapshot")
        }
    }
}

/// Runs while this member manages the cluster.
pub async fn follow_schedules(controller: &Controller) {
    let mut idle_at = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let now = unix_micros();
        // An idle cluster is scanned only every five seconds.
        let inputs = Some((controller.raft_status().applied, now / 5_000_000));
        if std::mem::replace(&mut idle_at, inputs) == inputs {
            continue;
        }
        let due = controller.decide(|core, state| core.snapshots.due(state, now));
        stream::iter(due)
            .for_each_concurrent(AT_A_TIME, |due| take_scheduled(controller, due))
            .await;
        let surplus = surplus(&controller.raft.state(), now);
        stream::iter(surplus)
            .for_each_concurrent(AT_A_TIME, |snapshot| prune(controller, snapshot))
            .await;
    }
}
