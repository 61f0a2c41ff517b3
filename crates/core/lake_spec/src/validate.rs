//! The limits of a job's settings. No error quotes an address, which may have been given with a secret in it.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use crate::{
    Catalog, Definition, ExportSpec, Format, Options, Spec, SyncMode, SyncSource, SyncSpec, TableName,
};

/// The most tables of an export, and in a status.
pub const MAX_TABLES: usize = 500;
/// Postgres's limit for an index.
const MAX_KEY_COLUMNS: usize = 32;
/// Postgres would silently cut a longer name.
const MAX_IDENTIFIER_BYTES: usize = 63;
/// The limit of Iceberg and Delta.
const MAX_PRECISION: u8 = 38;
/// The options of one job, as JSON.
const MAX_OPTIONS_BYTES: usize = 64 << 10;
const MAX_SOURCE_COLUMN_BYTES: usize = 1024;
const MAX_ADDRESS_BYTES: usize = 512;
const MAX_CATALOG_NAME_BYTES: usize = 255;
const MAX_NAMESPACE_LEVELS: usize = 16;
const COMMIT_INTERVAL_MS: RangeInclusive<u64> = 100..=3_600_000;
const POLL_INTERVAL_MS: RangeInclusive<u64> = 100..=86_400_000;
const RETAIN_SNAPSHOTS_SECONDS: RangeInclusive<u64> = 1..=365 * 86_400;
/// From two segments of the usual size.
const WAL_BYTES: RangeInclusive<u64> = 32 << 20..=1 << 50;

/// Why a job's settings are refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSpec(pub(crate) String);

type Checked = Result<(), InvalidSpec>;

macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Err(InvalidSpec(format!($($message)+)));
        }
    };
}

impl Spec {
    /// Checks all that needs neither the cluster's state nor the text of the policy.
    ///
    /// # Errors
    /// The first setting that is not acceptable.
    pub fn validate(&self) -> Result<(), InvalidSpec> {
        match self {
            Spec::Export(spec) => export(spec),
            Spec::Sync(spec) => sync(spec),
            Spec::Copy(spec) => identifier("the name of the new tenant", &spec.tenant),
        }
    }
}

impl Definition {
    /// As [`Spec::validate`], for a new job with options.
    ///
    /// # Errors
    /// The first setting that is not acceptable.
    pub fn validate(&self) -> Result<(), InvalidSpec> {
        self.spec.validate()?;
        let options = &self.options;
        ensure!(self.erasure.is_none(), "a new job has nothing to erase");
        ensure!(
            serde_json::to_vec(options).is_ok_and(|json| json.len() <= MAX_OPTIONS_BYTES),
            "the column options of a job take at most 64 KiB"
        );
        let has_sync_options = !options.columns.is_empty()
            || !options.rename.is_empty()
            || options.source_time_zone.is_some()
            || options.truncate_nanoseconds;
        match &self.spec {
            spec if options.every_seconds.is_some() => {
                ensure!(
                    matches!(spec, Spec::Copy(_)) && !has_sync_options && options.numeric.is_empty(),
                    "only a copy has a schedule, and it has no other option"
                );
                ensure!(
                    options.every_seconds != Some(0),
                    "the interval of a copy must be positive"
                );
                Ok(())
            }
            Spec::Export(spec) if !has_sync_options => export_options(spec, options),
            Spec::Sync(_) if options.numeric.is_empty() => sync_options(options),
            spec => {
                ensure!(
                    options.is_empty(),
                    "an option does not apply to the kind {}",
                    spec.kind()
                );
                Ok(())
            }
        }
    }
}

fn export_options(spec: &ExportSpec, options: &Options) -> Checked {
    let mut columns = BTreeSet::new();
    for rule in &options.numeric {
        ensure!(
            (1..=MAX_PRECISION).contains(&rule.precision) && rule.scale <= rule.precision,
            "a decimal type has a precision of 1 to {MAX_PRECISION}, and a scale of at most its precision"
        );
        ensure!(
            columns.insert(&rule.column),
            "two decimal types are given for the same columns"
        );
        if let Some((owner, column)) = &rule.column {
            table(owner)?;
            identifier("the name of a column", column)?;
            ensure!(
                spec.tables.contains(owner),
                "a decimal type is given for table {owner}, which the job does not export"
            );
        }
    }
    Ok(())
}

