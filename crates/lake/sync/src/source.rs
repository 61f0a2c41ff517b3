//! The lake table of a job, and its current version.

use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use arrow_array::timezone::Tz;
use lakebed_lake_job::Job;
use lakebed_lake_spec::{Format, Options, SyncMode, SyncSource, SyncSpec};
use lakebed_lake_store::{
    RestCatalog, Store, TableAccess, current_metadata, read_metadata, split_metadata_address,
};

use crate::columns::Column;
use crate::deletes::Deletes;
use crate::delta_table::DeltaTable;
use crate::error::Permanent;
use crate::iceberg_table::IcebergTable;
use crate::parquet_file::Size;
use crate::projection::{Projection, project};
use crate::schema::Field;
use crate::value::{Scalar, Value};

/// A Parquet file in one version of a table.
pub(crate) struct DataFile {
    /// In the store.
    pub path: String,
    /// As position delete files name it.
    pub uri: String,
    pub size: Size,
    /// Partition values, by [`Field::key`].
    pub constants: Vec<(String, Scalar)>,
    /// A column whose partition value has no time zone, and was read as UTC.
    pub assumed_utc: Option<String>,
    pub deletes: Vec<Arc<Deletes>>,
}

/// Tables of equal revisions have equal contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Revision {
    /// The table's own ID, which changes when it is replaced.
    pub table: String,
    /// None for an Iceberg table without a snapshot.
    pub version: Option<i64>,
    pub columns: Vec<Column>,
}

enum Table {
    Iceberg(Box<IcebergTable>),
    Delta(DeltaTable),
}

/// A pinned version.
pub(crate) struct Head {
    pub store: Store,
    /// The table's URI.
    pub location: String,
    pub revision: Revision,
    pub fields: Vec<Field>,
    /// The highest column ID that the table has ever used.
    pub last_column_id: i64,
    /// By the names in Postgres.
    pub primary_key: Vec<String>,
    pub notices: Vec<String>,
    pub left_out: Vec<(String, Permanent)>,
    pub is_lenient: bool,
    pub truncates_nanoseconds: bool,
    zone: Option<Tz>,
    table: Table,
}

impl Head {
    fn new(store: Store, table: Table, source: &Source<'_>) -> anyhow::Result<Head> {
        let (id, version, fields, last_column_id, location) = match &table {
            Table::Iceberg(table) => {
                let metadata = table.metadata();
                let version = metadata.current_snapshot().map(|snapshot| snapshot.snapshot_id());
                let (id, last) = (metadata.uuid().to_string(), metadata.last_column_id());
                (
                    id,
                    version,
                    table.fields(),
                    i64::from(last),
                    metadata.location().to_owned(),
                )
            }
            Table::Delta(table) => (
                table.id(),
                Some(table.version()?),
                table.fields(),
                table.last_column_id(),
                store.uri(""),
            ),
        };
        let mut options = source.options.clone();
        options.truncate_nanoseconds |= source.is_lenient;
        let Projection {
            fields,
            primary_key,
            mut notices,
            left_out,
        } = project(fields, &options, &source.spec.primary_key)?;
        if let (Table::Delta(table), None) = (&table, source.zone) {
            for Field { name, .. } in fields.iter().filter(|field| table.may_be_local(field)) {
                notices.push(format!("partition values of column {name:?} without a time zone are read as UTC; if a writer used another \
                     zone, create the job again with --source-time-zone"));
            }
        }
        let column = |field: &Field| Column {
            name: field.name.clone(),
            id: field.id,
            sql_type: field.ty.sql(),
            shape: field.ty.shape(),
            has_default: field.default != Value::Null,
        };
        Ok(Head {
            revision: Revision {
                table: id,
                version,
                columns: fields.iter().map(column).collect(),
            },
            store,
            location,
            fields,
            last_column_id,
            primary_key,
            notices,
            left_out,
            is_lenient: source.is_lenient,
            truncates_nanoseconds: options.truncate_nanoseconds,
            zone: source.zone,
            table,
        })
    }

    /// The files of this version or of another one, to be read with this version's schema.
    pub async fn files(&self, version: Option<i64>) -> anyhow::Result<Vec<Arc<DataFile>>> {
        let mut files = match (&self.table, version) {
            (_, None) => Vec::new(),
            (Table::Iceberg(table), Some(version)) => table.files(&self.store, version).await?,
            (Table::Delta(table), Some(version)) => {
                table
                    .files(&self.store, version, self.fields.clone(), self.zone)
                    .await?
            }
        };
        files.sort_unstable_by(|a, b| a.path.cmp(&b.path));
        Ok(files.into_iter().map(Arc::new).collect())
    }
}

