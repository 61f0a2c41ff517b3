//! The running and recent changes of branches, and the IDs that make their requests idempotent.

use lakebed_proto::metadata::{REPLAY_ONLY, REQUEST_ID};
use lakebed_proto::v1;
use lakebed_proto::v1::branch_operations_client::BranchOperationsClient;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// Operations in a summary of the cluster.
const MAX_IN_SUMMARY: u32 = 10;

/// Identifies the repetitions of a request.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RequestId {
    /// Chosen by the client.
    pub text: String,
    /// The request fails if the controllers have forgotten the ID, instead of acting again.
    pub is_replay: bool,
}

impl<T: AsRef<str> + ?Sized> From<&T> for RequestId {
    fn from(text: &T) -> RequestId {
        RequestId {
            text: text.as_ref().to_owned(),
            is_replay: false,
        }
    }
}

/// A request with an ID, unless that is empty.
///
/// # Errors
/// The ID cannot be sent as metadata.
pub fn with_request_id<T>(message: T, id: impl Into<RequestId>) -> Result<Request<T>, Status> {
    let RequestId { text: id, is_replay } = id.into();
    let mut request = Request::new(message);
    if !id.is_empty() {
        let id = id
            .parse()
            .map_err(|_| Status::invalid_argument("a request ID must be printable"))?;
        request.metadata_mut().insert(REQUEST_ID, id);
    }
    if is_replay {
        request
            .metadata_mut()
            .insert(REPLAY_ONLY, MetadataValue::from_static("1"));
    }
    Ok(request)
}

/// The selected operations; `None` if the leader's release records none.
///
/// # Errors
/// The controller's.
pub async fn list(
    channel: Channel,
    request: v1::ListOperationsRequest,
) -> Result<Option<v1::OperationList>, Status> {
    match BranchOperationsClient::new(channel)
        .list_operations(request)
        .await
    {
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        response => Ok(Some(response?.into_inner())),
    }
}

/// The first few operations, to be shown with `status`. Empty if no leader manages the cluster.
///
/// # Errors
/// The controller's.
pub async fn summary(channel: Channel, status: &v1::ControllerStatus) -> Result<v1::OperationList, Status> {
    if status.leader_id != status.node_id || !status.needs_recovery.is_empty() {
        return Ok(v1::OperationList::default());
    }
    let mut request = v1::ListOperationsRequest::default();
    request.limit = MAX_IN_SUMMARY;
    Ok(list(channel, request).await?.unwrap_or_default())
}

/// One operation.
///
/// # Errors
/// `NOT_FOUND` if it is unknown or the caller may not see it, or the call fails.
pub async fn get(channel: Channel, id: &str) -> Result<v1::OperationInfo, Status> {
    let mut request = v1::OperationRef::default();
    request.id = id.to_owned();
    let response = BranchOperationsClient::new(channel).get_operation(request).await;
    Ok(response.map_err(explain)?.into_inner())
}

/// Cancels an operation, without waiting for its end.
///
/// # Errors
/// As [`get`], or it has already changed its branch.
pub async fn cancel(channel: Channel, id: &str) -> Result<v1::OperationInfo, Status> {
    // The call is authorised and audited by tenant.
    let found = get(channel.clone(), id).await?;
    let mut request = v1::OperationRef::default();
    (request.tenant, request.id) = (found.tenant_id, found.id);
    let response = BranchOperationsClient::new(channel)
        .cancel_operation(request)
        .await;
    Ok(response.map_err(explain)?.into_inner())
}

/// The error for controllers whose release records no operations.
pub fn unsupported() -> Status {
    Status::failed_precondition("the controllers are too old to record operations; upgrade them")
}

fn explain(status: Status) -> Status {
    match status.code() {
        Code::Unimplemented => unsupported(),
        _ => status,
    }
}
