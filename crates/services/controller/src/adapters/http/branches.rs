//! Branches, restores and a branch's safekeepers.

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use lakebed_control_client::operations::replace;
use lakebed_control_client::{listing, lookup};
use lakebed_proto::v1::branch_lifetimes_client::BranchLifetimesClient;
use lakebed_proto::v1::branches_client::BranchesClient;
use lakebed_proto::v1::replace_branch_request::Change;
use lakebed_proto::v1::{self, create_branch_request, restore_branch_request};
use lakebed_types::{Lsn, TimelineId};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::operations::{Accepted, Operation, Target, accepted};
use super::problem::Problem;
use super::values::{self, BranchPath, Deletion, Listing, NewName, Page, Point, TenantPath, Undelete};
use super::{Answer, Api, json_of};
use crate::base::wire::fields;
use crate::base::wire::values::{text, time, word};

/// A hundred years, which keeps an expiry within RFC 3339.
const MAX_TTL_SECONDS: u64 = 3_153_600_000;

super::rules::routes! {
    list_branches: ListBranches,
    create_branch: CreateBranch,
    get_branch: ResolveBranch,
    update_branch: UpdateBranch,
    delete_branch: DeleteBranch,
    undelete_branch: UndeleteBranch,
    restore_branch: RestoreBranch,
    reset_branch: ResetBranch,
    detach_branch: DetachBranch,
    get_safekeepers: GetSafekeepers,
    change_safekeepers: ChangeSafekeepers,
    abort_safekeeper_change: AbortSafekeeperChange,
}

/// A history of one tenant's data.
#[derive(Serialize, ToSchema)]
pub struct Branch {
    tenant: String,
    name: String,
    /// ID of its timeline. A restore gives the branch a new one.
    timeline: String,
    /// `importing`, `creating`, `active` or `deleted` (it can be restored).
    state: String,
    /// Its major version of Postgres; null while it is importing.
    postgres_version: Option<u32>,
    parent: Option<String>,
    /// ID of its parent's timeline. The name of a deleted parent is not unique.
    parent_timeline: Option<String>,
    /// The branch or snapshot that a reset takes by default. Unlike `parent`, it follows a restore. Only in the response to a GET.
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<String>,
    /// The branch whose state this was until a restore, reset or switch. Only in the response to a GET.
    #[serde(skip_serializing_if = "Option::is_none")]
    backup_of: Option<String>,
    /// Name of its primary endpoint, which has its connection string.
    endpoint: Option<String>,
    detaching: bool,
    start_lsn: String,
    /// The oldest LSN of its own history that is retained.
    history_lsn: String,
    /// Every time from this one on can be read, even if it precedes that LSN. Null if the response does not report it.
    #[schema(format = DateTime)]
    history_since: Option<String>,
    /// Size of its relations; only in lists, and null if its pageserver did not answer in time.
    logical_bytes: Option<u64>,
    safekeepers: Vec<u64>,
    /// Deletion and expiry are refused.
    protected: bool,
    #[schema(format = DateTime)]
    created: Option<String>,
    #[schema(format = DateTime)]
    expires: Option<String>,
    #[schema(format = DateTime)]
    restorable_until: Option<String>,
    /// Warnings, such as that its parent is a follower that is not current. Only in the response to its creation or undeletion.
    #[serde(skip_serializing_if = "Option::is_none")]
    notices: Option<Vec<String>>,
}

fn ids(timeline: Option<&v1::TimelineRef>) -> (String, String) {
    timeline
        .map(|ids| (values::hex(&ids.tenant), values::hex(&ids.timeline)))
        .unwrap_or_default()
}

impl From<v1::BranchInfo> for Branch {
    fn from(info: v1::BranchInfo) -> Branch {
        Branch {
            timeline: ids(info.timeline.as_ref()).1,
            state: if info.purge_unix_micros == 0 {
                word(info.state().as_str_name())
            } else {
                "deleted".to_owned()
            },
            postgres_version: info.cluster.map(|cluster| cluster.postgres_major),
            detaching: info.detaching,
            start_lsn: Lsn(info.start_lsn).to_string(),
            history_lsn: Lsn(info.horizon_lsn.max(info.start_lsn)).to_string(),
            history_since: values::start_time(info.horizon_unix_micros),
            parent_timeline: text(values::hex(&info.parent)),
            logical_bytes: info.logical_bytes,
            protected: info.protected,
            created: time(info.created_unix_micros),
            expires: time(info.expires_unix_micros),
            restorable_until: time(info.purge_unix_micros),
            safekeepers: info.membership.unwrap_or_default().current,
            parent: text(info.parent_name),
            source: None,
            backup_of: None,
            notices: None,
            endpoint: text(info.endpoint),
            tenant: info.tenant_name,
            name: info.name,
        }
    }
}

