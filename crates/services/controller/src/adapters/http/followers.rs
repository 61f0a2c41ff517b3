//! Branches that follow an outside Postgres server.

use crate::base::wire::followers::{Follower, FollowerResult};
use axum::Json;
use axum::extract::{Path, Query, State};
use lakebed_proto::v1;
use lakebed_proto::v1::follower_finding::Severity;
use lakebed_proto::v1::follower_tasks_client::FollowerTasksClient;
use lakebed_proto::v1::followers_client::FollowersClient;
use lakebed_types::Lsn;
use serde::Deserialize;
use tonic::transport::Channel;
use tonic::{Response, Status};
use utoipa::{IntoParams, ToSchema};

use super::problem::Problem;
use super::values::{self, BranchPath, NewName, Page};
use super::{Answer, Api, json_of};

super::rules::routes! {
    list_followers: ListFollowers,
    create_follower: CreateFollower,
    get_follower: GetFollower,
    update_follower: UpdateFollower,
    delete_follower: DeleteFollower,
    refresh_follower: RefreshFollower,
    pause_follower: PauseFollower,
    try_follower: TryFollower,
    promote_follower: PromoteFollower,
    demote_branch: DemoteBranch,
}

/// The server to follow.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct FollowerSource {
    /// A libpq connection string, which may name several hosts but no files.
    url: String,
    /// Default: the one in `url`.
    password: Option<String>,
    /// The authorities that may have signed the server's certificate, in PEM.
    root_certificate: Option<String>,
}

