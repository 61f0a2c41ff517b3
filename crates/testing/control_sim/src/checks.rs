//! What must hold between the controllers' state and the nodes.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_controller_core::standing::Standing;
use lakebed_placement::plan::{Action, PlacedShard, TimelineSpec};
use lakebed_placement::{Call, Intent, Observed, State, Tenant, TimelineState, plan};
use lakebed_types::{NodeId, ShardIdentity, TenantId, TimelineId};

use crate::nodes::Nodes;
use crate::proposers::Commits;
use crate::rules::{Checked, Rule};

/// The timelines that shards in force have had.
pub type Stored = BTreeSet<(TimelineId, ShardIdentity)>;

/// At all times: nothing in use is lost.
pub fn safety(state: &State, nodes: &Nodes, commits: &Commits, stored: &mut Stored) -> Checked {
    for (&tenant, found) in &state.tenants {
        for (id, timeline) in found
            .timelines
            .iter()
            .filter(|(_, timeline)| timeline.state == TimelineState::Active)
        {
            let replica = |node: &NodeId| nodes.safekeepers[node].0.get(id);
            if let Some(node) = timeline
                .created_on
                .difference(&timeline.leaving)
                .find(|node| replica(node).is_none())
            {
                return Rule::MembersKeepTimelines
                    .broken(format!("a member has lost timeline {id}: safekeeper {node}"));
            }
            let lacks_commit = |node| {
                replica(&node).map_or(0, |replica| replica.commits) < commits.get(id).copied().unwrap_or(0)
            };
            if timeline.safekeepers.is_quorum(lacks_commit) {
                return Rule::QuorumsHaveCommits
                    .broken(format!("a quorum of timeline {id} lacks an acknowledged commit"));
            }
            for (shard, _) in found.shards_in_force() {
                let manifest = nodes
                    .store
                    .get(&(tenant, shard))
                    .and_then(|stored| stored.get(id));
                // A branch that became ready just before the end of a split has yet to be created on the new shards.
                if manifest.is_none()
                    && timeline.parent.is_some()
                    && shard.count().get() > 1
                    && !stored.contains(&(*id, shard))
                {
                    continue;
                }
                stored.insert((*id, shard));
                if manifest
                    .is_none_or(|manifest| manifest.parent.is_some() && manifest.parent != timeline.parent)
                {
                    return Rule::BranchesAreReadable.broken(format!(
                        "timeline {id} is unreadable on shard {shard}: {manifest:?}"
                    ));
                }
            }
        }
    }
    Ok(())
}

/// A leader manages the cluster exactly if its state is current.
pub fn standing(standing: &Standing, is_outdated: bool) -> Checked {
    match (standing, is_outdated) {
        (Standing::Active(_), true) => {
            Rule::OutdatedLeaderRests.broken("an outdated leader manages the cluster")
        }
        (Standing::NeedsRecovery(reason), false) => {
            Rule::CurrentLeaderNeedsNoRecovery.broken(format!("a needless recovery: {reason}"))
        }
        _ => Ok(()),
    }
}

/// A recovery fences every owner, including those that its backup missed.
pub fn recovery(lost: &State, recovered: &State) -> Checked {
    let generations = |tenant: &Tenant| {
        tenant
            .all_shards()
            .map(|(_, owner)| owner.generation)
            .collect::<BTreeSet<_>>()
    };
    let is_fenced = |(id, new)| {
        lost.tenants
            .get(id)
            .is_none_or(|old| generations(old).last() < generations(new).first())
    };
    Rule::RecoveryFencesOwners.require(recovered.tenants.iter().all(is_fenced), &recovered.tenants)
}

/// A recovery must not bring back a timeline whose data is deleted.
pub fn deletion(backup: &State, call: &Call) -> Checked {
    let (Action::DeleteOnShard { timeline, .. } | Action::DeleteOnSafekeeper { timeline }) = &call.action
    else {
        return Ok(());
    };
    let found = backup
        .tenants
        .get(&call.tenant)
        .and_then(|tenant| tenant.timelines.get(timeline));
    Rule::BackupPrecedesDeletion.require(
        found.is_none_or(|found| found.state == TimelineState::Deleting),
        call,
    )
}

/// Only a former owner releases a shard.
pub fn release(state: &State, node: NodeId, tenant: TenantId, held: PlacedShard) -> Checked {
    let mut shards = state
        .tenants
        .get(&tenant)
        .into_iter()
        .flat_map(|found| found.all_shards());
    match shards
        .any(|(shard, owner)| (shard, owner.node, owner.generation) == (held.shard, node, held.generation))
    {
        true => Rule::OwnersKeepShards.broken(format!("pageserver {node} releases its own {held:?}")),
        false => Ok(()),
    }
}

/// Once nothing is planned: the nodes hold exactly what the state says.
pub fn settled(state: &State, nodes: &Nodes, has_leftovers: bool) -> Checked {
    let timelines = || {
        state
            .tenants
            .values()
            .filter(|tenant| tenant.cluster.is_some())
            .flat_map(|tenant| &tenant.timelines)
    };
    if let Some(stuck) = timelines()
        .find(|(_, found)| found.state != TimelineState::Active || found.is_changing() || found.detaching)
    {
        return Rule::ClusterSettles.broken(format!("an operation does not end: {stuck:?}"));
    }
    for (node, safekeeper) in &nodes.safekeepers {
        let expected: BTreeSet<_> = timelines()
            .filter(|(_, found)| found.keepers().contains(node))
            .map(|(id, _)| id)
            .collect();
        let held = safekeeper
            .0
            .keys()
            .filter(|id| !has_leftovers || expected.contains(id));
        if !held.eq(expected.iter().copied()) {
            return Rule::SafekeepersMatchState.broken(format!(
                "safekeeper {node} does not hold what it should: {safekeeper:?}"
            ));
        }
    }
    // A new leader describes every shard in full, and must find nothing else to do.
    for intent in plan(state, &Observed::default()) {
        let Intent::Call(Call {
            node,
            tenant,
            action: Action::AttachShard { shard, timelines },
            ..
        }) = &intent
        else {
            return Rule::ClusterSettles.broken(format!("an operation does not end: {intent:?}"));
        };
        // After a detach, the manifest decides about the parent.
        let entry = |spec: &TimelineSpec| {
            (
                spec.timeline,
                TimelineSpec {
                    parent: None,
                    ..spec.clone()
                },
            )
        };
        let expected: BTreeMap<_, _> = timelines.iter().map(entry).collect();
        let held = nodes.pageservers[node].0.get(&(*tenant, shard.shard));
        if !held.is_some_and(|held| {
            held.generation == shard.generation && held.running.values().map(entry).eq(expected)
        }) {
            return Rule::PageserversMatchState.broken(format!(
                "pageserver {node} does not hold {intent:?}, but {held:?}"
            ));
        }
    }
    Ok(())
}
