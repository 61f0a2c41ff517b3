//! Creates and deletes mask keys, and keeps the stored ones wrapped.

use lakebed_crypto::TenantKey;
use lakebed_placement::Outcome;
use lakebed_placement::lake::MaskKey;
use lakebed_placement::records::RecordChange;
use lakebed_placement::records::lake::{LakeRecordChange, WrappedMaskKey};
use lakebed_proto::v1;
use lakebed_types::TenantId;
use tonic::Status;

use crate::base::Result;
use crate::base::controller::Controller;
use crate::base::mask_keys::Owner;
use crate::work::Log;
use crate::work::mask_keys::{may_store_wrapped_keys, wrap_mask_key};

/// Fills the plain key of a command that does not use it.
pub(crate) const UNUSED: MaskKey = MaskKey([0; 32]);

/// A random key for a tenant that may have none: plain or, if possible, wrapped.
pub async fn draw_mask_key(
    controller: &Controller,
    tenant: TenantId,
) -> Result<(MaskKey, Option<WrappedMaskKey>)> {
    let (keys, key) = (&controller.mask_keys, MaskKey(*TenantKey::generate().expose()));
    let (owner, has_key) = {
        let state = controller.raft.state();
        let has_key = state.plain_mask_key(tenant).is_some() || state.wrapped_mask_key(tenant).is_some();
        (Owner::of(&state, tenant), has_key)
    };
    if !has_key && keys.should_wrap(&owner, None) && may_store_wrapped_keys(Log::of(controller)).await? {
        let wrapped = wrap_mask_key(controller, &owner, &key).await.map_err(|error| {
            Status::failed_precondition(format!(
                "the controller cannot wrap the tenant's mask key: {error:#}"
            ))
        })?;
        return Ok((UNUSED, Some(wrapped)));
    }
    Ok((key, None))
}

pub async fn delete_mask_key(
    log: Log<'_>,
    request: v1::DeleteMaskKeyRequest,
) -> Result<v1::DeleteMaskKeyResponse> {
    let tenant = log.tenant_id(&request.tenant).await?;
    let change = RecordChange::Lake(LakeRecordChange::DeleteKey(tenant));
    let deleted = log.commit_record(change).await? == Outcome::Applied;
    Ok(v1::DeleteMaskKeyResponse { deleted })
}
