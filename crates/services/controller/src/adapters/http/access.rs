//! The caller, tokens and the audit log.

use axum::extract::{ConnectInfo, Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::{Extension, Json};
use lakebed_admin::Client;
use lakebed_auth::{Grant, Role};
use lakebed_proto::v1;
use lakebed_transport::Caller;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::problem::Problem;
use super::values::{self, NewName, Page};
use super::{Answer, Api, guard, json_of};
use crate::base::wire::fields;
use crate::base::wire::values::text;
use crate::rfc3339;

const DEFAULT_TTL_SECONDS: u64 = 30 * 86_400;

super::rules::routes! {
    get_caller: GetMember,
    list_tokens: ListTokens,
    create_token: CreateToken,
    revoke_token: RevokeToken,
    rotate_key: RotateTokenKey,
    list_audit: ListAudit,
}

/// The sender of a request.
#[derive(Serialize, ToSchema)]
struct Identity {
    /// As in the audit log.
    name: String,
    /// False if it was admitted without a credential.
    authenticated: bool,
    roles: Vec<HeldRole>,
    /// Why changes are refused from where it connects, whatever its roles.
    read_only_because: Option<&'static str>,
}

/// A role, and where it applies.
#[derive(Serialize, ToSchema)]
struct HeldRole {
    /// Such as `admin`, `tenant-admin` or `viewer`.
    role: String,
    /// ID of the tenant; null for the whole cluster.
    tenant: Option<String>,
}

/// Show the caller's name and roles.
#[utoipa::path(get, path = "/v1/whoami", tag = "access", responses((status = 200, description = "The caller", body = Identity)))]
async fn get_caller(
    ConnectInfo(Client(peer)): ConnectInfo<Client>,
    Extension(Caller { principal, .. }): Extension<Caller>,
    headers: HeaderMap,
) -> Json<Identity> {
    let role = |grant: &Grant| HeldRole {
        // Without credentials every caller has a controller's rights, which in this API are an admin's.
        role: if grant.role == Role::Controller {
            Role::Admin
        } else {
            grant.role
        }
        .to_string(),
        tenant: grant.tenant.map(|tenant| tenant.to_string()),
    };
    Json(Identity {
        name: principal.name.clone(),
        authenticated: principal.authenticated,
        roles: principal.grants.iter().map(role).collect(),
        read_only_because: guard::check_source(&peer, &headers).err(),
    })
}

/// What is known of a token.
#[derive(Serialize, ToSchema)]
pub(super) struct Token {
    id: String,
    name: String,
    role: String,
    /// `TENANT` or `TENANT/BRANCH`; null for the whole cluster.
    scope: Option<String>,
    #[schema(format = DateTime)]
    expires_at: String,
    revoked: bool,
}

impl From<v1::TokenInfo> for Token {
    fn from(info: v1::TokenInfo) -> Token {
        Token {
            id: info.id,
            name: info.name,
            role: info.role,
            scope: text(info.scope),
            expires_at: rfc3339::format(info.expires_unix_micros),
            revoked: info.revoked,
        }
    }
}

/// List the tokens that have not expired.
#[utoipa::path(get, path = "/v1/tokens", tag = "access", responses((status = 200, description = "All of them, on one page", body = Page<Token>)))]
async fn list_tokens(State(api): State<Api>) -> Answer<Page<Token>> {
    let request = v1::ListTokensRequest {};
    let listed = api.client().await?.list_tokens(request).await?.into_inner();
    Ok(Json(Page::of(listed.tokens, String::new())))
}

/// A token to create.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewToken {
    /// Its holder, for the audit log.
    name: NewName,
    /// `admin`, `tenant-admin`, `viewer`, `branches`, `compute` or `replica`.
    #[schema(example = "viewer")]
    role: String,
    /// Needed by `tenant-admin`, `branches`, `compute` and `replica`; optional for `viewer`.
    tenant: Option<NewName>,
    /// Needed by `compute` and `replica`, and by `branches` as the parent.
    branch: Option<NewName>,
    /// Default: 30 days.
    #[schema(minimum = 1, maximum = 31622400)]
    ttl_seconds: Option<u64>,
    /// For `branches`: its Postgres role, which must exist on the parent. Default: that of an earlier token of this name, or the parent's admin role.
    login: Option<String>,
    /// For `branches`: the default and longest TTL of its branches. Initially 30 days.
    #[schema(minimum = 600, maximum = 31622400)]
    branch_ttl_seconds: Option<u64>,
    /// For `branches`: a limit on their number. Null removes that of an earlier token of this name.
    #[schema(value_type = Option<u64>, minimum = 1)]
    #[serde(default, deserialize_with = "fields::present")]
    branches: Option<Option<u64>>,
    /// The same for their running endpoints.
    #[schema(value_type = Option<u64>, minimum = 1)]
    #[serde(default, deserialize_with = "fields::present")]
    computes: Option<Option<u64>>,
}

