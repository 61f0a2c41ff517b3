//! Snapshots and their schedules.

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use lakebed_control_client::operations::replace;
use lakebed_proto::v1::replace_branch_request::Change;
use lakebed_proto::v1::{self, branches_client::BranchesClient};
use lakebed_types::Lsn;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::problem::Problem;
use super::values::{self, BranchPath, Deletion, NewName, Page, TenantPath};
use super::{Answer, Api, Branch, json_of};
use crate::base::wire::values::{text, time, word};

super::rules::routes! {
    list_snapshots: ListSnapshots,
    create_snapshot: CreateSnapshot,
    delete_snapshot: DeleteSnapshot,
    restore_snapshot: RestoreSnapshot,
    get_snapshot_schedule: GetSnapshotSchedule,
    set_snapshot_schedule: SetSnapshotSchedule,
}

/// A read-only state of a branch that outlives the retention period.
#[derive(Serialize, ToSchema)]
pub struct Snapshot {
    /// Give it as `from` to create a branch of it.
    name: String,
    /// Null if that branch is deleted.
    branch: Option<String>,
    /// `daily`, `weekly` or `monthly`; null if no schedule deletes it.
    period: Option<String>,
    /// `creating` or `active`.
    state: String,
    lsn: String,
    timeline: String,
    /// Deletion is refused.
    protected: bool,
    #[schema(format = DateTime)]
    created: Option<String>,
}

impl From<v1::SnapshotInfo> for Snapshot {
    fn from(info: v1::SnapshotInfo) -> Snapshot {
        let own = info.snapshot.unwrap_or_default();
        Snapshot {
            branch: text(info.branch),
            period: text(info.period),
            state: word(own.state().as_str_name()),
            lsn: Lsn(own.start_lsn).to_string(),
            timeline: values::hex(&own.timeline.unwrap_or_default().timeline),
            protected: own.protected,
            created: time(own.created_unix_micros),
            name: own.name,
        }
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct SnapshotPath {
    /// Name or ID of the tenant.
    #[param(min_length = 1, example = "acme")]
    tenant: String,
    /// Name of the snapshot.
    #[param(min_length = 1, example = "launch")]
    snapshot: String,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct SnapshotListing {
    /// Only those of this branch.
    branch: Option<String>,
    /// The most items in the response.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    page_size: Option<u32>,
    /// `next_page_token` of the previous response.
    page_token: Option<String>,
}

/// List a tenant's snapshots, oldest first.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/snapshots", tag = "snapshots", params(TenantPath, SnapshotListing), responses((status = 200, description = "One page", body = Page<Snapshot>)))]
async fn list_snapshots(
    State(api): State<Api>,
    Path(path): Path<TenantPath>,
    Query(query): Query<SnapshotListing>,
) -> Answer<Page<Snapshot>> {
    let request = v1::ListSnapshotsRequest {
        tenant: path.name()?,
        branch: query.branch.unwrap_or_default(),
        page_size: values::page_size(query.page_size)?,
        page_token: query.page_token.unwrap_or_default(),
    };
    let mut client = BranchesClient::new(api.channel().await?);
    let page = client.list_snapshots(request).await?.into_inner();
    Ok(Json(Page::of(page.snapshots, page.next_page_token)))
}

/// A snapshot to take.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewSnapshot {
    /// Default: main.
    branch: Option<NewName>,
    /// No branch may have it. Default: BRANCH-snapshot-TIMESTAMP.
    name: Option<NewName>,
}

/// Take a snapshot of everything that is committed.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/snapshots", tag = "snapshots", params(TenantPath), responses((status = 201, description = "Created", body = Snapshot)))]
async fn create_snapshot(
    State(api): State<Api>,
    Path(path): Path<TenantPath>,
    Json(new): Json<NewSnapshot>,
) -> Result<(StatusCode, Json<Snapshot>), Problem> {
    let request = v1::CreateSnapshotRequest {
        tenant: path.name()?,
        branch: NewName::or_default(new.branch),
        name: NewName::or_default(new.name),
    };
    let mut client = BranchesClient::new(api.channel().await?);
    let created = client.create_snapshot(request).await?.into_inner();
    Ok((StatusCode::CREATED, Json(created.into())))
}

/// Delete a snapshot.
///
/// Refused while a branch starts from it. It is undeleted or purged like a branch.
#[utoipa::path(delete, path = "/v1/tenants/{tenant}/snapshots/{snapshot}", tag = "snapshots", params(SnapshotPath), responses((status = 200, description = "Deleted", body = Deletion)))]
async fn delete_snapshot(State(api): State<Api>, Path(path): Path<SnapshotPath>) -> Answer<Deletion> {
    let request = v1::DeleteSnapshotRequest {
        tenant: values::existing(path.tenant)?,
        name: values::existing(path.snapshot)?,
    };
    let mut client = BranchesClient::new(api.channel().await?);
    let deleted = client.delete_snapshot(request).await?.into_inner();
    Ok(Json(Deletion {
        restorable_until: time(deleted.purge_unix_micros),
    }))
}

/// How to restore a snapshot.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct SnapshotRestore {
    /// Name of the branch that preserves the previous state. Default: BRANCH-before-TIMESTAMP.
    keep_as: Option<NewName>,
    /// Keep the previous state unprotected, and let it expire after this long.
    #[schema(minimum = 1, maximum = 3153600000u64)]
    keep_for_seconds: Option<u64>,
}

/// The result of restoring a snapshot. Both branches are isolated.
#[derive(Serialize, ToSchema)]
pub struct SnapshotRestored {
    branch: Branch,
    before: Branch,
    /// What could not be carried over, such as passwords.
    notices: Vec<String>,
}

impl From<tonic::Response<v1::RestoreBranchResponse>> for SnapshotRestored {
    fn from(response: tonic::Response<v1::RestoreBranchResponse>) -> SnapshotRestored {
        let (notices, restored) = (crate::base::notices::of(&response), response.into_inner());
        SnapshotRestored {
            branch: restored.branch.unwrap_or_default().into(),
            before: restored.before.unwrap_or_default().into(),
            notices,
        }
    }
}

/// Restore a snapshot's branch to it.
///
/// The branch keeps its connection strings, and its sessions end.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/snapshots/{snapshot}/restore", request_body = Option<SnapshotRestore>, tag = "snapshots", params(SnapshotPath, values::IdempotencyKey), responses((status = 200, description = "Restored", body = SnapshotRestored)))]
async fn restore_snapshot(
    State(api): State<Api>,
    Path(path): Path<SnapshotPath>,
    headers: HeaderMap,
    body: Option<Json<SnapshotRestore>>,
) -> Answer<SnapshotRestored> {
    let keep_for = body.as_ref().and_then(|body| body.keep_for_seconds);
    let request = v1::RestoreSnapshotRequest {
        tenant: values::existing(path.tenant)?,
        name: values::existing(path.snapshot)?,
        keep_as: NewName::or_default(body.and_then(|Json(body)| body.keep_as)),
    };
    let (change, id) = (Change::Snapshot(request), values::request_id(&headers)?);
    let restored = replace(api.channel().await?, change, keep_for, &id).await?;
    Ok(Json(restored.into()))
}

/// How many snapshots of each period are kept. With 0, none is taken and the existing ones stay.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SnapshotSchedule {
    #[schema(maximum = 100)]
    daily: u32,
    #[schema(maximum = 100)]
    weekly: u32,
    #[schema(maximum = 100)]
    monthly: u32,
}

