//! The state of the cluster for an operator: what is up, what is wrong, and what to do.

use lakebed_control_client::controller::version_to_wire;
use lakebed_controller_core::nodes::protocol_in_use;
use lakebed_controller_core::standing::Standing;
use lakebed_controller_core::status::nodes::address_only;
use lakebed_controller_core::status::{add_peers, limited, problem, push};
use lakebed_lake_spec::State as JobState;
use lakebed_placement::lake::Job;
use lakebed_placement::recovery::aftermath;
use lakebed_placement::{Name, State};
use lakebed_proto::reason::Reason;
use lakebed_proto::v1::{self, StatusLabel, StatusLabels};

use super::Views;
use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::lock;
use crate::work::mask_keys::plain_keys;

/// The most failed jobs in the status.
const MAX_PROBLEMS: usize = 20;

/// What `lakebed doctor` reports about jobs.
pub fn job_problems(views: Views<'_>, state: &State) -> Vec<(v1::Problem, Reason)> {
    let problem = |(name, job): (&Name, &Job)| {
        let progress = views.job_progress(state, job);
        // A paused job is no problem, whatever the reason.
        let error = progress
            .status
            .short_error()
            .filter(|_| progress.status.state != JobState::Paused)?;
        Some(v1::Problem {
            what: format!("lake job {name}: {error}"),
            action: format!("see `lakebed lake show {name}`, and docs/runbook.md"),
        })
    };
    state
        .jobs()
        .filter_map(problem)
        .map(|problem| (problem, Reason::Unspecified))
        .chain(plain_keys(state).map(|problem| (problem, Reason::PlainMaskKey)))
        .take(MAX_PROBLEMS)
        .collect()
}

/// What a recovery has left for the operator.
fn after_recovery(state: &State) -> impl Iterator<Item = String> {
    const MAX_TENANTS: usize = 20;
    let hold = aftermath::held_until(state, unix_micros()).map(|until| {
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
    let reports = Views::of(controller).node_reports(&state);
    status.nodes = reports.list(&state, standing != Standing::Follower);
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
            add_peers(
                &mut controller.core(),
                &state,
                unix_micros(),
                &mut status,
                &mut problems,
                &mut labels,
            );
            for (found, reason) in job_problems(Views::of(controller), &state) {
                let label = StatusLabel::new(reason, None);
                push(&mut status.lake_problems, &mut labels.lake_problems, found, label);
            }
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
            let auto_repair = controller.config.auto_repair;
            reports.add_problems(&state, auto_repair, &status.nodes, &mut problems, &mut labels);
            problems.extend(controller.key_problems(&state));
            problems.extend(controller.credential_problems.list());
        }
        _ => {}
    }
    status.problems = limited(problems, &mut labels);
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
