//! The options that select a Postgres installation.

use std::path::PathBuf;

use clap::Args;

/// Which Postgres.
#[derive(Clone, Debug, Args)]
pub struct ProgramArgs {
    /// Directory of the Postgres binaries (15 to 19). The major version must match the branch. Default: the
    /// installed version of the branch; for a new tenant, 15 if it is installed, otherwise the newest.
    #[arg(long, value_name = "DIR")]
    pub pg_bin: Option<PathBuf>,
    /// Operating system user for Postgres and initdb when lakebed runs as root.
    #[arg(long, default_value = "postgres", value_name = "USER")]
    pub run_as: String,
}
