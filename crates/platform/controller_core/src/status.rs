//! The parts of the cluster's status that follow from the state and from heartbeats.

pub mod nodes;

use std::collections::BTreeMap;

use lakebed_placement::State;
use lakebed_proto::reason::Reason;
use lakebed_proto::v1::{self, StatusLabel, StatusLabels};
use lakebed_types::TenantId;

use crate::health::Process;
use crate::{Leader, drain};

const MAX_PROBLEMS: usize = 100;
/// Many would crowd out the problems that caused them.
const MAX_FAILED_ENDPOINTS: usize = 10;

/// What is wrong, and what to do about it.
pub fn problem(what: impl Into<String>, action: impl Into<String>) -> v1::Problem {
    v1::Problem {
        what: what.into(),
        action: action.into(),
    }
}

/// Adds a line with its label.
pub fn push<T>(lines: &mut Vec<T>, labels: &mut BTreeMap<u32, StatusLabel>, line: T, label: StatusLabel) {
    labels.insert(lines.len() as u32, label);
    lines.push(line);
}

/// The first problems. The labels of the others are removed.
pub fn limited(mut problems: Vec<v1::Problem>, labels: &mut StatusLabels) -> Vec<v1::Problem> {
    problems.truncate(MAX_PROBLEMS);
    labels
        .problems
        .retain(|index, _| (*index as usize) < MAX_PROBLEMS);
    problems
}

/// For a caller that is limited to tenants: the leader, and the work on those tenants.
pub fn visible_status(
    may_see: impl Fn(TenantId) -> bool,
    status: v1::ControllerStatus,
    labels: &mut StatusLabels,
) -> v1::ControllerStatus {
    let sees = |tenant: &[u8]| TenantId::from_slice(tenant).is_ok_and(&may_see);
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

/// Adds the agents, gateways and lake workers, and the problems that the leader has noticed.
pub fn add_peers(
    core: &mut Leader,
    state: &State,
    unix_micros: i64,
    status: &mut v1::ControllerStatus,
    problems: &mut Vec<v1::Problem>,
    labels: &mut StatusLabels,
) {
    let loads = drain::list(core, state).into_iter();
    status
        .waiting_for
        .extend(loads.flat_map(|load| load.waiting_for).take(MAX_FAILED_ENDPOINTS));
    problems.extend(core.standbys.problems().take(MAX_FAILED_ENDPOINTS));
    problems.extend(core.agents.shortages().take(MAX_FAILED_ENDPOINTS));
    (status.agents, status.gateways) = (core.agents.list(), core.gateways.list().cloned().collect());
    for finding in core.health.findings().take(MAX_PROBLEMS / 2) {
        let node = match finding.process {
            Process::Safekeeper(id) | Process::Pageserver(id) => Some(id),
            _ => None,
        };
        let label = StatusLabel::new(Reason::Unspecified, node);
        push(problems, &mut labels.problems, finding.problem(), label);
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
    let hangs = core.agents.hangs.iter();
    let hangs = hangs.filter(|(name, _)| core.index.find(state, name).is_ok());
    problems.extend(hangs.take(MAX_FAILED_ENDPOINTS).map(|(name, (agent, _))| {
        problem(
            format!("endpoint {name} hangs or has recently hung on agent {agent}"),
            format!("the agent replaces a hung compute; see `lakebed endpoint show {name}`, and the wait states in the agent's log"),
        )
    }));
    let snapshots = core.snapshots.problems(state, unix_micros);
    problems.extend(snapshots.into_iter().take(MAX_FAILED_ENDPOINTS));
    status.lake_workers = core.workers.list(state);
    status.lake_jobs = state.jobs().count() as u32;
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
}
