//! Single tenants and branches, by name or ID.

use lakebed_proto::v1;
use tonic::{Response, Status};

use crate::controller::Client;

/// A live tenant.
///
/// # Errors
/// The controller's.
pub async fn tenant(client: &mut Client, tenant: &str) -> Result<Response<v1::TenantInfo>, Status> {
    let tenant = tenant.to_owned();
    client.get_tenant(v1::GetTenantRequest { tenant }).await
}

/// A branch, for a caller that will not write to it.
///
/// # Errors
/// The controller's.
pub async fn branch(
    client: &mut Client,
    tenant: &str,
    name: &str,
) -> Result<Response<v1::BranchInfo>, Status> {
    let request = v1::ResolveBranchRequest {
        tenant: tenant.to_owned(),
        branch: name.to_owned(),
        read_only: true,
    };
    client.resolve_branch(request).await
}
