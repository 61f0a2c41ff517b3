//! The watch of a closed timeline, which has no feed.

use lakebed_types::Lsn;

use super::watches::{Subscription, Watches};
use super::{feed_start, progress};
use crate::timeline::Timeline;

/// Reports the timeline's last progress to its safekeepers, until it is dropped.
pub(crate) struct ClosedWatch {
    subscription: Subscription,
    last_record: Lsn,
}

impl ClosedWatch {
    pub fn new(watches: &Watches, timeline: &Timeline, safekeepers: &[String]) -> ClosedWatch {
        let subscription = watches.subscribe(safekeepers);
        subscription.watch(feed_start(timeline), progress(timeline));
        ClosedWatch {
            subscription,
            last_record: timeline.last_record(),
        }
    }

    /// Returns when a safekeeper has new WAL, or turns out to have no watches.
    pub async fn needs_feed(&self) {
        let is_ingested = |commit: &Lsn| *commit <= self.last_record;
        while self.subscription.is_supported() && self.subscription.commits().iter().all(is_ingested) {
            self.subscription.changed().await;
        }
    }
}
