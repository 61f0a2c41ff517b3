//! The steps of a promotion, demotion, rewind, refresh or disconnection.
//!
//! Each stops the branch's writer, seals the timeline, and wins a term of a new epoch. The head is then final, and one log entry
//! makes the change.

use std::time::Duration;

use lakebed_placement::endpoint::EndpointName;
use lakebed_placement::followers::{Edit, Follower, FollowerChange, Stage};
use lakebed_placement::operation::follow::{Follow, Goal, Promotion};
use lakebed_placement::operation::{Effect, Kind, Operation, Phase};
use lakebed_types::Lsn;
use tonic::Status;

use super::results::obstructed;
use super::steps::{awaits_agent, restore_command};
use super::{Action, Context, Report, Step, advanced, entered, failed, is_transient};
use crate::inheritance::primary_of;

/// A step that fails for a transient reason is repeated for this long.
const RETRY_MICROS: i64 = 60_000_000;
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Begins the notice of a promotion after which the old source may be unable to follow the branch.
const NO_WAY_BACK: &str = "the way back is not prepared";

/// Work outside the controllers. It reports [`Report::Notices`] unless another report is named.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Call {
    /// Starts Postgres on a child at the head, which needs the pageservers to catch up.
    Rehearse,
    /// Deletes that child.
    EndRehearsal,
    /// Waits this long for the feed's proof that the source has stopped: [`Report::End`].
    AwaitEnd(Duration),
    /// Wakes the primary, and waits for its standbys.
    HandOver(EndpointName),
    /// Stops the feed if it responds, and the branch's replicas.
    Stop,
    /// Takes a new epoch, and wins its first term and no other: [`Report::Fenced`].
    Fence,
    /// Finds the end of the last commit before the head: [`Report::End`].
    FindEnd,
    /// Isolates the branch.
    Isolate,
    /// Activates the branch, with the settings that the way back needs.
    Activate,
    /// Checks the way back on the running primary.
    Open(EndpointName),
}

/// Refuses a promotion that cannot succeed.
pub fn check_promotion(row: &Follower, force: bool) -> Result<(), Status> {
    let problem = match (row.stage, &row.broken) {
        (Stage::Copying, _) => "its first copy is incomplete".to_owned(),
        _ if !row.is_reserved() => "it no longer follows its source".to_owned(),
        _ if force => return Ok(()),
        (_, Some(reason)) => format!("it is broken ({reason}); refresh it, or accept a loss with --force"),
        (Stage::Refreshing, _) => "it is being refreshed; wait, or accept a loss with --force".to_owned(),
        _ if row.options.only_copies() => {
            "it only takes copies; accept the loss of all later changes with --force".to_owned()
        }
        _ => return Ok(()),
    };
    Err(Status::failed_precondition(format!(
        "cannot promote branch '{}': {problem}",
        row.branch.name
    )))
}

/// `None` for a phase that is the same as in other operations.
pub(super) fn next(context: Context<'_>, operation: &Operation, own: &Follow) -> Option<Step> {
    step(context, operation, own)
        .unwrap_or_else(|status| Some(Step::store(failed(operation.clone(), &status))))
}

fn step(context: Context<'_>, operation: &Operation, own: &Follow) -> Result<Option<Step>, Status> {
    let row = || {
        context
            .followers
            .get(own.follower)
            .ok_or_else(|| Status::not_found("the follower was deleted meanwhile"))
    };
    let primary =
        primary_of(context.state, operation.branch.tenant, operation.branch.timeline).map(|(name, _)| name);
    let call = match (operation.phase, &own.goal) {
        // A demoted source has stopped already, so a rehearsal would only lengthen the outage.
        (Phase::Rehearsing, Goal::Promote(Promotion { lsn: Some(_), .. })) => None,
        (Phase::Rehearsing, _) => (!own.force).then_some(Call::Rehearse),
        (Phase::Draining, Goal::Promote(promotion)) => {
            check_promotion(row()?, own.force)?;
            Some(Call::AwaitEnd(time_left(context, operation, promotion)?))
        }
        (Phase::Draining, _) => primary.filter(|_| !own.force).map(Call::HandOver),
        (Phase::Stopping, Goal::Demote(_)) => return Ok(None),
        (Phase::Stopping, _) if awaits_agent(context, operation) => return Ok(Some(Step::Wait)),
        (Phase::Stopping, _) => {
            // From this phase on, the table begins no epoch for a feed.
            let epoch = row()?.epoch;
            if own.witness.is_some_and(|witness| witness != epoch) {
                return Err(Status::aborted("the feed was restarted meanwhile; try again"));
            }
            Some(Call::Stop)
        }
        (Phase::Fencing, _) => Some(Call::Fence),
        (Phase::Preparing, Goal::Demote(_)) => Some(Call::FindEnd),
        (Phase::Preparing, _) => Some(Call::Isolate),
        (Phase::Changing, Goal::Demote(new)) => {
            let mut new = new.clone();
            new.demoted_lsn = own.end.or(operation.head).unwrap_or_default();
            return Ok(Some(change(operation, FollowerChange::Demote(new))));
        }
        (Phase::Changing, _) => return Ok(Some(change(operation, edit(operation, own, row()?)?))),
        (Phase::Activating, _) => Some(Call::Activate),
        (Phase::Undoing, Goal::Promote(_)) => Some(Call::EndRehearsal),
        (Phase::Starting | Phase::Opening, _) if !operation.is_changed => None,
        (Phase::Starting, _) => return Ok(primary.map(|name| Step::Act(Action::Start(name, START_TIMEOUT)))),
        (Phase::Opening, Goal::Promote(promotion)) if promotion.way_back && primary.is_none() => {
            let mut next = operation.clone();
            next.notice(&format!("{NO_WAY_BACK}: the branch has no primary endpoint"));
            return Ok(Some(Step::store(advanced(next))));
        }
        (Phase::Opening, _) => primary.map(Call::Open),
        _ => return Ok(None),
    };
    Ok(Some(call.map_or_else(
        || Step::store(advanced(operation.clone())),
        |call| Step::Act(Action::Follow(call)),
    )))
}

