//! Arguments of `lakebed platform`.

use clap::Subcommand;
use lakebed_input as input;

use super::{ClientArgs, EndpointTarget, examples};

#[derive(Debug, Subcommand)]
pub enum PlatformCommand {
    /// List what the agents have, and what each endpoint needs.
    List(ClientArgs),
    /// Move a branch to an agent's collation libraries and architecture.
    ///
    /// Stops the primary, rebuilds the affected indexes, validates the affected constraints, and starts it again.
    /// A primary that already runs on that agent and needs no change keeps its sessions.
    #[command(after_help = examples(&[
        "platform adopt acme/main --to-agent new-1 --check",
        "platform adopt acme/main --to-agent new-1",
    ]))]
    Adopt {
        #[command(flatten)]
        target: EndpointTarget,
        /// The agent; by default the endpoint's present one.
        #[arg(long, value_name = "AGENT")]
        to_agent: Option<String>,
        /// Only list what is affected.
        #[arg(long)]
        check: bool,
        /// In an emergency: start without the rebuild, although indexes may miss rows and accept duplicates.
        #[arg(long, conflicts_with = "check")]
        no_rebuild: bool,
        /// Time to wait for the result; a bare number is seconds.
        #[arg(long, default_value = "24h", value_name = "DURATION", value_parser = input::seconds)]
        wait: u64,
    },
}
