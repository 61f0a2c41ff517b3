//! What tenants and branches use, and what retains their data.

use axum::Json;
use axum::extract::{Path, Query, State};
use lakebed_meter::MAX_HOURS;
use lakebed_proto::v1;
use lakebed_proto::v1::accounting_client::AccountingClient;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};
use utoipa::{IntoParams, ToSchema};

use super::problem::Problem;
use super::values::{self, Page, TenantPath};
use super::{Answer, Api};
use crate::base::accounting::activity::known;
use crate::base::wire::values::{text, time};
use crate::rfc3339;

super::rules::routes! {
    list_usage: ListUsage,
    get_tenant_usage: ListUsage,
}

/// What a tenant uses.
#[derive(Serialize, ToSchema)]
#[non_exhaustive]
pub struct TenantUsage {
    /// Its name.
    pub tenant: String,
    /// Its ID.
    pub tenant_id: String,
    /// It is deleted, but not purged yet.
    pub deleted: bool,
    /// Including purged branches. The database size leaves out snapshots and deleted branches.
    pub total: UsageFigures,
    /// Null in a list of tenants.
    pub branches: Option<Vec<BranchUsage>>,
    /// Those that free the most come first. Null in a list of tenants, or if they are unknown.
    pub retainers: Option<Vec<Retainer>>,
    /// When the sizes were measured.
    #[schema(format = DateTime)]
    pub measured: Option<String>,
    /// Requests and compute time are counted from this time.
    #[schema(format = DateTime)]
    pub since: String,
    /// Why figures are null or partial.
    pub gaps: Vec<String>,
}

/// What a branch uses in addition to its ancestors.
#[derive(Serialize, ToSchema)]
#[non_exhaustive]
pub struct BranchUsage {
    /// Its name, which is not unique once it is deleted.
    pub name: String,
    /// Its timeline's ID.
    pub timeline: String,
    /// `branch`, `snapshot`, `backup`, `deleted` or `ancestor` (purged, but retained for its descendants).
    pub kind: String,
    /// Its figures.
    pub usage: UsageFigures,
}

/// A figure that is null is unknown.
#[derive(Serialize, ToSchema)]
#[non_exhaustive]
pub struct UsageFigures {
    /// The size of the relations, without unlogged and temporary ones.
    pub database_bytes: Option<u64>,
    /// All objects in the store: current, history, WAL and awaiting deletion.
    pub bucket_bytes: Option<u64>,
    /// The newest page versions, changes that are not compacted yet, and metadata.
    pub current_bytes: Option<u64>,
    /// Page versions that only reads of the past need.
    pub history_bytes: Option<u64>,
    /// Archived WAL.
    pub wal_bytes: Option<u64>,
    /// Replaced layers, deleted branches and leftovers.
    pub awaiting_deletion_bytes: Option<u64>,
    /// Requests of all kinds to the store.
    pub requests: Option<u64>,
    /// GET and HEAD.
    pub read_requests: Option<u64>,
    /// PUT, COPY and the steps of multipart uploads.
    pub write_requests: Option<u64>,
    /// Pages of listings.
    pub list_requests: Option<u64>,
    /// Deletions, of up to 1000 objects each.
    pub delete_requests: Option<u64>,
    /// The numbers of requests are lower bounds.
    pub requests_partial: bool,
    /// The time for which the computes of endpoints ran.
    pub compute_seconds: Option<f64>,
    /// Their processor time.
    pub cpu_seconds: Option<f64>,
    /// The time for which they ran, times their sizes. One CPU with 4 GiB is a size of 1, and an endpoint without a size counts as 0.
    pub size_hours: Option<f64>,
    /// These three are lower bounds.
    pub compute_partial: bool,
}

/// Something that keeps data in the store. The sizes are estimates.
#[derive(Serialize, ToSchema)]
#[non_exhaustive]
pub struct Retainer {
    /// A kind of branch, or `retention`, `slot`, `compute`, `template`, `wal_archive`, `compaction`, `rewind`, `recovery` or `leftovers`.
    pub kind: String,
    /// The name of the branch, snapshot or slot.
    pub name: Option<String>,
    /// The branch whose history or WAL it retains.
    pub branch: Option<String>,
    /// What it is, for people.
    pub description: String,
    /// How its data is freed, for people.
    pub remedy: String,
    /// Including what others retain too.
    pub retained_bytes: u64,
    /// What removing only this one frees.
    pub freed_bytes: u64,
}

impl From<v1::UsageFigures> for UsageFigures {
    fn from(it: v1::UsageFigures) -> UsageFigures {
        let counts = it.counts.unwrap_or_default();
        let requests = |count| known(count, it.requests_partial);
        let seconds = |micros| known(micros, it.compute_partial).map(|micros| micros as f64 / 1e6);
        UsageFigures {
            database_bytes: it.database_bytes,
            bucket_bytes: it.bucket_bytes,
            current_bytes: it.current_bytes,
            history_bytes: it.history_bytes,
            wal_bytes: it.wal_bytes,
            awaiting_deletion_bytes: it.awaiting_deletion_bytes,
            requests: requests(counts.reads + counts.writes + counts.lists + counts.deletes),
            read_requests: requests(counts.reads),
            write_requests: requests(counts.writes),
            list_requests: requests(counts.lists),
            delete_requests: requests(counts.deletes),
            requests_partial: it.requests_partial,
            compute_seconds: seconds(counts.compute_micros),
            cpu_seconds: seconds(counts.cpu_micros),
            size_hours: seconds(counts.size_micros).map(|seconds| seconds / 3600.0),
            compute_partial: it.compute_partial,
        }
    }
}