impl From<v1::BranchTreeEntry> for Branch {
    fn from(entry: v1::BranchTreeEntry) -> Branch {
        Branch {
            source: text(entry.source),
            backup_of: text(entry.backup_of),
            ..entry.branch.unwrap_or_default().into()
        }
    }
}

/// List a tenant's branches by name, each followed by its backups.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/branches", tag = "branches", params(TenantPath, Listing), responses((status = 200, description = "One page", body = Page<Branch>)))]
async fn list_branches(
    State(api): State<Api>,
    Path(path): Path<TenantPath>,
    Query(query): Query<Listing>,
) -> Answer<Page<Branch>> {
    let request = v1::ListBranchesRequest {
        tenant: path.name()?,
        page_size: values::page_size(query.page_size)?,
        page_token: query.page_token.unwrap_or_default(),
        deleted: query.deleted.unwrap_or_default(),
    };
    let page = listing::branch_tree_page(api.channel().await?, request).await?;
    Ok(Json(Page::of(page.entries, page.next_page_token)))
}

/// A branch to create.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewBranch {
    name: NewName,
    /// Its parent. Default: main.
    from: Option<NewName>,
    /// Default: everything that is committed now.
    at: Option<Point>,
    /// Delete it for good after this long, once it has no compute and no children.
    #[schema(minimum = 1, maximum = 3153600000u64)]
    ttl_seconds: Option<u64>,
}

/// Create a branch.
///
/// Responds once the branch can be used.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/branches", tag = "branches",
    params(TenantPath, ("Idempotency-Key" = Option<String>, Header, nullable = false, min_length = 1, max_length = 255, description = "A retry with the same key returns the branch of the first request.")),
    responses((status = 201, description = "Created", body = Branch)),
)]
async fn create_branch(
    State(api): State<Api>,
    Path(path): Path<TenantPath>,
    headers: HeaderMap,
    Json(new): Json<NewBranch>,
) -> Result<(StatusCode, Json<Branch>), Problem> {
    use create_branch_request::At;
    if new.ttl_seconds.is_some_and(|seconds| seconds > MAX_TTL_SECONDS) {
        return Err(Problem::invalid("`ttl_seconds` must be at most 100 years"));
    }
    let request = v1::CreateBranchRequest {
        tenant: path.name()?,
        name: new.name.into(),
        from: NewName::or_default(new.from),
        at: new.at.map(|at| at.to(At::AtLsn, At::AtUnixMicros)).transpose()?,
        ttl_seconds: fields::positive("ttl_seconds", new.ttl_seconds).map_err(Problem::invalid)?,
        request_id: values::request_id(&headers)?,
    };
    let created = api.client().await?.create_branch(request).await?;
    Ok((StatusCode::CREATED, with_notices(created)))
}

fn with_notices(response: tonic::Response<v1::BranchInfo>) -> Json<Branch> {
    Json(Branch {
        notices: Some(crate::base::notices::of(&response)).filter(|notices| !notices.is_empty()),
        ..response.into_inner().into()
    })
}

/// Show a branch.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/branches/{branch}", tag = "branches", params(BranchPath), responses((status = 200, description = "The branch", body = Branch)))]
async fn get_branch(State(api): State<Api>, Path(path): Path<BranchPath>) -> Answer<Branch> {
    let (tenant, branch) = path.names()?;
    let resolved = lookup::branch(&mut api.client().await?, &tenant, &branch).await?;
    let mut entry = crate::base::ancestry::of(resolved);
    let sizes = crate::handlers::sizes::add_sizes(&api.controller.nodes, entry.branch.as_mut_slice());
    lakebed_transport::on_behalf_of(None, sizes).await;
    Ok(Json(entry.into()))
}

/// Settings of a branch to replace.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct BranchChanges {
    /// Refuse deletion and expiry.
    protected: Option<bool>,
    /// A rename ends its sessions, and deactivates pg_cron jobs that name another host. Its endpoints keep their names and connection strings.
    name: Option<NewName>,
    /// It expires this long from now; null: never.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<u64>, minimum = 1, maximum = 3153600000u64)]
    ttl_seconds: Option<v1::NewLimit>,
}

