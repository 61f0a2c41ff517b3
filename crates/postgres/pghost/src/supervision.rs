//! What an agent and a compute's sidecar exchange to detect a hang, and to roll back a handover.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The path at which a sidecar serves its [`Progress`].
pub const PROGRESS_PATH: &str = "/v1/progress";

/// In a compute's environment: its standard input is empty or has a [`Revert`]. At a clean stop, it prints the configuration
/// with which it started, if that may have changed.
pub const ROLLBACK_VARIABLE: &str = "LAKEBED_ROLLBACK";
/// The start of that line.
pub const CONFIGURATION_PREFIX: &str = "configuration ";

/// Counters that show whether Postgres advances, and whether it waits for the tier.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Progress {
    /// The postmaster's process ID.
    pub postmaster: u32,
    /// Postgres logs every new connection.
    pub logs_connections: bool,
    /// Writes of WAL so far. `None` for a replica.
    pub wal_writes: Option<u64>,
    /// The end of the WAL that a quorum has.
    pub durable_lsn: u64,
    /// WAL is waiting for the quorum.
    pub awaits_quorum: bool,
    /// Requests for pages and files that have begun.
    pub requests: u64,
    /// Those that have ended.
    pub responses: u64,
    /// The time for which backpressure has delayed Postgres.
    pub throttled_ms: u64,
    /// Kept pages that differed from the tier's.
    #[serde(default)]
    pub differing_pages: u64,
}

/// How much of the configuration is reverted. Each includes the earlier ones, and none includes `pg_hba.conf`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Scope {
    /// The settings in [`Revert::suspects`].
    #[default]
    Suspects,
    /// Certificates and keys.
    Certificates,
    /// Every file of settings.
    Settings,
}

/// Tells a compute to undo changes of the branch's configuration files before it starts Postgres.
#[derive(Clone, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Revert {
    /// What to undo.
    pub scope: Scope,
    /// The settings that can prevent a start, in lower case.
    pub suspects: BTreeSet<String>,
    /// What its predecessor printed after [`CONFIGURATION_PREFIX`]. It may contain secrets.
    pub previous: String,
}
