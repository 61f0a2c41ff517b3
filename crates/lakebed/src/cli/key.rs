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
        /// Name or ID of a tenant. Default: all tenants, including deleted ones that can be restored.
        tenant: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show what still needs a key: tenants, deleted tenants, nodes and the controllers' backups.
    ///
    /// With a key, the exit status is 0 only if nothing needs it. The command reads the object store, but uses no key.
    #[command(after_help = examples(&[
        "key usage",
        "key usage file:///etc/lakebed/keys/acme.key",
    ]))]
    Usage {
        /// URI of a key. Default: all keys.
        key: Option<String>,
        /// Object store whose backups are read; repeat it to include copies. Default: the cluster's store.
        #[arg(long, value_name = "URL")]
        store: Vec<String>,
        /// Also succeed for a key that nothing refers to, which may be a misspelling.
        #[arg(long, requires = "key")]
        allow_unknown: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
}
