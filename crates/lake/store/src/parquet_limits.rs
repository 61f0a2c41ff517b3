//! Checks a Parquet footer, offset index or page header before the `parquet` crate decodes it.
//!
//! That crate allocates what a count asks for, and recurses as deep as a schema goes. A failed allocation or a stack
//! overflow cannot be caught, and would end every job of the worker.

use std::io::{self, Read};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use parquet::file::metadata::{PageIndexPolicy, ParquetMetaData, ParquetMetaDataReader, RowGroupMetaData};

use crate::Store;

/// The footer's length and the magic number.
const TRAILER_BYTES: usize = 8;
const TAIL_BYTES: u64 = 64 << 10;
const MAX_FOOTER_BYTES: u64 = 64 << 20;
const MAX_LIST_ITEMS: u64 = 1 << 20;
const MAX_SCHEMA_DEPTH: usize = 64;
const MAX_THRIFT_DEPTH: usize = 16;
const MAX_FIXED_BYTES: u64 = 16 << 20;

/// What `parquet.thrift` declares. The crate goes by a field's number, whatever type the file gives it.
#[derive(Clone, Copy)]
enum Shape {
    Any,
    Int,
    Binary,
    List(&'static Shape),
    /// Its fields from number 1.
    Struct(&'static [Shape]),
    SchemaElement,
    Name,
    Children,
    FixedBytes,
    /// A number of a page header.
    Page(fn(&mut PageHeader) -> &mut u64),
    IsCompressed,
}
use Shape::{Any, Binary, Children, FixedBytes, Int, IsCompressed, List, Name, Page, SchemaElement, Struct};

const OTHER: Shape = Struct(&[]);
const INTS: Shape = List(&Int);
const PROPERTIES: Shape = List(&Struct(&[Binary, Binary]));
const STATISTICS: Shape = Struct(&[Binary, Binary, Int, Int, Binary, Binary]);
const ELEMENT: &[Shape] = &[Int, FixedBytes, Int, Name, Children, Int, Int, Int, Int, OTHER];
const COLUMN: Shape = Struct(&[
    Int,
    INTS,
    List(&Binary),
    Int,
    Int,
    Int,
    Int,
    PROPERTIES,
    Int,
    Int,
    Int,
    STATISTICS,
    List(&Struct(&[Int, Int, Int])),
    Int,
    Int,
    Struct(&[Int, INTS, INTS]),
    Struct(&[OTHER, INTS]),
]);
const CHUNK: Shape = Struct(&[Binary, Int, COLUMN, Int, Int, Int, Int]);
const ROW_GROUP: Shape = Struct(&[List(&CHUNK), Int, Int, List(&Struct(&[Int])), Int, Int, Int]);
const FOOTER: &[Shape] = &[
    Int,
    List(&SchemaElement),
    Int,
    List(&ROW_GROUP),
    PROPERTIES,
    Binary,
    List(&OTHER),
];
const OFFSET_INDEX: &[Shape] = &[List(&Struct(&[Int, Int, Int])), INTS];
const VALUES: Shape = Page(|page| &mut page.values);
const ENCODING: Shape = Page(|page| &mut page.encoding);
const PAGE_HEADER: &[Shape] = &[
    Int,
    Page(|page| &mut page.plain_bytes),
    Page(|page| &mut page.stored_bytes),
    Int,
    Struct(&[VALUES, ENCODING, Int, Int, STATISTICS]),
    OTHER,
    Struct(&[Page(|page| &mut page.dictionary_values), Int]),
    Struct(&[
        VALUES,
        Int,
        Int,
        ENCODING,
        Page(|page| &mut page.definition_bytes),
        Page(|page| &mut page.repetition_bytes),
        IsCompressed,
        STATISTICS,
    ]),
];

#[derive(Default)]
pub(crate) struct PageHeader {
    /// Of the header itself.
    pub length: u64,
    pub plain_bytes: u64,
    pub stored_bytes: u64,
    pub values: u64,
    pub encoding: u64,
    /// Whether the page is uncompressed despite its column's codec.
    pub is_plain: bool,
    dictionary_values: u64,
    definition_bytes: u64,
    repetition_bytes: u64,
}

impl PageHeader {
    /// The uncompressed start of a page of version 2.
    pub fn level_bytes(&self) -> u64 {
        self.definition_bytes + self.repetition_bytes
    }
}

impl Store {
    /// The footer of a Parquet file of `size` bytes, safe to decode. `tail` is the end of the file, if it has been read.
    ///
    /// # Errors
    /// The store fails, or the footer is corrupt, encrypted or beyond a limit.
    pub async fn parquet_footer(&self, path: &str, size: u64, tail: Option<Bytes>) -> anyhow::Result<Bytes> {
        let tail = match tail {
            Some(tail) => tail,
            None => self.tail(path, size, TAIL_BYTES).await?,
        };
        let length = match tail.last_chunk::<TRAILER_BYTES>() {
            Some([length @ .., b'P', b'A', b'R', b'1']) => u64::from(u32::from_le_bytes(*length)),
            Some([.., b'P', b'A', b'R', b'E']) => bail!("encrypted Parquet files are not supported"),
            _ => bail!("the file does not end with a Parquet footer"),
        };
        ensure!(
            length <= MAX_FOOTER_BYTES,
            "the Parquet footer is larger than 64 MiB"
        );
        let (end, known) = (
            size.saturating_sub(TRAILER_BYTES as u64),
            tail.len() - TRAILER_BYTES,
        );
        let start = end
            .checked_sub(length)
            .context("the Parquet footer is larger than the file")?;
        let footer = match known.checked_sub(length as usize) {
            Some(start) => tail.slice(start..known),
            None => self.get_range(path, start..end).await?,
        };
        walk(&footer[..], FOOTER).context("invalid Parquet footer")?;
        Ok(footer)
    }

    /// The decoded footer of a Parquet file of `size` bytes, and the offsets of its pages if `offsets` asks for them.
    ///
    /// # Errors
    /// As [`Store::parquet_footer`], or the offset index is corrupt.
    pub async fn parquet_metadata(
        &self,
        path: &str,
        size: u64,
        offsets: PageIndexPolicy,
    ) -> anyhow::Result<ParquetMetaData> {
        let mut tail = self.tail(path, size, TAIL_BYTES).await?;
        let footer = self.parquet_footer(path, size, Some(tail.clone())).await?;
        let metadata = ParquetMetaDataReader::decode_metadata(&footer).context("invalid Parquet footer")?;
        if offsets == PageIndexPolicy::Skip {
            return Ok(metadata);
        }
        // How far from the end of the file each column's index starts.
        let distances: Vec<u64> = metadata
            .row_groups()
            .iter()
            .flat_map(RowGroupMetaData::columns)
            .filter_map(|chunk| Some(size.saturating_sub(chunk.offset_index_offset()?.cast_unsigned())))
            .collect();
        let farthest = distances.iter().copied().max().unwrap_or(0);
        ensure!(
            farthest <= 2 * MAX_FOOTER_BYTES,
            "the Parquet footer and offset index are larger than 128 MiB"
        );
        if farthest > TAIL_BYTES {
            tail = self.tail(path, size, farthest).await?;
        }
        for distance in distances {
            walk(&tail[tail.len() - distance as usize..], OFFSET_INDEX)
                .context("invalid Parquet offset index")?;
        }
        let mut reader = ParquetMetaDataReader::new_with_metadata(metadata).with_offset_index_policy(offsets);
        reader.read_page_indexes_sized(&tail, size)?;
        Ok(reader.finish()?)
    }

    /// The last `length` bytes, or all of a smaller file.
    async fn tail(&self, path: &str, size: u64, length: u64) -> anyhow::Result<Bytes> {
        Ok(self.get_range(path, size.saturating_sub(length)..size).await?)
    }
}

/// Reads the header at the start of `input`. Its page may have `max_bytes`, compressed or not.
pub(crate) fn page_header(input: impl Read, max_bytes: u64) -> anyhow::Result<PageHeader> {
    let mut input = input.take(max_bytes);
    let mut page = walk(&mut input, PAGE_HEADER).context("invalid page header")?.page;
    page.length = max_bytes - input.limit();
    let bytes = page.plain_bytes.max(page.stored_bytes);
    ensure!(
        bytes <= max_bytes,
        "a page has {bytes} bytes, and the limit is {max_bytes}; write smaller pages"
    );
    ensure!(
        page.dictionary_values <= bytes + 1,
        "a dictionary counts more values than its page holds"
    );
    Ok(page)
}

fn byte(input: &mut impl Read) -> anyhow::Result<u8> {
    let mut byte = [0];
    ensure!(input.read(&mut byte)? == 1, "it is truncated");
    Ok(byte[0])
}

pub(crate) fn varint(input: &mut impl Read) -> anyhow::Result<u64> {
    let mut bits = 0;
    for shift in (0..64).step_by(7) {
        let byte = byte(input)?;
        bits |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(bits);
        }
    }
    bail!("a number is too long")
}

fn walk(input: impl Read, fields: &[Shape]) -> anyhow::Result<Seen> {
    let mut walker = Walker {
        input,
        seen: Seen::default(),
    };
    walker.fields(fields, 0)?;
    ensure!(walker.seen.groups.is_empty(), "its schema is incomplete");
    Ok(walker.seen)
}

#[derive(Default)]
struct Seen {
    page: PageHeader,
    /// Of the current schema element.
    children: u64,
    name_bytes: u64,
    /// The enclosing groups: their remaining children, and the length of their paths.
    groups: Vec<(u64, u64)>,
    /// The crate keeps the whole path of each column.
    path_bytes: u64,
}

impl Seen {
    fn end_element(&mut self) -> anyhow::Result<()> {
        let mut path = self.name_bytes + size_of::<String>() as u64;
        if let Some((remaining, parent)) = self.groups.last_mut() {
            *remaining -= 1;
            path += *parent;
        }
        self.groups.push((std::mem::take(&mut self.children), path));
        self.path_bytes += path;
        ensure!(
            self.groups.len() <= MAX_SCHEMA_DEPTH,
            "its schema has more than {MAX_SCHEMA_DEPTH} levels"
        );
        ensure!(
            self.path_bytes <= MAX_FOOTER_BYTES,
            "its column names exceed 64 MiB"
        );
        while self.groups.pop_if(|(remaining, _)| *remaining == 0).is_some() {}
        Ok(())
    }
}

/// Reads Thrift's compact protocol without allocating for what it reads.
struct Walker<R> {
    input: R,
    seen: Seen,
}

impl<R: Read> Walker<R> {
    fn skip(&mut self, length: u64) -> anyhow::Result<()> {
        let skipped = io::copy(&mut self.input.by_ref().take(length), &mut io::sink())?;
        ensure!(skipped == length, "it is truncated");
        Ok(())
    }

