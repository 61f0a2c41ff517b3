//! The state of the cluster for an operator: what is up, what is wrong, and what to do.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_auth::Principal;
use lakebed_control_client::controller::version_to_wire;
use lakebed_controller_core::health::Process;
use lakebed_controller_core::nodes::protocol_in_use;
use lakebed_controller_core::standing::Standing;
use lakebed_placement::recovery::aftermath;
use lakebed_placement::repair::is_suspended;
use lakebed_placement::{Condition, Conditions, Evacuation, Node, NodeRole, State, TimelineState};
use lakebed_proto::metadata::STATUS_LABELS;
use lakebed_proto::reason::{LabelledStatus, Reason};
use lakebed_proto::v1::{self, StatusLabel, StatusLabels};
use lakebed_types::{NodeId, TenantId};
use tonic::{Request, Response};

use super::Views;
use super::inventory::{hear_controllers, inventory};
use super::lake::job_problems;
use crate::controller::Controller;
use crate::{lock, wire};

const MAX_PROBLEMS: usize = 100;
/// Many would crowd out the problems that caused them.
const MAX_FAILED_ENDPOINTS: usize = 10;

fn problem(what: impl Into<String>, action: impl Into<String>) -> v1::Problem {
    v1::Problem {
        what: what.into(),
        action: action.into(),
    }
}

fn address_only(state: &State, id: NodeId, node: &Node) -> v1::RegisteredNode {
    let role = match node.role {
        NodeRole::Safekeeper => v1::NodeRole::Safekeeper,
        NodeRole::Pageserver => v1::NodeRole::Pageserver,
    };
    v1::RegisteredNode {
        node: Some(wire::location(state, id)),
        role: role.into(),
        draining: node.draining,
        lost: node.lost,
        ..Default::default()
    }
}

/// What a recovery has left for the operator.
fn after_recovery(state: &State) -> impl Iterator<Item = String> {
    const MAX_TENANTS: usize = 20;
    let hold = aftermath::held_until(state, crate::raft_node::unix_micros()).map(|until| {
        format!(
            "after a recovery, nothing is purged or expired until {}; `lakebed recover --from STORE --end-hold` ends that earlier",
            lakebed_input::rfc3339::format(until)
        )
    });
    let tenants = aftermath::left_out(state).take(MAX_TENANTS);
    tenants
        .map(|(_, name)| aftermath::not_recovered(name))
        .chain(hold)
}

/// For a caller that is limited to tenants: the leader, and the work on those tenants.
fn visible_status(
    reader: &Principal,
    status: v1::ControllerStatus,
    labels: &mut StatusLabels,
) -> v1::ControllerStatus {
    let sees = |tenant: &[u8]| TenantId::from_slice(tenant).is_ok_and(|tenant| reader.sees(Some(tenant)));
    let mut waiting_for = Vec::new();
    for (index, label) in std::mem::take(labels).waiting_for {
        if sees(&label.tenant) {
            push(
                &mut waiting_for,
                &mut labels.waiting_for,
                status.waiting_for[index as usize].clone(),
                label,
            );
        }
    }
    v1::ControllerStatus {
        node_id: status.node_id,
        leader_id: status.leader_id,
        term: status.term,
        limited: true,
        waiting_for,
        progress: status
            .progress
            .into_iter()
            .filter(|step| sees(&step.tenant))
            .collect(),
        ..Default::default()
    }
}

fn push<T>(lines: &mut Vec<T>, labels: &mut BTreeMap<u32, StatusLabel>, line: T, label: StatusLabel) {
    labels.insert(lines.len() as u32, label);
    lines.push(line);
}

