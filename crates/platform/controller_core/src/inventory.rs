//! The processes of the cluster, and the sets of safekeepers that its branches use.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_placement::State;
use lakebed_proto::v1::{self, EndpointState, Liveness};
use lakebed_types::NodeId;

use crate::{Leader, roster};

const MAX_GROUPS: usize = 10_000;

/// A node's role, as the names of processes have it.
pub fn role_name(role: v1::NodeRole) -> &'static str {
    match role {
        v1::NodeRole::Safekeeper => "safekeeper",
        _ => "pageserver",
    }
}

/// The processes of a status with their vitals and computes, and whether the leader has had time to hear from all.
pub fn processes(
    core: &mut Leader,
    state: &State,
    status: &v1::ControllerStatus,
) -> (Vec<v1::ProcessInfo>, bool) {
    let mut computes: BTreeMap<String, Vec<v1::RunningCompute>> = BTreeMap::new();
    for found in state.endpoints() {
        let Some(agent) = &found.endpoint.agent else {
            continue;
        };
        let running = core.agents.status(Some(agent), found.name.as_str());
        if running.state() == EndpointState::Running {
            let branch = core.index.branch(found);
            computes
                .entry(roster::name("agent", agent))
                .or_default()
                .push(v1::RunningCompute {
                    tenant: found.tenant.1.name.to_string(),
                    branch: branch.map(ToString::to_string).unwrap_or_default(),
                    endpoint: found.name.to_string(),
                    admin: running.admin,
                });
        }
    }
    let mut processes = listed(status);
    let complete = !core.agents.is_new() && processes.iter().all(|process| process.up.is_some());
    for process in &mut processes {
        core.roster.complete(process);
        process.computes = computes.remove(&process.name).unwrap_or_default();
    }
    (processes, complete)
}

/// All but the nodes that were declared lost.
fn listed(status: &v1::ControllerStatus) -> Vec<v1::ProcessInfo> {
    let process = |role: &str, id: &dyn std::fmt::Display, address: &str, zone: &str, up| v1::ProcessInfo {
        role: role.to_owned(),
        name: roster::name(role, id),
        address: address.to_owned(),
        zone: zone.to_owned(),
        up,
        ..Default::default()
    };
    let up = |liveness: Liveness| (liveness != Liveness::Unspecified).then_some(liveness == Liveness::Up);
    let mut all = Vec::new();
    for member in &status.controllers {
        all.push(process(
            "controller",
            &member.node_id,
            &member.address,
            &member.zone,
            up(member.liveness()),
        ));
    }
    for node in status.nodes.iter().filter(|node| !node.lost) {
        let place = node.node.clone().unwrap_or_default();
        all.push(v1::ProcessInfo {
            version: node.version.clone(),
            ..process(
                role_name(node.role()),
                &place.node_id,
                &place.address,
                &node.zone,
                up(node.liveness()),
            )
        });
    }
    for agent in &status.agents {
        all.push(v1::ProcessInfo {
            version: agent.version.clone(),
            ..process(
                "agent",
                &agent.name,
                &agent.address,
                &agent.zone,
                Some(agent.alive),
            )
        });
    }
    for worker in &status.lake_workers {
        all.push(v1::ProcessInfo {
            version: worker.version.clone(),
            ..process("lake", &worker.name, "", &worker.zone, Some(worker.alive))
        });
    }
    for gateway in &status.gateways {
        all.push(process(
            "gateway",
            &gateway.address,
            &gateway.address,
            &gateway.zone,
            Some(true),
        ));
    }
    all
}

/// The largest groups, and how many are omitted. During a membership change, a branch counts with the set that is to stay.
pub fn safekeeper_groups(state: &State) -> (Vec<v1::SafekeeperGroup>, u64) {
    let mut groups: BTreeMap<&BTreeSet<NodeId>, v1::SafekeeperGroup> = BTreeMap::new();
    for (_, tenant) in state.live_tenants() {
        for (branch, timeline) in &tenant.branches {
            let members = tenant.timelines[timeline].safekeepers.to_stay();
            let group = groups.entry(members).or_insert_with(|| v1::SafekeeperGroup {
                safekeepers: members.iter().map(|id| roster::name("safekeeper", id)).collect(),
                branches: 0,
                example: format!("{}/{branch}", tenant.name),
            });
            group.branches += 1;
        }
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|group| std::cmp::Reverse(group.branches));
    let omitted = groups.len().saturating_sub(MAX_GROUPS) as u64;
    groups.truncate(MAX_GROUPS);
    (groups, omitted)
}
