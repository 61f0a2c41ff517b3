//! Arguments of `lakebed key`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{ClientArgs, examples};

#[derive(Debug, Args)]
pub struct KeyArgs {
    #[command(subcommand)]
    pub command: KeyCommand,
}

#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Write a new random key to a file, and print its URI.
    ///
    /// Controllers, safekeepers and pageservers all need the file at this path. Removing it revokes the key.
    #[command(after_help = examples(&[
        "key generate /etc/lakebed/keys/acme.key",
    ]))]
    Generate {
        /// File to create; it must not exist.
        path: PathBuf,
    },
    /// Show which tenants are encrypted, the progress, and whether their keys can be used.
    Status {
        /// Name of a tenant. Default: all tenants.
        tenant: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
}
