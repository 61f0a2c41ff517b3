//! Lists, shows and cancels the recorded operations.

use std::cmp::Reverse;

use lakebed_auth::{Principal, Target};
use lakebed_placement::State;
use lakebed_placement::operation::{Kind, Operation, OperationId};
use lakebed_proto::access::MANAGERS;
use lakebed_proto::v1::{self, OperationState};
use prost::Message;
use tonic::{Code, Status};

use super::Result;
use crate::controller::Controller;
use crate::wire;

/// Below a client's limit on a message.
const MAX_LIST_BYTES: usize = 3 << 20;

pub async fn list_operations(
    controller: &Controller,
    reader: &Principal,
    request: v1::ListOperationsRequest,
) -> Result<v1::OperationList> {
    let mut selected = visible(controller, reader, &request.tenant).await?;
    if !request.request_id.is_empty() {
        selected.retain(|it| {
            it.request
                .as_ref()
                .is_some_and(|tag| tag.id == request.request_id)
        });
    }
    if !request.branch.is_empty() {
        let (name, state) = (wire::name(&request.branch)?, controller.raft.state());
        selected.retain(|it| {
            let tenant = state.tenants.get(&it.branch.tenant);
            let timeline = tenant.and_then(|tenant| tenant.branches.get(&name));
            it.branch.name == name || timeline.is_some_and(|timeline| it.concerns(*timeline))
        });
    }
    selected.sort_by_key(|it| Reverse((is_blocked(it), it.is_running(), it.began_unix_micros, it.id)));
    let (mut list, mut bytes) = (v1::OperationList::default(), 0);
    for operation in &selected {
        let has_room = request.limit == 0 || list.operations.len() < request.limit as usize;
        if has_room && bytes < MAX_LIST_BYTES {
            let info = describe(controller, reader, operation);
            bytes += info.encoded_len();
            list.operations.push(info);
        } else if operation.is_running() {
            list.omitted_running += 1;
        } else {
            list.omitted_ended += 1;
        }
    }
    Ok(list)
}

pub async fn get_operation(
    controller: &Controller,
    reader: &Principal,
    request: v1::OperationRef,
) -> Result<v1::OperationInfo> {
    Ok(describe(
        controller,
        reader,
        &find(controller, reader, &request).await?,
    ))
}

pub async fn cancel_operation(
    controller: &Controller,
    caller: &Principal,
    request: v1::OperationRef,
) -> Result<v1::OperationInfo> {
    // The caller was authorised for this tenant.
    if request.tenant.is_empty() {
        return Err(Status::invalid_argument(
            "the request lacks the operation's tenant",
        ));
    }
    let found = find(controller, caller, &request).await?;
    let cancelled = crate::operations::cancel(controller, found.id).await?;
    Ok(describe(controller, caller, &cancelled))
}

/// The operations that the reader may see, of one tenant unless that is empty.
async fn visible(controller: &Controller, reader: &Principal, tenant: &str) -> Result<Vec<Operation>> {
    controller.read_barrier().await?;
    let tenant = match tenant {
        "" => None,
        named => Some(wire::tenant(&controller.raft.state(), named)?.0),
    };
    let mut all = crate::operations::all(controller);
    all.retain(|it| tenant.is_none_or(|id| id == it.branch.tenant) && reader.sees(Some(it.branch.tenant)));
    Ok(all)
}

async fn find(controller: &Controller, reader: &Principal, request: &v1::OperationRef) -> Result<Operation> {
    let id: OperationId = request
        .id
        .parse()
        .map_err(|_| Status::not_found("this is not the ID of an operation"))?;
    let all = visible(controller, reader, &request.tenant).await?;
    all.into_iter().find(|it| it.id == id).ok_or_else(|| {
        Status::not_found(format!(
            "there is no running or recent operation {id}; see `lakebed operation list`"
        ))
    })
}

fn is_blocked(operation: &Operation) -> bool {
    operation.is_running() && operation.obstacle.is_some()
}

fn describe(controller: &Controller, reader: &Principal, operation: &Operation) -> v1::OperationInfo {
    let manages = reader.may(MANAGERS, Target::Named(Some(operation.branch.tenant), ""));
    let mut info = to_wire(&controller.raft.state(), operation, manages);
    info.stored = controller.raft.tables().operations().get(operation.id).is_some();
    info
}

fn to_wire(state: &State, operation: &Operation, manages: bool) -> v1::OperationInfo {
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
        Kind::Switch { .. } => format!("Switch {branch}"),
        Kind::Handover(handover) => format!("Hand over endpoint {}", handover.endpoint),
        other => format!("Complete the {} of {branch}", other.name()),
    }
}

#[cfg(test)]
mod tests {
    use lakebed_placement::operation::{Failure, Phase};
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
