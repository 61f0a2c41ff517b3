//! The configuration of a lake worker. It is here so that `lakebed` can use it without compiling the worker.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The table `[lake]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LakeConfig {
    /// Name of this worker, unique in the cluster. If unset, the host name is used.
    #[serde(default)]
    pub name: Option<String>,
    /// Directory for the temporary files of jobs, such as indexes and large transactions. Nothing in it needs to survive.
    pub data_dir: PathBuf,
    /// IP address and port of the admin HTTP service. If unset, a free loopback port is used.
    #[serde(default)]
    pub admin_listen: Option<SocketAddr>,
    /// The most jobs that work at once. Up to 16 synced tables count as one, and take turns to refresh.
    #[serde(default = "default_max_jobs")]
    pub max_jobs: NonZeroU32,
    /// Limit on the buffers of each job; at least 16 MiB.
    #[serde(default = "default_job_memory_bytes")]
    pub job_memory_bytes: u64,
    /// Directory with the files that jobs name as their catalog's secret. If unset, such jobs fail.
    #[serde(default)]
    pub secrets_dir: Option<PathBuf>,
    /// Object store addresses and catalog URLs at or below which jobs may read and write. If unset, jobs may use
    /// whatever the worker can reach.
    #[serde(default)]
    pub allowed_locations: Option<Vec<String>>,
    /// Directory of the Postgres binaries for masked copies. If unset or of another version, the installed version of the
    /// branch is used.
    #[serde(default)]
    pub pg_bin: Option<PathBuf>,
    /// Operating system user for initdb when the worker runs as root.
    #[serde(default = "default_run_as")]
    pub run_as: String,
}

fn default_max_jobs() -> NonZeroU32 {
    const { NonZeroU32::new(16).unwrap() }
}

fn default_job_memory_bytes() -> u64 {
    256 << 20
}

fn default_run_as() -> String {
    "postgres".to_owned()
}
