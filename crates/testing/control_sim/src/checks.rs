//! What must hold between the controllers' state and the nodes.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_controller_core::endpoints;
use lakebed_controller_core::standing::Standing;
use lakebed_placement::endpoint::{EndpointChange, Located};
use lakebed_placement::entry::LogEntry;
use lakebed_placement::plan::{Action, PlacedShard, TimelineSpec};
use lakebed_placement::replicated::TableChange;
use lakebed_placement::takeovers::TakeoverChange;
use lakebed_placement::{
    Change, Command, Intent, Observed, ShardMove, State, Tenant, Timeline, TimelineState, plan,
};
use lakebed_proto::resources::Resources;
use lakebed_proto::{convert, v1};
use lakebed_types::{NodeId, ShardIdentity, TenantId, Term, TimelineId};

use crate::agents::{self, CAPACITY};
use crate::group::TIMEOUTS;
use crate::nodes::Nodes;
use crate::rules::{Checked, Rule};
use crate::site::Site;
use crate::timelines::Timelines;
use crate::{grpc, log};

/// The timelines that shards in force have had.
pub type Stored = BTreeSet<(TimelineId, ShardIdentity)>;

/// At all times: nothing in use is lost.
pub fn safety(state: &State, nodes: &Nodes, timelines: &Timelines, stored: &mut Stored) -> Checked {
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
                replica(&node).map_or(0, |replica| replica.commits)
                    < timelines.all.get(id).map_or(0, |data| data.times.len())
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
pub fn deletion(backup: &State, timeline: TimelineId) -> Checked {
    let found = backup
        .tenants
        .values()
        .find_map(|tenant| tenant.timelines.get(&timeline));
    Rule::BackupPrecedesDeletion.require(
        found.is_none_or(|found| found.state == TimelineState::Deleting),
        &timeline,
    )
}

/// A new leader gives each agent a whole timeout to be heard, unless the endpoint has a standby.
pub fn assignment(s: &Site, entry: &LogEntry) -> Checked {
    let (name, agent) = match (log::command(entry), log::table_change(entry)) {
        (Some(Command::Change(Change::Endpoint(EndpointChange::Assign { name, agent, .. }))), _)
        | (_, Some(TableChange::Takeover(TakeoverChange::Begin { name, agent, .. }))) => (name, agent),
        _ => return Ok(()),
    };
    let host = s
        .log
        .state
        .find_endpoint(name.as_str())
        .filter(|found| !s.log.state.0.tables().policies().of(*found).standby)
        .and_then(|found| s.agents.host(found));
    let is_unheard = |id: NodeId| {
        !s.agents.restarted.contains(&id)
            && s.group
                .leader()
                .core()
                .agents
                .address(&agents::name(id))
                .is_none()
    };
    // A proposal of the previous leader may be forwarded before this one knows anybody.
    let is_own = s.group.leader().core().agents.address(agent).is_some();
    let is_early = s.log.now < s.group.active_since + TIMEOUTS.down;
    Rule::AgentsGetTheirTimeout.require(!(is_own && is_early && host.is_some_and(is_unheard)), entry)
}

/// Without a fault, the controllers move no shard under an import.
pub fn shard_moves(s: &Site, entry: &LogEntry) -> Checked {
    let Some(Command::Change(Change::MoveShards { moves })) = log::command(entry) else {
        return Ok(());
    };
    let is_filling = |it: &Timeline| {
        it.state == TimelineState::Importing && it.created_unix_micros + 500_000 < s.log.unix_micros()
    };
    let aborts = |it: &&ShardMove| {
        s.group.leader().core().nodes.condition(it.from).is_up()
            && s.log
                .state
                .tenants
                .get(&it.tenant)
                .is_some_and(|tenant| tenant.timelines.values().any(is_filling))
    };
    let needless = moves
        .iter()
        .find(aborts)
        .filter(|_| s.network.calm_from.is_zero());
    Rule::ImportsKeepTheirShards.require(needless.is_none(), &needless)
}

pub fn index(s: &Site, name: &str) -> Checked {
    let identity = |found: Located<'_>| (found.endpoint.id, found.timeline.0);
    let indexed = s
        .group
        .leader()
        .core()
        .index
        .find(&s.log.state, name)
        .ok()
        .map(identity);
    Rule::IndexMatchesState.require(indexed == s.log.state.find_endpoint(name).map(identity), &name)
}

/// The minimums of an agent's endpoints fit its capacity, and a takeover may fence every compute that was claimed before it.
pub fn computes(s: &Site) -> Checked {
    let mut sums = BTreeMap::new();
    for found in s.log.state.endpoints() {
        if let Some(agent) = s.agents.host(found) {
            let sum = sums.entry(agent).or_insert(Resources::NONE);
            *sum = sum.combine(endpoints::minimum(found), u64::saturating_add);
            Rule::MinimumsFitAgents.require(sum.fits(CAPACITY), &agent)?;
        }
    }
    for it in s
        .agents
        .computes()
        .filter(|it| s.timeline(it.timeline).is_some() && !s.has_lost_changes)
    {
        if let Some(writer) = &it.writer
            && s.agents
                .takeovers
                .get(&(it.timeline, it.endpoint.name.clone(), it.endpoint.id))
                > Some(&it.endpoint.generation)
        {
            let may_fence = s
                .log
                .state
                .0
                .tables()
                .takeovers()
                .may_fence(it.timeline, Term(writer.term));
            Rule::TakeoverFencesPredecessors.require(may_fence, it)?;
        }
    }
    Ok(())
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
        let Intent::Call(lakebed_placement::Call {
            node,
            tenant,
            action: Action::AttachShard { shard, timelines },
            ..
        }) = &intent
        else {
            return Rule::ClusterSettles.broken(format!("an operation does not end: {intent:?}"));
        };
        // After a detach, the manifest decides about the parent.
        let fits = |spec: &TimelineSpec, own: &v1::PageserverTimeline| {
            (
                &own.safekeepers,
                own.horizon_lsn,
                convert::image_bounds(own.images.as_ref()),
            ) == (&spec.safekeepers, spec.kept.horizon.0, spec.images)
                && own.branches_below.iter().map(|id| grpc::timeline(id)).eq(spec
                    .kept
                    .branches
                    .iter()
                    .copied())
        };
        let held = nodes.pageservers[node].0.get(&(*tenant, shard.shard));
        if !held.is_some_and(|held| {
            (held.generation, held.running.len()) == (shard.generation, timelines.len())
                && timelines.iter().all(|spec| {
                    held.running
                        .get(&spec.timeline)
                        .is_some_and(|own| fits(spec, own))
                })
        }) {
            return Rule::PageserversMatchState.broken(format!(
                "pageserver {node} does not hold {intent:?}, but {held:?}"
            ));
        }
    }
    Ok(())
}
