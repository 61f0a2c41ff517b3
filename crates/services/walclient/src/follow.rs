//! From what the walsender sends to whole records: pure, so that any split of the stream can be tested.

use bytes::{Bytes, BytesMut};
use lakebed_proposer::local_wal::Chunk;
use lakebed_types::Lsn;
use lakebed_wal::page::WalFormat;
use lakebed_wal::stream::{RawRecord, StreamError, WalDecoder};

use crate::checkpoint::{CHECKPOINT_SHUTDOWN, xlog_type};
use crate::wal_timeline::Relabel;

/// Why the server's WAL does not go on from where the quorum is.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FollowError {
    /// A position that was not asked for.
    #[error("the server sent WAL at {found} where {expected} was due")]
    Gap {
        /// What came.
        found: Lsn,
        /// What had to come.
        expected: Lsn,
    },
    /// The bytes in front of the quorum's end differ: somebody else has written there.
    #[error(
        "the branch and the server have diverged at or before {0}: a compute has written to the branch, or the server lost \
         WAL in a restore or failover. The branch is intact; use a new tenant for this server"
    )]
    Diverged(Lsn),
    /// Not WAL of this cluster, or not the successor of the last record.
    #[error("the server's WAL is invalid after {position}: {source}")]
    Decode {
        /// End of the last good record.
        position: Lsn,
        /// What is wrong.
        source: StreamError,
    },
}

/// Whether a record ends a transaction that may have created a table, index or database. The first two take an exclusive lock,
/// and the last forces a synchronous commit.
fn may_change_schema(record: &RawRecord) -> bool {
    const RMGR_XACT: u8 = 1;
    const COMMIT_WITH_INFO: u8 = 0x80;
    const PREPARE: u8 = 0x10;
    const COMMIT_PREPARED: u8 = 0x30;
    const HAS_EXCLUSIVE_LOCKS: u32 = 1 << 6;
    const FORCE_SYNC_COMMIT: u32 = 1 << 31;
    let info = record.bytes[16];
    // The flags follow the commit time.
    let flags = || {
        Some(u32::from_le_bytes(
            record.decode().ok()?.main_data.get(8..12)?.try_into().ok()?,
        ))
    };
    record.bytes[17] == RMGR_XACT
        && match info & 0xF0 {
            COMMIT_WITH_INFO => {
                flags().is_none_or(|flags| flags & (HAS_EXCLUSIVE_LOCKS | FORCE_SYNC_COMMIT) != 0)
            }
            _ => matches!(info & 0x70, PREPARE | COMMIT_PREPARED),
        }
}

/// See the module header.
#[derive(Debug)]
pub struct Follower {
    relabel: Relabel,
    decoder: WalDecoder,
    /// Bytes from the decoder's position on.
    pending: BytesMut,
    /// The end of the last record, if that is a shutdown checkpoint.
    shutdown: Option<Lsn>,
    /// The end of the last record that [may change the schema](may_change_schema).
    pub schema_lsn: Lsn,
    next: Lsn,
}

impl Follower {
    /// Goes on from `start`, where a record ends that starts at `previous`.
    pub fn new(format: WalFormat, start: Lsn, previous: Lsn) -> Follower {
        Follower {
            relabel: Relabel::new(format.timeline),
            decoder: WalDecoder::new(format, start, previous),
            pending: BytesMut::new(),
            shutdown: None,
            schema_lsn: start,
            next: start,
        }
    }

    /// The end of the WAL, if its last record is a shutdown checkpoint.
    pub fn shutdown(&self) -> Option<Lsn> {
        self.shutdown.filter(|_| self.pending.is_empty())
    }

