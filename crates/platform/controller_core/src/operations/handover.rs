//! The steps of a handover and of its rollback.
//!
//! ```text
//! Replacing ─► Moving ─► Resuming ─► Recalling ─► Returning ─► Retrying ─► Reverting ─► Restarting
//! ```
//!
//! The first start that succeeds ends it. An endpoint that stays on its agent skips the phases of the move and the return.

use lakebed_placement::Name;
use lakebed_placement::endpoint::{Endpoint, EndpointChange, EndpointName, Options};
use lakebed_placement::operation::handover::{Handover, Previous};
use lakebed_placement::operation::{Effect, Failure, Kind, Operation, Phase};
use lakebed_proto::resources::is_minimum;
use lakebed_proto::v1;
use tonic::{Code, Status};

use super::compat::is_reserved;
use super::results::obstructed;
use super::steps::RESUME_MICROS;
use super::{Action, Context, Report, Step, entered, failed, is_transient};

/// What a handover asks of the endpoint's agent.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Call {
    /// Parks the sessions and stops the compute, and starts the next one unless it is to move: [`Report::Replaced`].
    Replace {
        /// For the agent.
        request: v1::HandOverRequest,
        /// The agent answers a repetition with the options that it reported first.
        request_id: String,
        /// The endpoint goes back to the agent that it has just left, even if that is draining.
        is_return: bool,
    },
    /// Starts the endpoint. `Aborted` means that the compute has failed.
    Start(EndpointName),
}

/// An agent's reply to [`Call::Replace`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replaced {
    generation: u64,
    previous: Option<Previous>,
    ended: Vec<String>,
    failure: Option<String>,
}

impl Replaced {
    /// `generation` is the endpoint's when the request was sent.
    pub fn new(generation: u64, reply: v1::ComputeReplacement) -> Replaced {
        let previous = reply.previous.map(|options| {
            let mut previous = Previous::default();
            previous.settings.extend(
                options
                    .settings
                    .into_iter()
                    .filter(|(name, _)| is_revertible(name)),
            );
            previous.memory_bytes = options.memory_bytes;
            previous
        });
        Replaced {
            generation,
            previous,
            ended: reply.ended,
            failure: reply.failure,
        }
    }
}

pub(super) fn next(context: Context<'_>, operation: &Operation, own: &Handover) -> Step {
    let is_cancelled = operation.failure.as_ref().map(|failure| failure.code) == Some(Code::Cancelled as i32);
    let enter = |phase| revised(operation, own.clone(), phase);
    let endpoint = match (operation.phase, find(context, operation, own)) {
        (Phase::Ended, _) => return Step::Wait,
        // The agent finishes an attempt that it has begun, and the branch must not expire in that gap.
        (Phase::Undoing, Ok(endpoint)) if is_cancelled => endpoint,
        (Phase::Undoing, _) => return Step::store(enter(Phase::Ended)),
        (_, Err(status)) => return Step::store(give_up(operation, own, &status)),
        (_, Ok(endpoint)) => endpoint,
    };
    let (to, then) = match operation.phase {
        Phase::Replacing | Phase::Moving => (own.destination(), Phase::Resuming),
        Phase::Recalling | Phase::Returning => (own.from.as_ref(), Phase::Retrying),
        Phase::Reverting => return revert(operation, own.clone(), endpoint.options()),
        _ => return Step::Act(Action::Handover(Call::Start(own.endpoint.clone()))),
    };
    // An agent keeps the compute stopped only briefly, so a new leader has it confirm the stop.
    let is_stopped =
        matches!(operation.phase, Phase::Moving | Phase::Returning) && own.stopped_term == context.term;
    match to {
        Some(_) if to == endpoint.agent.as_ref() => Step::store(enter(then)),
        Some(agent) if is_stopped => {
            let assign = EndpointChange::Assign {
                name: own.endpoint.clone(),
                generation: own.stopped_generation,
                agent: agent.clone(),
                take_over: false,
            };
            let mut next = enter(if own.previous.is_some() {
                then
            } else {
                Phase::Ended
            });
            if !next.is_running() && endpoint.generation != own.stopped_generation {
                let problem = format!("endpoint {} was reassigned meanwhile; try again", own.endpoint);
                return Step::store(fail(operation, own, Code::Aborted, problem));
            }
            next.is_changed = true;
            Step::store_with(next, Effect::of(assign))
        }
        _ if endpoint
            .agent
            .iter()
            .chain(to)
            .any(|agent| context.agents.peers.is_awaited(agent)) =>
        {
            Step::Wait
        }
        _ => Step::Act(Action::Handover(replace(context, operation, own, to))),
    }
}

