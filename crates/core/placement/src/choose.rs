//! Placement policy: which nodes get something new. Run by the member that proposes; the command carries the result.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{NodeId, ShardCount, TenantId};

use crate::fleet::Fleet;
use crate::liveness::{Condition, Conditions};
use crate::state::{NodeRole, State, Timeline};

/// How many average shards to add to each pageserver's count, because its own are larger or busier than those of others.
pub type ExtraLoads = BTreeMap<NodeId, usize>;

/// Too few nodes are registered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CannotPlace {
    /// Fewer safekeepers than wanted, those not counted that are being emptied.
    #[error("{wanted} safekeepers are needed, {registered} registered and not decommissioned")]
    TooFewSafekeepers {
        /// Needed.
        wanted: usize,
        /// There.
        registered: usize,
    },
    /// Every safekeeper that runs keeps the timeline already, or is still leaving it.
    #[error("cannot replace safekeeper {0}: no other running, non-decommissioned safekeeper is available")]
    NoReplacement(NodeId),
    /// It has nothing of the timeline.
    #[error("safekeeper {0} is not a member of this timeline")]
    NoMember(NodeId),
    /// No pageserver at all.
    #[error("no pageserver is registered, or all are being drained")]
    NoPageserver,
}

/// As [`live_safekeepers`], without knowledge of which nodes are up.
pub fn safekeepers(state: &State, wanted: usize) -> Result<BTreeSet<NodeId>, CannotPlace> {
    live_safekeepers(state, &Conditions::default(), wanted)
}

/// `wanted` safekeepers in as many zones as possible, those with the fewest timelines first. Nodes that are down are chosen
/// only when there are no others.
pub fn live_safekeepers(
    state: &State,
    conditions: &Conditions,
    wanted: usize,
) -> Result<BTreeSet<NodeId>, CannotPlace> {
    let fleet = Fleet::new(state, conditions, NodeRole::Safekeeper);
    let registered = fleet.open_nodes();
    if wanted == 0 || registered < wanted {
        return Err(CannotPlace::TooFewSafekeepers {
            wanted: wanted.max(1),
            registered,
        });
    }
    let mut chosen = Vec::new();
    for _ in 0..wanted {
        chosen.extend(fleet.best(&chosen, Condition::Gone, |node| !chosen.contains(&node)));
    }
    Ok(chosen.into_iter().collect())
}

/// The present set with another safekeeper instead of `node`: one that is `there` and has nothing of the timeline.
pub fn replacement(
    state: &State,
    timeline: &Timeline,
    node: NodeId,
    there: impl Fn(NodeId) -> bool,
) -> Result<BTreeSet<NodeId>, CannotPlace> {
    if !timeline.safekeepers.current.contains(&node) {
        return Err(CannotPlace::NoMember(node));
    }
    let fleet = Fleet::new(state, &Conditions::default(), NodeRole::Safekeeper);
    let taken = &timeline.keepers() | &timeline.leaving;
    let mut wanted: Vec<_> = timeline
        .safekeepers
        .current
        .iter()
        .copied()
        .filter(|member| *member != node)
        .collect();
    let other = fleet.best(&wanted, Condition::Gone, |other| {
        !taken.contains(&other) && there(other)
    });
    wanted.push(other.ok_or(CannotPlace::NoReplacement(node))?);
    Ok(wanted.into_iter().collect())
}

/// The safekeepers of a new branch: those of its parent, with others that are `there` in place of those being drained.
pub fn branch_safekeepers(
    state: &State,
    parent: &Timeline,
    there: impl Fn(NodeId) -> bool,
) -> Result<BTreeSet<NodeId>, CannotPlace> {
    let set = parent.safekeepers.to_stay();
    let (drained, mut kept): (Vec<NodeId>, Vec<NodeId>) =
        set.iter().partition(|node| state.is_draining(**node));
    if !drained.is_empty() {
        let fleet = Fleet::new(state, &Conditions::default(), NodeRole::Safekeeper);
        for node in drained {
            let other = fleet.best(&kept, Condition::Gone, |other| {
                !kept.contains(&other) && there(other)
            });
            kept.push(other.ok_or(CannotPlace::NoReplacement(node))?);
        }
    }
    Ok(kept.into_iter().collect())
}

/// As [`live_shards`], without knowledge of which nodes are up.
pub fn shards(
    state: &State,
    count: ShardCount,
    instead_of: Option<TenantId>,
) -> Result<Vec<NodeId>, CannotPlace> {
    live_shards(state, &Conditions::default(), count, instead_of)
}

/// A pageserver for each shard, spread over zones and then nodes, those with the fewest shards first. The shards of
/// `instead_of`, which these replace, do not count. Nodes that are down are chosen only when there are no others.
pub fn live_shards(
    state: &State,
    conditions: &Conditions,
    count: ShardCount,
    instead_of: Option<TenantId>,
) -> Result<Vec<NodeId>, CannotPlace> {
    weighted_shards(state, conditions, count, instead_of, &ExtraLoads::new())
}

