//! Which requests and reports about a branch's safekeepers need a log entry. All of them may be repeated.

use std::collections::BTreeSet;

use lakebed_placement::apply::{JOIN_DEADLINE_SECONDS, JOIN_WITHIN_BYTES};
use lakebed_placement::choose::{self, CannotPlace};
use lakebed_placement::{Command, State, Timeline};
use lakebed_proto::v1;
use lakebed_types::{Generation, NodeId, TenantId, TimelineId};
use tonic::Status;

/// A valid request for other safekeepers.
pub struct MembershipChange {
    wanted: Wanted,
    /// The lag at which a learner is promoted.
    within_bytes: u64,
    /// When the change is aborted unless the learners have caught up.
    until_unix_micros: i64,
}

impl MembershipChange {
    /// Checks a request, and applies the defaults.
    pub fn new(request: &v1::ChangeSafekeepersRequest, unix_micros: i64) -> Result<Self, Status> {
        let seconds = match request.deadline_seconds {
            0 => JOIN_DEADLINE_SECONDS,
            seconds => seconds,
        };
        Ok(MembershipChange {
            wanted: wanted(request)?,
            within_bytes: match request.within_bytes {
                0 => JOIN_WITHIN_BYTES,
                within => within,
            },
            until_unix_micros: unix_micros.saturating_add(i64::from(seconds).saturating_mul(1_000_000)),
        })
    }

    /// `None` if the change is complete or in progress.
    pub fn command(
        self,
        state: &State,
        tenant: TenantId,
        (timeline, found): (TimelineId, &Timeline),
        is_up: impl Fn(NodeId) -> bool,
    ) -> Result<Option<Command>, CannotPlace> {
        let set = &found.safekeepers;
        let joining = found.joining.as_ref().map(|joining| &joining.safekeepers);
        let to_follow = set.next.as_ref().or(joining);
        let safekeepers = match self.wanted {
            Wanted::Set(wanted) => wanted,
            Wanted::Without(node) => match to_follow {
                // A repeat, while the first one is under way.
                Some(next) if !next.contains(&node) => next.clone(),
                _ => choose::replacement(state, found, node, is_up)?,
            },
        };
        let done = to_follow.is_none() && set.current == safekeepers;
        if done || to_follow == Some(&safekeepers) {
            return Ok(None);
        }
        let generation = set.generation;
        Ok(Some(if safekeepers.is_subset(&set.current) {
            Command::ChangeSafekeepers {
                tenant,
                timeline,
                generation,
                safekeepers,
            }
        } else {
            Command::LetJoin {
                tenant,
                timeline,
                generation,
                safekeepers,
                within_bytes: self.within_bytes,
                until_unix_micros: self.until_unix_micros,
            }
        }))
    }
}

/// What a request asks for.
enum Wanted {
    Set(BTreeSet<NodeId>),
    Without(NodeId),
}

fn wanted(request: &v1::ChangeSafekeepersRequest) -> Result<Wanted, Status> {
    let set: BTreeSet<NodeId> = request.safekeepers.iter().copied().map(NodeId).collect();
    match (set.is_empty(), request.replace) {
        (false, 0) if set.len() < request.safekeepers.len() => {
            Err(Status::invalid_argument("a safekeeper is named twice"))
        }
        (false, 0) => Ok(Wanted::Set(set)),
        (true, node) if node != 0 => Ok(Wanted::Without(NodeId(node))),
        _ => Err(Status::invalid_argument(
            "specify either the new set of safekeepers or the one to replace",
        )),
    }
}

/// Whether the log has yet to record that this generation took effect. Every compute reports that again.
pub fn awaits_settling(
    state: &State,
    tenant: TenantId,
    timeline: TimelineId,
    generation: Generation,
) -> bool {
    state
        .timeline(tenant, timeline)
        .is_some_and(|found| found.safekeepers.generation == generation && !found.has_settled())
}

/// Whether this attempt's learners are still to be promoted. The reconciler aborts the change if one is draining.
pub fn awaits_learners(state: &State, tenant: TenantId, timeline: TimelineId, attempt: u64) -> bool {
    state.timeline(tenant, timeline).is_some_and(|found| {
        found
            .joining
            .as_ref()
            .is_some_and(|joining| joining.attempt == attempt)
            && !found.learners().iter().any(|node| state.is_draining(*node))
    })
}
