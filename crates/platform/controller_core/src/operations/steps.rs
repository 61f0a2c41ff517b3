//! The next step of an operation.
//!
//! A switch loses no commit, however long any process pauses:
//!
//! 1. Its record *seals* the old timeline: no leader resolves that for writers. A compute resolves its branch again after it has
//!    won its term, so none that wins one from now on starts Postgres.
//! 2. The leader wins a term itself, which fences every earlier compute. The timeline's head is now final.
//! 3. One log entry checks that the new timeline has that head, moves the name, and ends the seal.

use std::time::Duration;

use lakebed_placement::endpoint::{Mode, Options};
use lakebed_placement::entry::UpgradeStep;
use lakebed_placement::operation::follow::Goal;
use lakebed_placement::operation::{Effect, Kind, Operation, Phase, Primary, Replacement, Upgrade};
use lakebed_placement::records::RecordChange;
use lakebed_placement::{Change, Command, Rejection, RequestTag, TimelineState};
use lakebed_types::TimelineId;
use tonic::Status;

use super::results::note_missing_statistics;
use super::{Action, Context, Step, advanced, compat, entered, failed, import, import_name};
use crate::inheritance::{self, edit_primary, options_of, primary_of};

/// A new leader undoes an operation that has not moved towards its change for this long: its user no longer expects it.
pub(super) const RESUME_MICROS: i64 = 120_000_000;
const DEFAULT_UPGRADE_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long a restore waits for Postgres. The start continues afterwards.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// What a driver does for a running operation.
pub fn next(context: Context<'_>, operation: &Operation) -> Step {
    if let Kind::Handover(own) = &operation.kind {
        return super::handover::next(context, operation, own);
    }
    if let Kind::Adoption(own) = &operation.kind {
        return super::adoption::next(context, operation, own);
    }
    if let Some(step) = interruption(context, operation).or_else(|| compat::mirror(context, operation)) {
        return step;
    }
    if let Some(step) = operation
        .kind
        .follow()
        .and_then(|own| super::follow::next(context, operation, own))
    {
        return step;
    }
    let (tenant, previous) = (operation.branch.tenant, operation.branch.timeline);
    let target = operation.target.unwrap_or(previous);
    let primary = |timeline| primary_of(context.state, tenant, timeline);
    let action = match (operation.phase, &operation.kind) {
        (Phase::Rehearsing | Phase::Upgrading, Kind::Upgrade(upgrade)) => {
            Some(pg_upgrade(operation, upgrade))
        }
        (Phase::Pausing | Phase::Stopping | Phase::Preparing, _) if awaits_agent(context, operation) => {
            return Step::Wait;
        }
        (Phase::Pausing, _) => Some(Action::Pause),
        (Phase::Stopping, _) => Some(Action::Stop),
        // A compute may have started between the first check and the seal.
        (Phase::Fencing, Kind::Restore(_) | Kind::Reset(_)) => Some(Action::Stop),
        (Phase::Fencing, _) => Some(Action::Fence),
        (Phase::Preparing, Kind::Rename(update)) => update.name.clone().map(Action::KeepIsolation),
        (Phase::Preparing, Kind::Upgrade(_) | Kind::Switch { .. }) => Some(Action::PrepareSwitch(target)),
        // At generation 0, no agent has ever run it.
        (Phase::Preparing, _) => match primary(previous).filter(|(_, found)| found.generation > 0) {
            Some((name, _)) if operation.keeps_passwords => Some(Action::Place(name)),
            _ => {
                let mut next = operation.clone();
                next.keeps_passwords = false;
                return Step::store(advanced(next));
            }
        },
        (Phase::Changing, _) => return change(context, operation),
        (Phase::Inheriting, _) => return inherit(context, operation, target),
        (Phase::Creating, _) => Some(Action::AwaitTimeline(target)),
        (Phase::Activating, _) => operation
            .activate_as
            .clone()
            .map(|name| Action::Activate(target, name)),
        (Phase::CopyingPasswords, _) => primary(target).map(|(name, _)| Action::CopyPasswords(name)),
        (Phase::Discarding, _) => return discard(context, operation),
        (Phase::Undoing, _) => return undo(context, operation),
        (Phase::Starting, _) => return start(context, operation),
        (Phase::Analyzing, Kind::Upgrade(upgrade)) => {
            primary(target).map(|(name, _)| Action::Analyze(name, timeout(upgrade)))
        }
        (Phase::Ended, _) => return Step::Wait,
        (phase, kind) => {
            let problem = Status::internal(format!("a {} has no phase {phase}", kind.name()));
            return Step::store(failed(operation.clone(), &problem));
        }
    };
    action.map_or_else(|| Step::store(advanced(operation.clone())), Step::Act)
}

