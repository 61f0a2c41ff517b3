//! When the retention horizon of each timeline is recomputed.
//!
//! An idle timeline costs nothing: once its horizon has reached its last commit, it is not checked until a compute starts.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_placement::index::Index;
use lakebed_placement::{Retention, State, Tenant, TenantState, TimelineState};
use lakebed_types::{TenantId, TimelineId};

use crate::writers::Writers;

/// Time for the last WAL of a compute to be ingested.
const INGEST_TIME: Duration = Duration::from_secs(60);
/// A horizon follows its window in so many steps: each is an entry in the log.
const STEPS: u64 = 128;
const SHORTEST_STEP: Duration = Duration::from_secs(1);
const LONGEST_STEP: Duration = Duration::from_secs(3600);
/// Of a window in bytes alone.
const STEP_BY_BYTES: Duration = Duration::from_secs(60);

/// How often a horizon is looked at.
fn step(retention: &Retention) -> Duration {
    let by_time = retention
        .seconds
        .map(|seconds| Duration::from_secs(seconds / STEPS));
    let by_bytes = retention.bytes.map(|_| STEP_BY_BYTES);
    let step = by_time.into_iter().chain(by_bytes).min().unwrap_or(LONGEST_STEP);
    step.clamp(SHORTEST_STEP, LONGEST_STEP)
}

struct Check {
    at: Duration,
    /// The horizon had reached the last commit.
    at_end: bool,
}

/// The last check of each horizon.
#[derive(Default)]
pub struct Horizons {
    checks: BTreeMap<TimelineId, Check>,
    /// How many were left when those of purged timelines were last forgotten.
    kept: usize,
}

impl Horizons {
    /// The timelines to check now, and how soon more are due. What can be undeleted keeps all its history.
    pub fn due(&mut self, state: &State, writers: &mut Writers) -> (Vec<(TenantId, TimelineId)>, Duration) {
        self.forget(writers, &Index::of(state));
        let (mut due, mut next) = (Vec::new(), LONGEST_STEP);
        for (&id, tenant) in &state.tenants {
            let (own, pause) = self.due_in(tenant, writers);
            due.extend(own.into_iter().map(|timeline| (id, timeline)));
            next = next.min(pause.unwrap_or(next));
        }
        (due, next)
    }

    /// As [`due`](Self::due), for one tenant. Without a time, none is due until the tenant changes or a compute arrives.
    pub fn due_in(&mut self, tenant: &Tenant, writers: &Writers) -> (Vec<TimelineId>, Option<Duration>) {
        let (mut due, mut next, now) = (Vec::new(), None, writers.now);
        if tenant.purge_unix_micros.is_some()
            || tenant.state != TenantState::Active
            || tenant.retention.keeps_all()
        {
            return (due, next);
        }
        let step = step(&tenant.retention);
        for (&timeline, found) in &tenant.timelines {
            let last = self.checks.get(&timeline);
            let age = last.map_or(step, |last| now.saturating_sub(last.at));
            let is_idle =
                last.is_some_and(|last| last.at_end) && !writers.was_seen(timeline, age + INGEST_TIME);
            if found.state != TimelineState::Active || found.is_restorable() || is_idle {
                continue;
            }
            next = Some(
                next.unwrap_or(step)
                    .min(if age < step { step - age } else { step }),
            );
            if age >= step {
                self.checks.insert(
                    timeline,
                    Check {
                        at: now,
                        at_end: false,
                    },
                );
                due.push(timeline);
            }
        }
        (due, next)
    }

    /// Forgets purged timelines, whenever the known ones have doubled.
    pub fn forget(&mut self, writers: &mut Writers, index: &Index) {
        if self.checks.len() + writers.len() > 2 * self.kept {
            writers.retain(|timeline| index.tenant_of(*timeline).is_some());
            self.checks
                .retain(|timeline, _| index.tenant_of(*timeline).is_some());
            self.kept = self.checks.len() + writers.len();
        }
    }

    /// Notes that a horizon has reached the last commit.
    pub fn reached_end(&mut self, timeline: TimelineId) {
        self.checks
            .entry(timeline)
            .and_modify(|check| check.at_end = true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_horizon_follows_its_window_in_steps() {
        let of = |seconds, bytes| step(&Retention { seconds, bytes }).as_secs();
        assert_eq!(of(Some(3), None), 1);
        assert_eq!(of(Some(86_400), None), 675);
        assert_eq!(of(Some(u64::MAX), None), 3600);
        assert_eq!(of(Some(86_400), Some(1)), 60);
        assert_eq!(of(None, Some(1)), 60);
    }
}
