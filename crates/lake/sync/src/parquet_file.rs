//! Reads a Parquet file page by page, so that memory does not depend on the size of its row groups. All calls block.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, ensure};
use arrow_schema::{DataType, FieldRef, Schema, TimeUnit};
use bytes::{Buf, Bytes};
use lakebed_lake_store::batch_budget::{Group, MAX_ROW_BYTES, value_bytes};
use lakebed_lake_store::{PageLimits, Store};
use parquet::arrow::arrow_reader::{ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReader};
use parquet::arrow::{ProjectionMask, parquet_to_arrow_field_levels};
use parquet::basic::Type as PhysicalType;
use parquet::column::reader::ColumnReaderImpl;
use parquet::data_type::Int96Type;
use parquet::errors::ParquetError;
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};
use parquet::file::reader::{ChunkReader, Length};
use tokio::runtime::Handle;

use crate::error::Permanent;
use crate::fidelity::Fidelity;
use crate::schema::Field;
use crate::value::{Column, Scalar, check_id, position};

const MIN_WINDOW_BYTES: u64 = 64 << 10;
const MAX_WINDOW_BYTES: u64 = 4 << 20;
const MAX_BATCH_ROWS: u64 = 8192;

/// What a table's metadata says about a file.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Size {
    pub bytes: u64,
    pub rows: Option<u64>,
}

/// Consecutive rows of a file.
pub(crate) struct Batch<'a> {
    /// Their positions in the file.
    pub positions: Range<u64>,
    pub columns: Vec<Column<'a>>,
}

#[derive(Clone)]
pub(crate) struct ParquetFile {
    object: Object,
    metadata: ArrowReaderMetadata,
    memory_bytes: u64,
}

#[derive(Clone)]
struct Object {
    store: Store,
    path: String,
    size: u64,
    limits: PageLimits,
    /// Of a small file.
    whole: Option<Bytes>,
}

impl Object {
    fn open(
        store: &Store,
        path: &str,
        size: u64,
        memory_bytes: u64,
    ) -> anyhow::Result<(Object, ParquetMetaData)> {
        let is_small = size <= MAX_WINDOW_BYTES.min(memory_bytes / 16);
        let whole = is_small
            .then(|| Handle::current().block_on(store.get_range(path, 0..size)))
            .transpose()?;
        let footer = Handle::current().block_on(store.parquet_footer(path, size, whole.clone()))?;
        let metadata = ParquetMetaDataReader::decode_metadata(&footer).context("invalid Parquet footer")?;
        let object = Object {
            store: store.clone(),
            path: path.to_owned(),
            size,
            limits: PageLimits::new(&metadata, memory_bytes)?,
            whole,
        };
        Ok((object, metadata))
    }

    /// Some writers record a wrong length. The file is accepted if it has the recorded number of rows.
    fn find(
        store: &Store,
        path: &str,
        size: Size,
        memory_bytes: u64,
    ) -> anyhow::Result<(Object, ParquetMetaData)> {
        Object::open(store, path, size.bytes, memory_bytes).or_else(|error| {
            let actual = Handle::current().block_on(store.size(path)).ok().flatten();
            let actual = actual.filter(|actual| *actual != size.bytes).ok_or(error)?;
            let differs = || {
                format!(
                    "the file has {actual} bytes, but the table's metadata records {}",
                    size.bytes
                )
            };
            let (object, metadata) = Object::open(store, path, actual, memory_bytes).with_context(differs)?;
            ensure!(
                size.rows == Some(metadata.file_metadata().num_rows().cast_unsigned()),
                differs()
            );
            Ok((object, metadata))
        })
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        let bytes = Handle::current().block_on(self.store.get_range(&self.path, range));
        bytes.map_err(|error| io::Error::other(error.to_string()))
    }
}

impl ParquetFile {
    /// `memory_bytes` is that of the whole job; a file that is being read uses about 3/16 of it.
    pub fn open(store: &Store, path: &str, size: Size, memory_bytes: u64) -> anyhow::Result<ParquetFile> {
        let (object, metadata) =
            Object::find(store, path, size, memory_bytes).with_context(|| format!("cannot read {path}"))?;
        let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
        let plain = ArrowReaderMetadata::try_new(Arc::new(metadata), options)
            .with_context(|| format!("the Parquet schema of {path} is not supported"))?;
        let leaves = plain.parquet_schema().columns().iter();
        let mut leaves = leaves.map(|leaf| leaf.physical_type());
        let fields = plain
            .schema()
            .fields()
            .iter()
            .map(|field| hinted(field, &mut leaves));
        let options =
            ArrowReaderOptions::new().with_schema(Arc::new(Schema::new(fields.collect::<Vec<_>>())));
        Ok(ParquetFile {
            metadata: ArrowReaderMetadata::try_new(plain.metadata().clone(), options)?,
            object,
            memory_bytes,
        })
    }

    /// The memory that it takes while it is not being read.
    pub fn resident_bytes(&self) -> u64 {
        let whole = self.object.whole.as_ref().map_or(0, Bytes::len);
        (whole + self.metadata.metadata().memory_size()) as u64
    }

