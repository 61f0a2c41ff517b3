//! [`Change::Recover`]: installs a recovered state, or adds tenants that an earlier recovery left out.

use std::mem::take;

use serde::{Deserialize, Serialize};

use super::{Applied, changed};
use crate::change::Change;
use crate::command::{Outcome, Rejection};
use crate::compat::{self, LEFT_OUT};
use crate::index::Draft;
use crate::name::Name;
use crate::recovery::aftermath;
use crate::replicated::{Replicated, Tables};
use crate::state::{Node, RECOVERY_FORMAT, State};

/// The second form of the command's argument, since format 5.
#[derive(Serialize, Deserialize)]
struct Addition {
    add_tenants: State,
}

impl Change {
    /// The command that adds those tenants of `part` that are still left out.
    pub fn recover_tenants(part: State) -> Result<Change, serde_json::Error> {
        Change::add_recovered(part.into())
    }

    /// As [`recover_tenants`](Self::recover_tenants), with the tenants' rows of the tables.
    pub fn add_recovered(part: Replicated) -> Result<Change, serde_json::Error> {
        let (add_tenants, tables) = part.into_parts();
        let format = add_tenants.format().max(RECOVERY_FORMAT);
        let state = tables.encode_beside(format, &Addition { add_tenants })?;
        Ok(Change::Recover { state })
    }

    /// The command that replaces the state and the tables.
    pub fn install_recovered(whole: Replicated) -> Result<Change, serde_json::Error> {
        let state = whole.tables().encode_beside(whole.format(), whole.state())?;
        Ok(Change::Recover { state })
    }
}

/// The proposer checks the records. A check here could reject an entry that members of an earlier release have applied.
pub(crate) fn apply(state: &mut Draft<'_>, tables: &mut Tables, encoded: &str) -> Applied {
    state.touch_all();
    if let Ok((Addition { add_tenants }, backed_up)) = Tables::decode_beside(encoded.as_bytes()) {
        return add(state, tables, add_tenants, backed_up);
    }
    let (mut recovered, backed_up) =
        Tables::decode_beside::<State>(encoded.as_bytes()).map_err(|_| invalid())?;
    let (own, theirs) = state
        .cluster
        .as_ref()
        .zip(recovered.cluster.as_mut())
        .ok_or_else(invalid)?;
    if own.version.cluster == theirs.version.cluster && own.version.epoch >= theirs.version.epoch {
        return Ok(Outcome::Unchanged);
    }
    theirs.group.clone_from(&own.group);
    theirs.controllers.clone_from(&own.controllers);
    recovered.clock_unix_micros = recovered.clock_unix_micros.max(state.clock_unix_micros);
    // The recovery may have discarded timelines.
    compat::prune_timeline_records(&mut recovered);
    let rows = backed_up.recovered_with(&recovered);
    **state = recovered;
    tables.replace(state, rows);
    Ok(Outcome::Applied)
}

fn invalid() -> Rejection {
    Rejection::Invalid("the recovered state is not valid")
}

fn add(state: &mut Draft<'_>, tables: &mut Tables, mut part: State, backed_up: Tables) -> Applied {
    let mut lake = part.cluster.take().ok_or_else(invalid)?.lake;
    part.tenants
        .retain(|id, _| !state.tenants.contains_key(id) && LEFT_OUT.remove(state, *id));
    let is_new = !part.tenants.is_empty();
    let rows = backed_up.recovered_with(&part);
    if let Some(until) = aftermath::held_until(&part, state.clock_unix_micros).filter(|_| is_new) {
        aftermath::hold(state, until);
    }
    // A node that was removed meanwhile returns as one that is down, so that the repair replaces it.
    let loads = part.loads();
    for (id, node) in take(&mut part.nodes).into_iter().filter(|(id, _)| loads[id] > 0) {
        let address = String::new();
        state.nodes.entry(id).or_insert(Node { address, ..node });
    }
    for (id, tenant) in take(&mut part.tenants) {
        state.tenants.insert(id, tenant);
        state.rename_displaced_endpoints(id, None);
        if let Some(cluster) = &mut state.cluster {
            cluster.lake.tenants.extend(lake.tenants.remove_entry(&id));
            for (name, job) in lake.jobs.extract_if(.., |_, job| job.tenant == id) {
                let name = free_name(name, |name| cluster.lake.jobs.contains_key(name));
                cluster.lake.jobs.insert(name, job);
            }
        }
    }
    compat::merge_timeline_records(state, &part);
    if is_new {
        tables.absorb(state, rows);
    }
    Ok(changed(is_new))
}

/// `name`, or `name-recovered-N` if it was taken meanwhile.
fn free_name(name: Name, is_taken: impl Fn(&Name) -> bool) -> Name {
    if !is_taken(&name) {
        return name;
    }
    let mut others =
        (1..=u32::MAX).filter_map(|number| name.with_suffix(&format!("-recovered-{number}")).ok());
    others.find(|other| !is_taken(other)).unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{self, active, initialized, tenant_id};

    #[test]
    fn a_tenant_that_was_left_out_returns_once() {
        let mut state = initialized(active());
        let before = state.tenants[&tenant_id(1)].clone();
        let mut part = aftermath::leave_out(&mut state, &[tenant_id(1)].into());
        aftermath::hold(&mut part, 5000);
        assert_eq!(
            aftermath::left_out(&state).collect::<Vec<_>>(),
            [(tenant_id(1), before.name.as_str())]
        );

        let add = Change::recover_tenants(part).unwrap();
        assert_eq!(
            fixture::apply(&mut state, add.clone().into()),
            Ok(Outcome::Applied)
        );
        let (id, added) = state.find_tenant("acme").unwrap();
        assert_eq!((id, &added.timelines), (tenant_id(1), &before.timelines));
        assert_eq!(aftermath::left_out(&state).count(), 0);
        assert_eq!(
            [4999, 5000].map(|now| aftermath::held_until(&state, now)),
            [Some(5000), None]
        );

        // A late repeat must not undo a purge.
        state.tenants.remove(&id);
        assert_eq!(fixture::apply(&mut state, add.into()), Ok(Outcome::Unchanged));
        assert!(!state.tenants.contains_key(&id));
    }
}
