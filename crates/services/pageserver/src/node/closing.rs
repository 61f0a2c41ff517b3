//! Closes the idle timelines that a node has too many of, and opens each again when it is needed.
//!
//! ```text
//!  open ──idle, and among the least recently used──► closed ──a request, new WAL, a new description or a chore──► open
//! ```
//!
//! A timeline is closed only while the shard table has its sole reference, so no request or branch ever holds a closed one.
//! A closed timeline has one small task, which alone opens it.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use lakebed_transport::Backoff;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::pending::OPEN_TIMEOUT;
use super::running::Running;
use super::{Attached, Node, NodeError, blocking, claims};
use crate::clock::sleep_until;
use crate::summary::Summary;
use crate::timeline::Timeline;
use crate::timeline::closed::ClosedTimeline;
use crate::timeline::warm_up::Prefetch;
use crate::write::feed::closed::ClosedWatch;

/// The least time between two passes over the open timelines.
const PASS: Duration = Duration::from_secs(1);
/// Delay after a failure to open a timeline, at first and at most.
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// A request waits at most this often for its timeline to open.
const LOOKUPS: usize = 4;

/// A closed timeline in the shard table.
pub(crate) struct Closed {
    pub timeline: ClosedTimeline,
    pub summary: Summary,
    wanted: Notify,
    /// Cancelled when it leaves the table, or the node stops.
    pub(super) left: CancellationToken,
}

impl Closed {
    /// Has it opened in the background.
    pub fn want(&self) {
        self.wanted.notify_one();
    }
}

/// Looks a timeline up, and has it opened if it is closed.
pub(super) async fn opened<F>(lookup: impl Fn() -> F) -> Result<Arc<Timeline>, NodeError>
where
    F: Future<Output = Result<Attached, NodeError>>,
{
    let mut waits = 0;
    loop {
        let closed = match lookup().await? {
            Attached::Open(timeline) => return Ok(timeline),
            Attached::Closed(closed) => closed,
        };
        closed.want();
        waits += 1;
        let left = tokio::time::timeout(OPEN_TIMEOUT, closed.left.cancelled());
        if waits > LOOKUPS || left.await.is_err() {
            return Err(NodeError::Opening(closed.timeline.identity.timeline));
        }
    }
}

/// Keeps at most `limit` idle timelines open, besides the ancestors of open ones. Below that, it has no timer.
pub(super) async fn run(node: Arc<Node>, limit: usize) {
    loop {
        let mut is_due = None;
        if node.table.open_count() > limit {
            is_due = Some(Instant::now() + node.config.idle());
            for running in least_recently_used(&node, limit) {
                // It may have come into use while others were closed.
                if is_idle(&node, &running, Instant::now()) && close(&node, running).await {
                    // Its parent may be next.
                    is_due = Some(Instant::now());
                }
            }
        }
        tokio::time::sleep(PASS).await;
        tokio::select! {
            () = node.table.has_opened() => {}
            () = sleep_until(is_due) => {}
        }
    }
}

/// The idle timelines, but for the `limit` that were used last.
fn least_recently_used(node: &Node, limit: usize) -> Vec<Running> {
    let (open, now) = (node.table.running(), Instant::now());
    let parent = |running: &Running| Some(Arc::as_ptr(&running.timeline.parent()?.timeline));
    let parents: HashSet<_> = open.iter().filter_map(parent).collect();
    let mut idle = Vec::new();
    for running in open {
        if is_idle(node, &running, now) && !parents.contains(&Arc::as_ptr(&running.timeline)) {
            idle.push((running.usage.last(now), running));
        }
    }
    idle.sort_by_key(|(last_use, _)| *last_use);
    idle.truncate(idle.len().saturating_sub(limit));
    idle.into_iter().map(|(_, running)| running).collect()
}

fn is_idle(node: &Node, running: &Running, now: Instant) -> bool {
    let is_unused = running
        .usage
        .last(now)
        .is_none_or(|last| now - last >= node.config.idle());
    is_unused && running.is_dormant() && running.timeline.is_at_rest()
}

