//! What an operator tells a controller, in TOML.

pub(crate) mod oidc;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use lakebed_placement::apply::MAX_SAFEKEEPERS;
use lakebed_placement::cluster::MAX_CONTROLLERS;
use lakebed_placement::liveness::Timeouts;
use lakebed_types::ShardCount;
use serde::{Deserialize, Serialize};

use oidc::OidcConfig;

/// Configuration of a controller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ControllerConfig {
    /// Nonzero ID of this controller. It cannot change for a data directory.
    pub node_id: u64,
    /// Directory of the Raft log and snapshot.
    pub data_dir: PathBuf,
    /// IP address and port of the gRPC service; port 0 picks a free port.
    pub listen: SocketAddr,
    /// IP address and port of the admin HTTP service. If unset, a free loopback port is used.
    #[serde(default)]
    pub admin_listen: Option<SocketAddr>,
    /// Default number of shards for a new tenant, 1 to 128.
    #[serde(default = "default_shards")]
    pub default_shards: u8,
    /// Default number of safekeepers for a new tenant, 1 to 9.
    #[serde(default = "default_safekeepers")]
    pub default_safekeepers: u8,
    /// Raft tick interval, up to 10 seconds. The election timeout is ten ticks.
    #[serde(default = "default_raft_tick_ms")]
    pub raft_tick_ms: u64,
    /// Number of applied log entries between snapshots, up to 1000000. A state above 256 KiB also waits until its log has an eighth of its size.
    #[serde(default = "default_snapshot_every_entries")]
    pub snapshot_every_entries: u64,
    /// Time that a request waits for its result, such as a new branch becoming active; up to one hour.
    #[serde(default = "default_wait_ms")]
    pub wait_ms: u64,
    /// Addresses (`host:port`) of all controllers, including this one. With an empty `data_dir`, the controller joins
    /// their group, or forms one when all of them are running and empty. If unset, it runs alone.
    #[serde(default)]
    pub peers: Vec<String>,
    /// Object store in which the controllers' state is backed up. If unset, the pageservers' store is used.
    #[serde(default)]
    pub store: Option<String>,
    /// Fail over from dead nodes, spread data over zones, and balance load, without an operator.
    #[serde(default = "default_auto_repair")]
    pub auto_repair: bool,
    /// Time without a heartbeat after which a node is down and a pageserver's shards move; at least two seconds.
    #[serde(default = "default_node_timeout_ms")]
    pub node_timeout_ms: u64,
    /// Time without a heartbeat after which a safekeeper is replaced; not less than `node_timeout_ms`.
    #[serde(default = "default_safekeeper_timeout_s")]
    pub safekeeper_timeout_s: u64,
    /// Time that a node must be up before data is spread to it; each recent outage adds as much again. Up to one day.
    /// Load is measured four times in this period, and at least once a minute.
    #[serde(default = "default_settle_s")]
    pub settle_s: u64,
    /// Time for which a deleted tenant or branch can be restored, up to one year; 0 deletes at once.
    #[serde(default = "default_delete_grace_s")]
    pub delete_grace_s: u64,
    /// Postgres binaries with which the HTTP API creates tenants. If unset, the installed ones are used.
    #[serde(default)]
    pub pg_bin: Option<PathBuf>,
    /// User that runs `initdb` for the HTTP API when the controller runs as root.
    #[serde(default = "default_run_as")]
    pub run_as: String,
    /// Table that makes the controller accept the tokens of an OpenID Connect provider.
    #[serde(default)]
    pub oidc: Option<OidcConfig>,
}

/// How the other controllers know this one.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    /// `host:port` at which they reach it. If unset, its entry in `peers`, or else `listen`.
    pub advertise: Option<String>,
    /// Its failure domain; empty for none.
    pub zone: String,
}

fn default_auto_repair() -> bool {
    true
}

fn default_node_timeout_ms() -> u64 {
    5_000
}

fn default_safekeeper_timeout_s() -> u64 {
    600
}

fn default_settle_s() -> u64 {
    60
}

fn default_delete_grace_s() -> u64 {
    7 * 86_400
}

fn default_run_as() -> String {
    "postgres".to_owned()
}

fn default_shards() -> u8 {
    4
}

fn default_safekeepers() -> u8 {
    3
}

fn default_raft_tick_ms() -> u64 {
    100
}

fn default_snapshot_every_entries() -> u64 {
    10_000
}

