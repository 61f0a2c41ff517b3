//! Keeps the stored mask keys wrapped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use lakebed_placement::lake::MaskKey;
use lakebed_placement::records::RecordChange;
use lakebed_placement::records::lake::{LakeRecordChange, WRAPPING_KEY_VARIABLE, WrappedMaskKey};
use lakebed_placement::{Outcome, State};
use lakebed_proto::v1;
use lakebed_types::TenantId;
use tokio::time::Instant;

use super::Log;
use crate::base::Result;
use crate::base::controller::Controller;
use crate::base::mask_keys::Owner;
use crate::work::leader::keys::AT_A_TIME;

const PAUSE: Duration = Duration::from_millis(250);

const RETRY: Duration = Duration::from_secs(5);

/// Reports the keys that are not wrapped. `lakebed doctor` recognizes this warning by the variable's name.
pub fn plain_keys(state: &State) -> Option<v1::Problem> {
    let mut plain = state
        .tenants
        .iter()
        .filter(|(id, _)| state.plain_mask_key(**id).is_some());
    let first = &plain.next()?.1.name;
    let others = match plain.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    Some(v1::Problem {
        what: format!(
            "the mask key of tenant {first}{others} is plain text in the controllers' state and its backup"
        ),
        action: format!(
            "give all controllers this release and the same key in {WRAPPING_KEY_VARIABLE}; see docs/use/masking.md and the leader's log"
        ),
    })
}

pub async fn wrap_mask_key(
    controller: &Controller,
    owner: &Owner,
    key: &MaskKey,
) -> anyhow::Result<WrappedMaskKey> {
    let mut others = controller.raft.status().borrow().voters.clone();
    others.retain(|id| *id != controller.config.node_id);
    controller.mask_keys.check_shared(owner, &others).await?;
    controller.mask_keys.wrap(owner, key).await
}

/// Runs on every member.
pub async fn announce_wrapping_key(controller: Arc<Controller>) {
    controller
        .ending
        .run_until_cancelled(controller.mask_keys.announce())
        .await;
}

/// False during a rolling upgrade.
pub(crate) async fn may_store_wrapped_keys(log: Log<'_>) -> Result<bool> {
    log.begin_records_if_possible().await?;
    Ok(log.state().records_since().is_some())
}

/// Runs while this member manages the cluster.
pub async fn maintain_mask_keys(controller: &Controller) {
    let mut failed: BTreeMap<TenantId, Instant> = BTreeMap::new();
    loop {
        failed.retain(|_, at| at.elapsed() < RETRY);
        let mut steps = Vec::new();
        {
            let state = controller.raft.state();
            controller.mask_keys.prune(&state);
            let tenants = state.lake().into_iter().flat_map(|lake| lake.tenants.keys());
            for &tenant in tenants.filter(|tenant| !failed.contains_key(tenant)) {
                let step = maintain_mask_key(controller, tenant);
                steps.push(async move { (tenant, step.await) });
            }
        }
        let mut results = futures::stream::iter(steps).buffer_unordered(AT_A_TIME);
        while let Some((tenant, result)) = results.next().await {
            if let Err(error) = result {
                tracing::warn!(%tenant, "cannot use or wrap a mask key; retrying: {error:#}");
                failed.insert(tenant, Instant::now());
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Unwraps a tenant's key for its workers, and wraps one that is plain or under a former wrapping key.
async fn maintain_mask_key(controller: &Controller, tenant: TenantId) -> anyhow::Result<()> {
    let log = Log::of(controller);
    let (owner, plain, wrapped, last_job) = {
        let state = controller.raft.state();
        (
            Owner::of(&state, tenant),
            state.plain_mask_key(tenant).cloned(),
            state.wrapped_mask_key(tenant),
            state.lake().map_or(0, |lake| lake.last_id),
        )
    };
    let keys = &controller.mask_keys;
    let key = match (plain, &wrapped) {
        (Some(plain), _) => plain,
        (None, Some(wrapped)) => keys.unwrap(&owner, wrapped).await.map_err(anyhow::Error::msg)?,
        (None, None) => return Ok(()),
    };
    if keys.should_wrap(&owner, wrapped.as_ref()) && may_store_wrapped_keys(log).await? {
        let key = wrap_mask_key(controller, &owner, &key).await?;
        let change = RecordChange::Lake(LakeRecordChange::WrapKey {
            tenant,
            last_job,
            key,
        });
        if log.commit_record(change).await? == Outcome::Applied {
            tracing::info!(%tenant, "wrapped the tenant's mask key");
        }
    }
    Ok(())
}
