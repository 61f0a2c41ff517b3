//! What a hot standby that starts at an LSN must know of the WAL before it (`storage/ipc/standby.c`).
//!
//! A primary logs a snapshot of its running transactions, preceded by their access-exclusive locks, at each checkpoint
//! and after at most 15 seconds of activity. The last snapshot or shutdown checkpoint bounds the transactions that may
//! be in progress, and `pg_xact` tells which of those have ended. So nothing needs to be stored for standbys.

use std::collections::{BTreeSet, HashSet};

use lakebed_types::{Lsn, PageKey, PgVersion, SlruKind};
use lakebed_wal::prologue::{ExclusiveLock, InProgress};
use lakebed_wal::record::DecodedRecord;

use crate::error::{IngestError, Rule, malformed};
use crate::reader::Reader;
use crate::slru::{entries_per_page, locate, xid_precedes};
use crate::{CLOG_ABORTED, CLOG_COMMITTED, checkpoints, rmgr, twophase};

const STANDBY_LOCK: u8 = 0x00;
const RUNNING_XACTS: u8 = 0x10;
const FIRST_NORMAL_XID: u32 = 3;
/// `TWOPHASE_RM_END_ID` and `TWOPHASE_RM_LOCK_ID` (`access/twophase_rmgr.h`).
const TWOPHASE_END: u8 = 0;
const TWOPHASE_LOCK: u8 = 1;
const LOCKTAG_RELATION: u8 = 0;
const ACCESS_EXCLUSIVE: u32 = 8;
/// WAL that is read before the older of two snapshots, for its lock record.
const MARGIN_BYTES: u64 = 64 << 10;

/// The transaction IDs at a snapshot or a shutdown checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct XidRange {
    /// Older transactions had ended or were prepared.
    pub oldest: u32,
    /// The next ID to be assigned.
    pub next: u32,
}

/// A record that matters to a starting standby.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StandbyRecord {
    /// A snapshot of running transactions that starts at this LSN.
    Snapshot(Lsn, XidRange),
    /// A shutdown checkpoint, with the next transaction ID. Every compute starts with one.
    Shutdown(u32),
    /// Locks that were acquired, or are held.
    Locks(Vec<ExclusiveLock>),
}

impl StandbyRecord {
    /// `None` for all other records.
    ///
    /// # Errors
    /// The record is malformed.
    pub fn of(record: &DecodedRecord) -> Result<Option<StandbyRecord>, IngestError> {
        StandbyRecord::parse(record).map_err(|rule| malformed(record, rule))
    }

    fn parse(record: &DecodedRecord) -> Result<Option<StandbyRecord>, Rule> {
        let mut data = Reader::new(&record.main_data);
        Ok(Some(match (record.rmid, record.info & rmgr::INFO_MASK) {
            (rmgr::XLOG, checkpoints::CHECKPOINT_SHUTDOWN) => {
                StandbyRecord::Shutdown(checkpoints::parse_checkpoint(record)?.common.next_xid as u32)
            }
            (rmgr::STANDBY, RUNNING_XACTS) => {
                data.skip(12)?; // two counts and the overflow flag
                let (next, oldest) = (data.u32()?, data.u32()?);
                StandbyRecord::Snapshot(record.start, XidRange { oldest, next })
            }
            (rmgr::STANDBY, STANDBY_LOCK) => {
                let count = data.count(12)?;
                let lock = |_| {
                    Ok(ExclusiveLock {
                        xid: data.u32()?,
                        database: data.u32()?,
                        relation: data.u32()?,
                    })
                };
                StandbyRecord::Locks((0..count).map(lock).collect::<Result<_, Rule>>()?)
            }
            _ => return Ok(None),
        }))
    }
}

/// The WAL before an LSN, as far as it has been read backwards.
#[derive(Clone, Debug)]
pub struct RecentWal {
    /// Newest first; nothing before a shutdown checkpoint.
    records: Vec<StandbyRecord>,
    begin: Lsn,
}

impl RecentWal {
    /// Nothing has been read before `end`.
    pub fn new(end: Lsn) -> RecentWal {
        RecentWal {
            records: Vec::new(),
            begin: end,
        }
    }

    /// The LSN from which the WAL has been read.
    pub fn begin(&self) -> Lsn {
        self.begin
    }