/// A new token.
#[derive(Serialize, ToSchema)]
struct CreatedToken {
    #[serde(flatten)]
    info: Token,
    /// The secret. It is not stored, and cannot be shown again.
    token: String,
    /// Warnings, such as that `login` could not be checked.
    notices: Vec<String>,
}

/// Create a token.
#[utoipa::path(post, path = "/v1/tokens", tag = "access", responses((status = 201, description = "Created", body = CreatedToken)))]
async fn create_token(
    State(api): State<Api>,
    Json(new): Json<NewToken>,
) -> Result<(StatusCode, Json<CreatedToken>), Problem> {
    let request = v1::CreateTokenRequest {
        name: new.name.into(),
        role: new.role,
        tenant: NewName::or_default(new.tenant),
        branch: NewName::or_default(new.branch),
        ttl_seconds: new.ttl_seconds.unwrap_or(DEFAULT_TTL_SECONDS),
    };
    let (mut terms, limit) = (v1::CreateBranchTokenRequest::default(), |value| v1::NewLimit {
        value,
    });
    (terms.login, terms.branch_ttl_seconds) = (new.login, new.branch_ttl_seconds);
    (terms.branches, terms.computes) = (new.branches.map(limit), new.computes.map(limit));
    let created =
        lakebed_control_client::tokens::create_with_notices(api.channel().await?, request, terms).await?;
    let (notices, created) = (crate::base::notices::of(&created), created.into_inner());
    Ok((
        StatusCode::CREATED,
        Json(CreatedToken {
            info: created.info.unwrap_or_default().into(),
            token: created.token,
            notices,
        }),
    ))
}

/// Revoke a token.
#[utoipa::path(delete, path = "/v1/tokens/{id}", tag = "access", params(("id" = String, Path, min_length = 1, description = "ID of the token.")), responses((status = 200, description = "The token", body = Token)))]
async fn revoke_token(State(api): State<Api>, Path(id): Path<String>) -> Answer<Token> {
    let request = v1::RevokeTokenRequest { id };
    json_of(api.client().await?.revoke_token(request).await?)
}

/// How to rotate the signing key.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Rotation {
    /// Also revoke every token, including that of this request.
    #[serde(default)]
    revoke: bool,
}

/// A signing key.
#[derive(Serialize, ToSchema)]
struct SigningKey {
    id: String,
}

/// Sign new tokens with a new key.
#[utoipa::path(post, path = "/v1/tokens/rotate-key", request_body = Option<Rotation>, tag = "access", responses((status = 200, description = "The new key", body = SigningKey)))]
async fn rotate_key(State(api): State<Api>, rotation: Option<Json<Rotation>>) -> Answer<SigningKey> {
    let request = v1::RotateTokenKeyRequest {
        revoke: rotation.is_some_and(|rotation| rotation.revoke),
    };
    Ok(Json(SigningKey {
        id: api
            .client()
            .await?
            .rotate_token_key(request)
            .await?
            .into_inner()
            .key,
    }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct AuditSelection {
    /// Only records about this tenant, by name or ID.
    tenant: Option<String>,
    /// Only records from this RFC 3339 time on.
    #[param(format = DateTime)]
    since: Option<String>,
    /// The most items in the response. A page may be shorter without being the last.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    page_size: Option<u32>,
    /// `next_page_token` of the previous response.
    page_token: Option<String>,
}

/// A change or a refusal.
#[derive(Serialize, ToSchema)]
pub(super) struct AuditRecord {
    #[schema(format = DateTime)]
    time: String,
    who: String,
    /// The caller's IP address; null for what the controllers did by themselves.
    address: Option<String>,
    action: String,
    details: String,
    /// ID of the tenant that it is about.
    tenant: Option<String>,
    /// `ok`, `ok: …`, `invalid`, `refused: …` or `failed: …`; null if it is in progress, or nobody waited for its end.
    result: Option<String>,
}

impl From<v1::AuditRecord> for AuditRecord {
    fn from(record: v1::AuditRecord) -> AuditRecord {
        AuditRecord {
            time: rfc3339::format(record.unix_micros),
            who: record.who,
            address: text(record.address),
            action: record.action,
            details: record.details,
            tenant: text(values::hex(&record.tenant)),
            result: text(record.result),
        }
    }
}

/// Read the audit log, newest first.
#[utoipa::path(get, path = "/v1/audit", tag = "access", params(AuditSelection), responses((status = 200, description = "One page", body = Page<AuditRecord>)))]
async fn list_audit(
    State(api): State<Api>,
    Query(selection): Query<AuditSelection>,
) -> Answer<Page<AuditRecord>> {
    let since = selection.since.map_or(Some(0), |time| rfc3339::parse(&time));
    let request = v1::ListAuditRequest {
        tenant: selection.tenant.unwrap_or_default(),
        since_unix_micros: since
            .ok_or_else(|| Problem::invalid("`since` must look like 2026-11-21T10:30:00Z"))?,
        page_size: values::page_size(selection.page_size)?,
        page_token: selection.page_token.unwrap_or_default(),
    };
    let page = api.client().await?.list_audit(request).await?.into_inner();
    Ok(Json(Page::of(page.records, page.next_page_token)))
}
