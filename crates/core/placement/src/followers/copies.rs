//! What a follower does to timelines and endpoints. Each function checks first, so that a rejection leaves no trace.

use std::collections::BTreeSet;

use lakebed_types::{Lsn, NodeId, TimelineId};

use super::{Follower, STALE, Stage};
use crate::endpoint::Mode;
use crate::index::Draft;
use crate::records::BranchRef;
use crate::{Command, Name, Rejection, TimelineState, fill};

pub(super) fn begin(
    state: &mut Draft<'_>,
    row: &mut Follower,
    id: TimelineId,
    safekeepers: BTreeSet<NodeId>,
) -> Result<(), Rejection> {
    let (tenant, is_first) = (row.branch.tenant, row.stage == Stage::Copying);
    // The timeline that came with the tenant is still unused.
    if is_first && row.copy.is_none() && id == row.branch.timeline {
        row.copy = Some(id);
        return Ok(());
    }
    let root = state.new_root(id, safekeepers)?;
    let name = match is_first {
        true => row.branch.name.clone(),
        false => row
            .branch
            .name
            .with_suffix(&format!("-copy-{:.8}", id.to_string()))
            .map_err(|_| STALE)?,
    };
    let owner = fill::admit(state, tenant, (!is_first).then_some(&name))?;
    owner.timelines.insert(id, root);
    if is_first {
        row.copy = Some(std::mem::replace(&mut row.branch.timeline, id));
    }
    discard_refresh(state, row);
    row.copy = Some(id);
    state.give_name(tenant, name, id)
}

/// Purges an incomplete copy, unless it has the branch's name. Nothing can have branched from it.
pub(super) fn discard_refresh(state: &mut Draft<'_>, row: &mut Follower) {
    if let Some(copy) = row.copy.take_if(|copy| *copy != row.branch.timeline)
        && let Some(tenant) = state.get_mut(row.branch.tenant)
    {
        fill::discard(tenant, copy);
    }
}

/// Makes the copy the branch. `keep_as` names the previous state, if there is one.
pub(super) fn complete(
    state: &mut Draft<'_>,
    row: &mut Follower,
    keep_as: Option<Name>,
) -> Result<(), Rejection> {
    let (tenant, old, new) = (row.branch.tenant, row.branch.timeline, row.written());
    if state.timeline_mut(tenant, new)?.state != TimelineState::Active || !row.is_live(state) {
        return Err(STALE);
    }
    if let Some(keep_as) = keep_as {
        crate::apply::upgrade::move_name(state, (tenant, new), (row.branch.name.clone(), old, keep_as))?;
        (row.branch.timeline, row.backup) = (new, Some(old));
    }
    add_primary(state, row, old);
    (row.stage, row.copy, row.demoted_lsn) = (Stage::Following, None, Lsn::INVALID);
    (row.copies, row.copied_unix_micros) = (row.copies + 1, state.clock_unix_micros);
    // A time before this has no consistent state on a first logical copy.
    if old == new && row.options.logical {
        state.timeline_mut(tenant, new)?.created_unix_micros = row.copied_unix_micros;
    }
    Ok(())
}

pub(super) fn rewind(state: &mut Draft<'_>, row: &mut Follower, restore: Command) -> Result<(), Rejection> {
    let (old, new) = match restore {
        Command::RestoreBranch { of, timeline, .. } if of == row.branch.timeline => (of, timeline),
        _ => return Err(STALE),
    };
    state.execute(restore)?;
    (row.branch.timeline, row.backup, row.rewinds) = (new, Some(old), row.rewinds + 1);
    add_primary(state, row, old);
    Ok(())
}

/// The copy of a running server gets no endpoint by default.
fn add_primary(state: &mut Draft<'_>, row: &Follower, timeline: TimelineId) {
    let tenant = row.branch.tenant;
    let mut options = state.access_rules(tenant, row.branch.timeline);
    if timeline == row.branch.timeline && !row.options.admin_role.is_empty() {
        options.admin_role.clone_from(&row.options.admin_role);
    }
    fill::add_primary(state, (tenant, timeline), options);
}

/// The primary endpoint begins or ceases to run as a replica, which ends its assignment.
pub(super) fn change_role(
    state: &mut Draft<'_>,
    branch: &BranchRef,
    is_writable: bool,
) -> Result<(), Rejection> {
    let now = state.clock_unix_micros;
    let endpoints = state
        .timeline_mut(branch.tenant, branch.timeline)?
        .endpoints
        .values_mut();
    for primary in endpoints.filter(|endpoint| endpoint.mode == Mode::Primary) {
        primary.generation = primary.generation.saturating_add(1);
        // The connections of a fenced feed must not delay the start.
        primary.taken_over_unix_micros = is_writable.then_some(now);
    }
    Ok(())
}
