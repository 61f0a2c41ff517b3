//! Bounds the memory of a batch of Parquet rows. A few bytes of a page can stand for gigabytes of list elements,
//! shared prefixes or copies of a dictionary's values, and a failed allocation would end every job of the worker.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Buf;
use parquet::arrow::arrow_reader::RowGroups;
use parquet::basic::{Encoding, Type as PhysicalType};
use parquet::column::page::{Page, PageIterator, PageMetadata, PageReader};
use parquet::column::reader::ColumnReaderImpl;
use parquet::data_type::Int32Type;
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::{ParquetMetaData, RowGroupMetaData};
use parquet::file::reader::ChunkReader;
use parquet::file::serialized_reader::SerializedPageReader;
use parquet::schema::types::{ColumnDescriptor, Type};

/// A row is decoded whole. Postgres accepts no larger one either.
pub const MAX_ROW_BYTES: u64 = 1 << 30;

/// What a decoded value takes at most, besides the bytes of a string.
pub fn value_bytes(column: &ColumnDescriptor) -> u64 {
    20 + u64::try_from(column.type_length()).unwrap_or(0)
}

/// The decoded sizes of the pages that the current batch reads.
#[derive(Default)]
struct Usage {
    bytes: u64,
    /// By column. The next batch continues in these.
    last_pages: BTreeMap<usize, u64>,
}

/// A row group whose pages are counted before they are decoded. Its reader must decode strings as views.
pub struct Group<'a, R> {
    file: Arc<R>,
    metadata: &'a ParquetMetaData,
    group: &'a RowGroupMetaData,
    limit: u64,
    usage: Arc<Mutex<Usage>>,
}

impl<'a, R: ChunkReader + 'static> Group<'a, R> {
    /// A batch may take `memory_bytes` or [`MAX_ROW_BYTES`], whichever is more.
    pub fn new(
        file: Arc<R>,
        metadata: &'a ParquetMetaData,
        group: &'a RowGroupMetaData,
        memory_bytes: u64,
    ) -> Self {
        Group {
            file,
            metadata,
            group,
            limit: MAX_ROW_BYTES.max(memory_bytes),
            usage: Arc::default(),
        }
    }

    /// Stops counting the pages that the reader has finished.
    pub fn end_batch(&self) {
        let mut usage = self.usage.lock().unwrap_or_else(PoisonError::into_inner);
        usage.bytes = usage.last_pages.values().sum();
    }

    /// The pages of a column.
    ///
    /// # Errors
    /// Its codec is not supported.
    pub fn pages(&self, leaf: usize) -> Result<Box<dyn PageReader>> {
        let chunk = self.group.column(leaf);
        let (column, usage, limit) = (chunk.column_descr_ptr(), self.usage.clone(), self.limit);
        let count = move |page: Result<Page>| {
            let (page, mut usage) = (page?, usage.lock().unwrap_or_else(PoisonError::into_inner));
            let elements = if column.max_rep_level() > 0 {
                page.num_values()
            } else {
                0
            };
            let bytes = page_bytes(
                &page,
                &column,
                u64::from(elements) * value_bytes(&column),
                None,
                limit,
            )?;
            usage.last_pages.insert(leaf, bytes);
            usage.bytes = usage.bytes.saturating_add(bytes);
            match usage.bytes <= limit {
                true => Ok(page),
                false => Err(ParquetError::General(format!(
                    "some rows need more than {} GiB of memory at column {}; leave it out with --columns, or raise job_memory_bytes",
                    limit >> 30,
                    column.path()
                ))),
            }
        };
        let pages = SerializedPageReader::new(self.file.clone(), chunk, self.num_rows(), None)?;
        Ok(Box::new(Pages(pages.map(count).peekable())))
    }
}

/// Counts the pages of a column for a reader that keeps all values, and copies each string.
#[derive(Default)]
pub(crate) struct Copies {
    /// The column's dictionary, with each string replaced by its length.
    lengths: Option<Page>,
}

impl Copies {
    /// The decoded size of the next page, or some number above `limit`.
    pub fn count(&mut self, page: &Page, column: &ColumnDescriptor, limit: u64) -> Result<u64> {
        if page.is_dictionary_page() && column.physical_type() == PhysicalType::BYTE_ARRAY {
            self.lengths = lengths_of(page);
        }
        let value_bits = match column.physical_type() {
            PhysicalType::BOOLEAN => 1,
            PhysicalType::INT32 | PhysicalType::FLOAT | PhysicalType::BYTE_ARRAY => 32,
            PhysicalType::INT64 | PhysicalType::DOUBLE => 64,
            PhysicalType::INT96 => 96,
            PhysicalType::FIXED_LEN_BYTE_ARRAY => {
                8 * u64::try_from(column.type_length()).unwrap_or(0).max(16)
            }
        };
        let level_bits = if column.max_rep_level() > 0 { 32 } else { 0 };
        let fixed_bytes = u64::from(page.num_values()).saturating_mul(value_bits + level_bits) / 8;
        page_bytes(page, column, fixed_bytes, self.lengths.as_ref(), limit)
    }
}

