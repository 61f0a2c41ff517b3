//! Arguments of `lakebed operation`.

use clap::Subcommand;
use lakebed_input as input;

use super::{ClientArgs, ListArgs, examples};

#[derive(Debug, Subcommand)]
pub enum OperationCommand {
    /// List the running operations, and then the recent ones.
    #[command(after_help = examples(&[
        "operation list --branch acme/main",
    ]))]
    List(ListArgs),
    /// Show an operation's phase or result, and its notices.
    Show {
        /// ID of the operation.
        id: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Cancel an operation that has not changed its branch yet.
    Cancel {
        /// ID of the operation.
        id: String,
        /// Time to wait for it to undo its steps; a bare number is seconds.
        #[arg(long, default_value_t = 60, value_name = "DURATION", value_parser = input::seconds)]
        wait: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
}
