//! Major-version upgrades of Postgres.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use lakebed_control_client::operations::upgrade;
use lakebed_proto::v1;
use lakebed_proto::v1::branch_upgrades_client::BranchUpgradesClient;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::problem::Problem;
use super::values::{self, BranchPath, NewName};
use super::{Answer, Api, Branch, json_of};
use crate::base::wire::values::text;

super::rules::routes! {
    upgrade_branch: UpgradeBranch,
    get_upgrade: GetBranchUpgrade,
    abort_upgrade: AbortBranchUpgrade,
}

/// Give either `name` or `switch`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewUpgrade {
    /// The new major version.
    #[schema(minimum = 16, maximum = 19)]
    to: u32,
    /// Create a branch of this name, and leave the source as it is.
    name: Option<NewName>,
    /// Upgrade the branch itself, under its connection strings.
    #[serde(default)]
    switch: bool,
    /// The branch that keeps the previous state of a switch. Default: BRANCH-before-TIMESTAMP.
    keep_as: Option<NewName>,
    /// Keep the previous state unprotected, and let it expire after this long.
    #[schema(minimum = 1, maximum = 3153600000u64)]
    keep_for_seconds: Option<u64>,
    /// Only report obstacles and what would not carry over.
    #[serde(default)]
    check: bool,
    /// Only name the indexes that the new version would misread. They can give wrong results until they are rebuilt.
    #[serde(default)]
    no_reindex: bool,
    /// The limit on each run of pg_upgrade with its import. Default: 3600, and less while a switch has the branch stopped.
    /// It also limits the rebuild of indexes, which otherwise may take one day.
    #[schema(maximum = 86400)]
    timeout_seconds: Option<u32>,
}

/// A major-version upgrade.
#[derive(Serialize, ToSchema)]
pub struct Upgrade {
    id: String,
    /// `running`, `done` or `failed`.
    state: String,
    /// Why it failed, and the remedy.
    error: Option<String>,
    from: u32,
    to: u32,
    /// The steps that have begun, for people.
    steps: Vec<String>,
    /// What does not carry over.
    notices: Vec<String>,
    /// The branch with the new version, once it accepts connections.
    branch: Option<Branch>,
    /// The previous state of a switched branch. It lacks all later writes.
    before: Option<Branch>,
    /// How long a switch kept the endpoints stopped.
    downtime_ms: u64,
    /// Size of the relation files that are not shared with the source.
    new_bytes: u64,
}

impl From<v1::BranchUpgrade> for Upgrade {
    fn from(wire: v1::BranchUpgrade) -> Upgrade {
        let state = match (wire.running, wire.error.is_empty()) {
            (true, _) => "running",
            (false, true) => "done",
            (false, false) => "failed",
        };
        Upgrade {
            id: wire.id,
            state: state.to_owned(),
            error: text(wire.error),
            from: wire.from_version,
            to: wire.version,
            steps: wire.steps,
            notices: wire.notices,
            branch: wire.upgraded.map(Branch::from),
            before: wire.before.map(Branch::from),
            downtime_ms: wire.downtime_ms,
            new_bytes: wire.new_bytes,
        }
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct UpgradePath {
    /// Name or ID of the tenant.
    #[param(min_length = 1, example = "acme")]
    tenant: String,
    /// ID of the upgrade.
    #[param(min_length = 1, example = "5f0c2a9be1d34c77")]
    id: String,
}

impl UpgradePath {
    fn request(self) -> Result<v1::BranchUpgradeRef, Problem> {
        Ok(v1::BranchUpgradeRef {
            tenant: values::existing(self.tenant)?,
            id: self.id,
        })
    }
}

/// Upgrade a branch to a later major version of Postgres.
///
/// Poll the URL in the `Location` header until the upgrade is no longer running.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/branches/{branch}/upgrade", request_body = NewUpgrade, tag = "branches", params(BranchPath, values::IdempotencyKey), responses((status = 202, description = "Started", body = Upgrade)))]
async fn upgrade_branch(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
    headers: HeaderMap,
    Json(new): Json<NewUpgrade>,
) -> Result<(StatusCode, [(HeaderName, String); 1], Json<Upgrade>), Problem> {
    let (tenant, branch) = path.names()?;
    let request = v1::UpgradeBranchRequest {
        tenant: tenant.clone(),
        branch,
        version: new.to,
        name: NewName::or_default(new.name),
        in_place: new.switch,
        keep_as: NewName::or_default(new.keep_as),
        check: new.check,
        pg_bin: String::new(),
        timeout_seconds: new.timeout_seconds.unwrap_or(0),
    };
    let id = values::request_id(&headers)?;
    let begun = upgrade(
        api.channel().await?,
        request,
        new.keep_for_seconds,
        new.no_reindex,
        &id,
    )
    .await?
    .into_inner();
    let location = format!("/v1/tenants/{tenant}/upgrades/{}", begun.id);
    Ok((
        StatusCode::ACCEPTED,
        [(header::LOCATION, location)],
        Json(begun.into()),
    ))
}

/// Show the progress or result of an upgrade.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/upgrades/{id}", tag = "branches", params(UpgradePath), responses((status = 200, description = "The upgrade", body = Upgrade)))]
async fn get_upgrade(State(api): State<Api>, Path(path): Path<UpgradePath>) -> Answer<Upgrade> {
    let mut client = BranchUpgradesClient::new(api.channel().await?);
    json_of(client.get_branch_upgrade(path.request()?).await?)
}

/// Abort an upgrade, unless its new branch is complete. Poll it for the outcome.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/upgrades/{id}/abort", tag = "branches", params(UpgradePath), responses((status = 200, description = "The upgrade", body = Upgrade)))]
async fn abort_upgrade(State(api): State<Api>, Path(path): Path<UpgradePath>) -> Answer<Upgrade> {
    let mut client = BranchUpgradesClient::new(api.channel().await?);
    json_of(client.abort_branch_upgrade(path.request()?).await?)
}
