//! Arguments of `lakebed controller` and `lakebed node`.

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
    /// Validate the configuration and exit, without changing or contacting anything.
    #[arg(long)]
    pub check: bool,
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
        "node drain agent-host3",
    ]))]
    Drain {
        /// ID, name or address of a safekeeper or pageserver, which does not have to be running, or of an agent.
        node: String,
        /// For an agent: end the sessions that block the move of an endpoint.
        #[arg(long, conflicts_with = "undo")]
        force: bool,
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
    /// Even out the size and load of the pageservers, including shards that were moved by hand.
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