/// As [`live_shards`], with knowledge of the pageservers' sizes and loads.
pub fn weighted_shards(
    state: &State,
    conditions: &Conditions,
    count: ShardCount,
    instead_of: Option<TenantId>,
    extra: &ExtraLoads,
) -> Result<Vec<NodeId>, CannotPlace> {
    let mut fleet = Fleet::new(state, conditions, NodeRole::Pageserver);
    fleet.add_loads(extra);
    for (_, replaced) in instead_of
        .and_then(|id| state.tenants.get(&id))
        .into_iter()
        .flat_map(|tenant| tenant.all_shards())
    {
        fleet.shift(Some(replaced.node), None);
    }
    let mut chosen = Vec::new();
    for _ in 0..count.get() {
        let node = fleet
            .best(&chosen, Condition::Gone, |_| true)
            .ok_or(CannotPlace::NoPageserver)?;
        fleet.shift(None, Some(node));
        chosen.push(node);
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, Outcome};
    use crate::fixture::{self, with_nodes};

    #[test]
    fn load_is_spread_and_too_few_nodes_are_reported() {
        let mut state = with_nodes(4, 2);
        let three = safekeepers(&state, 3).unwrap();
        assert_eq!(three, [1, 2, 3].map(NodeId).into());
        assert_eq!(
            shards(&state, ShardCount::new(3).unwrap(), None).unwrap(),
            [11, 12, 11].map(NodeId)
        );
        fixture::create_tenant(&mut state, 1, "a", &[11], &[1, 2, 3]);
        let timelines = &state.tenants[&fixture::tenant_id(1)].timelines;
        let mut timeline = timelines[&fixture::timeline_id(1)].clone();
        let (two, five, none) = (NodeId(2), NodeId(5), Err(CannotPlace::NoReplacement(NodeId(2))));
        let instead = |timeline: &Timeline, node| replacement(&state, timeline, node, |_| true);
        assert_eq!(instead(&timeline, two).unwrap(), [1, 3, 4].map(NodeId).into());
        assert_eq!(instead(&timeline, five), Err(CannotPlace::NoMember(five)));
        assert_eq!(
            replacement(&state, &timeline, two, |node| node != NodeId(4)),
            none
        );
        timeline.leaving.insert(NodeId(4));
        assert_eq!(instead(&timeline, two), none);
        assert_eq!(safekeepers(&state, 3).unwrap(), [1, 2, 4].map(NodeId).into());
        assert_eq!(
            shards(&state, ShardCount::new(1).unwrap(), None).unwrap(),
            [NodeId(12)]
        );

        let drain = |state: &mut State, node: u64, draining| {
            let node = NodeId(node);
            let command = Command::DrainSafekeeper {
                node,
                draining,
                lost: false,
            };
            fixture::apply(state, command).unwrap()
        };
        assert_eq!(drain(&mut state, 1, true), Outcome::Applied);
        assert_eq!(drain(&mut state, 1, true), Outcome::Unchanged);
        assert_eq!(safekeepers(&state, 3).unwrap(), [2, 3, 4].map(NodeId).into());
        timeline.leaving.clear();
        drain(&mut state, 4, true);
        // The only one left is being emptied.
        assert_eq!(replacement(&state, &timeline, two, |_| true), none);
        let branch = |state: &State| branch_safekeepers(state, &timeline, |_| true);
        assert_eq!(branch(&state), Err(CannotPlace::NoReplacement(NodeId(1))));
        drain(&mut state, 4, false);
        assert_eq!(branch(&state), Ok([2, 3, 4].map(NodeId).into()));
        drain(&mut state, 1, false);
        // Named also then: one that begins to be emptied before the branch is recorded is noticed.
        assert_eq!(branch(&state), Ok([1, 2, 3].map(NodeId).into()));

        let few = CannotPlace::TooFewSafekeepers {
            wanted: 5,
            registered: 4,
        };
        assert_eq!(safekeepers(&state, 5), Err(few));
        assert_eq!(
            shards(&State::default(), ShardCount::new(1).unwrap(), None),
            Err(CannotPlace::NoPageserver)
        );
    }

    #[test]
    fn nothing_is_placed_on_a_node_whose_address_another_one_has() {
        let mut state = with_nodes(3, 0);
        let mut instead = fixture::register(4, NodeRole::Safekeeper, 1);
        if let Command::RegisterNode { address, .. } = &mut instead {
            *address = "n1:1".to_owned();
        }
        fixture::apply(&mut state, instead).unwrap();
        assert_eq!(safekeepers(&state, 3).unwrap(), [2, 3, 4].map(NodeId).into());
    }
}