impl From<v1::Retainer> for Retainer {
    fn from(it: v1::Retainer) -> Retainer {
        let (name, branch) = (&it.name, &it.branch);
        let (description, remedy) = match it.kind.as_str() {
            "deleted" => (
                format!("deleted branch {name}"),
                "purge it, or wait for its grace period",
            ),
            "ancestor" => (format!("purged branch {name}"), "purge or detach its children"),
            "retention" => (
                "retention period".to_owned(),
                "shorten it with `tenant set --window`",
            ),
            "slot" => (
                format!("replication slot {name} on {branch}"),
                "advance or drop it",
            ),
            "compute" => (format!("running computes of {branch}"), "restart or stop them"),
            "template" => (format!("copied databases on {branch}"), "drop them"),
            "wal_archive" => (
                "WAL before the retention period".to_owned(),
                "wait for `retention_s`, or --wal-retention of `lakebed up`",
            ),
            "compaction" => ("expired history".to_owned(), "wait for compaction"),
            "rewind" => ("replaced layers".to_owned(), "wait for `rewind_s`"),
            "recovery" => (
                "objects from before a recovery".to_owned(),
                "wait for the end of its hold",
            ),
            "leftovers" => (
                "purged branches and old shards".to_owned(),
                "run `lakebed scrub` if they stay",
            ),
            kind => (format!("{kind} {name}"), "purge it, if it is not needed"),
        };
        Retainer {
            kind: it.kind,
            name: text(it.name),
            branch: text(it.branch),
            description,
            remedy: remedy.to_owned(),
            retained_bytes: it.retained_bytes,
            freed_bytes: it.freed_bytes,
        }
    }
}

impl From<v1::TenantUsage> for TenantUsage {
    fn from(it: v1::TenantUsage) -> TenantUsage {
        let (total, has_details) = (it.total.unwrap_or_default(), !it.branches.is_empty());
        let branches = it.branches.into_iter().map(|branch| BranchUsage {
            name: branch.name,
            timeline: values::hex(&branch.timeline),
            kind: branch.kind,
            usage: branch.figures.unwrap_or_default().into(),
        });
        let retainers = it.retainers.into_iter().map(Retainer::from);
        TenantUsage {
            tenant: it.name,
            tenant_id: values::hex(&it.tenant),
            deleted: it.deleted,
            total: total.into(),
            branches: has_details.then(|| branches.collect()),
            retainers: (has_details && total.current_bytes.is_some()).then(|| retainers.collect()),
            measured: time(it.measured_unix_micros),
            since: rfc3339::format(it.since_unix_micros),
            gaps: it.gaps,
        }
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct Period {
    /// Count requests and compute time in the present hour and this many before it.
    #[param(minimum = 1, maximum = 744, default = 24)]
    hours: Option<u32>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct UsageListing {
    /// Count requests and compute time in the present hour and this many before it.
    #[param(minimum = 1, maximum = 744, default = 24)]
    hours: Option<u32>,
    /// The most items in the response. A page may be shorter without being the last.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    page_size: Option<u32>,
    /// `next_page_token` of the previous response.
    page_token: Option<String>,
}

async fn list(
    api: &Api,
    mut request: v1::ListUsageRequest,
    hours: Option<u32>,
) -> Result<v1::UsageList, Problem> {
    if hours.is_some_and(|hours| !(1..=MAX_HOURS).contains(&hours)) {
        return Err(Problem::invalid(format!("hours must be 1 to {MAX_HOURS}")));
    }
    request.hours = hours.unwrap_or(0);
    let mut client = AccountingClient::new(api.channel().await?).max_decoding_message_size(usize::MAX);
    let response = client
        .list_usage(request)
        .await
        .map_err(|status| match status.code() {
            Code::Unimplemented => {
                Status::unavailable("the leading controller is too old to report usage; upgrade it")
            }
            _ => status,
        });
    Ok(response?.into_inner())
}

/// List what each tenant uses.
///
/// A page has up to 32 tenants, whose objects are listed in the store. No endpoint is woken.
#[utoipa::path(get, path = "/v1/usage", tag = "storage", params(UsageListing), responses((status = 200, description = "One page", body = Page<TenantUsage>)))]
async fn list_usage(State(api): State<Api>, Query(query): Query<UsageListing>) -> Answer<Page<TenantUsage>> {
    let mut request = v1::ListUsageRequest::default();
    request.page_size = values::page_size(query.page_size)?;
    request.page_token = query.page_token.unwrap_or_default();
    let page = list(&api, request, query.hours).await?;
    Ok(Json(Page::of(page.tenants, page.next_page_token)))
}

/// Show what a tenant and each of its branches use, and what retains their data.
///
/// This lists the tenant's objects in the store. No endpoint is woken.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/usage", tag = "storage", params(TenantPath, Period), responses((status = 200, description = "Its usage", body = TenantUsage)))]
async fn get_tenant_usage(
    State(api): State<Api>,
    Path(path): Path<TenantPath>,
    Query(query): Query<Period>,
) -> Answer<TenantUsage> {
    let mut request = v1::ListUsageRequest::default();
    request.tenant = path.name()?;
    let usage = list(&api, request, query.hours).await?.tenants.pop();
    Ok(Json(
        usage
            .ok_or_else(|| Problem::not_found("the tenant does not exist".to_owned()))?
            .into(),
    ))
}
