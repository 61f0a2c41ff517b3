//! Which writers an endpoint may fence after it was taken from an agent that may still run its compute.
//!
//! A compute keeps its term for life. So the leader records the highest term that the safekeepers report after the takeover, and
//! the right covers writers up to that term. It never expires, and never extends to a compute that a user starts later.
//!
//! An agent's compute confirms its [`Assignment`] after its election, and exits if that has ended. A compute that serves was therefore
//! elected before the takeover was logged, and the recorded term covers it.

use std::collections::BTreeMap;
use std::fmt;

use lakebed_types::{TenantId, Term, TimelineId};
use serde::{Deserialize, Serialize};

use crate::endpoint::{EndpointChange, EndpointName, Mode};
use crate::index::{Draft, Scope};
use crate::{Name, Outcome, Rejection, State};

/// One period in which an endpoint belongs to an agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    endpoint_id: u64,
    generation: u64,
    /// A recovery from a backup can repeat a generation.
    agent: String,
}

impl Assignment {
    /// From the endpoint's values at the agent's claim.
    pub fn new(endpoint_id: u64, generation: u64, agent: &str) -> Assignment {
        Assignment {
            endpoint_id,
            generation,
            agent: agent.to_owned(),
        }
    }

    /// The inverse of `to_string`.
    pub fn parse(text: &str) -> Option<Assignment> {
        let (id, rest) = text.split_once('/')?;
        let (generation, agent) = rest.split_once('/')?;
        let agent: Name = agent.parse().ok()?;
        Some(Assignment::new(
            id.parse().ok()?,
            generation.parse().ok()?,
            agent.as_str(),
        ))
    }

    /// The present assignment of a timeline's primary.
    pub fn of_primary(state: &State, tenant: TenantId, timeline: TimelineId) -> Option<Assignment> {
        let timeline = state.timeline(tenant, timeline)?;
        let primary = timeline.endpoints.get(timeline.primary()?)?;
        Some(Assignment::new(
            primary.id,
            primary.generation,
            primary.agent.as_ref()?.as_str(),
        ))
    }
}

impl fmt::Display for Assignment {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}/{}", self.endpoint_id, self.generation, self.agent)
    }
}

/// The last takeover of a timeline's primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Takeover {
    tenant: TenantId,
    /// Counts the timeline's takeovers, so that a term that was read for an earlier one is ignored.
    serial: u64,
    /// `None` until a quorum of safekeepers has responded.
    term: Option<Term>,
}

/// The table, with at most one row for each timeline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeovers(BTreeMap<TimelineId, Takeover>);

/// A takeover whose term has yet to be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pending {
    /// The tenant.
    pub tenant: TenantId,
    /// The timeline.
    pub timeline: TimelineId,
    serial: u64,
}

/// A change of the table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TakeoverChange {
    /// Applies [`EndpointChange::Assign`], and records the takeover.
    Begin {
        /// The endpoint.
        name: EndpointName,
        /// The generation that the proposer saw.
        generation: u64,
        /// The new agent.
        agent: Name,
    },
    /// Records the highest term of a quorum.
    Limit(Pending, Term),
}

impl TakeoverChange {
    /// What to propose instead of `change`, if that is a takeover.
    pub fn of(change: &EndpointChange) -> Option<TakeoverChange> {
        match change.clone() {
            EndpointChange::Assign {
                name,
                generation,
                agent,
                take_over: true,
            } => Some(TakeoverChange::Begin {
                name,
                generation,
                agent,
            }),
            _ => None,
        }
    }
}

impl Takeovers {
    /// Whether the timeline's primary may fence a writer of this term.
    pub fn may_fence(&self, timeline: TimelineId, writer: Term) -> bool {
        self.0
            .get(&timeline)
            .is_some_and(|takeover| takeover.term.is_none_or(|term| writer <= term))
    }

    /// The takeovers that need a [`TakeoverChange::Limit`].
    pub fn pending(&self) -> impl Iterator<Item = Pending> {
        let pending = self.0.iter().filter(|(_, takeover)| takeover.term.is_none());
        pending.map(|(&timeline, &Takeover { tenant, serial, .. })| Pending {
            tenant,
            timeline,
            serial,
        })
    }

