//! The names under which this process answers without TLS. A web page could otherwise point its own name at the port and read it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{LazyLock, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, header};
use lakebed_transport::Peer;

/// Further names, separated by commas.
const VARIABLE: &str = "LAKEBED_ADMIN_HOSTS";
/// Nobody can register a name under these.
const PRIVATE_DOMAINS: [&str; 5] = [".localhost", ".internal", ".home.arpa", ".svc", ".cluster.local"];
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const MAX_LOGGED_BYTES: usize = 260;

static NAMES: LazyLock<RwLock<BTreeSet<String>>> = LazyLock::new(|| {
    let [hostname, hosts, resolver] = ["/proc/sys/kernel/hostname", "/etc/hosts", "/etc/resolv.conf"]
        .map(|path| std::fs::read_to_string(path).unwrap_or_default());
    let mut names = own_names(hostname.trim(), &hosts, &resolver);
    let listed = std::env::var(VARIABLE).unwrap_or_default();
    names.extend(listed.split(',').filter_map(name_of));
    RwLock::new(names)
});

/// The host name, its aliases in `hosts`, and its forms in the resolver's search domains.
/// DNS is not asked about a request's name, because the owner of that name decides the answer.
fn own_names(hostname: &str, hosts: &str, resolver: &str) -> BTreeSet<String> {
    fn words(line: &str) -> std::str::SplitWhitespace<'_> {
        line.split(['#', ';'])
            .next()
            .unwrap_or_default()
            .split_whitespace()
    }
    let mut names: BTreeSet<String> = name_of(hostname).into_iter().collect();
    for aliases in hosts.lines().map(|line| words(line).skip(1)) {
        if aliases.clone().any(|alias| alias.eq_ignore_ascii_case(hostname)) {
            names.extend(aliases.filter_map(name_of));
        }
    }
    for mut line in resolver.lines().map(words) {
        if !hostname.is_empty() && matches!(line.next(), Some("search" | "domain")) {
            names.extend(line.filter_map(|domain| name_of(&format!("{hostname}.{domain}"))));
        }
    }
    names
}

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

fn log_refusal(peer: &Peer, host: &HeaderValue) {
    static LAST: Mutex<Option<Instant>> = Mutex::new(None);
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    if last.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
        *last = Some(Instant::now());
        drop(last);
        let host = String::from_utf8_lossy(&host.as_bytes()[..host.len().min(MAX_LOGGED_BYTES)]);
        tracing::warn!(
            "refused a request from {} for the host {host:?}; if that name is this node's, add it to {VARIABLE} (logged at most once a minute)",
            peer.address
        );
    }
}

/// Checks the `Host` of a request. A browser always sends one.
///
/// # Errors
/// The reason for a refusal.
pub fn check(peer: &Peer, headers: &HeaderMap) -> Result<(), String> {
    match headers.get(header::HOST) {
        Some(host) if !peer.has_tls() && !host.to_str().ok().and_then(name_of).is_some_and(is_known) => {
            log_refusal(peer, host);
            Err(format!(
                "the Host header does not name this node; use its address, or add the name to {VARIABLE} in its environment"
            ))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_machines_configuration_qualifies_its_name() {
        let hosts = "10.0.0.1\tDB1.corp.example db1 # db1.old.example\n0.0.0.0 db1.other.example\n";
        let resolver = "nameserver 10.0.0.2\n;search old.example\nsearch lan.example. .\n";
        assert_eq!(
            Vec::from_iter(super::own_names("db1", hosts, resolver)),
            ["db1", "db1.corp.example", "db1.lan.example"]
        );
        assert!(super::own_names("", hosts, resolver).is_empty());
    }
}
