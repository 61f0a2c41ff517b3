//! The nodes of one role as candidates for placement. Nodes without a zone share one unnamed zone.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::NodeId;

use crate::choose::ExtraLoads;
use crate::liveness::{Condition, Conditions};
use crate::state::{NodeRole, State};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot {
    pub id: NodeId,
    /// Index of its zone.
    pub zone: usize,
    pub condition: Condition,
    /// It has an address and is not draining.
    pub open: bool,
    pub load: usize,
}

/// A working copy, so that one plan accounts for its own moves.
#[derive(Clone, Debug)]
pub(crate) struct Fleet {
    /// By ID.
    slots: Vec<Slot>,
    zones: usize,
}

/// How many members of a set each zone and node has.
pub(crate) struct Spread {
    pub zones: Vec<usize>,
    /// In the order of [`Fleet::slots`].
    pub nodes: Vec<usize>,
}

impl Fleet {
    pub fn new(state: &State, conditions: &Conditions, role: NodeRole) -> Fleet {
        let (mut zones, loads) = (BTreeMap::new(), state.loads_of(role == NodeRole::Safekeeper));
        let mut slots = Vec::new();
        for (&id, node) in state.nodes.iter().filter(|(_, node)| node.role == role) {
            let next = zones.len();
            slots.push(Slot {
                id,
                zone: *zones.entry(&node.zone).or_insert(next),
                condition: conditions.of(id),
                open: !node.draining && !node.address.is_empty(),
                load: loads.get(&id).copied().unwrap_or(0),
            });
        }
        Fleet {
            slots,
            zones: zones.len(),
        }
    }

    pub fn slots(&self) -> &[Slot] {
        &self.slots
    }

    pub fn index(&self, node: NodeId) -> Option<usize> {
        self.slots.binary_search_by_key(&node, |slot| slot.id).ok()
    }

    pub fn slot(&self, node: NodeId) -> Option<&Slot> {
        self.index(node).map(|at| &self.slots[at])
    }

    pub fn open_nodes(&self) -> usize {
        self.slots.iter().filter(|slot| slot.open).count()
    }

    /// The zones with a node that data may be moved to without need.
    pub fn steady_zones(&self) -> BTreeSet<usize> {
        let steady = self
            .slots
            .iter()
            .filter(|slot| slot.open && slot.condition == Condition::Steady);
        steady.map(|slot| slot.zone).collect()
    }

    /// Accounts for one shard or timeline.
    pub fn shift(&mut self, from: Option<NodeId>, to: Option<NodeId>) {
        if let Some(at) = from.and_then(|node| self.index(node)) {
            self.slots[at].load = self.slots[at].load.saturating_sub(1);
        }
        if let Some(at) = to.and_then(|node| self.index(node)) {
            self.slots[at].load += 1;
        }
    }

    pub fn add_loads(&mut self, extra: &ExtraLoads) {
        for slot in &mut self.slots {
            slot.load += extra.get(&slot.id).unwrap_or(&0);
        }
    }

    pub fn clear_loads(&mut self) {
        self.slots.iter_mut().for_each(|slot| slot.load = 0);
    }

    /// Members of `set` in each zone.
    pub fn zone_counts<'a>(&self, set: impl IntoIterator<Item = &'a NodeId>) -> Vec<usize> {
        let mut zones = vec![0; self.zones];
        set.into_iter()
            .filter_map(|node| self.slot(*node))
            .for_each(|slot| zones[slot.zone] += 1);
        zones
    }

    pub fn spread(&self, set: &[NodeId]) -> Spread {
        let mut nodes = vec![0; self.slots.len()];
        set.iter()
            .filter_map(|node| self.index(*node))
            .for_each(|at| nodes[at] += 1);
        Spread {
            zones: self.zone_counts(set),
            nodes,
        }
    }

    /// The best node to join `set` among those that are open, `allowed` and no worse than `worst`: the healthiest, then the
    /// one in the zone and on the node with the fewest of the set, then the least loaded.
    pub fn best(&self, set: &[NodeId], worst: Condition, allowed: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let spread = self.spread(set);
        let candidates = self
            .slots
            .iter()
            .zip(&spread.nodes)
            .filter(|(slot, _)| slot.open && slot.condition <= worst && allowed(slot.id));
        // A node that has just started is as good as a steady one: it is usually the emptiest.
        let best = candidates.min_by_key(|(slot, held)| {
            (
                slot.condition.max(Condition::Up),
                spread.zones[slot.zone],
                **held,
                slot.load,
            )
        });
        best.map(|(slot, _)| slot.id)
    }
}