/// The step of an operation whose branch or leader is no longer the one that it began with.
pub fn interruption(context: Context<'_>, operation: &Operation) -> Option<Step> {
    let (branch, kind) = (&operation.branch, operation.kind.name());
    let fail = |status: Status| Some(Step::store(failed(operation.clone(), &status)));
    let deleted = || Status::not_found(format!("branch '{}' was deleted meanwhile", branch.name));
    if let (true, Some(target)) = (operation.is_changed, operation.target) {
        let later = context
            .view
            .all()
            .find(|later| later.is_changed && later.supersedes == Some(operation.id));
        return match (later, context.timeline(operation, target)) {
            (Some(later), _) => fail(Status::aborted(format!(
                "{} {} has replaced the branch again",
                later.kind.name(),
                later.id
            ))),
            _ if context.is_live(operation, target) => None,
            // If it is undeleted, it still needs its settings and passwords. The result of a switch has both.
            (_, Some(_)) if operation.phase <= Phase::CopyingPasswords && operation.head.is_none() => {
                let next = super::results::obstructed(operation.clone(), &deleted());
                Some(if next == *operation {
                    Step::Wait
                } else {
                    Step::store(next)
                })
            }
            _ => fail(deleted()),
        };
    }
    if operation.phase > Phase::Changing {
        return None;
    }
    if compat::has_changed(context, operation) {
        return Some(Step::store(changed(context, operation)));
    }
    if !context.is_live(operation, branch.timeline) {
        return fail(deleted());
    }
    if !operation.kind.only_reads()
        && context.tenant(operation)?.branches.get(&branch.name) != Some(&branch.timeline)
    {
        return fail(Status::failed_precondition(
            Rejection::OtherTimeline(branch.name.clone()).to_string(),
        ));
    }
    // An obstacle that has appeared during the rehearsal must not cost an outage.
    if let (Phase::Pausing, Some(upgrade), Some(tenant)) = (
        operation.phase,
        operation.kind.upgrade(),
        context.tenant(operation),
    ) && let Err(status) = super::check_upgrade(tenant, upgrade)
    {
        return fail(status);
    }
    // A second `pg_upgrade` would double the outage.
    let is_lost = (operation.kind.upgrade().is_some() && operation.phase <= Phase::Upgrading)
        || context.unix_micros.saturating_sub(operation.phase_unix_micros) > RESUME_MICROS;
    // A promotion waits for a person, and has its own timeout.
    let is_waiting = operation.phase == Phase::Draining
        && operation
            .kind
            .follow()
            .is_some_and(|own| matches!(own.goal, Goal::Promote(_)) && !own.force);
    if operation.term == context.term || !is_lost || is_waiting {
        return None;
    }
    let cause = operation
        .obstacle
        .as_ref()
        .map(|last| format!(" ({})", last.message))
        .unwrap_or_default();
    fail(Status::aborted(format!(
        "the controllers' leader has changed, and the {kind} was undone{cause}; try again"
    )))
}