    /// Adds the records, in WAL order, from `begin` to the previous [`RecentWal::begin`].
    pub fn prepend(&mut self, begin: Lsn, records: Vec<StandbyRecord>) {
        assert!(begin <= self.begin, "WAL is read backwards");
        self.begin = begin;
        for record in records.into_iter().rev() {
            if self.reaches_shutdown() {
                break;
            }
            self.records.push(record);
        }
    }

    fn reaches_shutdown(&self) -> bool {
        matches!(self.records.last(), Some(StandbyRecord::Shutdown(_)))
    }

    /// The transaction IDs at the last snapshot or shutdown checkpoint; `None` until one has been read.
    pub fn last_range(&self) -> Option<XidRange> {
        self.records.iter().find_map(|record| match *record {
            StandbyRecord::Snapshot(_, range) => Some(range),
            StandbyRecord::Shutdown(next) => Some(XidRange { oldest: next, next }),
            StandbyRecord::Locks(_) => None,
        })
    }

    /// Whether every lock of these transactions, oldest first, has been read.
    ///
    /// The last snapshot alone is not enough for a transaction that predates it: Postgres collects the locks first, so
    /// a lock that was acquired just before the snapshot was logged is only in its own, earlier record.
    pub fn has_locks_of(&self, xids: &[u32]) -> bool {
        let Some(last) = self.last_range() else {
            return false;
        };
        let mut snapshots = self.records.iter().filter_map(|record| match record {
            StandbyRecord::Snapshot(start, _) => Some(*start),
            StandbyRecord::Shutdown(_) | StandbyRecord::Locks(_) => None,
        });
        xids.first()
            .is_none_or(|oldest| !xid_precedes(*oldest, last.next))
            || self.reaches_shutdown()
            || snapshots
                .nth(1)
                .is_some_and(|start| start.0 >= self.begin.0 + MARGIN_BYTES)
    }

    /// Combines the transactions without an outcome, their locks, and the prepared transactions.
    pub fn in_progress(&self, mut xids: Vec<u32>, prepared: Vec<InProgress>, next_xid: u32) -> InProgress {
        let open: HashSet<u32> = xids.iter().copied().collect();
        let mut locks = BTreeSet::new();
        for record in &self.records {
            if let StandbyRecord::Locks(logged) = record {
                locks.extend(logged.iter().filter(|lock| open.contains(&lock.xid)));
            }
        }
        for transaction in prepared {
            xids.extend(transaction.xids);
            locks.extend(transaction.locks);
        }
        xids.sort_unstable_by_key(|xid| xid.wrapping_sub(next_xid));
        xids.dedup();
        InProgress {
            xids,
            locks: locks.into_iter().collect(),
        }
    }
}

/// The part of one `pg_xact` page that a range of transaction IDs covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct XactPage {
    first: u32,
    count: u32,
}

impl XactPage {
    /// The pages of the IDs from `oldest` up to, but without, `next`.
    pub fn covering(oldest: u32, next: u32) -> Vec<XactPage> {
        let per_page = entries_per_page(SlruKind::Clog);
        let mut left = if xid_precedes(oldest, next) {
            next.wrapping_sub(oldest)
        } else {
            0
        };
        let (mut first, mut pages) = (oldest, Vec::new());
        while left > 0 {
            let count = left.min(per_page - first % per_page);
            pages.push(XactPage { first, count });
            (first, left) = (first.wrapping_add(count), left - count);
        }
        pages
    }

    /// The page.
    pub fn key(self) -> PageKey {
        locate(SlruKind::Clog, self.first).0
    }

    /// The IDs that `page` marks as neither committed nor aborted.
    pub fn without_outcome(self, page: &[u8]) -> impl Iterator<Item = u32> {
        let xids = (0..self.count).map(move |offset| self.first + offset);
        xids.filter(move |&xid| {
            let slot = usize::from(locate(SlruKind::Clog, xid).1);
            let status = (page[slot / 4] >> (slot % 4 * 2)) & 3;
            xid >= FIRST_NORMAL_XID && status != CLOG_COMMITTED && status != CLOG_ABORTED
        })
    }
}

