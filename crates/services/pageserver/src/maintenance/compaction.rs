//! The task that compacts one timeline, beside its feed.
//!
//! After each flush it plans, and merges in slices. Between two slices others get their turn: one merge runs at a time on a
//! node ([`Turns`](crate::node::Turns)), below reads in priority, and as long as pages are served it rests longer than it
//! works: the longer, the more layers there may yet be before merges are late. Those that are, so that reads suffer for them, have
//! the priority of reads and rest as long as they work. Each
//! cut of a merge counts when its manifest is stored; whatever interrupts the task, it is planned again from there. A *sweep*
//! removes objects that nothing names. It follows a new manifest within `rewind_s`, and repeats only while obsolete layers remain.

use std::sync::Arc;
use std::time::Duration;

use lakebed_fair::Request;
use lakebed_transport::Backoff;
use lakebed_types::Epoch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::clock::sleep_until;
use crate::node::Node;
use crate::split::deleting::Marker;
use crate::storage::manifest::ManifestError;
use crate::timeline::compaction::{Next, Running, Slice};
use crate::timeline::detach::Basing;
use crate::timeline::{Timeline, TimelineError};

/// Work between two looks at others.
const SLICE: Duration = Duration::from_millis(20);
/// As long as pages are served it rests so many times as long as it works, for each layer that there may be before merges are late.
const REST: u32 = 3;
/// At most so many times.
const LONGEST_REST: u32 = 12;
/// Pause after a failure.
const RETRY: Duration = Duration::from_secs(5);
/// After lasting failures it doubles up to this one, because each attempt may upload layers.
const LONGEST_RETRY: Duration = Duration::from_secs(300);
/// Sweeps are at least this far apart, or twice the idle period if that is shorter.
const SWEEP: Duration = Duration::from_secs(60);

/// Runs until stopped, or until another node owns the shard.
pub async fn run(node: Arc<Node>, timeline: Arc<Timeline>, stop: CancellationToken) {
    let identity = &timeline.identity;
    let span = tracing::info_span!("compaction", tenant = %identity.tenant, timeline = %identity.timeline, shard = %identity.shard);
    // What is cancelled in the middle has not happened.
    tokio::select! {
        () = compactions(&node, &timeline).instrument(span.clone()) => {}
        // Beside them, because a busy timeline may always have a compaction to run.
        () = sweeps(&node, &timeline).instrument(span) => {}
        () = stop.cancelled() => {}
    }
}

async fn compactions(node: &Node, timeline: &Arc<Timeline>) {
    let mut flushed = timeline.watch_disk_consistent();
    loop {
        flushed.borrow_and_update();
        timeline.chores().is_compacted = false;
        if retry(node, timeline, || compact(node, timeline)).await.is_none() {
            return;
        }
        timeline.chores().is_compacted = true;
        tokio::select! {
            changed = flushed.changed() => if changed.is_err() { return },
            () = timeline.merges_may_be_due() => {}
        }
    }
}

async fn sweeps(node: &Node, timeline: &Arc<Timeline>) {
    let delay = SWEEP.min(node.config.idle() * 2);
    // An earlier owner's obsolete layers may have expired already.
    if timeline.obsolete_layers_expire().await.is_some() {
        timeline.chores().sweep_at.get_or_insert(Instant::now() + delay);
    }
    loop {
        let due = timeline.chores().sweep_at;
        tokio::select! {
            () = timeline.manifest_superseded() => {
                // In case this task is stopped while it waits for the commit's lock.
                timeline.chores().sweep_at.get_or_insert(Instant::now() + delay);
                let soon = Instant::now().checked_add(timeline.sweep_interval().await.max(delay));
                timeline.chores().sweep_at = due.into_iter().chain(soon).min();
            }
            () = sleep_until(due) => {
                let Some(again) = retry(node, timeline, || sweep(node, timeline)).await else { return };
                timeline.chores().sweep_at = again.and_then(|again| Instant::now().checked_add(again.max(delay)));
            }
        }
    }
}

/// Repeats `work` until it succeeds. Returns `None` if another node owns the shard.
async fn retry<T, F: Future<Output = Result<T, TimelineError>>>(
    node: &Node,
    timeline: &Timeline,
    work: impl Fn() -> F,
) -> Option<T> {
    let mut backoff = Backoff::new(RETRY, LONGEST_RETRY);
    loop {
        // Boxed, so that an idle timeline's task stays small.
        let done = Box::pin(work()).await;
        timeline.tell_kept();
        match done {
            Ok(done) => return Some(done),
            Err(TimelineError::Manifest(error @ ManifestError::Superseded { .. })) => {
                tracing::warn!(%error, "compaction ends");
                return None;
            }
            Err(_) if timeline.check_key().is_err() => timeline.key_available().await,
            Err(error) => {
                // A former owner may have deleted an input.
                timeline.want_claim();
                node.metrics.compaction_failures.inc();
                tracing::warn!(%error, "compaction failed; trying again");
                tokio::time::sleep(if error.may_pass() {
                    RETRY
                } else {
                    backoff.next_delay()
                })
                .await;
            }
        }
    }
}

