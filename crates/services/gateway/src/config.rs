//! A gateway's configuration.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use ipnet::IpNet;
use lakebed_pgwire::route::Route;
use serde::{Deserialize, Serialize};

/// The table `[gateway]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GatewayConfig {
    /// IP address and port for Postgres clients; port 0 picks a free port.
    pub listen: SocketAddr,
    /// IP address and port of the admin HTTP service.
    pub admin_listen: SocketAddr,
    /// Address (`host:port`) in connection strings, such as that of a load balancer. If unset, `advertise` or
    /// `listen` is used.
    pub public_address: Option<String>,
    /// Domain under which the TLS server name `ENDPOINT.DOMAIN` selects an endpoint.
    pub domain: Option<String>,
    /// PEM file with the certificate and its chain. It is reloaded when it changes.
    pub tls_certificate: Option<PathBuf>,
    /// PEM file with the private key. It is reloaded when it changes.
    pub tls_key: Option<PathBuf>,
    /// Whether clients must use TLS. If unset, all but loopback clients must, provided that there is a
    /// certificate.
    pub require_tls: Option<bool>,
    /// Let a compute on this host decide alone about loopback clients, which it usually admits without a
    /// password. Never set this behind a proxy on the same host.
    pub trust_loopback: bool,
    /// Endpoint for clients that name none.
    pub default_endpoint: Option<String>,
    /// Connect directly to computes on this host, instead of through their agent.
    pub direct: bool,
    /// Threads that serve connections. If unset, one for every two processors.
    pub threads: Option<usize>,
    /// Limit on client sessions, including parked ones.
    pub max_connections: u32,
    /// Limit on connections that have not finished logging in.
    pub max_starting: u32,
    /// Limit on the size of a startup packet.
    pub max_startup_bytes: u32,
    /// Time that a client has for TLS and its startup packet, and for each authentication message.
    pub startup_timeout_ms: u64,
    /// Time that a connection waits for its endpoint to wake or to move to another agent.
    pub wake_timeout_ms: u64,
    /// Limit on wakes per second. Further ones wait.
    pub wakes_per_second: u32,
    /// Limit on simultaneous wakes. Further ones wait.
    pub max_waking: u32,
    /// Limit, for each endpoint, on wakes by clients that cannot be authenticated first. A successful login
    /// resets the count.
    pub unverified_wakes_per_minute: u32,
    /// Limit, for each client address, on cancel requests.
    pub cancels_per_second: u32,
    /// Limit, for each client address, on unknown endpoint names, and on failed logins as one role of an endpoint.
    /// All roles together get ten times as many.
    pub auth_failures_per_minute: u32,
}

impl Default for GatewayConfig {
    fn default() -> GatewayConfig {
        GatewayConfig {
            listen: SocketAddr::from(([127, 0, 0, 1], 6432)),
            admin_listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            public_address: None,
            domain: None,
            tls_certificate: None,
            tls_key: None,
            require_tls: None,
            trust_loopback: false,
            default_endpoint: None,
            direct: true,
            threads: None,
            max_connections: 20_000,
            max_starting: 4096,
            max_startup_bytes: 10_240,
            startup_timeout_ms: 10_000,
            wake_timeout_ms: 30_000,
            wakes_per_second: 100,
            max_waking: 256,
            unverified_wakes_per_minute: 6,
            cancels_per_second: 100,
            auth_failures_per_minute: 60,
        }
    }
}