/// Whether this leader has yet to hear from an agent that may run the branch.
pub(super) fn awaits_agent(context: Context<'_>, operation: &Operation) -> bool {
    let timelines = [operation.branch.timeline].into_iter().chain(operation.target);
    let endpoints = timelines
        .filter_map(|id| context.timeline(operation, id))
        .flat_map(|found| found.endpoints.values());
    endpoints
        .filter_map(|endpoint| endpoint.agent.as_ref())
        .any(|agent| context.agents.peers.is_awaited(agent))
}

fn timeout(upgrade: &Upgrade) -> Duration {
    match upgrade.timeout_seconds {
        0 => DEFAULT_UPGRADE_TIMEOUT,
        seconds => Duration::from_secs(seconds.into()),
    }
}

fn pg_upgrade(operation: &Operation, upgrade: &Upgrade) -> Action {
    let mut timeout = timeout(upgrade);
    if operation.seals(operation.branch.timeline) && upgrade.timeout_seconds == 0 {
        // The branch is stopped, so a run that is far slower than its rehearsal is given up.
        let rehearsal = upgrade
            .rehearsed_unix_micros
            .abs_diff(operation.began_unix_micros)
            / 1_000_000;
        timeout = timeout.min(Duration::from_secs(300 + 5 * rehearsal));
    }
    let import_as = import_name(operation).filter(|_| operation.phase == Phase::Upgrading);
    Action::Upgrade { import_as, timeout }
}

fn change(context: Context<'_>, operation: &Operation) -> Step {
    let branch = &operation.branch;
    let effect = match (&operation.kind, operation.target.zip(operation.head)) {
        (Kind::Restore(new) | Kind::Reset(new), _) => replace(context, operation, new),
        (Kind::Rename(update), _) => Effect::Records(Box::new(RecordChange::UpdateBranch(
            branch.clone(),
            update.clone(),
        ))),
        (
            Kind::Switch { keep_as, .. }
            | Kind::Upgrade(Upgrade {
                keep_as: Some(keep_as),
                ..
            }),
            Some((target, head)),
        ) => {
            let step = UpgradeStep::Switch {
                name: branch.name.clone(),
                of: branch.timeline,
                head,
                keep_as: keep_as.clone(),
            };
            Effect::Upgrade(branch.tenant, target, step)
        }
        _ => {
            return Step::store(failed(
                operation.clone(),
                &Status::internal("the change was not prepared"),
            ));
        }
    };
    Step::store_with(changed(context, operation), effect)
}

pub(super) fn restore_command(operation: &Operation, new: &Replacement) -> Command {
    Command::RestoreBranch {
        tenant: operation.branch.tenant,
        name: operation.branch.name.clone(),
        of: operation.branch.timeline,
        keep_as: new.keep_as.clone(),
        timeline: new.timeline,
        parent: new.parent,
        lsn: new.lsn,
        last_record: new.last_record,
        safekeepers: Some(new.safekeepers.clone()),
    }
}

fn replace(context: Context<'_>, operation: &Operation, new: &Replacement) -> Effect {
    let restore = Box::new(restore_command(operation, new));
    match (&operation.kind, operation.request.clone()) {
        (Kind::Reset(_), _) => Effect::of(Change::ResetBranch {
            restore,
            discard: new.discard && !operation.keeps_passwords,
            purge_unix_micros: context
                .leftovers
                .of_reset(operation.id)
                .or(context.purge_unix_micros),
        }),
        // The timeline remembers the request for longer than the table does.
        (_, Some(tag)) if context.state.cluster.is_some() => Effect::of(Change::Tagged {
            tag: RequestTag {
                replaced: Some(operation.branch.timeline),
                ..tag
            },
            command: restore,
        }),
        _ => Effect::Command(restore),
    }
}

