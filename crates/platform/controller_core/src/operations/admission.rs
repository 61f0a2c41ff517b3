//! What requests may do: begin an operation, repeat one, or cancel it.

use lakebed_placement::apply::MAX_TEXT_BYTES;
use lakebed_placement::operation::{Failure, MAX_RUNNING, Operation, Phase, Upgrade};
use lakebed_placement::{Rejection, RequestTag, Tenant, TimelineState};
use lakebed_types::TenantId;
use tonic::{Code, Status};

use super::{Context, View, entered, failed, give_up_passwords, is_transient, results, status_of};

const REUSED_ID: &str = "this request ID was used for a different request";
/// As many as an agent runs at a time, so that the second run of a switch is not kept waiting.
const MAX_UPGRADES_PER_AGENT: usize = 4;

/// The operation that an earlier request with this tag began.
pub fn repeated<'a>(
    view: View<'a>,
    tenant: TenantId,
    tag: &RequestTag,
) -> Result<Option<&'a Operation>, Status> {
    let found = view
        .tables
        .iter()
        .find_map(|table| table.requested(tenant, &tag.id));
    match found.and_then(|operation| operation.request.as_ref()) {
        Some(known) if known.arguments != tag.arguments => Err(Status::invalid_argument(REUSED_ID)),
        _ => Ok(found),
    }
}

/// The first revision of a new operation, or why it cannot begin. The caller has [adopted](super::compat::adopt) what
/// earlier leaders left.
pub fn admit(context: Context<'_>, mut new: Operation) -> Result<Operation, Status> {
    if new
        .request
        .as_ref()
        .is_some_and(|tag| tag.id.len() > MAX_TEXT_BYTES)
    {
        return Err(Status::invalid_argument("a request ID must have 1 to 255 bytes"));
    }
    // A branch's creation has no record; its timeline remembers the request.
    if let Some(tag) = &new.request
        && context
            .tenant(&new)
            .and_then(|it| it.requested(&tag.id))
            .is_some_and(|(_, known)| known.arguments != tag.arguments)
    {
        return Err(Status::invalid_argument(REUSED_ID));
    }
    let own = || {
        context
            .view
            .running()
            .filter(|other| other.branch.tenant == new.branch.tenant)
    };
    if own().filter(|other| !other.is_stuck()).count() >= MAX_RUNNING {
        return Err(Status::resource_exhausted(format!(
            "{MAX_RUNNING} operations of this tenant are running; try again later"
        )));
    }
    if let Some(upgrade) = new.kind.upgrade() {
        // A tenant must not occupy an agent.
        if let Some(other) = own().find(|other| other.kind.upgrade().is_some()) {
            return Err(Status::failed_precondition(format!(
                "upgrade {} of this tenant is still running",
                other.id
            )));
        }
        let upgrades = context.view.running().filter_map(|other| other.kind.upgrade());
        if upgrades.filter(|other| other.agent == upgrade.agent).count() >= MAX_UPGRADES_PER_AGENT {
            return Err(Status::resource_exhausted(format!(
                "agent {} is running {MAX_UPGRADES_PER_AGENT} upgrades; try again later",
                upgrade.agent
            )));
        }
        // Its result would have the wrong passwords or settings too.
        let is_owed = |other: &&Operation| {
            other.target == Some(new.branch.timeline) && other.phase <= Phase::CopyingPasswords
        };
        if let Some(other) = own().find(is_owed) {
            return Err(busy(other));
        }
    }
    while let Some(other) = context.view.tables.iter().find_map(|table| table.conflict(&new)) {
        supersede(context, &mut new, other)?;
    }
    Ok(new)
}

/// Refuses an upgrade whose result the tenant could not take.
pub fn check_upgrade(tenant: &Tenant, upgrade: &Upgrade) -> Result<(), Status> {
    for name in upgrade.name.iter().chain(&upgrade.keep_as) {
        // A new import replaces an abandoned one.
        let other = tenant.branches.get(name).and_then(|id| tenant.timelines.get(id));
        if other.is_some_and(|other| upgrade.name.is_none() || other.state != TimelineState::Importing) {
            return Err(Status::already_exists(
                Rejection::BranchExists(name.clone()).to_string(),
            ));
        }
    }
    match tenant.split.is_empty() {
        true => Ok(()),
        false => Err(Status::failed_precondition(
            "the tenant is being split; try again when the split has finished",
        )),
    }
}

/// The refusal of a request that must wait for this operation.
pub fn busy(other: &Operation) -> Status {
    let (kind, name, id) = (other.kind.name(), &other.branch.name, other.id);
    let remedy = match other.is_cancellable() {
        true => format!("wait for it, or run `lakebed operation cancel {id}`"),
        false => format!("see `lakebed operation show {id}`, and try again"),
    };
    Status::failed_precondition(format!(
        "the {kind} of branch '{name}' has yet to finish; {remedy}"
    ))
}

/// A broken branch can be restored even if the operation that made it is stuck.
fn supersede(context: Context<'_>, new: &mut Operation, stuck: &Operation) -> Result<(), Status> {
    let replaces = new.kind.replacement().is_some()
        && stuck.is_changed
        && stuck.phase > Phase::Inheriting
        && stuck.target == Some(new.branch.timeline);
    let (Some(obstacle), true, None) = (&stuck.obstacle, replaces, new.supersedes) else {
        return Err(busy(stuck));
    };
    new.supersedes = Some(stuck.id);
    if !stuck.owes_passwords(new.branch.timeline) {
        return Ok(());
    }
    let (obstacle, previous) = (status_of(obstacle), stuck.branch.timeline);
    if let Some((tenant, name)) = context
        .tenant(stuck)
        .and_then(|tenant| Some((tenant, tenant.name_of(previous)?)))
    {
        // A start that hangs looks transient forever, so the user needs a way out, and a parent cannot be deleted.
        if is_transient(obstacle.code()) && tenant.children(previous).next().is_none() {
            return Err(Status::failed_precondition(format!(
                "an earlier reset has yet to carry passwords over from branch '{name}'; try again, or delete that \
                 branch to go on without them: {}",
                obstacle.message()
            )));
        }
        new.notice(&format!(
            "branch '{name}' remains from an unfinished reset or restore, and has the earlier passwords"
        ));
    }
    give_up_passwords(new, &obstacle);
    Ok(())
}

/// The next revision of an operation that a user gives up, or `None` if it has failed already.
pub fn cancel(operation: &Operation) -> Result<Option<Operation>, Status> {
    let (kind, mut next) = (operation.kind.name(), operation.clone());
    let aborted = Status::aborted(format!("the {kind} was aborted"));
    if operation.failure.is_some() {
        Ok(None)
    } else if operation.is_cancellable() {
        next.failure = Some(Failure::new(Code::Cancelled as i32, aborted.message()));
        Ok(Some(failed(next, &aborted)))
    } else if (Phase::Starting..Phase::Ended).contains(&operation.phase) && operation.kind.upgrade().is_some()
    {
        results::note_missing_statistics(&mut next, aborted.message());
        Ok(Some(entered(next, Phase::Ended)))
    } else {
        Err(Status::failed_precondition(format!(
            "it is too late to cancel this {kind}"
        )))
    }
}
