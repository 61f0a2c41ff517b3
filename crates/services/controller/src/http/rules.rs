//! Who may use which route. A route that is not listed is refused.

use axum::extract::{FromRequestParts, MatchedPath, RawPathParams};
use axum::http::request::Parts;
use axum::http::{HeaderValue, header};
use lakebed_auth::{Role, Target};
use lakebed_proto::access::{ADMINS, MANAGERS, Subject, VIEWERS};
use lakebed_transport::{Caller, Peer};
use tonic::Status;

use super::operations;
use crate::access::target;
use crate::audit::Entry;
use crate::server::Controller;

/// `route` is below `/v1`.
fn roles(method: &str, route: &str) -> Option<&'static [Role]> {
    let of_branch = route.strip_prefix("/tenants/{tenant}/branches/{branch}");
    let of_tenant = route.strip_prefix("/tenants/{tenant}");
    let of_endpoint = route.strip_prefix("/endpoints/{endpoint}");
    Some(match (method, of_branch, of_tenant, of_endpoint) {
        ("GET", Some("" | "/safekeepers" | "/wal" | "/layers" | "/pages/hot"), ..)
        | ("GET", _, Some("" | "/branches" | "/encryption" | "/storage"), _)
        | ("GET", .., Some("" | "/activity")) => VIEWERS,
        ("GET" | "PATCH", Some("/settings"), ..)
        | ("GET", Some("/pages/explain"), ..)
        | ("PATCH" | "DELETE", Some(""), ..)
        | ("POST", Some("/undelete" | "/restore" | "/reset" | "/detach"), ..)
        | ("PATCH", _, Some(""), _)
        | ("POST", _, Some("/branches"), _)
        | ("PATCH" | "DELETE", .., Some(""))
        | ("POST", .., Some("/start" | "/restart" | "/suspend" | "/password")) => MANAGERS,
        ("PUT", Some("/safekeepers"), ..)
        | ("POST", Some("/safekeepers/abort"), ..)
        | ("DELETE", _, Some(""), _)
        | ("POST", _, Some("/undelete" | "/split/abort" | "/encryption/rotate"), _)
        | ("PUT", _, Some("/split" | "/shards/{shard}" | "/encryption"), _) => ADMINS,
        _ => match (method, route) {
            (
                "GET",
                "/cluster" | "/nodes" | "/nodes/{id}" | "/rebalance" | "/operations/{id}" | "/tenants"
                | "/endpoints" | "/audit" | "/operations" | "/whoami",
            ) => VIEWERS,
            ("GET", "/lake/jobs" | "/lake/jobs/{job}" | "/lake/workers") => VIEWERS,
            (
                "POST",
                "/endpoints"
                | "/lake/jobs/{job}/refresh"
                | "/lake/jobs/{job}/pause"
                | "/lake/jobs/{job}/resume",
            )
            | ("GET", "/lake/jobs/{job}/policy")
            | ("DELETE", "/lake/jobs/{job}") => MANAGERS,
            (
                "POST",
                "/tenants"
                | "/lake/jobs"
                | "/rebalance"
                | "/nodes/{id}/drain"
                | "/nodes/{id}/undrain"
                | "/nodes/{id}/decommission"
                | "/tokens"
                | "/tokens/rotate-key",
            )
            | ("GET", "/tokens")
            | ("DELETE", "/controllers/{id}" | "/tokens/{id}") => ADMINS,
            _ => return None,
        },
    })
}

fn subject(route: &str, parameters: &RawPathParams) -> Subject {
    let named = |tenant: String| Subject::Named(tenant, String::new());
    match (route, parameters.iter().next()) {
        ("/tenants" | "/endpoints" | "/lake/jobs" | "/audit" | "/operations" | "/whoami", _) => {
            Subject::Visible
        }
        ("/operations/{id}", Some((_, id))) => operations::tenant_of(id).map_or(Subject::Cluster, named),
        (_, Some(("tenant", tenant))) => named(tenant.to_owned()),
        (_, Some(("endpoint", name))) => Subject::Endpoint(name.to_owned()),
        (_, Some(("job", name))) => Subject::Job(name.to_owned()),
        _ => Subject::Cluster,
    }
}

/// The caller of a request that may go on. `origin` is the result of the check of where it comes from.
pub(super) async fn authorize(
    controller: &Controller,
    peer: &Peer,
    parts: &mut Parts,
    origin: Result<(), &str>,
) -> Result<Caller, Status> {
    let route = parts
        .extensions
        .get::<MatchedPath>()
        .map(|path| path.as_str().to_owned())
        .unwrap_or_default();
    let method = if parts.method == "HEAD" {
        "GET"
    } else {
        parts.method.as_str()
    };
    let (action, route) = (
        format!("{method} {route}"),
        route.strip_prefix("/v1").unwrap_or_default(),
    );
    // Only controllers pass without a rule, to hear that the path or method does not exist.
    let roles = roles(method, route).unwrap_or_default();
    let authorization = parts
        .headers
        .get(header::AUTHORIZATION)
        .map(HeaderValue::as_bytes);
    let caller = match peer.caller_with(authorization).await {
        Ok(caller) => caller,
        Err(status) => {
            controller
                .audit_refusal(Entry::of_stranger(peer.address, &action), &status)
                .await;
            return Err(status);
        }
    };
    let subject = RawPathParams::from_request_parts(parts, &())
        .await
        .map_or(Subject::Cluster, |parameters| subject(route, &parameters));
    let tenant = controller.tenant_of(&subject);
    let target = match target(&subject, tenant) {
        // This controller may not have applied its creation yet. The leader decides.
        Target::Named(None, _) => Target::Visible,
        known => known,
    };
    let allowed = origin
        .map_err(Status::permission_denied)
        .and_then(|()| caller.require(&action, roles, target));
    if let Err(status) = &allowed {
        let details = if route.starts_with("/tokens") {
            ""
        } else {
            parts.uri.path()
        };
        controller
            .audit_refusal(Entry::new(&caller, &action, details, tenant), status)
            .await;
    }
    allowed.map(|()| caller)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_keep_their_roles() {
        let mut lines = Vec::new();
        for (path, methods) in crate::http::openapi()["paths"].as_object().unwrap() {
            for method in methods.as_object().unwrap().keys() {
                let method = method.to_uppercase();
                let roles = roles(&method, path.strip_prefix("/v1").unwrap()).unwrap();
                lines.push(format!("{path} {method} {roles:?}"));
            }
        }
        crate::access::tests::assert_golden("routes.golden", lines);
    }
}
