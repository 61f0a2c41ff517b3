//! Selects rows of data files, and sends them to a `COPY` while a blocking thread decodes the next ones.

use std::collections::HashMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::SinkExt;
use lakebed_lake_store::Store;
use roaring::RoaringTreemap;
use tokio::sync::mpsc;
use tokio_postgres::Client;

use crate::binary;
use crate::deletes::DeleteReader;
use crate::error::Permanent;
use crate::fidelity::Fidelity;
use crate::parquet_file::{Batch, ParquetFile};
use crate::schema::Field;
use crate::source::{DataFile, Head};
use crate::value::Value;

const CHUNK_BYTES: usize = 256 << 10;
const QUEUED_CHUNKS: usize = 8;
/// The message of the panic itself may quote values.
const PANICKED: &str = "cannot decode a data file, which may be corrupt; see the worker's log";

/// The live rows of a file.
pub(crate) struct Part {
    file: Arc<DataFile>,
    /// The same file in another version. Rows that are live there too are left out.
    except: Option<Arc<DataFile>>,
}

/// The rows of `files` that `others` lacks.
pub(crate) fn difference(files: &[Arc<DataFile>], others: &[Arc<DataFile>]) -> Vec<Part> {
    let others: HashMap<&str, &Arc<DataFile>> =
        others.iter().map(|file| (file.path.as_str(), file)).collect();
    let part = |file: &Arc<DataFile>| {
        let same = others.get(file.path.as_str()).copied();
        match same.filter(|other| (other.size, &other.constants) == (file.size, &file.constants)) {
            Some(other) if other.deletes.iter().all(|deletes| file.deletes.contains(deletes)) => None,
            other => Some(Part {
                file: file.clone(),
                except: other.cloned(),
            }),
        }
    };
    files.iter().filter_map(part).collect()
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Purpose {
    Load,
    /// Finds the keys that were loaded from these files.
    Removal,
    /// Reads only files in a legacy calendar.
    Audit,
}

/// Some columns of some rows.
pub(crate) struct Scan {
    store: Store,
    purpose: Purpose,
    parts: Vec<Part>,
    fields: Vec<Field>,
    primary_key: Vec<String>,
    memory_bytes: u64,
    truncates_nanoseconds: bool,
    is_lenient: bool,
}

struct Chunk {
    bytes: Bytes,
    /// Rows up to its end.
    rows: u64,
}

impl Scan {
    pub fn new(
        head: &Head,
        purpose: Purpose,
        parts: Vec<Part>,
        fields: Vec<Field>,
        memory_bytes: u64,
    ) -> Scan {
        Scan {
            store: head.store.clone(),
            purpose,
            parts,
            fields,
            primary_key: head.primary_key.clone(),
            memory_bytes,
            truncates_nanoseconds: head.truncates_nanoseconds,
            is_lenient: head.is_lenient,
        }
    }

    /// Only checks the rows.
    pub async fn discard(self) -> anyhow::Result<()> {
        let (sender, mut chunks) = mpsc::channel(1);
        let decoder = tokio::task::spawn_blocking(move || self.encode(&sender));
        while chunks.recv().await.is_some() {}
        decoder.await.ok().context(PANICKED)?
    }

    /// Runs a binary `COPY FROM STDIN`, and returns the number of rows.
    pub async fn copy(self, client: &Client, statement: &str, progress: impl Fn(u64)) -> anyhow::Result<u64> {
        let (sender, mut chunks) = mpsc::channel(QUEUED_CHUNKS);
        // It stops at its next batch when `chunks` is dropped.
        let decoder = tokio::task::spawn_blocking(move || self.encode(&sender));
        let mut sink = pin!(client.copy_in::<_, Bytes>(statement).await?);
        let mut sent = 0;
        while let Some(Chunk { bytes, rows }) = chunks.recv().await {
            sink.send(bytes).await?;
            sent = rows;
            progress(rows);
        }
        decoder.await.ok().context(PANICKED)??;
        let copied = sink.as_mut().finish().await?;
        ensure!(copied == sent, "Postgres stored {copied} of {sent} rows");
        Ok(copied)
    }

    fn open(&self, file: &DataFile) -> anyhow::Result<ParquetFile> {
        let mut size = file.size;
        // A file of another length may have been replaced since it was loaded, and would then name the wrong keys.
        size.rows = size.rows.filter(|_| self.purpose != Purpose::Removal);
        let parquet = ParquetFile::open(&self.store, &file.path, size, self.memory_bytes)?;
        if let Some(name) = &file.assumed_utc {
            ensure!(
                self.is_lenient || parquet.is_from_arrow(),
                Permanent(format!(
                    "column {name:?} has a partition value without a time zone; create the job with --source-time-zone set to \
                     the zone of the table's writer"
                ))
            );
        }
        Ok(parquet)
    }

    fn encode(self, sender: &mpsc::Sender<Chunk>) -> anyhow::Result<()> {
        let is_key: Vec<bool> = self
            .fields
            .iter()
            .map(|field| self.primary_key.contains(&field.name))
            .collect();
        let count = u16::try_from(self.fields.len())?.to_be_bytes();
        let mut deletes = DeleteReader::new(self.store.clone(), self.memory_bytes);
        let (mut out, mut rows) = (binary::HEADER.to_vec(), 0);
        let send = |out: &mut Vec<u8>, rows: u64| {
            let bytes = Bytes::from(std::mem::replace(
                out,
                Vec::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 8),
            ));
            // In parts, or the queue could hold several huge rows.
            bytes.chunks(2 * CHUNK_BYTES).try_for_each(|part| {
                let bytes = bytes.slice_ref(part);
                sender
                    .blocking_send(Chunk { bytes, rows })
                    .ok()
                    .context("the copy has ended")
            })
        };
        for Part { file, except } in &self.parts {
            ensure!(!sender.is_closed(), "the copy has ended");
            if self.purpose == Purpose::Audit && !self.open(file)?.has_legacy_calendar() {
                continue;
            }
            let deleted = deletes.deleted(file)?;
            let selection = match except {
                Some(other) => Selection::Only(deletes.deleted(other)? - deleted),
                None => Selection::AllBut(deleted),
            };
            if !selection.overlaps(0..u64::MAX) {
                continue;
            }
            let parquet = self.open(file)?;
            let fidelity = parquet.fidelity(&self.fields, self.truncates_nanoseconds)?;
            parquet.scan(
                &self.fields,
                &file.constants,
                |group| selection.overlaps(group),
                |batch| {
                    ensure!(!sender.is_closed(), "the copy has ended");
                    selection.check(&batch, &self.fields, &fidelity)?;
                    for (row, position) in batch.positions.enumerate() {
                        if !selection.contains(position) {
                            continue;
                        }
                        out.extend_from_slice(&count);
                        for ((Field { name, ty, .. }, column), is_key) in
                            self.fields.iter().zip(&batch.columns).zip(&is_key)
                        {
                            if *is_key && matches!(column.get(row), Value::Null) {
                                return Err(Permanent(format!(
                                    "the source has a null in key column {name:?}"
                                ))
                                .into());
                            }
                            binary::field(&mut out, ty, column, row).map_err(|what| {
                                Permanent(format!("column {name:?} has {what}, which Postgres cannot hold"))
                            })?;
                        }
                        rows += 1;
                        if out.len() >= CHUNK_BYTES {
                            send(&mut out, rows)?;
                        }
                    }
                    Ok(())
                },
            )?;
        }
        out.extend_from_slice(binary::TRAILER);
        send(&mut out, rows)
    }
}

