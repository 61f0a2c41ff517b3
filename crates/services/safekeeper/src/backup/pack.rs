//! An object from segment files.
//!
//! Every record is decoded on the way, so that its CRC and its link to the one before are checked: damaged WAL is never
//! uploaded over the chance that another member's is good.

use lakebed_quorum::acceptor::Durable;
use lakebed_types::Lsn;
use lakebed_wal::stream::WalDecoder;
use lakebed_walframe::build::{Cut, cuts};
use lakebed_walframe::{Header, ObjectBuilder, TARGET_FRAME_BYTES};

use super::BackupError;
use crate::storage::control_file;
use crate::storage::wal_files::WalFiles;
use crate::timeline::wal_format;
use crate::write::intake::BLOCK_BYTES;

/// Small enough to stay in the processor's cache while it is checked and copied.
const READ_BYTES: u64 = 256 << 10;

/// Reads the WAL between two record boundaries, which is committed, and makes an object of it; `state` goes into it.
/// Blocks.
pub fn pack(files: &WalFiles, state: &Durable, begin: Lsn, end: Lsn) -> Result<Vec<u8>, BackupError> {
    let format = wal_format(state);
    let mut builder = ObjectBuilder::new(Header {
        pg_version: format.version,
        segment_bytes: format.segment_bytes,
        system_id: format.system_identifier,
        begin,
        end,
    });
    each_frame(files, begin, end, |cut, wal| builder.frame(cut, wal))?;
    Ok(builder.finish(&control_file::encode(state)))
}

/// The verified bytes of a range.
pub(super) fn read_records(files: &WalFiles, begin: Lsn, end: Lsn) -> Result<Vec<u8>, BackupError> {
    let mut all = Vec::with_capacity((end.0 - begin.0) as usize);
    each_frame(files, begin, end, |_, wal| all.extend_from_slice(wal))?;
    Ok(all)
}

/// Verifies a range and passes it on frame by frame, while it is still in the processor's cache.
fn each_frame(
    files: &WalFiles,
    begin: Lsn,
    end: Lsn,
    mut each: impl FnMut(&Cut, &[u8]),
) -> Result<(), BackupError> {
    let mut decoder = WalDecoder::new(files.format(), begin, Lsn::INVALID).with_blocks(BLOCK_BYTES);
    // The WAL from `first` on, and the ends of its records.
    let (mut first, mut wal, mut ends) = (begin, Vec::new(), Vec::new());
    while decoder.fed_to() < end {
        let (from, known) = (decoder.fed_to(), wal.len());
        wal.resize(known + (end.0 - from.0).min(READ_BYTES) as usize, 0);
        let read = files.fill(from, &mut wal[known..])?;
        wal.truncate(known + read);
        let scanned = decoder.scan(&wal[known..], |record| ends.push(record.end));
        scanned.map_err(|error| files.damaged(from, &error))?;
        let mut frames = cuts(first, &ends, TARGET_FRAME_BYTES);
        let offset = |lsn: Lsn| (lsn.0 - first.0) as usize;
        let bytes = |cut: &Cut| &wal[offset(cut.range.start)..offset(cut.range.end)];
        // The last one may still grow.
        frames
            .pop_if(|cut| cut.range.end < end && !cut.inside_record && bytes(cut).len() < TARGET_FRAME_BYTES);
        frames.iter().for_each(|cut| each(cut, bytes(cut)));
        if let Some(last) = frames.last() {
            wal.drain(..offset(last.range.end));
            first = last.range.end;
            ends.retain(|end| *end > first);
        }
    }
    match first == end {
        true => Ok(()),
        false => Err(BackupError::NotWal(format!(
            "the record after {} does not end at {end}",
            decoder.position()
        ))),
    }
}