    pub fn has(&self, field: &Field) -> bool {
        position(field, self.metadata.schema().fields()).is_some()
    }

    /// Whether a library of Apache Arrow wrote it, as in every release of delta-rs, whose partition values are in UTC.
    pub fn is_from_arrow(&self) -> bool {
        let writer = self
            .metadata
            .metadata()
            .file_metadata()
            .created_by()
            .unwrap_or_default();
        ["delta-rs", "parquet-rs", "parquet-cpp-arrow"]
            .iter()
            .any(|name| writer.starts_with(name))
    }

    pub fn has_legacy_calendar(&self) -> bool {
        Fidelity::of(self.metadata.metadata().file_metadata(), true).is_legacy()
    }

    /// The rules for the file's values. It checks those of INT96 columns itself, in a pass of their own.
    pub fn fidelity(&self, fields: &[Field], truncates: bool) -> anyhow::Result<Fidelity> {
        let (metadata, schema) = (self.metadata.metadata(), self.metadata.parquet_schema());
        let fidelity = Fidelity::of(metadata.file_metadata(), truncates);
        let is_doubted = |leaf: &usize| {
            fidelity.doubts_int96() && schema.column(*leaf).physical_type() == PhysicalType::INT96
        };
        for leaf in (0..schema.num_columns()).filter(is_doubted) {
            let root = Some(schema.get_column_root_idx(leaf));
            let Some(Field { name, .. }) = fields
                .iter()
                .find(|field| position(field, self.metadata.schema().fields()) == root)
            else {
                continue;
            };
            let windows = Arc::new(Windows::new(&self.object, MAX_WINDOW_BYTES, 1));
            for group in metadata.row_groups().iter().filter(|group| group.num_rows() > 0) {
                let group = Group::new(windows.clone(), metadata, group, self.memory_bytes);
                let mut reader = ColumnReaderImpl::<Int96Type>::new(schema.column(leaf), group.pages(leaf)?);
                loop {
                    let (mut defined, mut repeated, mut values) = (Vec::new(), Vec::new(), Vec::new());
                    let read = reader.read_records(
                        MAX_BATCH_ROWS as usize,
                        Some(&mut defined),
                        Some(&mut repeated),
                        &mut values,
                    );
                    if read.with_context(|| format!("cannot read {}", self.object.path))? == (0, 0, 0) {
                        break;
                    }
                    group.end_batch();
                    let checked = values.iter().try_for_each(|value| fidelity.check_int96(value));
                    checked.map_err(|loss| Permanent(format!("column {name:?} has {loss}")))?;
                }
            }
        }
        Ok(fidelity)
    }

    /// Visits `fields` in the row groups whose positions are `wanted`. `constants` are the file's partition values.
    pub fn scan(
        &self,
        fields: &[Field],
        constants: &[(String, Scalar)],
        wanted: impl Fn(Range<u64>) -> bool,
        mut visit: impl FnMut(Batch<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        for field in fields {
            check_id(&field.name, field, self.metadata.schema().fields())
                .with_context(|| format!("cannot read {}", self.object.path))?;
        }
        let schema = self.metadata.parquet_schema();
        let roots = fields
            .iter()
            .filter_map(|field| position(field, self.metadata.schema().fields()));
        let mask = ProjectionMask::roots(schema, roots);
        let leaves: Vec<usize> = (0..schema.num_columns())
            .filter(|leaf| mask.leaf_included(*leaf))
            .collect();
        let count = leaves.len() + 1;
        let window_bytes = (self.memory_bytes / 8 / count as u64).clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES);
        let windows = Arc::new(Windows::new(&self.object, window_bytes, count));
        let levels = parquet_to_arrow_field_levels(schema, mask, Some(self.metadata.schema().fields()))?;
        let otherwise = |field: &Field| constants.iter().position(|(key, _)| *key == field.key());
        let otherwise: Vec<Option<usize>> = fields.iter().map(otherwise).collect();

        let mut end = 0u64;
        for group in self.metadata.metadata().row_groups() {
            let rows = u64::try_from(group.num_rows())?;
            let mut next = end;
            end = end.saturating_add(rows);
            if rows == 0 || !wanted(next..end) {
                continue;
            }
            let chunks = leaves.iter().map(|leaf| group.column(*leaf));
            let bytes = chunks
                .map(|chunk| {
                    let width = value_bytes(chunk.column_descr());
                    let values = chunk.num_values().unsigned_abs().max(rows);
                    width
                        .saturating_mul(values)
                        .saturating_add(chunk.uncompressed_size().unsigned_abs())
                })
                .fold(0, u64::saturating_add);
            ensure!(
                bytes / rows <= MAX_ROW_BYTES,
                "{} has rows that need more than 1 GiB of memory; leave out their column with --columns",
                self.object.path
            );
            let batch_rows = (self.memory_bytes / 32 / (bytes / rows).max(1)).clamp(1, MAX_BATCH_ROWS);
            let group = Group::new(
                windows.clone(),
                self.metadata.metadata(),
                group,
                self.memory_bytes,
            );
            for batch in ParquetRecordBatchReader::try_new_with_row_groups(
                &levels,
                &group,
                batch_rows.min(rows) as usize,
                None,
            )? {
                group.end_batch();
                let batch = batch.with_context(|| format!("cannot read {}", self.object.path))?;
                let mut columns = Vec::with_capacity(fields.len());
                for (field, constant) in fields.iter().zip(&otherwise) {
                    let value = constant.map_or(&field.default, |index| &constants[index].1);
                    columns.push(Column::find(
                        field,
                        batch.schema_ref().fields(),
                        batch.columns(),
                        value,
                    )?);
                }
                let positions = next..next + batch.num_rows() as u64;
                next = positions.end;
                visit(Batch { positions, columns })?;
            }
            ensure!(
                next == end,
                "{} does not have the rows that its footer counts",
                self.object.path
            );
        }
        Ok(())
    }
}