/// Returns whether the timeline is closed. If it has come into use meanwhile, its tasks start again.
async fn close(node: &Arc<Node>, running: Running) -> bool {
    running.pause().await;
    let node = node.clone();
    // Summing up and freeing a large catalogue takes a while.
    let closed = blocking(move || {
        let is_closed = close_paused(&node, &running.timeline);
        if !is_closed {
            running.start(&node, Duration::ZERO, Prefetch::after_pause(&running.timeline));
        }
        is_closed
    });
    closed.await.unwrap_or(false)
}

fn close_paused(node: &Arc<Node>, timeline: &Arc<Timeline>) -> bool {
    let Some(safekeepers) = node.table.begin_closing(timeline) else {
        return false;
    };
    timeline.close(|remains| {
        // The reloaded catalogue does not know which drops were forgotten.
        node.pages.forget(timeline.identity.timeline);
        let closed = Arc::new(Closed {
            timeline: remains,
            summary: Summary::of(timeline),
            wanted: Notify::new(),
            left: node.shutdown.child_token(),
        });
        if let Some(tally) = timeline.tally.get() {
            tally.forget_catalogue();
        }
        if !node.table.finish_closing(timeline, &closed) {
            return false;
        }
        let watch = ClosedWatch::new(&node.watches, timeline, &safekeepers);
        let due = timeline.next_chore().and_then(spread);
        node.tasks
            .spawn(open_when_needed(node.clone(), closed, watch, due));
        true
    })
}

/// Up to twice as far away. After a start, the chores of all timelines are due together, and would open them all.
fn spread(at: Instant) -> Option<Instant> {
    at.checked_add(
        at.saturating_duration_since(Instant::now())
            .mul_f64(rand::random()),
    )
}

async fn open_when_needed(node: Arc<Node>, closed: Arc<Closed>, watch: ClosedWatch, due: Option<Instant>) {
    tokio::select! {
        () = closed.left.cancelled() => return,
        () = closed.wanted.notified() => {}
        () = watch.needs_feed() => {}
        () = sleep_until(due) => {}
    }
    // Boxed, so that the task stays small.
    Box::pin(closed.left.run_until_cancelled(open_with_retries(&node, &closed))).await;
}

async fn open_with_retries(node: &Arc<Node>, closed: &Arc<Closed>) {
    let identity = &closed.timeline.identity;
    let mut backoff = Backoff::new(RETRY.0, RETRY.1);
    loop {
        node.keyring().available(identity.tenant).await;
        let Err(error) = open(node, closed).await else {
            return;
        };
        tracing::warn!(timeline = %identity.timeline, %error, "could not open a closed timeline; retrying");
        // A former owner may have replaced a layer, which only the stored manifests can tell.
        if matches!(&error, NodeError::Timeline(cause) if !cause.may_pass()) && !error.is_of_key() {
            return node.spawn(claims::reopen(node.clone(), Attached::Closed(closed.clone())));
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn open(node: &Arc<Node>, closed: &Arc<Closed>) -> Result<(), NodeError> {
    let identity = &closed.timeline.identity;
    let (key, id) = ((identity.tenant, identity.shard), identity.timeline);
    let parent = match closed.timeline.parent {
        Some(parent) => Some(node.open_timeline(key, parent.timeline).await?),
        None => None,
    };
    let storage = node.storage.of_timeline(key, identity.generation, id);
    let copy = node.storage.manifest_copy(key, identity.generation, id);
    let timeline = closed.timeline.open(parent, storage, copy).await?;
    // It may have been deleted or superseded meanwhile.
    if let Some(running) = node
        .table
        .reopen(closed, |spec| Running::new(node, timeline, spec))
    {
        running.start(node, Duration::ZERO, Prefetch::after_pause(&running.timeline));
    }
    Ok(())
}
