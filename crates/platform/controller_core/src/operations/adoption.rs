//! The steps of a platform's adoption. `Moving` gives the agent its order, and `Resuming` waits for the rebuild.
//!
//! An agent that restarts forgets the order, and gets it again.

use lakebed_placement::operation::{Adoption, Kind, Operation, Phase};
use lakebed_proto::v1::EndpointState;
use tonic::Status;

use super::results::obstructed;
use super::steps::RESUME_MICROS;
use super::{Action, Context, Report, Step, entered, failed, is_transient};

/// The rebuild may be what ends its agent.
pub const MAX_ORDERS: u32 = 3;
/// Enough for a reboot.
const BLOCKED_MICROS: i64 = 300_000_000;

pub(super) fn next(context: Context<'_>, operation: &Operation, own: &Adoption) -> Step {
    let (timeline, now) = (operation.branch.timeline, context.unix_micros);
    let primary = crate::inheritance::primary_of(context.state, operation.branch.tenant, timeline);
    let found = primary
        .filter(|(name, _)| name.as_str() == own.endpoint)
        .map(|it| it.1);
    let other = found
        .as_ref()
        .and_then(|it| it.agent.as_ref())
        .filter(|it| **it != own.agent);
    let problem = match operation.phase {
        _ if found.is_none() || !context.is_live(operation, timeline) => "was deleted or restored meanwhile",
        Phase::Moving if now - operation.phase_unix_micros > RESUME_MICROS => "could not be moved in time",
        Phase::Resuming if context.agents.status(other, &own.endpoint).state() == EndpointState::Running => {
            "runs on another agent"
        }
        _ if operation.obstacle.is_some() && now - own.blocked_unix_micros > BLOCKED_MICROS => {
            "has lost its agent"
        }
        _ => return Step::Act(Action::Adopt(own.clone())),
    };
    let message = format!(
        "endpoint {} {problem}; run `lakebed platform adopt` again if it needs that",
        own.endpoint
    );
    Step::store(failed(operation.clone(), &Status::aborted(message)))
}

pub(super) fn after(context: Context<'_>, mut next: Operation, result: Result<Report, Status>) -> Operation {
    if let Kind::Adoption(own) = &mut next.kind {
        own.orders += u32::from(matches!(result, Ok(Report::Ordered)));
        if result.is_err() && next.obstacle.is_none() {
            own.blocked_unix_micros = context.unix_micros;
        }
    }
    match result {
        Ok(Report::Done) => entered(next, Phase::Ended),
        Ok(_) => entered(next, Phase::Resuming),
        Err(status) if is_transient(status.code()) => obstructed(next, &status),
        Err(status) => failed(next, &status),
    }
}

/// The last revision of an adoption that makes way for another, as one whose agent is lost does.
pub fn replaced(context: Context<'_>, operation: &Operation) -> Option<Operation> {
    let (agents, agent) = (context.agents, &operation.kind.adoption()?.agent);
    let is_lost = agents.address(agent).is_none() && !agents.peers.is_awaited(agent);
    is_lost.then(|| {
        failed(
            operation.clone(),
            &Status::aborted("another adoption has replaced it"),
        )
    })
}
