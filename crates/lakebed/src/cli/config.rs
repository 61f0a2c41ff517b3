//! Arguments of `lakebed config`.

use clap::{Args, Subcommand};

use super::{ClientArgs, examples};

#[derive(Debug, Args)]
pub struct ConfigArgs {
    #[command(subcommand)]
    pub command: ConfigCommand,
}

/// A branch of any tenant.
#[derive(Debug, Args)]
pub struct BranchTarget {
    /// The branch, as BRANCH or TENANT/BRANCH.
    pub branch: String,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Show the settings in a branch's configuration files, and whether the branch is isolated.
    #[command(after_help = examples(&["config show main"]))]
    Show(BranchTarget),
    /// Change settings of a stopped branch, as ALTER SYSTEM would.
    #[command(after_help = examples(&["config set main wal_level=logical work_mem=16MB"]))]
    Set {
        #[command(flatten)]
        target: BranchTarget,
        /// Settings to store. They apply at the next start.
        #[arg(required = true, value_name = "NAME=VALUE")]
        settings: Vec<String>,
    },
    /// Print a branch's pg_hba.conf, or replace that of a stopped branch or physical follower.
    #[command(after_help = examples(&["config hba main", "config hba shop/main pg_hba.conf"]))]
    Hba {
        #[command(flatten)]
        target: BranchTarget,
        /// The new rules. They apply at the next start.
        file: Option<std::path::PathBuf>,
    },
    /// Comment out settings in all configuration files of a stopped branch.
    #[command(after_help = examples(&["config unset main shared_preload_libraries", "config unset main pg_hba.conf:98"]))]
    Unset {
        #[command(flatten)]
        target: BranchTarget,
        /// Names of settings, or lines of files relative to the data directory.
        #[arg(required = true, value_name = "NAME|FILE:LINE")]
        settings: Vec<String>,
    },
}
