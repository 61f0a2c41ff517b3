//! Safekeepers and pageservers in the cluster's status.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_placement::liveness::Timeouts;
use lakebed_placement::repair::is_suspended;
use lakebed_placement::{Condition, Conditions, Evacuation, Node, NodeRole, State, TimelineState};
use lakebed_proto::reason::Reason;
use lakebed_proto::v1::{self, StatusLabel, StatusLabels};
use lakebed_types::NodeId;

use super::{problem, push};
use crate::nodes::Nodes;

/// Where a node is, for an answer.
pub fn location(state: &State, node: NodeId) -> v1::NodeLocation {
    v1::NodeLocation {
        node_id: node.0,
        address: state.address(node).unwrap_or_default().to_owned(),
    }
}

/// Adds a line for each safekeeper that has missed the creation of one of its timelines, which it cannot know itself.
pub fn add_missed_creations(state: &State, lines: &mut Vec<String>, labels: &mut StatusLabels) {
    /// Keeps the labels below the limit on metadata.
    const MAX_NODES: usize = 256;
    let timelines = state.timelines();
    let nodes: BTreeSet<&NodeId> = timelines
        .filter(|timeline| timeline.state == TimelineState::Active && timeline.deleted.is_none())
        .flat_map(|timeline| timeline.safekeepers.current.difference(&timeline.created_on))
        .collect();
    for node in nodes.into_iter().take(MAX_NODES) {
        let line = format!("safekeeper {node} lacks a branch that was created while it was unavailable");
        let label = StatusLabel::new(Reason::Unspecified, Some(*node));
        push(lines, &mut labels.waiting_for, line, label);
    }
}

/// What the state says of a node.
pub fn address_only(state: &State, id: NodeId, node: &Node) -> v1::RegisteredNode {
    let role = match node.role {
        NodeRole::Safekeeper => v1::NodeRole::Safekeeper,
        NodeRole::Pageserver => v1::NodeRole::Pageserver,
    };
    v1::RegisteredNode {
        node: Some(location(state, id)),
        role: role.into(),
        draining: node.draining,
        lost: node.lost,
        ..Default::default()
    }
}

/// A copy of what the leader has heard, so that scanning all timelines does not block heartbeats.
pub struct NodeReports {
    conditions: Conditions,
    /// Each node's last heartbeat, and its age.
    last: BTreeMap<NodeId, (Duration, v1::RegisterNodeRequest)>,
    duplicates: BTreeMap<NodeId, String>,
    not_upgraded: Vec<NodeId>,
    replace_after: Duration,
}

impl NodeReports {
    /// For the nodes of `state`.
    pub fn new(nodes: &Nodes, state: &State, timeouts: Timeouts) -> NodeReports {
        let ids = || state.nodes.keys().copied();
        let last = |id| (nodes.silence(id), nodes.report(id).cloned().unwrap_or_default());
        NodeReports {
            conditions: nodes.conditions(state),
            last: ids().map(|id| (id, last(id))).collect(),
            duplicates: ids().filter_map(|id| Some((id, nodes.duplicate(id)?))).collect(),
            not_upgraded: nodes.not_upgraded(state),
            replace_after: timeouts.gone,
        }
    }

    /// All nodes, by ID. Only a controller that `leads` knows which are up.
    pub fn list(&self, state: &State, leads: bool) -> Vec<v1::RegisteredNode> {
        let loads = state.loads();
        let mut leftovers: BTreeMap<NodeId, u64> = BTreeMap::new();
        for timeline in state.timelines() {
            let unneeded = match timeline.state {
                TimelineState::Deleting => &timeline.keepers() | &timeline.leaving,
                _ if timeline.may_delete_on_leaving() => timeline.leaving.clone(),
                _ => continue,
            };
            // A node that is up deletes them in a moment.
            for node in unneeded
                .into_iter()
                .filter(|node| !self.conditions.of(*node).is_up())
            {
                *leftovers.entry(node).or_default() += 1;
            }
        }
        let describe = |(id, node): (&NodeId, &Node)| {
            let (silence, report) = self.last.get(id).cloned().unwrap_or_default();
            let liveness = match self.conditions.of(*id) {
                condition if leads && condition.is_up() => v1::Liveness::Up,
                condition if leads && condition.is_down() => v1::Liveness::Down,
                _ => v1::Liveness::Unspecified,
            };
            v1::RegisteredNode {
                zone: node.zone.clone(),
                liveness: liveness.into(),
                silent_ms: if leads { silence.as_millis() as u64 } else { 0 },
                load: loads.get(id).map_or(0, |load| *load as u64),
                lag_bytes: report.lag_bytes,
                problem: report.problem,
                version: report.version,
                decommissioning: node.evacuation == Some(Evacuation::Decommission),
                incarnation: node.incarnation,
                leftovers: leftovers.get(id).copied().unwrap_or(0),
                ..address_only(state, *id, node)
            }
        };
        state.nodes.iter().map(describe).collect()
    }

