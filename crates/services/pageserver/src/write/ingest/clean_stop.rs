//! What shard 0 keeps of a compute's clean stop (`lakebed_wal::clean_stop`).

use std::collections::{BTreeSet, HashSet};

use lakebed_ingest::StopChange;
use lakebed_types::{ForkNumber, Lsn};
use lakebed_wal::clean_stop::StopRecord;

use super::Ingestor;
use crate::catalogue::Entry;

/// Where the catalogue keeps the last [`StopRecord::Complete`]; below [`OWN_FILES`](crate::timeline::OWN_FILES).
pub(crate) const LAST_STOP: &str = ".lakebed/clean-stop";

impl Ingestor {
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
                self.timeline.flush_schedule().request(lsn);
            }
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
