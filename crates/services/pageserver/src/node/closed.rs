//! A closed timeline in the shard table. It has one small task, which alone opens it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::{OptionFuture, join};
use lakebed_transport::Backoff;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::pending::OPEN_TIMEOUT;
use super::running::Running;
use super::{Attached, Node, NodeError, claims};
use crate::storage::layer_store::LayerStoreError;
use crate::summary::Summary;
use crate::timeline::closed::ClosedTimeline;
use crate::timeline::{Timeline, TimelineError};
use crate::write::feed::closed::ClosedWatch;

/// Limits the opens that no request waits for, which often concern all timelines. Each holds its permit for [`TURN`].
pub(super) const BACKGROUND_OPENS: usize = 256;
/// Long enough for a timeline without work to close again.
const TURN: Duration = Duration::from_secs(2);
/// Delay after a failure to open a timeline, at first and at most.
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// A request waits at most this often for its timeline to open.
const LOOKUPS: usize = 4;

pub(crate) struct Closed {
    pub timeline: ClosedTimeline,
    pub summary: Summary,
    is_wanted: AtomicBool,
    wanted: Notify,
    changed: Notify,
    /// Set once an attempt to open it has failed, with the cause if that is object storage.
    failure: Mutex<Option<Option<Arc<LayerStoreError>>>>,
    failed: Notify,
    /// Cancelled when it leaves the table, or the node stops.
    pub(super) left: CancellationToken,
}

impl Closed {
    pub(super) fn new(node: &Node, open: &Timeline, remains: ClosedTimeline) -> Arc<Closed> {
        Arc::new(Closed {
            timeline: remains,
            summary: Summary::of(open),
            is_wanted: AtomicBool::new(false),
            wanted: Notify::new(),
            changed: Notify::new(),
            failure: Mutex::default(),
            failed: Notify::new(),
            left: node.shutdown.child_token(),
        })
    }

    /// Starts its task, which takes over the watch and the timers of `open`.
    pub(super) fn start(self: Arc<Self>, node: &Arc<Node>, open: &Timeline, safekeepers: &[String]) {
        let watch = ClosedWatch::new(&node.watches, open, safekeepers);
        node.tasks
            .spawn(open_when_needed(node.clone(), self, watch, open.next_chore()));
    }

    /// Has it opened at once.
    pub(super) fn want(&self) {
        self.is_wanted.store(true, Ordering::Relaxed);
        self.wanted.notify_one();
    }

    /// Whether a request or new WAL waits for it, so that it must not close again at once.
    pub(super) fn is_wanted(&self) -> bool {
        self.is_wanted.load(Ordering::Relaxed)
    }

    /// Has it opened in its turn, to apply a new description.
    pub(super) fn change(&self) {
        self.changed.notify_one();
    }

    /// Fails while it cannot be opened, so that no caller waits for that in the shard's turn.
    fn check(&self) -> Result<(), NodeError> {
        match &*self.failure.lock().unwrap_or_else(PoisonError::into_inner) {
            None => Ok(()),
            Some(Some(cause)) => Err(TimelineError::Unobtainable(cause.clone()).into()),
            Some(None) => Err(NodeError::Opening(self.timeline.identity.timeline)),
        }
    }

    fn fail(&self, error: &NodeError) {
        let cause = match error {
            NodeError::Timeline(TimelineError::Unobtainable(cause)) if !cause.is_damage() => {
                Some(cause.clone())
            }
            _ => None,
        };
        *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(cause);
        self.failed.notify_waiters();
    }
}

/// Looks a timeline up, and has it opened if it is closed. The caller has checked the tenant's key.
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
        let failed = closed.failed.notified();
        closed.check()?;
        closed.want();
        waits += 1;
        let outcome = tokio::time::timeout(OPEN_TIMEOUT, closed.left.run_until_cancelled(failed));
        if waits > LOOKUPS || outcome.await.is_err() {
            return Err(NodeError::Opening(closed.timeline.identity.timeline));
        }
    }
}

async fn open_when_needed(node: Arc<Node>, closed: Arc<Closed>, watch: ClosedWatch, due: Option<Instant>) {
    // These are boxed, so that the task stays small.
    let background = async {
        tokio::select! {
            () = closed.changed.notified() => {}
            Some(()) = OptionFuture::from(due.map(|due| Box::pin(tokio::time::sleep_until(due)))) => {}
        }
        Box::pin(node.background_opens.acquire()).await
    };
    let turn = tokio::select! {
        () = closed.left.cancelled() => return,
        () = closed.wanted.notified() => None,
        () = watch.needs_feed() => {
            closed.want();
            None
        }
        turn = background => Some(turn),
    };
    let open = async {
        closed
            .left
            .run_until_cancelled(open_with_retries(&node, &closed))
            .await;
        drop(watch);
    };
    // However long the open takes: one that waits for a key must not block those of other tenants.
    let release = async {
        if let Some(_turn) = turn {
            node.shutdown.run_until_cancelled(tokio::time::sleep(TURN)).await;
        }
    };
    Box::pin(join(open, release)).await;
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
        closed.fail(&error);
        // A former owner may have replaced a layer, which only the stored manifests can tell.
        if matches!(&error, NodeError::Timeline(cause) if !cause.may_pass()) {
            return node.spawn(claims::reopen(node.clone(), Attached::Closed(closed.clone())));
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn open(node: &Arc<Node>, closed: &Arc<Closed>) -> Result<(), NodeError> {
    let identity = &closed.timeline.identity;
    let key = (identity.tenant, identity.shard);
    let parent = match closed.timeline.parent {
        Some(parent) => Some(node.open_timeline(key, parent.timeline).await?),
        None => None,
    };
    let storage = node
        .storage
        .of_timeline(key, identity.generation, identity.timeline);
    let copy = node
        .storage
        .manifest_copy(key, identity.generation, identity.timeline);
    let timeline = closed.timeline.open(parent, storage, copy).await?;
    // It may have been deleted or superseded meanwhile.
    if let Some(running) = node
        .table
        .reopen(closed, |spec| Running::new(node, timeline, spec))
    {
        running.start(node, Duration::ZERO);
    }
    Ok(())
}
