//! Arguments of `lakebed recover` and `lakebed drill`.

use std::path::PathBuf;

use clap::Args;
use lakebed_input as input;

use super::ClientArgs;

#[derive(Debug, Default, Args)]
pub struct RecoverArgs {
    /// The cluster's object store, as in the nodes' configuration.
    #[arg(long, value_name = "STORE")]
    pub from: String,
    /// Show what would be recovered, and change nothing. Needs no running controller.
    #[arg(long)]
    pub dry_run: bool,
    /// ID of the cluster, or the name of one of its tenants, if the store holds several.
    #[arg(long, value_name = "ID|TENANT")]
    pub cluster: Option<String>,
    /// IDs or names of safekeepers that are permanently lost and have not been started again, separated by commas.
    #[arg(long, value_delimiter = ',', value_name = "NODES")]
    pub lost: Vec<String>,
    /// Leave out a tenant; repeatable. Its objects are not touched, and a later run adds it.
    #[arg(long, value_name = "TENANT")]
    pub without: Vec<String>,
    /// Return a tenant whose objects are incomplete to the last sound LSNs that --dry-run shows; repeatable.
    #[arg(long, value_name = "TENANT")]
    pub accept_loss: Vec<String>,
    /// Time after the recovery in which nothing is purged or expired, and discarded objects are kept.
    #[arg(long, default_value = "7d", value_name = "DURATION", value_parser = input::seconds)]
    pub hold: u64,
    /// Instead of recovering, end the hold of the last recovery now.
    #[arg(long, conflicts_with_all = RECOVERING)]
    pub end_hold: bool,
    /// Instead of recovering, permanently give up a tenant that was left out; repeatable.
    #[arg(long, value_name = "TENANT", conflicts_with_all = RECOVERING)]
    pub abandon: Vec<String>,
    /// Time to wait for the controllers and nodes to start; a bare number is seconds.
    #[arg(long, default_value = "15s", value_name = "DURATION", value_parser = input::seconds)]
    pub wait: u64,
    #[command(flatten)]
    pub client: ClientArgs,
}

const RECOVERING: [&str; 5] = ["dry_run", "lost", "without", "accept_loss", "hold"];

#[derive(Debug, Args)]
pub struct DrillArgs {
    /// The cluster's object store, or a copy of it. It is only read.
    #[arg(long, value_name = "STORE")]
    pub from: String,
    /// ID of the cluster, or the name of one of its tenants, if the store holds several.
    #[arg(long, value_name = "ID|TENANT")]
    pub cluster: Option<String>,
    /// Check only this tenant; repeatable.
    #[arg(long)]
    pub tenant: Vec<String>,
    /// Where to create the temporary tier. Default: the system's temporary directory.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Directory of the Postgres binaries for one major version; repeatable. Default: the installed ones.
    #[arg(long, value_name = "DIR")]
    pub pg_bin: Vec<PathBuf>,
    /// Operating system user for Postgres when lakebed runs as root.
    #[arg(long, default_value = "postgres", value_name = "USER")]
    pub run_as: String,
    /// Postgres setting for every branch; repeatable.
    #[arg(long = "set", value_name = "NAME=VALUE")]
    pub settings: Vec<String>,
    /// Limit on reading the tables of one branch; a bare number is seconds.
    #[arg(long, default_value = "6h", value_name = "DURATION", value_parser = input::seconds)]
    pub timeout: u64,
}
