//! Changing a tenant's settings, for the command line and the HTTP API.

use lakebed_proto::v1::{self, tenant_settings_client::TenantSettingsClient};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::controller::Client;

/// Applies all the given settings or none. The leader merges them with the others, so concurrent changes are all kept.
///
/// # Errors
/// A setting is invalid or not permitted, or the call fails.
pub async fn update(channel: Channel, request: v1::UpdateTenantRequest) -> Result<v1::TenantInfo, Status> {
    let mut client = TenantSettingsClient::new(channel.clone());
    match client.update_tenant(request.clone()).await {
        Err(status) if status.code() == Code::Unimplemented => {
            update_singly(Client::new(channel), request).await
        }
        response => Ok(response?.into_inner()),
    }
}

/// The new retention period, if the request changes a part of it.
///
/// # Errors
/// A limit is zero.
pub fn merge_retention(
    request: &v1::UpdateTenantRequest,
    known: v1::Retention,
) -> Result<Option<v1::Retention>, Status> {
    let (seconds, bytes) = (request.window_seconds, request.window_bytes);
    if [seconds, bytes].contains(&Some(v1::NewLimit { value: Some(0) })) {
        return Err(Status::invalid_argument(
            "retention must be at least one second and one byte",
        ));
    }
    Ok(seconds.or(bytes).map(|_| v1::Retention {
        window_seconds: seconds.map_or(known.window_seconds, |new| new.value),
        window_bytes: bytes.map_or(known.window_bytes, |new| new.value),
    }))
}

/// The new image thresholds, if the request changes one of them. The controllers check their range.
pub fn merge_images(request: &v1::UpdateTenantRequest, known: v1::ImageBounds) -> Option<v1::ImageBounds> {
    let (deltas, bytes) = (request.image_deltas, request.image_bytes);
    let saturate = |value| u32::try_from(value).unwrap_or(u32::MAX);
    deltas.or(bytes).map(|_| v1::ImageBounds {
        deltas: deltas.map_or(known.deltas, |new| new.value.map(saturate)),
        bytes: bytes.map_or(known.bytes, |new| new.value),
    })
}

/// For a controller of an older release. The settings that it may refuse come first.
async fn update_singly(
    mut client: Client,
    request: v1::UpdateTenantRequest,
) -> Result<v1::TenantInfo, Status> {
    let tenant = || request.tenant.clone();
    let mut info = client
        .get_tenant(v1::GetTenantRequest { tenant: tenant() })
        .await?;
    let retention = merge_retention(&request, info.get_ref().retention.unwrap_or_default())?;
    let images = merge_images(&request, info.get_ref().images.unwrap_or_default());
    if images.is_some() {
        let request = v1::SetImageBoundsRequest {
            tenant: tenant(),
            images,
        };
        info = client.set_image_bounds(request).await?;
    }
    if let Some(protected) = request.protected {
        let request = v1::ProtectTenantRequest {
            tenant: tenant(),
            protected,
        };
        info = client.protect_tenant(request).await?;
    }
    if let Some(secondaries) = request.secondaries {
        let request = v1::SetTenantSecondariesRequest {
            tenant: tenant(),
            secondaries,
        };
        info = client.set_secondaries(request).await?;
    }
    if retention.is_some() {
        let request = v1::SetRetentionRequest {
            tenant: tenant(),
            retention,
        };
        info = client.set_retention(request).await?;
    }
    Ok(info.into_inner())
}
