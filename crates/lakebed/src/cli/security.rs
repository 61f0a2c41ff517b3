//! Arguments of `lakebed certs`, `lakebed token` and `lakebed audit`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use lakebed_input as input;
use lakebed_input::Bound;

use super::{ClientArgs, examples};

#[derive(Debug, Args)]
pub struct CertsArgs {
    /// `ROLE[:NAME][=HOST,...]`. Roles: controller, safekeeper, pageserver, agent, gateway, lake, admin and viewer. A
    /// node needs every host name and IP address at which it is reached.
    #[arg(required = true, value_name = "HOLDER")]
    pub holders: Vec<String>,
    /// Directory for the CA, and for one subdirectory `ROLE` or `ROLE-NAME` for each holder.
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
    /// Lifetime of the certificates. That of a new CA is ten years.
    #[arg(long, default_value = "365d", value_name = "DURATION", value_parser = input::positive_seconds)]
    pub valid_for: u32,
}

#[derive(Debug, Args)]
pub struct TokenArgs {
    #[command(subcommand)]
    pub command: TokenCommand,
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it. It cannot be shown again.
    #[command(after_help = examples(&[
        "token create alice --role tenant-admin --for acme --ttl 90d",
        "token create ci --role branches --for acme/main --login app --branches 50",
        "token create prometheus --role viewer",
        "token create reports --role replica --for acme/main",
    ]))]
    Create {
        /// Name of its holder, for the audit log.
        name: String,
        /// What it may do.
        #[arg(long, value_parser = ["admin", "tenant-admin", "viewer", "branches", "compute", "replica"])]
        role: String,
        /// Limit it to a tenant (tenant-admin, viewer), a branch (compute, replica) or a parent (branches).
        #[arg(long = "for", value_name = "TENANT[/BRANCH]", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        scope: Option<String>,
        /// Its lifetime, up to 366 days.
        #[arg(long, default_value = "30d", value_name = "DURATION", value_parser = input::positive_seconds)]
        ttl: u32,
        /// With --role branches: its Postgres role on its branches. Initially the parent's admin role.
        #[arg(long, value_name = "ROLE")]
        login: Option<String>,
        /// With --role branches: the default and longest TTL of its branches. Initially 30d.
        #[arg(long, value_name = "DURATION", value_parser = input::positive_seconds)]
        branch_ttl: Option<u32>,
        /// With --role branches: a limit on its branches, or `none`.
        #[arg(long, value_name = "N")]
        branches: Option<Bound<u64>>,
        /// With --role branches: a limit on their running endpoints, or `none`.
        #[arg(long, value_name = "N")]
        computes: Option<Bound<u64>>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the tokens that have not expired.
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Revoke a token. Connections that use it end within seconds.
    Revoke {
        /// Its ID, or its name if no other valid token has that. `lakebed token list` shows both.
        #[arg(value_name = "ID|NAME")]
        id: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Sign new tokens with a new key. Existing tokens stay valid.
    RotateKey {
        /// Revoke every existing token instead. Agents get new ones for their computes.
        #[arg(long)]
        revoke: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Show only this tenant's records. Default: the tenant in --connect, if any.
    #[arg(long)]
    pub tenant: Option<String>,
    /// Show only records from this time on, or of this last period, such as 2h.
    #[arg(long, value_name = "TIME|DURATION")]
    pub since: Option<String>,
    /// Show at most this many of the newest records.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub limit: u32,
    #[command(flatten)]
    pub client: ClientArgs,
}
