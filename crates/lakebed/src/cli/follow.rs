//! Arguments of `lakebed follow`.

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use lakebed_input::{self as input, Bound, Seconds};
use lakebed_types::Lsn;

use super::{ClientArgs, examples};

#[derive(Debug, Subcommand)]
pub enum FollowCommand {
    /// Check a Postgres server, copy it into a new tenant, and keep the copy current.
    #[command(after_help = examples(&[
        "follow create shop --from postgresql://keeper@db1,db2/",
        "follow create shop --from postgresql://owner@managed.example.com/shop --logical --check",
    ]))]
    Create(NewFollowerArgs),
    /// List followers with their phase and lag.
    List {
        /// Only those of this tenant.
        #[arg(long, value_parser = NonEmptyStringValueParser::new())]
        tenant: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show a follower's phase, lag and problems, and the WAL that it retains on the source.
    Show(FollowerTarget),
    /// Change a follower's source, password or schedule, and restart its feed.
    Update {
        #[command(flatten)]
        target: FollowerTarget,
        /// The new connection string of the same source.
        #[arg(long, value_name = "URL")]
        from: Option<String>,
        /// The interval of scheduled refreshes, or `none`.
        #[arg(long, value_name = "DURATION")]
        every: Option<Bound<Seconds>>,
    },
    /// Make a follower the primary, once its source has stopped and everything has arrived.
    #[command(after_help = examples(&["follow promote shop/main --check", "follow promote shop/main"]))]
    Promote(PromoteArgs),
    /// Stop a branch's primary, print its last LSN, and follow another region.
    Demote {
        #[command(flatten)]
        target: FollowerTarget,
        /// The server that is, or is about to be, the primary.
        #[arg(long, value_name = "URL")]
        from: String,
        /// Even if that server is unreachable or has not caught up.
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation on a terminal.
        #[arg(long, short)]
        yes: bool,
    },
    /// Take a new copy under the same name. Child branches keep their data.
    Refresh {
        #[command(flatten)]
        target: FollowerTarget,
        /// Return before the copy is complete.
        #[arg(long)]
        no_wait: bool,
    },
    /// Remove a logical follower's publications and slots, for a migration of the source. `follow refresh` resumes.
    Pause(FollowerTarget),
    /// Stop following, and drop the slot on the source. The branch remains.
    Delete {
        #[command(flatten)]
        target: FollowerTarget,
        /// Also drop the slots and publications that a promotion has created for the old source.
        #[arg(long)]
        drop_way_back: bool,
        /// Even if the slot cannot be dropped.
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation on a terminal.
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub struct FollowerTarget {
    /// The branch. A tenant alone means its branch `main`.
    #[arg(value_name = "TENANT[/BRANCH]")]
    pub follower: String,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct NewFollowerArgs {
    /// The source, as agents reach it: `postgresql://USER@HOST[,HOST...]/`.
    ///
    /// PGPASSWORD, ~/.pgpass, PGSSLMODE and the like apply as in psql. The controllers store the password and root certificates.
    #[arg(long, env = "LAKEBED_FROM", hide_env_values = true, value_name = "URL")]
    pub from: String,
    /// Only check the source, and change nothing.
    #[arg(long)]
    pub check: bool,
    /// Use logical replication, for a managed service.
    #[arg(long)]
    pub logical: bool,
    /// A database to follow with --logical; repeatable. Default: all.
    #[arg(long = "database", value_name = "NAME", requires = "logical")]
    pub databases: Vec<String>,
    /// A schema to leave out of each database with --logical; repeatable.
    #[arg(long, value_name = "NAME", requires = "logical")]
    pub omit_schema: Vec<String>,
    /// An extension to leave out of each database with --logical; repeatable.
    #[arg(long, value_name = "NAME", requires = "logical")]
    pub omit_extension: Vec<String>,
    /// An existing publication of all followed tables, for a role that does not own them all.
    #[arg(long, value_name = "NAME", requires = "logical", conflicts_with = "every", value_parser = NonEmptyStringValueParser::new())]
    pub publication: Option<String>,
    /// Take a new copy this often. With --logical, nothing is replicated in between, and no slot is needed.
    #[arg(long, value_name = "DURATION", value_parser = input::positive_seconds)]
    pub every: Option<u32>,
    /// Accept a source without `max_slot_wal_keep_size`, whose disk fills if the follower stalls.
    #[arg(long)]
    pub allow_unlimited_retention: bool,
    /// Name of the replication slot. Default: generated.
    #[arg(long, value_name = "NAME")]
    pub slot: Option<String>,
    /// The superuser as which agents log in to the branch. Default: the source's first.
    #[arg(long, value_name = "ROLE")]
    pub admin_role: Option<String>,
    /// Limit on the copy per second, 32KiB to 1GiB.
    #[arg(long, value_name = "SIZE", value_parser = input::backup_rate_kib, conflicts_with = "logical")]
    pub max_rate: Option<u32>,
    /// Number of shards; 0 uses the controller's default.
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub shards: u32,
    /// Number of safekeepers; 0 uses the controller's default.
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub safekeepers: u32,
    /// Encrypt the tenant under this key: file:///PATH, vault://MOUNT/KEY or aws-kms://KEY.
    #[arg(long, value_name = "URI")]
    pub encryption_key: Option<String>,
    /// Return before the copy is complete.
    #[arg(long)]
    pub no_wait: bool,
    #[command(flatten)]
    pub target: FollowerTarget,
}

#[derive(Debug, Args)]
pub struct PromoteArgs {
    /// Only rehearse, and list what does not carry over.
    #[arg(long)]
    pub check: bool,
    /// Do not wait for the source. Its commits that have not arrived are not on the new primary.
    #[arg(long, conflicts_with = "lsn")]
    pub force: bool,
    /// The LSN that `follow demote` printed in the other region.
    #[arg(long)]
    pub lsn: Option<Lsn>,
    /// Retain no WAL for the old source.
    #[arg(long)]
    pub no_way_back: bool,
    /// Where the source of a logical follower reaches this branch, without a password.
    #[arg(long, value_name = "URL", conflicts_with = "no_way_back")]
    pub way_back_url: Option<String>,
    /// How long to wait for the source to stop.
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = input::positive_seconds)]
    pub timeout: u32,
    /// Return once the promotion has begun.
    #[arg(long)]
    pub no_wait: bool,
    /// Do not ask for confirmation of --force on a terminal.
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub target: FollowerTarget,
}
