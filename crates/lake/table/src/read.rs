//! Reads our own Parquet files, by field ID.

use std::sync::Arc;

use anyhow::Context as _;
use arrow_array::{ArrayRef, RecordBatch, new_null_array};
use lakebed_lake_store::{GuardedReader, PageLimits};
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, RowSelection, RowSelectionPolicy,
};
use parquet::arrow::async_reader::ParquetRecordBatchStream;
use parquet::arrow::{ParquetRecordBatchStreamBuilder, ProjectionMask};
use parquet::file::metadata::{PageIndexPolicy, ParquetMetaData, RowGroupMetaData};

use crate::lake::Place;
use crate::schema::{Column, conform};
use crate::{Result, tasks};

const BATCH_ROWS: usize = 16 << 10;

pub async fn footer(
    place: &Place,
    path: &str,
    bytes: u64,
    offsets: PageIndexPolicy,
) -> Result<ParquetMetaData> {
    let footer = place.store.parquet_metadata(path, bytes, offsets).await;
    Ok(footer.with_context(|| format!("cannot read {}", place.store.uri(path)))?)
}

/// Holds one row group in memory at a time.
pub struct Scan {
    uri: String,
    groups: ParquetRecordBatchStream<GuardedReader>,
    /// Each with its position in the file's batches, unless the file is older than the column.
    columns: Vec<(Column, Option<usize>)>,
    batches: std::vec::IntoIter<RecordBatch>,
}

impl Scan {
    /// Of all rows, or of those at ascending `positions`.
    pub async fn open(
        place: &Place,
        path: &str,
        bytes: u64,
        columns: &[Column],
        positions: Option<&[u32]>,
    ) -> Result<Scan> {
        let offsets = positions.map_or(PageIndexPolicy::Skip, |_| PageIndexPolicy::Optional);
        let footer = Arc::new(footer(place, path, bytes, offsets).await?);
        let schema = footer.file_metadata().schema_descr();
        let root_of = |column: &Column| {
            let mut fields = schema
                .root_schema()
                .get_fields()
                .iter()
                .map(|field| field.get_basic_info());
            fields.position(|field| field.has_id() && field.id() == column.ids.column)
        };
        let mut roots: Vec<usize> = columns.iter().filter_map(root_of).collect();
        roots.sort_unstable();
        roots.dedup();
        let projected = |column: &Column| {
            (
                column.clone(),
                root_of(column).and_then(|root| roots.binary_search(&root).ok()),
            )
        };
        let columns = columns.iter().map(projected).collect();

        let metadata = ArrowReaderMetadata::try_new(footer.clone(), ArrowReaderOptions::new())?;
        // A page may hold one huge value, but never more than its column.
        let chunks = footer.row_groups().iter().flat_map(RowGroupMetaData::columns);
        let largest = chunks
            .map(|chunk| chunk.uncompressed_size().max(chunk.compressed_size()))
            .max();
        let file = PageLimits::new(&footer, largest.unwrap_or(0).unsigned_abs())?
            // We write row groups of an eighth of the memory, in which a list of booleans takes 32 times less than here.
            .with_extra_group_bytes(place.options().memory_bytes.saturating_mul(4))
            .guard(place.store.parquet(path, bytes));
        let mut builder = ParquetRecordBatchStreamBuilder::new_with_metadata(file, metadata)
            .with_projection(ProjectionMask::roots(schema, roots))
            .with_batch_size(BATCH_ROWS);
        if let Some(positions) = positions {
            let ranges = positions
                .iter()
                .map(|position| *position as usize..*position as usize + 1);
            let rows = footer.file_metadata().num_rows() as usize;
            builder = builder
                .with_row_selection(RowSelection::from_consecutive_ranges(ranges, rows))
                .with_row_selection_policy(RowSelectionPolicy::Selectors);
        }
        Ok(Scan {
            uri: place.store.uri(path),
            groups: builder.build()?,
            columns,
            batches: Vec::new().into_iter(),
        })
    }

    /// The next rows: one array for each column.
    pub async fn next(&mut self) -> Result<Option<Vec<ArrayRef>>> {
        loop {
            if let Some(batch) = self.batches.next() {
                let array = |(column, position): &(Column, Option<usize>)| match position {
                    Some(position) => conform(batch.column(*position), column.arrow().data_type()),
                    None => Ok(new_null_array(column.arrow().data_type(), batch.num_rows())),
                };
                return self.columns.iter().map(array).collect::<Result<_>>().map(Some);
            }
            let group = self.groups.next_row_group().await;
            let Some(group) = group.with_context(|| format!("cannot read {}", self.uri))? else {
                return Ok(None);
            };
            let decode = move || Ok(group.collect::<Result<Vec<_>, _>>()?);
            self.batches = tasks::blocking(decode).await??.into_iter();
        }
    }
}