    /// Takes the next bytes; the records that are complete now.
    ///
    /// # Errors
    /// See [`FollowError`].
    pub fn take(&mut self, begin: Lsn, bytes: Bytes) -> Result<Option<Chunk>, FollowError> {
        if begin != self.next {
            return Err(FollowError::Gap {
                found: begin,
                expected: self.next,
            });
        }
        self.next = Lsn(self.next.0 + bytes.len() as u64);
        let bytes = self.relabel.apply(begin, bytes);
        let begin = self.decoder.position();
        self.pending.extend_from_slice(&bytes);
        self.decoder.feed(&bytes);
        let mut ends = Vec::new();
        loop {
            match self.decoder.next_raw() {
                Ok(Some(record)) => {
                    self.shutdown = (xlog_type(&record) == Some(CHECKPOINT_SHUTDOWN)).then_some(record.end);
                    if may_change_schema(&record) {
                        self.schema_lsn = record.end;
                    }
                    ends.push(record.end);
                }
                Ok(None) => break,
                Err(StreamError::Previous { .. }) if ends.is_empty() => {
                    return Err(FollowError::Diverged(begin));
                }
                Err(source) => {
                    let position = self.decoder.position();
                    return Err(FollowError::Decode { position, source });
                }
            }
        }
        let Some(end) = ends.last() else { return Ok(None) };
        let bytes = self.pending.split_to((end.0 - begin.0) as usize).freeze();
        Ok(Some(Chunk { begin, bytes, ends }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lakebed_types::PgVersion;
    use lakebed_wal::boot::shutdown_checkpoint;
    use lakebed_wal::control::Checkpoint;

    const FORMAT: WalFormat = WalFormat {
        version: PgVersion::V15,
        timeline: 1,
        system_identifier: 7,
        segment_bytes: 1 << 24,
    };
    const START: Lsn = Lsn(0x100_1F00);

    /// Ten records, one after the other over a page's end, and their ends.
    fn wal() -> (Bytes, Vec<Lsn>) {
        let state = Checkpoint::decode(&[0; 88], PgVersion::V15);
        let (mut bytes, mut ends, mut at, mut previous) = (Vec::new(), Vec::new(), START, Lsn(0x100_1E00));
        for _ in 0..10 {
            let record = shutdown_checkpoint(FORMAT, at, previous, state);
            bytes.extend_from_slice(&record.bytes);
            previous = record.record_start;
            at = Lsn(at.0 + record.bytes.len() as u64);
            ends.push(at);
        }
        (bytes.into(), ends)
    }

    fn follower() -> Follower {
        Follower::new(FORMAT, START, Lsn(0x100_1E00))
    }

    #[tokio::test]
    async fn only_the_commit_of_a_new_object_counts_as_a_schema_change() {
        let mut server = lakebed_pgtest::Cluster::init();
        server.start(&["fsync=off", "autovacuum=off", "max_prepared_transactions=1"]);
        let target = format!("host={} user=postgres", server.home().display())
            .parse()
            .unwrap();
        let address = crate::source::Address {
            target,
            options: None,
        };
        let format = address.connect("test").await.unwrap().1.format;
        let end = || {
            server
                .sql("select pg_logical_emit_message(true, '', '')")
                .parse::<Lsn>()
                .unwrap()
        };
        for (statements, counts) in [
            ("create table t (name text)", true),
            ("insert into t values ('a'); analyze t", false),
            ("create index concurrently on t (name)", true),
            ("begin; savepoint s; create index on t (name); commit", true),
            ("begin; create table u (); prepare transaction 'p'", true),
            ("commit prepared 'p'", true),
            ("create database d strategy file_copy", true),
        ] {
            let (from, _, to) = (end(), server.sql(statements), end());
            let file = server.sql(&format!("select 'pg_wal/' || pg_walfile_name('{from}')"));
            let segment = Bytes::from(std::fs::read(server.data_dir().join(file)).unwrap());
            let [first, last] = [from, to].map(|lsn| lsn.0 as usize % segment.len());
            let mut follower = Follower::new(format, from, Lsn::INVALID);
            follower.take(from, segment.slice(first..last)).unwrap();
            assert_eq!(follower.schema_lsn > from, counts, "{statements}");
        }
    }

    #[test]
    fn records_are_the_same_however_the_stream_is_cut() {
        let (bytes, ends) = wal();
        for size in [1, 3, 8, 24, 119, 120, 121, 1000, 5000] {
            let mut follower = follower();
            let (mut all, mut found) = (Vec::new(), Vec::new());
            for (number, piece) in bytes.chunks(size).enumerate() {
                let begin = Lsn(START.0 + (number * size) as u64);
                if let Some(chunk) = follower.take(begin, Bytes::copy_from_slice(piece)).unwrap() {
                    assert_eq!(chunk.begin.0, START.0 + all.len() as u64);
                    all.extend_from_slice(&chunk.bytes);
                    found.extend(chunk.ends);
                }
            }
            assert!(all == bytes && found == ends, "pieces of {size}");
            assert_eq!(follower.shutdown(), ends.last().copied());
        }
    }

    #[test]
    fn only_the_last_record_proves_a_shutdown() {
        let (bytes, ends) = wal();
        let mut writer = lakebed_wal::writer::WalWriter::new(FORMAT, ends[9], ends[8]);
        writer.xlog(lakebed_wal::clean_stop::NOOP, b"later");
        let later = writer.take().1;
        for length in [0, 8, later.len()] {
            let mut follower = follower();
            follower
                .take(START, [&bytes, &later[..length]].concat().into())
                .unwrap();
            assert_eq!(follower.shutdown().is_some(), length == 0);
        }
    }

    #[test]
    fn a_gap_is_refused() {
        let gap = follower().take(Lsn(START.0 + 8), wal().0);
        assert!(matches!(gap, Err(FollowError::Gap { .. })));
    }

    #[test]
    fn another_history_and_damage_are_refused() {
        let (bytes, _) = wal();
        let mut elsewhere = Follower::new(FORMAT, START, Lsn(0x100_1D00));
        let diverged = elsewhere.take(START, bytes.clone());
        assert!(
            matches!(diverged, Err(FollowError::Diverged(START))),
            "{diverged:?}"
        );
        let mut damaged = bytes.to_vec();
        damaged[150] ^= 1;
        let refused = follower().take(START, damaged.into());
        assert!(matches!(refused, Err(FollowError::Decode { .. })), "{refused:?}");
    }
}
