//! Turns every kind of delete into the positions of the deleted rows of a data file. All calls block.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf, BufMut};
use delta_kernel::actions::deletion_vector::DeletionVectorDescriptor;
use lakebed_lake_store::Store;
use lakebed_lake_store::batch_budget::MAX_ROW_BYTES;
use roaring::RoaringTreemap;
use tokio::runtime::Handle;

use crate::parquet_file::{ParquetFile, Size};
use crate::schema::{Field, Type};
use crate::source::DataFile;
use crate::value::{Column, Value};

/// The field ID of `file_path` in a position delete file.
pub(crate) const FILE_PATH_ID: i32 = 2_147_483_546;
const VECTOR_MAGIC: [u8; 4] = [0xd1, 0xd3, 0x39, 0x64];
/// Enough for any set of 500 million rows.
const MAX_VECTOR_BYTES: u64 = 64 << 20;
/// What a key takes in a hash set besides its bytes.
const KEY_BYTES: u64 = 64;

#[derive(Debug, PartialEq)]
pub(crate) enum Deletes {
    /// An Iceberg position delete file.
    Positions { path: String, size: Size },
    /// An Iceberg equality delete file.
    Equality {
        path: String,
        size: Size,
        fields: Vec<Field>,
    },
    /// An Iceberg deletion vector.
    Vector { path: String, range: Range<u64> },
    /// A Delta deletion vector.
    Delta(DeletionVectorDescriptor),
}

pub(crate) struct DeleteReader {
    store: Store,
    memory_bytes: u64,
    /// One delete file often applies to many data files.
    cache: HashMap<String, ParquetFile>,
    cached_bytes: u64,
}

impl DeleteReader {
    pub fn new(store: Store, memory_bytes: u64) -> DeleteReader {
        DeleteReader {
            store,
            memory_bytes,
            cache: HashMap::new(),
            cached_bytes: 0,
        }
    }

    pub fn deleted(&mut self, file: &DataFile) -> anyhow::Result<RoaringTreemap> {
        let mut deleted = RoaringTreemap::new();
        let mut equalities: Vec<(&[Field], Vec<_>)> = Vec::new();
        for deletes in file.deletes.iter().map(Arc::as_ref) {
            match deletes {
                Deletes::Positions { path, size } => self.positions(path, *size, &file.uri, &mut deleted)?,
                Deletes::Equality { path, size, fields } => {
                    match equalities
                        .iter_mut()
                        .find(|(known, _)| *known == fields.as_slice())
                    {
                        Some((_, files)) => files.push((path.as_str(), *size)),
                        None => equalities.push((fields.as_slice(), vec![(path.as_str(), *size)])),
                    }
                }
                Deletes::Vector { path, range } => {
                    check_vector(file, range.end - range.start)?;
                    let blob = Handle::current().block_on(self.store.get_range(path, range.clone()))?;
                    deleted |=
                        vector(&blob).with_context(|| format!("a deletion vector in {path} is corrupt"))?;
                }
                Deletes::Delta(vector) => {
                    check_vector(file, vector.size_in_bytes.unsigned_abs().into())?;
                    let read = vector.read(self.store.delta_engine().storage_handler(), &self.store.url());
                    deleted |=
                        read.with_context(|| format!("cannot read the deletion vector of {}", file.path))?;
                }
            }
        }
        for (fields, files) in equalities {
            self.equal(file, fields, &files, &mut deleted)?;
        }
        Ok(deleted)
    }

    fn open(&mut self, path: &str, size: Size, fields: &[Field]) -> anyhow::Result<ParquetFile> {
        if let Some(file) = self.cache.get(path) {
            return Ok(file.clone());
        }
        let file = ParquetFile::open(&self.store, path, size, self.memory_bytes)?;
        if let Some(field) = fields.iter().find(|field| !file.has(field)) {
            bail!("delete file {path} lacks the column {:?}", field.name);
        }
        if self.cached_bytes + file.resident_bytes() > self.memory_bytes / 8 {
            self.cache.clear();
            self.cached_bytes = 0;
        }
        self.cached_bytes += file.resident_bytes();
        self.cache.insert(path.to_owned(), file.clone());
        Ok(file)
    }

