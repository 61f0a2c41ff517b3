//! Which shards each pageserver should hold, and which it should release.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_placement::index::{Agenda, Index};
use lakebed_placement::plan::PlacedShard;
use lakebed_placement::recovery::site_of;
use lakebed_placement::replicated::Tables;
use lakebed_placement::{Conditions, NodeRole, Observed, State, Tenant};
use lakebed_types::{NodeId, ShardIdentity, TenantId, TimelineId};

/// What a pageserver is to hold.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Assignment {
    /// Its address.
    pub address: String,
    /// Its incarnation.
    pub incarnation: u64,
    owned: BTreeSet<(TenantId, ShardIdentity)>,
    /// The shards whose layers it caches.
    pub secondaries: BTreeSet<(TenantId, ShardIdentity)>,
    /// The timelines of its shards that have a standby, and so should have little WAL to replay.
    pub replay_limits: BTreeSet<(TenantId, TimelineId)>,
}

/// The assignment of each pageserver.
pub fn assignments(state: &State) -> BTreeMap<NodeId, Assignment> {
    let pageservers = state
        .nodes
        .iter()
        .filter(|(_, node)| node.role == NodeRole::Pageserver && !node.address.is_empty());
    let mut all: BTreeMap<_, _> = pageservers
        .map(|(id, node)| {
            (
                *id,
                Assignment {
                    address: node.address.clone(),
                    incarnation: node.incarnation,
                    ..Assignment::default()
                },
            )
        })
        .collect();
    for (&id, tenant) in &state.tenants {
        for (shard, placed) in tenant.all_shards() {
            if let Some(assignment) = all.get_mut(&placed.node) {
                assignment.owned.insert((id, shard));
            }
        }
        for (shard, _) in tenant.shards_in_force() {
            if let Some(assignment) = tenant
                .secondary(shard.index())
                .and_then(|node| all.get_mut(&node))
            {
                assignment.secondaries.insert((id, shard));
            }
        }
    }
    all
}

/// What becomes of a shard that a pageserver has listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// It stays.
    Keep,
    /// It stays until its new owner has attached it.
    Wait,
    /// It is released.
    Release,
    /// Its tenant is unknown.
    Unknown,
}

/// Judges a shard that `node` holds. The leader must have confirmed, after the listing, that `state` is current.
pub fn verdict(state: &State, observed: &Observed, node: NodeId, id: TenantId, held: PlacedShard) -> Verdict {
    let Some(tenant) = state.tenants.get(&id) else {
        return Verdict::Unknown;
    };
    // A recovery may have issued the generation while this leader was frozen.
    let is_of_later_site = tenant
        .shards
        .first()
        .is_some_and(|known| site_of(held.generation) > site_of(known.generation));
    let is_in_force = tenant.shard_count() == Some(held.shard.count());
    match tenant.all_shards().find(|(shard, _)| *shard == held.shard) {
        _ if is_of_later_site => Verdict::Keep,
        Some((_, owner)) if owner.node == node => Verdict::Keep,
        Some((shard, owner)) if is_in_force && !observed.is_attached(id, shard, &owner) => Verdict::Wait,
        _ => Verdict::Release,
    }
}

/// The assignments that pageservers have confirmed to this leader.
#[derive(Default)]
pub struct Residents {
    confirmed: BTreeMap<NodeId, Assignment>,
    /// An unfinished visit may have changed these, even if their confirmed assignment is wanted again.
    unsettled: BTreeSet<NodeId>,
    agenda: Agenda,
    /// What [`Residents::may_be_due`] saw last.
    places: BTreeMap<TenantId, Places>,
    running: Vec<(NodeId, String, u64)>,
    standbys: Vec<(TenantId, TimelineId)>,
}

/// A tenant's shards with their owners, and those in force with their secondaries.
type Places = Vec<(ShardIdentity, Option<NodeId>)>;

fn places(tenant: &Tenant) -> Places {
    let owners = tenant
        .all_shards()
        .map(|(shard, placed)| (shard, Some(placed.node)));
    let secondaries = tenant
        .shards_in_force()
        .map(|(shard, _)| (shard, tenant.secondary(shard.index())));
    owners.chain(secondaries).collect()
}

/// One update of a pageserver: send its secondaries, list its shards, have it release some, and send its limits on replay.
#[non_exhaustive]
pub struct Visit {
    /// The pageserver.
    pub node: NodeId,
    /// What it is to hold.
    pub assignment: Assignment,
    was_absent: bool,
    must_repeat: bool,
}

