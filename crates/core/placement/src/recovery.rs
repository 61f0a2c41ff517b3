//! Turns a backed-up state into one that fits the nodes that exist after a disaster.
//!
//! A timeline keeps its safekeepers if a quorum of them has its disks. If none has, it restarts on other or emptied
//! safekeepers at the end of its WAL in object storage. Anything in between needs an operator's decision.

pub mod aftermath;
pub mod relocation;

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{Generation, Lsn, NodeId, TenantId, TimelineId};

use crate::apply::{purge_subtree, skip_generations};
use crate::endpoint::{Endpoint, Mode};
use crate::fleet::Fleet;
use crate::liveness::{Condition, Conditions};
use crate::state::{Node, NodeRole, SafekeeperSet, State, Timeline, TimelineState};

/// Generations of one epoch. No epoch issues that many, so each starts above all of the one before, recorded or not.
const EPOCH_GENERATIONS: u64 = 1 << 32;

/// The part of a generation that only a recovery raises.
pub fn site_of(generation: Generation) -> u64 {
    generation.0 / EPOCH_GENERATIONS
}

/// Why a recovery cannot proceed. Nothing has been changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// Safekeepers that may still have the WAL are not running.
    #[error(
        "safekeepers {0} have not contacted the controller; start them, on their disks or on empty ones, or declare them lost with --lost {0}"
    )]
    Silent(String),
    /// A minority of a timeline's safekeepers has survived.
    #[error(
        "safekeeper {0} still has WAL of a branch that has lost its quorum; let it finish uploading (`backup_lsn` in its /v1/status), then move its data directory aside and restart it empty"
    )]
    Minority(NodeId),
    /// A node that was declared lost is running on its disk.
    #[error("safekeeper {0} is running with its data, so it is not lost; leave it out of --lost")]
    NotLost(NodeId),
    /// A node that was declared lost is no safekeeper of the cluster.
    #[error("the cluster has no safekeeper {0}; leave it out of --lost")]
    NoSafekeeper(NodeId),
    /// There are too few safekeepers for a timeline.
    #[error(
        "a branch needs {0} safekeepers, but fewer that can take it are running; start more, with new node IDs"
    )]
    TooFewSafekeepers(usize),
    /// No pageserver is running.
    #[error("no pageserver has contacted the controller; start at least one")]
    NoPageserver,
}

