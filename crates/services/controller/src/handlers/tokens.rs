//! Issuing and revoking tokens.
//!
//! A leader signs with a key that it has made and keeps in memory. It makes another after a day, or when a different key has
//! become the current one. A public key stays in the state until its last token has expired.

use lakebed_auth::token::Claims;
use lakebed_auth::{Grant, Principal, Role, unix_seconds};
use lakebed_placement::Name;
use lakebed_placement::access::{Token, TokenChange};
use lakebed_placement::endpoint::{Located, Mode};
use lakebed_proto::v1;
use lakebed_transport::{Caller, Security};
use tonic::Status;

use crate::base::audit::with_audit_result;
use crate::base::controller::Controller;
use crate::base::controller::work::Signing;
use crate::base::raft_node::Applied;
use crate::base::{Answer, Result, wire};
use crate::work::tokens::{
    COMPUTE_TTL_SECONDS, DAY, change_tokens, claims, cluster, micros, new_id, signer, trust,
};
use crate::work::{Log, Views};

pub(super) const MAX_TTL_SECONDS: u64 = 366 * DAY;

/// A token that anybody could get during a switch to TLS would still be valid after it.
fn check_authenticated(caller: &Principal) -> Result<()> {
    match caller.authenticated {
        true => Ok(()),
        false => Err(Status::failed_precondition(
            "tokens are issued only over TLS: give every controller `credentials` with `tls` set to prefer or require, and connect with a credential",
        )),
    }
}

fn info(id: &str, token: &Token) -> v1::TokenInfo {
    v1::TokenInfo {
        id: id.to_owned(),
        name: token.name.clone(),
        role: token.role.clone(),
        scope: token.scope.clone(),
        expires_unix_micros: token.expires_unix_micros,
        revoked: token.revoked,
        key: token.key.clone(),
    }
}

/// The grant that a request asks for, and its scope for people.
fn grant(state: &Applied<'_>, request: &v1::CreateTokenRequest) -> Result<(Grant, String)> {
    let role = request.role.parse::<Role>().ok().filter(|role| !role.is_node());
    let role = role.ok_or_else(|| {
        Status::invalid_argument("the role must be admin, tenant-admin, viewer, branches, compute or replica")
    })?;
    let (has_tenant, has_branch) = (!request.tenant.is_empty(), !request.branch.is_empty());
    let wrong = match role {
        _ if role.needs_branch() && !(has_tenant && has_branch) => Some("needs a tenant and a branch"),
        _ if !role.needs_branch() && has_branch => Some("cannot be limited to a branch"),
        Role::TenantAdmin if !has_tenant => Some("needs a tenant"),
        Role::Admin if has_tenant => Some("cannot be limited to a tenant; use tenant-admin"),
        _ => None,
    };
    if let Some(wrong) = wrong {
        return Err(Status::invalid_argument(format!("the role {role} {wrong}")));
    }
    let (mut grant, mut scope) = (Grant::everywhere(role), String::new());
    if has_tenant {
        let (id, tenant) = wire::tenant(state, &request.tenant)?;
        (grant.tenant, scope) = (Some(id), tenant.name.to_string());
        if has_branch {
            let timeline = wire::branch(tenant, &wire::name(&request.branch)?)?.0;
            if role == Role::Compute {
                wire::check_writable(state, timeline)?;
            }
            grant.branch = Some((timeline, request.branch.clone()));
            scope = format!("{scope}/{}", request.branch);
        }
    }
    Ok((grant, scope))
}

fn compute_grant(found: Located<'_>) -> Grant {
    let ((id, tenant), timeline) = (found.tenant, found.timeline.0);
    Grant {
        role: if found.endpoint.mode == Mode::Primary {
            Role::Compute
        } else {
            Role::Replica
        },
        tenant: Some(id),
        branch: Some((
            timeline,
            tenant
                .name_of(timeline)
                .map(ToString::to_string)
                .unwrap_or_default(),
        )),
    }
}

/// Returns the holder's name.
pub(super) fn check_request(caller: &Principal, name: &str, ttl_seconds: u64) -> Result<Name> {
    check_authenticated(caller)?;
    if !(1..=MAX_TTL_SECONDS).contains(&ttl_seconds) {
        return Err(Status::invalid_argument(
            "a token's lifetime must be between 1 second and 366 days",
        ));
    }
    wire::name(name)
}

