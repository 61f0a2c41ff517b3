//! The encryption of tenants.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use lakebed_proto::v1;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::problem::Problem;
use super::values::TenantPath;
use super::{Answer, Api};
use crate::base::wire::values::{text, word};

super::rules::routes! {
    get_encryption: GetTenant,
    encrypt_tenant: EncryptTenant,
    rotate_tenant_key: RotateTenantKey,
}

/// The encryption of a tenant's data at rest.
#[derive(Serialize, ToSchema)]
pub(super) struct Encryption {
    /// URI of the customer's key.
    key: String,
    /// Starts at 1 and rises with each rotation.
    version: u64,
    /// `encrypting` (plaintext may be left), `rotating` (the previous key is still needed) or `encrypted`.
    phase: String,
    /// Why the phase is not `encrypted` yet.
    waiting_for: Option<String>,
    /// Files and objects left to check or encrypt; null until a node has counted.
    plaintext_remaining: Option<u64>,
    /// The worst that a node reports: `available`, `cached` (the key service is unreachable), `unavailable` or `revoked`.
    key_state: Option<String>,
    /// Why the key is not `available`.
    reason: Option<String>,
}

impl From<v1::TenantEncryption> for Encryption {
    fn from(info: v1::TenantEncryption) -> Encryption {
        Encryption {
            phase: word(info.phase().as_str_name()),
            key_state: info.condition.as_ref().map(|now| word(now.state().as_str_name())),
            key: info.key,
            version: info.version,
            waiting_for: text(info.waiting_for),
            plaintext_remaining: info.plaintext_remaining,
            reason: info.condition.and_then(|condition| text(condition.reason)),
        }
    }
}

fn answer(tenant: v1::TenantInfo) -> Answer<Encryption> {
    let plain = || {
        let detail = format!("tenant '{}' is not encrypted", tenant.name);
        Problem::new(StatusCode::NOT_FOUND, detail)
    };
    Ok(Json(tenant.encryption.clone().ok_or_else(plain)?.into()))
}

/// Show a tenant's encryption.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/encryption", tag = "tenants", params(TenantPath), responses((status = 200, description = "Its key and progress", body = Encryption)))]
async fn get_encryption(State(api): State<Api>, Path(path): Path<TenantPath>) -> Answer<Encryption> {
    let request = v1::GetTenantRequest { tenant: path.name()? };
    answer(api.client().await?.get_tenant(request).await?.into_inner())
}

/// The key to encrypt under.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewEncryption {
    /// `file:///PATH`, `vault://MOUNT/KEY` or `aws-kms://KEY`.
    key: String,
}

/// Encrypt a tenant.
///
/// The work continues in the background until `phase` is `encrypted`, and cannot be undone. Idempotent for the same key.
#[utoipa::path(put, path = "/v1/tenants/{tenant}/encryption", tag = "tenants", params(TenantPath), responses((status = 200, description = "Its key and progress", body = Encryption)))]
async fn encrypt_tenant(
    State(api): State<Api>,
    Path(path): Path<TenantPath>,
    Json(NewEncryption { key }): Json<NewEncryption>,
) -> Answer<Encryption> {
    let tenant = path.name()?;
    let request = v1::EncryptTenantRequest { tenant, key };
    answer(api.client().await?.encrypt_tenant(request).await?.into_inner())
}

/// The key to change to.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TenantKeyRotation {
    /// Default: the newest version of the present key.
    key: Option<String>,
}

/// Rotate the customer's key.
///
/// Wraps the tenant key again and rewrites no data. Keep the previous key until `phase` is `encrypted`. The tenant may be a
/// deleted one; the list of deleted tenants then shows the phase.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/encryption/rotate", tag = "tenants", params(TenantPath), responses((status = 200, description = "Its key and progress", body = Encryption)))]
async fn rotate_tenant_key(
    State(api): State<Api>,
    Path(path): Path<TenantPath>,
    Json(TenantKeyRotation { key }): Json<TenantKeyRotation>,
) -> Answer<Encryption> {
    if key.as_deref() == Some("") {
        return Err(Problem::invalid("`key` is empty"));
    }
    let request = v1::RotateTenantKeyRequest {
        tenant: path.name()?,
        key: key.unwrap_or_default(),
    };
    answer(api.client().await?.rotate_tenant_key(request).await?.into_inner())
}
