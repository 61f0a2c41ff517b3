//! Creates tokens of any role.

use lakebed_proto::v1::branch_tokens_client::BranchTokensClient;
use lakebed_proto::v1::controller_client::ControllerClient;
use lakebed_proto::v1::{CreateBranchTokenRequest, CreateTokenRequest, CreatedToken};
use tonic::transport::Channel;
use tonic::{Response, Status};

/// `terms` has the fields that only the role `branches` takes.
///
/// # Errors
/// The controller's refusal.
pub async fn create(
    channel: Channel,
    token: CreateTokenRequest,
    terms: CreateBranchTokenRequest,
) -> Result<CreatedToken, Status> {
    create_with_notices(channel, token, terms)
        .await
        .map(Response::into_inner)
}

/// As [`create`], with the response's metadata.
///
/// # Errors
/// The controller's refusal.
pub async fn create_with_notices(
    channel: Channel,
    token: CreateTokenRequest,
    mut terms: CreateBranchTokenRequest,
) -> Result<Response<CreatedToken>, Status> {
    if token.role == "branches" {
        (terms.name, terms.ttl_seconds) = (token.name, token.ttl_seconds);
        (terms.tenant, terms.parent) = (token.tenant, token.branch);
        BranchTokensClient::new(channel).create_branch_token(terms).await
    } else if terms == Default::default() {
        ControllerClient::new(channel).create_token(token).await
    } else {
        Err(Status::invalid_argument(
            "only the role branches takes a login, limits and a TTL for its branches",
        ))
    }
}
