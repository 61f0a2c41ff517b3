//! Operations while a controller of an earlier release may become the leader.
//!
//! Their records are then *unstored*: they are in the leader's memory. What they owe a branch after its change is mirrored in two
//! hidden settings of its primary, which earlier releases carry out. Both are written before the change, and take effect with it.
//! Whoever wrote them, the next leader makes an operation of them again.

use lakebed_placement::endpoint::{Located, Mode, Options};
use lakebed_placement::operation::{Effect, Kind, Operation, OperationId, Operations, Phase, Replacement};
use lakebed_placement::records::BranchRef;
use lakebed_placement::{Name, State, Tenant};
use lakebed_proto::settings::PASSWORDS_FROM;
use lakebed_types::{TenantId, TimelineId};

use super::{Context, Step};
use crate::Leader;
use crate::handover::Handover as Remainder;
use crate::inheritance::edit_primary;

/// Followed by a timeline's ID. The value is the name under which it is to be activated, once it has that name.
const ACTIVATION_PREFIX: &str = "lakebed.activation_";

/// Whether users can neither set, see nor inherit this setting.
pub fn is_reserved(setting: &str) -> bool {
    setting.starts_with(crate::handover::PREFIX)
        || setting.starts_with(ACTIVATION_PREFIX)
        || setting == PASSWORDS_FROM
}

fn activation_key(timeline: TimelineId) -> String {
    format!("{ACTIVATION_PREFIX}{timeline}")
}

pub(super) fn due_activation(tenant: &Tenant, id: TimelineId) -> Option<Name> {
    let timeline = tenant.timelines.get(&id)?;
    let options = timeline.endpoints[timeline.primary()?].options.as_ref()?;
    let name = options.settings.get(&activation_key(id))?.parse().ok()?;
    (tenant.branches.get(&name) == Some(&id)).then_some(name)
}

pub(super) fn passwords_from(found: Located<'_>) -> Option<TimelineId> {
    Remainder::of(found.timeline)
        .filter(|rest| rest.passwords)
        .map(|rest| rest.previous)
}

/// Whether a branch has yet to copy passwords from this previous state. A deleted one is adopted only after its undeletion.
pub(crate) fn needs_passwords_of(tenant: &Tenant, previous: TimelineId) -> bool {
    let mut all = tenant
        .timelines
        .iter()
        .filter_map(|(id, found)| Remainder::of((*id, found)));
    all.any(|rest| rest.passwords && rest.previous == previous)
}

/// Makes the settings say what an unstored operation owes. For a stored one, it removes what a failed rename may have left.
pub(super) fn record(context: Context<'_>, operation: &Operation, options: &mut Options) {
    let Some(target) = operation.target else { return };
    let is_mirrored = context.view.is_unstored(operation.id);
    match operation
        .activate_as
        .as_ref()
        .filter(|_| is_mirrored && operation.owes_activation(target))
    {
        Some(name) => options.settings.insert(activation_key(target), name.to_string()),
        None => options.settings.remove(&activation_key(target)),
    };
    let Some(new) = operation.kind.replacement() else {
        return;
    };
    if operation.is_changed {
        // Those of other timelines can no longer take effect.
        Remainder::advance(options, target, |_| ());
    }
    let rest = Remainder {
        previous: operation.branch.timeline,
        settings_from: (operation.phase <= Phase::Inheriting).then_some(new.settings_from),
        passwords: operation.owes_passwords(target),
        discard: new.discard
            && operation.phase <= Phase::Discarding
            && (operation.is_changed || operation.keeps_passwords),
    };
    match is_mirrored && (rest.settings_from.is_some() || rest.passwords || rest.discard) {
        true => rest.write(options, target),
        false => Remainder::remove(options, target),
    }
}

/// The step that brings the settings up to date, if they are not.
pub(super) fn mirror(context: Context<'_>, operation: &Operation) -> Option<Step> {
    let timeline = super::steps::serving(operation);
    if operation.phase < Phase::Changing
        || operation.kind.upgrade().is_some()
        || !context.is_live(operation, timeline)
    {
        return None;
    }
    let change = edit_primary(context.state, operation.branch.tenant, timeline, |options| {
        record(context, operation, options)
    })?;
    Some(Step::Propose(Box::new(Effect::of(change))))
}