/// Adapts `state` to the `running` nodes. Returns the timelines that must be restored from object storage, on the
/// safekeepers that they have now.
pub fn adapt(
    state: &mut State,
    running: &BTreeMap<NodeId, Node>,
    lost: &BTreeSet<NodeId>,
    epoch: u64,
) -> Result<BTreeSet<(TenantId, TimelineId)>, Obstacle> {
    let is_intact = |id: &NodeId| {
        let both = state.nodes.get(id).zip(running.get(id));
        both.is_some_and(|(known, found)| {
            !known.lost && (known.role, known.incarnation) == (found.role, found.incarnation)
        })
    };
    if let Some(node) = lost.iter().find(|node| is_intact(node)) {
        return Err(Obstacle::NotLost(*node));
    }
    if let Some(node) = lost.iter().find(|node| {
        state
            .nodes
            .get(node)
            .is_none_or(|known| known.role != NodeRole::Safekeeper)
    }) {
        return Err(Obstacle::NoSafekeeper(*node));
    }
    let (mut restored, mut silent, mut survivor, mut voters) =
        (BTreeSet::new(), BTreeSet::new(), None, BTreeSet::new());
    for (&tenant, found) in &state.tenants {
        for (&id, timeline) in found
            .timelines
            .iter()
            .filter(|(_, timeline)| timeline.state != TimelineState::Deleting)
        {
            if timeline.safekeepers.is_quorum(|node| is_intact(&node)) {
                voters.extend(timeline.keepers());
                continue;
            }
            let members = timeline.safekeepers.members();
            silent.extend(members.iter().filter(|node| {
                !running.contains_key(node) && !lost.contains(node) && !state.is_lost(**node)
            }));
            survivor = survivor.or(members.iter().copied().find(is_intact));
            restored.insert((tenant, id));
        }
    }
    if !silent.is_empty() {
        let ids: Vec<String> = silent.iter().map(NodeId::to_string).collect();
        return Err(Obstacle::Silent(ids.join(",")));
    }
    if let Some(node) = survivor {
        return Err(Obstacle::Minority(node));
    }

    let mut conditions = Conditions::default();
    let intact: BTreeSet<NodeId> = running.keys().copied().filter(is_intact).collect();
    for (_, known) in state
        .nodes
        .iter_mut()
        .filter(|(id, _)| lost.contains(id) && (!running.contains_key(id) || voters.contains(id)))
    {
        (known.lost, known.draining) = (true, true);
        known.address.clear();
    }
    for (id, found) in running {
        // An emptied safekeeper has forgotten its votes, so it must not return to a quorum that survived.
        let forgot = found.role == NodeRole::Safekeeper && !intact.contains(id) && voters.contains(id);
        if forgot
            || state
                .nodes
                .get(id)
                .is_some_and(|known| known.lost || known.role != found.role)
        {
            continue;
        }
        state
            .nodes
            .values_mut()
            .filter(|other| other.address == found.address)
            .for_each(|other| other.address.clear());
        let known = state.nodes.entry(*id).or_insert_with(|| found.clone());
        *known = Node {
            draining: known.draining,
            evacuation: known.evacuation,
            ..found.clone()
        };
        conditions.0.insert(*id, Condition::Up);
    }
    // The new shards of an unfinished split may have no layers as old as the end of the uploaded WAL.
    for (tenant, _) in &restored {
        crate::index::Draft::new(state, None)
            .abort_split(*tenant)
            .expect("the tenant exists");
    }
    place(
        state,
        &conditions,
        &restored,
        Generation(epoch.saturating_mul(EPOCH_GENERATIONS)),
    )?;

    if let Some(cluster) = &mut state.cluster {
        let step = epoch
            .saturating_sub(cluster.version.epoch)
            .max(1)
            .saturating_mul(EPOCH_GENERATIONS);
        state
            .tenants
            .values_mut()
            .for_each(|tenant| skip_generations(tenant, step));
        (cluster.version.epoch, cluster.version.revision) = (epoch, 0);
        // Slots and lake tables may bear the ID of a job that the backup missed.
        cluster.lake.last_id = cluster.lake.last_id.max(epoch.saturating_mul(EPOCH_GENERATIONS));
    }
    state.leases.retain(|name, _| crate::compat::is_reserved(name));
    Ok(restored)
}

/// Puts restored timelines and their tenants' shards on running nodes. A pageserver that is not running may have pages beyond
/// the restored WAL.
fn place(
    state: &mut State,
    conditions: &Conditions,
    restored: &BTreeSet<(TenantId, TimelineId)>,
    generation: Generation,
) -> Result<(), Obstacle> {
    let mut safekeepers = Fleet::new(state, conditions, NodeRole::Safekeeper);
    let mut pageservers = Fleet::new(state, conditions, NodeRole::Pageserver);
    let is_up = |node: &NodeId| conditions.of(*node).is_up();
    // No drain can be ended before the recovery, so drained pageservers take turns if no other runs.
    let nodes = state.nodes.iter();
    let running = nodes.filter(|(id, node)| node.role == NodeRole::Pageserver && is_up(id));
    let mut last_resort = running.map(|(id, _)| *id).cycle();
    for (id, timeline) in restored {
        let Some(tenant) = state.tenants.get_mut(id) else {
            continue;
        };
        while let Some(at) = tenant.shards.iter().position(|shard| !is_up(&shard.node)) {
            let owners: Vec<NodeId> = tenant
                .shards
                .iter()
                .map(|shard| shard.node)
                .filter(is_up)
                .collect();
            let owner = pageservers
                .best(&owners, Condition::Up, |_| true)
                .or_else(|| last_resort.next())
                .ok_or(Obstacle::NoPageserver)?;
            pageservers.shift(None, Some(owner));
            tenant.shards[at].node = owner;
        }
        tenant.secondaries.iter_mut().for_each(BTreeMap::clear);
        let Some(timeline) = tenant.timelines.get_mut(timeline) else {
            continue;
        };
        let wanted = timeline.safekeepers.to_stay();
        let mut set: Vec<NodeId> = wanted.iter().copied().filter(is_up).collect();
        while set.len() < wanted.len() {
            let best = safekeepers.best(&set, Condition::Up, |node| {
                !set.contains(&node) && !timeline.leaving.contains(&node)
            });
            safekeepers.shift(None, best);
            set.push(best.ok_or(Obstacle::TooFewSafekeepers(wanted.len()))?);
        }
        let current: BTreeSet<NodeId> = set.into_iter().collect();
        // The recovery creates it there. An unfinished import has no WAL to restore.
        timeline.created_on = if timeline.state == TimelineState::Importing {
            BTreeSet::new()
        } else {
            current.clone()
        };
        timeline.leaving.retain(|node| !current.contains(node));
        timeline.safekeepers = SafekeeperSet {
            generation,
            current,
            next: None,
        };
        (timeline.settled_generation, timeline.joining) = (generation, None);
    }
    Ok(())
}

