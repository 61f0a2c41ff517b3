//! The configuration of `lakebed agent`.

use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroU64};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The table `[agent]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentConfig {
    /// Name of this agent, unique in the cluster. If unset, the host name is used.
    #[serde(default)]
    pub name: Option<String>,
    /// Directory for the files and logs of computes. Nothing in it needs to survive.
    pub data_dir: PathBuf,
    /// IP address and port for controllers and gateways. Keep it private: it gives access to the computes as a local client.
    pub listen: SocketAddr,
    /// IP address and port of the admin HTTP service. If unset, a free loopback port is used.
    #[serde(default)]
    pub admin_listen: Option<SocketAddr>,
    /// The most computes that run at a time.
    #[serde(default = "default_max_computes")]
    pub max_computes: NonZeroU32,
    /// Directory of the Postgres binaries. If unset, each compute uses the installed version of its branch.
    #[serde(default)]
    pub pg_bin: Option<PathBuf>,
    /// Operating system user for Postgres and PgBouncer when lakebed runs as root.
    #[serde(default = "default_run_as")]
    pub run_as: String,
    /// Limit on the pages that each compute caches on local disk. If unset or `"auto"`, it is half of the
    /// space that its cache could take. `"none"` is no limit.
    #[serde(default)]
    pub local_cache_bytes: Option<NonZeroU64>,
    /// Encrypt each compute's local files under a random key that only the kernel keeps. Needs fscrypt.
    #[serde(default)]
    pub encrypt_scratch: bool,
    /// Postgres settings for every compute, such as `["shared_buffers=1GB"]`. Those of an endpoint override them.
    #[serde(default)]
    pub settings: Vec<String>,
}

/// The default of [`AgentConfig::max_computes`].
pub fn default_max_computes() -> NonZeroU32 {
    const { NonZeroU32::new(100).unwrap() }
}

fn default_run_as() -> String {
    "postgres".to_owned()
}
