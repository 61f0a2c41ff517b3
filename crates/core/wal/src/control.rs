//! The control file and the checkpoint inside it.
//!
//! `global/pg_control` (`catalog/pg_control.h`) is 8192 bytes, of which the first 296 mean something; integers are
//! little-endian. Offsets were measured with the headers of 15.18, 16.14, 17.11 and 18.4, and differ at the end alone:
//!
//! | bytes | field | | bytes | field |
//! |---|---|---|---|---|
//! | 0..8 | system identifier | | 136..169 | recovery and backup positions |
//! | 8..12 | control version | | 172..176 | wal_level |
//! | 12..16 | catalogue version | | 176 | wal_log_hints |
//! | 16..20 | state | | 180..201 | settings that a standby compares |
//! | 24..32 | time of last update | | 216..220 | page size |
//! | 32..40 | position of the checkpoint | | 228..232 | bytes of a WAL segment |
//! | 40..128 | copy of the checkpoint | | 252..256 | data checksum version |
//! | 128..136 | unlogged LSN | | 288..292 | CRC32C of the bytes before it; 18: 292..296 |
//!
//! In 19 the checkpoint has 96 bytes, so the fields after it are 8 bytes later, and two further fields move those from the
//! WAL page size on again; see `Layout`. It uses 312 bytes.
//!
//! 15 and 16 share a control version, so it is the catalogue version that tells them apart; the other fields from byte
//! 256 on (a nonce, and on 18 whether `char` is signed) are kept as they were read, as is all that Lakebed does not
//! have to understand.

use std::ops::Range;

use lakebed_types::{Lsn, PAGE_SIZE, PgVersion};

/// Bytes of the control file on disk (`PG_CONTROL_FILE_SIZE`).
pub const CONTROL_FILE_BYTES: usize = 8192;
/// Bytes of the checkpoint structure up to Postgres 18.
pub const CHECKPOINT_BYTES: usize = 88;
/// Bytes of the settings from `wal_level` to `max_locks_per_transaction`.
pub const PARAMETER_BYTES: usize = 28;

/// The settings that must be at least as high on a hot standby as on its primary, with their defaults.
pub const STANDBY_LIMITS: [(&str, u32); 5] = [
    ("max_connections", 100),
    ("max_worker_processes", 8),
    ("max_wal_senders", 10),
    ("max_prepared_transactions", 0),
    ("max_locks_per_transaction", 64),
];

/// Where the fake LSNs of a compute of Postgres 19 begin, above all real ones.
///
/// That version gives them to unlogged B-tree and hash indexes too, whose init fork may not exist yet. With low ones, a compute
/// would take their pages for logged, and evict them.
pub const HIGH_UNLOGGED_LSN: Lsn = Lsn(1 << 62);

/// [`STANDBY_LIMITS`] with the defaults of one version.
pub fn standby_defaults(version: PgVersion) -> [(&'static str, u32); 5] {
    let mut limits = STANDBY_LIMITS;
    if version > PgVersion::V18 {
        limits[4].1 = 128;
    }
    limits
}

/// Bytes that mean something, the CRC at their end included: up to Postgres 18, and in any version.
const USED_BYTES: (usize, usize) = (296, 312);
const CHECKPOINT_AT: usize = 40;
const STATE_SHUT_DOWN: u32 = 1;
const STATE_SHUT_DOWN_IN_RECOVERY: u32 = 2;
const WAL_LEVEL_REPLICA: u32 = 1;
/// `FirstNormalUnloggedLSN` (`access/xlogdefs.h`).
const FIRST_UNLOGGED_LSN: u64 = 1000;

/// Body of a checkpoint record (`CheckPoint`, `catalog/pg_control.h`). Postgres 19 needs a [`WholeCheckpoint`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// Where replay begins; a shutdown checkpoint's own position.
    pub redo: Lsn,
    /// Postgres timeline.
    pub timeline: u32,
    /// Postgres timeline before, for the first checkpoint of a timeline.
    pub previous_timeline: u32,
    /// Whether the compute writes full page images.
    pub full_page_writes: bool,
    /// `wal_level` of the server: 0 minimal, 1 replica, 2 logical. Since Postgres 17; 0 before.
    pub wal_level: u32,
    /// Next transaction id, with its epoch in the high half.
    pub next_xid: u64,
    /// Next object id.
    pub next_oid: u32,
    /// Next multixact id.
    pub next_multi: u32,
    /// Next free slot in the multixact members.
    pub next_multi_offset: u32,
    /// Oldest transaction id still needed, …
    pub oldest_xid: u32,
    /// … and the database that needs it.
    pub oldest_xid_db: u32,
    /// Oldest multixact id still needed, …
    pub oldest_multi: u32,
    /// … and the database that needs it.
    pub oldest_multi_db: u32,
    /// Seconds since 1970.
    pub time: i64,
    /// Oldest transaction with a commit timestamp; 0 when there is none.
    pub oldest_commit_ts_xid: u32,
    /// Newest transaction with a commit timestamp; 0 when there is none.
    pub newest_commit_ts_xid: u32,
    /// Oldest running transaction; 0 in a shutdown checkpoint.
    pub oldest_active_xid: u32,
}

