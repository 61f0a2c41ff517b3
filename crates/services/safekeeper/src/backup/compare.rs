//! Compares archived WAL with local WAL, before the uploader counts it as its own.
//!
//! The two differ only if the safekeepers have lost commits and reused their LSNs, as on disks that were restored from snapshots.

use std::ops::Range;

use lakebed_types::Lsn;

use super::BackupError;
use super::archive::Archive;
use super::objects::WalObject;
use super::pack::read_records;
use crate::read::boundary;
use crate::storage::wal_files::WalFiles;

/// Whether `object` has the same bytes as `files` in the part of the committed `range` that it covers.
pub(super) async fn agrees(
    archive: &Archive,
    object: &WalObject,
    files: &WalFiles,
    range: Range<Lsn>,
) -> Result<bool, BackupError> {
    let (begin, end) = (range.start.max(object.begin), range.end.min(object.end));
    if begin >= end {
        return Ok(true);
    }
    let (fetched, path, files) = (archive.fetch(object).await?, archive.path(object), files.clone());
    let compare = move || {
        let last = boundary::at_or_below(&files, end)?.lsn;
        // Objects begin and end at record boundaries.
        if last != end || boundary::at_or_below(&files, begin)?.lsn != begin {
            return match files.start() > begin {
                true => Err(BackupError::Worker(
                    "the WAL to compare was removed meanwhile".to_owned(),
                )),
                false => Ok(false),
            };
        }
        // This verifies checksums, so that bit rot is not taken for another history.
        let local = read_records(&files, begin, end)?;
        let mut archived = Vec::with_capacity(local.len());
        for entry in fetched.index.frames(begin, end) {
            let frame = fetched.frame(entry).map_err(|source| BackupError::Frame {
                path: path.clone(),
                source,
            })?;
            let skip = begin.0.saturating_sub(frame.header.begin.0) as usize;
            archived.extend_from_slice(frame.wal.get(skip..).unwrap_or_default());
        }
        Ok(archived.starts_with(&local))
    };
    tokio::task::spawn_blocking(compare).await?
}
