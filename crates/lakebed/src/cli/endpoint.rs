//! Arguments of `lakebed endpoint`, `lakebed connection-string` and `lakebed psql`.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Subcommand};
use lakebed_controller::http::EndpointOptions;

use super::{ClientArgs, examples};

#[derive(Debug, Args)]
pub struct EndpointArgs {
    #[command(subcommand)]
    pub command: EndpointCommand,
}

#[derive(Debug, Subcommand)]
pub enum EndpointCommand {
    /// Add a read replica to a branch, or a primary endpoint if it has none.
    #[command(after_help = examples(&[
        "endpoint create reports --branch main --replica",
        "endpoint create before-deploy --branch main --at '1 hour ago'",
    ]))]
    Create {
        /// Name of the endpoint: up to 56 lowercase letters, digits and hyphens, unique in the cluster.
        name: String,
        /// Its branch: BRANCH or TENANT/BRANCH.
        #[arg(long, default_value = "main")]
        branch: String,
        /// Make it a hot standby that follows the branch.
        #[arg(long, conflicts_with = "at")]
        replica: bool,
        /// Make it read-only at this LSN, or at the last commit at or before this time, such as '5 minutes ago'.
        #[arg(long, value_name = "TIME|LSN")]
        at: Option<String>,
        #[command(flatten)]
        options: EndpointOptions,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the endpoints of all tenants, or of the one in --connect.
    List(super::ListArgs),
    /// Show an endpoint's connection strings, its options and why it is awake.
    #[command(alias = "status")]
    Show(EndpointTarget),
    /// List an endpoint's sessions with their client addresses, which Postgres does not see.
    #[command(after_help = examples(&["endpoint sessions acme-main --pid 4711"]))]
    Sessions {
        #[command(flatten)]
        target: EndpointTarget,
        /// Only the session that has this backend, as in `pg_stat_activity`.
        #[arg(long, value_name = "PID", value_parser = clap::value_parser!(u32).range(1..))]
        pid: Option<u32>,
    },
    /// Change an endpoint's options.
    ///
    /// Postgres settings apply at the next start, the others at once.
    #[command(after_help = examples(&[
        "endpoint update dev --idle-timeout 1m --idle-policy park",
        "endpoint update main --readers 2 --max-lag 5s",
        "endpoint update acme-main --idle-timeout none --memory 8GiB --set shared_buffers=2GB --pool-size 20",
    ]))]
    Update {
        #[command(flatten)]
        target: EndpointTarget,
        #[command(flatten)]
        options: EndpointOptions,
        /// Remove a Postgres setting; repeatable.
        #[arg(long, value_name = "NAME")]
        unset: Vec<String>,
    },
    /// Start an endpoint's compute without connecting to it.
    Start(EndpointTarget),
    /// Stop an endpoint's compute until the next connection.
    Suspend {
        #[command(flatten)]
        target: EndpointTarget,
        /// Also end sessions that are active or hold state.
        #[arg(long)]
        force: bool,
    },
    /// Restart an endpoint's compute. Without --handover, this ends all its sessions.
    #[command(after_help = examples(&[
        "endpoint restart acme-main --handover",
        "endpoint restart acme-main --handover --to-agent host2 --force",
    ]))]
    Restart {
        #[command(flatten)]
        target: EndpointTarget,
        /// Keep the connections: clients wait between transactions and continue on the new compute.
        #[arg(long)]
        handover: bool,
        /// Move the endpoint to this agent.
        #[arg(long, requires = "handover", value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        to_agent: Option<String>,
        /// End the sessions that cannot be carried over, instead of failing.
        #[arg(long, requires = "handover")]
        force: bool,
        /// How long each attempt waits for open transactions, up to 20s. Default: 2s.
        #[arg(long, requires = "handover", value_name = "DURATION", value_parser = lakebed_input::duration)]
        wait: Option<Duration>,
        /// How long to repeat blocked attempts, up to 10m. Default: 10s.
        #[arg(long, requires = "handover", value_name = "DURATION", value_parser = lakebed_input::duration)]
        retry_for: Option<Duration>,
    },
    /// Give a role a password, and print a connection string that contains it.
    ///
    /// Remote clients of the gateway always need one. This is ALTER ROLE, so it replaces the role's password on the
    /// endpoint's branch, and new branches inherit it. A reset or restore keeps it.
    #[command(after_help = examples(&[
        "endpoint password acme-main",
        "endpoint password dev --role app --stdin",
    ]))]
    Password {
        #[command(flatten)]
        target: EndpointTarget,
        /// An existing role. Default: the endpoint's admin role.
        #[arg(long)]
        role: Option<String>,
        /// Read the password from the first line of standard input, instead of generating one.
        #[arg(long)]
        stdin: bool,
    },
    /// Delete an endpoint and stop its compute. The branch and its data stay.
    Delete(EndpointTarget),
}

impl EndpointCommand {
    /// The existing endpoint that it acts on.
    pub fn target(&mut self) -> Option<&mut EndpointTarget> {
        match self {
            Self::Create { .. } | Self::List(_) => None,
            Self::Show(target)
            | Self::Start(target)
            | Self::Delete(target)
            | Self::Update { target, .. }
            | Self::Sessions { target, .. }
            | Self::Suspend { target, .. }
            | Self::Restart { target, .. }
            | Self::Password { target, .. } => Some(target),
        }
    }
}

#[derive(Debug, Args)]
pub struct EndpointTarget {
    /// Name of the endpoint, or TENANT/BRANCH for a branch's primary endpoint.
    #[arg(value_name = "ENDPOINT")]
    pub name: String,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Where and as which role a Postgres client connects.
#[derive(Debug, Args)]
pub struct SessionArgs {
    /// Branch name, or TENANT/BRANCH. A branch in --connect replaces the default.
    #[arg(default_value = "main")]
    pub branch: String,
    /// Connect to this endpoint, such as a replica, instead of a branch's primary.
    #[arg(long, conflicts_with = "branch", value_name = "ENDPOINT")]
    pub endpoint: Option<String>,
    /// Role to connect as. Default: the endpoint's admin role.
    #[arg(long, short = 'U')]
    pub role: Option<String>,
    /// Database to connect to.
    #[arg(long, short, default_value = "postgres")]
    pub database: String,
    /// Connect through the endpoint's connection pool.
    #[arg(long)]
    pub pooled: bool,
    /// Connect to one of the branch's readers; see `lakebed endpoint update --readers`.
    #[arg(long)]
    pub read_only: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct PsqlArgs {
    #[command(flatten)]
    pub session: SessionArgs,
    /// Read the branch as of this time or LSN, on a temporary read-only endpoint. The passwords of that moment apply.
    #[arg(long, value_name = "TIME|LSN", conflicts_with_all = ["endpoint", "pooled", "read_only"])]
    pub at: Option<String>,
    /// Arguments for psql, after `--`.
    #[arg(last = true, value_name = "ARGUMENTS")]
    pub arguments: Vec<OsString>,
}
