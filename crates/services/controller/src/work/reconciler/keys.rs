//! Delivers a tenant's key ahead of the calls that need it.

use std::time::Duration;

use lakebed_keys::KeyRecord;
use lakebed_placement::plan::Action;
use lakebed_placement::{Call, TenantState};

use super::call::CallError;
use crate::base::controller::Controller;

/// A node may have to wait for its key service.
pub(crate) const NODE_TIMEOUT: Duration = Duration::from_secs(20);

/// Gives a node the tenant's key before a call that lets it write the tenant's data.
pub(crate) async fn precede(controller: &Controller, call: &Call) -> Result<(), CallError> {
    let creates_data = matches!(
        call.action,
        Action::AttachShard { .. }
            | Action::CreateOnShard { .. }
            | Action::FillShard { .. }
            | Action::CreateOnSafekeeper { .. }
    );
    let record = {
        let state = controller.raft.state();
        let tenant = state.tenants.get(&call.tenant).filter(|_| creates_data);
        match tenant.and_then(|tenant| Some((tenant.state, tenant.encryption.as_ref()?))) {
            Some((_, key)) if key.stored_version > 0 => KeyRecord::of(call.tenant, key),
            Some((state, key)) if key.required && state != TenantState::Deleting => {
                return Err(CallError::KeyNotStored);
            }
            _ => return Ok(()),
        }
    };
    let delivery = controller
        .nodes
        .call(&call.address, NODE_TIMEOUT, async |channel| {
            lakebed_keys::deliver(channel, &record).await
        });
    Ok(delivery.await?)
}
