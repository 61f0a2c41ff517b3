//! Committed WAL as records with their routes, decoded once for all shards that are at the same place.
//!
//! Feeds that keep up with commit ask for the same stretch at the same time: the first decodes it, the others get
//! the same batch. Feeds that start at different places meet at the next commit. Feeds that fall behind together, as during
//! a load, keep sharing batches.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lakebed_ingest::{Effects, IngestError, Route, ShardSet, interpret_into, reaches_every_shard, route};
use lakebed_types::{Lsn, ShardCount};
use lakebed_wal::page::WalFormat;
use lakebed_wal::parse::{RecordError, parse_record_into};
use lakebed_wal::record::DecodedRecord;
use lakebed_wal::stream::{RawRecord, StreamError, WalDecoder};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::OnceCell;

use crate::backup::BackupError;
use crate::backup::archive::{Archive, Reader};
use crate::metrics::Metrics;
use crate::storage::recovery::Boundary;
use crate::storage::wal_files::WalFiles;
use crate::storage::wal_store::WalStoreError;
use crate::write::intake::BLOCK_BYTES;

/// Bytes of records in one batch; a longer record is a batch of its own.
pub const BATCH_BYTES: usize = 1 << 20;
/// Records in one batch.
pub const BATCH_RECORDS: usize = 8192;
/// Bytes that are read at a time. They stay in the processor's cache, and a full batch discards at most this many.
const READ_BYTES: u64 = 128 << 10;
/// Bytes of records that are kept for shards that are a little behind.
const RECENT_BYTES: usize = 8 << 20;
/// For the first capacity of a batch.
const TYPICAL_RECORD_BYTES: u64 = 64;
/// Batches that are kept.
const RECENT_BATCHES: usize = 64;

/// A record, and which shards need it.
#[derive(Debug)]
pub struct RoutedRecord {
    /// The record.
    pub raw: RawRecord,
    /// Where it goes.
    pub route: Route,
    /// Its transaction id; 0 when it has none.
    pub xid: u32,
    /// Sizes of relations may be smaller after it than hints told before.
    pub forgets_sizes: bool,
}

/// Consecutive records.
#[derive(Debug)]
pub struct Decoded {
    /// Boundary that they begin at.
    pub from: Lsn,
    /// Boundary that they end at.
    pub end: Boundary,
    /// All records between.
    pub records: Vec<RoutedRecord>,
    bytes: usize,
}

/// Where a batch begins, and for how many shards. The first feed decodes it, and the others wait for that.
type Batch = ((Lsn, ShardCount), Arc<OnceCell<Arc<Decoded>>>);

/// See the module header.
#[derive(Debug)]
pub struct DecodedWal {
    files: WalFiles,
    recent: Mutex<VecDeque<Batch>>,
    decoded_bytes: Counter,
}

impl DecodedWal {
    /// The records of these files.
    pub fn new(files: WalFiles, metrics: Metrics) -> DecodedWal {
        DecodedWal {
            files,
            recent: Mutex::default(),
            decoded_bytes: metrics.decoded_bytes,
        }
    }

    /// At least one record from boundary `at` on, none beyond `commit`, which is a boundary behind `at`.
    pub async fn after(
        &self,
        at: Boundary,
        commit: Lsn,
        count: ShardCount,
    ) -> Result<Arc<Decoded>, WalStoreError> {
        self.files.check_key()?;
        let batch = {
            let (mut recent, key) = (self.recent(), (at.lsn, count));
            let known = recent.iter().find(|(known, _)| *known == key);
            known.map(|(_, batch)| batch.clone()).unwrap_or_else(|| {
                let batch = Arc::default();
                recent.push_back((key, Arc::clone(&batch)));
                batch
            })
        };
        let decoded = batch.get_or_try_init(|| self.decode(at, commit, count)).await;
        let mut recent = self.recent();
        let bytes = |(_, batch): &Batch| batch.get().map_or(0, |decoded| decoded.bytes);
        while recent.len() > RECENT_BATCHES || recent.iter().map(bytes).sum::<usize>() > RECENT_BYTES {
            recent.pop_front();
        }
        decoded.cloned()
    }

    fn recent(&self) -> MutexGuard<'_, VecDeque<Batch>> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Frees the recent batches, when the timeline has become idle or a feed has ended.
    pub fn forget(&self) {
        self.recent().clear();
    }

    async fn decode(
        &self,
        at: Boundary,
        commit: Lsn,
        count: ShardCount,
    ) -> Result<Arc<Decoded>, WalStoreError> {
        let files = self.files.clone();
        let job = tokio::task::spawn_blocking(move || decode(&files, at, commit, count));
        let decoded = job
            .await
            .unwrap_or_else(|error| Err(self.files.damaged(at.lsn, &error)))?;
        self.decoded_bytes.inc_by(decoded.bytes as u64);
        Ok(Arc::new(decoded))
    }
}

