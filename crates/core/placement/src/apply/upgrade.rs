//! The steps of a major-version upgrade: the import of a branch, and the switch to it.

use std::collections::BTreeSet;

use lakebed_types::{Generation, Lsn, NodeId, TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use super::Applied;
use super::branches::named;
use crate::branch_point::family;
use crate::compat::ORIGIN;
use crate::endpoint::Mode;
use crate::index::Draft;
use crate::versions::Origin;
use crate::{ClusterIdentity, Name, Outcome, Rejection, Tenant, TimelineState, fill};

/// An import that is not finished after this long expires.
const IMPORT_MICROS: i64 = 3_600_000_000;

/// A change to the timeline of an upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum UpgradeStep {
    /// Creates it as an importing branch, in place of any unfinished import of that name.
    Begin {
        /// The name of the branch.
        name: Name,
        /// Its parent.
        parent: TimelineId,
        /// The branch point.
        lsn: Lsn,
        /// Start of the record that ends there.
        last_record: Lsn,
        /// Its safekeepers.
        safekeepers: BTreeSet<NodeId>,
    },
    /// Every shard has stored the import.
    Finish {
        /// The imported cluster.
        cluster: ClusterIdentity,
        /// The end of its shutdown checkpoint.
        start_lsn: Lsn,
        /// The start of that record.
        last_record: Lsn,
        /// The number of those shards.
        shards: u32,
        /// The generation of the first.
        generation: Generation,
        /// When the branch expires.
        expires_unix_micros: Option<i64>,
    },
    /// Deletes it, unless the import has finished.
    Abort,
    /// Gives it the name, endpoints, protection, expiry and lake jobs of an ancestor.
    Switch {
        /// The name.
        name: Name,
        /// The ancestor.
        of: TimelineId,
        /// The end of the ancestor's WAL.
        head: Lsn,
        /// The ancestor's new name.
        keep_as: Name,
    },
}

impl UpgradeStep {
    pub(crate) fn apply(self, state: &mut Draft<'_>, id: TenantId, timeline: TimelineId) -> Applied {
        if state.cluster.is_none() {
            return Err(Rejection::UpgradeIncomplete);
        }
        match self {
            UpgradeStep::Begin {
                name,
                parent,
                lsn,
                last_record,
                safekeepers,
            } => begin(
                state,
                (id, timeline),
                name,
                (parent, lsn, last_record),
                safekeepers,
            ),
            UpgradeStep::Finish {
                cluster,
                start_lsn,
                last_record,
                shards,
                generation,
                expires_unix_micros,
            } => {
                let known = state.cluster_of(id, timeline);
                let found = state.timeline_mut(id, timeline)?;
                let (branch_lsn, parent) = (found.start_lsn, found.parent);
                match found.state {
                    TimelineState::Importing if parent.is_some() => {}
                    TimelineState::Creating | TimelineState::Active
                        if (known, found.start_lsn) == (Some(cluster), start_lsn) =>
                    {
                        return Ok(Outcome::Unchanged);
                    }
                    state => return Err(Rejection::TimelineIs { timeline, state }),
                }
                let follows = known.is_some_and(|old| is_successor(old, cluster));
                if !follows || last_record <= branch_lsn || start_lsn <= last_record {
                    return Err(Rejection::Invalid(
                        "the imported cluster is not an upgrade of the branch's parent",
                    ));
                }
                fill::check_shards(state, id, shards, generation)?;
                let now = state.clock_unix_micros;
                let found = state.timeline_mut(id, timeline)?;
                found.state = TimelineState::Creating;
                (found.start_lsn, found.start_last_record) = (start_lsn, last_record);
                (found.created_unix_micros, found.expires_unix_micros) = (now, expires_unix_micros);
                ORIGIN.set(state, timeline, &Origin { cluster, branch_lsn });
                let donor = parent.and_then(|parent| state.endpoint_donor(id, parent));
                state.add_default_endpoints(Some((id, timeline)), donor);
                Ok(Outcome::Applied)
            }
            UpgradeStep::Abort => abort(state, id, timeline),
            UpgradeStep::Switch {
                name,
                of,
                head,
                keep_as,
            } => switch(state, (id, timeline), (name, of, keep_as), head),
        }
    }
}

fn is_successor(old: ClusterIdentity, new: ClusterIdentity) -> bool {
    old.postgres_major < new.postgres_major
        && (old.wal_segment_bytes, old.data_checksums) == (new.wal_segment_bytes, new.data_checksums)
}

