//! Bounds the memory of a batch of Parquet rows. A few bytes of a page can stand for gigabytes of list elements or
//! shared prefixes, and a failed allocation would end every job of the worker.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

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
pub(crate) const MAX_ROW_BYTES: u64 = 1 << 30;

/// What a decoded value takes at most, besides the bytes of a string.
pub(crate) fn value_bytes(column: &ColumnDescriptor) -> u64 {
    20 + u64::try_from(column.type_length()).unwrap_or(0)
}

/// The decoded sizes of the pages that the current batch reads.
#[derive(Default)]
struct Usage {
    bytes: u64,
    /// By column. The next batch continues in these.
    last_pages: BTreeMap<usize, u64>,
}

/// A row group whose pages are counted before they are decoded.
pub(crate) struct Group<'a, R> {
    file: Arc<R>,
    metadata: &'a ParquetMetaData,
    group: &'a RowGroupMetaData,
    limit: u64,
    usage: Arc<Mutex<Usage>>,
}

impl<'a, R: ChunkReader + 'static> Group<'a, R> {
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

    pub fn end_batch(&self) {
        let mut usage = self.usage.lock().expect("one thread reads a file");
        usage.bytes = usage.last_pages.values().sum();
    }

    pub fn pages(&self, leaf: usize) -> Result<Box<dyn PageReader>> {
        let chunk = self.group.column(leaf);
        let (column, usage, limit) = (chunk.column_descr_ptr(), self.usage.clone(), self.limit);
        let count = move |page: Result<Page>| {
            let (page, mut usage) = (page?, usage.lock().expect("one thread reads a file"));
            let elements = if column.max_rep_level() > 0 {
                page.num_values()
            } else {
                0
            };
            let mut bytes = page.buffer().len() as u64 + u64::from(elements) * value_bytes(&column);
            if page.encoding() == Encoding::DELTA_BYTE_ARRAY && bytes <= limit {
                bytes += prefix_bytes(page.clone(), &column)?;
            }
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

/// The values of such a page start with the lengths of their prefixes, encoded like a column of integers.
fn prefix_bytes(mut page: Page, column: &ColumnDescriptor) -> Result<u64> {
    if let Page::DataPage { encoding, .. } | Page::DataPageV2 { encoding, .. } = &mut page {
        *encoding = Encoding::DELTA_BINARY_PACKED;
    }
    let integers = Arc::new(Type::primitive_type_builder("length", PhysicalType::INT32).build()?);
    let column = ColumnDescriptor::new(
        integers,
        column.max_def_level(),
        column.max_rep_level(),
        column.path().clone(),
    );
    let pages = Box::new(Pages([Ok(page)].into_iter().peekable()));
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
