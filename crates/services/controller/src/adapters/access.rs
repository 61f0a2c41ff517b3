//! Checks and audits the gRPC calls on a controller.
//!
//! The controller that a client reaches authenticates it. The one that runs the call, usually the leader, authorises it, because
//! only that one's state says reliably which tenant a name stands for.

pub(crate) mod problems;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderValue, header};
use axum::middleware::{self, Next};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lakebed_auth::Target;
use lakebed_proto::access::{Audit, Call, Rpc, Rule, Subject, method, peer, rule};
use lakebed_proto::metadata::{CALLER, MADE};
use lakebed_transport::Caller;
use lakebed_types::TenantId;
use tonic::service::Routes;
use tonic::{Code, Status};

use crate::adapters::forward;
use crate::base::audit::Entry;
use crate::base::controller::{Controller, MAX_REQUEST_BYTES};
use crate::handlers::owners::Owner;

/// Authenticates, forwards to the leader, authorises.
pub(crate) fn protect(routes: Routes, controller: &Arc<Controller>) -> Routes {
    let routes = forward::to_leader(authorizing(routes, controller), controller.clone());
    routes
        .into_axum_router()
        .layer(middleware::from_fn_with_state(controller.clone(), authenticate))
        .into()
}

/// Authorises and audits requests that have a [`Caller`].
pub(crate) fn authorizing(routes: Routes, controller: &Arc<Controller>) -> Routes {
    routes
        .into_axum_router()
        .layer(middleware::from_fn(forward::note_start))
        .layer(middleware::from_fn_with_state(controller.clone(), authorize))
        .layer(middleware::map_response(lakebed_proto::reason::announce))
        .into()
}

/// The caller of a request that has passed [`protect`].
pub(crate) fn caller<T>(request: &tonic::Request<T>) -> Result<Caller, Status> {
    request
        .extensions()
        .get()
        .cloned()
        .ok_or_else(|| Status::internal("the request was not authenticated"))
}

/// The ID by which a repeat of a request is recognised, if the client has sent one.
pub(crate) fn request_id<T>(request: &tonic::Request<T>) -> Result<Option<String>, Status> {
    let Some(id) = request.metadata().get(lakebed_proto::metadata::REQUEST_ID) else {
        return Ok(None);
    };
    match id.to_str() {
        Ok(id) if (1..=255).contains(&id.len()) => Ok(Some(id.to_owned())),
        _ => Err(Status::invalid_argument(
            "a request ID must have 1 to 255 ASCII characters",
        )),
    }
}

async fn authenticate(
    State(controller): State<Arc<Controller>>,
    mut request: Request,
    next: Next,
) -> Response {
    let peer = match peer(&request) {
        Ok(peer) => peer,
        Err(status) => return status.into_http(),
    };
    let (authorization, forwarded) = (
        request.headers_mut().remove(header::AUTHORIZATION),
        request.headers_mut().remove(CALLER),
    );
    let caller = match peer
        .caller_with(authorization.as_ref().map(HeaderValue::as_bytes))
        .await
    {
        Ok(caller) => forwarded.map_or(Ok(caller.clone()), |header| original(&caller, &header)),
        refused => refused,
    };
    let host = caller.as_ref().map_or(peer.address, |caller| caller.address).ip();
    let is_registration = method(&request).starts_with("Register");
    let response = match caller {
        Ok(caller) => {
            request.extensions_mut().insert(caller);
            next.run(request).await
        }
        Err(status) => {
            // Every command begins with this call, and goes on if it fails.
            if method(&request) != "GetMember" {
                controller
                    .audit_refusal(Entry::of_stranger(peer.address, method(&request)), &status)
                    .await;
            }
            status.into_http()
        }
    };
    if is_registration
        && let Some(status) = Status::from_header_map(response.headers())
        && is_rejection(&status)
    {
        lakebed_transport::refusals::record(host, status.message());
    }
    response
}

fn is_rejection(status: &Status) -> bool {
    use tonic::Code::{
        AlreadyExists, FailedPrecondition, InvalidArgument, PermissionDenied, Unauthenticated,
    };
    matches!(
        status.code(),
        AlreadyExists | FailedPrecondition | InvalidArgument | PermissionDenied | Unauthenticated
    )
}

fn original(forwarder: &Caller, header: &HeaderValue) -> Result<Caller, Status> {
    let decoded = STANDARD
        .decode(header)
        .ok()
        .and_then(|json| serde_json::from_slice::<Caller>(&json).ok());
    let decoded = decoded.filter(|_| forwarder.principal.is_unrestricted());
    let mut caller =
        decoded.ok_or_else(|| Status::unauthenticated("only a controller may act for another caller"))?;
    Arc::make_mut(&mut caller.principal).authenticated &= forwarder.principal.authenticated;
    Ok(caller)
}

