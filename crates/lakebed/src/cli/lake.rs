//! Arguments of `lakebed lake`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use lakebed_input::{Bytes, Seconds};
use lakebed_lake_spec::{NumericRule, TableName};

use super::{ClientArgs, examples};
use crate::roles::lake::ServeArgs;

#[derive(Debug, Args)]
pub struct LakeArgs {
    #[command(subcommand)]
    pub command: LakeCommand,
}

#[derive(Debug, Subcommand)]
pub enum LakeCommand {
    /// Mirror Postgres tables to Iceberg or Delta tables, continuously.
    ///
    /// The job copies the tables and then follows their changes. It needs `wal_level=logical`, which this command adds
    /// to the settings of the branch's endpoint if it is missing.
    #[command(after_help = examples(&[
        "lake export shop --table orders,customers --to ./lake --restart --wait",
        "lake export shop --branch acme/main --table sales.orders --to s3://lake/shop --format iceberg,delta",
        "lake export shop --table orders --to s3://lake/shop --catalog https://catalog.example.com --policy policy.toml",
    ]))]
    Export(LakeExportArgs),
    /// Keep a read-only Postgres table equal to an Iceberg or Delta table.
    #[command(after_help = examples(&[
        "lake sync scores --from s3://lake/scores --wait",
        "lake sync scores --from ./lake/scores --table ml.scores --mode continuous --primary-key id",
        "lake sync scores --catalog https://catalog.example.com --from analytics.scores",
    ]))]
    Sync(LakeSyncArgs),
    /// Copy a branch into a new tenant, through a policy of masks and row filters.
    #[command(after_help = examples(&[
        "lake copy staging --branch acme/main --policy policy.toml --wait",
        "lake copy ci --branch acme/main --schema-only --wait",
    ]))]
    Copy {
        #[command(flatten)]
        job: NewLakeJob,
        /// File with the column masks and row filters.
        #[arg(long, value_name = "FILE", required_unless_present = "schema_only")]
        policy: Option<PathBuf>,
        /// Leave every table empty, except those that --policy has rules for.
        #[arg(long)]
        schema_only: bool,
        /// Name of the new tenant. Default: the job's name.
        #[arg(long, value_name = "TENANT")]
        into: Option<String>,
        /// Take a new copy this often, and reset the tenant's branch `main` to it. Its other branches keep their data.
        #[arg(long, value_name = "DURATION", value_parser = lakebed_input::positive_seconds)]
        every: Option<u32>,
    },
    /// List the jobs of all tenants, or of the one in --connect.
    List(super::ListArgs),
    /// Show a job's source, target, lag and errors, and each of its tables.
    #[command(alias = "status")]
    Show {
        #[command(flatten)]
        job: LakeJobTarget,
        /// Print only the text of its policy.
        #[arg(long)]
        policy: bool,
    },
    /// Wait until a job has caught up.
    ///
    /// An export has caught up when its tables have all that was committed before this command, a synced table when it is
    /// loaded and all requested refreshes are done, and a copy when it is complete. A continuous synced table is refreshed first.
    /// The command fails with the job's error.
    Wait {
        #[command(flatten)]
        job: LakeJobTarget,
        /// Give up waiting after this long. The job continues.
        #[arg(long, default_value = "1h", value_name = "DURATION")]
        timeout: Seconds,
    },
    /// Refresh a synced table, retry an export's stopped tables, or repeat a failed or deleted copy.
    Refresh {
        #[command(flatten)]
        job: LakeJobTarget,
        #[command(flatten)]
        wait: LakeWait,
    },
    /// Erase deleted and overwritten values from an export's files now, and wait for that.
    ///
    /// Superseded snapshots expire before their retention period ends, so queries that still read them fail. A tagged
    /// snapshot keeps its values, and the job's status names it.
    #[command(after_help = examples(&["lake erase shop"]))]
    Erase {
        #[command(flatten)]
        job: LakeJobTarget,
        /// Give up waiting after this long. The erasure continues.
        #[arg(long, default_value = "1h", value_name = "DURATION")]
        timeout: Seconds,
    },
    /// Delete a tenant's mask key, because it has leaked or its wrapping key is lost.
    ///
    /// The tenant must have no job with a policy. The next such job gets a new key, so its masked values do not match
    /// those of earlier copies and exports.
    #[command(after_help = examples(&["lake delete-mask-key acme --yes"]))]
    DeleteMaskKey {
        /// Name or ID of the tenant.
        tenant: String,
        /// Confirm the deletion, which cannot be undone.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Stop a job until it is resumed.
    ///
    /// An export retains WAL meanwhile, up to its --max-wal. A copy starts again from the beginning.
    Pause(LakeJobTarget),
    /// Continue a paused job.
    Resume(LakeJobTarget),
    /// Delete a job. The lake tables, the synced table or the complete copy stay.
    ///
    /// A worker first removes the job's replication slot, publication and triggers from Postgres.
    Delete {
        #[command(flatten)]
        job: LakeJobTarget,
        /// Delete it without that cleanup, for example when no worker runs. The slot is still dropped.
        #[arg(long)]
        force: bool,
        /// Give up waiting for the cleanup after this long. It continues.
        #[arg(long, default_value = "1m", value_name = "DURATION", conflicts_with = "force")]
        timeout: Seconds,
    },
    /// Run a worker, which carries out jobs.
    Serve(ServeArgs),
}