fn sync_options(options: &Options) -> Checked {
    ensure!(is_distinct(&options.columns), "a column is selected twice");
    let named = options.columns.iter().chain(options.rename.keys());
    let mut targets = BTreeSet::new();
    for source in named.collect::<BTreeSet<_>>() {
        text(
            "the name of a lake table's column",
            source,
            MAX_SOURCE_COLUMN_BYTES,
        )?;
        let target = options.synced_name(source).ok_or_else(|| {
            InvalidSpec(format!(
                "column {source:?} is renamed, so it must be selected too"
            ))
        })?;
        ensure!(targets.insert(target), "two columns would be named {target:?}");
    }
    for target in options.rename.values() {
        identifier("the new name of a column", target)?;
    }
    if let Some(zone) = &options.source_time_zone {
        identifier("the time zone", zone)?;
        ensure!(
            zone.chars()
                .all(|c| c.is_ascii_alphanumeric() || "/_+-:".contains(c)),
            "a time zone is a name such as UTC or America/Los_Angeles"
        );
    }
    Ok(())
}

fn export(spec: &ExportSpec) -> Checked {
    identifier("the name of the database", &spec.database)?;
    ensure!(
        (1..=MAX_TABLES).contains(&spec.tables.len()),
        "an export has 1 to {MAX_TABLES} tables"
    );
    let mut names = BTreeSet::new();
    for name in &spec.tables {
        table(name)?;
        ensure!(
            names.insert(spec.in_catalog(name)),
            "table {name} is listed twice, or has the name of another in the catalog's namespace"
        );
    }
    location(&spec.location)?;
    ensure!(
        !spec.formats.is_empty() && is_distinct(&spec.formats),
        "the formats are iceberg, delta or both, each once"
    );
    if let Some(given) = &spec.catalog {
        catalog(given)?;
        ensure!(
            spec.formats.contains(&Format::Iceberg),
            "a catalog needs the format iceberg"
        );
    }
    if let Some(namespace) = &spec.namespace {
        ensure!(spec.catalog.is_some(), "a namespace needs a catalog");
        text("the namespace", namespace, MAX_CATALOG_NAME_BYTES)?;
    }
    ensure!(
        COMMIT_INTERVAL_MS.contains(&spec.commit_interval_ms),
        "the commit interval must be 100 ms to 1 hour"
    );
    ensure!(
        RETAIN_SNAPSHOTS_SECONDS.contains(&spec.retain_snapshots_seconds),
        "snapshots are retained for 1 second to 365 days"
    );
    ensure!(
        WAL_BYTES.contains(&spec.max_wal_bytes),
        "the limit on retained WAL must be 32 MiB to 1 PiB"
    );
    Ok(())
}

fn sync(spec: &SyncSpec) -> Checked {
    identifier("the name of the database", &spec.database)?;
    table(&spec.table)?;
    match &spec.source {
        SyncSource::Location { location: given, .. } => location(given)?,
        SyncSource::Catalog {
            catalog: given,
            namespace,
            table,
            store,
        } => {
            catalog(given)?;
            ensure!(
                (1..=MAX_NAMESPACE_LEVELS).contains(&namespace.len()),
                "a namespace has 1 to {MAX_NAMESPACE_LEVELS} levels"
            );
            for part in namespace.iter().chain([table]) {
                text("a name in the catalog", part, MAX_CATALOG_NAME_BYTES)?;
            }
            store.as_deref().map_or(Ok(()), location)?;
        }
    }
    ensure!(
        spec.mode == SyncMode::Snapshot || !spec.primary_key.is_empty(),
        "the modes triggered and continuous apply changes by key, and need a primary key"
    );
    ensure!(
        spec.primary_key.len() <= MAX_KEY_COLUMNS && is_distinct(&spec.primary_key),
        "a primary key has at most {MAX_KEY_COLUMNS} columns, each once"
    );
    for column in &spec.primary_key {
        identifier("a column of the primary key", column)?;
    }
    ensure!(
        POLL_INTERVAL_MS.contains(&spec.poll_interval_ms),
        "the poll interval must be 100 ms to 1 day"
    );
    Ok(())
}

