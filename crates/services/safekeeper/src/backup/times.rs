//! Finds a time in archived WAL, by the rule of the pageservers' time index but without a running tier.

use std::ops::Range;

use lakebed_ingest::{interpret, rmgr};
use lakebed_types::Lsn;
use lakebed_wal::stream::WalDecoder;

use super::BackupError;
use super::archive::{Archive, Reader, reach};
use super::objects::{covered, last_run_start};
use crate::timeline::wal_format;

/// The commits, aborts and prepares on both sides of a time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Neighbours {
    /// End and time of the last one before `next`.
    pub last: Option<(Lsn, i64)>,
    /// Time of the first later one. `None`: the archive ends first.
    pub next: Option<i64>,
}

/// Reads the archive up to the first transaction after `times.start`, one object at a time. Times after `times.end`, the
/// present, are from a wrong clock and are ignored.
///
/// # Errors
/// Object storage, or what it returned.
pub async fn find(archive: &Archive, times: Range<i64>) -> Result<Neighbours, BackupError> {
    let objects = archive.list_confirmed().await?;
    let start = last_run_start(&objects).ok_or_else(|| BackupError::Gap {
        at: Lsn::INVALID,
        why: format!("it has {}", reach(&objects)),
    })?;
    let end = covered(start, objects.iter());
    let (mut reader, mut found) = (Reader::default(), Neighbours::default());
    if end == start {
        return Ok(found);
    }
    let (state, _) = archive.state_at(&mut reader, start).await?;
    let mut decoder = WalDecoder::new(wal_format(&state), start, Lsn::INVALID);
    while decoder.fed_to() < end {
        decoder.feed(&archive.read(&mut reader, decoder.fed_to()).await?);
        while let Some(record) = decoder.next_raw().map_err(invalid)? {
            let record = record.decode().map_err(invalid)?;
            if record.rmid != rmgr::TRANSACTION {
                continue;
            }
            match interpret(&record).map_err(invalid)?.transaction_time() {
                Some(time) if time <= times.start => found.last = Some((record.end, time)),
                Some(time) if time <= times.end => {
                    return Ok(Neighbours {
                        next: Some(time),
                        ..found
                    });
                }
                _ => {}
            }
        }
    }
    Ok(found)
}

fn invalid(error: impl ToString) -> BackupError {
    BackupError::NotWal(error.to_string())
}
