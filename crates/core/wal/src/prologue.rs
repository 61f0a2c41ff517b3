//! The WAL that a read replica boots on: private records that end exactly at its boot LSN.
//!
//! The branch's real WAL continues at the boot LSN, so the prologue lies before it, in place of WAL that the replica
//! never needs:
//!
//! | record | purpose |
//! |---|---|
//! | online checkpoint, its `redo` pointing to itself | where recovery starts |
//! | running transactions | keeps readers from taking open transactions for aborted ones |
//! | access-exclusive locks | blocks readers of tables that are being altered |
//! | no-op | fills the gap to the next record |
//! | no-op or segment switch | occupies the place of the last real record, to which the next real one links |

use lakebed_types::Lsn;

use crate::boot::preamble;
use crate::control::{Checkpoint, WholeCheckpoint};
use crate::page::{WAL_PAGE_BYTES, WalFormat, boundary_before};
use crate::writer::WalWriter;

const RM_STANDBY: u8 = 8;
const CHECKPOINT_ONLINE: u8 = 0x10;
const STANDBY_LOCK: u8 = 0x00;
const RUNNING_XACTS: u8 = 0x10;
const FIRST_NORMAL_XID: u32 = 3;

/// An access-exclusive lock on a relation (`xl_standby_lock`, `storage/lockdefs.h`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExclusiveLock {
    /// The transaction that holds it.
    pub xid: u32,
    /// OID of the database; 0 for a shared relation.
    pub database: u32,
    /// OID of the relation.
    pub relation: u32,
}

/// What is in progress on the primary at an LSN.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InProgress {
    /// Transactions and subtransactions, oldest first.
    pub xids: Vec<u32>,
    /// Their locks.
    pub locks: Vec<ExclusiveLock>,
}

/// A prologue, laid out as WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prologue {
    /// Pieces of segment files with their LSNs. Everything else is zeros.
    pub pieces: Vec<(Lsn, Vec<u8>)>,
    /// The checkpoint; its `redo` is the LSN of its record.
    pub checkpoint: Checkpoint,
}

/// Lays out the prologue that ends at `boot`. `previous` is the start of the real record that ends there.
///
/// `None` if no record can occupy that range, or the prologue does not fit before it.
pub fn prologue(
    format: WalFormat,
    (previous, boot): (Lsn, Lsn),
    state: impl Into<WholeCheckpoint>,
    in_progress: &InProgress,
) -> Option<Prologue> {
    let state = state.into();
    let next_xid = state.common.next_xid as u32;
    let oldest_xid = in_progress.xids.first().copied().unwrap_or(next_xid);
    let latest_completed = if next_xid > FIRST_NORMAL_XID {
        next_xid - 1
    } else {
        u32::MAX
    };
    // `xl_running_xacts`: subtransactions are listed like transactions, and the list has not overflowed.
    let count = u32::try_from(in_progress.xids.len()).ok()?;
    let header = [count, 0, 0, next_xid, oldest_xid, latest_completed];
    let running = words(header.into_iter().chain(in_progress.xids.iter().copied()));
    let locks = in_progress.locks.iter();
    let locks = locks.flat_map(|lock| [lock.xid, lock.database, lock.relation]);
    let locks = words(std::iter::once(u32::try_from(in_progress.locks.len()).ok()?).chain(locks));

    let last = boundary_before(previous, format.segment_bytes);
    // Page headers take less than 1%, and one page holds the other records.
    let data_bytes = (running.len() + locks.len()) as u64;
    let begin = last
        .0
        .checked_sub(data_bytes + data_bytes / 100 + WAL_PAGE_BYTES)?;
    let begin = Lsn(begin - begin % WAL_PAGE_BYTES);
    let mut writer = WalWriter::new(format, begin, Lsn::INVALID);
    let checkpoint = Checkpoint {
        redo: writer.next_record(),
        timeline: format.timeline,
        previous_timeline: format.timeline,
        oldest_active_xid: oldest_xid,
        ..state.common
    };
    writer.xlog(CHECKPOINT_ONLINE, &state.with(checkpoint).encode(format.version));
    writer.append(RM_STANDBY, RUNNING_XACTS, &[], &running);
    if !in_progress.locks.is_empty() {
        writer.append(RM_STANDBY, STANDBY_LOCK, &[], &locks);
    }
    writer.fill_to(last)?;
    writer.fill_to(boot)?;
    let mut pieces = preamble(format, begin);
    pieces.push(writer.take());
    Some(Prologue { pieces, checkpoint })
}