impl FollowerSource {
    fn into_wire(self) -> Result<v1::FollowerSource, Problem> {
        // The parser demands a root file for `verify-ca`.
        let stand_in = self
            .root_certificate
            .as_ref()
            .filter(|pem| !pem.is_empty())
            .map(|_| "root_certificate");
        let environment = |name: &str| stand_in.filter(|_| name == "PGSSLROOTCERT").map(str::to_owned);
        let (url, hosts) = lakebed_pgwire::portable::split(&self.url, environment)
            .map_err(|error| Problem::invalid(error.to_string()))?;
        let first = &hosts.targets()[0];
        if first.ssl.root != stand_in.map(Into::into) || first.options.password_file.is_some() {
            return Err(Problem::invalid(
                "`url` cannot name a file: use `password` and `root_certificate`",
            ));
        }
        Ok(v1::FollowerSource {
            url,
            password: self.password.or(first.password.clone()).unwrap_or_default(),
            root_certificate: self.root_certificate.unwrap_or_default(),
        })
    }
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewFollower {
    /// Name of the new tenant.
    tenant: NewName,
    /// Default: main.
    branch: Option<NewName>,
    source: FollowerSource,
    /// Only check the source.
    #[serde(default)]
    check: bool,
    /// Use logical replication.
    #[serde(default)]
    logical: bool,
    /// The databases of a logical follower. Default: all.
    #[serde(default)]
    databases: Vec<String>,
    /// Schemas that a logical follower omits.
    #[serde(default)]
    omit_schemas: Vec<String>,
    /// Extensions that a logical follower omits.
    #[serde(default)]
    omit_extensions: Vec<String>,
    /// An existing publication in each database of a logical follower. Default: the follower creates one.
    publication: Option<String>,
    /// Take a new copy this often. A logical follower then does not replicate in between.
    every_seconds: Option<u64>,
    /// Accept a source on which a slot can retain WAL without limit.
    #[serde(default)]
    allow_unlimited_retention: bool,
    /// Name of the replication slot. Default: generated.
    slot: Option<String>,
    /// The superuser as which agents log in to the branch. Default: the source's first.
    admin_role: Option<String>,
    /// The limit on a physical copy, per second.
    max_rate_kib: Option<u32>,
    /// Default: as the controller is configured.
    shards: Option<u32>,
    /// Default: as the controller is configured.
    safekeepers: Option<u32>,
    /// URI of the key under which the tenant is encrypted.
    encryption_key: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct FollowerChange {
    source: Option<FollowerSource>,
    /// The interval of scheduled refreshes; 0 ends them.
    every_seconds: Option<u64>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Promotion {
    /// Only report what does not carry over.
    #[serde(default)]
    check: bool,
    /// Accept the loss of commits that have not arrived.
    #[serde(default)]
    force: bool,
    /// The `demoted_lsn` of a source that is a Lakebed branch.
    lsn: Option<String>,
    /// Retain no WAL for the old source.
    #[serde(default)]
    no_way_back: bool,
    /// Where a logical source reaches this branch, without a password.
    way_back_url: Option<String>,
    /// How long to wait for the source to stop. Default: 3600.
    timeout_seconds: Option<u32>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Demotion {
    source: FollowerSource,
    /// Even if the new source is unreachable or has not caught up.
    #[serde(default)]
    force: bool,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct Filter {
    /// Only those of this tenant.
    #[param(min_length = 1)]
    tenant: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct Removal {
    /// Even if the slot cannot be dropped.
    force: Option<bool>,
    /// Also drop the slots and publications that a promotion has created for the old source.
    drop_way_back: Option<bool>,
}

async fn client(api: &Api) -> Result<FollowersClient<Channel>, Problem> {
    Ok(FollowersClient::new(api.channel().await?).max_decoding_message_size(64 << 20))
}

async fn tasks(api: &Api) -> Result<FollowerTasksClient<Channel>, Problem> {
    Ok(FollowerTasksClient::new(api.channel().await?))
}

fn reference(path: BranchPath) -> Result<v1::FollowerRef, Problem> {
    let (tenant, branch) = path.names()?;
    Ok(v1::FollowerRef { tenant, branch })
}

/// Errors among the findings are a conflict, unless they were all that was asked for.
fn result(response: Response<v1::FollowerResponse>, is_check: bool) -> Answer<FollowerResult> {
    let response = response.into_inner();
    let errors = response
        .findings
        .iter()
        .filter(|it| it.severity() == Severity::Error);
    let lines = errors.map(|it| format!("{}\n  {}", it.message, it.fix).trim_end().to_owned());
    match lines.collect::<Vec<_>>().join("\n") {
        refusal if is_check || refusal.is_empty() => Ok(Json(response.into())),
        refusal => Err(Status::failed_precondition(refusal).into()),
    }
}

/// List followers, in one page.
#[utoipa::path(get, path = "/v1/followers", tag = "followers", params(Filter), responses((status = 200, description = "The followers", body = Page<Follower>)))]
async fn list_followers(State(api): State<Api>, Query(filter): Query<Filter>) -> Answer<Page<Follower>> {
    let tenant = filter
        .tenant
        .map(values::existing)
        .transpose()?
        .unwrap_or_default();
    let listed = client(&api)
        .await?
        .list_followers(v1::ListFollowersRequest { tenant })
        .await?;
    Ok(Json(Page::of(listed.into_inner().followers, String::new())))
}

/// Check a Postgres server, and create a tenant that follows it.
///
/// The copy continues in the background. Poll the follower until its phase is `following`.
#[utoipa::path(post, path = "/v1/followers", request_body = NewFollower, tag = "followers", responses((status = 200, description = "The follower, and what the checks found", body = FollowerResult)))]
async fn create_follower(State(api): State<Api>, Json(new): Json<NewFollower>) -> Answer<FollowerResult> {
    let request = v1::CreateFollowerRequest {
        tenant: Some(v1::CreateTenantRequest {
            name: new.tenant.into(),
            branch: NewName::or_default(new.branch),
            shards: new.shards.unwrap_or(0),
            safekeepers: new.safekeepers.unwrap_or(0),
            retention: None,
            encryption_key: match new.encryption_key {
                Some(key) if key.is_empty() => return Err(Problem::invalid("`encryption_key` is empty")),
                key => key.unwrap_or_default(),
            },
        }),
        source: Some(new.source.into_wire()?),
        options: Some(v1::FollowerOptions {
            logical: new.logical,
            every_seconds: new.every_seconds.unwrap_or(0),
            allow_unlimited_retention: new.allow_unlimited_retention,
            slot: new.slot.unwrap_or_default(),
            admin_role: new.admin_role.unwrap_or_default(),
            databases: new.databases,
            max_rate_kib: new.max_rate_kib.unwrap_or(0),
        }),
        check: new.check,
    };
    let (mut scope, mut scoped) = (v1::FollowerScope::default(), v1::ScopedFollowerRequest::default());
    (scope.omitted_schemas, scope.omitted_extensions) = (new.omit_schemas, new.omit_extensions);
    scope.publication = new.publication.unwrap_or_default();
    if scope == Default::default() {
        return result(client(&api).await?.create_follower(request).await?, new.check);
    }
    (scoped.follower, scoped.scope) = (Some(request), Some(scope));
    result(
        tasks(&api).await?.create_scoped_follower(scoped).await?,
        new.check,
    )
}

/// Show a follower's phase, lag and problems.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/branches/{branch}/follower", tag = "followers", params(BranchPath), responses((status = 200, description = "The follower", body = Follower)))]
async fn get_follower(State(api): State<Api>, Path(path): Path<BranchPath>) -> Answer<Follower> {
    let follower = reference(path)?;
    json_of(client(&api).await?.get_follower(follower).await?)
}

/// Change a follower's source or schedule, and restart its feed.
#[utoipa::path(patch, path = "/v1/tenants/{tenant}/branches/{branch}/follower", request_body = FollowerChange, tag = "followers", params(BranchPath), responses((status = 200, description = "The follower, and what the checks found", body = FollowerResult)))]
async fn update_follower(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
    Json(change): Json<FollowerChange>,
) -> Answer<FollowerResult> {
    let (tenant, branch) = path.names()?;
    let request = v1::UpdateFollowerRequest {
        tenant,
        branch,
        source: change.source.map(FollowerSource::into_wire).transpose()?,
        every_seconds: change.every_seconds,
    };
    result(client(&api).await?.update_follower(request).await?, false)
}

/// Stop following, and drop the slot on the source. The branch remains.
#[utoipa::path(delete, path = "/v1/tenants/{tenant}/branches/{branch}/follower", tag = "followers", params(BranchPath, Removal), responses((status = 200, description = "The follower, and what the checks found", body = FollowerResult)))]
async fn delete_follower(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
    Query(removal): Query<Removal>,
) -> Answer<FollowerResult> {
    let (tenant, branch) = path.names()?;
    let mut findings = Vec::new();
    if removal.drop_way_back == Some(true) {
        let (tenant, branch) = (tenant.clone(), branch.clone());
        let dropped = tasks(&api)
            .await?
            .drop_way_back(v1::FollowerRef { tenant, branch })
            .await?;
        findings = dropped.into_inner().findings;
    }
    let request = v1::DeleteFollowerRequest {
        tenant,
        branch,
        force: removal.force.unwrap_or(false),
    };
    let mut response = client(&api).await?.delete_follower(request).await?;
    response.get_mut().findings.extend(findings);
    result(response, false)
}

/// Take a new copy of the source. It has the branch's name once `copies` has risen.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/branches/{branch}/follower/refresh", tag = "followers", params(BranchPath), responses((status = 200, description = "The follower, and what the checks found", body = FollowerResult)))]
async fn refresh_follower(State(api): State<Api>, Path(path): Path<BranchPath>) -> Answer<FollowerResult> {
    let follower = reference(path)?;
    result(client(&api).await?.refresh_follower(follower).await?, false)
}

/// Remove a logical follower's publications and slots from the source, until its next refresh.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/branches/{branch}/follower/pause", tag = "followers", params(BranchPath), responses((status = 200, description = "The follower", body = FollowerResult)))]
async fn pause_follower(State(api): State<Api>, Path(path): Path<BranchPath>) -> Answer<FollowerResult> {
    let follower = reference(path)?;
    result(tasks(&api).await?.pause_follower(follower).await?, false)
}

/// Start Postgres on a temporary child branch, to show that the copy works.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/branches/{branch}/follower/try", tag = "followers", params(BranchPath), responses((status = 200, description = "The follower", body = FollowerResult)))]
async fn try_follower(State(api): State<Api>, Path(path): Path<BranchPath>) -> Answer<FollowerResult> {
    let follower = reference(path)?;
    result(tasks(&api).await?.try_follower(follower).await?, false)
}

/// Make a follower the primary.
///
/// Stop the source once the follower has `awaits_source`, and poll the operation for the result.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/branches/{branch}/follower/promote", request_body = Promotion, tag = "followers", params(BranchPath), responses((status = 200, description = "The follower, and what the checks found", body = FollowerResult)))]
async fn promote_follower(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
    Json(promotion): Json<Promotion>,
) -> Answer<FollowerResult> {
    let (tenant, branch) = path.names()?;
    let lsn = promotion.lsn.map_or(Ok(Lsn::INVALID), |lsn| lsn.parse());
    let request = v1::PromoteFollowerRequest {
        tenant,
        branch,
        check: promotion.check,
        force: promotion.force,
        lsn: lsn
            .map_err(|_| Problem::invalid("`lsn` must look like 0/1A2B3C8"))?
            .0,
        no_way_back: promotion.no_way_back,
        way_back_url: promotion.way_back_url.unwrap_or_default(),
        timeout_seconds: promotion.timeout_seconds.unwrap_or(0),
    };
    result(
        client(&api).await?.promote_follower(request).await?,
        promotion.check,
    )
}

/// Stop a branch's primary, and make the branch follow another server.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/branches/{branch}/demote", request_body = Demotion, tag = "followers", params(BranchPath), responses((status = 200, description = "The follower, and what the checks found", body = FollowerResult)))]
async fn demote_branch(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
    Json(demotion): Json<Demotion>,
) -> Answer<FollowerResult> {
    let (tenant, branch) = path.names()?;
    let request = v1::DemoteBranchRequest {
        tenant,
        branch,
        source: Some(demotion.source.into_wire()?),
        force: demotion.force,
    };
    result(client(&api).await?.demote_branch(request).await?, false)
}
