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
    is_first_look: bool,
    began: Instant,
}

impl<'a> Creations<'a> {
    pub fn of(controller: &'a Controller, tenant: TenantId) -> Self {
        Creations {
            controller,
            tenant,
            waiting: creating(controller, tenant),
            is_first_look: true,
            began: Instant::now(),
        }
    }

    /// Whether any has left the queue since the last look. At the first call, it is enough that there is a queue.
    pub fn are_moving(&mut self) -> bool {
        let before = std::mem::replace(&mut self.waiting, creating(self.controller, self.tenant));
        let is_moving = std::mem::take(&mut self.is_first_look) && self.waiting.len() > 1
            || before.iter().any(|id| self.waiting.binary_search(id).is_err());
        is_moving && self.began.elapsed() < LONGEST_WAIT
    }
}

fn creating(controller: &Controller, tenant: TenantId) -> Vec<TimelineId> {
    let state = controller.raft.state();
    let timelines = state.timelines_of(tenant);
    timelines
        .filter(|(_, it)| it.state == TimelineState::Creating)
        .map(|(id, _)| *id)
        .collect()
}
