//! What the tables of one job share.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use lakebed_lake_spec::{Catalog, Format, TableName};
use lakebed_lake_store::{RestCatalog, Store};
use tokio::sync::{OnceCell, Semaphore};

use crate::record::Owner;
use crate::{Result, journal, names};

/// Where and how a job writes.
#[derive(Clone, Debug)]
pub struct Options {
    /// `ExportSpec::location`.
    pub location: String,
    /// `Job::environment`.
    pub environment: Vec<(String, String)>,
    /// One or both.
    pub formats: Vec<Format>,
    /// Where Iceberg commits go instead of the directory.
    pub catalog: Option<Catalog>,
    /// `ExportSpec::namespace`.
    pub namespace: Option<String>,
    /// `Job::secrets`.
    pub secrets: Option<PathBuf>,
    /// `Job::cluster`.
    pub cluster: String,
    /// `Job::id`.
    pub job: u64,
    /// An existing directory for temporary files.
    pub scratch: PathBuf,
    /// The memory for all tables of the job. Buffers are sized as fractions of it.
    pub memory_bytes: u64,
    /// How long superseded snapshots stay readable.
    pub retention: Duration,
}

/// A job's store, catalog and resources. Cheap to clone.
#[derive(Clone)]
pub struct Lake(Arc<Shared>);

struct Shared {
    options: Options,
    epoch: u64,
    store: Store,
    catalog: OnceCell<RestCatalog>,
    compactions: Semaphore,
}

impl Lake {
    /// Opens the store. The catalog is contacted when a table is opened.
    ///
    /// # Errors
    /// The store cannot be reached, or ignores conditional writes.
    pub async fn open(options: Options) -> Result<Lake> {
        Lake::open_in_epoch(options, 0).await
    }

    /// As [`Lake::open`], after a disaster recovery. Opening a table permanently fences the job's runs of earlier epochs.
    ///
    /// # Errors
    /// Those of [`Lake::open`].
    pub async fn open_in_epoch(mut options: Options, epoch: u64) -> Result<Lake> {
        options.formats.sort_unstable();
        options.formats.dedup();
        if options.formats.is_empty() {
            return Err(anyhow!("an export needs at least one format").into());
        }
        if options.catalog.is_some() && !options.formats.contains(&Format::Iceberg) {
            return Err(anyhow!("a catalog needs the Iceberg format").into());
        }
        let store = Store::create(&options.location, &options.environment)?;
        store.probe().await?;
        Ok(Lake(Arc::new(Shared {
            options,
            epoch,
            store,
            catalog: OnceCell::new(),
            compactions: Semaphore::new(1),
        })))
    }

    /// Gives up a table of a deleted job, so that another job may adopt it by a full reload. Idempotent; keeps the data.
    /// Does nothing if the job has opened the table in a later epoch.
    ///
    /// # Errors
    /// The store fails.
    pub async fn release(&self, name: &TableName) -> Result<()> {
        journal::release(&self.place(name)?).await
    }

    pub(crate) fn place(&self, name: &TableName) -> Result<Place> {
        Ok(Place {
            lake: self.clone(),
            store: self.0.store.child(&names::directory(name))?,
        })
    }
}

/// The directory of one table, with the resources of its job.
#[derive(Clone)]
pub(crate) struct Place {
    lake: Lake,
    pub store: Store,
}

impl Place {
    pub fn options(&self) -> &Options {
        &self.lake.0.options
    }

    pub fn epoch(&self) -> u64 {
        self.lake.0.epoch
    }

    pub fn location(&self) -> String {
        self.store.uri("")
    }

    pub fn writes(&self, format: Format) -> bool {
        self.options().formats.contains(&format)
    }

    pub fn owner(&self) -> Owner {
        Owner {
            cluster: self.options().cluster.clone(),
            job: self.options().job,
        }
    }

    pub async fn catalog(&self) -> Result<Option<&RestCatalog>> {
        let Some(settings) = &self.options().catalog else {
            return Ok(None);
        };
        let connect = || RestCatalog::connect(settings, self.options().secrets.as_deref());
        Ok(Some(self.lake.0.catalog.get_or_try_init(connect).await?))
    }

    /// A job runs one compaction at a time.
    pub fn compactions(&self) -> &Semaphore {
        &self.lake.0.compactions
    }

    /// The size of a buffer that may take one of `parts` parts of the job's memory.
    pub fn share(&self, parts: u64) -> usize {
        (self.options().memory_bytes / parts).clamp(4 << 10, 128 << 20) as usize
    }
}
