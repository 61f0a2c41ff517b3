//! Checks Parquet pages before the `parquet` crate decodes them. It trusts their counts, and some of its codecs have no limit.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use bytes::{Buf, Bytes};
use futures::future::BoxFuture;
use iceberg::arrow::ArrowFileReader;
use parquet::arrow::arrow_reader::ArrowReaderOptions;
use parquet::arrow::async_reader::AsyncFileReader;
use parquet::basic::{Compression, Encoding};
use parquet::column::page::{Page, PageReader};
use parquet::errors::{ParquetError, Result as ParquetResult};
use parquet::file::metadata::{ColumnChunkMetaData, ParquetMetaData};
use parquet::file::serialized_reader::SerializedPageReader;
use parquet::schema::types::ColumnDescPtr;

use crate::batch_budget::{Copies, MAX_ROW_BYTES};
use crate::parquet_limits::{PageHeader, page_header, varint};

/// The lowest limit of a page's size.
const PAGE_BYTES: u64 = 256 << 20;
/// Of a decoded row group. The largest row counts twice: in a dictionary, and as its copy.
const GROUP_BYTES: u64 = 2 * MAX_ROW_BYTES;
/// Neither gzip nor LZ4 expands its input by more.
const MAX_EXPANSION: u64 = 1032;
const DELTA_LENGTH_BYTE_ARRAY: u64 = 6;
const DELTA_BYTE_ARRAY: u64 = 7;
const TRUNCATED: &str = "a page is truncated";

/// The limits of one file's pages.
#[derive(Clone, Debug)]
pub struct PageLimits {
    /// In the order of the file.
    chunks: Arc<[Chunk]>,
    max_bytes: u64,
    group_bytes: u64,
}

#[derive(Debug)]
struct Chunk {
    range: Range<u64>,
    codec: Compression,
    column: ColumnDescPtr,
}

impl PageLimits {
    /// A page may have `max_bytes` or 256 MiB, whichever is more.
    ///
    /// # Errors
    /// The footer misplaces a column.
    pub fn new(footer: &ParquetMetaData, max_bytes: u64) -> anyhow::Result<PageLimits> {
        let mut chunks = Vec::new();
        let groups = footer.row_groups().iter().filter(|group| group.num_rows() != 0);
        for chunk in groups.flat_map(|group| group.columns()) {
            let start = chunk.dictionary_page_offset().unwrap_or(chunk.data_page_offset());
            ensure!(
                start >= 0 && chunk.compressed_size() >= 0,
                "invalid Parquet footer: a column is outside the file"
            );
            let (start, length) = chunk.byte_range();
            chunks.push(Chunk {
                range: start..start + length,
                codec: chunk.compression(),
                column: chunk.column_descr_ptr(),
            });
        }
        chunks.sort_unstable_by_key(|chunk| (chunk.range.start, chunk.range.end));
        ensure!(
            chunks.is_sorted_by(|a, b| a.range.end <= b.range.start),
            "invalid Parquet footer: two columns overlap"
        );
        Ok(PageLimits {
            chunks: chunks.into(),
            max_bytes: max_bytes.max(PAGE_BYTES),
            group_bytes: GROUP_BYTES,
        })
    }

    /// Lets a row group of a [`GuardedReader`] decode to `bytes` more than 2 GiB.
    #[must_use]
    pub fn with_extra_group_bytes(mut self, bytes: u64) -> PageLimits {
        self.group_bytes = GROUP_BYTES.saturating_add(bytes);
        self
    }

    fn chunk_at(&self, offset: u64) -> Option<&Chunk> {
        let index = self.chunks.partition_point(|chunk| chunk.range.end <= offset);
        self.chunks
            .get(index)
            .filter(|chunk| chunk.range.contains(&offset))
    }

