//! What a compute saves although Postgres does not log it (`lakebed_wal::clean_stop` and `lakebed_wal::map_page`).

use std::collections::{BTreeSet, HashSet};

use lakebed_ingest::{Effects, StopChange};
use lakebed_layer::ValueKind;
use lakebed_types::{ForkNumber, Lsn};
use lakebed_wal::clean_stop::StopRecord;

use super::Ingestor;
use crate::catalogue::Entry;

/// Where the catalogue keeps the last [`StopRecord::Complete`]; below [`OWN_FILES`](crate::timeline::OWN_FILES).
pub(crate) const LAST_STOP: &str = ".lakebed/clean-stop";

impl Ingestor {
    pub(super) fn saved_page(&mut self, lsn: Lsn, effects: &Effects) {
        let Some((key, image)) = &effects.saved_page else {
            return;
        };
        let shard = self.timeline.identity.shard;
        // The size of an unlogged relation follows in a record of its own.
        if let Some((rel, block)) = effects.saved_extension().filter(|_| shard.keeps_catalogue()) {
            // Postgres can write a buffer back after the commit that drops its relation.
            if self.size(rel.with_fork(ForkNumber::Main)).is_none()
                && self.size(rel.with_fork(ForkNumber::Init)).is_none()
            {
                return;
            }
            self.extend(lsn, rel, block);
        }
        if shard.owns(key) {
            self.changes
                .value(*key, lsn, ValueKind::Image, |out| out.extend_from_slice(image));
        }
    }

    pub(super) fn clean_stop(&mut self, lsn: Lsn, change: StopChange) {
        if !self.timeline.identity.shard.keeps_catalogue() {
            return;
        }
        match change {
            StopChange::ResetUnlogged => self.reset_unlogged(lsn),
            StopChange::Size { rel, blocks } => {
                if self.size(rel) != Some(blocks) {
                    self.set_size(lsn, rel, blocks);
                }
            }
            StopChange::Complete(stop) => {
                let content = StopRecord::Complete(stop).encode();
                self.set_file(lsn, LAST_STOP.to_owned(), Some(content.into()));
                self.index_quiet_stop(lsn);
                self.timeline.flush_schedule().request(lsn);
            }
        }
    }

    /// Adds a stop to the time index if a segment of WAL has passed without an entry. The retention horizon only moves from entry to
    /// entry, so a branch that is only read would otherwise keep the WAL of all its starts and stops.
    ///
    /// Other stops are left out, because a checkpoint's time is in whole seconds.
    fn index_quiet_stop(&mut self, lsn: Lsn) {
        let Some(control) = &self.control else { return };
        let stopped = control.state().to_checkpoint().time.saturating_mul(1_000_000);
        let unpublished = self.changes.entries.iter().rev().find_map(|entry| match entry {
            (lsn, Entry::Time(time)) => Some((*lsn, *time)),
            _ => None,
        });
        let last = unpublished.or_else(|| self.timeline.catalogue(|catalogue| catalogue.commit_at(lsn)));
        let ((indexed, time), identity) = (last.unwrap_or_default(), &self.timeline.identity);
        let quiet_bytes = lsn.0.saturating_sub(indexed.max(identity.start).0);
        if stopped > time && quiet_bytes >= u64::from(identity.cluster.wal_segment_bytes) {
            self.entry(lsn, Entry::Time(stopped));
        }
    }

    /// Leaves unlogged relations their init forks alone. Other shards need not know: no page beyond the size of a
    /// fork is read, and a fork grows again only by saved pages.
    fn reset_unlogged(&mut self, lsn: Lsn) {
        let published = self.timeline.catalogue(|catalogue| catalogue.places(lsn));
        let unpublished = self.sizes.keys().map(|rel| (rel.spcnode, rel.dbnode));
        let places: BTreeSet<_> = published.into_iter().chain(unpublished).collect();
        for place in places {
            let forks: HashSet<_> = self.relations(place).into_iter().map(|(rel, _)| rel).collect();
            for &rel in &forks {
                if rel.fork != ForkNumber::Init && forks.contains(&rel.with_fork(ForkNumber::Init)) {
                    self.note_size(rel, None);
                    self.entry(lsn, Entry::Dropped(rel));
                }
            }
        }
    }
}
