//! Lists, shows and cancels the recorded operations.

use lakebed_auth::{Principal, Target};
use lakebed_controller_core::operation_info::{list, to_wire};
use lakebed_placement::operation::{Operation, OperationId};
use lakebed_proto::access::MANAGERS;
use lakebed_proto::v1;
use tonic::Status;

use crate::base::controller::Controller;
use crate::base::{Result, wire};
use crate::work::Log;

pub async fn list_operations(
    log: Log<'_>,
    reader: &Principal,
    request: v1::ListOperationsRequest,
) -> Result<v1::OperationList> {
    let mut selected = visible(log, reader, &request.tenant).await?;
    if !request.request_id.is_empty() {
        selected.retain(|it| {
            it.request
                .as_ref()
                .is_some_and(|tag| tag.id == request.request_id)
        });
    }
    if !request.branch.is_empty() {
        let (name, state) = (wire::name(&request.branch)?, log.state());
        selected.retain(|it| {
            let tenant = state.tenants.get(&it.branch.tenant);
            let timeline = tenant.and_then(|tenant| tenant.branches.get(&name));
            it.branch.name == name || timeline.is_some_and(|timeline| it.concerns(*timeline))
        });
        // A branch that was deleted or renamed is still found by its operations.
        if selected.is_empty() && !request.tenant.is_empty() {
            wire::branch(wire::tenant(&state, &request.tenant)?.1, &name)?;
        }
    }
    Ok(list(selected, request.limit, |it| describe(log, reader, it)))
}

pub async fn get_operation(
    log: Log<'_>,
    reader: &Principal,
    request: v1::OperationRef,
) -> Result<v1::OperationInfo> {
    Ok(describe(log, reader, &find(log, reader, &request).await?))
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
    let log = Log::of(controller);
    let found = find(log, caller, &request).await?;
    let cancelled = crate::work::operations::cancel(controller, found.id).await?;
    Ok(describe(log, caller, &cancelled))
}

/// The operations that the reader may see, of one tenant unless that is empty.
async fn visible(log: Log<'_>, reader: &Principal, tenant: &str) -> Result<Vec<Operation>> {
    let mut all = log.operations().await?;
    let tenant = match tenant {
        "" => None,
        named => Some(wire::tenant(&log.state(), named)?.0),
    };
    all.retain(|it| tenant.is_none_or(|id| id == it.branch.tenant) && reader.sees(Some(it.branch.tenant)));
    Ok(all)
}

async fn find(log: Log<'_>, reader: &Principal, request: &v1::OperationRef) -> Result<Operation> {
    let id: OperationId = request
        .id
        .parse()
        .map_err(|_| Status::not_found("this is not the ID of an operation"))?;
    let all = visible(log, reader, &request.tenant).await?;
    all.into_iter().find(|it| it.id == id).ok_or_else(|| {
        Status::not_found(format!(
            "there is no running or recent operation {id}; see `lakebed operation list`"
        ))
    })
}

fn describe(log: Log<'_>, reader: &Principal, operation: &Operation) -> v1::OperationInfo {
    let manages = reader.may(MANAGERS, Target::Named(Some(operation.branch.tenant), ""));
    let mut info = to_wire(&log.state(), operation, manages);
    info.stored = log.stores(operation.id);
    info
}
