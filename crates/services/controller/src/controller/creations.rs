//! A shard creates one timeline at a time, so a burst of requests queues there. Each waits for as long as that queue moves.

use std::time::Duration;

use lakebed_placement::TimelineState;
use lakebed_types::{TenantId, TimelineId};
use tokio::time::Instant;

use super::Controller;

const LONGEST_WAIT: Duration = Duration::from_secs(3600);

/// The timelines of a tenant that were being created at the last look.
pub(crate) struct Creations<'a> {
    controller: &'a Controller,
    tenant: TenantId,
    waiting: Vec<TimelineId>,
    began: Instant,
}

impl<'a> Creations<'a> {
    pub fn of(controller: &'a Controller, tenant: TenantId) -> Self {
        Creations {
            controller,
            tenant,
            waiting: Vec::new(),
            began: Instant::now(),
        }
    }

    /// Whether any has left the queue since the last call. At the first call: whether there is a queue.
    pub fn are_moving(&mut self) -> bool {
        let state = self.controller.raft.state();
        let timelines = state.timelines_of(self.tenant);
        let now = Vec::from_iter(
            timelines
                .filter(|(_, it)| it.state == TimelineState::Creating)
                .map(|(id, _)| *id),
        );
        let before = std::mem::replace(&mut self.waiting, now);
        let is_moving = match before.is_empty() {
            true => self.waiting.len() > 1,
            false => before.iter().any(|id| self.waiting.binary_search(id).is_err()),
        };
        is_moving && self.began.elapsed() < LONGEST_WAIT
    }
}