fn default_wait_ms() -> u64 {
    60_000
}

/// A value of the configuration that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid controller configuration: `{key}` is {given}; it must be {expected}")]
pub struct InvalidConfig {
    key: &'static str,
    given: u64,
    expected: &'static str,
}

impl ControllerConfig {
    /// A configuration with every default.
    pub fn new(node_id: u64, data_dir: PathBuf, listen: SocketAddr) -> ControllerConfig {
        ControllerConfig {
            node_id,
            data_dir,
            listen,
            admin_listen: None,
            default_shards: default_shards(),
            default_safekeepers: default_safekeepers(),
            raft_tick_ms: default_raft_tick_ms(),
            snapshot_every_entries: default_snapshot_every_entries(),
            wait_ms: default_wait_ms(),
            peers: Vec::new(),
            store: None,
            auto_repair: default_auto_repair(),
            node_timeout_ms: default_node_timeout_ms(),
            safekeeper_timeout_s: default_safekeeper_timeout_s(),
            settle_s: default_settle_s(),
            delete_grace_s: default_delete_grace_s(),
            pg_bin: None,
            run_as: default_run_as(),
            oidc: None,
        }
    }

    pub(crate) fn timeouts(&self) -> Timeouts {
        Timeouts {
            down: Duration::from_millis(self.node_timeout_ms),
            gone: Duration::from_secs(self.safekeeper_timeout_s),
            steady: Duration::from_secs(self.settle_s),
        }
    }

    /// Refuses values outside their range.
    pub fn validate(&self) -> Result<(), InvalidConfig> {
        let rows = [
            ("node_id", self.node_id, self.node_id != 0, "above 0"),
            (
                "default_shards",
                u64::from(self.default_shards),
                ShardCount::new(self.default_shards).is_some(),
                "between 1 and 128",
            ),
            (
                "default_safekeepers",
                u64::from(self.default_safekeepers),
                (1..=MAX_SAFEKEEPERS).contains(&usize::from(self.default_safekeepers)),
                "between 1 and 9",
            ),
            (
                "raft_tick_ms",
                self.raft_tick_ms,
                (1..=10_000).contains(&self.raft_tick_ms),
                "between 1 and 10000",
            ),
            (
                "snapshot_every_entries",
                self.snapshot_every_entries,
                (1..=1_000_000).contains(&self.snapshot_every_entries),
                "between 1 and 1000000",
            ),
            (
                "wait_ms",
                self.wait_ms,
                (1..=3_600_000).contains(&self.wait_ms),
                "between 1 and 3600000",
            ),
            (
                "node_timeout_ms",
                self.node_timeout_ms,
                (2_000..=3_600_000).contains(&self.node_timeout_ms),
                "between 2000 and 3600000",
            ),
            (
                "safekeeper_timeout_s",
                self.safekeeper_timeout_s,
                self.safekeeper_timeout_s.saturating_mul(1000) >= self.node_timeout_ms,
                "at least as long as `node_timeout_ms`",
            ),
            (
                "settle_s",
                self.settle_s,
                self.settle_s <= 86_400,
                "at most 86400",
            ),
            (
                "delete_grace_s",
                self.delete_grace_s,
                self.delete_grace_s <= 366 * 86_400,
                "at most one year",
            ),
            (
                "peers",
                self.peers.len() as u64,
                self.peers.len() <= MAX_CONTROLLERS,
                "at most 7 addresses",
            ),
        ];
        match rows.into_iter().find(|(_, _, valid, _)| !valid) {
            Some((key, given, _, expected)) => Err(InvalidConfig { key, given, expected }),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn toml_is_read_and_an_unknown_key_or_a_bad_value_is_named() {
        let text = "data_dir = '/var/lib/lakebed'\nlisten = '127.0.0.1:7000'\nnode_id = 1\n";
        let config: ControllerConfig = toml::from_str(text).unwrap();
        assert_eq!((config.default_shards, config.default_safekeepers), (4, 3));
        config.validate().unwrap();
        let error = toml::from_str::<ControllerConfig>(&format!("{text}lissten = 1\n")).unwrap_err();
        assert!(error.to_string().contains("lissten"), "{error}");
        let bad: ControllerConfig = toml::from_str(&format!("{text}default_shards = 129\n")).unwrap();
        let error = bad.validate().unwrap_err().to_string();
        assert!(error.contains("`default_shards` is 129"), "{error}");
    }
}
