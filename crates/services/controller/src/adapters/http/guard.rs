//! Which requests are accepted. With TLS, the caller needs a role. Without it, only programs on this host may change
//! anything. In both cases a web page must not be able to make a browser do so.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Duration;

use axum::body::to_bytes;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use lakebed_admin::Client;
use lakebed_transport::{Peer, on_behalf_of};
use serde_json::Value;

use super::problem::Problem;
use super::{Api, MAX_BODY_BYTES, MAX_JOB_BODY_BYTES, MAX_REQUESTS, rules};

/// A request must not hold its slot by sending its body slowly.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn admit(
    State(api): State<Api>,
    ConnectInfo(Client(peer)): ConnectInfo<Client>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (mut parts, body) = request.into_parts();
    lakebed_admin::hosts::check(&peer, &parts.headers)
        .map_err(|reason| Problem::new(StatusCode::FORBIDDEN, reason))?;
    // Postgres settings can hold passwords, and policies values.
    let path = parts.uri.path();
    let is_policy = path
        .strip_prefix("/v1/lake/jobs/")
        .is_some_and(|rest| rest.ends_with("/policy"));
    let origin = match parts.method.is_safe() && !path.ends_with("/settings") && !is_policy {
        true => Ok(()),
        false => check_source(&peer, &parts.headers),
    };
    let limit = match path {
        "/v1/lake/jobs" => MAX_JOB_BODY_BYTES,
        _ => MAX_BODY_BYTES,
    };
    let caller = rules::authorize(&api, &peer, &mut parts, origin).await?;
    let busy = |_| {
        Problem::new(
            StatusCode::TOO_MANY_REQUESTS,
            format!("{MAX_REQUESTS} requests are in progress; retry"),
        )
    };
    let _slot = api.requests.try_acquire().map_err(busy)?;
    let body = tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, limit)).await;
    let body = body.map_err(|_| {
        Problem::new(
            StatusCode::REQUEST_TIMEOUT,
            format!("the body did not arrive within {BODY_TIMEOUT:?}"),
        )
    })?;
    let body = body.map_err(|_| {
        Problem::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("the body is incomplete or exceeds {} KiB", limit >> 10),
        )
    })?;
    // The handlers report a body that is not JSON.
    if let Ok(json) = serde_json::from_slice(&body) {
        check_values(&json).map_err(|detail| Problem::new(StatusCode::UNPROCESSABLE_ENTITY, detail))?;
    }
    parts.extensions.insert(caller.clone());
    // The calls behind a route check the caller again, against the leader's state, and record it in the audit log.
    let caller = peer.has_tls().then_some(caller);
    Ok(on_behalf_of(caller, next.run(Request::from_parts(parts, body.into()))).await)
}

/// Gives a request on the gRPC port what [`admit`] checks: its connection, and the `Host` that HTTP/2 carries as `:authority`.
pub(super) async fn as_on_admin_port(mut request: Request) -> Result<Request, Problem> {
    let peer = lakebed_proto::access::peer(&request)?;
    request.extensions_mut().insert(ConnectInfo(Client(peer)));
    if let Some(host) = request.uri().authority().and_then(|it| it.as_str().parse().ok()) {
        request.headers_mut().insert(header::HOST, host);
    }
    Ok(request)
}

/// For routes that need no credential. Where TLS is required, a console without it would ask for a token and send it unencrypted.
pub(super) async fn require_tls(
    ConnectInfo(Client(peer)): ConnectInfo<Client>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    // A plain connection has a caller exactly if the controller accepts plain connections.
    if !peer.has_tls() && peer.caller().is_err() {
        return Err(Problem::new(
            StatusCode::FORBIDDEN,
            "this controller requires TLS; open the same address with https://",
        ));
    }
    Ok(next.run(request).await)
}

/// The names of the fields that are lists.
static LISTS: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let document = super::openapi();

    let (mut lists, mut pending) = (BTreeSet::new(), vec![&document["components"]["schemas"]]);
    while let Some(value) = pending.pop() {
        pending.extend(value.as_array().into_iter().flatten());
        for (name, schema) in value.as_object().into_iter().flatten() {
            if schema["type"] == "array" || schema["type"][0] == "array" {
                lists.insert(name.clone());
            }
            pending.push(schema);
        }
    }
    lists
});

