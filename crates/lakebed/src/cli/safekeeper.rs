//! Arguments of `lakebed safekeeper`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use lakebed_input::{self as input, Bytes};

use super::{ClientArgs, examples};

#[derive(Debug, Args)]
pub struct SafekeeperArgs {
    #[command(subcommand)]
    pub command: Option<SafekeeperCommand>,
    #[command(flatten)]
    pub run: SafekeeperRunArgs,
}

#[derive(Debug, Args)]
pub struct SafekeeperRunArgs {
    /// TOML configuration file; see docs/reference/configuration.md.
    #[arg(long, required = true, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Exit when the parent process exits.
    #[arg(long)]
    pub stop_with_parent: bool,
    /// Validate the configuration and exit, without changing or contacting anything.
    #[arg(long)]
    pub check: bool,
}

/// Which branch's safekeepers.
#[derive(Clone, Debug, Args)]
pub struct SafekeepersOf {
    /// The branch, as BRANCH or TENANT/BRANCH.
    pub branch: String,
    /// The branch in the older form, `TENANT BRANCH`.
    #[arg(hide = true)]
    pub second: Option<String>,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub enum SafekeeperCommand {
    /// Show a branch's safekeepers, their LSNs and any membership change in progress.
    Status(SafekeepersOf),
    /// Add, remove or replace safekeepers of a branch while it is in use.
    ///
    /// A new safekeeper first catches up as a non-voting learner, so it does not delay commits. Commits then
    /// need a quorum of both the old and the new set until the change completes. The change continues
    /// even if this command is interrupted. The command is idempotent.
    #[command(after_help = examples(&[
        "safekeeper change acme/main --to 1,2,4 --wait 5min",
    ]))]
    Change {
        #[command(flatten)]
        of: SafekeepersOf,
        /// IDs, names or addresses of the complete new set, separated by commas.
        #[arg(long, value_delimiter = ',', required = true, value_name = "NODES")]
        to: Vec<String>,
        /// Promote a learner to voter once it is within this distance of the commit LSN.
        #[arg(long, default_value = "1MiB", value_name = "SIZE")]
        within: Bytes,
        /// Abort the change if the learners have not caught up in this time; a bare number is seconds.
        #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = input::positive_seconds)]
        deadline: u32,
        /// Time to wait for the change to complete; a bare number is seconds.
        #[arg(long, default_value_t = 0, value_name = "DURATION", value_parser = input::seconds)]
        wait: u64,
    },
    /// Complete a membership change on a branch that has no compute.
    ///
    /// The controllers do this by themselves, so the command is needed only for --fence. It acts as the
    /// branch's writer meanwhile, so it must be able to reach the safekeepers. It is
    /// refused while a compute or wal-client is connected, because they complete the change automatically.
    Finish {
        #[command(flatten)]
        of: SafekeepersOf,
        /// Time to wait for the change to complete; a bare number is seconds.
        #[arg(long, default_value_t = 300, value_name = "DURATION", value_parser = input::seconds)]
        wait: u64,
        /// Fence a connected writer, such as a compute that hangs or whose host is lost.
        #[arg(long)]
        fence: bool,
    },
    /// Abort a membership change.
    ///
    /// This is possible while the old set still votes. The command is idempotent.
    Abort {
        #[command(flatten)]
        of: SafekeepersOf,
        /// Time to wait for the old set to be reinstated; a bare number is seconds.
        #[arg(long, default_value_t = 0, value_name = "DURATION", value_parser = input::seconds)]
        wait: u64,
    },
    /// Move all branches off a safekeeper and place no new ones on it.
    ///
    /// The controllers move a few branches at a time, and continue if this command is interrupted. Run it again to
    /// follow them.
    #[command(after_help = examples(&[
        "safekeeper decommission 3",
        "safekeeper decommission 3 --lost",
    ]))]
    Decommission {
        /// ID, name or address of the safekeeper. It does not have to be running.
        node: String,
        /// Stop moving branches, and allow new ones on the safekeeper again. Moved branches are not moved back.
        #[arg(long)]
        undo: bool,
        /// Declare the safekeeper permanently lost: do not wait for it, and never accept its node ID again.
        #[arg(long, conflicts_with = "undo")]
        lost: bool,
        /// Stop waiting if no branch has moved for this long; a bare number is seconds.
        #[arg(long, default_value_t = 300, value_name = "DURATION", value_parser = input::seconds)]
        wait: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
}
