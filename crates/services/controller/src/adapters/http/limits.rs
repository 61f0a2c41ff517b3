//! The limits of tenants.

use axum::Json;
use axum::extract::{Path, State};
use lakebed_proto::v1;
use lakebed_proto::v1::tenant_limits_client::TenantLimitsClient;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::values::TenantPath;
use super::{Answer, Api};
use crate::base::wire::endpoints::size::Size;
use crate::base::wire::fields;
use crate::base::wire::values::text;

super::rules::routes! {
    get_limits: ListLimits,
    update_limits: SetLimits,
}

/// A limit's name in JSON and metrics.
pub(crate) fn limit_name(kind: v1::LimitKind) -> String {
    kind.as_str_name()
        .trim_start_matches("LIMIT_KIND_")
        .to_lowercase()
}

/// How much of one limit is used.
#[derive(Serialize, ToSchema)]
struct LimitUsage {
    /// `database_size`, `branches`, `computes` or `local_disk`.
    limit: String,
    /// The endpoint that has reported a size.
    endpoint: Option<String>,
    /// Sizes are in bytes. That of `local_disk` leaves out what the compute can free by itself.
    used: u64,
    allowed: u64,
}

/// A tenant's limits; null is no limit.
#[derive(Serialize, ToSchema)]
pub struct TenantLimits {
    tenant: String,
    /// Of each branch.
    database_bytes: Option<u64>,
    branches: Option<u64>,
    /// Running endpoints.
    computes: Option<u64>,
    /// Of a new branch or endpoint whose parent has no such limit.
    local_disk_bytes: Option<u64>,
    /// Of a new branch or endpoint that is given no limits, such as `2x8GiB` or `0.25x1GiB..4x16GiB`.
    size: Option<String>,
    /// The 100 fullest.
    usage: Vec<LimitUsage>,
    /// The first 100 endpoints that count towards `computes`.
    running: Vec<String>,
}

impl From<v1::LimitsOfTenant> for TenantLimits {
    fn from(info: v1::LimitsOfTenant) -> TenantLimits {
        let limit = |value: u64| (value > 0).then_some(value);
        let usage = |it: v1::LimitUse| LimitUsage {
            limit: limit_name(it.kind()),
            endpoint: text(it.endpoint),
            used: it.used,
            allowed: it.allowed,
        };
        TenantLimits {
            tenant: info.tenant,
            database_bytes: limit(info.database_bytes),
            branches: limit(info.branches),
            computes: limit(info.computes),
            local_disk_bytes: limit(info.local_disk_bytes),
            size: text(info.size),
            usage: info.uses.into_iter().map(usage).collect(),
            running: info.running,
        }
    }
}

/// Show a tenant's limits and how much of each is used.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/limits", tag = "tenants", params(TenantPath), responses((status = 200, description = "The limits", body = TenantLimits)))]
async fn get_limits(State(api): State<Api>, Path(path): Path<TenantPath>) -> Answer<TenantLimits> {
    let mut request = v1::ListLimitsRequest::default();
    request.tenant = path.name()?;
    let list = TenantLimitsClient::new(api.channel().await?)
        .list_limits(request)
        .await?;
    Ok(Json(list.into_inner().tenants.pop().unwrap_or_default().into()))
}

/// Omitted limits are unchanged, and null removes one.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct LimitChanges {
    /// Of each branch.
    #[schema(value_type = Option<u64>, minimum = 1048576)]
    #[serde(default, deserialize_with = "fields::present")]
    database_bytes: Option<Option<u64>>,
    #[schema(value_type = Option<u64>, minimum = 1)]
    #[serde(default, deserialize_with = "fields::present")]
    branches: Option<Option<u64>>,
    /// Running endpoints.
    #[schema(value_type = Option<u64>, minimum = 1)]
    #[serde(default, deserialize_with = "fields::present")]
    computes: Option<Option<u64>>,
    /// Of a new branch or endpoint whose parent has no such limit.
    #[schema(value_type = Option<u64>, minimum = 134217728)]
    #[serde(default, deserialize_with = "fields::present")]
    local_disk_bytes: Option<Option<u64>>,
    /// Of a new branch or endpoint that is given no limits.
    #[schema(value_type = Option<String>, example = "0.25..4")]
    #[serde(default, deserialize_with = "fields::present")]
    size: Option<Option<Size>>,
}

/// Change a tenant's limits. Nothing that exceeds them is stopped or deleted.
#[utoipa::path(patch, path = "/v1/tenants/{tenant}/limits", tag = "tenants", params(TenantPath), responses((status = 200, description = "The limits", body = TenantLimits)))]
async fn update_limits(
    State(api): State<Api>,
    Path(path): Path<TenantPath>,
    Json(changes): Json<LimitChanges>,
) -> Answer<TenantLimits> {
    let (mut request, limit) = (v1::SetLimitsRequest::default(), |value| v1::NewLimit { value });
    request.tenant = path.name()?;
    request.database_bytes = changes.database_bytes.map(limit);
    request.branches = changes.branches.map(limit);
    request.local_disk_bytes = changes.local_disk_bytes.map(limit);
    request.computes = changes.computes.map(limit);
    request.size = changes
        .size
        .map(|size| size.map(|size| size.to_string()).unwrap_or_default());
    Ok(Json(
        lakebed_control_client::policies::set_limits(api.channel().await?, request)
            .await?
            .into(),
    ))
}
