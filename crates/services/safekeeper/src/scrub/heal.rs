//! Damaged WAL replaced by the same bytes from elsewhere.
//!
//! What arrives is decoded from the last good boundary on, with its link to the record before, and written only as far
//! as whole records go. A source whose own copy is damaged cannot pass that.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::FileExt;

use lakebed_types::Lsn;
use lakebed_wal::stream::WalDecoder;

use super::check::whole;
use crate::storage::durable_file::sync_directory;
use crate::storage::encrypted_segment::write::Replacement;
use crate::storage::recovery::Boundary;
use crate::storage::wal_files::WalFiles;

/// What to do about a segment file that is not there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Missing {
    /// Nothing: the timeline works, and the file may just have been removed.
    Refuse,
    /// Make it: nobody else touches the timeline.
    Create,
}

/// Writes the whole records of `wal`, which follow the boundary `after`, over what is there, durably. Blocks.
///
/// # Errors
/// In words: there was no whole record, or the files could not be written.
pub fn replace(files: &WalFiles, after: Boundary, wal: &[u8], missing: Missing) -> Result<(), String> {
    replace_with(files, after, wal, missing, |at, wal| {
        let access = files.keys().access().map_err(|error| error.to_string())?;
        // The owner of a running timeline would go on appending to the file that was replaced.
        let key = access.key().filter(|_| missing == Missing::Create);
        let key = key.ok_or("the segment was encrypted meanwhile")?;
        let copy = Replacement::repaired(&files.place(at), key, (at, wal), Lsn::INVALID);
        copy.and_then(Replacement::install)
            .map_err(|error| error.to_string())
    })
}

/// As [`replace`]. `encrypted` writes what belongs in an encrypted segment, one segment at a time.
pub(crate) fn replace_with(
    files: &WalFiles,
    after: Boundary,
    wal: &[u8],
    missing: Missing,
    mut encrypted: impl FnMut(Lsn, &[u8]) -> Result<(), String>,
) -> Result<(), String> {
    let mut decoder = WalDecoder::new(files.format(), after.lsn, after.record_start);
    decoder.feed(wal);
    let last = match whole(&mut decoder, after) {
        Ok(last) | Err((last, _)) => last,
    };
    let good = wal.get(..(last.lsn.0 - after.lsn.0) as usize).unwrap_or_default();
    if good.is_empty() {
        return Err("it sent no whole record".to_owned());
    }
    let segment_bytes = u64::from(files.format().segment_bytes);
    let (mut at, mut rest) = (after.lsn, good);
    while !rest.is_empty() {
        let offset = at.segment_offset(segment_bytes);
        let room = usize::try_from(segment_bytes - offset).unwrap_or(usize::MAX);
        let (now, later) = rest.split_at(room.min(rest.len()));
        let (begin, place) = (at, files.place(at));
        (at, rest) = (Lsn(at.0 + now.len() as u64), later);
        if place.encrypted.exists() || !(files.keys().is_plain() || place.plain.exists()) {
            encrypted(begin, now)?;
            continue;
        }
        let path = place.plain;
        let create = missing == Missing::Create;
        let mut options = OpenOptions::new();
        let opened = options.write(true).create(create).truncate(false).open(&path);
        let written = opened.and_then(|file| {
            if create && file.metadata()?.len() < segment_bytes {
                file.set_len(segment_bytes)?;
            }
            file.write_all_at(now, offset)?;
            file.sync_all()
        });
        written.map_err(|error: io::Error| format!("{}: {error}", path.display()))?;
    }
    sync_directory(files.directory()).map_err(|error| error.to_string())
}