pub(super) fn after(
    context: Context<'_>,
    operation: &Operation,
    own: &Handover,
    result: Result<Report, Status>,
) -> Operation {
    let endpoint = match find(context, operation, own) {
        Ok(endpoint) => endpoint,
        Err(status) => return give_up(operation, own, &status),
    };
    let status = match result {
        Ok(Report::Replaced(reply)) => return replaced(context, operation, own.clone(), endpoint, reply),
        Ok(_) => return started(operation, own, endpoint),
        Err(status) => status,
    };
    match operation.phase {
        // The agents may have yet to find the new leader.
        _ if is_transient(status.code())
            && operation.term != context.term
            && is_recent(context, operation) =>
        {
            obstructed(operation.clone(), &status)
        }
        Phase::Resuming if status.code() == Code::Aborted && own.previous.is_some() => {
            roll_back(operation, own.clone(), endpoint, status.message())
        }
        // The previous options may work on either agent.
        Phase::Recalling | Phase::Returning | Phase::Retrying => {
            revised(operation, own.clone(), Phase::Reverting)
        }
        _ => give_up(operation, own, &status),
    }
}

fn find<'a>(context: Context<'a>, operation: &Operation, own: &Handover) -> Result<&'a Endpoint, Status> {
    let id = operation.branch.timeline;
    let timeline = context
        .timeline(operation, id)
        .filter(|_| context.is_live(operation, id));
    let found = timeline.and_then(|timeline| timeline.endpoints.get(&own.endpoint));
    let found = found.filter(|endpoint| endpoint.id == own.endpoint_id);
    found.ok_or_else(|| Status::not_found("the endpoint was deleted meanwhile"))
}

fn is_recent(context: Context<'_>, operation: &Operation) -> bool {
    context.unix_micros.saturating_sub(operation.phase_unix_micros) <= RESUME_MICROS
}

fn revised(operation: &Operation, mut own: Handover, phase: Phase) -> Operation {
    let mut next = entered(operation.clone(), phase);
    next.is_changed |= own.previous.is_some();
    own.previous.take_if(|_| phase > Phase::Reverting);
    next.kind = Kind::Handover(own);
    next
}

fn replace(context: Context<'_>, operation: &Operation, own: &Handover, to: Option<&Name>) -> Call {
    let is_return = operation.phase >= Phase::Recalling;
    let mut request = v1::HandOverRequest {
        endpoint: own.endpoint.to_string(),
        to_agent: to.map(Name::to_string).unwrap_or_default(),
        ..Default::default()
    };
    if !is_return {
        // After a long outage, the sessions are no longer those that the user agreed to end.
        request.force = own.force && is_recent(context, operation);
        (request.wait_ms, request.timeout_ms) = (own.wait_ms, own.timeout_ms);
    }
    Call::Replace {
        request,
        request_id: operation.id.to_string(),
        is_return,
    }
}

fn replaced(
    context: Context<'_>,
    operation: &Operation,
    mut own: Handover,
    endpoint: &Endpoint,
    reply: Replaced,
) -> Operation {
    (own.stopped_term, own.stopped_generation) = (context.term, reply.generation);
    own.previous = own.previous.or(reply.previous);
    reply.ended.iter().for_each(|session| own.note_ended(session));
    let phase = match reply.failure {
        _ if operation.phase >= Phase::Recalling => Phase::Returning,
        _ if own.destination().is_some() => Phase::Moving,
        // A suspended endpoint stays suspended.
        _ if own.previous.is_none() => Phase::Ended,
        Some(cause) => return roll_back(operation, own, endpoint, &cause),
        None => Phase::Resuming,
    };
    revised(operation, own, phase)
}

