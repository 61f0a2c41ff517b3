//! Arguments of the commands that work directly on object storage: `lakebed scrub` and `lakebed wal`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use lakebed_input as input;

use super::{ClientArgs, examples};

#[derive(Debug, Args)]
pub struct ScrubArgs {
    /// Object storage URL, such as `file:///directory` or `s3://bucket/prefix?region=REGION`.
    pub store: String,
    /// Check only the tenant with this name or ID.
    #[arg(long)]
    pub tenant: Option<String>,
    /// Read and verify all layer and WAL data, not only sizes, manifests and WAL footers.
    #[arg(long)]
    pub deep: bool,
    /// Delete provably unreferenced layers, abandoned uploads, and the objects of purged branches. Without this option or --delete-unknown, nothing is modified.
    #[arg(long)]
    pub delete_orphans: bool,
    /// Ask the controllers, and delete the branches and replaced shards that they do not know, from the safekeepers too.
    /// With --tenant ID, also an abandoned or purged tenant. Implies --delete-orphans.
    #[arg(long)]
    pub delete_unknown: bool,
    /// Minimum age before an unreferenced object may be deleted; a bare number is seconds.
    #[arg(long, default_value = "1d", value_name = "DURATION", value_parser = input::seconds)]
    pub grace_s: u64,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct WalArgs {
    #[command(subcommand)]
    pub command: WalCommand,
}

#[derive(Debug, Subcommand)]
pub enum WalCommand {
    /// Rebuild a timeline's WAL from object storage.
    #[command(after_help = examples(&[
        "wal restore --from s3://bucket/prefix --branch acme/main --to wal",
    ]))]
    Restore(WalRestoreArgs),
}

#[derive(Debug, Args)]
pub struct WalRestoreArgs {
    /// Object storage URL, as in the safekeepers' configuration.
    #[arg(long, value_name = "URL")]
    pub from: String,
    /// Name or ID of the tenant. Names are read from the controllers' backup in the store.
    #[arg(long)]
    pub tenant: Option<String>,
    /// The branch as TENANT/BRANCH, or with --tenant its name or the ID of its timeline. `--timeline` is an alias.
    #[arg(long = "branch", alias = "timeline", value_name = "BRANCH")]
    pub timeline: String,
    /// New directory for the WAL segments and control file; with --safekeeper, that node's data directory.
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
    /// Stop after the last transaction at or before this time, or the last record at or before this LSN. Default: restore all WAL.
    /// `--until` is an alias.
    ///
    /// To return a working tier to an earlier state, use `lakebed restore` instead.
    #[arg(long, aliases = ["until", "at-lsn", "at-time"], conflicts_with = "safekeeper", value_name = "TIME|LSN")]
    pub at: Option<String>,
    /// Read the WAL that a recovery has set aside in this epoch; 0 is the one before the first recovery.
    #[arg(long, conflicts_with = "safekeeper", value_name = "NUMBER")]
    pub epoch: Option<u64>,
    /// Rebuild the timeline for this safekeeper after a disk loss. Stop all of the timeline's safekeepers
    /// first.
    #[arg(long, value_name = "NODE")]
    pub safekeeper: Option<String>,
    /// Also roll back layers that are newer than the restored WAL.
    ///
    /// Stop the tenant's pageservers first, and restart them with empty data directories.
    #[arg(long, requires = "safekeeper")]
    pub rewind_layers: bool,
}
