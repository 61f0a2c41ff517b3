//! An open timeline in the shard table, with its tasks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{Node, TimelineSpec, claims};
use crate::maintenance::compaction;
use crate::timeline::Timeline;
use crate::timeline::claim::ClaimState;
use crate::timeline::warm_up;
use crate::write::feed;

#[derive(Clone)]
pub(super) struct Running {
    pub timeline: Arc<Timeline>,
    pub spec: TimelineSpec,
    /// Sends the feed its safekeepers.
    pub safekeepers: watch::Sender<Vec<String>>,
    /// Ends its tasks for good.
    pub stop: CancellationToken,
    pub usage: Arc<Usage>,
    tasks: TaskTracker,
    /// Ends the tasks that run now.
    pause: Arc<Mutex<CancellationToken>>,
}

/// Whether an open timeline is in use. The shard table's lock orders the flags.
#[derive(Default)]
pub(super) struct Usage {
    is_lent: AtomicBool,
    is_used: AtomicBool,
    last_use: Mutex<Option<Instant>>,
}

impl Usage {
    /// Notes that a reference has left the table, or that the description has changed.
    pub fn lend(&self) {
        raise(&self.is_lent);
    }

    /// Whether a reference has left the table since the last call.
    pub fn take_lent(&self) -> bool {
        self.is_lent.swap(false, Ordering::Relaxed)
    }

    /// Notes a use, which postpones the closing.
    pub fn note(&self) {
        self.lend();
        raise(&self.is_used);
    }

    /// The last use, as exactly as this is called: a read does not look at the clock.
    pub fn last(&self, now: Instant) -> Option<Instant> {
        let mut last = self.last_use.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_used.swap(false, Ordering::Relaxed) {
            *last = Some(now);
        }
        *last
    }
}

/// Every read calls this, so it writes only if it has to.
fn raise(flag: &AtomicBool) {
    if !flag.load(Ordering::Relaxed) {
        flag.store(true, Ordering::Relaxed);
    }
}

impl Running {
    /// Applies the description to the timeline. It takes no lock of the node.
    pub fn new(node: &Node, timeline: Arc<Timeline>, spec: TimelineSpec) -> Running {
        timeline.allow(spec.kept.clone());
        timeline.set_image_policy(node.storage.image_policy(spec.images));
        Running {
            timeline,
            safekeepers: watch::Sender::new(spec.safekeepers.clone()),
            spec,
            stop: node.shutdown.child_token(),
            usage: Arc::default(),
            tasks: TaskTracker::new(),
            pause: Arc::default(),
        }
    }

    /// A reference that does not count as a use.
    pub fn lend(&self) -> Arc<Timeline> {
        self.usage.lend();
        self.timeline.clone()
    }

    /// Whether it ingests nothing.
    pub fn is_dormant(&self) -> bool {
        self.timeline.is_dormant() || self.spec.safekeepers.is_empty()
    }

    /// Starts its claim, and after `delay` its feed, flushes, compaction and warm-up.
    pub fn start(&self, node: &Arc<Node>, delay: Duration) {
        let timeline = || self.timeline.clone();
        let stop = self.stop.child_token();
        *self.pause.lock().unwrap_or_else(PoisonError::into_inner) = stop.clone();
        if self.timeline.claim().state() != ClaimState::Claimed {
            let claim = claims::run(node.clone(), timeline(), stop.clone());
            node.tasks.spawn(self.tasks.track_future(claim));
        }
        let compaction = compaction::run(node.clone(), timeline(), stop.clone());
        self.spawn_after(node, delay, compaction);
        let warm_up = warm_up::run(timeline(), node.config.idle(), stop.clone());
        self.spawn_after(node, delay, warm_up);
        let feed = feed::run(node.clone(), timeline(), self.safekeepers.subscribe(), stop);
        self.spawn_after(node, delay, feed);
    }

    fn spawn_after(&self, node: &Node, delay: Duration, work: impl Future<Output = ()> + Send + 'static) {
        // Boxed, because an `async` block would reserve room for it twice.
        let work = Box::pin(work);
        node.tasks.spawn(self.tasks.track_future(async move {
            tokio::time::sleep(delay).await;
            work.await;
        }));
    }

    /// Ends its tasks, which [`Running::start`] can start again.
    pub async fn pause(&self) {
        self.pause.lock().unwrap_or_else(PoisonError::into_inner).cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.tasks.reopen();
    }
}