/// Whether the change of an unstored operation was applied although its proposal had no answer.
pub(super) fn has_changed(context: Context<'_>, operation: &Operation) -> bool {
    let (Phase::Changing, true, Some(tenant), Some(target)) = (
        operation.phase,
        context.view.is_unstored(operation.id),
        context.tenant(operation),
        operation.target,
    ) else {
        return false;
    };
    let deleted_as = || Some(&tenant.timelines.get(&target)?.deleted.as_ref()?.name);
    let name = tenant.name_of(target).or_else(deleted_as);
    match &operation.kind {
        Kind::Restore(_) | Kind::Reset(_) => tenant.timelines.contains_key(&target),
        Kind::Rename(update) => name == update.name.as_ref(),
        _ => name == Some(&operation.branch.name),
    }
}

/// Makes unstored operations of what earlier leaders have left unfinished. Returns whether there was any.
pub fn adopt(core: &mut Leader, state: &State, stored: &Operations, term: u64, unix_micros: i64) -> bool {
    let mut has_adopted = false;
    for mut left in unfinished(state, term) {
        if !stored
            .running()
            .chain(core.operations.running())
            .any(|own| own.target == left.target)
        {
            // A stored operation may supersede it under the ID that its first leader gave it.
            let mut successors = stored
                .running()
                .filter(|later| Some(later.branch.timeline) == left.target);
            left.id = successors.find_map(|later| later.supersedes).unwrap_or(left.id);
            core.operations.put(left, unix_micros);
            has_adopted = true;
        }
    }
    has_adopted
}

/// What the settings say is unfinished, whether or not an operation is at it.
pub fn unfinished(state: &State, term: u64) -> impl Iterator<Item = Operation> {
    state
        .tenants
        .keys()
        .flat_map(move |id| unfinished_in(state, *id, term))
}

/// Those of one tenant.
pub fn unfinished_in(state: &State, tenant: TenantId, term: u64) -> impl Iterator<Item = Operation> {
    let primaries = state
        .endpoints_of(tenant)
        .filter(|found| found.endpoint.mode == Mode::Primary && found.endpoint.options.is_some());
    primaries.filter_map(move |found| adopted(found, term))
}

fn adopted(found: Located<'_>, term: u64) -> Option<Operation> {
    let ((tenant, owner), (target, timeline)) = (found.tenant, found.timeline);
    let (rest, activate_as) = (Remainder::of(found.timeline), due_activation(owner, target));
    if rest.is_none() && activate_as.is_none() {
        return None;
    }
    let name = owner.name_of(target)?.clone();
    let kind = rest.map_or(Kind::Activation, |rest| {
        let point = (
            timeline.parent.unwrap_or(rest.previous),
            timeline.start_lsn,
            timeline.start_last_record,
        );
        let keep_as = owner.name_of(rest.previous).unwrap_or(&name).clone();
        let mut new = Replacement::new(target, point, timeline.safekeepers.members(), keep_as);
        (new.settings_from, new.discard) = (rest.settings_from.unwrap_or(target), rest.discard);
        match new.discard || new.settings_from != target {
            true => Kind::Reset(new),
            false => Kind::Restore(new),
        }
    });
    let id = u128::from_be_bytes(target.0);
    let branch = BranchRef {
        tenant,
        name,
        timeline: rest.map_or(target, |rest| rest.previous),
    };
    let mut operation = Operation::new(
        OperationId((id ^ (id >> 64).rotate_left(1)) as u64),
        branch,
        kind,
        term,
    );
    operation.phase = rest
        .and_then(|rest| rest.settings_from)
        .map_or(Phase::Creating, |_| Phase::Inheriting);
    operation.request = rest.and(timeline.request.clone());
    operation.keeps_passwords = rest.is_some_and(|rest| rest.passwords);
    (operation.is_changed, operation.activate_as) = (true, activate_as);
    Some(operation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_setting_is_due_once_its_timeline_has_the_name() {
        let state = State::decode(include_bytes!(
            "../../../../../tests/fixtures/controller-state-7.json"
        ))
        .unwrap();
        let found = state
            .endpoints()
            .find(|found| found.endpoint.mode == Mode::Primary)
            .unwrap();
        let (mut tenant, id) = (found.tenant.1.clone(), found.timeline.0);
        let (name, setting) = (
            tenant.name_of(id).unwrap().clone(),
            format!("lakebed.activation_{id}"),
        );
        assert!(is_reserved(&setting));
        for (value, due) in [("other", None), (name.as_str(), Some(name.clone()))] {
            let primary = tenant
                .timelines
                .get_mut(&id)
                .unwrap()
                .endpoints
                .get_mut(found.name)
                .unwrap();
            primary
                .options
                .get_or_insert_default()
                .settings
                .insert(setting.clone(), value.to_owned());
            assert_eq!(due_activation(&tenant, id), due);
        }
    }
}