/// The IDs and locks of a prepared transaction, from its file in `pg_twophase`.
///
/// # Errors
/// The file is malformed.
pub fn prepared_transaction(version: PgVersion, file: &[u8]) -> Result<InProgress, &'static str> {
    let (state, _crc) = file.split_last_chunk::<4>().ok_or("it is too short")?;
    let (prepared, mut data) = twophase::parse_state(version, state)?;
    let mut locks = Vec::new();
    loop {
        // `TwoPhaseRecordOnDisk`
        let (length, manager) = (data.u32()? as usize, data.u8()?);
        data.skip(3)?;
        if manager == TWOPHASE_END {
            break;
        }
        let mut body = Reader::new(data.take(length.next_multiple_of(8))?);
        if manager == TWOPHASE_LOCK {
            // `TwoPhaseLockRecord`
            let (database, relation) = (body.u32()?, body.u32()?);
            body.skip(6)?;
            let (kind, _method, mode) = (body.u8()?, body.u8()?, body.u32()?);
            if (kind, mode) == (LOCKTAG_RELATION, ACCESS_EXCLUSIVE) {
                let xid = prepared.xid;
                locks.push(ExclusiveLock {
                    xid,
                    database,
                    relation,
                });
            }
        }
    }
    let xids = [vec![prepared.xid], prepared.subxids].concat();
    Ok(InProgress { xids, locks })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(xid: u32) -> ExclusiveLock {
        ExclusiveLock {
            xid,
            database: 5,
            relation: 16384,
        }
    }

    fn snapshot(start: u64, oldest: u32, next: u32) -> StandbyRecord {
        StandbyRecord::Snapshot(Lsn(start), XidRange { oldest, next })
    }

    #[test]
    fn a_transaction_that_predates_the_last_snapshot_needs_the_one_before() {
        let mut wal = RecentWal::new(Lsn(9 << 20));
        wal.prepend(
            Lsn(8 << 20),
            vec![StandbyRecord::Locks(vec![lock(900), lock(901)])],
        );
        assert!(!wal.has_locks_of(&[]));
        wal.prepend(Lsn(7 << 20), vec![snapshot(7 << 20, 700, 900)]);
        assert!(wal.has_locks_of(&[900]) && !wal.has_locks_of(&[700, 900]));
        wal.prepend(Lsn(6 << 20), vec![snapshot(6 << 20, 600, 800)]);
        assert!(
            !wal.has_locks_of(&[700, 900]),
            "its lock record may be just before it"
        );
        wal.prepend(
            Lsn(5 << 20),
            vec![StandbyRecord::Locks(vec![lock(600), lock(700)])],
        );
        assert!(wal.has_locks_of(&[700, 900]));
        assert_eq!(
            wal.last_range(),
            Some(XidRange {
                oldest: 700,
                next: 900
            })
        );
        assert_eq!(
            wal.in_progress(vec![700, 900], Vec::new(), 902).locks,
            [lock(700), lock(900)]
        );
    }

    #[test]
    fn a_shutdown_checkpoint_ends_all_but_prepared_transactions() {
        let mut wal = RecentWal::new(Lsn(900));
        let before = StandbyRecord::Locks(vec![lock(5)]);
        wal.prepend(
            Lsn(100),
            vec![snapshot(100, 3, 6), before, StandbyRecord::Shutdown(7)],
        );
        assert_eq!(wal.last_range(), Some(XidRange { oldest: 7, next: 7 }));
        let prepared = InProgress {
            xids: vec![u32::MAX, 4],
            locks: vec![lock(u32::MAX)],
        };
        let found = wal.in_progress(vec![4, 5, 7], vec![prepared], 8);
        assert_eq!(found.xids, [u32::MAX, 4, 5, 7]);
        assert_eq!(found.locks, [lock(u32::MAX)]);
    }

    #[test]
    fn outcomes_are_read_across_pages_and_wraparound() {
        let mut page = [0; 8192];
        page[1] = CLOG_COMMITTED | CLOG_ABORTED << 4; // IDs 4 and 6
        let open = |oldest, next| -> Vec<u32> {
            let pages = XactPage::covering(oldest, next).into_iter();
            pages.flat_map(|part| part.without_outcome(&page)).collect()
        };
        assert_eq!(open(u32::MAX - 1, 8), [u32::MAX - 1, u32::MAX, 3, 5, 7]);
        assert_eq!(open(32_767, 32_769), [32_767, 32_768]);
        assert!(open(9, 8).is_empty());
    }
}
