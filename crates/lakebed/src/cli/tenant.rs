//! Arguments of `lakebed tenant`.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use lakebed_input::{Bound, Bytes, Seconds};

use super::{ClientArgs, DeleteArgs, ProgramArgs, examples};
use crate::client::import::ImportArgs;

#[derive(Debug, Args)]
pub struct TenantArgs {
    #[command(subcommand)]
    pub command: TenantCommand,
}

#[derive(Debug, Args)]
pub struct LimitArgs {
    /// Name of the tenant.
    #[arg(value_name = "TENANT")]
    pub name: String,
    /// Limit on the size of each branch's databases, such as 50GiB, or `none`.
    #[arg(long, value_name = "SIZE")]
    pub database_size: Option<Bound<Bytes>>,
    /// Limit on branches, without snapshots, or `none`.
    #[arg(long, value_name = "N")]
    pub branches: Option<Bound<u64>>,
    /// Limit on running endpoints, including replicas, or `none`.
    #[arg(long, value_name = "N")]
    pub computes: Option<Bound<u64>>,
    /// Limit on the local files of each new branch or endpoint whose parent has none, or `none`.
    #[arg(long, value_name = "SIZE")]
    pub local_disk: Option<Bound<Bytes>>,
    /// Size of each new branch or endpoint that is given no limits, such as 2 or 0.25..4, or `none`.
    #[arg(long, value_name = "CPUS[xMEMORY]", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub size: Option<String>,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub enum TenantCommand {
    /// Create an empty tenant, or import a cleanly stopped Postgres cluster.
    #[command(after_help = examples(&[
        "tenant create acme --window '14 days'",
        "tenant create acme --from /var/lib/postgresql/15/main",
    ]))]
    Create {
        /// Name of the tenant.
        #[arg(value_name = "TENANT")]
        name: String,
        /// Name of its first branch.
        #[arg(long, default_value = "main", value_name = "NAME")]
        branch: String,
        /// Number of shards; 0 uses the controller's default.
        #[arg(long, default_value_t = 0, value_name = "N")]
        shards: u32,
        /// Number of safekeepers; 0 uses the controller's default, or all of a smaller `lakebed up`.
        #[arg(long, default_value_t = 0, value_name = "N")]
        safekeepers: u32,
        /// Data directory to import instead of running initdb.
        #[arg(long, value_name = "DIR")]
        from: Option<PathBuf>,
        #[command(flatten)]
        import: ImportArgs,
        /// History retention period, such as 12h or '7 days'; `none` retains all history. Default: 7d.
        #[arg(long, value_name = "DURATION")]
        window: Option<Bound<Seconds>>,
        /// Retain at most this much WAL as history, such as 10GB. The tighter limit applies. Default: no
        /// limit.
        #[arg(long, value_name = "SIZE")]
        window_bytes: Option<Bound<Bytes>>,
        /// Encrypt its data under this key: file:///PATH, vault://MOUNT/KEY or aws-kms://KEY.
        #[arg(long, value_name = "URI")]
        encryption_key: Option<String>,
        /// Print only the connection string.
        #[arg(long, short)]
        quiet: bool,
        #[command(flatten)]
        programs: ProgramArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Change a tenant's history retention, page image thresholds or secondaries.
    ///
    /// Omitted settings are unchanged. A longer retention period does not recover history that has already
    /// expired.
    #[command(group(ArgGroup::new("setting").required(true).multiple(true)))]
    #[command(after_help = examples(&[
        "tenant set default --window 30d --window-bytes 100GiB",
    ]))]
    Set {
        /// Name of the tenant.
        #[arg(value_name = "TENANT")]
        name: String,
        /// History retention period, such as 12h or '7 days'; `none` retains all history.
        #[arg(long, group = "setting", value_name = "DURATION")]
        window: Option<Bound<Seconds>>,
        /// Retain at most this much WAL as history, or `none` for no limit. The tighter limit applies.
        #[arg(long, group = "setting", value_name = "SIZE")]
        window_bytes: Option<Bound<Bytes>>,
        /// Store a page image after this many changes to the page, 1 to 10000; `none` uses the pageserver's
        /// setting.
        ///
        /// A lower value makes reads faster and writes more data.
        #[arg(long, value_name = "N", group = "setting")]
        image_deltas: Option<Bound<u32>>,
        /// Store a page image after this volume of changes, up to 16MiB; `none` uses the pageserver's
        /// setting.
        #[arg(long, group = "setting", value_name = "SIZE")]
        image_bytes: Option<Bound<Bytes>>,
        /// Keep each shard's hot layers on a second pageserver, in another zone if possible, for a faster
        /// failover.
        #[arg(long, group = "setting", value_name = "on|off", value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
        secondaries: Option<bool>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show or change a tenant's limits on database size, branches and running computes.
    ///
    /// Omitted limits are unchanged. Nothing that exceeds a new limit is stopped or deleted.
    #[command(after_help = examples(&[
        "tenant limits acme",
        "tenant limits acme --database-size 50GiB --branches 20 --computes 5",
    ]))]
    Limits(LimitArgs),
    /// Encrypt a tenant's WAL and pages while it is in use.
    ///
    /// New data is encrypted at once, and existing data is rewritten in the background. This cannot be undone, and
    /// the data is lost if the key is.
    #[command(after_help = examples(&[
        "tenant encrypt acme --encryption-key vault://transit/acme",
    ]))]
    Encrypt {
        /// Name of the tenant.
        #[arg(value_name = "TENANT")]
        name: String,
        /// The key: file:///PATH, vault://MOUNT/KEY or aws-kms://KEY.
        #[arg(long, value_name = "URI")]
        encryption_key: String,
        /// Return without waiting until no plaintext is left; `lakebed key status` shows the progress.
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Change the key of an encrypted tenant, without rewriting its data.
    ///
    /// Both keys must be usable until the rotation is complete. Run `lakebed key usage` before you destroy the old one.
    #[command(after_help = examples(&[
        "tenant rotate-key acme",
        "tenant rotate-key acme --encryption-key file:///etc/lakebed/keys/acme-2.key",
    ]))]
    RotateKey {
        /// Name or ID of the tenant, which may be a deleted one.
        #[arg(value_name = "TENANT")]
        name: String,
        /// The new key. Default: the newest version of the present key in Vault or AWS KMS.
        #[arg(long, value_name = "URI")]
        encryption_key: Option<String>,
        /// Return without waiting for the nodes; `lakebed key status` shows the progress.
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Split a tenant into more shards while it is in use.
    #[command(after_help = examples(&[
        "tenant split acme 8",
    ]))]
    Split {
        /// Name of the tenant.
        #[arg(value_name = "TENANT")]
        name: String,
        /// New number of shards, a multiple of the current number.
        #[arg(required_unless_present = "abort", conflicts_with = "abort")]
        shards: Option<u32>,
        /// Abort a split that has not taken effect yet.
        #[arg(long)]
        abort: bool,
        /// Return without waiting for the split to complete.
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Move a shard to another pageserver.
    ///
    /// Until the next `lakebed node rebalance`, only failures and drains move the tenant's shards automatically.
    #[command(after_help = examples(&[
        "tenant move-shard acme 0 102",
    ]))]
    MoveShard {
        /// Name of the tenant.
        #[arg(value_name = "TENANT")]
        name: String,
        /// Shard number, starting at 0.
        shard: u32,
        /// ID, name or address of the pageserver.
        node: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show a tenant's settings and branches.
    Show {
        /// Name of the tenant. Default: that of the context, of --connect or of the token.
        tenant: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the tenants.
    List {
        /// List those that are deleted and can be restored.
        #[arg(long)]
        deleted: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a tenant with all its branches.
    ///
    /// Its computes stop and its name is free at once. It can be restored for a grace period, seven days by
    /// default.
    #[command(after_help = examples(&[
        "tenant delete acme",
        "tenant delete acme --purge --yes",
    ]))]
    Delete {
        /// Name of the tenant.
        #[arg(value_name = "TENANT")]
        name: String,
        #[command(flatten)]
        how: DeleteArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Restore a deleted tenant within its grace period.
    #[command(after_help = examples(&[
        "tenant undelete acme --as acme-old",
    ]))]
    Undelete {
        /// Name that the tenant had, or its ID from `lakebed tenant list --deleted`. A name selects the tenant
        /// that was deleted last.
        name: String,
        /// Restore it under another name.
        #[arg(long = "as", value_name = "NAME")]
        new_name: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Refuse deletion of a tenant.
    Protect {
        /// Name of the tenant.
        #[arg(value_name = "TENANT")]
        name: String,
        /// Allow deletion again.
        #[arg(long)]
        off: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
}