fn begin(
    state: &mut Draft<'_>,
    (id, timeline): (TenantId, TimelineId),
    name: Name,
    from @ (parent, branch_lsn, _): (TimelineId, Lsn, Lsn),
    safekeepers: BTreeSet<NodeId>,
) -> Applied {
    let mut child = state.new_child(id, timeline, from, Some(safekeepers))?;
    child.state = TimelineState::Importing;
    child.expires_unix_micros = Some(state.clock_unix_micros.saturating_add(IMPORT_MICROS));
    let cluster = state
        .cluster_of(id, parent)
        .ok_or(Rejection::NoTimeline(parent))?;
    let tenant = fill::admit(state, id, None)?;
    if let Some(&earlier) = tenant.branches.get(&name)
        && abort(state, id, earlier)? == Outcome::Unchanged
    {
        return Err(Rejection::BranchExists(name));
    }
    let tenant = state.tenant_mut(id)?;
    tenant.timelines.insert(timeline, child);
    state.give_name(id, name, timeline)?;
    ORIGIN.set(state, timeline, &Origin { cluster, branch_lsn });
    Ok(Outcome::Applied)
}

pub(super) fn abort(state: &mut Draft<'_>, id: TenantId, timeline: TimelineId) -> Applied {
    let tenant = state.tenant_mut(id)?;
    let found = tenant.timelines.get(&timeline);
    let is_unfinished =
        found.is_some_and(|found| found.state == TimelineState::Importing && found.parent.is_some());
    match tenant.name_of(timeline).filter(|_| is_unfinished).cloned() {
        Some(name) => state.delete_branch(id, &name),
        None => Ok(Outcome::Unchanged),
    }
}

fn switch(
    state: &mut Draft<'_>,
    (id, timeline): (TenantId, TimelineId),
    (name, of, keep_as): (Name, TimelineId, Name),
    head: Lsn,
) -> Applied {
    let new = state.timeline_mut(id, timeline)?;
    new.require(timeline, TimelineState::Active)?;
    let tenant = &state.tenants[&id];
    check_names(tenant, timeline, (&name, of, &keep_as))?;
    let fork = family(tenant, timeline).find(|(_, member)| member.parent == Some(of));
    if fork.map(|(id, member)| state.branch_lsn(id, member)) != Some(head) {
        return Err(Rejection::Invalid(
            "the new branch lacks the latest WAL of the branch that it would replace; keep that branch stopped and upgrade it again",
        ));
    }
    move_name(state, (id, timeline), (name, of, keep_as))
}

/// Returns the name that `timeline` gives up.
fn check_names(
    tenant: &Tenant,
    timeline: TimelineId,
    (name, of, keep_as): (&Name, TimelineId, &Name),
) -> Result<Name, Rejection> {
    let former = tenant
        .name_of(timeline)
        .ok_or(Rejection::NoTimeline(timeline))?
        .clone();
    if named(tenant, name)? != of {
        return Err(Rejection::OtherTimeline(name.clone()));
    }
    if tenant.branches.contains_key(keep_as) {
        return Err(Rejection::BranchExists(keep_as.clone()));
    }
    Ok(former)
}

/// Gives `timeline` the name, endpoints, protection, expiry and lake jobs of another.
pub(crate) fn move_name(
    state: &mut Draft<'_>,
    (id, timeline): (TenantId, TimelineId),
    (name, of, keep_as): (Name, TimelineId, Name),
) -> Applied {
    let former = check_names(state.tenant_mut(id)?, timeline, (&name, of, &keep_as))?;
    state.check_writable(of)?;
    state.check_writable(timeline)?;
    state.record_succession(id, of, timeline);
    let old = state.timeline_mut(id, of)?;
    let (protected, expires) = (old.protected, old.expires_unix_micros);
    let new = state.timeline_mut(id, timeline)?;
    new.protected |= protected;
    new.expires_unix_micros = expires;
    new.endpoints
        .retain(|_, endpoint| matches!(endpoint.mode, Mode::Fixed(_)));
    let branches = &mut state.tenant_mut(id)?.branches;
    branches.remove(&former);
    state.give_name(id, name, timeline)?;
    state.give_name(id, keep_as, of)?;
    state.move_jobs(of, timeline)?;
    state.move_endpoints(id, of, timeline)
}

#[cfg(test)]
mod tests;
