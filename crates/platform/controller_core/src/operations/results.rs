//! What the result of a step makes of a record.

use lakebed_placement::Rejection;
use lakebed_placement::operation::{Kind, Operation, Phase};
use tonic::{Code, Status};

use super::steps::{changed, serving};
use super::{Context, Report, advanced, failed, failure_of, give_up_passwords, import, is_transient};
use crate::inheritance::primary_of;

/// A compute cannot tell a rename from a restore that has made its timeline a backup.
const CRON_NOTICE: &str =
    "a rename deactivates the pg_cron jobs that name another host; check `active` in cron.job";
const MAX_REASON_CHARS: usize = 500;

/// The next revision after an action of the record's phase. If that has the same phase, the action is tried again later.
pub fn after(context: Context<'_>, operation: &Operation, result: Result<Report, Status>) -> Operation {
    if let Kind::Handover(own) = &operation.kind {
        return super::handover::after(context, operation, own, result);
    }
    if let Kind::Adoption(_) = operation.kind {
        return super::adoption::after(context, operation.clone(), result);
    }
    if let Some(next) = super::follow::after(context, operation, &result) {
        return next;
    }
    match result {
        Ok(report) => succeeded(context, operation.clone(), report),
        Err(status) => unsuccessful(context, operation.clone(), &status),
    }
}

/// The next revision after the state machine has refused an effect, or `None` if the step only has to be derived again.
pub fn rejected(
    context: Context<'_>,
    operation: &Operation,
    rejection: &Rejection,
    status: &Status,
) -> Option<Operation> {
    match rejection {
        Rejection::EndpointChanged(_) => None,
        _ => Some(after(context, operation, Err(status.clone()))),
    }
}

fn succeeded(context: Context<'_>, mut next: Operation, report: Report) -> Operation {
    match (report, &mut next.kind) {
        (Report::Notices(notices), _) => notices.iter().for_each(|notice| next.notice(notice)),
        (Report::Primary(primary), _) => next.primary = primary,
        (
            Report::Isolation {
                is_active,
                loads_cron,
            },
            Kind::Rename(update),
        ) => {
            next.activate_as = update.name.clone().filter(|_| is_active);
            if loads_cron {
                next.notice(CRON_NOTICE);
            }
        }
        (
            Report::Upgraded {
                new_bytes,
                stays_stopped,
            },
            Kind::Upgrade(upgrade),
        ) => {
            upgrade.new_bytes = new_bytes;
            upgrade.stays_stopped = stays_stopped
                .as_ref()
                .map(|reason| reason.chars().take(MAX_REASON_CHARS).collect());
            if next.phase == Phase::Upgrading {
                return imported(context, next);
            } else if !upgrade.check {
                upgrade.rehearsed_unix_micros = context.unix_micros;
                upgrade.step(&format!("stopping the endpoints of {}", next.branch.name));
            } else if let Some(reason) = stays_stopped.filter(|_| upgrade.name.is_some()) {
                next.notice(&reason);
            }
        }
        (
            Report::Head {
                lsn,
                is_active,
                keep_as,
            },
            kind,
        ) => {
            next.head = Some(lsn);
            if let Kind::Upgrade(upgrade) = kind {
                upgrade.keep_as.get_or_insert(keep_as);
                upgrade.stays_stopped.take_if(|_| is_active);
            }
        }
        _ => {}
    }
    advanced(next)
}

fn imported(context: Context<'_>, mut next: Operation) -> Operation {
    next.target = import(context, &next).map(|(_, id, _)| id);
    match next.target {
        None => failed(next, &Status::aborted("the upgraded branch was deleted")),
        Some(_) if next.kind.only_reads() => changed(context, &next),
        Some(_) => advanced(next),
    }
}

fn unsuccessful(context: Context<'_>, mut next: Operation, status: &Status) -> Operation {
    let (is_transient, cause) = (is_transient(status.code()), status.message());
    match next.phase {
        // A new leader may have yet to reach the nodes.
        phase if phase <= Phase::Changing && is_transient && next.term != context.term => {
            return obstructed(next, status);
        }
        // A broken branch must be restorable.
        Phase::Preparing if next.keeps_passwords && context.is_attended => {
            give_up_passwords(&mut next, status)
        }
        Phase::Preparing if next.keeps_passwords => {}
        phase if phase <= Phase::Changing => return failed(next, status),
        // It gets them after its undeletion.
        Phase::CopyingPasswords if !context.is_live(&next, serving(&next)) => {
            return obstructed(next, status);
        }
        // Only if the user is told. But an older agent admits clients regardless, and a later copy could undo their changes.
        Phase::CopyingPasswords
            if (context.is_attended && !is_transient) || status.code() == Code::Unimplemented =>
        {
            give_up_passwords(&mut next, status);
        }
        // It is protected, or has children.
        Phase::Discarding => {}
        Phase::Undoing => next.notice(&format!(
            "could not remove all that the operation has made: {cause}"
        )),
        Phase::Starting => {
            let primary = primary_of(context.state, next.branch.tenant, serving(&next));
            let endpoint = primary.map(|(name, _)| name.to_string()).unwrap_or_default();
            if let (Some(upgrade), true) = (next.kind.upgrade(), next.is_changed) {
                let (name, version) = (
                    upgrade.name.as_ref().unwrap_or(&next.branch.name),
                    upgrade.version,
                );
                let problem = format!(
                    "branch {name} has Postgres {version}, but its endpoint {endpoint} has not started: {cause}"
                );
                return failed(next, &Status::aborted(problem));
            }
            next.notice(&match status.code() {
                Code::DeadlineExceeded => format!("endpoint {endpoint} is still starting"),
                _ => format!("endpoint {endpoint} did not start: {cause}"),
            });
        }
        Phase::Analyzing => note_missing_statistics(&mut next, cause),
        _ => return obstructed(next, status),
    }
    advanced(next)
}

/// Keeps the first message of each code, because every revision is replicated and backed up.
pub(super) fn obstructed(mut next: Operation, status: &Status) -> Operation {
    if next
        .obstacle
        .as_ref()
        .is_none_or(|last| last.code != failure_of(status).code)
    {
        next.obstacle = Some(failure_of(status));
    }
    next
}

pub(super) fn note_missing_statistics(operation: &mut Operation, cause: &str) {
    operation.notice(&format!(
        "{cause}; some planner statistics are missing until you run `vacuumdb --all --analyze-only`"
    ));
}