    /// Checks the page at `offset`, where `input` starts, and returns its length. `fetch` reads that many bytes from there.
    ///
    /// # Errors
    /// The page is corrupt or too large.
    pub fn check(
        &self,
        offset: u64,
        input: impl Read,
        fetch: impl FnOnce(u64) -> io::Result<Bytes>,
    ) -> anyhow::Result<u64> {
        let header = page_header(input, self.max_bytes)?;
        let length = header.length + header.stored_bytes;
        // An empty row group may have a dictionary.
        let Some(chunk) = self.chunk_at(offset) else {
            return Ok(length);
        };
        ensure!(offset + length <= chunk.range.end, TRUNCATED);
        let has_lengths = matches!(header.encoding, DELTA_LENGTH_BYTE_ARRAY | DELTA_BYTE_ARRAY);
        // The lengths are decoded all at once.
        if has_lengths {
            ensure!(
                header.values <= self.max_bytes / 8,
                "a page has {} values; write smaller pages",
                header.values
            );
        }
        let may_overflow = match chunk.codec {
            Compression::GZIP(_) | Compression::LZ4 => header.stored_bytes > self.max_bytes / MAX_EXPANSION,
            Compression::BROTLI(_) => true,
            _ => false,
        };
        if may_overflow || has_lengths {
            let page = fetch(length)?;
            ensure!(page.len() as u64 >= length, TRUNCATED);
            let page = page.slice(..length as usize);
            if may_overflow {
                chunk.check_expansion(&header, &page)?;
            }
            if has_lengths {
                chunk.check_lengths(&header, page)?;
            }
        }
        Ok(length)
    }

    /// Checks and returns `parts`, which are whole pages from `ranges` of one row group.
    pub(crate) async fn check_all(
        self,
        ranges: Vec<Range<u64>>,
        parts: Vec<Bytes>,
    ) -> anyhow::Result<Vec<Bytes>> {
        let check = move || {
            let (mut columns, mut left) = (BTreeMap::<u64, Copies>::new(), self.group_bytes);
            for (range, part) in ranges.iter().zip(&parts) {
                let mut done = 0;
                while done < part.len() {
                    let offset = range.start + done as u64;
                    let rest = part.slice(done..);
                    let length = self.check(offset, &rest[..], |_| Ok(rest.clone()))? as usize;
                    done += length;
                    if let Some(chunk) = self.chunk_at(offset)
                        && let Some(page) = chunk.decompress(rest.slice(..length.min(rest.len())))?
                    {
                        let copies = columns.entry(chunk.range.start).or_default();
                        let bytes = copies.count(&page, &chunk.column, left)?;
                        ensure!(
                            bytes <= left,
                            "a row group needs more than {} GiB of memory at column {}",
                            self.group_bytes >> 30,
                            chunk.column.path()
                        );
                        left -= bytes;
                    }
                }
            }
            Ok(parts)
        };
        tokio::task::spawn_blocking(check).await?
    }

    /// A reader that checks the pages which it fetches.
    pub fn guard(self, file: ArrowFileReader) -> GuardedReader {
        GuardedReader { limits: self, file }
    }
}

impl Chunk {
    fn check_expansion(&self, header: &PageHeader, page: &[u8]) -> anyhow::Result<()> {
        let start = header.length.saturating_add(header.level_bytes());
        let stored = page.get(start as usize..).context(TRUNCATED)?;
        let plain: Box<dyn Read> = match self.codec {
            _ if header.is_plain => return Ok(()),
            Compression::BROTLI(_) => Box::new(brotli::Decompressor::new(stored, 4096)),
            Compression::LZ4 => Box::new(lz4::Decoder::new(stored)?),
            _ => Box::new(flate2::read::MultiGzDecoder::new(stored)),
        };
        // Other faults are left to the crate, which knows three framings of LZ4.
        let mut plain = plain.take(header.plain_bytes + 1);
        _ = io::copy(&mut plain, &mut io::sink());
        ensure!(
            plain.limit() > 0,
            "a page decompresses to more bytes than its header says"
        );
        Ok(())
    }