/// Views do not copy a dictionary's values for each row. INT96 timestamps would overflow as nanoseconds.
fn hinted(field: &FieldRef, leaves: &mut dyn Iterator<Item = PhysicalType>) -> FieldRef {
    let ty = match field.data_type() {
        DataType::List(element) => DataType::List(hinted(element, leaves)),
        DataType::Map(entries, sorted) => DataType::Map(hinted(entries, leaves), *sorted),
        DataType::Struct(fields) => {
            DataType::Struct(fields.iter().map(|field| hinted(field, leaves)).collect())
        }
        leaf => match (leaves.next(), leaf) {
            (Some(PhysicalType::INT96), _) => DataType::Timestamp(TimeUnit::Microsecond, None),
            (_, DataType::Utf8) => DataType::Utf8View,
            (_, DataType::Binary) => DataType::BinaryView,
            _ => leaf.clone(),
        },
    };
    Arc::new(field.as_ref().clone().with_data_type(ty))
}

/// A read-ahead buffer for each column that is being read.
#[derive(Clone)]
struct Windows(Arc<Buffers>);

struct Buffers {
    object: Object,
    window_bytes: u64,
    count: usize,
    /// With their offsets, oldest first.
    open: Mutex<VecDeque<(u64, Bytes)>>,
}

impl Windows {
    fn new(object: &Object, window_bytes: u64, count: usize) -> Windows {
        Windows(Arc::new(Buffers {
            object: object.clone(),
            window_bytes,
            count,
            open: Mutex::new(object.whole.iter().map(|whole| (0, whole.clone())).collect()),
        }))
    }

    /// At least `length` bytes from `start`.
    fn at(&self, start: u64, length: u64) -> io::Result<Bytes> {
        let Buffers {
            object,
            window_bytes,
            count,
            open,
        } = &*self.0;
        let end = start.saturating_add(length);
        if end > object.size {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the file is truncated",
            ));
        }
        let mut open = open.lock().expect("one thread reads a file");
        let covers =
            |(offset, bytes): &(u64, Bytes), end: u64| *offset <= start && end <= offset + bytes.len() as u64;
        if let Some((offset, bytes)) = open.iter().find(|window| covers(window, end)) {
            return Ok(bytes.slice((start - offset) as usize..));
        }
        // The column has reached the end of its window.
        open.retain(|window| !covers(window, start));
        if open.len() >= *count {
            open.pop_front();
        }
        let bytes = object.read(start..end.max(start + window_bytes).min(object.size))?;
        open.push_back((start, bytes.clone()));
        Ok(bytes)
    }
}

impl Length for Windows {
    fn len(&self) -> u64 {
        self.0.object.size
    }
}

impl ChunkReader for Windows {
    type T = Cursor;

    fn get_read(&self, start: u64) -> Result<Cursor, ParquetError> {
        Ok(Cursor {
            windows: self.clone(),
            next: start,
            buffer: Bytes::new(),
            is_checked: false,
        })
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes, ParquetError> {
        Ok(self.at(start, length as u64)?.slice(..length))
    }
}

/// Reads a page header.
#[derive(Clone)]
struct Cursor {
    windows: Windows,
    /// The offset of the byte after the buffer.
    next: u64,
    buffer: Bytes,
    /// At the first read, because the library also opens cursors elsewhere that it never reads.
    is_checked: bool,
}

impl Read for Cursor {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if !std::mem::replace(&mut self.is_checked, true) {
            let limits = &self.windows.0.object.limits;
            limits
                .check(self.next, self.clone(), |length| {
                    self.windows.at(self.next, length)
                })
                .map_err(|error| io::Error::other(format!("{error:#}")))?;
        }
        if self.buffer.is_empty() && self.next < self.windows.len() {
            self.buffer = self.windows.at(self.next, 1)?;
            self.next += self.buffer.len() as u64;
        }
        let length = out.len().min(self.buffer.len());
        self.buffer.copy_to_slice(&mut out[..length]);
        Ok(length)
    }
}