impl Checkpoint {
    /// The 88 bytes that WAL and control file hold. One layout serves 15 to 18: where 17 put `wal_level`, earlier
    /// ones have padding.
    pub fn encode(&self) -> [u8; CHECKPOINT_BYTES] {
        let mut out = [0; CHECKPOINT_BYTES];
        let mut put = |at: usize, bytes: &[u8]| out[at..at + bytes.len()].copy_from_slice(bytes);
        put(0, &self.redo.0.to_le_bytes());
        put(8, &self.timeline.to_le_bytes());
        put(12, &self.previous_timeline.to_le_bytes());
        put(16, &[u8::from(self.full_page_writes)]);
        put(20, &self.wal_level.to_le_bytes());
        put(24, &self.next_xid.to_le_bytes());
        put(32, &self.next_oid.to_le_bytes());
        put(36, &self.next_multi.to_le_bytes());
        put(40, &self.next_multi_offset.to_le_bytes());
        put(44, &self.oldest_xid.to_le_bytes());
        put(48, &self.oldest_xid_db.to_le_bytes());
        put(52, &self.oldest_multi.to_le_bytes());
        put(56, &self.oldest_multi_db.to_le_bytes());
        put(64, &self.time.to_le_bytes());
        put(72, &self.oldest_commit_ts_xid.to_le_bytes());
        put(76, &self.newest_commit_ts_xid.to_le_bytes());
        put(80, &self.oldest_active_xid.to_le_bytes());
        out
    }

    /// Reads the 88 bytes that a server of this version, up to 18, wrote.
    pub fn decode(bytes: &[u8; CHECKPOINT_BYTES], version: PgVersion) -> Checkpoint {
        let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let long = |at: usize| u64::from(word(at + 4)) << 32 | u64::from(word(at));
        Checkpoint {
            redo: Lsn(long(0)),
            timeline: word(8),
            previous_timeline: word(12),
            full_page_writes: bytes[16] != 0,
            // Padding before 17, which initdb does not clear.
            wal_level: if version >= PgVersion::V17 { word(20) } else { 0 },
            next_xid: long(24),
            next_oid: word(32),
            next_multi: word(36),
            next_multi_offset: word(40),
            oldest_xid: word(44),
            oldest_xid_db: word(48),
            oldest_multi: word(52),
            oldest_multi_db: word(56),
            time: long(64) as i64,
            oldest_commit_ts_xid: word(72),
            newest_commit_ts_xid: word(76),
            oldest_active_xid: word(80),
        }
    }
}

/// A checkpoint with what Postgres 19 has added. Both additions are zero in earlier versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WholeCheckpoint {
    /// What every version has.
    pub common: Checkpoint,
    /// The high half of [`Checkpoint::next_multi_offset`].
    pub member_epoch: u32,
    /// Whether WAL has what logical decoding needs, which a logical slot also brings about under `wal_level = replica`.
    pub logical_decoding: bool,
}