    fn decompress(&self, page: Bytes) -> ParquetResult<Option<Page>> {
        let alone = ColumnChunkMetaData::builder(self.column.clone())
            .set_compression(self.codec)
            .set_total_compressed_size(i64::try_from(page.len())?)
            .build()?;
        SerializedPageReader::new(Arc::new(page), &alone, 0, None)?.get_next_page()
    }

    fn check_lengths(&self, header: &PageHeader, page: Bytes) -> anyhow::Result<()> {
        let Some(page) = self.decompress(page)? else {
            return Ok(());
        };
        let mut rest = &page.buffer()[..];
        if let Page::DataPage {
            rep_level_encoding,
            def_level_encoding,
            ..
        } = &page
        {
            for (highest, encoding) in [
                (self.column.max_rep_level(), rep_level_encoding),
                (self.column.max_def_level(), def_level_encoding),
            ] {
                let length = match (highest, encoding) {
                    (..=0, _) => 0,
                    (_, Encoding::RLE) => rest.try_get_u32_le().context(TRUNCATED)?.into(),
                    _ => (header.values * u64::from(highest.ilog2() + 1)).div_ceil(8),
                };
                take(&mut rest, length)?;
            }
        } else {
            take(&mut rest, header.level_bytes())?;
        }
        if header.encoding == DELTA_BYTE_ARRAY {
            Lengths::read(&mut rest, header.values)?.skip(&mut rest)?;
        }
        Lengths::read(&mut rest, header.values).map(drop)
    }
}

fn take<'a>(input: &mut &'a [u8], length: u64) -> anyhow::Result<&'a [u8]> {
    input.split_off(..length as usize).context(TRUNCATED)
}

/// The header of a run of integers in the encoding `DELTA_BINARY_PACKED`.
#[derive(Default)]
struct Lengths {
    miniblocks: u64,
    miniblock_values: u64,
    count: u64,
}

impl Lengths {
    fn read(input: &mut &[u8], page_values: u64) -> anyhow::Result<Lengths> {
        if input.is_empty() {
            return Ok(Lengths::default());
        }
        let (block, miniblocks, count, _first) =
            (varint(input)?, varint(input)?, varint(input)?, varint(input)?);
        ensure!(count <= page_values, "a page has more lengths than values");
        let miniblock_values = block.checked_div(miniblocks).context("a page is corrupt")?;
        Ok(Lengths {
            miniblocks,
            miniblock_values,
            count,
        })
    }

    fn skip(&self, input: &mut &[u8]) -> anyhow::Result<()> {
        let mut left = self.count.saturating_sub(1);
        while left > 0 {
            // The block's lowest difference.
            varint(input)?;
            for bits in take(input, self.miniblocks)? {
                if left > 0 {
                    take(input, self.miniblock_values.saturating_mul((*bits).into()) / 8)?;
                    left = left.saturating_sub(self.miniblock_values);
                }
            }
        }
        Ok(())
    }
}

/// See [`PageLimits::guard`].
pub struct GuardedReader {
    limits: PageLimits,
    file: ArrowFileReader,
}

impl AsyncFileReader for GuardedReader {
    fn get_bytes(&mut self, range: Range<u64>) -> BoxFuture<'_, ParquetResult<Bytes>> {
        self.file.get_bytes(range)
    }

    /// The crate fetches pages only this way.
    fn get_byte_ranges(&mut self, ranges: Vec<Range<u64>>) -> BoxFuture<'_, ParquetResult<Vec<Bytes>>> {
        Box::pin(async move {
            let parts = self.file.get_byte_ranges(ranges.clone()).await?;
            let checked = self.limits.clone().check_all(ranges, parts).await;
            checked.map_err(|error| ParquetError::General(format!("{error:#}")))
        })
    }

    fn get_metadata<'a>(
        &'a mut self,
        options: Option<&'a ArrowReaderOptions>,
    ) -> BoxFuture<'a, ParquetResult<Arc<ParquetMetaData>>> {
        self.file.get_metadata(options)
    }
}