#[derive(Debug, Args)]
pub struct NewLakeJob {
    /// Name of the job, unique in the cluster.
    pub name: String,
    /// Its branch: BRANCH or TENANT/BRANCH.
    #[arg(long, default_value = "main")]
    pub branch: String,
    #[command(flatten)]
    pub wait: LakeWait,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct LakeJobTarget {
    /// Name of the job.
    #[arg(value_name = "JOB")]
    pub name: String,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Clone, Copy, Debug, Args)]
pub struct LakeWait {
    /// Wait until the job has caught up, as `lakebed lake wait` does.
    #[arg(long)]
    pub wait: bool,
    /// Give up waiting after this long. The job continues.
    #[arg(long, default_value = "1h", value_name = "DURATION", requires = "wait")]
    pub timeout: Seconds,
}

#[derive(Debug, Args)]
pub struct LakeCatalogArgs {
    /// URL of an Iceberg REST catalog, without /v1.
    #[arg(long, value_name = "URL")]
    pub catalog: Option<String>,
    /// The catalog's warehouse, if it has several.
    #[arg(long, value_name = "NAME", requires = "catalog")]
    pub warehouse: Option<String>,
    /// Name of a file in the workers' secrets directory, with the catalog's token or client credentials.
    #[arg(long, value_name = "NAME", requires = "catalog")]
    pub catalog_secret: Option<String>,
}

