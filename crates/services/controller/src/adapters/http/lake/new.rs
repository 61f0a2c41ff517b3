//! The body of a request for a new lake job, and its defaults.

use std::collections::BTreeMap;

use lakebed_lake_spec::{
    Catalog, CopySpec, Definition, ExportSpec, Format, InvalidSpec, Options, Spec, SyncMode, SyncSource,
    SyncSpec, TableName, defaults,
};
use lakebed_proto::v1;
use serde::Deserialize;
use utoipa::ToSchema;

use crate::adapters::http::problem::Problem;
use crate::adapters::http::values::NewName;

/// A job to create: exactly one of `export`, `sync` and `copy`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewLakeJob {
    /// Unique in the cluster.
    name: NewName,
    /// Name or ID of the tenant.
    #[schema(example = "acme")]
    tenant: String,
    /// Default: main.
    branch: Option<NewName>,
    export: Option<NewExport>,
    sync: Option<NewSync>,
    copy: Option<NewCopy>,
}

/// Mirrors Postgres tables to the lake.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewExport {
    /// 1 to 500 tables, each written as in SQL. The default schema is `public`.
    tables: Vec<String>,
    /// `file:///DIRECTORY` on the workers' hosts, or `s3://`, `gs://` or `az://BUCKET/PREFIX`.
    to: String,
    /// Default: Iceberg.
    formats: Option<Vec<LakeFormat>>,
    /// Default: postgres.
    database: Option<String>,
    catalog: Option<LakeCatalog>,
    /// The catalog's namespace for all tables. Default: each table's schema.
    namespace: Option<String>,
    /// The text of a policy file.
    policy: Option<String>,
    #[schema(minimum = 100, maximum = 3600000, default = 10000)]
    commit_interval_ms: Option<u64>,
    #[schema(minimum = 1, maximum = 31536000, default = 3600)]
    retain_snapshots_seconds: Option<u64>,
    /// WAL that the job may retain: at least 32 MiB. Default: 10 GiB.
    max_wal_bytes: Option<u64>,
    /// Write null for a value that the format cannot hold, instead of stopping its table.
    null_unrepresentable: Option<bool>,
    /// Decimal types for `numeric` columns that would become text: `PRECISION,SCALE` for all, or
    /// `TABLE.COLUMN=PRECISION,SCALE` for one.
    numeric: Option<Vec<String>>,
}

/// Keeps a read-only Postgres table equal to a lake table.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewSync {
    /// The address of the lake table; with `catalog`, NAMESPACE.TABLE.
    from: String,
    /// The table to create, written as in SQL. Default: named after the job.
    table: Option<String>,
    /// Default: snapshot.
    mode: Option<LakeSyncMode>,
    /// Required except in snapshot mode.
    primary_key: Option<Vec<String>>,
    /// Default: detected.
    format: Option<LakeFormat>,
    /// Default: postgres.
    database: Option<String>,
    catalog: Option<LakeCatalog>,
    /// With `catalog`: the address of a store that contains the table, for its endpoint and region.
    store: Option<String>,
    #[schema(minimum = 100, maximum = 86400000, default = 10000)]
    poll_interval_ms: Option<u64>,
    /// The columns to load, named exactly as in the lake table. Default: all.
    columns: Option<Vec<String>>,
    /// The Postgres names of columns, by their names in the lake table.
    rename: Option<BTreeMap<String, String>>,
    /// The writer's time zone, for instants that the lake table stores without one.
    source_time_zone: Option<String>,
    /// Cut timestamps to microseconds, instead of stopping at one that has nanoseconds.
    truncate_nanoseconds: Option<bool>,
}

/// Copies a branch into a new tenant, through a policy.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewCopy {
    /// The text of a policy file. Required without `schema_only`.
    policy: Option<String>,
    /// Leave every table empty, except those that `policy` has rules for.
    schema_only: Option<bool>,
    /// Name of the new tenant. Default: the job's name.
    into: Option<NewName>,
    /// Renew the tenant's branch `main` this often.
    every_seconds: Option<u32>,
}

/// An Iceberg REST catalog.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct LakeCatalog {
    /// Without `/v1`.
    url: String,
    warehouse: Option<String>,
    /// The name of a file in the workers' secrets directory.
    secret: Option<String>,
}

/// An open table format.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum LakeFormat {
    Iceberg,
    Delta,
}

/// When a synced table is refreshed.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum LakeSyncMode {
    Snapshot,
    Triggered,
    Continuous,
}

impl From<LakeCatalog> for Catalog {
    fn from(given: LakeCatalog) -> Catalog {
        Catalog {
            url: given.url,
            warehouse: given.warehouse,
            secret: given.secret,
        }
    }
}

impl From<LakeFormat> for Format {
    fn from(format: LakeFormat) -> Format {
        match format {
            LakeFormat::Iceberg => Format::Iceberg,
            LakeFormat::Delta => Format::Delta,
        }
    }
}

