//! The primaries of agents from their claim until they serve. Any time may pass before and after an election.

use std::collections::BTreeMap;

use lakebed_controller_core::endpoints;
use lakebed_placement::endpoint::{Located, Mode};
use lakebed_placement::takeovers::Assignment;
use lakebed_types::{TenantId, Term, TimelineId};

use crate::Mutant;
use crate::log::Log;
use crate::rules::{Checked, Rule};

/// A granted claim of a primary.
#[derive(Clone, Debug)]
pub struct Permit {
    timeline: (TenantId, TimelineId),
    assignment: Assignment,
    /// The number of events before it.
    granted_at: usize,
}

impl Permit {
    pub fn of(found: Located<'_>, log: &Log) -> Option<Permit> {
        let endpoint = Some(found.endpoint).filter(|endpoint| endpoint.mode == Mode::Primary)?;
        Some(Permit {
            timeline: (found.tenant.0, found.timeline.0),
            assignment: Assignment::new(
                endpoint.id,
                endpoint.generation,
                endpoint.agent.as_ref()?.as_str(),
            ),
            granted_at: log.events.len(),
        })
    }
}

struct Writer {
    permit: Permit,
    term: Term,
    serves: bool,
}

#[derive(Default)]
pub struct Starts {
    /// The last one that was elected on each timeline.
    writers: BTreeMap<TimelineId, Writer>,
    /// The number of events up to each timeline's last takeover.
    taken_over_at: BTreeMap<TimelineId, usize>,
    /// The same for the last loss of the log, which may include takeovers.
    pub lost_at: usize,
}

impl Starts {
    pub fn elected(&mut self, permit: Permit, term: Term) {
        let writer = Writer {
            permit,
            term,
            serves: false,
        };
        self.writers.insert(writer.permit.timeline.1, writer);
    }

    /// The takeover of this endpoint has just been logged.
    pub fn taken_over(&mut self, endpoint: &str, log: &Log) {
        if let Some(next) = log
            .state
            .find_endpoint(endpoint)
            .and_then(|found| Permit::of(found, log))
        {
            self.taken_over_at.insert(next.timeline.1, next.granted_at);
        }
    }

    /// The timeline's writer reaches the leader. Returns false if it exits.
    pub fn confirm(&mut self, timeline: TimelineId, log: &Log) -> bool {
        let writer = self.writers.get_mut(&timeline).expect("an elected writer");
        writer.serves = writer.serves
            || endpoints::confirm(&log.state, writer.permit.timeline, &writer.permit.assignment).is_ok()
            || log.mutant == Some(Mutant::StartIgnoresAssignment);
        writer.serves
    }

    /// A takeover may fence every compute that was claimed before it and serves.
    pub fn check(&self, log: &Log) -> Checked {
        for (timeline, Writer { permit, term, serves }) in &self.writers {
            let is_superseded = self
                .taken_over_at
                .get(timeline)
                .is_some_and(|at| (self.lost_at..*at).contains(&permit.granted_at));
            let tenant = log.state.tenants.get(&permit.timeline.0);
            if *serves
                && is_superseded
                && tenant.is_some_and(|tenant| tenant.timelines.contains_key(timeline))
            {
                let may_fence = log.state.0.tables().takeovers().may_fence(*timeline, *term);
                Rule::TakeoverFencesPredecessors.require(may_fence, &(permit, term))?;
            }
        }
        Ok(())
    }
}
