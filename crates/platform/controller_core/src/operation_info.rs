//! Operations as users see them.

use std::cmp::Reverse;

use lakebed_placement::State;
use lakebed_placement::operation::follow::Goal;
use lakebed_placement::operation::{Kind, Operation};
use lakebed_proto::v1::{self, OperationState};
use prost::Message;
use tonic::Code;

/// Below a client's limit on a message.
const MAX_LIST_BYTES: usize = 3 << 20;

/// Blocked operations come first, then running ones, then the newest. A `limit` of 0 means as many as fit.
pub fn list(
    mut selected: Vec<Operation>,
    limit: u32,
    describe: impl Fn(&Operation) -> v1::OperationInfo,
) -> v1::OperationList {
    selected.sort_by_key(|it| Reverse((is_blocked(it), it.is_running(), it.began_unix_micros, it.id)));
    let (mut list, mut bytes) = (v1::OperationList::default(), 0);
    for operation in &selected {
        let has_room = limit == 0 || list.operations.len() < limit as usize;
        if has_room && bytes < MAX_LIST_BYTES {
            let info = describe(operation);
            bytes += info.encoded_len();
            list.operations.push(info);
        } else if operation.is_running() {
            list.omitted_running += 1;
        } else {
            list.omitted_ended += 1;
        }
    }
    list
}

fn is_blocked(operation: &Operation) -> bool {
    operation.is_running() && operation.obstacle.is_some()
}

/// Only a reader that `manages` the tenant sees messages, which may name database objects.
pub fn to_wire(state: &State, operation: &Operation, manages: bool) -> v1::OperationInfo {
    let mut info = v1::OperationInfo::default();
    let (branch, failure) = (&operation.branch, operation.failure.as_ref());
    info.id = operation.id.to_string();
    info.request_id = operation
        .request
        .as_ref()
        .map(|tag| tag.id.clone())
        .unwrap_or_default();
    info.kind = operation.kind.name().to_owned();
    info.tenant_id = branch.tenant.to_string();
    info.tenant_name = match state.tenants.get(&branch.tenant) {
        Some(tenant) => tenant.name.to_string(),
        None => branch.tenant.to_string(),
    };
    info.branch = branch.name.to_string();
    info.title = title(&operation.kind, &format!("{}/{}", info.tenant_name, info.branch));
    info.started_unix_micros = operation.began_unix_micros;
    info.error_code = failure.map_or(0, |failure| failure.code);
    info.set_state(match failure {
        _ if operation.is_running() => OperationState::Running,
        None => OperationState::Done,
        Some(failure) if failure.code == Code::Cancelled as i32 => OperationState::Aborted,
        Some(_) => OperationState::Failed,
    });
    if operation.is_running() {
        info.phase = operation.phase.to_string().replace('_', " ");
        info.obstacle = match &operation.obstacle {
            None => String::new(),
            Some(obstacle) if manages => obstacle.message.clone(),
            Some(_) => "a step has failed; an admin can see why".to_owned(),
        };
    } else {
        info.ended_unix_micros = operation.phase_unix_micros;
    }
    if manages {
        info.cancellable = operation.is_cancellable();
        info.error = failure.map(|it| it.message.clone()).unwrap_or_default();
        info.notices.clone_from(&operation.notices);
    }
    info
}

fn title(kind: &Kind, branch: &str) -> String {
    match kind {
        Kind::Restore(new) => format!("Restore {branch} to {}", new.lsn),
        Kind::Reset(_) => format!("Reset {branch}"),
        Kind::Rename(_) => format!("Rename {branch}"),
        Kind::Upgrade(upgrade) => match (&upgrade.name, upgrade.version) {
            (_, version) if upgrade.check => format!("Check an upgrade of {branch} to Postgres {version}"),
            (Some(name), version) => format!("Upgrade {branch} to Postgres {version} as {name}"),
            (None, version) => format!("Upgrade {branch} to Postgres {version}"),
        },
        Kind::Follow(own) => match &own.goal {
            Goal::Promote(_) => format!("Promote {branch}"),
            Goal::Demote(_) => format!("Demote {branch}"),
            Goal::Rewind(new) => format!("Rewind {branch} to {}", new.lsn),
            Goal::Refresh(..) => format!("Refresh {branch}"),
            _ => format!("Disconnect {branch} from its source"),
        },
        Kind::Adoption(own) => format!("Adopt the platform of agent {} for {branch}", own.agent),
        Kind::Switch { .. } => format!("Switch {branch}"),
        Kind::Handover(handover) => match &handover.pressure {
            Some(reason) if handover.destination().is_none() => {
                format!("Hand over endpoint {}: {reason}", handover.endpoint)
            }
            Some(reason) => format!("Move endpoint {}: {reason}", handover.endpoint),
            None => format!("Hand over endpoint {}", handover.endpoint),
        },
        other => format!("Complete the {} of {branch}", other.name()),
    }
}

#[cfg(test)]
mod tests {
    use lakebed_placement::operation::{Failure, OperationId, Phase};
    use lakebed_placement::records::BranchRef;
    use lakebed_types::{TenantId, TimelineId};

    use super::*;

    #[test]
    fn a_viewer_sees_the_state_but_no_database_objects() {
        let branch = BranchRef {
            tenant: TenantId([1; 16]),
            name: "main".parse().unwrap(),
            timeline: TimelineId([2; 16]),
        };
        let mut operation = Operation::new(OperationId(1), branch, Kind::Upgrade(Default::default()), 1);
        let views = |operation: &Operation| {
            [false, true].map(|manages| to_wire(&State::default(), operation, manages))
        };
        assert_eq!(views(&operation).map(|it| it.cancellable), [false, true]);
        operation.obstacle = Some(Failure::new(Code::Aborted as i32, "role secret is missing"));
        let obstacles = views(&operation).map(|it| (it.obstacle.is_empty(), it.obstacle.contains("secret")));
        assert_eq!(obstacles, [(false, false), (false, true)]);
        operation.notice("table secret is unlogged");
        operation.failure = Some(Failure::new(
            Code::FailedPrecondition as i32,
            "table secret blocks it",
        ));
        operation.phase = Phase::Ended;
        let shown = views(&operation).map(|it| (it.state(), format!("{it:?}").matches("secret").count()));
        assert_eq!(shown, [(OperationState::Failed, 0), (OperationState::Failed, 2)]);
    }
}
