//! The end of a timeline's WAL after a crash.
//!
//! The control file tells a record boundary up to which the WAL was durable at some time. Behind it lie records that
//! were flushed later, and behind those perhaps a torn tail: pieces of appends that no fsync covered. The end is
//! found as Postgres finds it: records are decoded until one is missing or fails its CRC or its link to the one
//! before. What lies behind is discarded when [`WalStore::open`](crate::storage::wal_store::WalStore::open) is given that end.
//!
//! An end below what was durable is none. The control file's commit position and the [mark](crate::storage::flush_mark) behind the
//! last flush tell that, and so does a process that reads its own timeline again. [`end`] then reports [`Damage`].
//!
//! A record that is whole but was never flushed may be kept: nobody was told that it is durable, nor that it is not.

use std::path::Path;

use lakebed_types::Lsn;
use lakebed_wal::boot::preamble;
use lakebed_wal::page::WalFormat;
use lakebed_wal::stream::WalDecoder;

use crate::read::boundary;
use crate::scrub::check::{self, Finding};
use crate::storage::flush_mark;
use crate::storage::wal_files::WalFiles;
use crate::storage::wal_store::{WalStore, WalStoreError};
use crate::timeline::LoadError;

/// Bytes that are read and decoded at a time.
const SCAN_BYTES: usize = 256 << 10;

/// A position between two records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Boundary {
    /// End of a record, aligned.
    pub lsn: Lsn,
    /// Start of the record that ends there, or [`Lsn::INVALID`] when that is not known.
    pub record_start: Lsn,
}

impl Boundary {
    /// The end of the last record that a decoder has returned.
    pub(crate) fn reached_by(decoder: &WalDecoder) -> Boundary {
        Boundary {
            lsn: decoder.position(),
            record_start: decoder.last_record_start(),
        }
    }

    /// A boundary whose preceding record is not known.
    pub(crate) fn at(lsn: Lsn) -> Boundary {
        Boundary {
            lsn,
            record_start: Lsn::INVALID,
        }
    }
}

/// WAL that was durable once, perhaps acknowledged, and does not read as it was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("WAL that was durable up to {below} is readable up to {after} only: {reason}", after = after.lsn)]
pub struct Damage {
    /// The last boundary before the damage.
    pub after: Boundary,
    /// WAL was durable up to here, a boundary.
    pub below: Lsn,
    /// What is wrong, for people.
    pub reason: String,
}

/// Where the WAL ends, and the boundary `commit` below with the record before it. WAL up to `at_least` is known to have
/// been durable by other means than the files.
///
/// # Errors
/// [`LoadError::Damaged`] when it ends before what was durable, or nothing ends at `commit`. Others: files could not be read.
pub fn end(files: &WalFiles, commit: Lsn, at_least: Lsn) -> Result<(Boundary, Boundary), LoadError> {
    let known = match boundary::at_or_below(files, commit) {
        Ok(known) if known.lsn == commit => known,
        Ok(_) | Err(WalStoreError::Damaged { .. }) => {
            check_committed(files, commit, at_least)?;
            return Err(LoadError::Positions(commit));
        }
        Err(error) => return Err(error.into()),
    };
    let end = decode_to_end(files, known)?;
    let marked = flush_mark::find(
        files.directory(),
        u64::from(files.format().segment_bytes),
        end.lsn,
    )?;
    let mut below = at_least.max(marked.unwrap_or(Lsn::INVALID));
    if !files.keys().is_plain() {
        below = below.max(files.encrypted_flush_mark(end.lsn)?);
    }
    if end.lsn < below {
        return Err(LoadError::Damaged(Damage {
            after: end,
            below,
            reason: "the following bytes are not valid WAL".to_owned(),
        }));
    }
    Ok((known, end))
}

/// Reads all WAL below `commit`, from the start on, and reports the first damage.
pub(crate) fn check_committed(files: &WalFiles, commit: Lsn, at_least: Lsn) -> Result<(), LoadError> {
    let mut at = Boundary::at(files.start());
    loop {
        let to = Lsn(commit.0.min(at.lsn.0.saturating_add(check::STRETCH_BYTES)));
        let (after, reason) = match check::check(files, at, to, commit) {
            Ok(next) if next.lsn < commit => {
                at = next;
                continue;
            }
            Ok(_) => return Ok(()),
            Err(Finding::Damage { after, reason }) => (after, reason),
            Err(Finding::Files(WalStoreError::Damaged { path, reason })) => {
                (at, format!("{}: {reason}", path.display()))
            }
            Err(Finding::Files(error)) => return Err(error.into()),
        };
        let below = commit.max(at_least);
        return Err(LoadError::Damaged(Damage { after, below, reason }));
    }
}

/// The end of the WAL in `directory`, scanned from a boundary that is known to be valid.
pub fn find_end(directory: &Path, format: WalFormat, known: Boundary) -> Result<Boundary, WalStoreError> {
    decode_to_end(&WalFiles::new(directory, format, known.lsn), known)
}

fn decode_to_end(files: &WalFiles, known: Boundary) -> Result<Boundary, WalStoreError> {
    let mut decoder = WalDecoder::new(files.format(), known.lsn, known.record_start);
    // Most of a segment may be zeros, which would all be kept in memory.
    'files: while !decoder.is_at_zeros() {
        match files.read_some(decoder.fed_to(), SCAN_BYTES) {
            Ok(wal) => decoder.feed(&wal),
            Err(WalStoreError::Damaged { .. }) => break,
            Err(error) => return Err(error),
        }
        loop {
            match decoder.next_raw() {
                Ok(Some(_)) => {}
                Ok(None) => break,
                // Not damage to report: where WAL ends, anything may follow.
                Err(_) => break 'files,
            }
        }
    }
    Ok(Boundary::reached_by(&decoder))
}

/// The WAL files of a timeline that starts at `start`, a record boundary. The first one that is made gets what makes it readable for
/// Postgres's tools: the segment's long page header, and the header of the page that holds `start`.
pub fn store(directory: &Path, format: WalFormat, start: Lsn) -> WalStore {
    WalStore::new(
        directory,
        u64::from(format.segment_bytes),
        start,
        preamble(format, start),
    )
}
