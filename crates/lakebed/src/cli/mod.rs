//! The command line: one module of arguments for each command. Doc comments here are the `--help` text and the
//! source of `docs/reference/cli.md`.

mod branch;
mod cluster;
mod common;
mod compute;
mod config;
mod context;
mod conventions;
mod doctor;
mod endpoint;
mod explain;
mod follow;
mod help;
mod key;
mod lake;
mod operation;
mod parse;
mod platform;
mod recovery;
mod roles;
mod safekeeper;
mod security;
mod snapshot;
mod storage;
mod tenant;
mod up;
mod usage;
mod verify_wal;
mod wal_client;

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use clap_complete::Shell;
use lakebed_bench::BenchArgs;

pub use self::branch::*;
pub use self::cluster::*;
pub use self::common::*;
pub use self::compute::*;
pub use self::config::*;
pub use self::context::*;
pub use self::doctor::*;
pub use self::endpoint::*;
pub use self::explain::*;
pub use self::follow::*;
pub use self::help::{command, examples, print_completions, write_man_pages};
pub use self::key::*;
pub use self::lake::*;
pub use self::operation::*;
pub use self::parse::{Given, parse};
pub use self::platform::*;
pub use self::recovery::*;
pub use self::roles::*;
pub use self::safekeeper::*;
pub use self::security::*;
pub use self::snapshot::*;
pub use self::storage::*;
pub use self::tenant::*;
pub use self::up::*;
pub use self::usage::*;
pub use self::verify_wal::*;
pub use self::wal_client::*;
use crate::draw::DrawArgs;

/// Nodes and `lakebed version` omit the profile, because their versions are compared.
const VERSION_AND_PROFILE: &str = concat!(env!("LAKEBED_VERSION"), " [", env!("LAKEBED_PROFILE"), "]");

