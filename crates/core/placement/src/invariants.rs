//! What holds after every command. Tests and the simulation check it; a controller does not, so that no stored log can stop it.

use std::collections::BTreeSet;

use lakebed_types::{NodeId, TenantId, TimelineId};

use crate::{NodeRole, State, Tenant, TenantState, Timeline, TimelineState};

/// The rule that does not hold.
type Checked = Result<(), &'static str>;

fn require(holds: bool, rule: &'static str) -> Checked {
    if holds { Ok(()) } else { Err(rule) }
}

fn distinct<T: Ord>(mut items: impl Iterator<Item = T>) -> bool {
    let mut seen = BTreeSet::new();
    items.all(|item| seen.insert(item))
}

fn has_role(state: &State, node: NodeId, role: NodeRole) -> bool {
    state.nodes.get(&node).is_some_and(|known| known.role == role)
}

/// Checks a state.
pub fn check(state: &State) -> Checked {
    require(
        distinct(state.nodes.keys().filter_map(|node| state.address(*node))),
        "an address belongs to one node",
    )?;
    require(
        distinct(state.live_tenants().map(|(_, tenant)| &tenant.name)),
        "tenant names are unique",
    )?;
    require(
        distinct(state.endpoints().map(|found| found.name)),
        "endpoint names are unique",
    )?;
    for (&tenant_id, tenant) in &state.tenants {
        check_shards(state, tenant)?;
        let exists = |id| tenant.timelines.contains_key(id);
        require(
            tenant.branches.values().all(exists) && distinct(tenant.branches.values()),
            "each branch has its own timeline",
        )?;
        require(
            tenant.branches.is_empty() == (tenant.state == TenantState::Deleting),
            "a tenant has a branch until it is purged",
        )?;
        for (&id, timeline) in &tenant.timelines {
            check_lineage(state, tenant, id, timeline)?;
            check_safekeepers(state, timeline)?;
            require(
                timeline.endpoints.is_empty() || state.leases.is_empty() || state.snapshot(id).is_none(),
                "a snapshot has no endpoint",
            )?;
            check_version(state, tenant_id, id, timeline)?;
        }
    }
    Ok(())
}

fn check_shards(state: &State, tenant: &Tenant) -> Checked {
    require(tenant.shard_count().is_some(), "a tenant has 1 to 128 shards")?;
    require(
        distinct(tenant.all_shards().map(|(shard, _)| shard)),
        "a shard has one owner",
    )?;
    require(
        tenant
            .all_shards()
            .all(|(_, owner)| has_role(state, owner.node, NodeRole::Pageserver)),
        "owners are registered pageservers",
    )?;
    tenant.shards_to_be().try_for_each(|(part, owner)| {
        let is_above = tenant
            .whole_of(part)
            .is_some_and(|(_, source)| owner.generation > source.generation);
        require(is_above, "a split's generations exceed those of its sources")
    })
}

fn check_lineage(state: &State, tenant: &Tenant, id: TimelineId, timeline: &Timeline) -> Checked {
    let is_purged = |timeline: &Timeline| timeline.state == TimelineState::Deleting;
    let is_live = |timeline: &Timeline| !is_purged(timeline) && timeline.deleted.is_none();
    require(
        tenant.name_of(id).is_some() == is_live(timeline),
        "exactly the live timelines have names",
    )?;
    require(
        is_live(timeline) || !timeline.protected,
        "a protected branch is not deleted",
    )?;
    let Some(parent) = timeline.parent else {
        return require(!timeline.detaching, "only a child is being detached");
    };
    let parent = tenant
        .timelines
        .get(&parent)
        .ok_or("a parent outlives its children")?;
    require(
        is_purged(timeline) || !is_purged(parent),
        "a parent is not purged before its children",
    )?;
    require(
        !is_live(timeline) || is_live(parent) || state.records_since().is_some(),
        "in the earlier formats, the ancestors of a live branch are live",
    )?;
    require(
        parent.start_lsn <= timeline.start_lsn,
        "a branch starts within its parent",
    )
}

fn check_version(state: &State, tenant: TenantId, id: TimelineId, timeline: &Timeline) -> Checked {
    let has_gap = state.branch_lsn(id, timeline) < timeline.start_lsn;
    let differs = |parent| state.cluster_of(tenant, parent) != state.cluster_of(tenant, id);
    require(
        timeline.parent.is_none_or(|parent| differs(parent) == has_gap),
        "exactly the upgrades have another cluster than their parent",
    )
}

fn check_safekeepers(state: &State, timeline: &Timeline) -> Checked {
    let (set, keepers) = (&timeline.safekeepers, timeline.keepers());
    require(set.is_quorum(|_| true), "no set of safekeepers is empty")?;
    require(
        keepers
            .union(&timeline.leaving)
            .all(|node| has_role(state, *node, NodeRole::Safekeeper)),
        "members are registered safekeepers",
    )?;
    require(keepers.is_disjoint(&timeline.leaving), "no member is leaving")?;
    require(
        timeline.settled_generation <= set.generation,
        "only an issued generation has settled",
    )?;
    require(
        timeline.joining.is_none() || set.next.is_none(),
        "there is one membership change at a time",
    )
}

/// Checks the effect of one command, other than a recovery.
pub fn check_transition(before: &State, after: &State) -> Checked {
    require(before.version() <= after.version(), "revisions only rise")?;
    for (id, old) in &before.tenants {
        let Some(new) = after.tenants.get(id) else {
            require(old.timelines.is_empty(), "a tenant outlives its timelines")?;
            continue;
        };
        for (shard, was) in old.all_shards() {
            let now = new.all_shards().find(|(other, _)| *other == shard);
            require(
                now.is_none_or(|(_, now)| now == was || now.generation > was.generation),
                "a new owner has a higher generation",
            )?;
        }
        for (id, was) in &old.timelines {
            let Some(now) = new.timelines.get(id) else {
                require(
                    was.state == TimelineState::Deleting,
                    "only a purged timeline is forgotten",
                )?;
                continue;
            };
            require(was.state <= now.state, "a timeline's state only advances")?;
            require(
                !was.is_retained() || now.is_retained() || now.state == TimelineState::Deleting,
                "a purged branch never returns",
            )?;
            require(was.horizon.lsn <= now.horizon.lsn, "a horizon only advances")?;
            let (was, now) = (&was.safekeepers, &now.safekeepers);
            require(
                was == now || was.generation < now.generation,
                "a new membership has a higher generation",
            )?;
            require(
                was.current == now.current || was.next.as_ref() == Some(&now.current),
                "members change through a joint configuration",
            )?;
        }
    }
    Ok(())
}