    fn positions(
        &mut self,
        path: &str,
        size: Size,
        uri: &str,
        deleted: &mut RoaringTreemap,
    ) -> anyhow::Result<()> {
        let reserved = |id: i64, name: &str, ty: Type| Field {
            name: name.to_owned(),
            id: Some(id),
            source_name: name.to_owned(),
            by_id: true,
            needs_id: false,
            stored_names: vec![name.to_owned()],
            ty,
            default: Value::Null,
        };
        let fields = [
            reserved(FILE_PATH_ID.into(), "file_path", Type::Text),
            reserved(2_147_483_545, "pos", Type::BigInt),
        ];
        self.open(path, size, &fields)?.scan(
            &fields,
            &[],
            |_| true,
            |batch| {
                for (row, _) in batch.positions.enumerate() {
                    match (batch.columns[0].get(row), batch.columns[1].get(row)) {
                        (Value::Bytes(name), Value::Int(position @ 0..)) => {
                            if name == uri.as_bytes() {
                                deleted.insert(position.unsigned_abs());
                            }
                        }
                        _ => bail!("delete file {path} has an invalid row"),
                    }
                }
                Ok(())
            },
        )
    }

    /// Makes one pass over the data file for as many keys as fit into memory.
    fn equal(
        &mut self,
        file: &DataFile,
        fields: &[Field],
        files: &[(&str, Size)],
        deleted: &mut RoaringTreemap,
    ) -> anyhow::Result<()> {
        let data = ParquetFile::open(&self.store, &file.path, file.size, self.memory_bytes)?;
        let mut mark = |keys: &mut HashSet<Vec<u8>>| {
            let (keys, mut key) = (std::mem::take(keys), Vec::new());
            data.scan(
                fields,
                &file.constants,
                |_| !keys.is_empty(),
                |batch| {
                    for (row, position) in batch.positions.enumerate() {
                        write_key(&mut key, fields, &batch.columns, row)?;
                        if keys.contains(&key) {
                            deleted.insert(position);
                        }
                    }
                    Ok(())
                },
            )
        };
        let (mut keys, mut bytes, limit) = (HashSet::new(), 0, self.memory_bytes / 4);
        for (path, size) in files {
            self.open(path, *size, fields)?.scan(
                fields,
                &[],
                |_| true,
                |batch| {
                    for (row, _) in batch.positions.enumerate() {
                        let mut key = Vec::new();
                        write_key(&mut key, fields, &batch.columns, row)?;
                        bytes += KEY_BYTES + key.capacity() as u64;
                        keys.insert(key);
                        if bytes > limit {
                            mark(&mut keys)?;
                            bytes = 0;
                        }
                    }
                    Ok(())
                },
            )?;
        }
        mark(&mut keys)
    }
}

fn check_vector(file: &DataFile, bytes: u64) -> anyhow::Result<()> {
    ensure!(
        bytes <= MAX_VECTOR_BYTES,
        "the deletion vector of {} is larger than 64 MiB",
        file.path
    );
    Ok(())
}

/// Equal values give equal bytes, and null equals null.
fn write_key(key: &mut Vec<u8>, fields: &[Field], columns: &[Column<'_>], row: usize) -> anyhow::Result<()> {
    key.clear();
    for (field, column) in fields.iter().zip(columns) {
        let value = column.get(row);
        key.push(u8::from(value == Value::Null));
        match value {
            Value::Null | Value::Nested => {}
            Value::Bool(value) => key.push(value.into()),
            Value::Int(micros) if field.ty.has_nanoseconds() => {
                key.put_i64(micros);
                key.put_i64(column.nanoseconds(row));
            }
            Value::Int(value) | Value::Nanoseconds(value) => key.put_i64(value),
            Value::Float(value) => key.put_f64(if value.is_nan() { f64::NAN } else { value }),
            Value::Decimal(digits, _) => key.put_i128(digits),
            Value::Bytes(bytes) => {
                ensure!(
                    (key.len() + bytes.len()) as u64 <= MAX_ROW_BYTES,
                    "the key of an equality delete is larger than 1 GiB"
                );
                key.put_u32(bytes.len() as u32);
                key.extend_from_slice(bytes);
            }
        }
    }
    Ok(())
}

/// A length, the magic number, a portable 64-bit Roaring bitmap, and the CRC-32 of the middle two.
fn vector(mut blob: &[u8]) -> anyhow::Result<RoaringTreemap> {
    let length = blob.try_get_u32()? as usize;
    let (body, mut checksum) = blob.split_at_checked(length).context("it is truncated")?;
    let shift = |crc: u32, _: u8| (crc >> 1) ^ ((crc & 1) * 0xedb8_8320);
    let crc = !body
        .iter()
        .fold(u32::MAX, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift));
    ensure!(checksum.try_get_u32()? == crc, "its checksum is wrong");
    let bitmap = body
        .strip_prefix(&VECTOR_MAGIC)
        .context("its format is unknown")?;
    Ok(RoaringTreemap::deserialize_from(bitmap)?)
}
