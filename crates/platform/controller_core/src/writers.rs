//! Which timelines computes use, judged from their requests: a compute resolves its branch before its election and every
//! second afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_types::TimelineId;

/// A timeline without a request for this long has no compute that can reach the controllers.
pub const QUIET: Duration = Duration::from_millis(2500);

/// The last request for each timeline.
#[derive(Default)]
pub struct Writers {
    pub(crate) now: Duration,
    seen: BTreeMap<TimelineId, Duration>,
    arrivals: u64,
    arrived: BTreeSet<TimelineId>,
}

impl Writers {
    /// Notes a compute's request.
    pub fn saw(&mut self, timeline: TimelineId) {
        if !self.was_seen(timeline, QUIET) {
            self.arrivals += 1;
            self.arrived.insert(timeline);
        }
        self.seen.insert(timeline, self.now);
    }

    /// Whether there was a request this recently.
    pub fn was_seen(&self, timeline: TimelineId, within: Duration) -> bool {
        self.seen
            .get(&timeline)
            .is_some_and(|at| self.now.saturating_sub(*at) < within)
    }

    /// Whether this leader has listened for [`QUIET`] without a request.
    pub fn is_quiet(&self, timeline: TimelineId) -> bool {
        self.now >= QUIET && !self.was_seen(timeline, QUIET)
    }

    /// Changes whenever a quiet timeline gets a request.
    pub fn arrivals(&self) -> u64 {
        self.arrivals
    }

    /// The quiet timelines that got a request since the last call.
    pub fn take_arrivals(&mut self) -> BTreeSet<TimelineId> {
        std::mem::take(&mut self.arrived)
    }

    pub(crate) fn len(&self) -> usize {
        self.seen.len()
    }

    pub(crate) fn retain(&mut self, exists: impl Fn(&TimelineId) -> bool) {
        self.seen.retain(|timeline, _| exists(timeline));
    }
}