/// Finds a timeline's current safekeepers. The backup may have missed any number of changes, but a quorum of each membership knows
/// the next one.
#[derive(Debug)]
pub struct MembershipSearch {
    newest: SafekeeperSet,
    candidates: BTreeSet<NodeId>,
    created_on: BTreeSet<NodeId>,
    asked: BTreeSet<NodeId>,
    answered: BTreeSet<NodeId>,
}

impl MembershipSearch {
    /// Starts from the backup.
    pub fn new(known: &Timeline) -> MembershipSearch {
        MembershipSearch {
            newest: known.safekeepers.clone(),
            candidates: known.keepers(),
            created_on: &known.created_on - &known.leaving,
            asked: BTreeSet::new(),
            answered: BTreeSet::new(),
        }
    }

    /// The safekeepers to ask next.
    pub fn next_round(&mut self) -> Option<BTreeSet<NodeId>> {
        let round = &self.candidates - &self.asked;
        self.asked.extend(&round);
        (!round.is_empty()).then_some(round)
    }

    /// Takes an answer, which has no membership if the node lacks the timeline.
    pub fn answer(&mut self, node: NodeId, membership: Option<SafekeeperSet>) {
        // A node that has lost the timeline has forgotten what it knew.
        if membership.is_some() || !self.created_on.contains(&node) {
            self.answered.insert(node);
        }
        if let Some(newer) = membership.filter(|found| found.generation > self.newest.generation) {
            self.candidates.extend(newer.members());
            self.newest = newer;
        }
    }

    /// The current membership.
    ///
    /// # Errors
    /// The members that did not answer, if the others are no quorum.
    pub fn finish(self) -> Result<SafekeeperSet, BTreeSet<NodeId>> {
        match self.newest.is_quorum(|node| self.answered.contains(&node)) {
            true => Ok(self.newest),
            false => Err(&self.newest.members() - &self.answered),
        }
    }
}

/// Takes over a membership that the safekeepers have and the backup missed.
pub fn adopt_membership(timeline: &mut Timeline, found: SafekeeperSet) {
    if found.generation > timeline.safekeepers.generation {
        let before = &timeline.keepers() | &timeline.leaving;
        timeline.leaving = &before - &found.members();
        timeline
            .created_on
            .extend(&found.members() - &timeline.safekeepers.members());
        (timeline.safekeepers, timeline.joining) = (found, None);
    }
}

/// Whether an endpoint is fixed at an LSN after `end`, where a restored timeline is going to have other WAL.
pub fn reads_beyond(endpoint: &Endpoint, end: Lsn) -> bool {
    matches!(endpoint.mode, Mode::Fixed(lsn) if lsn > end)
}

