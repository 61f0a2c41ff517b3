//! The task that flushes one timeline's memtable. It has a timer only while there is something to flush.

use std::sync::Arc;
use std::time::Duration;

use lakebed_layer::FlushPolicy;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::clock::sleep_until;
use crate::node::Node;
use crate::storage::manifest::ManifestError;
use crate::timeline::{Timeline, TimelineError};

const RETRY: Duration = Duration::from_secs(1);

#[derive(PartialEq)]
enum Cause {
    Policy,
    Memory,
}

/// Flushes when the [`FlushPolicy`] says so, and when the node needs memory. If another node owns the shard, nothing can
/// be stored any more, so it cancels `stop` and with it the feed.
pub(super) async fn run(node: Arc<Node>, timeline: Arc<Timeline>, stop: CancellationToken) {
    if timeline.is_provisional() {
        return;
    }
    let shards = timeline.identity.shard.count().get();
    let mut policy = FlushPolicy::for_shards(node.config.flush_bytes as u64, shards);
    (policy.interval, policy.idle) = (node.flush_interval, node.config.idle());
    while let Some(cause) = stop.run_until_cancelled(due(policy, &node, &timeline)).await {
        timeline.flush_schedule().set_routine(false);
        // Boxed, so that an idle timeline's task stays small.
        while let Err(error) = Box::pin(timeline.flush()).await {
            if let TimelineError::Manifest(error @ ManifestError::Superseded { .. }) = error {
                tracing::warn!(%error, "the feed ends");
                timeline.account().set_stuck(true);
                stop.cancel();
            } else if timeline.check_key().is_err() {
                timeline.account().set_stuck(true);
                stop.run_until_cancelled(timeline.key_available()).await;
                timeline.account().set_stuck(false);
            } else {
                node.metrics.flush_failures.inc();
                tracing::warn!(%error, "could not store a layer; trying again");
                stop.run_until_cancelled(tokio::time::sleep(RETRY)).await;
            }
            if stop.is_cancelled() {
                return;
            }
        }
        node.metrics.flushes.inc();
        timeline.tell_kept();
        if cause == Cause::Memory {
            timeline.release_memory();
            timeline.account().flushed();
        }
    }
    timeline.flush_schedule().set_routine(false);
}

/// Returns when the next flush is due.
async fn due(mut policy: FlushPolicy, node: &Node, timeline: &Timeline) -> Cause {
    let mut limited = node.replay_limits.subscribe();
    let name = &(timeline.identity.tenant, timeline.identity.timeline);
    policy.limits_replay = limited.borrow_and_update().contains(name);
    let (mut last_record, mut flushed) = (timeline.watch_last_record(), timeline.watch_disk_consistent());
    let (mut oldest, mut newest) = (None, (timeline.last_record(), Instant::now()));
    loop {
        let (mut unflushed, last, now) = (timeline.unflushed(), timeline.last_record(), Instant::now());
        // A safekeeper's heartbeat publishes the same LSN again.
        if last > newest.0 {
            newest = (last, now);
        }
        let since = oldest.unwrap_or(now);
        (unflushed.age, unflushed.quiet) = (now - since, now - newest.1);
        let wait = policy.due_in(&unflushed);
        oldest = wait.map(|_| since);
        timeline
            .flush_schedule()
            .set_routine(wait.is_some() && !unflushed.awaited);
        tokio::select! {
            biased;
            () = timeline.account().selected() => return Cause::Memory,
            () = std::future::ready(()), if wait == Some(Duration::ZERO) => return Cause::Policy,
            // Another task has flushed.
            Ok(()) = flushed.changed() => oldest = None,
            Ok(()) = limited.changed() => policy.limits_replay = limited.borrow_and_update().contains(name),
            Ok(()) = last_record.changed() => {}
            () = timeline.flush_schedule().changed() => {}
            () = sleep_until(wait.and_then(|wait| now.checked_add(wait))) => {}
        }
    }
}
