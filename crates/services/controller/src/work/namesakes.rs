//! Finds the tenant or branch that was deleted last under a name.
//!
//! The state has only the ends of grace periods. Those of a token's branches and of an interrupted purge are short, so the one that
//! ends last need not be the last deletion.

use std::fmt::Display;

use lakebed_controller_core::leftovers::GRACE_MICROS;
use lakebed_placement::{State, Tenant};
use lakebed_types::{TenantId, TimelineId};
use tonic::Status;

use crate::base::Result;
use crate::base::environment::unix_micros;

/// A restorable tenant by ID or former name.
pub(crate) fn tenant<'a>(state: &'a State, name: &str) -> Result<Option<(TenantId, &'a Tenant)>> {
    let namesakes = state
        .tenants
        .iter()
        .filter(|(_, it)| it.is_restorable() && it.name.as_str() == name);
    let times = namesakes.filter_map(|(id, it)| {
        let created = it.timelines.values().map(|it| it.created_unix_micros).min();
        Some((id, created.unwrap_or(0), it.purge_unix_micros?))
    });
    check_order(name, times.collect(), unix_micros())?;
    Ok(state.find_deleted_tenant(name))
}

/// A restorable branch by timeline ID or former name.
pub(crate) fn branch(tenant: &Tenant, name: &str) -> Result<Option<TimelineId>> {
    let namesakes = tenant
        .deleted_branches()
        .filter(|(_, it)| it.name.as_str() == name);
    let times = namesakes.map(|(id, it)| {
        (
            id,
            tenant.timelines[&id].created_unix_micros,
            it.purge_unix_micros,
        )
    });
    check_order(name, times.collect(), unix_micros())?;
    Ok(tenant.find_deleted_branch(name))
}

/// Takes each one's ID, creation and end of grace. Fails if one is younger than the last to end, and may have a short period.
fn check_order(name: &str, all: Vec<(impl Display, i64, i64)>, now: i64) -> Result<()> {
    let Some((older, created, _)) = all.iter().max_by_key(|(.., end)| *end) else {
        return Ok(());
    };
    let rivals = all
        .iter()
        .filter(|(_, born, end)| born > created && *end <= now + GRACE_MICROS);
    match rivals.max_by_key(|(_, born, _)| *born) {
        None => Ok(()),
        Some((newer, ..)) => Err(Status::failed_precondition(format!(
            "several that were deleted have the name '{name}'; give an ID instead: {newer} was created last, and {older} is kept longest"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_younger_namesake_with_a_short_grace_period_needs_an_id() {
        let check = |all: [(&str, i64, i64); 2]| {
            let all = all.map(|(id, created, end)| (id, created, end * GRACE_MICROS));
            check_order("pr", all.into(), 0).map_err(|it| it.message().to_owned())
        };
        let error = check([("admin", 1, 6), ("token", 2, 1)]).unwrap_err();
        assert!(error.contains("token was created last"), "{error}");
        assert_eq!(check([("token", 1, 1), ("admin", 2, 7)]), Ok(()));
        // The older one took the name by a rename, and both have the usual period.
        assert_eq!(check([("renamed", 1, 7), ("first", 2, 6)]), Ok(()));
    }
}
