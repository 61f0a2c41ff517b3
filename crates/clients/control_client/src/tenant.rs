//! Changing a tenant's settings, for the command line and the HTTP API.

use lakebed_proto::v1::{self, tenant_settings_client::TenantSettingsClient};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::controller::Client;

/// Applies all the given settings or none. A single setting uses its own RPC, which also works during an upgrade.
///
/// # Errors
/// A setting is invalid or not permitted, a controller is too old to change several at once, or the call fails.
pub async fn update(channel: Channel, request: v1::UpdateTenantRequest) -> Result<v1::TenantInfo, Status> {
    let (mut client, tenant) = (Client::new(channel.clone()), request.tenant.clone());
    let (retention, images) = (request.retention, request.images);
    let response = match (retention, images, request.protected, request.secondaries) {
        (None, None, None, None) => client.get_tenant(v1::GetTenantRequest { tenant }).await,
        (Some(_), None, None, None) => {
            let request = v1::SetRetentionRequest { tenant, retention };
            client.set_retention(request).await
        }
        (None, Some(_), None, None) => {
            let request = v1::SetImageBoundsRequest { tenant, images };
            client.set_image_bounds(request).await
        }
        (None, None, Some(protected), None) => {
            let request = v1::ProtectTenantRequest { tenant, protected };
            client.protect_tenant(request).await
        }
        (None, None, None, Some(secondaries)) => {
            let request = v1::SetTenantSecondariesRequest { tenant, secondaries };
            client.set_secondaries(request).await
        }
        _ => match TenantSettingsClient::new(channel).update_tenant(request).await {
            Err(status) if status.code() == Code::Unimplemented => Err(Status::failed_precondition(
                "cannot change several settings at once: a controller runs an older release; upgrade it, or change one setting at a time",
            )),
            response => response,
        },
    };
    Ok(response?.into_inner())
}

/// A request for each of the settings, for a cluster that cannot change them at once.
pub fn singly(request: v1::UpdateTenantRequest) -> Vec<v1::UpdateTenantRequest> {
    let empty = v1::UpdateTenantRequest {
        tenant: request.tenant,
        ..Default::default()
    };
    let mut parts = vec![empty.clone(); 4];
    (parts[0].images, parts[1].retention) = (request.images, request.retention);
    (parts[2].protected, parts[3].secondaries) = (request.protected, request.secondaries);
    parts.retain(|part| *part != empty);
    parts
}