impl From<Checkpoint> for WholeCheckpoint {
    fn from(common: Checkpoint) -> WholeCheckpoint {
        WholeCheckpoint {
            common,
            member_epoch: 0,
            logical_decoding: false,
        }
    }
}

/// Where the layout of Postgres 19 has each stretch of the earlier one.
const MOVED_IN_19: [(Range<usize>, usize); 5] =
    [(0..24, 0), (24..40, 32), (40..44, 48), (44..60, 56), (64..84, 72)];
const BYTES_IN_19: usize = 96;
const LOGICAL_DECODING_AT: usize = 24;
const MEMBER_EPOCH_AT: usize = 52;

impl WholeCheckpoint {
    /// The same additions to another checkpoint.
    #[must_use]
    pub fn with(self, common: Checkpoint) -> WholeCheckpoint {
        WholeCheckpoint { common, ..self }
    }

    /// The next free slot in the multixact members.
    pub fn next_member(&self) -> u64 {
        u64::from(self.member_epoch) << 32 | u64::from(self.common.next_multi_offset)
    }

    /// The bytes that the WAL and the control file of this version hold.
    pub fn encode(&self, version: PgVersion) -> Vec<u8> {
        let common = self.common.encode();
        if version <= PgVersion::V18 {
            return common.to_vec();
        }
        let mut out = vec![0; BYTES_IN_19];
        for (from, to) in MOVED_IN_19 {
            out[to..to + from.len()].copy_from_slice(&common[from]);
        }
        out[LOGICAL_DECODING_AT] = self.logical_decoding.into();
        out[MEMBER_EPOCH_AT..][..4].copy_from_slice(&self.member_epoch.to_le_bytes());
        out
    }

    /// Reads them. `None` if a checkpoint of this version has another length.
    pub fn decode(bytes: &[u8], version: PgVersion) -> Option<WholeCheckpoint> {
        if version <= PgVersion::V18 {
            return Some(Checkpoint::decode(bytes.try_into().ok()?, version).into());
        }
        let (bytes, mut common) = (<&[u8; BYTES_IN_19]>::try_from(bytes).ok()?, [0; CHECKPOINT_BYTES]);
        for (to, from) in MOVED_IN_19 {
            common[to.clone()].copy_from_slice(&bytes[from..from + to.len()]);
        }
        Some(WholeCheckpoint {
            common: Checkpoint::decode(&common, version),
            member_epoch: word(bytes, MEMBER_EPOCH_AT),
            logical_decoding: bytes[LOGICAL_DECODING_AT] != 0,
        })
    }
}

/// Why a control file was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// Shorter than its fixed part.
    #[error("a control file of {0} bytes is too short")]
    Short(usize),
    /// Its CRC does not match.
    #[error("the control file's CRC is {found:08x}, it tells {told:08x}")]
    Crc {
        /// CRC of the bytes.
        found: u32,
        /// What the file tells.
        told: u32,
    },
    /// A control file of a version that is not supported, or no control file at all.
    #[error(
        "the Postgres version that wrote this control file is not supported, only 15 to {newest} (control version {control}, \
         catalog version {catalogue})",
        newest = PgVersion::NEWEST
    )]
    Version {
        /// `PG_CONTROL_VERSION` of the file.
        control: u32,
        /// `CATALOG_VERSION_NO` of the file.
        catalogue: u32,
    },
    /// A cluster with a layout that is not supported.
    #[error("the control file's {field} is {found}, supported is {supported}")]
    Unsupported {
        /// Name of the field.
        field: &'static str,
        /// What the file holds.
        found: u32,
        /// What is supported.
        supported: u32,
    },
}

/// A control file that passed its checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlFile {
    version: PgVersion,
    bytes: [u8; USED_BYTES.1],
}

