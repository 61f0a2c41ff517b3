//! What the leader changes without being asked: failover, evacuation, spreading and rebalancing.
//!
//! These rules prevent storms of moves:
//!
//! * Nothing moves while most of the nodes that hold data are silent. The leader is then the likelier fault.
//! * Data moves without need only to a [steady](Condition::Steady) node, a few items at a time, and only if that strictly
//!   improves the spread. So a flapping node loses its shards once, and optional moves come to an end.

mod safekeepers;
mod shards;

use std::collections::BTreeSet;

use lakebed_types::{NodeId, TenantId};

use crate::change::{Change, ShardMove};
use crate::choose::ExtraLoads;
use crate::command::Command;
use crate::liveness::{Condition, Conditions};
use crate::plan::Observed;
use crate::state::{Evacuation, NodeRole, State, Tenant, Timeline};

/// The most moves in one command.
pub const MAX_MOVES: usize = 1000;

/// The commands to propose now. With `automatic` off, only those that carry out an operator's request.
pub fn repair(state: &State, observed: &Observed, conditions: &Conditions, automatic: bool) -> Vec<Command> {
    weighted_repair(state, observed, conditions, automatic, None)
}

/// As [`repair`]. With `extra`, a rebalance only spreads each tenant, and the caller evens out the pageservers before it ends.
pub fn weighted_repair(
    state: &State,
    observed: &Observed,
    conditions: &Conditions,
    automatic: bool,
    extra: Option<&ExtraLoads>,
) -> Vec<Command> {
    if state.cluster.is_none() {
        return Vec::new();
    }
    let automatic = automatic && !is_suspended(state, conditions);
    commands(state, observed, conditions, automatic, extra)
}

fn commands(
    state: &State,
    observed: &Observed,
    conditions: &Conditions,
    automatic: bool,
    extra: Option<&ExtraLoads>,
) -> Vec<Command> {
    let mut commands = shards::plan(state, observed, conditions, automatic, extra);
    commands.extend(safekeepers::plan(state, conditions, automatic));
    let loads = std::cell::LazyCell::new(|| state.loads());
    for (&node, known) in &state.nodes {
        // A running node would register again as a new one.
        let stopped = known.evacuation == Some(Evacuation::Decommission) && conditions.of(node).is_down();
        if stopped && !known.lost && loads.get(&node) == Some(&0) {
            commands.push(Change::RemoveNode { node }.into());
        }
    }
    commands
}

/// The commands that empty `sick` nodes, which are up but cannot work, onto `spares`.
pub fn relieve(
    state: &State,
    conditions: &Conditions,
    sick: &BTreeSet<NodeId>,
    spares: &BTreeSet<NodeId>,
) -> Vec<Command> {
    if sick.is_empty() || state.cluster.is_none() || is_suspended(state, conditions) {
        return Vec::new();
    }
    let mut conditions = conditions.clone();
    for (node, condition) in &mut conditions.0 {
        // The nodes that are down are left to `repair`.
        *condition = match (sick.contains(node), spares.contains(node)) {
            (true, _) => Condition::Gone,
            (_, true) => (*condition).min(Condition::Unknown),
            _ => (*condition).clamp(Condition::Impaired, Condition::Unknown),
        };
    }
    let mut commands = Vec::from_iter(shards::fail_over(state, &conditions));
    if sick.iter().any(|node| {
        state
            .nodes
            .get(node)
            .is_some_and(|node| node.role == NodeRole::Safekeeper)
    }) {
        commands.extend(safekeepers::plan(state, &conditions, true));
    }
    commands
}

/// Whether more than half of the nodes that hold data are down, not counting those that an operator has given up.
pub fn is_suspended(state: &State, conditions: &Conditions) -> bool {
    if !state
        .nodes
        .keys()
        .any(|node| conditions.of(*node).is_down() && !state.is_draining(*node))
    {
        return false;
    }
    let holders = state
        .loads()
        .into_iter()
        .filter(|(node, load)| *load > 0 && !state.is_draining(*node));
    let holders: Vec<Condition> = holders.map(|(node, _)| conditions.of(node)).collect();
    2 * holders.iter().filter(|condition| condition.is_down()).count() > holders.len()
}

/// The first [`MAX_MOVES`] moves that a rebalance by [`repair`] would make.
pub fn rebalance_preview(state: &State, conditions: &Conditions) -> Vec<ShardMove> {
    shards::preview(state, conditions, None)
}

/// The same for [`weighted_repair`].
pub fn spread_preview(state: &State, conditions: &Conditions, extra: &ExtraLoads) -> Vec<ShardMove> {
    shards::preview(state, conditions, Some(extra))
}

impl Tenant {
    /// A copy with one timeline for each way in which its timelines are placed.
    fn placement(&self) -> Tenant {
        let mut seen = BTreeSet::new();
        let distinct = self.timelines.iter().filter(|(_, it)| {
            it.is_changing() || seen.insert((it.state, &it.safekeepers.current, &it.leaving, it.pinned))
        });
        Tenant {
            name: self.name.clone(),
            shards: self.shards.clone(),
            split: self.split.clone(),
            former: self.former.clone(),
            branches: Default::default(),
            timelines: distinct.map(|(id, it)| (*id, it.clone())).collect(),
            secondaries: self.secondaries.clone(),
            encryption: None,
            ..*self
        }
    }
}

/// Whether a shard is being attached or safekeepers are changing. That holds back repairs, also those of other tenants.
pub fn is_in_motion(id: TenantId, tenant: &Tenant, observed: &Observed, conditions: &Conditions) -> bool {
    shards::is_attaching(id, tenant, observed, conditions)
        || tenant.timelines.values().any(Timeline::is_changing)
}

/// Whether a change of these tenants may call for a [`repair`]. The last one must have been empty and not
/// [suspended](is_suspended), with no tenant [in motion](is_in_motion), and nodes and conditions must be the same.
pub fn is_needed(
    state: &State,
    tenants: &BTreeSet<TenantId>,
    observed: &Observed,
    conditions: &Conditions,
    automatic: bool,
) -> bool {
    let copy = |id: &TenantId| Some((*id, state.tenants.get(id)?.placement()));
    // Without the other tenants, no budget is used up, so this part gets every repair that it would get among them.
    let part = State {
        nodes: state.nodes.clone(),
        tenants: tenants.iter().filter_map(copy).collect(),
        ..State::default()
    };
    let mut all = part.tenants.iter();
    all.any(|(id, tenant)| is_in_motion(*id, tenant, observed, conditions))
        || is_suspended(&part, conditions)
        || !commands(&part, observed, conditions, automatic, None).is_empty()
}
#[cfg(test)]
mod tests;
