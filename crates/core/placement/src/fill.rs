//! Filling a timeline of an existing tenant, for a follower's copy, a masked copy's renewal or a major upgrade.
//!
//! Each attempt gets a new timeline, so that the pages of two never mix. Its state `Importing` is the one record that repair,
//! balancing and purges consult.

use lakebed_types::{Generation, Lsn, TenantId, TimelineId};

use crate::apply::{check_import, purge_subtree};
use crate::compat::ORIGIN;
use crate::endpoint::{EndpointChange, Mode, Options};
use crate::followers::STALE;
use crate::index::Draft;
use crate::recovery::site_of;
use crate::versions::Origin;
use crate::{ClusterIdentity, Name, Rejection, Tenant, TimelineState};

/// The tenant, if a timeline can begin there and take the name `new`.
pub(crate) fn admit<'a>(
    state: &'a mut Draft<'_>,
    id: TenantId,
    new: Option<&Name>,
) -> Result<&'a mut Tenant, Rejection> {
    let tenant = state.tenant_mut(id)?;
    match new {
        _ if !tenant.split.is_empty() => Err(Rejection::Invalid(
            "the tenant is being split; try again when the split has finished",
        )),
        Some(name) if tenant.branches.contains_key(name) => Err(Rejection::BranchExists(name.clone())),
        _ => Ok(tenant),
    }
}

/// Every shard has stored the import of a new root.
pub(crate) fn imported(
    state: &mut Draft<'_>,
    (tenant, id): (TenantId, TimelineId),
    cluster: ClusterIdentity,
    lsns @ (start_lsn, ..): (Lsn, Lsn, Lsn),
    (shards, generation): (u32, Generation),
) -> Result<(), Rejection> {
    check_import(lsns, cluster)?;
    check_shards(state, tenant, shards, generation)?;
    let copy = state.timeline_mut(tenant, id)?;
    if copy.state != TimelineState::Importing {
        return (copy.start_lsn == start_lsn).then_some(()).ok_or(STALE);
    }
    copy.state = TimelineState::Creating;
    (copy.start_lsn, copy.start_last_record, copy.consistent_lsn) = lsns;
    if *state.tenant_mut(tenant)?.cluster.get_or_insert(cluster) != cluster {
        ORIGIN.set(
            state,
            id,
            &Origin {
                cluster,
                branch_lsn: start_lsn,
            },
        );
    }
    Ok(())
}

/// Neither a split nor a recovery copies an unfinished import.
pub(crate) fn check_shards(
    state: &mut Draft<'_>,
    id: TenantId,
    count: u32,
    generation: Generation,
) -> Result<(), Rejection> {
    let tenant = state.tenant_mut(id)?;
    let site = tenant.shards.first().map(|shard| site_of(shard.generation));
    if !tenant.split.is_empty() || tenant.shards.len() != count as usize || site != Some(site_of(generation))
    {
        return Err(Rejection::Invalid(
            "the tenant was split or recovered during the import; try again",
        ));
    }
    Ok(())
}

/// Gives a filled timeline a primary endpoint, unless it has one or is deleted.
pub(crate) fn add_primary(
    state: &mut Draft<'_>,
    (tenant, timeline): (TenantId, TimelineId),
    options: Options,
) {
    let id = (u128::from_be_bytes(timeline.0) >> 64) as u64;
    let create = EndpointChange::Create {
        tenant,
        timeline,
        name: None,
        id,
        mode: Mode::Primary,
        options,
    };
    let _ = state.execute(create.into());
}

/// Purges an incomplete root.
pub(crate) fn discard(tenant: &mut Tenant, id: TimelineId) {
    if let Some(timeline) = tenant.timelines.get_mut(&id) {
        timeline.protected = false;
        purge_subtree(tenant, id);
    }
}