fn time_left(context: Context<'_>, operation: &Operation, promotion: &Promotion) -> Result<Duration, Status> {
    let seconds = promotion.timeout_seconds;
    let left = i64::from(seconds) * 1_000_000 - (context.unix_micros - operation.phase_unix_micros).max(0);
    u64::try_from(left).map(Duration::from_micros).map_err(|_| {
        Status::failed_precondition(format!(
            "there was no proof within {seconds} seconds that the source has stopped, so the branch still follows it; --force accepts a loss"
        ))
    })
}

fn edit(operation: &Operation, own: &Follow, row: &Follower) -> Result<FollowerChange, Status> {
    let head = operation
        .head
        .ok_or_else(|| Status::internal("the branch was not fenced"))?;
    Ok(row.edit(match &own.goal {
        Goal::Promote(promotion) => {
            if !own.force {
                check_end(row, promotion, own.end, head)?;
            }
            let end = if row.options.logical {
                own.end.unwrap_or_default()
            } else {
                head
            };
            Edit::Promote { head, end }
        }
        Goal::Rewind(new) => Edit::Rewind(restore_command(operation, new)),
        Goal::Refresh(copy, keep_as) => Edit::Switch(*copy, keep_as.clone()),
        _ => Edit::Delete,
    }))
}

/// Compares the feed's proof with the final head. The LSNs of a logical source are unrelated to the branch's.
fn check_end(row: &Follower, promotion: &Promotion, end: Option<Lsn>, head: Lsn) -> Result<(), Status> {
    let problem = match end.map(|proven| promotion.lsn.unwrap_or(proven)) {
        None => "there is no proof that the source has stopped".to_owned(),
        Some(_) if row.options.logical => return Ok(()),
        Some(end) if head < end => format!("the branch ends at {head}, before the source's end at {end}"),
        Some(end) if head > end && promotion.lsn.is_some() => {
            format!("the source has written up to {head}, so {end} is not the LSN of its last demotion")
        }
        Some(end) if head > end => {
            format!("the source stopped at {end}, but has since written up to {head}")
        }
        Some(_) => return Ok(()),
    };
    Err(Status::failed_precondition(format!(
        "{problem}; the branch still follows it"
    )))
}

fn change(operation: &Operation, change: FollowerChange) -> Step {
    let mut next = operation.clone();
    next.is_changed = true;
    match next.kind.follow_mut().map(|own| &mut own.goal) {
        Some(Goal::Promote(_)) => next.activate_as = Some(next.branch.name.clone()),
        // The record is kept for a week, and its key would not be wrapped again.
        Some(Goal::Demote(row)) => row.source = Default::default(),
        _ => {}
    }
    Step::store_with(advanced(next), Effect::Follower(change))
}

/// `None` for a result that means the same as in other operations.
pub(super) fn after(
    context: Context<'_>,
    operation: &Operation,
    result: &Result<Report, Status>,
) -> Option<Operation> {
    let mut next = operation.clone();
    let Kind::Follow(own) = &mut next.kind else {
        return None;
    };
    let is_promotion = matches!(own.goal, Goal::Promote(_));
    let may_retry = context.unix_micros - operation.phase_unix_micros < RETRY_MICROS;
    match (operation.phase, result) {
        (_, Ok(Report::Fenced(head))) => next.head = Some(*head),
        (_, Ok(Report::End { lsn, epoch, notices })) => {
            (own.end, own.witness) = (Some(*lsn), (is_promotion && !own.force).then_some(*epoch));
            notices.iter().for_each(|notice| next.notice(notice));
        }
        (Phase::Draining, Err(status)) if own.force => {
            next.notice(&format!(
                "it is unknown how many of the source's commits are missing: {}",
                status.message()
            ));
        }
        (Phase::Draining, Err(status)) if is_promotion && is_transient(status.code()) => {
            return Some(obstructed(next, status));
        }
        (Phase::Stopping | Phase::Fencing | Phase::Starting | Phase::Opening, Err(status))
            if may_retry && is_transient(status.code()) =>
        {
            return Some(obstructed(next, status));
        }
        // The head is always a safe answer.
        (Phase::Preparing, Err(_)) if matches!(own.goal, Goal::Demote(_)) => {}
        (Phase::Starting, Err(status)) => {
            let problem = format!(
                "the branch is promoted, but its primary has not started, and there is no way back: {}",
                status.message()
            );
            return Some(failed(next, &Status::aborted(problem)));
        }
        (Phase::Opening, Err(status)) => next.notice(&format!("{NO_WAY_BACK}: {}", status.message())),
        (Phase::Undoing, Ok(_)) => return Some(entered(next, Phase::Ended)),
        (phase, Err(status)) if phase <= Phase::Changing && !may_retry => return Some(failed(next, status)),
        _ => return None,
    }
    Some(advanced(next))
}