/// Also without a leader: this is what one looks at then.
pub fn cluster_status(controller: &Controller, addresses_only: bool) -> (v1::ControllerStatus, StatusLabels) {
    let mut labels = StatusLabels::default();
    let raft = controller.raft_status();
    let mut status = v1::ControllerStatus {
        node_id: controller.config.node_id,
        leader_id: controller.known_leader(),
        term: raft.term,
        applied_index: raft.applied,
        ..Default::default()
    };
    if addresses_only {
        let state = controller.raft.state();
        status.nodes = state
            .nodes
            .iter()
            .map(|(id, node)| address_only(&state, *id, node))
            .collect();
        return (status, labels);
    }
    let members = raft
        .voters
        .iter()
        .map(|id| (*id, true))
        .chain(raft.learners.iter().map(|id| (*id, false)));
    status.controllers = members
        .map(|(id, voter)| controller_member(controller, id, voter))
        .collect();
    let (backup, waiting, standing) = (
        controller.backup.borrow().clone(),
        lock(&controller.waiting).clone(),
        controller.standing.borrow().clone(),
    );
    let state = controller.raft.state();
    status.nodes = registered_nodes(controller, &state);
    (status.waiting_for, status.progress) = (waiting.lines, waiting.progress);
    labels.waiting_for = (0..).zip(waiting.labels).collect();
    status.state = state.version().map(version_to_wire);
    status.store = backup.store.clone().unwrap_or_default();
    status.stored_revision = backup.stored.map_or(0, |stored| stored.revision);
    status.protocol = protocol_in_use(&state);
    status.waiting_for.extend(after_recovery(&state));
    status.rebalancing = state.cluster.as_ref().is_some_and(|cluster| cluster.rebalancing);
    let is_incomplete = state.tenants.is_empty() || aftermath::left_out(&state).next().is_some();
    if is_incomplete || matches!(standing, Standing::NeedsRecovery(_)) {
        status.waiting_nodes = controller.core().nodes.running();
    }
    let (mut problems, stray) = (Vec::new(), controller.peers.stray());
    let fault = controller.fault();
    problems.extend(fault.iter().map(|fault| problem(fault, "")));
    match standing {
        _ if stray.is_some() => problems.extend(stray.map(|reason| problem(reason, ""))),
        Standing::Follower if fault.is_some() => {}
        Standing::Follower => {
            let refusals: Vec<String> = raft
                .voters
                .iter()
                .filter_map(|id| controller.peers.refusal(*id))
                .collect();
            let action = match raft.voters.is_empty() || 2 * refusals.len() < raft.voters.len() {
                true => "start the controllers that are down; running computes are not affected",
                false => {
                    "too many have lost their directories: empty the rest too, restart them and run `lakebed recover`"
                }
            };
            problems.push(problem(controller.why_no_leader(), action));
            problems.extend(refusals.into_iter().map(|refusal| problem(refusal, "")));
        }
        Standing::NeedsRecovery(reason) => {
            problems.push(problem(&reason, ""));
            status.needs_recovery = reason;
        }
        Standing::Active(_) => {
            let mut core = controller.core();
            let loads = lakebed_controller_core::drain::list(&mut core, &state).into_iter();
            status
                .waiting_for
                .extend(loads.flat_map(|load| load.waiting_for).take(MAX_FAILED_ENDPOINTS));
            problems.extend(core.agents.shortages().take(MAX_FAILED_ENDPOINTS));
            (status.agents, status.gateways) = (core.agents.list(), core.gateways.list().cloned().collect());
            for finding in core.health.findings().take(MAX_PROBLEMS / 2) {
                let node = match finding.process {
                    Process::Safekeeper(id) | Process::Pageserver(id) => Some(id),
                    _ => None,
                };
                let label = StatusLabel::new(Reason::Unspecified, node);
                push(&mut problems, &mut labels.problems, finding.problem(), label);
            }
            if core.gateways.are_lost() {
                problems.push(problem(
                    "no gateway is running, so applications cannot connect to endpoints",
                    "start one; if that is intended, this is forgotten after an hour",
                ));
            }
            problems.extend(
                core.agents
                    .failed()
                    .take(MAX_FAILED_ENDPOINTS)
                    .map(|(name, reason)| {
                        problem(
                            format!("endpoint {name} has failed: {reason}"),
                            format!("remove the cause, and run `lakebed endpoint start {name}`"),
                        )
                    }),
            );
            let snapshots = core.snapshots.problems(&state, crate::raft_node::unix_micros());
            problems.extend(snapshots.into_iter().take(MAX_FAILED_ENDPOINTS));
            drop(core);
            status.lake_workers = controller.core().workers.list(&state);
            status.lake_jobs = state.jobs().count() as u32;
            for (found, reason) in job_problems(Views::of(controller), &state) {
                let label = StatusLabel::new(reason, None);
                push(&mut status.lake_problems, &mut labels.lake_problems, found, label);
            }
            problems.extend(
                status
                    .lake_workers
                    .iter()
                    .filter(|worker| !worker.alive)
                    .map(|worker| {
                        problem(
                            format!("lake worker {} is down", worker.name),
                            "start it; other workers take over its jobs, and it is forgotten after an hour",
                        )
                    }),
            );
            problems.extend(status.agents.iter().filter(|agent| !agent.alive).map(|agent| {
                problem(
                    format!("agent {} is down", agent.name),
                    "start it; other agents take over its endpoints, and it is forgotten after an hour",
                )
            }));
            for member in status
                .controllers
                .iter()
                .filter(|member| member.liveness() == v1::Liveness::Down)
            {
                let id = member.node_id;
                if let Some(refusal) = controller.peers.refusal(id) {
                    problems.push(problem(format!("controller {id} is down: {refusal}"), ""));
                    continue;
                }
                let reason = controller.fitness.borrow().unfit_peers.get(&id).cloned();
                if let Some(reason) = reason.filter(|reason| !reason.is_empty()) {
                    problems.push(problem(format!("controller {id} serves no requests"), reason));
                    continue;
                }
                problems.push(problem(format!("controller {id} is down"), format!("check its log and network; start it, with an empty directory if its disk is lost, or run `lakebed controller remove {id}`")));
            }
            let action = "give the controllers the store's credentials, or set `store` in [controller]; until then only their directories hold the names of tenants and branches";
            match (backup.error, backup.store) {
                (Some(error), _) => problems.push(problem(error, action)),
                (None, None) if !state.tenants.is_empty() => problems.push(problem(
                    "the controllers' state is not backed up: no node has reported an object store",
                    action,
                )),
                _ => {}
            }
            add_cluster_problems(controller, &state, &status.nodes, &mut problems, &mut labels);
            problems.extend(controller.key_problems(&state));
            problems.extend(controller.credential_problems.list());
        }
        _ => {}
    }
    problems.truncate(MAX_PROBLEMS);
    labels
        .problems
        .retain(|index, _| (*index as usize) < MAX_PROBLEMS);
    status.problems = problems;
    (status, labels)
}