/// The offsets that depend on the version.
struct Layout {
    /// Followed by the positions of recovery and backups.
    unlogged_lsn: usize,
    /// From `wal_level` to `track_commit_timestamp`.
    parameters: usize,
    /// Followed by the pages of a relation's segment.
    page_size: usize,
    /// Followed by the bytes of a WAL segment.
    wal_page_size: usize,
    checksum_version: usize,
    /// Of all bytes before it.
    crc: usize,
}

impl Layout {
    fn of(version: PgVersion) -> Layout {
        match version.major() {
            major @ ..=18 => Layout {
                unlogged_lsn: 128,
                parameters: 172,
                page_size: 216,
                wal_page_size: 224,
                checksum_version: 252,
                crc: if major == 18 { 292 } else { 288 },
            },
            _ => Layout {
                unlogged_lsn: 136,
                parameters: 180,
                page_size: 224,
                wal_page_size: 236,
                checksum_version: 268,
                crc: 308,
            },
        }
    }
}

impl ControlFile {
    /// Reads and checks a control file, of whichever supported version.
    pub fn decode(file: &[u8]) -> Result<ControlFile, ControlError> {
        let short = ControlError::Short(file.len());
        let first = file.get(..USED_BYTES.0).ok_or(short.clone())?;
        // The version first: it tells where the CRC is.
        let (control, catalogue) = (word(first, 8), word(first, 12));
        let version = PgVersion::from_catalog_version(catalogue)
            .filter(|version| version.control_version() == control)
            .ok_or(ControlError::Version { control, catalogue })?;
        let (at, mut bytes) = (Layout::of(version), [0; USED_BYTES.1]);
        let used = USED_BYTES.0.max(at.crc + 4);
        bytes[..used].copy_from_slice(file.get(..used).ok_or(short)?);
        let control = ControlFile { version, bytes };
        let (found, told) = (control.crc(), control.word(at.crc));
        if found != told {
            return Err(ControlError::Crc { found, told });
        }
        let mut sizes = vec![
            ("page size", control.word(at.page_size), PAGE_SIZE as u32),
            ("WAL page size", control.word(at.wal_page_size), 8192),
            ("relation segment size", control.word(at.page_size + 4), 131_072),
        ];
        if version > PgVersion::V18 {
            sizes.push(("SLRU segment size", control.word(at.page_size + 8), 32));
        }
        if control.has_data_checksums() {
            sizes.push(("data checksum version", control.word(at.checksum_version), 1));
        }
        for (field, found, supported) in sizes {
            if found != supported {
                return Err(ControlError::Unsupported {
                    field,
                    found,
                    supported,
                });
            }
        }
        Ok(control)
    }