/// Distinguishes null from an absent field.
fn present<'de, D: serde::Deserializer<'de>>(field: D) -> Result<Option<v1::NewLimit>, D::Error> {
    Option::deserialize(field).map(|value| Some(v1::NewLimit { value }))
}

/// Rename a branch, or change its expiry or protection.
#[utoipa::path(patch, path = "/v1/tenants/{tenant}/branches/{branch}", tag = "branches", params(BranchPath, values::IdempotencyKey), responses((status = 200, description = "The branch", body = Branch)))]
async fn update_branch(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
    headers: HeaderMap,
    Json(changes): Json<BranchChanges>,
) -> Answer<Branch> {
    let (tenant, branch) = path.names()?;
    let BranchChanges {
        protected,
        name,
        ttl_seconds,
    } = changes;
    let updated = match (protected, name.map(String::from), ttl_seconds) {
        (None, None, None) => return Err(Problem::invalid("give `protected`, `name` or `ttl_seconds`")),
        // Controllers of every release can do this.
        (Some(protected), None, None) => {
            values::request_id(&headers)?;
            let request = v1::ProtectBranchRequest {
                tenant,
                branch,
                protected,
            };
            api.client().await?.protect_branch(request).await?
        }
        (_, name, _) => {
            let request = v1::UpdateBranchRequest {
                tenant,
                branch,
                name,
                ttl_seconds,
                protected,
            };
            BranchesClient::new(api.channel().await?)
                .update_branch(values::idempotent(request, &headers)?)
                .await?
        }
    };
    Ok(Json(updated.into_inner().into()))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct BranchDeletion {
    /// Delete the data at once, also of a branch that is deleted already and of deleted branches that start from it.
    purge: Option<bool>,
    /// Delete it although it has children or snapshots. They keep their data and history.
    keep_children: Option<bool>,
    /// Refuse unless the branch has this timeline, so that a retry cannot delete a new branch of the same name.
    #[param(pattern = "^[0-9a-f]{32}$")]
    timeline: Option<String>,
}

fn expected_timeline(id: Option<String>) -> Result<Option<TimelineId>, Problem> {
    id.map(|id| id.parse())
        .transpose()
        .map_err(|_| Problem::invalid("`timeline` must be 32 hexadecimal digits"))
}

/// Delete a branch.
///
/// Its compute stops and its name is free at once.
#[utoipa::path(delete, path = "/v1/tenants/{tenant}/branches/{branch}", tag = "branches", params(BranchPath, BranchDeletion), responses((status = 200, description = "Deleted", body = Deletion)))]
async fn delete_branch(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
    Query(query): Query<BranchDeletion>,
) -> Answer<Deletion> {
    let (tenant, name) = path.names()?;
    let timeline = expected_timeline(query.timeline)?;
    let timeline = timeline.map(|id| id.0.to_vec()).unwrap_or_default().into();
    let request = v1::DeleteBranchRequest {
        tenant,
        name,
        purge: query.purge.unwrap_or_default(),
        timeline,
    };
    let deleted = match query.keep_children.unwrap_or_default() {
        true => {
            BranchLifetimesClient::new(api.channel().await?)
                .delete_branch_keeping_children(request)
                .await?
        }
        false => api.client().await?.delete_branch(request).await?,
    };
    let deleted = deleted.into_inner();
    Ok(Json(Deletion {
        restorable_until: time(deleted.purge_unix_micros),
    }))
}

/// Restore a deleted branch.
///
/// Of several with the name, the one deleted last; a timeline ID selects another.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/branches/{branch}/undelete", request_body = Option<Undelete>, tag = "branches", params(BranchPath), responses((status = 200, description = "The branch", body = Branch)))]
async fn undelete_branch(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
    body: Option<Json<Undelete>>,
) -> Answer<Branch> {
    let (tenant, branch) = path.names()?;
    let request = v1::UndeleteBranchRequest {
        tenant,
        branch,
        name: NewName::or_default(body.and_then(|Json(body)| body.name)),
    };
    Ok(with_notices(api.client().await?.undelete_branch(request).await?))
}

/// The target of a restore.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Restore {
    at: Point,
    /// Name of the branch that preserves the previous state. Default: BRANCH-before-TIMESTAMP.
    keep_as: Option<NewName>,
    /// Keep the previous state unprotected, and let it expire after this long.
    #[schema(minimum = 1, maximum = 3153600000u64)]
    keep_for_seconds: Option<u64>,
    /// Turn the restored branch's subscriptions, synchronous standbys and job schedulers on.
    #[serde(default)]
    activate: bool,
    /// Refuse unless the branch has this timeline. After another restore, the same LSN is a point in another history.
    #[schema(pattern = "^[0-9a-f]{32}$")]
    timeline: Option<String>,
}