impl GatewayConfig {
    pub(crate) fn validate(&self) -> anyhow::Result<()> {
        ensure!(
            self.tls_certificate.is_some() == self.tls_key.is_some(),
            "`tls_certificate` and `tls_key` must be set together"
        );
        ensure!(
            self.tls_certificate.is_some() || self.require_tls != Some(true),
            "`require_tls` needs `tls_certificate` and `tls_key`"
        );
        if let Some(domain) = &self.domain {
            ensure!(
                domain
                    .split('.')
                    .all(|label| Route::parse(label.as_bytes()).is_ok()),
                "`domain` must be a DNS name such as \"db.example.com\", not `{domain}`"
            );
            ensure!(
                self.tls_certificate.is_some(),
                "`domain` needs `tls_certificate` and `tls_key`, because clients send the host name only with TLS"
            );
        }
        if let Some(name) = &self.default_endpoint {
            Route::parse(name.as_bytes()).context("`default_endpoint`")?;
        }
        const DAY_MS: u64 = 86_400_000;
        for (key, value, most) in [
            ("threads", self.threads.unwrap_or(1) as u64, 1024),
            ("max_connections", self.max_connections.into(), 1_000_000),
            ("max_starting", self.max_starting.into(), 1_000_000),
            ("max_startup_bytes", self.max_startup_bytes.into(), 1 << 20),
            ("startup_timeout_ms", self.startup_timeout_ms, DAY_MS),
            ("wake_timeout_ms", self.wake_timeout_ms, DAY_MS),
            ("wakes_per_second", self.wakes_per_second.into(), 1_000_000),
            ("max_waking", self.max_waking.into(), 1_000_000),
            (
                "unverified_wakes_per_minute",
                self.unverified_wakes_per_minute.into(),
                1_000_000,
            ),
            ("cancels_per_second", self.cancels_per_second.into(), 1_000_000),
            (
                "auth_failures_per_minute",
                self.auth_failures_per_minute.into(),
                1_000_000,
            ),
        ] {
            ensure!(
                (1..=most).contains(&value),
                "`{key}` must be from 1 to {most}, not {value}"
            );
        }
        Ok(())
    }

    pub(crate) fn startup_timeout(&self) -> Duration {
        Duration::from_millis(self.startup_timeout_ms)
    }

    pub(crate) fn wake_timeout(&self) -> Duration {
        Duration::from_millis(self.wake_timeout_ms)
    }

    pub(crate) fn requires_tls(&self, is_loopback: bool) -> bool {
        self.require_tls
            .unwrap_or(self.tls_certificate.is_some() && !is_loopback)
    }
}

/// Further keys of the table `[gateway]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct GatewayOptions {
    /// Addresses or networks of load balancers, which must send a PROXY protocol header of version 1 or 2. A header from
    /// any other address is refused.
    pub trusted_proxies: Vec<String>,
    /// Time for which this process keeps its sessions after a reload; 0 for no limit. It then closes each between two
    /// transactions.
    pub drain_timeout_s: u32,
}

impl Default for GatewayOptions {
    fn default() -> GatewayOptions {
        GatewayOptions {
            trusted_proxies: Vec::new(),
            drain_timeout_s: 3600,
        }
    }
}

impl GatewayOptions {
    /// Checks the values.
    ///
    /// # Errors
    /// One is invalid.
    pub fn validate(&self) -> anyhow::Result<()> {
        for proxy in &self.trusted_proxies {
            ensure!(
                proxy.parse::<IpNet>().is_ok() || proxy.parse::<IpAddr>().is_ok(),
                "`trusted_proxies` must list IP addresses or networks such as \"10.0.1.0/24\", not `{proxy}`"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn config(table: serde_json::Value) -> GatewayConfig {
        serde_json::from_value(table).unwrap()
    }

    #[test]
    fn invalid_values_are_named() {
        GatewayConfig::default().validate().unwrap();
        for (table, expected) in [
            (json!({"tls_key": "k"}), "must be set together"),
            (json!({"require_tls": true}), "`require_tls` needs"),
            (json!({"domain": "*.db.test"}), "must be a DNS name"),
            (json!({"domain": "db.test"}), "`domain` needs"),
            (json!({"default_endpoint": "a b"}), "invalid endpoint name"),
            (
                json!({"wakes_per_second": 0}),
                "`wakes_per_second` must be from 1",
            ),
        ] {
            let error = format!("{:#}", config(table).validate().unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_certificate_makes_tls_mandatory_for_remote_clients() {
        let with_certificate = config(json!({"tls_certificate": "c", "tls_key": "k"}));
        assert!(with_certificate.requires_tls(false) && !with_certificate.requires_tls(true));
        assert!(!GatewayConfig::default().requires_tls(false));
    }
}
