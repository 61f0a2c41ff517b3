//! A compute's configuration.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::PathBuf;

use anyhow::Context;
use lakebed_page_client::history_lease::LeaseHolder;
pub use lakebed_pghost::directory::check_compute_directory;
use lakebed_pghost::own_user::{self, CLIENT_SOCKETS};
pub use lakebed_proposer::config::{ProposerConfig, WireWal};
use serde::{Deserialize, Serialize};

/// Everything that a compute is told at its start, except the branch.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ComputeConfig {
    /// Working directory for the data directory, sockets and Postgres log. The data is rebuilt at each start.
    pub dir: PathBuf,
    /// Encrypt the data directory and tablespaces under a random key that only the kernel keeps. Needs fscrypt.
    #[serde(default)]
    pub encrypt_scratch: bool,
    /// Leave the data directory and tablespaces in place when the compute stops, instead of deleting them.
    #[serde(default)]
    pub keep_scratch: bool,
    /// Directory of the Postgres binaries. The major version must match the branch.
    #[serde(default = "default_pg_bin")]
    pub pg_bin: PathBuf,
    /// Path of `liblakebed_compute_shim.so`, the library preloaded into Postgres.
    pub shim: PathBuf,
    /// Addresses for Postgres to listen on (`listen_addresses`).
    #[serde(default = "default_pg_listen")]
    pub pg_listen: String,
    /// Postgres port.
    pub pg_port: u16,
    /// IP address and port of the admin HTTP service.
    pub admin_listen: SocketAddr,
    /// Operating system user for Postgres when lakebed runs as root.
    #[serde(default = "default_run_as")]
    pub run_as: String,
    /// Stop Postgres after this long without a safekeeper quorum.
    #[serde(default = "default_lease_ms")]
    pub lease_ms: u64,
    /// Interval between heartbeats to safekeepers. An idle compute may pause for up to 1.25 s.
    #[serde(default = "default_heartbeat_ms")]
    pub heartbeat_ms: u64,
    /// Exit if another compute is running on the branch, instead of fencing it.
    #[serde(default)]
    pub if_unused: bool,
    /// Run a read replica that follows the branch.
    #[serde(default)]
    pub replica: bool,
    /// Run a read replica that stays at this LSN, rounded down to the end of a WAL record.
    #[serde(default)]
    pub at_lsn: Option<String>,
    /// Run a read replica that stays at this time, such as `"2026-11-21 10:30:00+01"`.
    #[serde(default)]
    pub at_time: Option<String>,
    /// WAL buffered in memory for lagging safekeepers. Writes block when the quorum lags this far. On a replica, the
    /// limit on WAL that is fetched ahead of replay.
    #[serde(default = "default_local_wal_bytes")]
    pub local_wal_bytes: usize,
    /// Limit on WAL not yet ingested by pageservers. Writes are throttled from half the limit; 0 or `"none"`
    /// disables throttling.
    #[serde(default = "default_pageserver_lag_bytes")]
    pub pageserver_lag_bytes: u64,
    /// WAL compression: `auto` (on slow links), `compact` (always) or `plain` (never).
    #[serde(default)]
    pub wire_wal: WireWal,
    /// Under load, delay WAL by a few milliseconds for a safekeeper that the quorum does not need.
    #[serde(default = "default_spare_safekeeper")]
    pub spare_safekeeper: bool,
    /// Limit on pages cached on local disk. The oldest are evicted. If unset or `"auto"`, it is half of the space
    /// that the cache could take. `"none"` is no limit.
    #[serde(default)]
    pub local_cache_bytes: Option<NonZeroU64>,
    /// libpq connection string, for any role, with which the compute queries its own Postgres, for example
    /// before evicting pages. If unset, it connects as `postgres` through the socket in `dir`.
    #[serde(default)]
    pub local_cache_connection: Option<String>,
    /// After a start, fetch the pages that the branch's previous computes used, and save that list for the next one.
    #[serde(default = "default_prewarm")]
    pub prewarm: bool,
    /// Longest interval between saves of that list, which is also saved at a clean stop.
    #[serde(default = "default_prewarm_save_s")]
    pub prewarm_save_s: NonZeroU64,
    /// Postgres settings, such as `["shared_buffers=1GB"]`. Settings that would endanger data are refused.
    #[serde(default)]
    pub settings: Vec<String>,
}