/// Refuses what Serde accepts and the schema does not: an array in place of an object, and integers beyond `int64`.
fn check_values(value: &Value) -> Result<(), &'static str> {
    match value {
        Value::Object(fields) => fields.iter().try_for_each(|(name, field)| match field {
            Value::Array(items) if LISTS.contains(name) => items.iter().try_for_each(check_values),
            _ => check_values(field),
        }),
        Value::Array(_) => Err("the body has an array where none is expected"),
        Value::Number(number) if number.is_u64() && !number.is_i64() => Err("an integer is at most 2^63 - 1"),
        _ => Ok(()),
    }
}

/// Whether changes are accepted from where a request comes from.
pub(super) fn check_source(peer: &Peer, headers: &HeaderMap) -> Result<(), &'static str> {
    match peer.has_tls() {
        true => check_origin("https://", headers),
        false => check_local(peer.address.ip(), headers),
    }
}

fn check_local(peer: IpAddr, headers: &HeaderMap) -> Result<(), &'static str> {
    if !peer.to_canonical().is_loopback() {
        return Err(
            "this request is accepted only over loopback; run it on a controller's host, or forward the admin port",
        );
    }
    // A page whose name resolves to 127.0.0.1 counts as same-origin in a browser.
    let host = headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok())
        .unwrap_or_default();
    let is_local = |authority: Authority| {
        let name = authority.host().trim_matches(['[', ']']);
        name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    };
    if !host.parse().is_ok_and(is_local) {
        return Err("the Host header must be localhost or a loopback address");
    }
    check_origin("http://", headers)
}

fn check_origin(scheme: &str, headers: &HeaderMap) -> Result<(), &'static str> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    let host = text(header::HOST.as_str()).unwrap_or_default();
    let other_origin =
        text(header::ORIGIN.as_str()).is_some_and(|origin| origin.strip_prefix(scheme) != Some(host));
    if other_origin || text("sec-fetch-site").is_some_and(|site| !matches!(site, "same-origin" | "none")) {
        return Err("cross-origin requests are refused");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stray_arrays_and_huge_integers_are_refused() {
        let is_ok = |json: &str| check_values(&serde_json::from_str(json).unwrap()).is_ok();
        assert!(is_ok(
            r#"{"nodes": [1, 2], "retention": {"seconds": 9223372036854775807}}"#
        ));
        assert!(!is_ok(r#"{"retention": {"seconds": 9223372036854775808}}"#));
        assert!(!is_ok(r#"{"retention": [null, null]}"#));
        assert!(!is_ok("[]"));
        assert!(is_ok(r#"{"unset": ["a"], "options": {"allowed_networks": []}}"#));
    }

    #[test]
    fn only_local_programs_and_the_same_origin_pass() {
        let rows = [
            ("127.0.0.1", "127.0.0.1:7100", None, true),
            ("::ffff:127.0.0.1", "LOCALHOST", None, true),
            ("::1", "[::1]:7100", Some(("origin", "http://[::1]:7100")), true),
            ("192.0.2.1", "127.0.0.1:7100", None, false),
            (
                "127.0.0.1",
                "rebound.example:7100",
                Some(("origin", "http://rebound.example:7100")),
                false,
            ),
            ("127.0.0.1", "127.0.0.1.example", None, false),
            ("127.0.0.1", "", None, false),
            (
                "127.0.0.1",
                "localhost:7100",
                Some(("origin", "http://localhost:3000")),
                false,
            ),
            ("127.0.0.1", "localhost:7100", Some(("origin", "null")), false),
            (
                "127.0.0.1",
                "localhost:7100",
                Some(("sec-fetch-site", "same-site")),
                false,
            ),
        ];
        for (peer, host, more, expected) in rows {
            let headers = [("host", host)]
                .into_iter()
                .chain(more)
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            assert_eq!(
                check_local(peer.parse().unwrap(), &headers.collect()).is_ok(),
                expected,
                "{peer} {host} {more:?}"
            );
        }
    }
}