/// Records that a restored timeline ends at `end`. Branches that start later have lost their base and are deleted with their
/// descendants; returns those timelines.
pub fn end_at(state: &mut State, (id, timeline): (TenantId, TimelineId), end: Lsn) -> Vec<TimelineId> {
    let children = state
        .tenants
        .get(&id)
        .into_iter()
        .flat_map(|tenant| tenant.children(timeline));
    let beyond: Vec<TimelineId> = children
        .filter(|(child, found)| state.branch_lsn(*child, found) > end)
        .map(|(child, _)| child)
        .collect();
    let Some(tenant) = state.tenants.get_mut(&id) else {
        return Vec::new();
    };
    if let Some(found) = tenant.timelines.get_mut(&timeline) {
        found.horizon.lsn = found.horizon.lsn.min(end);
        found.endpoints.retain(|_, endpoint| !reads_beyond(endpoint, end));
    }
    if beyond.is_empty() {
        return beyond;
    }
    let live = |tenant: &crate::state::Tenant| -> BTreeSet<TimelineId> {
        tenant
            .timelines
            .iter()
            .filter(|(_, found)| found.state != TimelineState::Deleting)
            .map(|(id, _)| *id)
            .collect()
    };
    let before = live(tenant);
    beyond.into_iter().for_each(|child| purge_subtree(tenant, child));
    let lost: Vec<_> = before.difference(&live(tenant)).copied().collect();
    if !lost.is_empty() {
        keep_remains(tenant, timeline);
    }
    lost
}