/// Deletes expired manifests and layers. Returns after how long more will have expired.
async fn sweep(node: &Node, timeline: &Timeline) -> Result<Option<Duration>, TimelineError> {
    let _turn = node.sweeps.acquire(Request::new(timeline.identity.owner())).await;
    let own = &timeline.identity;
    let (store, mut marker) = (node.root_store().in_epoch(Epoch::of(own.generation)), None);
    // The split may yet be aborted and repeated.
    if timeline.has_obsolete_copies().await {
        marker = Some(
            Marker::store(
                &store,
                (own.tenant, own.shard),
                node.config.node_id,
                Some(own.timeline),
            )
            .await?,
        );
    }
    // A compaction may have replaced a copy since that check.
    let swept = timeline.sweep_with(marker.is_some()).await;
    if let Some(marker) = marker.filter(|_| !matches!(swept, Err(TimelineError::Blob(_)))) {
        marker.remove().await?;
    }
    node.metrics.objects_removed.inc_by(swept? as u64);
    Ok(timeline.obsolete_layers_expire().await)
}

/// Does everything that is to be done now.
async fn compact(node: &Node, timeline: &Arc<Timeline>) -> Result<(), TimelineError> {
    loop {
        let next = timeline.plan_compaction().await?;
        if !matches!(next, Next::Nothing) {
            // The claim reserves the names of the new layers, on local disk too.
            timeline.ensure_claimed().await?;
        }
        match next {
            Next::Nothing => return timeline.leave_parent().await,
            Next::Catalogue(layers) => timeline.merge_catalogue(layers).await?,
            Next::Merge(running) => merge(node, timeline, running).await?,
            Next::Base(basing) => base(node, timeline, basing).await?,
        }
    }
}

/// One range of a branch that is being detached. Merges go before the next one.
async fn base(node: &Node, timeline: &Arc<Timeline>, basing: Box<Basing>) -> Result<(), TimelineError> {
    let metrics = &node.metrics;
    let mut basing = basing;
    loop {
        let (served, before) = (metrics.pages.get(), timeline.detached().pages_done);
        let turn = node.turns.next_for(timeline.identity.owner()).await;
        let begin = Instant::now();
        let (goes_on, based) = timeline.base_for(basing, SLICE).await?;
        let worked = work_since(begin);
        let pages = timeline.detached().pages_done - before;
        metrics.pages_detached.inc_by(pages);
        drop(turn);
        if let Some(based) = based {
            return timeline.commit_base(based).await;
        }
        if metrics.pages.get() > served {
            tokio::time::sleep(worked.saturating_mul(REST)).await;
        }
        basing = goes_on;
    }
}

/// A slice that took much longer has waited for the store, which needs no rest.
fn work_since(begin: Instant) -> Duration {
    begin.elapsed().min(SLICE * 2)
}

/// How many times as long as it works a merge rests while pages are served: even below all others in priority, it takes caches
/// and the memory's time.
fn rests(layers_until_late: usize) -> u32 {
    let layers = u32::try_from(layers_until_late).unwrap_or(LONGEST_REST);
    layers.saturating_mul(REST).clamp(1, LONGEST_REST)
}

async fn merge(node: &Node, timeline: &Arc<Timeline>, running: Box<Running>) -> Result<(), TimelineError> {
    let metrics = &node.metrics;
    if running.is_of_read_often() {
        tracing::info!("creating images of frequently read pages");
        metrics.merges_of_read_often.inc();
    }
    if running.is_of_level0() {
        metrics.merges_of_level0.inc();
    }
    let mut next = Some(running);
    while let Some(mut running) = next.take() {
        running.prepare().await?;
        let (served, before) = (metrics.pages.get(), running.count());
        let turn = node.turns.next_for(timeline.identity.owner()).await;
        let begin = Instant::now();
        let slice = timeline.merge_for(running, SLICE).await?;
        let worked = work_since(begin);
        let (running, finished, goes_on) = match slice {
            Slice::Pause(running) => (running, None, true),
            Slice::Cut(running, finished) => (running, Some(finished), true),
            Slice::Done(running, finished) => (running, Some(finished), false),
        };
        // The others merge while this one stores what it made.
        drop(turn);
        if let Some(finished) = finished {
            timeline.commit_merge(finished).await?;
            timeline.tell_kept();
            metrics.merges.inc();
        }
        metrics.merged(&before, &running.count());
        if goes_on {
            next = Some(running);
            if metrics.pages.get() > served {
                // A compaction that waits for this one's memory may be late.
                let is_awaited = node.disk.memory().compactions.is_contended();
                let times = rests(if is_awaited {
                    0
                } else {
                    timeline.layers_until_late()
                });
                tokio::time::sleep(worked.saturating_mul(times)).await;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_rest_less_the_nearer_they_are_to_being_late() {
        let table = [(0, 1), (1, 3), (2, 6), (3, 9), (4, 12), (8, 12), (usize::MAX, 12)];
        for (left, expected) in table {
            assert_eq!(rests(left), expected, "{left}");
        }
    }
}