/// As [`DecodedWal::after`], of WAL that is not here any more, up to `limit`, which is a boundary: nobody else wants it
/// now, so nothing is kept.
///
/// # Errors
/// Object storage, or what it returned.
pub(crate) async fn from_archive(
    archive: &Archive,
    reader: &mut Reader,
    format: WalFormat,
    at: Boundary,
    (limit, count): (Lsn, ShardCount),
) -> Result<Decoded, BackupError> {
    let mut decoder = WalDecoder::new(format, at.lsn, at.record_start);
    let (mut records, mut bytes) = (Vec::new(), 0);
    // A frame at a time: it ends with a record, but for the pieces of one that is longer than a frame.
    while decoder.fed_to() < limit && (records.is_empty() || bytes < BATCH_BYTES) {
        let from = decoder.fed_to();
        let mut wal = archive.read(reader, from).await?;
        wal.truncate(usize::try_from(limit.0 - from.0).unwrap_or(usize::MAX));
        decoder.feed(&wal);
        let damaged = |error: StreamError| BackupError::NotWal(error.to_string());
        while let Some(record) = decoder.next_raw().map_err(damaged)? {
            bytes += record.bytes.len();
            records.push(routed(record, count));
        }
    }
    if records.is_empty() {
        return Err(BackupError::NotWal(format!(
            "no record ends between {} and {limit}",
            at.lsn
        )));
    }
    Ok(Decoded {
        from: at.lsn,
        end: Boundary::reached_by(&decoder),
        records,
        bytes,
    })
}

fn decode(files: &WalFiles, at: Boundary, commit: Lsn, count: ShardCount) -> Result<Decoded, WalStoreError> {
    let mut decoder = WalDecoder::new(files.format(), at.lsn, at.record_start).with_blocks(BLOCK_BYTES);
    let mut records = Vec::with_capacity(
        BATCH_RECORDS.min((commit.0.saturating_sub(at.lsn.0) / TYPICAL_RECORD_BYTES) as usize),
    );
    let (mut bytes, mut effects) = (0, Effects::default());
    'fill: while decoder.fed_to() < commit {
        let from = decoder.fed_to();
        let length = (commit.0 - from.0).min(READ_BYTES);
        decoder.feed_from(length as usize, |buffer| files.fill(from, buffer))?;
        while let Some(record) = decoder.next_raw().map_err(|error| files.damaged(from, &error))? {
            bytes += record.bytes.len();
            records.push(routed_with(record, count, &mut effects));
            if bytes >= BATCH_BYTES || records.len() >= BATCH_RECORDS {
                break 'fill;
            }
        }
    }
    if records.is_empty() {
        return Err(files.damaged(at.lsn, &"committed WAL holds no whole record here"));
    }
    let end = Boundary::reached_by(&decoder);
    Ok(Decoded {
        from: at.lsn,
        end,
        records,
        bytes,
    })
}

/// Why it is not known what a record changes.
#[derive(Debug, thiserror::Error)]
enum Unknown {
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Effects(#[from] IngestError),
}

/// Finds out which of so many shards need a record.
pub fn routed(raw: RawRecord, count: ShardCount) -> RoutedRecord {
    routed_with(raw, count, &mut Effects::default())
}

/// Reuses the memory of `effects`.
#[inline]
fn routed_with(raw: RawRecord, count: ShardCount, effects: &mut Effects) -> RoutedRecord {
    match try_route(&raw, count, effects) {
        Ok((route, xid, forgets_sizes)) => RoutedRecord {
            raw,
            route,
            xid,
            forgets_sizes,
        },
        Err(error) => {
            // No shard can go past it, and each says so itself.
            tracing::warn!(lsn = %raw.start, %error, "a record that cannot be replayed goes to every shard");
            let route = Route {
                shards: ShardSet::all(count),
                ..Route::default()
            };
            RoutedRecord {
                raw,
                route,
                xid: 0,
                forgets_sizes: true,
            }
        }
    }
}

fn try_route(
    raw: &RawRecord,
    count: ShardCount,
    effects: &mut Effects,
) -> Result<(Route, u32, bool), Unknown> {
    let mut record = DecodedRecord::empty(raw.version);
    parse_record_into(&mut record, raw.start, raw.end, &raw.bytes)?;
    interpret_into(&record, effects)?;
    let forgets_sizes = effects.catalogue.iter().any(reaches_every_shard);
    Ok((route(&record, effects, count), record.xid, forgets_sizes))
}
