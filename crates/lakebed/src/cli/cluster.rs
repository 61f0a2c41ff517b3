//! Arguments of `lakebed controller`, `lakebed node` and `lakebed recover`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use lakebed_input as input;

use super::{ClientArgs, examples};

#[derive(Debug, Args)]
pub struct ControllerArgs {
    #[command(subcommand)]
    pub command: Option<ControllerCommand>,
    /// TOML configuration file; see docs/reference/configuration.md.
    #[arg(long, required = true, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Exit when the parent process exits.
    #[arg(long)]
    pub stop_with_parent: bool,
}

#[derive(Debug, Subcommand)]
pub enum ControllerCommand {
    /// Remove a controller from its group.
    ///
    /// Refused if the others that are running would be no majority. To add a controller, start it with an
    /// empty directory and `peers`.
    Remove {
        /// ID, name or address of the controller. It does not have to be running.
        node: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, Args)]
pub struct NodeArgs {
    #[command(subcommand)]
    pub command: NodeCommand,
}

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List the safekeepers and pageservers.
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Move everything off a node, and place nothing new on it.
    ///
    /// The controllers do the work, even if this command is interrupted. The command is idempotent.
    #[command(after_help = examples(&[
        "node drain 101",
        "node drain 101 --undo",
    ]))]
    Drain {
        /// ID, name or address of a safekeeper or pageserver. It does not have to be running.
        node: String,
        /// End a drain or a decommissioning, so that the node is used again.
        #[arg(long)]
        undo: bool,
        /// Time to wait for it to finish; 0 returns at once. A bare number is seconds.
        #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = input::seconds)]
        wait: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Drain a node, and forget it once it has stopped.
    #[command(after_help = examples(&[
        "node decommission 101",
        "node decommission 3 --lost",
    ]))]
    Decommission {
        /// ID, name or address of a safekeeper or pageserver. It does not have to be running.
        node: String,
        /// Declare it permanently lost: do not wait for it, and never accept a safekeeper with its ID again.
        #[arg(long)]
        lost: bool,
        /// Time to wait for it to finish; 0 returns at once. A bare number is seconds.
        #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = input::seconds)]
        wait: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Even out the shards of the pageservers, including shards that were moved by hand.
    Rebalance {
        /// Only show the moves.
        #[arg(long)]
        dry_run: bool,
        /// Time to wait for it to finish; 0 returns at once. A bare number is seconds.
        #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = input::seconds)]
        wait: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, Args)]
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
    /// Leave out a tenant that cannot be recovered; repeatable. Its objects are not touched.
    #[arg(long, value_name = "TENANT")]
    pub without: Vec<String>,
    /// Time to wait for the controllers and nodes to start; a bare number is seconds.
    #[arg(long, default_value = "15s", value_name = "DURATION", value_parser = input::seconds)]
    pub wait: u64,
    #[command(flatten)]
    pub client: ClientArgs,
}