/// The record that goes with the change.
pub(super) fn changed(context: Context<'_>, operation: &Operation) -> Operation {
    let (branch, mut next) = (&operation.branch, operation.clone());
    let major = |timeline| {
        Some(
            context
                .state
                .cluster_of(branch.tenant, timeline)?
                .postgres_major
                .major(),
        )
    };
    match &mut next.kind {
        Kind::Restore(new) | Kind::Reset(new) => {
            // Otherwise the change itself discards it.
            new.discard &= operation.keeps_passwords;
            if let Some((old, new)) = major(branch.timeline)
                .zip(major(new.parent))
                .filter(|(old, new)| old != new)
            {
                next.notice(&format!(
                    "branch '{}' now runs Postgres {new} instead of {old}",
                    branch.name
                ));
            }
        }
        Kind::Upgrade(upgrade) => {
            if upgrade.name.is_none() {
                upgrade.downtime_ms = context.unix_micros.abs_diff(upgrade.rehearsed_unix_micros) / 1000;
            }
            let name = upgrade.name.as_ref().unwrap_or(&branch.name);
            match upgrade.stays_stopped.clone() {
                Some(reason) => next.notice(&reason),
                None => upgrade.step(&format!(
                    "{name} has Postgres {}; collecting missing planner statistics",
                    upgrade.version
                )),
            }
        }
        _ => {}
    }
    next.is_changed = true;
    advanced(next)
}

/// The previous state gets the options of the endpoint that has left it, and that endpoint then the settings of its new source.
fn inherit(context: Context<'_>, operation: &Operation, target: TimelineId) -> Step {
    let (state, tenant) = (context.state, operation.branch.tenant);
    let keep = |options: &mut Options| {
        *options = inheritance::behaviour(options.clone(), options_of(state, tenant, target))
    };
    if let Some(change) = edit_primary(state, tenant, operation.branch.timeline, keep) {
        return Step::Propose(Box::new(Effect::of(change)));
    }
    let mut next = advanced(operation.clone());
    let Some(new) = operation.kind.replacement() else {
        return Step::store(next);
    };
    let source = context.timeline(operation, new.settings_from);
    if matches!(operation.kind, Kind::Reset(_)) && source.is_none_or(|it| it.is_retained()) {
        next.notice("the source was purged, so its endpoint's settings were not inherited");
    }
    let change = edit_primary(state, tenant, target, |options| {
        *options = inheritance::settings(options.clone(), source_options(context, operation, new));
        compat::record(context, &next, options);
    });
    match change {
        Some(change) => Step::store_with(next, Effect::of(change)),
        None => Step::store(next),
    }
}

/// The options of a reset's source. A concurrent operation may have moved its endpoint, and left a default one behind.
fn source_options(context: Context<'_>, operation: &Operation, new: &Replacement) -> Options {
    let (state, tenant) = (context.state, operation.branch.tenant);
    let own = inheritance::last_options_of(state, tenant, new.settings_from);
    let Some(successor) = state
        .backup_of(new.settings_from)
        .filter(|_| own.settings.is_empty())
    else {
        return own;
    };
    let has_moved = |other: &Operation| match other.kind.replacement() {
        _ if !other.is_changed || other.branch.timeline != new.settings_from => false,
        Some(_) => other.phase == Phase::Inheriting,
        None if other.phase == Phase::Inheriting => true,
        None => other.head.is_some() && other.phase_unix_micros >= operation.began_unix_micros,
    };
    // The recorded source follows a move that came after the change, even if that operation ended with its leader.
    let is_concurrent =
        context.view.all().any(has_moved) || state.reset_source(tenant, new.timeline) == Ok(successor);
    let moved = context.timeline(operation, successor).filter(|_| is_concurrent);
    moved
        .and_then(|found| Some(found.endpoints[found.primary()?].options()))
        .unwrap_or(own)
}