/// A deleted timeline has all that is left of the branches that started after its end, and no trim has reached below those. It
/// becomes restorable again, or live if the tenant has no other branch.
fn keep_remains(tenant: &mut crate::Tenant, id: TimelineId) {
    let Some(timeline) = tenant.timelines.get_mut(&id) else {
        return;
    };
    if let Some(deleted) = timeline.deleted.take_if(|_| tenant.branches.is_empty()) {
        tenant.branches.insert(deleted.name, id);
        timeline.expires_unix_micros = None;
        // Their names may be taken.
        timeline.endpoints.clear();
    } else if let Some(deleted) = &mut timeline.deleted {
        // A grace period that is over. The hold postpones the purge.
        deleted.purge_unix_micros = deleted.purge_unix_micros.max(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::*;

    /// Nodes by ID and incarnation. The fixture registered incarnation 1.
    fn running(nodes: &[(u64, u64)]) -> BTreeMap<NodeId, Node> {
        let node = |&(id, incarnation): &(u64, u64)| {
            let role = if id < 10 {
                NodeRole::Safekeeper
            } else {
                NodeRole::Pageserver
            };
            let node = Node {
                role,
                address: format!("new{id}:1"),
                incarnation,
                draining: false,
                lost: false,
                zone: String::new(),
                evacuation: None,
            };
            (NodeId(id), node)
        };
        nodes.iter().map(node).collect()
    }

    fn recover(nodes: &[(u64, u64)], lost: &[u64]) -> Result<(State, usize), Obstacle> {
        let mut state = initialized(active());
        let restored = adapt(
            &mut state,
            &running(nodes),
            &lost.iter().copied().map(NodeId).collect(),
            1,
        )?;
        Ok((state, restored.len()))
    }

    #[test]
    fn a_drained_pageserver_takes_shards_only_if_no_other_runs() {
        for (pageservers, owner) in [(&[(11, 9)][..], 11), (&[(11, 9), (13, 9)], 13)] {
            let mut state = initialized(active());
            let shards = &mut state.tenants.get_mut(&tenant_id(1)).unwrap().shards;
            shards[0].node = NodeId(12);
            state.nodes.get_mut(&NodeId(11)).unwrap().draining = true;
            let nodes = [&[(1, 9), (2, 9), (3, 9)], pageservers].concat();
            adapt(&mut state, &running(&nodes), &[].into(), 1).unwrap();
            let shards = &state.tenants[&tenant_id(1)].shards;
            assert!(
                shards.iter().all(|shard| shard.node == NodeId(owner)),
                "{shards:?}"
            );
        }
    }

    fn main(state: &State) -> &Timeline {
        &state.tenants[&tenant_id(1)].timelines[&timeline_id(1)]
    }

    #[test]
    fn the_drain_of_an_agent_outlasts_a_recovery_and_other_leases_end() {
        let mut state = initialized(active());
        for name in ["a1.lakebed-drain", "other"] {
            let (name, holder) = (name.parse().unwrap(), "a1".to_owned());
            apply(
                &mut state,
                crate::Command::AcquireLease {
                    name,
                    holder,
                    micros: 1_000_000,
                },
            )
            .unwrap();
        }
        adapt(&mut state, &running(&[(1, 1), (2, 1), (3, 1)]), &[].into(), 1).unwrap();
        assert!(
            state
                .leases
                .keys()
                .map(|name| name.as_str())
                .eq(["a1.lakebed-drain"])
        );
    }

    #[test]
    fn a_surviving_quorum_is_kept_and_an_emptied_member_stays_out() {
        let (state, restored) = recover(&[(1, 1), (2, 1), (3, 9)], &[]).unwrap();
        assert_eq!((restored, main(&state)), (0, main(&initialized(active()))));
        assert_eq!(
            (state.address(NodeId(1)), state.nodes[&NodeId(3)].incarnation),
            (Some("new1:1"), 1)
        );
        assert!(
            state.tenants[&tenant_id(1)]
                .shards
                .iter()
                .all(|shard| shard.generation.0 > EPOCH_GENERATIONS)
        );
    }

    #[test]
    fn without_any_disk_timelines_restart_on_the_running_nodes() {
        let (state, restored) = recover(&[(1, 9), (2, 9), (4, 9), (13, 9)], &[3]).unwrap();
        assert_eq!(
            (restored, &main(&state).safekeepers.current),
            (1, &[1, 2, 4].map(NodeId).into())
        );
        assert!(main(&state).has_settled() && state.is_lost(NodeId(3)));
        assert!(
            state.tenants[&tenant_id(1)]
                .shards
                .iter()
                .all(|shard| shard.node == NodeId(13))
        );
    }

    #[test]
    fn memberships_are_followed_until_a_quorum_confirms_one() {
        let set = |generation, nodes: [u64; 3]| SafekeeperSet {
            generation: Generation(generation),
            current: nodes.map(NodeId).into(),
            next: None,
        };
        let search = |running: u64| {
            let mut search = MembershipSearch::new(main(&active()));
            while let Some(round) = search.next_round() {
                for node in round.into_iter().filter(|node| node.0 <= running) {
                    search.answer(
                        node,
                        Some(if node.0 <= 3 {
                            set(3, [3, 4, 5])
                        } else {
                            set(5, [5, 6, 7])
                        }),
                    );
                }
            }
            search.finish()
        };
        let mut wiped = MembershipSearch::new(main(&active()));
        wiped.answer(NodeId(1), None);
        wiped.answer(NodeId(2), Some(set(1, [1, 2, 3])));
        assert!(wiped.finish().is_err());
        assert_eq!(search(6), Ok(set(5, [5, 6, 7])));
        assert_eq!(search(5), Err([6, 7].map(NodeId).into()));
    }

    #[test]
    fn nothing_is_restored_over_wal_that_may_still_exist() {
        let obstacle = |nodes: &[(u64, u64)], lost: &[u64]| recover(nodes, lost).unwrap_err();
        assert_eq!(
            obstacle(&[(1, 9), (11, 9)], &[]),
            Obstacle::Silent("2,3".to_owned())
        );
        assert_eq!(
            obstacle(&[(1, 9), (2, 9), (3, 1), (11, 9)], &[]),
            Obstacle::Minority(NodeId(3))
        );
        assert_eq!(obstacle(&[(1, 1), (2, 1)], &[2]), Obstacle::NotLost(NodeId(2)));
        assert_eq!(
            obstacle(&[(1, 9), (2, 9), (11, 9)], &[3]),
            Obstacle::TooFewSafekeepers(3)
        );
        assert_eq!(obstacle(&[(1, 9), (2, 9), (3, 9)], &[]), Obstacle::NoPageserver);
    }

    #[test]
    fn branches_beyond_the_restored_wal_are_reported_with_their_descendants() {
        let mut state = initialized(active());
        for (name, timeline, parent, lsn) in
            [("kept", 2, 1, 2000), ("late", 3, 1, 2001), ("child", 4, 3, 2001)]
        {
            apply(&mut state, branch(name, timeline, parent, lsn)).unwrap();
            make_ready(&mut state, timeline);
        }
        assert_eq!(
            end_at(&mut state, (tenant_id(1), timeline_id(1)), Lsn(2000)),
            [3, 4].map(timeline_id)
        );
        assert_eq!(state.tenants[&tenant_id(1)].branches.len(), 2);
    }
}
