//! Which safekeepers are replaced.

use lakebed_types::NodeId;

use crate::change::Change;
use crate::command::Command;
use crate::fleet::Fleet;
use crate::liveness::{Condition, Conditions};
use crate::state::{NodeRole, State, Timeline, TimelineState};

/// Membership changes in progress at a time. Each copies WAL, and needs a proposer if its branch has no compute.
const MAX_CHANGES: usize = 8;

pub(super) fn plan(state: &State, conditions: &Conditions, automatic: bool) -> Vec<Command> {
    let active = || {
        let all = state.timelines_with_ids();
        all.filter(|(_, _, timeline)| timeline.state == TimelineState::Active)
    };
    // Without a quorum a change can neither start nor finish.
    let has_quorum = |timeline: &Timeline| timeline.safekeepers.is_quorum(|node| conditions.of(node).is_up());
    let (mut commands, mut room) = (Vec::new(), MAX_CHANGES);
    for (tenant, id, timeline) in active().filter(|(_, _, timeline)| timeline.is_changing()) {
        let set = &timeline.safekeepers;
        let newcomers = &timeline.keepers() - &set.current;
        // An operator's change waits for its own deadline.
        if automatic
            && !timeline.pinned
            && newcomers
                .iter()
                .any(|node| conditions.of(*node) >= Condition::LongDown)
        {
            commands.push(Command::AbortSafekeeperChange {
                tenant,
                timeline: id,
                generation: set.generation,
            });
        } else if has_quorum(timeline) {
            room = room.saturating_sub(1);
        }
    }
    let mut fleet = Fleet::new(state, conditions, NodeRole::Safekeeper);
    let steady_zones = fleet.steady_zones();
    let must_leave = |node: &NodeId| {
        let evacuated = state
            .nodes
            .get(node)
            .is_some_and(|known| known.evacuation.is_some());
        evacuated || automatic && conditions.of(*node) == Condition::Gone
    };
    // Restoring redundancy comes before spreading.
    for spreading in [false, true] {
        if spreading && (!automatic || steady_zones.len() < 2) {
            break;
        }
        let mut changes = Vec::new();
        for (tenant, id, timeline) in active().filter(|(_, _, timeline)| !timeline.is_changing()) {
            if changes.len() >= room {
                break;
            }
            let members = &timeline.safekeepers.current;
            let counts = if spreading {
                fleet.zone_counts(members)
            } else {
                Vec::new()
            };
            let leaver = match members.iter().find(|node| must_leave(node)) {
                Some(node) if !spreading => Some(*node),
                None if spreading
                    && !timeline.pinned
                    && members.iter().all(|node| conditions.of(*node).is_up()) =>
                {
                    let emptiest = steady_zones
                        .iter()
                        .map(|zone| counts[*zone])
                        .min()
                        .unwrap_or(usize::MAX);
                    let crowded = members
                        .iter()
                        .filter_map(|node| fleet.slot(*node))
                        .filter(|slot| counts[slot.zone].saturating_sub(emptiest) >= 2);
                    crowded.max_by_key(|slot| slot.load).map(|slot| slot.id)
                }
                _ => None,
            };
            let Some(leaver) = leaver.filter(|_| has_quorum(timeline)) else {
                continue;
            };
            let mut set: Vec<NodeId> = members.iter().copied().filter(|node| *node != leaver).collect();
            let crowding = |node: NodeId| fleet.slot(node).map_or(0, |slot| counts[slot.zone]);
            let allowed = |node: NodeId| {
                !members.contains(&node)
                    && !timeline.leaving.contains(&node)
                    && (!spreading || crowding(node) + 2 <= crowding(leaver))
            };
            let Some(joiner) = fleet.best(
                &set,
                if spreading {
                    Condition::Steady
                } else {
                    Condition::Up
                },
                allowed,
            ) else {
                continue;
            };
            fleet.shift(Some(leaver), Some(joiner));
            set.push(joiner);
            let generation = timeline.safekeepers.generation;
            changes.push(
                Change::ReplaceSafekeeper {
                    tenant,
                    timeline: id,
                    generation,
                    safekeepers: set.into_iter().collect(),
                }
                .into(),
            );
        }
        room -= changes.len();
        commands.append(&mut changes);
    }
    commands
}