/// Keeps its connections between polls.
pub(crate) struct Source<'a> {
    job: &'a Job,
    spec: &'a SyncSpec,
    store: Option<(String, Store)>,
    options: &'a Options,
    zone: Option<Tz>,
    catalog: Option<TableAccess>,
    detected: Option<Format>,
    /// See [`crate::State::is_lenient`].
    pub is_lenient: bool,
}

impl<'a> Source<'a> {
    pub fn new(job: &'a Job, spec: &'a SyncSpec, options: &'a Options) -> anyhow::Result<Source<'a>> {
        if let SyncSource::Location { location, .. } = &spec.source {
            ensure!(
                spec.mode != SyncMode::Continuous || split_metadata_address(location).is_none(),
                "continuous mode cannot follow a metadata file, which never changes; sync from the table's directory or catalog"
            );
        }
        let zone = options.source_time_zone.as_ref().map(|name| {
            let unknown =
                || format!("time zone {name:?} is unknown; use a name such as Europe/Berlin, or an offset");
            name.parse::<Tz>().ok().with_context(unknown)
        });
        Ok(Source {
            job,
            spec,
            options,
            zone: zone.transpose()?,
            store: None,
            catalog: None,
            detected: None,
            is_lenient: false,
        })
    }

    /// Reads the current version, and checks that Postgres can hold its schema.
    pub async fn head(&mut self) -> anyhow::Result<Head> {
        let (store, table) = self.pin().await.context("cannot read the lake table")?;
        Head::new(store, table, self)
    }

    async fn pin(&mut self) -> anyhow::Result<(Store, Table)> {
        let spec = self.spec;
        match &spec.source {
            SyncSource::Location { location, format } => {
                let head = self.in_directory(location, *format).await;
                if head.is_err() {
                    self.detected = None;
                }
                head
            }
            SyncSource::Catalog {
                catalog,
                namespace,
                table,
                store,
            } => {
                let mut access = match self.catalog.take() {
                    Some(access) => access,
                    None => {
                        let client = RestCatalog::connect(catalog, self.job.secrets.as_deref()).await?;
                        TableAccess::new(Arc::new(client), namespace, table)
                    }
                };
                let (metadata, store) = access.read(store.as_deref(), &self.job.environment).await?;
                self.catalog = Some(access);
                let table = IcebergTable::new(metadata)?;
                Ok((store, Table::Iceberg(Box::new(table))))
            }
        }
    }

    fn store(&mut self, address: &str) -> anyhow::Result<Store> {
        if let Some((_, store)) = self.store.as_ref().filter(|(known, _)| known == address) {
            return Ok(store.clone());
        }
        let store = Store::open(address, &self.job.environment)?;
        // A table's directory may be replaced, after which its store refuses all requests.
        self.store = (!store.is_local()).then(|| (address.to_owned(), store.clone()));
        Ok(store)
    }

    async fn in_directory(
        &mut self,
        location: &str,
        format: Option<Format>,
    ) -> anyhow::Result<(Store, Table)> {
        if let Some((directory, path)) = split_metadata_address(location) {
            ensure!(
                format != Some(Format::Delta),
                "the address is that of an Iceberg metadata file"
            );
            return iceberg_at(self.store(&directory)?, &path).await;
        }
        let store = self.store(location)?;
        if format.is_none() && self.detected.is_none() {
            // Where a Delta writer also keeps Iceberg metadata, that may lag behind.
            let is_delta = !store.list("_delta_log").await?.is_empty();
            self.detected = Some(if is_delta { Format::Delta } else { Format::Iceberg });
        }
        if format.or(self.detected) == Some(Format::Delta) {
            let table = DeltaTable::open(&store).await?;
            return Ok((store, Table::Delta(table)));
        }
        match (current_metadata(&store).await?, format) {
            (Some(path), _) => iceberg_at(store, &path).await,
            (None, Some(_)) => bail!("there is no Iceberg table in {}", store.uri("")),
            (None, None) => bail!("there is no Iceberg or Delta table in {}", store.uri("")),
        }
    }
}

async fn iceberg_at(store: Store, path: &str) -> anyhow::Result<(Store, Table)> {
    let metadata = read_metadata(&store, path).await?;
    let table = IcebergTable::new(metadata)?;
    Ok((store, Table::Iceberg(Box::new(table))))
}