    pub(crate) fn apply(
        &mut self,
        state: &mut Draft<'_>,
        change: TakeoverChange,
    ) -> Result<Outcome, Rejection> {
        match change {
            TakeoverChange::Begin {
                name,
                generation,
                agent,
            } => {
                let primary = state
                    .find_endpoint(name.as_str())
                    .filter(|found| found.endpoint.mode == Mode::Primary);
                let primary = primary.map(|found| (found.tenant.0, found.timeline.0));
                let outcome = state.change_endpoint(EndpointChange::Assign {
                    name,
                    generation,
                    agent,
                    take_over: true,
                })?;
                if let (Outcome::Applied, Some((tenant, timeline))) = (&outcome, primary) {
                    let serial = self
                        .0
                        .get(&timeline)
                        .map_or(0, |last| last.serial.wrapping_add(1));
                    self.0.insert(
                        timeline,
                        Takeover {
                            tenant,
                            serial,
                            term: None,
                        },
                    );
                }
                Ok(outcome)
            }
            TakeoverChange::Limit(pending, term) => match self.0.get_mut(&pending.timeline) {
                Some(takeover) if takeover.serial == pending.serial && takeover.term.is_none() => {
                    takeover.term = Some(term);
                    Ok(Outcome::Applied)
                }
                _ => Ok(Outcome::Unchanged),
            },
        }
    }

    /// Removes the rows of timelines that `state` does not have.
    pub(crate) fn settle(&mut self, state: &State, scope: &Scope) {
        scope.retain_timelines(&mut self.0, |timeline, takeover| {
            state.timeline(takeover.tenant, *timeline).is_some()
        });
    }

    pub(crate) fn absorb(&mut self, other: Takeovers) {
        self.0.extend(other.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::LogEntry;
    use crate::fixture::*;
    use crate::replicated::{Replicated, TableChange};

    fn log(value: &mut Replicated, change: TakeoverChange) -> Outcome {
        let entry = LogEntry::Tables {
            at_unix_micros: 1000,
            change: TableChange::Takeover(change),
        };
        let outcome = value
            .apply(&LogEntry::decode(&entry.encode().unwrap()).unwrap())
            .unwrap();
        assert_eq!(Replicated::decode(&value.encode().unwrap()).unwrap(), *value);
        outcome
    }

    #[test]
    fn a_takeover_fences_the_writers_that_preceded_it_and_no_others() {
        let mut value = Replicated::from(initialized(active()));
        let name = value.state().endpoints().next().unwrap().name.clone();
        let begin = |generation| TakeoverChange::Begin {
            name: name.clone(),
            generation,
            agent: "b".parse().unwrap(),
        };
        let fences = |value: &Replicated| {
            [5, 6, 7].map(|term| value.tables().takeovers().may_fence(timeline_id(1), Term(term)))
        };
        let pending = |value: &Replicated| value.tables().takeovers().pending().next();

        assert_eq!(log(&mut value, begin(9)), Outcome::Unchanged);
        assert_eq!(fences(&value), [false; 3]);
        log(&mut value, begin(0));
        assert_eq!(fences(&value), [true; 3]);
        let first = pending(&value).unwrap();
        for term in [5, 7] {
            log(&mut value, TakeoverChange::Limit(first, Term(term)));
            assert_eq!((fences(&value), pending(&value)), ([true, false, false], None));
        }

        log(&mut value, begin(1));
        assert_eq!(
            log(&mut value, TakeoverChange::Limit(first, Term(5))),
            Outcome::Unchanged
        );
        let limit = TakeoverChange::Limit(pending(&value).unwrap(), Term(6));
        log(&mut value, limit.clone());
        assert_eq!(fences(&value), [true, true, false]);

        let mut table = value.tables().takeovers().clone();
        let golden = include_str!("../../../../tests/fixtures/controller-takeovers-9.json");
        assert_eq!(
            serde_json::to_string(&(&table, begin(1), limit)).unwrap(),
            golden.trim_end()
        );
        table.settle(&State::default(), &Scope::default());
        assert_eq!(table, Takeovers::default());
    }
}
