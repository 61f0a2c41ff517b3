//! The names under which this process answers without TLS. A web page could otherwise point its own name at the port and read it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{LazyLock, PoisonError, RwLock};

use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};
use lakebed_transport::Peer;

/// Further names, separated by commas.
const VARIABLE: &str = "LAKEBED_ADMIN_HOSTS";
/// Nobody can register a name under these.
const PRIVATE_DOMAINS: [&str; 5] = [".localhost", ".internal", ".home.arpa", ".svc", ".cluster.local"];

static NAMES: LazyLock<RwLock<BTreeSet<String>>> = LazyLock::new(|| {
    let own = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let listed = std::env::var(VARIABLE).unwrap_or_default();
    RwLock::new(
        listed
            .split(',')
            .chain([own.as_str()])
            .filter_map(name_of)
            .collect(),
    )
});

fn name_of(address: &str) -> Option<String> {
    let authority: Authority = address.trim().parse().ok()?;
    Some(
        authority
            .host()
            .trim_matches(['[', ']', '.'])
            .to_ascii_lowercase(),
    )
}

/// Adds the host of an address from the configuration.
pub fn accept(address: &str) {
    NAMES
        .write()
        .unwrap_or_else(PoisonError::into_inner)
        .extend(name_of(address));
}

fn is_known(name: String) -> bool {
    name.parse::<IpAddr>().is_ok()
        || !name.contains('.')
        || PRIVATE_DOMAINS.iter().any(|domain| name.ends_with(domain))
        || NAMES
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .contains(&name)
}

/// Checks the `Host` of a request. A browser always sends one.
///
/// # Errors
/// The reason for a refusal.
pub fn check(peer: &Peer, headers: &HeaderMap) -> Result<(), String> {
    match headers.get(header::HOST) {
        Some(host) if !peer.has_tls() && !host.to_str().ok().and_then(name_of).is_some_and(is_known) => {
            Err(format!(
                "the Host header does not name this node; use its address, or add the name to {VARIABLE} in its environment"
            ))
        }
        _ => Ok(()),
    }
}
