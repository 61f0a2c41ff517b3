//! Arguments of `lakebed explain`.

use clap::{Args, Subcommand, ValueEnum};
use lakebed_types::ForkNumber;

use super::{ClientArgs, examples};
use crate::client::explain::Relation;
use crate::output::invalid;

#[derive(Debug, Args)]
pub struct ExplainArgs {
    #[command(subcommand)]
    pub command: ExplainCommand,
}

#[derive(Debug, Subcommand)]
pub enum ExplainCommand {
    /// Show the layers read and the WAL records replayed for one page, with timings.
    #[command(after_help = examples(&[
        "explain page acme/main base/5/16384 0",
        "explain page acme/main base/5/16384 0 --at '1 hour ago'",
    ]))]
    Page(ExplainPageArgs),
}

#[derive(Debug, Args)]
pub struct ExplainPageArgs {
    /// The branch, as BRANCH or TENANT/BRANCH.
    branch: String,
    /// Relation file, as printed by `select pg_relation_filepath('TABLE')`.
    #[arg(value_name = "REL")]
    relation: String,
    /// Block number, starting at 0.
    block: String,
    /// The block in the older form, `TENANT BRANCH REL BLOCK`.
    #[arg(hide = true)]
    fourth: Option<String>,
    /// Fork of the relation.
    #[arg(long, value_enum, default_value_t = Fork::Main)]
    pub fork: Fork,
    /// Read the page as of this time or LSN. Default: the latest ingested LSN. `--lsn` is an alias.
    #[arg(long, aliases = ["lsn", "at-lsn", "at-time"], value_name = "TIME|LSN")]
    pub at: Option<String>,
    #[command(flatten)]
    pub client: ClientArgs,
}

impl ExplainPageArgs {
    /// The branch, relation and block.
    pub fn page(&self) -> anyhow::Result<(String, Relation, u32)> {
        let (branch, relation, block) = match &self.fourth {
            Some(block) => (format!("{}/{}", self.branch, self.relation), &self.block, block),
            None => (self.branch.clone(), &self.relation, &self.block),
        };
        let relation = relation.parse().map_err(invalid)?;
        let block = block
            .parse()
            .map_err(|_| invalid(format!("`{block}` is not a block number")))?;
        Ok((branch, relation, block))
    }
}

/// A fork on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Fork {
    Main,
    Fsm,
    Vm,
    Init,
}

impl From<Fork> for ForkNumber {
    fn from(fork: Fork) -> ForkNumber {
        match fork {
            Fork::Main => ForkNumber::Main,
            Fork::Fsm => ForkNumber::Fsm,
            Fork::Vm => ForkNumber::Vm,
            Fork::Init => ForkNumber::Init,
        }
    }
}