fn default_pg_bin() -> PathBuf {
    PathBuf::from("/usr/lib/postgresql/15/bin")
}

fn default_pg_listen() -> String {
    "127.0.0.1".to_owned()
}

fn default_run_as() -> String {
    "postgres".to_owned()
}

pub(crate) fn default_lease_ms() -> u64 {
    10_000
}

fn default_heartbeat_ms() -> u64 {
    250
}

fn default_spare_safekeeper() -> bool {
    true
}

fn default_prewarm() -> bool {
    true
}

fn default_prewarm_save_s() -> NonZeroU64 {
    const { NonZeroU64::new(600).unwrap() }
}

fn default_local_wal_bytes() -> usize {
    256 << 20
}

/// A pageserver takes it in within some ten seconds.
pub fn default_pageserver_lag_bytes() -> u64 {
    1 << 30
}

impl LeaseHolder for ComputeConfig {
    fn pg_port(&self) -> u16 {
        self.pg_port
    }
}

/// The epoch of the logical feed that has started this process, if any.
pub(crate) fn feed_epoch() -> anyhow::Result<Option<u64>> {
    let name = lakebed_control_client::endpoint::FEED_EPOCH_VARIABLE;
    let epoch = std::env::var(name).ok().map(|text| text.parse()).transpose();
    epoch.map_err(|_| anyhow::anyhow!("{name} is malformed; unset it"))
}

impl ComputeConfig {
    /// Applies [`check_compute_directory`] to `dir`.
    ///
    /// # Errors
    /// Postgres cannot run there.
    pub fn check_directory(&self) -> anyhow::Result<()> {
        check_compute_directory(self.client_sockets().as_ref().unwrap_or(&self.dir), self.pg_port)
    }

    /// Parses `NAME=VALUE` settings.
    ///
    /// # Errors
    /// One is malformed, or Lakebed manages it.
    pub fn parse_settings(settings: &[String]) -> anyhow::Result<std::collections::BTreeMap<String, String>> {
        crate::configuration::settings::options(settings)
    }

    /// The directory of the socket that replaces the TCP port, if the compute has a user ID of its own.
    pub(crate) fn client_sockets(&self) -> Option<PathBuf> {
        own_user::is_assigned().then(|| self.dir.join(CLIENT_SOCKETS))
    }

    /// Whether pages are ever evicted from local files.
    pub(crate) fn has_cache_limit(&self) -> bool {
        self.local_cache_bytes
            .is_none_or(|bytes| bytes.get() < lakebed_input::UNLIMITED_BYTES)
    }

    /// What its proposer is told.
    pub fn proposer(&self) -> ProposerConfig {
        ProposerConfig {
            lease_ms: self.lease_ms,
            heartbeat_ms: self.heartbeat_ms,
            wire_wal: self.wire_wal,
            spare_safekeeper: self.spare_safekeeper,
        }
    }

    /// The data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// The sidecar's socket, where the shim asks.
    pub fn shim_socket(&self) -> PathBuf {
        self.dir.join("shim.sock")
    }

    /// The copy of the library that is preloaded.
    pub fn shim_copy(&self) -> PathBuf {
        self.dir.join("shim.so")
    }

    /// How the sidecar reaches Postgres itself.
    ///
    /// # Errors
    /// `local_cache_connection` is no connection string.
    pub fn own_connection(&self) -> anyhow::Result<tokio_postgres::Config> {
        let mut connection = match &self.local_cache_connection {
            Some(told) => told.parse().context("`local_cache_connection`")?,
            None => {
                let mut connection = tokio_postgres::Config::new();
                connection.host_path(&self.dir).port(self.pg_port);
                let role = std::env::var(lakebed_pghost::ADMIN_ROLE_VARIABLE).unwrap_or_default();
                connection.user(if role.is_empty() { "postgres" } else { &role });
                connection.dbname("postgres");
                connection
            }
        };
        connection
            .application_name("lakebed")
            .options("-c synchronous_commit=on -c default_transaction_read_only=off");
        Ok(connection)
    }

    /// The log of Postgres.
    pub fn log_path(&self) -> PathBuf {
        self.dir.join(lakebed_pghost::server_log::STANDARD_ERROR)
    }
}