    /// Adds the problems of the `nodes` that [`list`](Self::list) has returned.
    pub fn add_problems(
        &self,
        state: &State,
        auto_repair: bool,
        nodes: &[v1::RegisteredNode],
        problems: &mut Vec<v1::Problem>,
        labels: &mut StatusLabels,
    ) {
        if state.cluster.is_none() {
            let ids: Vec<String> = self.not_upgraded.iter().map(NodeId::to_string).collect();
            let what = format!(
                "the upgrade is incomplete: nodes {} do not run this release yet",
                ids.join(", ")
            );
            problems.push(problem(
                what,
                "upgrade them; failover, backups, undelete and more controllers start then",
            ));
        }
        let is_automatic = auto_repair && state.cluster.is_some();
        let is_suspended = is_automatic && is_suspended(state, &self.conditions);
        if is_suspended {
            problems.push(problem(
                "failover is suspended, because most nodes send no heartbeats",
                "check the network to the controllers; `lakebed node drain ID` empties a node that is really down",
            ));
        }
        problems.extend(without_quorum(state, &self.conditions));
        for ((id, node), shown) in state.nodes.iter().zip(nodes) {
            let found = self.node_problem(state, (*id, node), shown, is_automatic && !is_suspended);
            if let Some((found, reason)) = found {
                push(
                    problems,
                    &mut labels.problems,
                    found,
                    StatusLabel::new(reason, Some(*id)),
                );
            }
        }
    }

    fn node_problem(
        &self,
        state: &State,
        (id, node): (NodeId, &Node),
        shown: &v1::RegisteredNode,
        is_automatic: bool,
    ) -> Option<(v1::Problem, Reason)> {
        let uncoded = |problem| Some((problem, Reason::Unspecified));
        let (role, items) = match node.role {
            NodeRole::Safekeeper => ("safekeeper", "branches"),
            NodeRole::Pageserver => ("pageserver", "shards"),
        };
        let (condition, load) = (self.conditions.of(id), shown.load);
        if node.lost && load == 0 {
            return None;
        }
        if let Some(address) = self.duplicates.get(&id) {
            return uncoded(problem(
                format!("a second pageserver, at {address}, has node_id {id} and is not admitted"),
                "give it its own node_id",
            ));
        }
        if !condition.is_down() && !shown.problem.is_empty() {
            return uncoded(problem(format!("{role} {id}: {}", shown.problem), ""));
        }
        if !(condition.is_down() || node.evacuation.is_some() && load > 0) {
            return None;
        }
        let is_open = |other: &NodeId| {
            state.nodes[other].role == node.role
                && !state.is_draining(*other)
                && self.conditions.of(*other) <= Condition::Flapping
        };
        let open: Vec<NodeId> = state.nodes.keys().copied().filter(is_open).collect();
        let timelines = || {
            state
                .timelines()
                .filter(|timeline| timeline.state == TimelineState::Active)
        };
        let served = || timelines().filter(|timeline| timeline.safekeepers.members().contains(&id));
        let (is_needed, is_stuck) = match node.role {
            NodeRole::Pageserver => (load > 0, open.is_empty()),
            NodeRole::Safekeeper => (
                served().next().is_some(),
                served().any(|timeline| {
                    open.iter()
                        .all(|other| timeline.safekeepers.current.contains(other))
                }),
            ),
        };
        if !condition.is_down() {
            let what = format!("{role} {id} cannot be drained: no other {role} can take its {items}");
            let action = format!("start another {role}, or run `lakebed node drain {id} --undo`");
            return is_stuck.then(|| (problem(what, action), Reason::DrainBlocked));
        }
        let lost = if node.role == NodeRole::Safekeeper {
            " --lost"
        } else {
            ""
        };
        let action = match (is_needed, node.role) {
            (false, _) => {
                format!(
                    "no data depends on it; start it again, or run `lakebed node decommission {id}{lost}`"
                )
            }
            _ if is_stuck => format!("start it again, or start another {role} to take its {items}"),
            _ if !is_automatic && node.evacuation.is_none() => {
                format!("start it again, or run `lakebed node drain {id}`")
            }
            (true, NodeRole::Safekeeper) if condition < Condition::Gone && node.evacuation.is_none() => {
                let left = self
                    .replace_after
                    .saturating_sub(Duration::from_millis(shown.silent_ms));
                format!(
                    "start it again; otherwise it is replaced in {} s, or at once by `lakebed node drain {id}`",
                    left.as_secs()
                )
            }
            _ => format!("its {items} are moving to other {role}s"),
        };
        uncoded(problem(
            format!("{role} {id} is down, silent for {} s", shown.silent_ms / 1000),
            action,
        ))
    }
}

fn without_quorum(state: &State, conditions: &Conditions) -> Option<v1::Problem> {
    state.nodes.keys().find(|node| conditions.of(**node).is_down())?;
    let mut stalled = state.tenants.values().flat_map(|tenant| {
        let has_quorum = |timeline| {
            tenant.timelines[timeline]
                .safekeepers
                .is_quorum(|node| !conditions.of(node).is_down())
        };
        tenant
            .branches
            .iter()
            .filter(move |(_, timeline)| !has_quorum(*timeline))
            .map(|(name, _)| (&tenant.name, name))
    });
    let (tenant, branch) = stalled.next()?;
    let what = match stalled.count() {
        0 => format!("branch {tenant}/{branch} has no quorum of safekeepers and cannot commit"),
        more => format!(
            "{tenant}/{branch} and {more} more branches have no quorum of safekeepers and cannot commit"
        ),
    };
    Some(problem(what, "start the safekeepers that are down"))
}