    /// A signed number that must not be negative.
    fn count(&mut self) -> anyhow::Result<u64> {
        let bits = varint(&mut self.input)?;
        ensure!(bits & 1 == 0, "a size is negative");
        Ok(bits >> 1)
    }

    fn fields(&mut self, shapes: &[Shape], depth: usize) -> anyhow::Result<()> {
        let mut number = 0;
        loop {
            let header = byte(&mut self.input)?;
            number = match (header >> 4, header & 15) {
                (_, 0) => return Ok(()),
                (0, _) => self.count()?,
                (delta, _) => number + u64::from(delta),
            };
            ensure!((1..1 << 15).contains(&number), "a field has an invalid number");
            self.value(
                header & 15,
                *shapes.get(number as usize - 1).unwrap_or(&Any),
                depth + 1,
            )?;
        }
    }

    /// `tag` is 1 or 2 for a boolean, 3 to 6 for integers, and then double, binary and list. 12 is a struct.
    fn value(&mut self, tag: u8, shape: Shape, depth: usize) -> anyhow::Result<()> {
        ensure!(depth <= MAX_THRIFT_DEPTH, "it is nested too deeply");
        match (tag, shape) {
            (1 | 2, Any) => {}
            (3, Any) => self.skip(1)?,
            (4..=6, Any | Int) => _ = varint(&mut self.input)?,
            (5, Children) => self.seen.children = self.count()?,
            (5, FixedBytes) => ensure!(
                varint(&mut self.input)? >> 1 <= MAX_FIXED_BYTES,
                "a fixed-length type exceeds 16 MiB"
            ),
            (5, Page(field)) => *field(&mut self.seen.page) = self.count()?,
            (1 | 2, IsCompressed) => self.seen.page.is_plain = tag == 2,
            (7, Any) => self.skip(8)?,
            (8, Any | Binary | Name) => {
                let length = varint(&mut self.input)?;
                self.skip(length)?;
                if let Name = shape {
                    self.seen.name_bytes = length;
                }
            }
            (9, Any) => self.list(Any, depth)?,
            (9, List(item)) => self.list(*item, depth)?,
            (12, Any) => self.fields(&[], depth)?,
            (12, Struct(fields)) => self.fields(fields, depth)?,
            (12, SchemaElement) => {
                self.fields(ELEMENT, depth)?;
                self.seen.end_element()?;
            }
            _ => bail!("a field has the wrong type"),
        }
        Ok(())
    }

    fn list(&mut self, item: Shape, depth: usize) -> anyhow::Result<()> {
        let header = byte(&mut self.input)?;
        let count = match header >> 4 {
            15 => varint(&mut self.input)?,
            count => count.into(),
        };
        ensure!(
            count <= MAX_LIST_ITEMS,
            "a list has more than {MAX_LIST_ITEMS} items"
        );
        // Neither structure has a list of booleans, and the crate would not skip one correctly.
        ensure!(count == 0 || header & 15 > 2, "a list has the wrong type");
        (0..count).try_for_each(|_| self.value(header & 15, item, depth + 1))
    }
}