fn is_distinct<T: Ord>(items: &[T]) -> bool {
    items.iter().collect::<BTreeSet<_>>().len() == items.len()
}

fn text(what: &str, text: &str, max_bytes: usize) -> Checked {
    ensure!(
        (1..=max_bytes).contains(&text.len()) && !text.contains(char::is_control),
        "{what} must have 1 to {max_bytes} bytes and no control characters"
    );
    Ok(())
}

fn identifier(what: &str, name: &str) -> Checked {
    text(what, name, MAX_IDENTIFIER_BYTES)
}

fn table(table: &TableName) -> Checked {
    identifier("the name of a schema", &table.schema)?;
    identifier("the name of a table", &table.name)?;
    ensure!(
        !table.schema.starts_with("pg_")
            && !["information_schema", "lakebed"].contains(&table.schema.as_str()),
        "table {table} is in a schema that Postgres or Lakebed reserves"
    );
    Ok(())
}

fn location(address: &str) -> Checked {
    text("a location", address, MAX_ADDRESS_BYTES)?;
    let (scheme, rest) = address.split_once("://").unwrap_or_default();
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let bucket = path.split('/').next().unwrap_or_default();
    let is_known = match scheme {
        "file" => path.starts_with('/'),
        "s3" | "gs" | "az" => !bucket.is_empty(),
        _ => false,
    };
    ensure!(
        is_known,
        "a location is file:///DIRECTORY, or s3://, gs:// or az://BUCKET/PREFIX"
    );
    let is_parameter = |pair: &str| match pair.split_once('=') {
        Some(("region" | "endpoint", value)) => scheme == "s3" && !has_credentials(value),
        _ => false,
    };
    ensure!(
        !bucket.contains(['@', ':']) && (query.is_empty() || query.split('&').all(is_parameter)),
        "a location has no credentials, which workers take from their environment, and no parameters but `region` and \
         `endpoint` for s3://; write a `?` in a name as %3F"
    );
    ensure!(
        !address.contains('#') && !path.split('/').any(|segment| matches!(segment, "." | "..")),
        "a location has no `.` or `..` in its path; write a `#` in a name as %23"
    );
    Ok(())
}

/// Whether a URL, perhaps percent-encoded, has a user or a query.
fn has_credentials(url: &str) -> bool {
    let url = url.to_ascii_lowercase();
    ["@", "?", "#", "%40", "%3f"]
        .iter()
        .any(|mark| url.contains(mark))
}