/// Deletes the previous state, unless it has an endpoint at a fixed LSN or the deletion is refused.
fn discard(context: Context<'_>, operation: &Operation) -> Step {
    let (tenant, timeline, next) = (
        operation.branch.tenant,
        operation.branch.timeline,
        advanced(operation.clone()),
    );
    // While the operation was stuck, its user may have returned to the previous state.
    let name = context
        .tenant(operation)
        .and_then(|tenant| tenant.name_of(timeline));
    let is_reclaimed = name
        .zip(operation.kind.replacement())
        .is_some_and(|(name, new)| *name != new.keep_as)
        || context.view.running().any(|other| {
            other.id != operation.id && other.branch.timeline == timeline && other.kind.is_exclusive()
        });
    let unread = context
        .timeline(operation, timeline)
        .filter(|_| !is_reclaimed)
        .filter(|found| found.endpoints.values().all(|own| own.mode == Mode::Primary));
    let delete = |purge_unix_micros| {
        Effect::of(Change::SoftDeleteBranch {
            tenant,
            timeline,
            purge_unix_micros,
        })
    };
    match (unread.map(|found| &found.deleted), context.purge_unix_micros) {
        (Some(None), Some(until)) => Step::store_with(next, delete(until)),
        (Some(None), None) => Step::Propose(Box::new(delete(context.unix_micros))),
        (Some(Some(deleted)), None) if deleted.purge_unix_micros <= context.unix_micros => {
            let purge = Change::Purge {
                tenant,
                timeline: Some(timeline),
                purge_unix_micros: deleted.purge_unix_micros,
            };
            Step::store_with(next, Effect::of(purge))
        }
        _ => Step::store(next),
    }
}

/// Deletes the import of a failed upgrade. One that arrives later expires.
fn undo(context: Context<'_>, operation: &Operation) -> Step {
    let (tenant, mut next) = (operation.branch.tenant, advanced(operation.clone()));
    if let Kind::Upgrade(upgrade) = &mut next.kind
        && upgrade.rehearsed_unix_micros != 0
    {
        upgrade.step(&format!(
            "{} keeps its version, and its endpoints can start again",
            operation.branch.name
        ));
    }
    let remains = match (import(context, operation), import_name(operation)) {
        (Some((_, id, found)), _) if found.state == TimelineState::Importing => {
            return Step::Propose(Box::new(Effect::Upgrade(tenant, id, UpgradeStep::Abort)));
        }
        (Some((name, ..)), _) if !operation.kind.only_reads() => {
            return Step::store_with(next, Effect::of(Command::DeleteBranch { tenant, name }));
        }
        // A complete branch under the user's name may be in use.
        (Some((name, ..)), _) => format!("; branch '{name}' exists, so delete it unless you want it"),
        // The agent's last request may still be in flight.
        (None, Some(name))
            if next
                .failure
                .as_ref()
                .is_some_and(|failure| super::status_of(failure).code() == tonic::Code::Aborted) =>
        {
            format!("; if `lakebed branch list` shows '{name}', delete it")
        }
        (None, _) => String::new(),
    };
    if let Some(failure) = &mut next.failure {
        failure.message.push_str(&remains);
    }
    Step::store(next)
}

/// The timeline that serves the operation's branch now.
pub(super) fn serving(operation: &Operation) -> TimelineId {
    operation
        .target
        .filter(|_| operation.is_changed)
        .unwrap_or(operation.branch.timeline)
}

/// An isolated branch waits for a connection, so that an activation that follows needs no restart.
fn start(context: Context<'_>, operation: &Operation) -> Step {
    let (timeline, mut ended) = (serving(operation), entered(operation.clone(), Phase::Ended));
    let primary = primary_of(context.state, operation.branch.tenant, timeline).map(|(name, _)| name);
    if let (Some(upgrade), true) = (operation.kind.upgrade(), operation.is_changed) {
        match (&upgrade.stays_stopped, primary) {
            (None, Some(name)) => return Step::Act(Action::Start(name, timeout(upgrade))),
            (None, None) => note_missing_statistics(&mut ended, "the branch has no endpoint"),
            (Some(_), _) => {}
        }
        return Step::store(ended);
    }
    let is_needed = match operation.primary {
        Primary::Pinned => true,
        Primary::Running => operation.activate_as.is_some() || !operation.is_changed,
        _ => false,
    };
    match primary.filter(|_| is_needed && context.is_live(operation, timeline)) {
        Some(name) => Step::Act(Action::Start(name, START_TIMEOUT)),
        None => Step::store(ended),
    }
}