pub async fn create_token(
    log: Log<'_>,
    signing: &Signing,
    caller: &Principal,
    request: v1::CreateTokenRequest,
) -> Answer<v1::CreatedToken> {
    let name = check_request(caller, &request.name, request.ttl_seconds)?;
    let (grant, scope) = log.look(|state| grant(state, &request)).await?;
    let claims = claims(new_id()?, name.as_str(), request.ttl_seconds, vec![grant]);
    issue(log, signing, claims, request.role, scope).await
}

/// Records and signs a token. Its `role` and `scope` are for people.
pub(super) async fn issue(
    log: Log<'_>,
    signing: &Signing,
    claims: Claims,
    role: String,
    scope: String,
) -> Answer<v1::CreatedToken> {
    let (signer, name) = (signer(log, signing, None).await?, claims.sub.clone());
    let token = Token {
        name,
        role,
        scope,
        key: signer.id.clone(),
        expires_unix_micros: micros(claims.exp),
        revoked: false,
    };
    let info = info(&claims.jti, &token);
    change_tokens(
        log,
        TokenChange::Issue {
            id: claims.jti.clone(),
            token,
        },
    )
    .await?;
    let created = v1::CreatedToken {
        info: Some(info),
        token: signer.sign(&claims),
    };
    Ok(with_audit_result(created, &format!("id={}", claims.jti)))
}

pub async fn compute_token(
    log: Log<'_>,
    views: Views<'_>,
    signing: &Signing,
    caller: &Principal,
    endpoint: &str,
) -> Result<v1::ComputeToken> {
    check_authenticated(caller)?;
    let standby = endpoint.strip_suffix("/standby");
    let find = |state: &Applied<'_>| {
        views
            .find_endpoint(state, standby.unwrap_or(endpoint))
            .map(compute_grant)
    };
    let mut grant = log.look(find).await?;
    if standby.is_some() {
        grant.role = Role::Replica;
    }
    let signer = signer(log, signing, None).await?;
    let claims = claims(new_id()?, endpoint, COMPUTE_TTL_SECONDS, vec![grant]);
    Ok(v1::ComputeToken {
        token: signer.sign(&claims),
    })
}

/// Empty without TLS.
pub async fn feed_token(
    log: Log<'_>,
    signing: &Signing,
    caller: &Principal,
    grants: Vec<Grant>,
) -> Result<v1::FeedToken> {
    if Security::installed().is_none() || !caller.authenticated {
        return Ok(Default::default());
    }
    let claims = claims(new_id()?, "feed", COMPUTE_TTL_SECONDS, grants);
    Ok(v1::FeedToken {
        token: signer(log, signing, None).await?.sign(&claims),
        expires_unix_micros: micros(claims.exp),
    })
}

pub async fn list_tokens(log: Log<'_>) -> Result<Vec<v1::TokenInfo>> {
    log.look(|state| {
        let (all, now) = (cluster(state)?.tokens.issued.iter(), micros(unix_seconds()));
        Ok(all
            .filter(|(_, token)| token.expires_unix_micros > now)
            .map(|(id, token)| info(id, token))
            .collect())
    })
    .await
}

pub async fn revoke_token(
    log: Log<'_>,
    v1::RevokeTokenRequest { id }: v1::RevokeTokenRequest,
) -> Result<v1::TokenInfo> {
    let found = list_tokens(log).await?.into_iter().find(|token| token.id == id);
    // Without the argument, which may be the token itself.
    let found = found.ok_or_else(|| {
        Status::not_found("no unexpired token has this ID; `lakebed token list` shows the IDs")
    })?;
    change_tokens(log, TokenChange::Revoke { id }).await?;
    Ok(v1::TokenInfo {
        revoked: true,
        ..found
    })
}

pub async fn rotate_token_key(
    log: Log<'_>,
    signing: &Signing,
    request: v1::RotateTokenKeyRequest,
) -> Result<v1::RotateTokenKeyResponse> {
    Ok(v1::RotateTokenKeyResponse {
        key: signer(log, signing, Some(request.revoke)).await?.id.clone(),
    })
}

pub async fn get_trust(
    controller: &Controller,
    caller: &Caller,
    request: v1::GetTrustRequest,
) -> Result<v1::Trust> {
    controller.credential_problems.note(caller, &request.problem);
    let trust = Log::of(controller)
        .look(|state| Ok(trust(&cluster(state)?.tokens)))
        .await?;
    Ok(v1::Trust {
        keys: trust.keys.into_iter().collect(),
        revoked: trust.revoked.into_iter().collect(),
    })
}