    /// The file as Postgres reads it.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.bytes.to_vec();
        out.resize(CONTROL_FILE_BYTES, 0);
        out
    }

    /// Major version of the server that wrote it.
    pub fn version(&self) -> PgVersion {
        self.version
    }

    /// The cluster's identity.
    pub fn system_identifier(&self) -> u64 {
        self.long(0)
    }

    /// Position of the last checkpoint record.
    pub fn checkpoint_lsn(&self) -> Lsn {
        Lsn(self.long(32))
    }

    /// The last checkpoint.
    pub fn checkpoint(&self) -> Checkpoint {
        self.whole_checkpoint().common
    }

    /// The same with the fields of Postgres 19.
    pub fn whole_checkpoint(&self) -> WholeCheckpoint {
        let copy = &self.bytes[CHECKPOINT_AT..self.layout().unlogged_lsn];
        WholeCheckpoint::decode(copy, self.version).expect("the layout has room for this version's")
    }

    /// Replaces the copy of the last checkpoint.
    pub fn set_checkpoint(&mut self, checkpoint: &WholeCheckpoint) {
        self.put(CHECKPOINT_AT, &checkpoint.encode(self.version));
    }

    /// Bytes of a WAL segment.
    pub fn segment_bytes(&self) -> u32 {
        self.word(self.layout().wal_page_size + 4)
    }

    /// Whether the server was shut down cleanly.
    pub fn is_shut_down(&self) -> bool {
        self.word(16) == STATE_SHUT_DOWN
    }

    /// The next fake LSN for pages of unlogged indexes.
    pub fn unlogged_lsn(&self) -> Lsn {
        Lsn(self.long(self.layout().unlogged_lsn))
    }

    /// See [`ControlFile::unlogged_lsn`].
    pub fn set_unlogged_lsn(&mut self, lsn: Lsn) {
        self.put(self.layout().unlogged_lsn, &lsn.0.to_le_bytes());
    }

    /// Sets the settings that a standby compares, given in this file's layout.
    pub fn set_parameters(&mut self, parameters: &[u8; PARAMETER_BYTES]) {
        self.put(self.layout().parameters, parameters);
    }

    /// `wal_level`: 0 minimal, 1 replica, 2 logical.
    pub fn wal_level(&self) -> u32 {
        self.word(self.layout().parameters)
    }

    /// `track_commit_timestamp`.
    pub fn has_commit_timestamps(&self) -> bool {
        self.bytes[self.layout().parameters + PARAMETER_BYTES] != 0
    }

    /// Sets `track_commit_timestamp`.
    pub fn set_commit_timestamps(&mut self, on: bool) {
        self.put(self.layout().parameters + PARAMETER_BYTES, &[u8::from(on)]);
    }

    /// Whether pages carry checksums.
    pub fn has_data_checksums(&self) -> bool {
        self.word(self.layout().checksum_version) != 0
    }

    /// Makes this the control file of a server that was shut down with this checkpoint at `lsn`: it will start there
    /// without recovery. The fields that only a [`WholeCheckpoint`] has stay as they are.
    pub fn shut_down_at(&mut self, lsn: Lsn, checkpoint: &Checkpoint) {
        self.put(16, &STATE_SHUT_DOWN.to_le_bytes());
        self.put(24, &checkpoint.time.to_le_bytes());
        self.put(32, &lsn.0.to_le_bytes());
        self.set_checkpoint(&self.whole_checkpoint().with(*checkpoint));
        self.set_unlogged_lsn(Lsn(FIRST_UNLOGGED_LSN));
        self.put(self.layout().unlogged_lsn + 8, &[0; 33]); // minimum recovery point and backup positions
    }

    /// Makes this the control file of a standby that replays from `checkpoint`, whose record is at its `redo`, and
    /// accepts connections at `consistent`.
    pub fn recover_from(&mut self, checkpoint: &Checkpoint, consistent: Lsn) {
        let at = self.layout();
        self.shut_down_at(checkpoint.redo, checkpoint);
        self.put(16, &STATE_SHUT_DOWN_IN_RECOVERY.to_le_bytes());
        self.put(at.unlogged_lsn + 8, &consistent.0.to_le_bytes());
        self.put(at.unlogged_lsn + 16, &checkpoint.timeline.to_le_bytes());
        // An imported cluster may have had `minimal`, but no WAL of that time is replayed.
        self.put(
            at.parameters,
            &self.wal_level().max(WAL_LEVEL_REPLICA).to_le_bytes(),
        );
    }

    /// The primary's values of [`STANDBY_LIMITS`].
    pub fn standby_limits(&self) -> [u32; 5] {
        [8, 12, 16, 20, 24].map(|at| self.word(self.layout().parameters + at))
    }

    fn layout(&self) -> Layout {
        Layout::of(self.version)
    }

    fn crc(&self) -> u32 {
        crc32c::crc32c(&self.bytes[..self.layout().crc])
    }

    fn word(&self, at: usize) -> u32 {
        word(&self.bytes, at)
    }

    fn long(&self, at: usize) -> u64 {
        u64::from(self.word(at + 4)) << 32 | u64::from(self.word(at))
    }

    /// Keeps the CRC right.
    fn put(&mut self, at: usize, bytes: &[u8]) {
        self.bytes[at..at + bytes.len()].copy_from_slice(bytes);
        let (at, crc) = (self.layout().crc, self.crc());
        self.bytes[at..at + 4].copy_from_slice(&crc.to_le_bytes());
    }
}

fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}