async fn authorize(State(controller): State<Arc<Controller>>, request: Request, next: Next) -> Response {
    let (Some(caller), rule) = (
        request.extensions().get::<Caller>().cloned(),
        rule(request.uri().path()),
    ) else {
        return Status::internal("the request was not authenticated").into_http();
    };
    match rule {
        Some(rule) if rule.audit == Audit::Never && caller.principal.is_unrestricted() => {
            next.run(request).await
        }
        Some(rule) => run(&controller, &caller, rule, request, next)
            .await
            .unwrap_or_else(Status::into_http),
        None => Status::unimplemented("").into_http(),
    }
}

async fn run(
    controller: &Controller,
    caller: &Caller,
    rule: Rule,
    request: Request,
    next: Next,
) -> Result<Response, Status> {
    let action = method(&request).to_owned();
    let (
        request,
        Call {
            subject,
            roles,
            details,
        },
    ) = rule.inspect(request, MAX_REQUEST_BYTES).await?;
    // A new leader may not have applied the newest names yet.
    if rule.audit == Audit::Before
        || matches!(
            subject,
            Subject::Named(..) | Subject::Endpoint(_) | Subject::Job(_)
        ) && !caller.principal.sees(None)
    {
        controller.active().await?;
    }
    let tenant = controller.tenant_of(&subject);
    let entries: Vec<Entry> = audited_actions(&action, &details)
        .into_iter()
        .map(|action| Entry::new(caller, action, &details, tenant))
        .collect();
    let rpc = Rpc::from_path(request.uri().path());
    let require = |target| match Owner::may_try(controller, &caller.principal, rpc, target) {
        true => Ok(()),
        false => caller.require(&action, roles.unwrap_or(rule.roles), target),
    };
    // A branch's token has the name from before any rename.
    let allowed =
        require(target(&subject, tenant)).or_else(|status| match controller.timeline_of(&subject) {
            Some(timeline) => require(timeline),
            None => Err(status),
        });
    if let Err(status) = allowed {
        for entry in entries {
            controller.audit_refusal(entry, &status).await;
        }
        return Err(status);
    }
    // Polling the plan is no change.
    let audit = if action == "Rebalance" && roles.is_none() {
        Audit::Never
    } else {
        rule.audit
    };
    if audit == Audit::Before {
        for entry in &entries {
            controller.audit_begin(entry).await?;
        }
    }
    let response = next.run(request).await;
    // A unary call that fails has its status in the headers.
    let made = response.headers().get(MADE).and_then(|made| made.to_str().ok());
    let status =
        Status::from_header_map(response.headers()).unwrap_or_else(|| Status::ok(made.unwrap_or_default()));
    if audit == Audit::Before || audit == Audit::After && status.code() == Code::Ok {
        for mut entry in entries {
            entry.or_tenant(controller.tenant_of(&subject));
            controller.audit_end(entry, &status).await;
        }
    }
    Ok(response)
}

/// `UpdateTenant` is logged as the released operations that it combines, which programs look for.
fn audited_actions<'a>(action: &'a str, details: &str) -> Vec<&'a str> {
    const PARTS: [(&str, &str); 4] = [
        (" window_", "SetRetention"),
        (" image_", "SetImageBounds"),
        (" protected=", "ProtectTenant"),
        (" secondaries=", "SetSecondaries"),
    ];
    // The fields follow the tenant's quoted name.
    let fields = details.rsplit('"').next().unwrap_or_default();
    let parts = PARTS
        .iter()
        .filter(|(field, _)| action == "UpdateTenant" && fields.contains(field));
    let parts: Vec<&str> = parts.map(|(_, part)| *part).collect();
    if parts.is_empty() { vec![action] } else { parts }
}

/// `tenant` is what [`Controller::tenant_of`] has found.
pub(crate) fn target(subject: &Subject, tenant: Option<TenantId>) -> Target<'_> {
    match subject {
        Subject::Named(_, branch) => Target::Named(tenant, branch),
        Subject::Endpoint(_) | Subject::Job(_) => Target::Named(tenant, ""),
        _ => subject.target(),
    }
}

impl Controller {
    fn timeline_of(&self, subject: &Subject) -> Option<Target<'static>> {
        let Subject::Named(tenant, branch) = subject else {
            return None;
        };
        let state = self.raft.applied();
        let (id, tenant) = state.find_tenant(tenant)?;
        let (timeline, _) =
            crate::base::wire::branch_by_any_name(&state, tenant, &branch.parse().ok()?).ok()?;
        Some(Target::Timeline(id, timeline))
    }

    pub(crate) fn tenant_of(&self, subject: &Subject) -> Option<TenantId> {
        match subject {
            Subject::Cluster | Subject::Visible => None,
            Subject::Shared(tenant) | Subject::Timeline(tenant, _) => Some(*tenant),
            Subject::Named(tenant, _) => self.raft.applied().find_tenant(tenant).map(|(id, _)| id),
            Subject::Endpoint(name) => Some(self.find_endpoint(&self.raft.state(), name).ok()?.tenant.0),
            Subject::Job(name) => self.raft.state().find_job(name).map(|(_, job)| job.tenant),
        }
    }
}