fn words(words: impl Iterator<Item = u32>) -> Vec<u8> {
    words.flat_map(u32::to_le_bytes).collect()
}

#[cfg(test)]
mod tests {
    use lakebed_types::PgVersion;

    use super::*;
    use crate::boot::first_record_position;
    use crate::control::CHECKPOINT_BYTES;
    use crate::stream::WalDecoder;

    const SEGMENT: u64 = 1 << 20;
    const FORMAT: WalFormat = WalFormat {
        version: PgVersion::V15,
        timeline: 1,
        system_identifier: 7,
        segment_bytes: SEGMENT as u32,
    };

    fn state() -> Checkpoint {
        Checkpoint {
            next_xid: 1 << 20,
            ..Checkpoint::decode(&[0; CHECKPOINT_BYTES], PgVersion::V15)
        }
    }

    fn assert_continues(previous: Lsn, boot: Lsn, in_progress: &InProgress) {
        let made = prologue(FORMAT, (previous, boot), state(), in_progress).expect("a prologue");
        let (begin, bytes) = made.pieces.last().expect("the records");
        let mut decoder = WalDecoder::new(FORMAT, *begin, Lsn::INVALID);
        decoder.feed(bytes);
        decoder.feed(&vec![0; (boot.0 - decoder.fed_to().0) as usize]);
        let mut starts = Vec::new();
        while let Some(record) = decoder.next_raw().expect("valid WAL") {
            record.decode().expect("a valid record");
            starts.push(record.start);
        }
        assert_eq!(starts.first(), Some(&made.checkpoint.redo));
        assert_eq!(
            (decoder.last_record_start(), decoder.position()),
            (previous, boot)
        );
    }

    #[test]
    fn it_ends_with_a_record_in_the_place_of_the_last_real_one() {
        for border in [8 * SEGMENT, 8 * SEGMENT + WAL_PAGE_BYTES] {
            for before in (0..320).step_by(8) {
                for length in [0, 6, 254, 255, 256, 262, 20_000] {
                    let mut real = WalWriter::new(FORMAT, Lsn(border - before), Lsn(8));
                    let previous = real.next_record();
                    real.xlog(0x20, &vec![1; length]);
                    let (begin, bytes) = real.take();
                    let boot = Lsn(begin.0 + bytes.len() as u64);
                    assert_continues(previous, boot, &InProgress::default());
                }
            }
        }
    }

    #[test]
    fn it_may_span_segments_and_follow_a_segment_switch() {
        let lock = |xid| ExclusiveLock {
            xid,
            database: 5,
            relation: xid,
        };
        let in_progress = InProgress {
            xids: (700..600_000).collect(),
            locks: (700..9000).map(lock).collect(),
        };
        let first = first_record_position(Lsn(8 * SEGMENT), FORMAT.segment_bytes);
        for previous in [first, Lsn(8 * SEGMENT + 5000), Lsn(8 * SEGMENT - 8)] {
            assert_continues(previous, Lsn(9 * SEGMENT), &in_progress);
        }
        assert_eq!(
            prologue(
                FORMAT,
                (Lsn(SEGMENT + 80), Lsn(SEGMENT + 160)),
                state(),
                &in_progress
            ),
            None
        );
        assert_eq!(
            prologue(FORMAT, (first, Lsn(first.0 + 8)), state(), &in_progress),
            None
        );
    }
}