fn started(operation: &Operation, own: &Handover, endpoint: &Endpoint) -> Operation {
    let (name, agent) = (&own.endpoint, endpoint.agent.as_ref().map_or("", Name::as_str));
    let problem = match (&own.cause, &own.to) {
        (Some(cause), _) if own.reverted.is_empty() => {
            rolled_back(own, cause, &format!("it runs again on agent {agent}"))
        }
        (Some(cause), _) => {
            let options = own.reverted.join(", ");
            rolled_back(
                own,
                cause,
                &format!("it runs again on agent {agent} with the previous {options}"),
            )
        }
        // The controllers try other agents if a host fails a start.
        (None, Some(to)) if own.to != endpoint.agent => {
            format!(
                "agent {to} did not start endpoint {name}, and it runs again on agent {agent}; see the log of {to}"
            )
        }
        (None, _) => return revised(operation, own.clone(), Phase::Ended),
    };
    fail(operation, own, Code::Aborted, problem)
}

/// A move first returns with the user's changes, because the other host may be at fault.
fn roll_back(operation: &Operation, mut own: Handover, endpoint: &Endpoint, cause: &str) -> Operation {
    own.cause = Some(Failure::new(Code::Aborted as i32, cause));
    let has_moved = own.from.is_some() && endpoint.agent != own.from;
    revised(
        operation,
        own,
        if has_moved {
            Phase::Recalling
        } else {
            Phase::Reverting
        },
    )
}

fn is_revertible(setting: &str) -> bool {
    !is_reserved(setting) && !is_minimum(setting)
}

/// Undoes the changes that apply at a start.
fn revert(operation: &Operation, mut own: Handover, before: Options) -> Step {
    let mut options = before.clone();
    if let Some(previous) = own.previous.take() {
        options.settings.retain(|name, _| !is_revertible(name));
        options.settings.extend(previous.settings);
        let names = before.settings.keys().chain(options.settings.keys());
        own.reverted = names
            .filter(|name| before.settings.get(*name) != options.settings.get(*name))
            .cloned()
            .collect();
        own.reverted.sort();
        own.reverted.dedup();
        // Limits also change while a compute runs, and only too little memory can have failed the start.
        if before.memory_bytes != 0 && !(1..=before.memory_bytes).contains(&previous.memory_bytes) {
            options.memory_bytes = previous.memory_bytes;
            own.reverted.push("memory limit".to_owned());
        }
    }
    let (name, next) = (own.endpoint.clone(), revised(operation, own, Phase::Restarting));
    if options == before {
        return Step::store(next);
    }
    let (before, options) = (Box::new(before), Box::new(options));
    Step::store_with(
        next,
        Effect::of(EndpointChange::Configure {
            name,
            before,
            options,
        }),
    )
}

fn rolled_back(own: &Handover, cause: &Failure, outcome: &str) -> String {
    let (name, cause) = (&own.endpoint, &cause.message);
    format!("the new compute of endpoint {name} failed to start, and {outcome}: {cause}")
}

fn give_up(operation: &Operation, own: &Handover, status: &Status) -> Operation {
    let Some(cause) = &own.cause else {
        return fail(operation, own, status.code(), status.message().to_owned());
    };
    let outcome = match status.code() {
        Code::Aborted => "it fails with the previous options too".to_owned(),
        _ => format!("the rollback failed too ({})", status.message()),
    };
    fail(operation, own, Code::Aborted, rolled_back(own, cause, &outcome))
}

fn fail(operation: &Operation, own: &Handover, code: Code, mut problem: String) -> Operation {
    if !own.ended.is_empty() {
        problem = format!("{problem}; the handover ended {}", own.ended.join(", "));
    }
    failed(
        revised(operation, own.clone(), Phase::Ended),
        &Status::new(code, problem),
    )
}

#[cfg(test)]
mod tests;