/// Storage for unmodified Postgres, with replicated WAL, copy-on-write branches and point-in-time restore.
#[derive(Debug, Parser)]
#[command(name = "lakebed", version = VERSION_AND_PROFILE, propagate_version = true)]
pub struct Cli {
    /// Format of results. `json` has the shapes of the HTTP API, with lists as arrays and errors as problem documents.
    #[arg(long, short, global = true, display_order = 900, value_name = "FORMAT")]
    pub output: Option<crate::output::Format>,
    /// Print results as JSON in the older shapes, one object a line.
    #[arg(long, global = true, display_order = 901)]
    pub json: bool,
    /// Print connection strings without `options` and `%`, which some drivers and migration tools refuse.
    #[arg(long, global = true, display_order = 902)]
    pub portable: bool,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a complete tier and Postgres on this machine.
    ///
    /// Starts a controller, safekeepers, pageservers, a gateway and a compute on branch `main`, then prints a
    /// connection string. Ctrl-C or `lakebed down` stops them. The next start resumes with the same data.
    #[command(after_help = examples(&[
        "up",
        "up --detach --dir /srv/lakebed --listen 5433 --set shared_buffers=1GB",
    ]))]
    Up(UpArgs),
    /// Stop `lakebed up` and wait for it. The data stays.
    #[command(visible_alias = "stop")]
    Down(DownArgs),
    /// Print the log of Postgres on a branch or endpoint, or the logs of the services of `lakebed up`.
    #[command(after_help = examples(&[
        "logs main --follow",
        "logs shop/main --since '1 day ago' --output json",
        "logs pageserver --tail 100",
    ]))]
    Logs(LogsArgs),
    /// Print the version of this program.
    Version,
    /// Run a controller, which tracks tenants, branches and their placement, or remove one.
    #[command(subcommand_negates_reqs = true)]
    #[command(after_help = examples(&[
        "controller --config /etc/lakebed/controller.toml",
    ]))]
    Controller(ControllerArgs),
    /// Run a safekeeper, which stores WAL, or manage a branch's safekeepers.
    ///
    /// `lakebed safekeepers` is an alias of this command.
    #[command(subcommand_negates_reqs = true)]
    #[command(after_help = examples(&[
        "safekeeper --config /etc/lakebed/safekeeper.toml",
        "safekeeper status acme/main",
    ]))]
    #[command(alias = "safekeepers")]
    Safekeeper(SafekeeperArgs),
    /// Run a pageserver, which serves pages at any retained LSN.
    #[command(after_help = examples(&[
        "pageserver --config /etc/lakebed/pageserver.toml",
    ]))]
    Pageserver(RoleArgs),
    /// Run a gateway, which serves all endpoints on one Postgres port.
    #[command(after_help = examples(&[
        "gateway --config /etc/lakebed/gateway.toml",
    ]))]
    Gateway(GatewayArgs),
    /// Run an agent, which starts and suspends the computes of one host.
    #[command(after_help = examples(&[
        "agent --config /etc/lakebed/agent.toml",
    ]))]
    Agent(AgentArgs),
    /// Manage endpoints: connection strings, read replicas, scale to zero and pooling.
    Endpoint(EndpointArgs),
    /// Open psql on a branch, waking it if necessary.
    #[command(after_help = examples(&[
        "psql dev",
        "psql main --at '10 minutes ago'",
        "psql --endpoint reports -- -c 'select count(*) from orders'",
    ]))]
    Psql(PsqlArgs),
    /// Print a branch's connection string.
    ///
    /// The string stays the same after a reset or a restore. It has no password; `lakebed endpoint password` sets one.
    #[command(after_help = examples(&[
        "connection-string dev --portable",
        "connection-string acme/main --role app --database shop --pooled",
    ]))]
    ConnectionString(SessionArgs),
    /// Save a cluster's address and credentials as the current context.
    ///
    /// They are saved only if the cluster accepts them. Later commands then need no --connect or --credentials.
    #[command(after_help = examples(&[
        "login lakebed://controller:7000/acme --name prod --credentials pki/client --with-token",
        "login --dir /srv/lakebed --name dev",
    ]))]
    Login(LoginArgs),
    /// Delete a saved context and its copy of the token.
    Logout(LogoutArgs),
    /// List the saved contexts, or switch between them.
    #[command(subcommand)]
    Context(ContextCommand),
    /// Start, stop or run Postgres on a branch, with a port of its own.
    ///
    /// The subcommands manage the computes of a running `lakebed up`. Without a subcommand, this runs one
    /// compute in the foreground.
    #[command(subcommand_negates_reqs = true)]
    #[command(after_help = examples(&[
        "compute start dev",
        "compute --connect lakebed://controller:7000/acme/main --pg-port 5432",
        "compute --config /etc/lakebed/compute.toml --local-cache 50GiB",
    ]))]
    Compute(ComputeArgs),
    /// Stream the WAL of an external Postgres server into the tier.
    #[command(after_help = examples(&[
        "wal-client --from postgresql://replicator@db.example.com/ --tenant acme",
    ]))]
    WalClient(WalClientArgs),
    /// Follow an existing Postgres or another region: branch it, or move to Lakebed.
    #[command(subcommand)]
    Follow(FollowCommand),
    /// Create, import and manage tenants (Postgres clusters).
    Tenant(TenantArgs),
    /// Create, list, reset, compare and delete branches.
    Branch(BranchArgs),
    /// Take, schedule and restore snapshots, which outlive the retention period.
    Snapshot(SnapshotArgs),
    /// Export tables to Iceberg or Delta, sync lake tables into Postgres, and make masked copies.
    Lake(LakeArgs),
    /// Make an encryption key file, or show the state of the tenants' keys.
    Key(KeyArgs),
    /// Restore a branch to an earlier time or LSN.
    ///
    /// Stops Postgres and rewinds the branch; the next connection starts Postgres again. The branch keeps its name and
    /// connection string. Its previous state is preserved as another branch.
    #[command(after_help = examples(&[
        "restore main --at '5 minutes ago'",
        "restore main --at '2026-11-21 10:30:00+01' --keep-as main-old",
    ]))]
    Restore(RestoreArgs),
    /// List, show and cancel restores, resets, renames, upgrades and handovers.
    #[command(subcommand)]
    Operation(OperationCommand),
    /// Show the storage, store requests and compute time of tenants and branches, and what retains old data.
    #[command(after_help = examples(&[
        "usage",
        "usage --tenant acme --last 7d",
    ]))]
    Usage(UsageArgs),
    /// Compare and change the collation libraries that branches depend on.
    #[command(subcommand)]
    Platform(PlatformCommand),
    /// Show or change a branch's Postgres settings, even if it cannot start.
    Config(ConfigArgs),
    /// List, drain, decommission and rebalance safekeepers and pageservers.
    Node(NodeArgs),
    /// Recover a cluster from object storage, after losing its controllers or all disks.
    ///
    /// Start the controllers and nodes first, on empty directories where the disks are lost. The command restores
    /// all tenants and branches, and reports the last LSN of each. Running it again adds tenants that were left out.
    #[command(after_help = examples(&[
        "recover --from s3://lakebed/production --dry-run",
        "recover --from s3://lakebed/production --connect lakebed://controller:7000",
    ]))]
    Recover(RecoverArgs),
    /// Rehearse a disaster recovery on this machine, and read every branch.
    ///
    /// The command only reads the store, and contacts no node of its cluster. It exits with 0 if every branch
    /// was recovered and read.
    #[command(after_help = examples(&[
        "drill --from s3://lakebed/production",
        "drill --from s3://lakebed/replica --tenant acme --dir /mnt/scratch --json",
    ]))]
    Drill(DrillArgs),
    /// Show controllers, nodes, placement, operations and problems, and a tenant's branches.
    #[command(after_help = examples(&[
        "status",
        "status --connect lakebed://controller:7000/acme --json",
    ]))]
    Status(ClientArgs),
    /// Check a deployment, and say what to fix.
    ///
    /// Checks the nodes, the object store, clocks, disks, shared memory, versions, certificates, the spread over zones, the
    /// age of backups, lake jobs and followers. It needs to reach only a controller. The exit status is 1 if a check fails, otherwise 3 if one
    /// could not be completed, and otherwise 0.
    #[command(after_help = examples(&[
        "doctor",
        "doctor --connect lakebed://controller:7000 --store s3://lakebed/production --strict --json",
    ]))]
    Doctor(DoctorArgs),
    /// Make a CA, and TLS certificates for nodes and administrators.
    ///
    /// A later run uses the same CA, and replaces the certificates that it names.
    #[command(after_help = examples(&[
        "certs --out pki admin:alice controller:1=controller-1.internal safekeeper:1=safekeeper-1.internal,10.0.0.5",
    ]))]
    Certs(CertsArgs),
    /// Write the certificates and configuration files for a cluster of hosts with systemd.
    ///
    /// Run it again to renew the certificates, or with further hosts at the end of the list.
    #[command(after_help = examples(&["configure --out cluster --store s3://lakebed/production db1=a db2=b db3=c"]))]
    Configure(crate::configure::ConfigureArgs),
    /// Create, list and revoke access tokens.
    Token(TokenArgs),
    /// Show the changes and refusals in the control plane, oldest first.
    #[command(after_help = examples(&[
        "audit --tenant acme --since '1 day ago'",
    ]))]
    Audit(AuditArgs),
    /// Show how a pageserver reconstructs a page.
    Explain(ExplainArgs),
    /// Render a layer map or benchmark results as SVG.
    #[command(after_help = examples(&[
        "draw layers --branch acme/main --shard 0",
        "draw layers layers.json",
    ]))]
    Draw(DrawArgs),
    /// Run a benchmark on a temporary tier.
    #[command(after_help = examples(&[
        "bench commit --clients 1,8 --json",
    ]))]
    Bench(BenchArgs),
    /// Recover WAL from object storage.
    Wal(WalArgs),
    /// Check object storage for missing, corrupt and orphaned objects.
    #[command(after_help = examples(&[
        "scrub file:///var/lib/lakebed/objects --deep",
    ]))]
    Scrub(ScrubArgs),
    /// Check Lakebed's WAL replay against a stock Postgres cluster.
    ///
    /// Replays the cluster's WAL over a base backup and compares the pages with those that Postgres produced.
    #[command(after_help = examples(&[
        "verify-wal --base /backups/base --wal /backups/wal",
    ]))]
    VerifyWal(VerifyWalArgs),
    /// Print a shell completion script.
    ///
    /// In bash, zsh and fish it also completes the names of branches, tenants, endpoints, lake jobs and contexts.
    #[command(after_help = examples(&[
        "completions bash",
    ]))]
    Completions {
        /// Shell to generate the script for.
        shell: Shell,
    },
    /// Write the manual pages to a directory.
    #[command(after_help = examples(&[
        "man /usr/local/share/man/man1",
    ]))]
    Man {
        /// Directory for the pages; it is created if necessary.
        directory: PathBuf,
    },
}
