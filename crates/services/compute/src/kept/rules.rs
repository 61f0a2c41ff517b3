//! When files may be kept and adopted. Pure. Each function lists all its objections, so that the simulation can ignore one.

use lakebed_types::ForkNumber;

use super::record::{Entry, Point, Record, Stamp, StopId};

/// The most WAL that a primary reads to take over from a standby.
pub(crate) const MAX_REMAINDER_BYTES: u64 = 32 << 20;

/// A reason to fetch pages instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Objection {
    #[error("keeping files is turned off")]
    Off,
    #[error("this compute is a replica")]
    Replica,
    #[error("scratch files are encrypted")]
    Encrypted,
    #[error("the stop was not clean")]
    Unclean,
    #[error("they belong to another timeline")]
    Timeline,
    #[error("the branch was recovered after a disaster")]
    Epoch,
    #[error("the branch has changed since the stop")]
    Lsn,
    #[error("the branch's WAL does not end with their stop")]
    History,
    #[error("the standby was too far from the end of the branch's WAL")]
    Remainder,
    #[error("the host has rebooted")]
    Boot,
    #[error("the file system was mounted again")]
    Mount,
    #[error("only an agent or Linux 6.8 can tell that the file system has stayed mounted")]
    UnknownMount,
    #[error("it is not a main fork")]
    Fork,
    #[error("its relation is unlogged")]
    Unlogged,
    #[error("it may be a sequence")]
    Sequence,
    #[error("it was changed or replaced after the stop")]
    Changed,
    #[error("it is shorter than its relation")]
    Short,
}

fn raised<const N: usize>(rules: [(bool, Objection); N]) -> impl Iterator<Item = Objection> {
    rules
        .into_iter()
        .filter_map(|(applies, objection)| applies.then_some(objection))
}

/// How a compute is configured.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Role {
    pub is_enabled: bool,
    /// Its files can lack changes that it has replayed.
    pub is_replica: bool,
    /// No page may be in plaintext, and the key ends with the compute.
    pub encrypts_scratch: bool,
}

impl Role {
    pub(super) fn objections(self) -> impl Iterator<Item = Objection> {
        raised([
            (self.is_replica, Objection::Replica),
            (self.encrypts_scratch, Objection::Encrypted),
            (!self.is_enabled, Objection::Off),
        ])
    }
}

pub(super) struct Ending {
    pub role: Role,
    /// The postmaster has outlived its children, and a quorum has its shutdown checkpoint and the records after it.
    pub is_clean: bool,
}

pub(super) fn against_keeping(ending: &Ending) -> impl Iterator<Item = Objection> {
    ending
        .role
        .objections()
        .chain(raised([(!ending.is_clean, Objection::Unclean)]))
}

/// WAL determines only logged main forks. The stop itself logs a newer page of each sequence.
pub(crate) fn against_keeping_file(
    fork: ForkNumber,
    is_unlogged: bool,
    blocks: u32,
) -> impl Iterator<Item = Objection> {
    raised([
        (fork != ForkNumber::Main, Objection::Fork),
        (is_unlogged, Objection::Unlogged),
        (blocks <= 1, Objection::Sequence),
    ])
}

/// A compute that has won its term.
pub(crate) struct Start<'a> {
    pub role: Role,
    pub point: Point,
    /// An agent vouches for that.
    pub is_same_mount: bool,
    /// The last bytes before its LSN.
    pub wal: &'a [u8],
}

pub(super) fn against_adopting(record: &Record, start: &Start<'_>) -> impl Iterator<Item = Objection> {
    let (then, now) = (&record.point, &start.point);
    // Safekeepers whose disks were rolled back can reach the same LSN again, in the same epoch and term.
    let has_stop = start
        .wal
        .windows(size_of::<StopId>())
        .any(|bytes| bytes == record.stop_id);
    start.role.objections().chain(raised([
        (then.timeline != now.timeline, Objection::Timeline),
        (then.epoch != now.epoch, Objection::Epoch),
        (then.lsn != now.lsn, Objection::Lsn),
        (!has_stop, Objection::History),
        (then.boot_id != now.boot_id, Objection::Boot),
        (then.mount_id != now.mount_id, Objection::Mount),
        (
            now.mount_id.is_none() && !start.is_same_mount,
            Objection::UnknownMount,
        ),
    ]))
}

/// For a standby's record, whose stop ID is the WAL just before its LSN. The start's WAL begins at the same place.
pub(crate) fn against_taking_over(record: &Record, start: &Start<'_>) -> impl Iterator<Item = Objection> {
    let remainder = start.point.lsn.checked_sub(record.point.lsn);
    let has_tail = !record.stop_id.is_empty() && start.wal.starts_with(&record.stop_id);
    against_adopting(record, start)
        .filter(|objection| !matches!(objection, Objection::Lsn | Objection::History))
        .chain(raised([
            (
                remainder.is_none_or(|bytes| bytes > MAX_REMAINDER_BYTES),
                Objection::Remainder,
            ),
            (!has_tail, Objection::History),
        ]))
}

/// The file may be longer than `blocks_in_tier`, because Postgres extends relations without WAL.
pub(super) fn against_adopting_file(
    entry: &Entry,
    found: Stamp,
    blocks_in_tier: u32,
) -> impl Iterator<Item = Objection> {
    raised([
        (entry.stamp != found, Objection::Changed),
        (entry.blocks < blocks_in_tier, Objection::Short),
    ])
}