fn catalog(catalog: &Catalog) -> Checked {
    text("the catalog's URL", &catalog.url, MAX_ADDRESS_BYTES)?;
    let (scheme, rest) = catalog.url.split_once("://").unwrap_or_default();
    ensure!(
        matches!(scheme, "http" | "https")
            && !rest.is_empty()
            && !rest.starts_with('/')
            && !rest.contains(' '),
        "the catalog's URL must start with http:// or https:// and a host"
    );
    ensure!(
        !has_credentials(rest),
        "the catalog's URL must have no credentials or query; put credentials in a file in the workers' secrets \
         directory, and name that as the catalog's secret"
    );
    if let Some(warehouse) = &catalog.warehouse {
        text("the warehouse", warehouse, MAX_CATALOG_NAME_BYTES)?;
    }
    let is_file_name = |name: &str| {
        name.len() <= MAX_IDENTIFIER_BYTES
            && name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
    };
    ensure!(
        catalog.secret.as_deref().is_none_or(is_file_name),
        "the catalog's secret is the name of a file in the workers' secrets directory, not the secret itself: up to \
         {MAX_IDENTIFIER_BYTES} letters, digits, dots, underscores and hyphens"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::defaults;

    fn export_with(change: impl FnOnce(&mut ExportSpec)) -> Spec {
        let mut spec = ExportSpec {
            database: defaults::DATABASE.to_owned(),
            tables: TableName::parse_list("a, s.a").unwrap(),
            location: "s3://bucket/lake".to_owned(),
            formats: vec![Format::Iceberg],
            catalog: None,
            namespace: None,
            commit_interval_ms: defaults::COMMIT_INTERVAL_MS,
            retain_snapshots_seconds: defaults::RETAIN_SNAPSHOTS_SECONDS,
            max_wal_bytes: defaults::MAX_WAL_BYTES,
            null_unrepresentable: false,
            policy: None,
        };
        change(&mut spec);
        Spec::Export(spec)
    }

    fn at(address: &str) -> Spec {
        export_with(|spec| spec.location = address.to_owned())
    }

    fn rest(url: &str, secret: &str) -> Option<Catalog> {
        Some(Catalog {
            url: url.to_owned(),
            warehouse: None,
            secret: Some(secret.to_owned()),
        })
    }

    #[test]
    fn an_address_with_a_secret_is_refused_and_not_quoted() {
        for good in [
            "file:///a%20b/c@d",
            "gs://b",
            "s3://b/p?region=r&endpoint=http://127.0.0.1:9000",
        ] {
            assert_eq!(at(good).validate(), Ok(()), "{good}");
        }
        for bad in [
            at("s3://key:hunter2@bucket/p"),
            at("s3://key:hunter2/x@bucket/p"),
            at("s3://b?secret=hunter2"),
            at("s3://b?endpoint=http://u:hunter2%40host"),
            at("az://b?endpoint=hunter2"),
            at("file://hunter2"),
            at("file:///a/../hunter2"),
            at("hunter2"),
            export_with(|spec| spec.catalog = rest("https://u:hunter2@c", "s")),
            export_with(|spec| spec.catalog = rest("https://c?token=hunter2", "s")),
            export_with(|spec| spec.catalog = rest("https://c", "../hunter2")),
            export_with(|spec| spec.catalog = rest("https://c", "id:hunter2")),
        ] {
            let error = bad.validate().expect_err(&format!("{bad:?}"));
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn settings_have_limits() {
        let changes: [fn(&mut ExportSpec); 10] = [
            |spec| spec.tables.clear(),
            |spec| spec.tables[1].schema = "public".to_owned(),
            |spec| spec.tables[0].schema = "pg_catalog".to_owned(),
            |spec| spec.tables[0].name = "é".repeat(32),
            |spec| spec.formats.push(Format::Iceberg),
            |spec| (spec.formats, spec.catalog) = (vec![Format::Delta], rest("https://c", "s")),
            |spec| (spec.namespace, spec.catalog) = (Some("n".to_owned()), rest("https://c", "s")),
            |spec| spec.commit_interval_ms = 99,
            |spec| spec.retain_snapshots_seconds = 0,
            |spec| spec.max_wal_bytes = 1 << 20,
        ];
        for (row, change) in changes.into_iter().enumerate() {
            assert!(export_with(change).validate().is_err(), "row {row}");
        }
        let sync = |mode, key: &[&str]| {
            let spec = SyncSpec {
                database: "d".to_owned(),
                table: TableName::for_job("My-job"),
                source: SyncSource::Location {
                    location: "file:///t".to_owned(),
                    format: None,
                },
                mode,
                primary_key: key.iter().map(ToString::to_string).collect(),
                poll_interval_ms: defaults::POLL_INTERVAL_MS,
            };
            Spec::Sync(spec).validate().is_ok()
        };
        assert!(sync(SyncMode::Snapshot, &[]) && sync(SyncMode::Continuous, &["a", "b"]));
        assert!(!sync(SyncMode::Triggered, &[]) && !sync(SyncMode::Triggered, &["a", "a"]));
    }

    #[test]
    fn exports_collide_only_in_a_table_of_one_place() {
        let first = export_with(|spec| spec.catalog = rest("https://c", "s"));
        let other_tables = export_with(|spec| spec.tables = TableName::parse_list("b").unwrap());
        let same_catalog = export_with(|spec| {
            (spec.location, spec.catalog) = ("gs://elsewhere".to_owned(), rest("https://c/", "t"));
        });
        for (second, collides) in [
            (at("s3://bucket//lake/?region=r"), true),
            (at("s3://bucket/lake?endpoint=http://other"), false),
            (at("s3://bucket/lake2"), false),
            (other_tables, false),
            (same_catalog, true),
        ] {
            assert_eq!(
                first.shared_target(&second, false).is_some(),
                collides,
                "{second:?}"
            );
        }
    }
}