fn controller_member(controller: &Controller, id: u64, voter: bool) -> v1::ControllerMember {
    let member = controller.member(id);
    let liveness = match id == controller.config.node_id
        || controller.is_working(id) && controller.peers.refusal(id).is_none()
    {
        true => v1::Liveness::Up,
        false => v1::Liveness::Down,
    };
    let (address, zone) = member
        .map(|member| (member.address, member.zone))
        .unwrap_or_default();
    v1::ControllerMember {
        node_id: id,
        address,
        zone,
        voter,
        liveness: liveness.into(),
    }
}

pub fn registered_nodes(controller: &Controller, state: &State) -> Vec<v1::RegisteredNode> {
    let loads = state.loads();
    let leads = *controller.standing.borrow() != Standing::Follower;
    let mut leftovers: BTreeMap<NodeId, u64> = BTreeMap::new();
    for timeline in state
        .tenants
        .values()
        .flat_map(|tenant| tenant.timelines.values())
    {
        let unneeded = match timeline.state {
            TimelineState::Deleting => &timeline.keepers() | &timeline.leaving,
            _ if timeline.may_delete_on_leaving() => timeline.leaving.clone(),
            _ => continue,
        };
        // A node that is up deletes them in a moment.
        for node in unneeded
            .into_iter()
            .filter(|node| !controller.condition(*node).is_up())
        {
            *leftovers.entry(node).or_default() += 1;
        }
    }
    let describe = |(id, node): (&NodeId, &Node)| {
        let nodes = &controller.core().nodes;
        let (silence, report) = (nodes.silence(*id), nodes.report(*id).cloned().unwrap_or_default());
        let liveness = match nodes.condition(*id) {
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

fn add_cluster_problems(
    controller: &Controller,
    state: &State,
    nodes: &[v1::RegisteredNode],
    problems: &mut Vec<v1::Problem>,
    labels: &mut StatusLabels,
) {
    let conditions = controller.conditions(state);
    let old = controller.core().nodes.not_upgraded(state);
    if state.cluster.is_none() {
        let ids: Vec<String> = old.iter().map(NodeId::to_string).collect();
        let what = format!(
            "the upgrade is incomplete: nodes {} do not run this release yet",
            ids.join(", ")
        );
        problems.push(problem(
            what,
            "upgrade them; failover, backups, undelete and more controllers start then",
        ));
    }
    let is_automatic = controller.config.auto_repair && state.cluster.is_some();
    let is_suspended = is_automatic && is_suspended(state, &conditions);
    if is_suspended {
        problems.push(problem(
            "failover is suspended, because most nodes send no heartbeats",
            "check the network to the controllers; `lakebed node drain ID` empties a node that is really down",
        ));
    }
    problems.extend(without_quorum(state, &conditions));
    for ((id, node), shown) in state.nodes.iter().zip(nodes) {
        let found = node_problem(
            controller,
            (state, &conditions),
            (*id, node),
            shown,
            is_automatic && !is_suspended,
        );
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
    controller: &Controller,
    (state, conditions): (&State, &Conditions),
    (id, node): (NodeId, &Node),
    shown: &v1::RegisteredNode,
    is_automatic: bool,
) -> Option<(v1::Problem, Reason)> {
    let uncoded = |problem| Some((problem, Reason::Unspecified));
    let (role, items) = match node.role {
        NodeRole::Safekeeper => ("safekeeper", "branches"),
        NodeRole::Pageserver => ("pageserver", "shards"),
    };
    let (condition, load) = (conditions.of(id), shown.load);
    if node.lost && load == 0 {
        return None;
    }
    if let Some(address) = controller.core().nodes.duplicate(id) {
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
            && conditions.of(*other) <= Condition::Flapping
    };
    let open: Vec<NodeId> = state.nodes.keys().copied().filter(is_open).collect();
    let timelines = || {
        state
            .tenants
            .values()
            .flat_map(|tenant| tenant.timelines.values())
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
            format!("no data depends on it; start it again, or run `lakebed node decommission {id}{lost}`")
        }
        _ if is_stuck => format!("start it again, or start another {role} to take its {items}"),
        _ if !is_automatic && node.evacuation.is_none() => {
            format!("start it again, or run `lakebed node drain {id}`")
        }
        (true, NodeRole::Safekeeper) if condition < Condition::Gone && node.evacuation.is_none() => {
            let left = Duration::from_secs(controller.config.safekeeper_timeout_s)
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

pub async fn get_status(
    controller: &Controller,
    reader: &Principal,
    request: Request<v1::GetControllerStatusRequest>,
) -> Response<v1::ControllerStatus> {
    let (wants_labels, request) = (
        request.metadata().contains_key(STATUS_LABELS),
        request.into_inner(),
    );
    let (mut status, mut labels) = cluster_status(controller, request.addresses_only);
    if !reader.sees(None) {
        status = visible_status(reader, status, &mut labels);
    } else if request.inventory && status.leader_id == status.node_id {
        hear_controllers(controller, &status.controllers).await;
        status.inventory = inventory(controller, &status);
    }
    LabelledStatus::encode(status, wants_labels.then_some(labels))
}

fn without_quorum(state: &State, conditions: &Conditions) -> Option<v1::Problem> {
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
