//! Arguments of `lakebed compute`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use lakebed_compute::config::WireWal;
use lakebed_input::{self as input, Bound, Bytes, Seconds};

use super::{ClientArgs, Given, ServerArgs, examples};

#[derive(Debug, Args)]
pub struct ComputeArgs {
    #[command(subcommand)]
    pub command: Option<ComputeCommand>,
    #[command(flatten)]
    pub run: ComputeRunArgs,
}

#[derive(Debug, Args)]
pub struct ComputeRunArgs {
    /// Branch to run on: `lakebed://HOST:PORT[,HOST:PORT...]/TENANT/BRANCH`.
    #[arg(long, required_unless_present = "config", value_name = "URL")]
    pub connect: Option<String>,
    /// Directory with `ca.crt` and `token`, for a cluster with TLS. Default: LAKEBED_CREDENTIALS.
    #[arg(long, value_name = "DIR")]
    pub credentials: Option<PathBuf>,
    /// TOML configuration file. Options on the command line override it.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Working directory, rebuilt at each start. Default: ./lakebed-compute-PORT.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Leave the data directory in place when the compute stops, instead of deleting it.
    #[arg(long)]
    pub keep_scratch: bool,
    /// Addresses for Postgres to listen on (`listen_addresses`).
    #[arg(long, default_value = "127.0.0.1", value_name = "HOSTS")]
    pub pg_listen: String,
    /// Postgres port.
    #[arg(long, default_value_t = 5432, value_name = "PORT")]
    pub pg_port: u16,
    /// Address of the admin HTTP service; port 0 picks a free port.
    #[arg(long, default_value = "127.0.0.1:0", value_name = "ADDRESS")]
    pub admin_listen: SocketAddr,
    /// Stop Postgres after this long without a safekeeper quorum; a bare number is milliseconds.
    #[arg(long, default_value = "10s", value_name = "DURATION", value_parser = input::milliseconds)]
    pub lease_ms: u64,
    /// Exit if another compute is running on the branch, instead of fencing it.
    #[arg(long)]
    pub if_unused: bool,
    /// Run a read replica that follows the branch, beside its primary compute.
    #[arg(long)]
    pub replica: bool,
    /// Keep the pages of an endpoint's standby current, without Postgres. For agents.
    #[arg(long, hide = true, conflicts_with_all = ["replica", "at"])]
    pub standby: bool,
    /// Run a read replica that stays at this LSN or time, such as '2026-11-21 10:30:00+01' or '5 minutes ago'.
    #[arg(long, value_name = "TIME|LSN")]
    pub at: Option<String>,
    /// Limit on WAL not yet ingested by pageservers, or `none`. Writes are throttled from half the limit.
    #[arg(long, default_value = "1GiB", value_name = "SIZE")]
    pub pageserver_lag: Bound<Bytes>,
    /// WAL compression on the way to safekeepers: auto (on slow links), compact (always) or
    /// plain (never).
    #[arg(long, default_value = "auto", value_name = "MODE")]
    pub wire_wal: WireWal,
    /// Under load, delay WAL by a few milliseconds for a safekeeper that the quorum does not need.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, value_name = "BOOL", value_parser = clap::builder::BoolishValueParser::new())]
    pub spare_safekeeper: bool,
    /// After the start, fetch the pages that the branch's previous computes used.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, value_name = "BOOL", value_parser = clap::builder::BoolishValueParser::new())]
    pub prewarm: bool,
    #[command(flatten)]
    pub server: ServerArgs,
    /// Exit when the parent process exits.
    #[arg(long)]
    pub stop_with_parent: bool,
    /// Validate the configuration and exit, without changing or contacting anything.
    #[arg(long)]
    pub check: bool,
    #[arg(skip)]
    pub given: Given,
}

#[derive(Debug, Subcommand)]
pub enum ComputeCommand {
    /// Start a compute on a branch and print its connection string.
    ///
    /// With --at the compute is read-only and runs on a temporary branch named
    /// BRANCH-at-POINT.
    #[command(after_help = examples(&[
        "compute start dev --port 5433",
        "compute start main --at '1 hour ago'",
    ]))]
    Start {
        /// Branch name, or TENANT/BRANCH for a tenant other than `default`.
        branch: String,
        /// Postgres port; 0 reuses the branch's previous port or picks a free one.
        #[arg(long, default_value_t = 0)]
        port: u16,
        /// Directory of the Postgres binaries. Default: the one last used for this branch, the one given to
        /// `lakebed up`, or the installed version of the branch.
        #[arg(long, value_name = "DIR")]
        pg_bin: Option<PathBuf>,
        /// Read the branch as of this LSN or time, such as '2026-11-21 10:30:00+01' or '5 minutes ago'.
        #[arg(long, value_name = "TIME|LSN")]
        at: Option<String>,
        /// Lifetime of the temporary branch. It is deleted once it has expired and its compute has stopped.
        #[arg(long, default_value = "1h", value_name = "DURATION")]
        ttl: Seconds,
        /// Make transactions read-only by default and disable autovacuum.
        #[arg(long)]
        read_only: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Stop the compute of a branch.
    Stop {
        /// Branch name, or TENANT/BRANCH for a tenant other than `default`.
        branch: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show the compute of one branch, or all computes.
    Status {
        /// Branch name, or TENANT/BRANCH for a tenant other than `default`.
        branch: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
}
