//! Arguments of `lakebed snapshot`.

use clap::{Args, Subcommand};
use lakebed_input::Seconds;

use super::{ClientArgs, examples};

#[derive(Debug, Args)]
pub struct SnapshotArgs {
    #[command(subcommand)]
    pub command: SnapshotCommand,
}

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Take a snapshot of a branch. It stays until you delete it.
    #[command(after_help = examples(&[
        "snapshot create main --name launch",
        "branch create audit --from launch",
    ]))]
    Create {
        /// Name of the branch.
        branch: String,
        /// Name of the snapshot, which no branch may have. Default: BRANCH-snapshot-TIMESTAMP.
        #[arg(long)]
        name: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the snapshots, oldest first.
    List {
        /// Only those of this branch.
        branch: Option<String>,
        /// Those of this tenant.
        #[arg(long, conflicts_with = "branch")]
        tenant: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Restore a snapshot's branch to it, under the same connection strings.
    ///
    /// The branch's sessions end. Its previous state is preserved as another branch.
    Restore {
        #[command(flatten)]
        target: SnapshotTarget,
        /// Name of the branch that preserves the previous state. Default: BRANCH-before-TIMESTAMP.
        #[arg(long, value_name = "NAME")]
        keep_as: Option<String>,
        /// Keep the previous state unprotected, and let it expire after this long.
        #[arg(long, value_name = "DURATION")]
        keep_for: Option<Seconds>,
    },
    /// Delete a snapshot.
    ///
    /// Refused while a branch starts from it. `lakebed branch undelete` restores it within the grace period.
    Delete(SnapshotTarget),
    /// Show or change how many daily, weekly and monthly snapshots a branch keeps.
    ///
    /// One is taken at once, and then at the start of each period in UTC. Each number is at most 100. With 0, none is
    /// taken and the existing ones stay.
    #[command(after_help = examples(&[
        "snapshot schedule main --daily 7 --monthly 12",
    ]))]
    Schedule {
        /// Name of the branch.
        branch: String,
        /// Number of daily snapshots to keep.
        #[arg(long, value_name = "COUNT")]
        daily: Option<u32>,
        /// Number of weekly snapshots to keep. Weeks begin on Monday.
        #[arg(long, value_name = "COUNT")]
        weekly: Option<u32>,
        /// Number of monthly snapshots to keep.
        #[arg(long, value_name = "COUNT")]
        monthly: Option<u32>,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, Args)]
pub struct SnapshotTarget {
    /// Name of the snapshot, or TENANT/NAME.
    pub snapshot: String,
    /// Do not ask for confirmation on a terminal.
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}