/// The result of a restore. The previous state is isolated.
#[derive(Serialize, ToSchema)]
struct Restored {
    branch: Branch,
    before: Branch,
    /// False if this request has activated the branch.
    isolated: bool,
    /// What happens to subscriptions, replication slots and jobs, for people.
    effects: String,
    /// What could not be carried over, such as passwords.
    notices: Vec<String>,
}

/// Restore a branch to an earlier time or LSN.
///
/// Stops its endpoints. The primary starts with the next connection, or with `activate` at once if it was running. Refused while a compute without an agent runs on it. Its previous state is preserved as another branch.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/branches/{branch}/restore", tag = "branches",
    params(BranchPath, ("Idempotency-Key" = Option<String>, Header, nullable = false, min_length = 1, max_length = 255, description = "A retry with the same key returns the result of the first request.")),
    responses((status = 200, description = "Restored", body = Restored)),
)]
async fn restore_branch(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
    headers: HeaderMap,
    Json(restore): Json<Restore>,
) -> Answer<Restored> {
    use restore_branch_request::At;
    let (tenant, branch) = path.names()?;
    let request = v1::RestoreBranchRequest {
        tenant,
        branch: crate::base::restored::Target::encode(
            &branch,
            expected_timeline(restore.timeline)?,
            restore.activate,
        )?,
        at: Some(restore.at.to(At::AtLsn, At::AtUnixMicros)?),
        keep_as: NewName::or_default(restore.keep_as),
        request_id: values::request_id(&headers)?,
    };
    let change = Change::Restore(request);
    let restored = replace(api.channel().await?, change, restore.keep_for_seconds, "").await?;
    let (notices, restored) = (crate::base::notices::of(&restored), restored.into_inner());
    let info = restored.branch.unwrap_or_default();
    // A retry returns the first request's timeline, which a later restore may have turned into a backup.
    let isolated = !restore.activate || info.name != branch;
    Ok(Json(Restored {
        branch: info.into(),
        isolated,
        effects: crate::base::restored::effects(isolated).to_owned(),
        before: restored.before.unwrap_or_default().into(),
        notices,
    }))
}

/// How to reset a branch.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Reset {
    /// The branch whose state it takes. Default: its parent.
    from: Option<NewName>,
    /// Keep the previous state as a branch of this name. Default: delete it, unless it is protected, or has children or a fixed endpoint.
    keep_as: Option<NewName>,
    /// Keep the previous state unprotected, and let it expire after this long.
    #[schema(minimum = 1, maximum = 3153600000u64)]
    keep_for_seconds: Option<u64>,
}

/// The result of a reset.
#[derive(Serialize, ToSchema)]
struct ResetResult {
    branch: Branch,
    /// Its previous state; null if that was deleted without a grace period.
    before: Option<Branch>,
    /// What could not be carried over, such as passwords.
    notices: Vec<String>,
}

/// Replace a branch by the current state of its parent.
///
/// Its endpoints keep their connection strings, and its sessions end.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/branches/{branch}/reset", request_body = Option<Reset>, tag = "branches", params(BranchPath, values::IdempotencyKey), responses((status = 200, description = "Reset", body = ResetResult)))]
async fn reset_branch(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
    headers: HeaderMap,
    body: Option<Json<Reset>>,
) -> Answer<ResetResult> {
    let ((tenant, branch), Json(reset)) = (path.names()?, body.unwrap_or_default());
    let request = v1::ResetBranchRequest {
        tenant,
        branch,
        from: NewName::or_default(reset.from),
        keep_as: NewName::or_default(reset.keep_as),
    };
    let (change, id) = (Change::Reset(request), values::request_id(&headers)?);
    let done = replace(api.channel().await?, change, reset.keep_for_seconds, &id).await?;
    let (notices, done) = (crate::base::notices::of(&done), done.into_inner());
    Ok(Json(ResetResult {
        branch: done.branch.unwrap_or_default().into(),
        before: done.before.map(Branch::from),
        notices,
    }))
}

/// Make a branch independent of its parent.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/branches/{branch}/detach", tag = "branches", params(BranchPath), responses((status = 202, description = "Started", body = Operation)))]
async fn detach_branch(State(api): State<Api>, Path(path): Path<BranchPath>) -> Accepted {
    let (tenant, branch) = path.names()?;
    let request = v1::DetachBranchRequest { tenant, branch };
    let info = api.client().await?.detach_branch(request).await?;
    let (tenant, timeline) = ids(info.get_ref().timeline.as_ref());
    accepted(&api, Target::Detach { tenant, timeline }).await
}