impl Residents {
    /// Whether [`Residents::due_with`] has to follow. It visits only the tenants that have changed since the last call.
    pub fn may_be_due(
        &mut self,
        (state, index): (&State, &Index),
        tables: &Tables,
        conditions: &Conditions,
    ) -> bool {
        let mut is_due = !self.unsettled.is_empty();
        for id in self.agenda.take(index, 0, usize::MAX) {
            let now = state.tenants.get(&id).map(places);
            is_due |= self.places.remove(&id) != now;
            self.places.extend(now.map(|now| (id, now)));
        }
        let nodes = state.nodes.iter();
        let running =
            nodes.filter(|(id, node)| node.role == NodeRole::Pageserver && conditions.of(**id).is_up());
        let running = Vec::from_iter(running.map(|(id, node)| (*id, node.address.clone(), node.incarnation)));
        let standbys = Vec::from_iter(tables.policies().wanting_standby());
        is_due |= running != self.running || standbys != self.standbys;
        (self.running, self.standbys) = (running, standbys);
        is_due
    }

    /// As [`Residents::due_with`], without standbys.
    pub fn due(&mut self, state: &State, conditions: &Conditions) -> Vec<Visit> {
        self.due_with(state, &Tables::default(), conditions)
    }

    /// The running pageservers that have not confirmed their assignments.
    pub fn due_with(&mut self, state: &State, tables: &Tables, conditions: &Conditions) -> Vec<Visit> {
        let mut wanted = assignments(state);
        wanted.retain(|node, _| conditions.of(*node).is_up());
        for (tenant, timeline) in tables.policies().wanting_standby() {
            for (_, placed) in state
                .tenants
                .get(&tenant)
                .into_iter()
                .flat_map(|it| it.all_shards())
            {
                if let Some(assignment) = wanted.get_mut(&placed.node) {
                    assignment.replay_limits.insert((tenant, timeline));
                }
            }
        }
        self.confirmed.retain(|node, known| {
            wanted
                .get(node)
                .is_some_and(|now| now.incarnation == known.incarnation)
        });
        wanted.retain(|node, assignment| {
            self.unsettled.contains(node) || self.confirmed.get(node) != Some(assignment)
        });
        self.unsettled = wanted.keys().copied().collect();
        let visit = |(node, assignment)| Visit {
            node,
            assignment,
            was_absent: !self.confirmed.contains_key(&node),
            must_repeat: false,
        };
        wanted.into_iter().map(visit).collect()
    }

    /// Records a visit whose calls have all succeeded.
    pub fn visited(&mut self, visit: Visit) {
        if !visit.must_repeat {
            self.unsettled.remove(&visit.node);
            self.confirmed.insert(visit.node, visit.assignment);
        }
    }
}

impl Visit {
    /// The listed shards to release. A later leader may have attached them, so `leads` must be confirmed after the listing.
    pub fn releases(
        &mut self,
        leads: bool,
        state: &State,
        observed: &Observed,
        mut listed: Vec<(TenantId, PlacedShard)>,
    ) -> Vec<(TenantId, PlacedShard)> {
        self.must_repeat = !leads;
        listed.retain(|&(tenant, held)| {
            let verdict = verdict(state, observed, self.node, tenant, held);
            self.must_repeat |= verdict == Verdict::Wait;
            // Only a node that was absent can have missed a deletion.
            leads && (verdict == Verdict::Release || verdict == Verdict::Unknown && self.was_absent)
        });
        listed
    }
}

#[cfg(test)]
mod tests {
    use lakebed_placement::{Command, Condition, Stamped};

    use super::*;

    #[test]
    fn an_unfinished_visit_is_repeated_when_the_former_assignment_returns() {
        let node = NodeId(1);
        let state_with = |address: &str| {
            let (mut state, role) = (State::default(), NodeRole::Pageserver);
            let command = Command::RegisterNode {
                node,
                role,
                address: address.to_owned(),
                incarnation: 1,
            };
            let at_unix_micros = 1;
            state
                .apply(&Stamped {
                    at_unix_micros,
                    command,
                })
                .unwrap();
            state
        };
        let (first, second) = (state_with("a:1"), state_with("b:1"));
        let conditions = Conditions([(node, Condition::Up)].into());
        let mut residents = Residents::default();
        let mut visit = |state: &State, succeeds: bool| {
            let may_be_due =
                residents.may_be_due((state, &Index::default()), &Tables::default(), &conditions);
            let due = residents.due(state, &conditions).pop();
            assert_eq!(may_be_due, due.is_some());
            due.map(|visit| succeeds.then(|| residents.visited(visit)))
                .is_some()
        };
        assert!(visit(&first, true) && !visit(&first, true));
        assert!(visit(&second, false));
        assert!(visit(&first, true) && !visit(&first, true));
    }
}