fn lengths_of(dictionary: &Page) -> Option<Page> {
    let (mut rest, mut lengths) = (&dictionary.buffer()[..], Vec::new());
    while let Ok(length) = rest.try_get_u32_le() {
        lengths.extend_from_slice(&length.to_le_bytes());
        rest = rest.get(length as usize..).unwrap_or_default();
    }
    (!lengths.is_empty()).then(|| Page::DictionaryPage {
        num_values: (lengths.len() / 4) as u32,
        buf: lengths.into(),
        encoding: Encoding::PLAIN,
        is_sorted: false,
    })
}

/// Adds the page and the strings that it only refers to. Counting those takes memory too, so it is skipped above `limit`.
fn page_bytes(
    page: &Page,
    column: &ColumnDescriptor,
    fixed_bytes: u64,
    lengths: Option<&Page>,
    limit: u64,
) -> Result<u64> {
    let bytes = page.buffer().len() as u64 + fixed_bytes;
    let mut page = page.clone();
    let (Page::DataPage { encoding, .. } | Page::DataPageV2 { encoding, .. }) = &mut page else {
        return Ok(bytes);
    };
    let pages = match (*encoding, lengths) {
        _ if bytes > limit => return Ok(bytes),
        // The values start with the lengths of their prefixes, encoded like a column of integers.
        (Encoding::DELTA_BYTE_ARRAY, _) => {
            *encoding = Encoding::DELTA_BINARY_PACKED;
            vec![page]
        }
        (Encoding::RLE_DICTIONARY | Encoding::PLAIN_DICTIONARY, Some(lengths)) => vec![lengths.clone(), page],
        _ => return Ok(bytes),
    };
    Ok(bytes + sum(pages, column)?)
}

/// Reads the values of `pages` as integers.
fn sum(pages: Vec<Page>, column: &ColumnDescriptor) -> Result<u64> {
    let integers = Arc::new(Type::primitive_type_builder("length", PhysicalType::INT32).build()?);
    let column = ColumnDescriptor::new(
        integers,
        column.max_def_level(),
        column.max_rep_level(),
        column.path().clone(),
    );
    let pages = Box::new(Pages(pages.into_iter().map(Ok).peekable()));
    let (mut reader, mut bytes) = (ColumnReaderImpl::<Int32Type>::new(Arc::new(column), pages), 0);
    loop {
        let mut lengths = Vec::new();
        if reader.read_records(8192, Some(&mut Vec::new()), Some(&mut Vec::new()), &mut lengths)? == (0, 0, 0)
        {
            return Ok(bytes);
        }
        bytes += lengths
            .iter()
            .map(|length| u64::from(length.unsigned_abs()))
            .sum::<u64>();
    }
}

impl<R: ChunkReader + 'static> RowGroups for Group<'_, R> {
    fn num_rows(&self) -> usize {
        usize::try_from(self.group.num_rows()).unwrap_or(0)
    }

    fn column_chunks(&self, leaf: usize) -> Result<Box<dyn PageIterator>> {
        Ok(Box::new(Chunk(Some(self.pages(leaf)?))))
    }

    fn row_groups(&self) -> Box<dyn Iterator<Item = &RowGroupMetaData> + '_> {
        Box::new([self.group].into_iter())
    }

    fn metadata(&self) -> &ParquetMetaData {
        self.metadata
    }
}

struct Chunk(Option<Box<dyn PageReader>>);

impl Iterator for Chunk {
    type Item = Result<Box<dyn PageReader>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.take().map(Ok)
    }
}

impl PageIterator for Chunk {}

struct Pages<I: Iterator>(std::iter::Peekable<I>);

impl<I: Iterator> Iterator for Pages<I> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        self.0.next()
    }
}

impl<I: Iterator<Item = Result<Page>> + Send> PageReader for Pages<I> {
    fn get_next_page(&mut self) -> Result<Option<Page>> {
        self.next().transpose()
    }

    /// No rows are skipped, so the library needs to know only whether a list can continue in another page.
    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>> {
        Ok(self.0.peek().map(|_| PageMetadata {
            num_rows: None,
            num_levels: None,
            is_dict: false,
        }))
    }

    fn skip_next_page(&mut self) -> Result<()> {
        self.get_next_page().map(drop)
    }
}