impl From<v1::SnapshotSchedule> for SnapshotSchedule {
    fn from(kept: v1::SnapshotSchedule) -> SnapshotSchedule {
        SnapshotSchedule {
            daily: kept.daily,
            weekly: kept.weekly,
            monthly: kept.monthly,
        }
    }
}

/// Show a branch's snapshot schedule.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/branches/{branch}/snapshot-schedule", tag = "snapshots", params(BranchPath), responses((status = 200, description = "The schedule", body = SnapshotSchedule)))]
async fn get_snapshot_schedule(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
) -> Answer<SnapshotSchedule> {
    let (tenant, branch) = path.names()?;
    let request = v1::GetSnapshotScheduleRequest { tenant, branch };
    let mut client = BranchesClient::new(api.channel().await?);
    json_of(client.get_snapshot_schedule(request).await?)
}

/// Replace a branch's snapshot schedule.
#[utoipa::path(put, path = "/v1/tenants/{tenant}/branches/{branch}/snapshot-schedule", tag = "snapshots", params(BranchPath), responses((status = 200, description = "The schedule", body = SnapshotSchedule)))]
async fn set_snapshot_schedule(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
    Json(new): Json<SnapshotSchedule>,
) -> Answer<SnapshotSchedule> {
    let (tenant, branch) = path.names()?;
    let request = v1::SetSnapshotScheduleRequest {
        tenant,
        branch,
        daily: Some(new.daily),
        weekly: Some(new.weekly),
        monthly: Some(new.monthly),
    };
    let mut client = BranchesClient::new(api.channel().await?);
    json_of(client.set_snapshot_schedule(request).await?)
}