/// The safekeepers of a branch.
#[derive(Serialize, ToSchema)]
pub(super) struct Safekeepers {
    generation: u64,
    /// The voting members.
    current: Vec<u64>,
    /// The set that a change in progress leads to.
    next: Option<Vec<u64>>,
    nodes: Vec<Safekeeper>,
}

/// One safekeeper's copy of a branch's WAL.
#[derive(Serialize, ToSchema)]
struct Safekeeper {
    id: u64,
    /// It is no member any more, and has yet to delete its copy.
    leaving: bool,
    term: u64,
    commit_lsn: String,
    flush_lsn: String,
    /// Computes and other writers that are connected to it.
    writers: u32,
    error: Option<String>,
}

impl From<v1::SafekeepersInfo> for Safekeepers {
    fn from(info: v1::SafekeepersInfo) -> Safekeepers {
        let node = |node: v1::SafekeeperInfo| Safekeeper {
            id: node.node.unwrap_or_default().node_id,
            leaving: node.leaving,
            term: node.term,
            commit_lsn: Lsn(node.commit_lsn).to_string(),
            flush_lsn: Lsn(node.flush_lsn).to_string(),
            writers: node.proposers,
            error: text(node.error),
        };
        let v1::Membership {
            generation,
            current,
            next,
        } = info.membership.unwrap_or_default();
        let next = info
            .joining
            .map(|joining| joining.safekeepers)
            .or((!next.is_empty()).then_some(next));
        Safekeepers {
            generation,
            current,
            next,
            nodes: info.safekeepers.into_iter().map(node).collect(),
        }
    }
}

/// Show a branch's safekeepers and their LSNs.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/branches/{branch}/safekeepers", tag = "branches", params(BranchPath), responses((status = 200, description = "Its safekeepers", body = Safekeepers)))]
async fn get_safekeepers(State(api): State<Api>, Path(path): Path<BranchPath>) -> Answer<Safekeepers> {
    let (tenant, branch) = path.names()?;
    let request = v1::GetSafekeepersRequest { tenant, branch };
    json_of(api.client().await?.get_safekeepers(request).await?)
}

/// The new safekeepers of a branch.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewSafekeepers {
    /// The complete set.
    #[schema(min_items = 1, max_items = 9)]
    nodes: Vec<u64>,
    /// A learner becomes a voter within this distance of the commit LSN. Default: 1 MiB.
    #[schema(minimum = 1)]
    within_bytes: Option<u64>,
    /// The change is aborted if the learners take longer. Default: one hour.
    #[schema(minimum = 1)]
    deadline_seconds: Option<u32>,
}

/// Change a branch's safekeepers, with or without a compute.
#[utoipa::path(put, path = "/v1/tenants/{tenant}/branches/{branch}/safekeepers", tag = "branches", params(BranchPath), responses((status = 202, description = "Started", body = Operation)))]
async fn change_safekeepers(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
    Json(new): Json<NewSafekeepers>,
) -> Accepted {
    let (tenant, branch) = path.names()?;
    let request = v1::ChangeSafekeepersRequest {
        tenant,
        branch,
        safekeepers: new.nodes.clone(),
        replace: 0,
        within_bytes: fields::positive("within_bytes", new.within_bytes).map_err(Problem::invalid)?,
        deadline_seconds: fields::positive("deadline_seconds", new.deadline_seconds)
            .map_err(Problem::invalid)?,
    };
    let info = api.client().await?.change_safekeepers(request).await?;
    let (tenant, timeline) = ids(info.get_ref().timeline.as_ref());
    accepted(
        &api,
        Target::Safekeepers {
            tenant,
            timeline,
            nodes: new.nodes.into_iter().collect(),
        },
    )
    .await
}

/// Abort a change of safekeepers while the old set still votes.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/branches/{branch}/safekeepers/abort", tag = "branches", params(BranchPath), responses((status = 200, description = "Its safekeepers", body = Safekeepers)))]
async fn abort_safekeeper_change(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
) -> Answer<Safekeepers> {
    let (tenant, branch) = path.names()?;
    let request = v1::AbortSafekeeperChangeRequest { tenant, branch };
    json_of(api.client().await?.abort_safekeeper_change(request).await?)
}
