//! The task that flushes one timeline's memtable. It has a timer only while there may be something to flush.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::clock::sleep_until;
use crate::node::Node;
use crate::storage::manifest::ManifestError;
use crate::timeline::{Timeline, TimelineError};

/// A change is stored at most this much later.
const FLUSH_INTERVAL: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_secs(1);

/// Flushes when the memtable is full, when a change is old enough, and when `now` is notified. If another node owns the
/// shard, nothing can be stored any more, so it cancels `stop` and with it the feed.
pub(super) async fn run(node: Arc<Node>, timeline: Arc<Timeline>, now: Arc<Notify>, stop: CancellationToken) {
    if timeline.is_provisional() {
        return;
    }
    let mut last_record = timeline.watch_last_record();
    let later = || Instant::now() + FLUSH_INTERVAL;
    let mut due = (timeline.last_record() > timeline.disk_consistent()).then(later);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = sleep_until(due) => {}
            () = now.notified() => {}
            () = timeline.auxiliary_files().changed() => {
                due.get_or_insert_with(later);
                continue;
            }
            changed = last_record.changed() => {
                if changed.is_err() {
                    return;
                }
                if !timeline.wants_flush() {
                    due.get_or_insert_with(later);
                    continue;
                }
            }
        }
        // A full memtable leaves spare memory, which the next flush frees.
        due = timeline.wants_flush().then(later);
        match timeline.flush().await {
            Ok(()) => {
                node.metrics.flushes.inc();
            }
            Err(TimelineError::Manifest(error @ ManifestError::Superseded { .. })) => {
                tracing::warn!(%error, "the feed ends");
                stop.cancel();
                return;
            }
            Err(_) if timeline.check_key().is_err() => {
                stop.run_until_cancelled(timeline.key_available()).await;
                due = Some(Instant::now());
            }
            Err(error) => {
                node.metrics.flush_failures.inc();
                tracing::warn!(%error, "could not store a layer; trying again");
                due = Some(Instant::now() + RETRY);
            }
        }
    }
}
