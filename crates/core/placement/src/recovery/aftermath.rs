//! What a recovery leaves for the operator to settle: a hold on automatic deletions, and the tenants that it left out.
//!
//! Both are leases with reserved names, so they are backed up with the state and end with `ReleaseLease`.

use std::collections::BTreeSet;

use lakebed_types::TenantId;

use crate::cluster::Cluster;
use crate::command::Rejection;
use crate::compat::{self, LEFT_OUT};
use crate::name::Name;
use crate::state::State;

/// Name and holder of the lease that suspends purges, expiry and retention.
pub const HOLD: &str = compat::HOLD_NAME;

/// As [`compat::is_reserved`], but without the drains of agents.
pub fn is_reserved(name: &Name) -> bool {
    compat::is_aftermath(name) || compat::is_origin(name) || compat::is_record(name)
}

/// The lease that stands for a tenant that was left out.
pub fn left_out_lease(tenant: TenantId) -> Name {
    LEFT_OUT.lease_name(tenant)
}

/// When the hold ends, if it is in force at `now_unix_micros`.
pub fn held_until(state: &State, now_unix_micros: i64) -> Option<i64> {
    compat::hold_end(state).filter(|until| *until > now_unix_micros)
}

/// Starts or prolongs the hold.
pub fn hold(state: &mut State, until_unix_micros: i64) {
    let end = held_until(state, until_unix_micros).unwrap_or(until_unix_micros);
    compat::set_hold_end(state, end);
}

/// Restarts the grace periods that are over: the backup may have missed an undelete.
pub fn restart_grace_periods(state: &mut State, now_unix_micros: i64, until_unix_micros: i64) {
    for tenant in state.tenants.values_mut() {
        // What is retained may be trimmed already.
        let branches = tenant
            .timelines
            .values_mut()
            .filter(|timeline| !timeline.is_retained());
        let branches =
            branches.filter_map(|timeline| Some(&mut timeline.deleted.as_mut()?.purge_unix_micros));
        for end in branches.chain(&mut tenant.purge_unix_micros) {
            if *end <= now_unix_micros {
                *end = until_unix_micros;
            }
        }
    }
}

/// The tenants that are not recovered yet, with their names.
pub fn left_out(state: &State) -> impl Iterator<Item = (TenantId, &str)> {
    compat::left_out(state)
}

/// What users are told about such a tenant.
pub fn not_recovered(tenant: &str) -> String {
    format!("tenant {tenant} is not recovered yet; run `lakebed recover` again")
}

/// Refuses the name of a tenant that is left out: its clients would reach another database.
pub(crate) fn check_name(state: &State, name: &Name) -> Result<(), Rejection> {
    match left_out(state).any(|(_, taken)| taken == name.as_str()) {
        true => Err(Rejection::Invalid(
            "a tenant of that name is not recovered yet; run `lakebed recover` again, or give it up with --abandon",
        )),
        false => Ok(()),
    }
}

/// Moves tenants, with their lake jobs, into a state of their own, and notes that they are left out.
pub fn leave_out(state: &mut State, tenants: &BTreeSet<TenantId>) -> State {
    crate::index::Draft::new(state, None).restart_copies_of(tenants);
    let mut part = State {
        clock_unix_micros: state.clock_unix_micros,
        nodes: state.nodes.clone(),
        tenants: state
            .tenants
            .extract_if(.., |id, _| tenants.contains(id))
            .collect(),
        ..State::default()
    };
    compat::copy_timeline_records(&mut part, state);
    compat::prune_timeline_records(state);
    if let Some(cluster) = &mut state.cluster {
        let moved = part.cluster.insert(Cluster {
            tokens: Default::default(),
            audit: Default::default(),
            lake: Default::default(),
            ..cluster.clone()
        });
        let lake = &mut cluster.lake;
        moved.lake.jobs = lake
            .jobs
            .extract_if(.., |_, job| tenants.contains(&job.tenant))
            .collect();
        moved.lake.tenants = lake
            .tenants
            .extract_if(.., |id, _| tenants.contains(id))
            .collect();
    }
    for (id, tenant) in &part.tenants {
        LEFT_OUT.set(state, *id, &tenant.name);
    }
    part
}