#[derive(Debug, Args)]
pub struct LakeExportArgs {
    #[command(flatten)]
    pub job: NewLakeJob,
    /// Tables, written as in SQL; repeatable. The default schema is `public`.
    #[arg(long = "table", required = true, value_name = "TABLE,...")]
    pub tables: Vec<String>,
    /// Where the lake tables go: a directory on the worker's host, or s3://, gs:// or az://BUCKET/PREFIX.
    #[arg(long, value_name = "LOCATION")]
    pub to: String,
    /// Table formats. Both can describe the same data files.
    #[arg(
        long = "format",
        default_value = "iceberg",
        value_delimiter = ',',
        value_name = "FORMAT,..."
    )]
    pub formats: Vec<LakeFormat>,
    /// Database that has the tables.
    #[arg(long, short, default_value = lakebed_lake_spec::defaults::DATABASE)]
    pub database: String,
    #[command(flatten)]
    pub catalog: LakeCatalogArgs,
    /// The catalog's namespace for all tables. Default: each table's schema.
    #[arg(long, value_name = "NAME", requires = "catalog")]
    pub namespace: Option<String>,
    /// File with column masks and row filters to apply.
    #[arg(long, value_name = "FILE")]
    pub policy: Option<PathBuf>,
    /// Time between commits to the lake, 100ms to 1h. Default: 10s.
    #[arg(long, value_name = "DURATION", value_parser = lakebed_input::duration)]
    pub commit_interval: Option<Duration>,
    /// How long superseded snapshots stay readable, up to 365d. Iceberg lists at most the newest 10,000. Default: 1h.
    #[arg(long, value_name = "DURATION")]
    pub retain_snapshots: Option<Seconds>,
    /// WAL that the job may retain, at least 32MiB. Beyond it, the tables are copied again. Default: 10GiB.
    #[arg(long, value_name = "SIZE")]
    pub max_wal: Option<Bytes>,
    /// Write null for a value that the format cannot hold, such as an infinite date, instead of stopping its table.
    #[arg(long)]
    pub null_unrepresentable: bool,
    /// Decimal type for `numeric` columns that would become text, such as 38,9 for all or orders.total=12,2 for one;
    /// repeatable.
    #[arg(long, value_name = "[TABLE.COLUMN=]PRECISION,SCALE")]
    pub numeric: Vec<NumericRule>,
    /// Restart the endpoint if it is running without `wal_level=logical`. This ends its sessions.
    #[arg(long)]
    pub restart: bool,
}

#[derive(Debug, Args)]
pub struct LakeSyncArgs {
    #[command(flatten)]
    pub job: NewLakeJob,
    /// The lake table: its directory or s3://, gs:// or az:// address; with --catalog, NAMESPACE.TABLE, in which a part
    /// with a dot is double-quoted.
    #[arg(long, value_name = "LOCATION")]
    pub from: String,
    /// The table to create, written as in SQL. Default: the job's name with `_` for `-` and `.`, in schema `public`.
    #[arg(long)]
    pub table: Option<TableName>,
    /// When the table is refreshed.
    #[arg(long, default_value = "snapshot")]
    pub mode: LakeSyncMode,
    /// Columns of the primary key, named exactly as in the lake table. Required except in snapshot mode.
    #[arg(long, value_delimiter = ',', value_name = "COLUMN,...")]
    pub primary_key: Vec<String>,
    /// Format of the lake table. Default: detected.
    #[arg(long, conflicts_with = "catalog")]
    pub format: Option<LakeFormat>,
    /// Database in which the table is created.
    #[arg(long, short, default_value = lakebed_lake_spec::defaults::DATABASE)]
    pub database: String,
    #[command(flatten)]
    pub catalog: LakeCatalogArgs,
    /// With --catalog: the address of a store that contains the table, to give its endpoint and region.
    #[arg(long, value_name = "LOCATION", requires = "catalog")]
    pub store: Option<String>,
    /// Time between checks of the lake table in continuous mode, 100ms to 1d. Default: 10s.
    #[arg(long, value_name = "DURATION", value_parser = lakebed_input::duration)]
    pub poll_interval: Option<Duration>,
    /// Columns to load, named exactly as in the lake table. Default: all.
    #[arg(long, value_delimiter = ',', value_name = "COLUMN,...")]
    pub columns: Vec<String>,
    /// Give a column of the lake table another name in Postgres; repeatable.
    #[arg(long, value_name = "COLUMN=NAME")]
    pub rename: Vec<String>,
    /// The writer's time zone, such as America/Los_Angeles, for instants that the lake table stores without one.
    #[arg(long, value_name = "ZONE")]
    pub source_time_zone: Option<String>,
    /// Cut timestamps to microseconds, instead of stopping at one that has nanoseconds.
    #[arg(long)]
    pub truncate_nanoseconds: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum LakeFormat {
    /// Apache Iceberg.
    Iceberg,
    /// Delta Lake.
    Delta,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum LakeSyncMode {
    /// By `lakebed lake refresh`, which loads all rows.
    Snapshot,
    /// By `lakebed lake refresh`, which applies the changes.
    Triggered,
    /// Whenever the lake table has a new version.
    Continuous,
}
