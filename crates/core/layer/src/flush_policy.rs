//! When a shard writes its memtable as a layer.
//!
//! The WAL is durable without a flush, and each flush costs several requests to object storage. A shard therefore waits
//! until a flush frees enough memory or WAL, or until something else depends on it.

use std::time::Duration;

/// A timeline counts as unused after this many idle periods. By default, that exceeds Postgres's `checkpoint_timeout`.
const UNUSED_PERIODS: u32 = 12;
/// The limit on unflushed WAL, in memtables, for any number of shards.
const MAX_WAL_TABLES: u8 = 16;
/// Under a limit on replay, a bulk load causes at most one extra flush in this time.
const MIN_REPLAY_AGE: Duration = Duration::from_secs(1);

/// The limits on what a shard keeps unflushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FlushPolicy {
    /// A memtable of this size is flushed at once.
    pub table_bytes: u64,
    /// This much WAL is flushed after `prompt`. Safekeepers must keep it, and a new owner must ingest it again.
    pub wal_bytes: u64,
    /// The age at which changes are flushed if something depends on that.
    pub prompt: Duration,
    /// The age at which any change is flushed.
    pub interval: Duration,
    /// The time without WAL after which a timeline is dormant.
    pub idle: Duration,
    /// A failover should be fast, so WAL is flushed when it exceeds half of `table_bytes`, for any number of shards.
    pub limits_replay: bool,
}

/// What a shard has not flushed yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unflushed {
    /// Size of the active memtable.
    pub table_bytes: u64,
    /// WAL since the last flush, including that of other shards.
    pub wal_bytes: u64,
    /// Time since the oldest change.
    pub age: Duration,
    /// Time since the newest WAL.
    pub quiet: Duration,
    /// The WAL began in an earlier segment, which safekeepers can remove after a flush.
    pub spans_segments: bool,
    /// Something depends on the flush, such as a file that no WAL carries, or history that has expired.
    pub awaited: bool,
}

impl FlushPolicy {
    /// The default policy for a single shard with memtables of this size.
    pub fn new(table_bytes: u64) -> FlushPolicy {
        FlushPolicy::for_shards(table_bytes, 1)
    }

    /// The default policy for one of several shards, which need more WAL to fill their memtables.
    pub fn for_shards(table_bytes: u64, shards: u8) -> FlushPolicy {
        FlushPolicy {
            table_bytes,
            wal_bytes: table_bytes.saturating_mul(shards.clamp(1, MAX_WAL_TABLES).into()),
            prompt: Duration::from_secs(30),
            interval: Duration::from_secs(3600),
            idle: Duration::from_secs(30),
            limits_replay: false,
        }
    }

    /// The time until a flush is due if nothing changes: zero for now, and `None` if there is nothing to flush.
    pub fn due_in(&self, unflushed: &Unflushed) -> Option<Duration> {
        let max_age = if self.limits_replay && unflushed.wal_bytes > self.table_bytes / 2 {
            MIN_REPLAY_AGE
        } else if unflushed.awaited || unflushed.wal_bytes >= self.wal_bytes {
            self.prompt
        } else {
            self.interval
        };
        let by_age = max_age.min(self.interval).saturating_sub(unflushed.age);
        if unflushed.wal_bytes == 0 {
            // The table has only page images, which cannot form a layer.
            return unflushed.awaited.then_some(by_age);
        }
        if unflushed.table_bytes >= self.table_bytes {
            return Some(Duration::ZERO);
        }
        let max_quiet = match unflushed.spans_segments {
            true => self.idle,
            false => self.idle.saturating_mul(UNUSED_PERIODS),
        };
        Some(by_age.min(max_quiet.saturating_sub(unflushed.quiet)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flush_is_due_at_the_earliest_limit() {
        // Table, WAL, age, quiet, spans segments, awaited; seconds until the flush.
        let rows = [
            (0, 0, 9999, 9999, false, false, None),
            (100, 0, 9999, 9999, false, false, None),
            (0, 0, 10, 9999, false, true, Some(20)),
            (100, 1, 0, 0, false, false, Some(0)),
            (0, 100, 10, 0, false, false, Some(20)),
            (1, 1, 10, 0, false, true, Some(20)),
            (1, 1, 600, 60, false, false, Some(300)),
            (1, 1, 600, 10, true, false, Some(20)),
            (1, 1, 3599, 0, false, false, Some(1)),
        ];
        for (table_bytes, wal_bytes, age, quiet, spans_segments, awaited, expected) in rows {
            let unflushed = Unflushed {
                table_bytes,
                wal_bytes,
                age: Duration::from_secs(age),
                quiet: Duration::from_secs(quiet),
                spans_segments,
                awaited,
            };
            let due = FlushPolicy::new(100).due_in(&unflushed);
            assert_eq!(due, expected.map(Duration::from_secs), "{unflushed:?}");
        }
    }

    #[test]
    fn a_limit_on_replay_does_not_grow_with_the_shards() {
        // WAL, age, limited; seconds until the flush.
        let rows = [
            (50, 3590, true, 10),
            (51, 0, true, 1),
            (51, 1, true, 0),
            (51, 3590, false, 10),
            (9999, 0, true, 1),
            (9999, 0, false, 30),
        ];
        for (wal_bytes, age, limits_replay, expected) in rows {
            let policy = FlushPolicy {
                limits_replay,
                ..FlushPolicy::for_shards(100, 16)
            };
            let unflushed = Unflushed {
                wal_bytes,
                age: Duration::from_secs(age),
                ..Unflushed::default()
            };
            let due = policy.due_in(&unflushed);
            assert_eq!(due, Some(Duration::from_secs(expected)), "{unflushed:?}");
        }
    }
}
