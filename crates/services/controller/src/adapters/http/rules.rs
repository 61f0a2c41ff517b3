//! Who may use which route. Each route names the operation whose roles it uses; any other request is refused.

use std::collections::BTreeMap;

use axum::extract::{FromRequestParts, MatchedPath, RawPathParams};
use axum::http::request::Parts;
use axum::http::{HeaderValue, header};
use lakebed_auth::{Role, Target};
use lakebed_proto::access::{MANAGERS, Rpc, Subject, VIEWERS};
use lakebed_transport::{Caller, Peer};
use tonic::Status;
use utoipa_axum::router::UtoipaMethodRouter;

use super::{Api, operations};
use crate::adapters::access::target;
use crate::base::audit::Entry;
use crate::handlers::owners::Owner;

/// Defines a module's `routes()` from pairs of a handler and an [`Rpc`].
macro_rules! routes {
    ($($handler:ident: $rpc:ident,)*) => {
        pub(super) fn routes() -> Vec<super::rules::Route> {
            vec![$(super::rules::Route {
                handler: utoipa_axum::routes!($handler),
                rpc: lakebed_proto::access::Rpc::$rpc,
            }),*]
        }
    };
}
pub(super) use routes;

pub(super) struct Route {
    pub handler: UtoipaMethodRouter<Api>,
    pub rpc: Rpc,
}

/// The roles and the operation of each `METHOD PATH`.
#[derive(Default)]
pub(super) struct Rules(BTreeMap<String, (Vec<Role>, Rpc)>);

impl Rules {
    pub fn add(&mut self, route: &Route) {
        for (path, item) in &route.handler.1.paths {
            // Nodes and computes do not use this API, and viewers only read.
            let methods = [
                ("GET", &item.get, VIEWERS),
                ("POST", &item.post, MANAGERS),
                ("PUT", &item.put, MANAGERS),
                ("PATCH", &item.patch, MANAGERS),
                ("DELETE", &item.delete, MANAGERS),
            ];
            for (method, operation, eligible) in methods {
                if operation.is_some() {
                    let mut roles = route.rpc.rule().roles.to_vec();
                    roles.retain(|role| eligible.contains(role));
                    self.0.insert(format!("{method} {path}"), (roles, route.rpc));
                }
            }
        }
    }
}

fn subject(route: &str, parameters: &RawPathParams) -> Subject {
    let named = |tenant: String| Subject::Named(tenant, String::new());
    match (route, parameters.iter().next()) {
        (
            "/tenants" | "/endpoints" | "/followers" | "/lake/jobs" | "/audit" | "/operations" | "/usage"
            | "/whoami",
            _,
        ) => Subject::Visible,
        ("/operations/{id}" | "/operations/{id}/cancel", Some((_, id))) => operations::subject_of(id),
        (_, Some(("tenant", tenant))) => named(tenant.to_owned()),
        (_, Some(("endpoint", name))) => Subject::Endpoint(name.to_owned()),
        (_, Some(("job", name))) => Subject::Job(name.to_owned()),
        _ => Subject::Cluster,
    }
}

/// The caller of a request that may go on. `origin` is the result of the check of where it comes from.
pub(super) async fn authorize(
    Api {
        controller, rules, ..
    }: &Api,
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
    let (roles, rpc) = rules
        .0
        .get(&action)
        .map(|(roles, rpc)| (&roles[..], *rpc))
        .unzip();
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
    let allowed = origin.map_err(Status::permission_denied).and_then(|()| {
        match Owner::may_try(controller, &caller.principal, rpc, target) {
            true => Ok(()),
            false => caller.require(&action, roles.unwrap_or_default(), target),
        }
    });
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
    #[test]
    fn routes_keep_their_roles() {
        let (rules, mut lines) = (crate::adapters::http::api().1, Vec::new());
        for (path, methods) in crate::adapters::http::openapi()["paths"].as_object().unwrap() {
            for method in methods.as_object().unwrap().keys() {
                let method = method.to_uppercase();
                let (roles, _) = &rules.0[&format!("{method} {path}")];
                lines.push(format!("{path} {method} {roles:?}"));
            }
        }
        crate::adapters::access::tests::assert_golden("routes.golden", lines);
    }
}