impl From<InvalidSpec> for Problem {
    fn from(error: InvalidSpec) -> Problem {
        Problem::invalid(error.to_string())
    }
}

impl NewLakeJob {
    fn options(&self) -> Result<Options, InvalidSpec> {
        let mut options = Options::default();
        if let Some(export) = &self.export {
            let rules = export.numeric.iter().flatten();
            options.numeric = rules.map(|rule| rule.parse()).collect::<Result<_, _>>()?;
        }
        if let Some(sync) = &self.sync {
            options.columns = sync.columns.clone().unwrap_or_default();
            options.rename = sync.rename.clone().unwrap_or_default();
            options.source_time_zone.clone_from(&sync.source_time_zone);
            options.truncate_nanoseconds = sync.truncate_nanoseconds.unwrap_or_default();
        }
        options.every_seconds = self.copy.as_ref().and_then(|copy| copy.every_seconds);
        Ok(options)
    }

    pub fn into_request(self) -> Result<v1::CreateLakeJobRequest, Problem> {
        let options = self.options()?;
        let name = String::from(self.name);
        let spec = match (self.export, self.sync, self.copy) {
            (Some(export), None, None) => Spec::Export(export.into_spec()?),
            (None, Some(sync), None) => Spec::Sync(sync.into_spec(&name)?),
            (None, None, Some(copy)) => Spec::Copy(copy.into_spec(&name)?),
            _ => {
                return Err(Problem::invalid(
                    "give exactly one of `export`, `sync` and `copy`",
                ));
            }
        };
        Ok(v1::CreateLakeJobRequest {
            name,
            tenant: self.tenant,
            branch: NewName::or_default(self.branch),
            spec: Definition::new(spec, options).encode(),
        })
    }
}

impl NewExport {
    fn into_spec(self) -> Result<ExportSpec, Problem> {
        let formats = self.formats.unwrap_or_else(|| vec![LakeFormat::Iceberg]);
        Ok(ExportSpec {
            database: self.database.unwrap_or_else(|| defaults::DATABASE.to_owned()),
            tables: self
                .tables
                .iter()
                .map(|name| name.parse::<TableName>())
                .collect::<Result<_, _>>()?,
            location: self.to,
            formats: formats.into_iter().map(Format::from).collect(),
            catalog: self.catalog.map(Catalog::from),
            namespace: self.namespace,
            commit_interval_ms: self.commit_interval_ms.unwrap_or(defaults::COMMIT_INTERVAL_MS),
            retain_snapshots_seconds: self
                .retain_snapshots_seconds
                .unwrap_or(defaults::RETAIN_SNAPSHOTS_SECONDS),
            max_wal_bytes: self.max_wal_bytes.unwrap_or(defaults::MAX_WAL_BYTES),
            null_unrepresentable: self.null_unrepresentable.unwrap_or_default(),
            policy: self.policy,
        })
    }
}

impl NewSync {
    fn into_spec(self, job: &str) -> Result<SyncSpec, Problem> {
        let source = match (self.catalog, self.format, self.store) {
            (Some(catalog), None, store) => SyncSource::in_catalog(catalog.into(), &self.from, store)?,
            (None, format, None) => SyncSource::Location {
                location: self.from,
                format: format.map(Format::from),
            },
            _ => {
                return Err(Problem::invalid(
                    "`store` needs a `catalog`, and `format` excludes one",
                ));
            }
        };
        Ok(SyncSpec {
            database: self.database.unwrap_or_else(|| defaults::DATABASE.to_owned()),
            table: self
                .table
                .map_or_else(|| Ok(TableName::for_job(job)), |name| name.parse::<TableName>())?,
            source,
            mode: match self.mode {
                None | Some(LakeSyncMode::Snapshot) => SyncMode::Snapshot,
                Some(LakeSyncMode::Triggered) => SyncMode::Triggered,
                Some(LakeSyncMode::Continuous) => SyncMode::Continuous,
            },
            primary_key: self.primary_key.unwrap_or_default(),
            poll_interval_ms: self.poll_interval_ms.unwrap_or(defaults::POLL_INTERVAL_MS),
        })
    }
}

impl NewCopy {
    fn into_spec(self, job: &str) -> Result<CopySpec, Problem> {
        let policy = match (self.policy, self.schema_only) {
            (policy, Some(true)) => lakebed_policy::schema_only(&policy.unwrap_or_default())
                .map_err(|error| Problem::invalid(error.to_string()))?,
            (Some(policy), _) => policy,
            (None, _) => return Err(Problem::invalid("a copy needs `policy`, `schema_only` or both")),
        };
        Ok(CopySpec {
            tenant: self.into.map_or_else(|| job.to_owned(), String::from),
            policy,
        })
    }
}