enum Selection {
    AllBut(RoaringTreemap),
    Only(RoaringTreemap),
}

impl Selection {
    /// Refuses a selected value that would change on its way to Postgres.
    fn check(&self, batch: &Batch<'_>, fields: &[Field], fidelity: &Fidelity) -> Result<(), Permanent> {
        for (Field { name, ty, .. }, column) in fields.iter().zip(&batch.columns) {
            if fidelity.doubts(ty, column) {
                let mut rows = batch
                    .positions
                    .clone()
                    .enumerate()
                    .filter(|(_, position)| self.contains(*position));
                rows.try_for_each(|(row, _)| fidelity.check(ty, column, row))
                    .map_err(|loss| Permanent(format!("column {name:?} has {loss}")))?;
            }
        }
        Ok(())
    }

    fn contains(&self, position: u64) -> bool {
        match self {
            Selection::AllBut(positions) => !positions.contains(position),
            Selection::Only(positions) => positions.contains(position),
        }
    }

    /// Whether a non-empty range may have a selected row.
    fn overlaps(&self, range: Range<u64>) -> bool {
        match self {
            Selection::AllBut(_) => true,
            Selection::Only(positions) => {
                positions.rank(range.end - 1)
                    > range.start.checked_sub(1).map_or(0, |last| positions.rank(last))
            }
        }
    }
}
