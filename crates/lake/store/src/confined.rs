//! Keeps Delta Kernel inside a [`Store`].
//!
//! A log may name any URL as a sidecar or a deletion vector. The default engine would fetch one that looks presigned over
//! HTTP, and would ignore the bucket of any other.

use std::sync::Arc;

use bytes::Bytes;
use delta_kernel::schema::SchemaRef;
use delta_kernel::{
    DeltaResult, DeltaResultIterator, DeltaResultIteratorStatic, Engine, EngineData, Error,
    EvaluationHandler, FileDataReadResultIterator, FileMeta, FileSize, FileSlice, FilteredEngineData,
    JsonHandler, ParquetFooter, ParquetHandler, PredicateRef, StorageHandler,
};
use parquet::file::metadata::PageIndexPolicy;
use url::Url;

use crate::delta_io::Checkpoints;
use crate::{PageLimits, Store};

#[derive(Clone)]
pub(crate) struct Confined {
    pub store: Store,
    pub engine: Arc<dyn Engine>,
    pub checkpoints: Checkpoints,
    pub runtime: tokio::runtime::Handle,
}

impl Confined {
    /// Checks the location and the footer of a checkpoint or a sidecar.
    fn check_parquet(&self, file: &FileMeta) -> DeltaResult<()> {
        let path = self.store.path_of_url(&file.location).map_err(Error::generic)?;
        let limits = async {
            let size = match file.size {
                0 => self.store.size(&path).await?.unwrap_or(0),
                size => size,
            };
            let footer = self
                .store
                .parquet_metadata(&path, size, PageIndexPolicy::Skip)
                .await?;
            PageLimits::new(&footer, 0)
        };
        let limits = tokio::task::block_in_place(|| self.runtime.block_on(limits))
            .map_err(|error| Error::generic(format!("cannot read {path}: {error:#}")))?;
        self.checkpoints
            .lock()
            .expect("no panic under the lock")
            .insert(path, limits);
        Ok(())
    }

    fn check<'a>(&self, urls: impl IntoIterator<Item = &'a Url>) -> DeltaResult<()> {
        for url in urls {
            self.store.path_of_url(url).map_err(Error::generic)?;
        }
        Ok(())
    }
}

impl Engine for Confined {
    fn evaluation_handler(&self) -> Arc<dyn EvaluationHandler> {
        self.engine.evaluation_handler()
    }

    fn storage_handler(&self) -> Arc<dyn StorageHandler> {
        Arc::new(self.clone())
    }

    fn json_handler(&self) -> Arc<dyn JsonHandler> {
        Arc::new(self.clone())
    }

    fn parquet_handler(&self) -> Arc<dyn ParquetHandler> {
        Arc::new(self.clone())
    }
}

impl StorageHandler for Confined {
    fn list_from(&self, path: &Url) -> DeltaResult<DeltaResultIteratorStatic<FileMeta>> {
        self.engine.storage_handler().list_from(path)
    }

    fn read_files(&self, files: Vec<FileSlice>) -> DeltaResult<DeltaResultIteratorStatic<Bytes>> {
        self.check(files.iter().map(|(url, _)| url))?;
        self.engine.storage_handler().read_files(files)
    }

    fn put(&self, path: &Url, data: Bytes, overwrite: bool) -> DeltaResult<()> {
        self.engine.storage_handler().put(path, data, overwrite)
    }

    fn copy_atomic(&self, from: &Url, to: &Url) -> DeltaResult<()> {
        self.engine.storage_handler().copy_atomic(from, to)
    }

    fn head(&self, path: &Url) -> DeltaResult<FileMeta> {
        self.engine.storage_handler().head(path)
    }

    fn delete(&self, path: &Url) -> DeltaResult<()> {
        self.engine.storage_handler().delete(path)
    }
}

impl JsonHandler for Confined {
    fn parse_json(
        &self,
        strings: Box<dyn EngineData>,
        schema: SchemaRef,
    ) -> DeltaResult<Box<dyn EngineData>> {
        self.engine.json_handler().parse_json(strings, schema)
    }

    fn read_json_files(
        &self,
        files: &[FileMeta],
        schema: SchemaRef,
        predicate: Option<PredicateRef>,
    ) -> DeltaResult<FileDataReadResultIterator> {
        self.check(files.iter().map(|file| &file.location))?;
        self.engine
            .json_handler()
            .read_json_files(files, schema, predicate)
    }

    fn write_json_file(
        &self,
        path: &Url,
        data: DeltaResultIterator<'_, FilteredEngineData>,
        overwrite: bool,
    ) -> DeltaResult<FileSize> {
        self.engine.json_handler().write_json_file(path, data, overwrite)
    }
}

impl ParquetHandler for Confined {
    fn read_parquet_files(
        &self,
        files: &[FileMeta],
        schema: SchemaRef,
        predicate: Option<PredicateRef>,
    ) -> DeltaResult<FileDataReadResultIterator> {
        files.iter().try_for_each(|file| self.check_parquet(file))?;
        self.engine
            .parquet_handler()
            .read_parquet_files(files, schema, predicate)
    }

    fn write_parquet_file(
        &self,
        path: Url,
        data: DeltaResultIteratorStatic<Box<dyn EngineData>>,
    ) -> DeltaResult<()> {
        self.engine.parquet_handler().write_parquet_file(path, data)
    }

    fn read_parquet_footer(&self, file: &FileMeta) -> DeltaResult<ParquetFooter> {
        self.check_parquet(file)?;
        self.engine.parquet_handler().read_parquet_footer(file)
    }
}
