//! A session's way to its next transaction boundary, in a round of a handover.

use futures::FutureExt;
use futures::future::BoxFuture;
use lakebed_proto::round::{Handover, Kind};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until};

use crate::link::Link;

/// Exists until the session has answered the round.
pub struct Drain {
    pub round: u64,
    pub handover: Handover,
    /// A survey examines a few sessions at a time, so that the probes do not slow the busy ones.
    queue: Option<BoxFuture<'static, Option<OwnedSemaphorePermit>>>,
    permit: Option<OwnedSemaphorePermit>,
    deadline: Instant,
}

impl Drain {
    pub fn new(link: &Link, round: u64, handover: Handover) -> Box<Drain> {
        let queue = || link.surveys.clone().acquire_owned().map(Result::ok).boxed();
        Box::new(Drain {
            round,
            handover,
            queue: (handover.kind == Kind::Survey).then(queue),
            permit: None,
            deadline: Instant::now() + handover.wait,
        })
    }

    /// Whether the session is to stop at its next boundary.
    pub fn has_turn(&self) -> bool {
        self.queue.is_none()
    }

    pub fn is_overdue(&self) -> bool {
        self.has_turn() && Instant::now() >= self.deadline
    }

    /// Waits until the session has its turn or is overdue. Cancel-safe.
    pub async fn changed(drain: Option<&mut Drain>) {
        let Some(drain) = drain else {
            return std::future::pending().await;
        };
        if let Some(queue) = &mut drain.queue {
            drain.permit = queue.await;
            (drain.queue, drain.deadline) = (None, Instant::now() + drain.handover.wait);
        } else {
            // The session is busy, and must not delay the others.
            drain.permit = None;
            Box::pin(sleep_until(drain.deadline)).await;
        }
    }
}
