//! Encrypting a tenant and rotating its key. The controller holds a tenant key only while it wraps it.

use std::collections::BTreeSet;

use futures::StreamExt;
use lakebed_crypto::TenantKey;
use lakebed_keys::{KeyRecord, KeyUri, ProviderError};
use lakebed_placement::encryption::{EncryptionChange, WrappedTenantKey};
use lakebed_placement::{Change, Outcome, Rejection, Tenant};
use lakebed_proto::v1::tenant_keys_client::TenantKeysClient;
use lakebed_proto::v1::{self, KeyState};
use lakebed_types::{NodeId, TenantId};
use tonic::Status;

use crate::base::controller::Controller;
use crate::base::nodes::Nodes;
use crate::base::raft_node::Applied;
use crate::base::{Result, wire};
use crate::work::leader::keys::AT_A_TIME;
use crate::work::reconciler::keys::NODE_TIMEOUT;
use crate::work::{Log, Views};

pub fn check_uri(uri: &str) -> Result<()> {
    let parsed = uri.parse::<KeyUri>();
    parsed
        .map(drop)
        .map_err(|error| Status::invalid_argument(error.to_string()))
}

fn unusable(uri: &str, error: ProviderError) -> Status {
    Status::failed_precondition(format!("the controller cannot use the key {uri}: {error}"))
}

/// A live tenant, or else a deleted one: it needs its key for as long as it can be restored.
fn live_or_deleted<'a>(state: &'a Applied<'_>, name_or_id: &str) -> Result<(TenantId, &'a Tenant)> {
    wire::tenant(state, name_or_id).or_else(|missing| state.find_deleted_tenant(name_or_id).ok_or(missing))
}

/// Draws a tenant key and wraps it, if the cluster is fit for encryption.
pub async fn new_key(
    controller: &Controller,
    tenant: TenantId,
    uri: &str,
    holders: BTreeSet<NodeId>,
) -> Result<WrappedTenantKey> {
    let old = Log::of(controller)
        .look(|state| Ok(controller.core().nodes.not_upgraded(state)))
        .await?;
    if let Some(node) = old.first() {
        return Err(Status::failed_precondition(format!(
            "node {node} is not known to run a release that encrypts; upgrade, start or decommission it first"
        )));
    }
    wrap(controller, tenant, uri, &TenantKey::generate(), holders).await
}

/// Also checks that the running `holders` can unwrap the result: one that cannot would stop serving the tenant.
async fn wrap(
    controller: &Controller,
    tenant: TenantId,
    uri: &str,
    key: &TenantKey,
    holders: BTreeSet<NodeId>,
) -> Result<WrappedTenantKey> {
    let backup = controller.backup.borrow().clone();
    let no_store = || "no node has reported an object store".to_owned();
    if let Some(error) = backup.error.or_else(|| backup.store.is_none().then(no_store)) {
        return Err(Status::failed_precondition(format!(
            "a tenant's key must be in the backup of the controllers' state, but {error}"
        )));
    }
    let wrapped = controller.providers.wrap(uri, tenant, key).await;
    let record = KeyRecord {
        tenant,
        key: wrapped.map_err(|error| unusable(uri, error))?,
        version: 1,
        required: false,
    };
    let mut checks = Vec::new();
    for node in holders.into_iter().filter(|node| controller.is_up(*node)) {
        checks.push(try_key(Log::of(controller), &controller.nodes, node, &record));
    }
    let checks = futures::stream::iter(checks).buffered(AT_A_TIME);
    let checks: Vec<_> = checks.collect().await;
    checks.into_iter().collect::<Result<()>>()?;
    Ok(record.key)
}

async fn try_key(log: Log<'_>, nodes: &Nodes, node: NodeId, record: &KeyRecord) -> Result<()> {
    let Some(address) = log.state().address(node).map(str::to_owned) else {
        return Ok(());
    };
    let (request, uri) = (record.to_wire(), &record.key.uri);
    let answer = nodes.call(&address, NODE_TIMEOUT, async |channel| {
        TenantKeysClient::new(channel).try_tenant_key(request).await
    });
    match answer.await {
        Ok(condition) if condition.state() == KeyState::Available => Ok(()),
        Ok(condition) => Err(Status::failed_precondition(format!(
            "node {node} cannot use the key {uri}: {}; every safekeeper and pageserver needs access to it",
            condition.reason
        ))),
        Err(error) => Err(Status::unavailable(format!(
            "cannot check that node {node} has access to the key {uri}: {error}"
        ))),
    }
}

async fn change_key(controller: &Controller, change: EncryptionChange) -> Result<Outcome> {
    let outcome = Log::of(controller).propose(Change::Encryption(change)).await?;
    controller.keys.changed();
    controller.backed_up().await;
    Ok(outcome)
}

pub async fn encrypt_tenant(
    controller: &Controller,
    request: v1::EncryptTenantRequest,
) -> Result<v1::TenantInfo> {
    check_uri(&request.key)?;
    let found = Log::of(controller).look(|state| {
        let (id, tenant) = wire::tenant(state, &request.tenant)?;
        match &tenant.encryption {
            None => Ok((id, Some(tenant.holders()))),
            Some(known) if known.key.uri == request.key => Ok((id, None)),
            Some(_) => Err(wire::rejected(&Rejection::Encrypted(tenant.name.clone()))),
        }
    });
    let (tenant, holders) = found.await?;
    if let Some(holders) = holders {
        let key = new_key(controller, tenant, &request.key, holders).await?;
        if change_key(controller, EncryptionChange::Begin { tenant, key }).await? == Outcome::Applied {
            tracing::info!(%tenant, key = request.key, "encrypting the tenant");
        }
    }
    Views::of(controller).get_tenant(&tenant.to_string()).await
}

pub async fn rotate_tenant_key(
    controller: &Controller,
    request: v1::RotateTenantKeyRequest,
) -> Result<v1::TenantInfo> {
    let log = Log::of(controller);
    let given = Some(request.key.as_str()).filter(|uri| !uri.is_empty());
    given.map(check_uri).transpose()?;
    let found = log.look(|state| {
        let (id, tenant) = live_or_deleted(state, &request.tenant)?;
        let plain = || wire::rejected(&Rejection::NotEncrypted(tenant.name.clone()));
        Ok((id, tenant.encryption.clone().ok_or_else(plain)?, tenant.holders()))
    });
    let (tenant, known, holders) = found.await?;
    let uri = given.unwrap_or(&known.key.uri);
    if uri == known.key.uri && matches!(uri.parse(), Ok(KeyUri::File(_))) {
        return Err(Status::failed_precondition(format!(
            "the tenant uses {uri} already, and a key file has no versions; name a new one from `lakebed key generate`"
        )));
    }
    let key = controller.providers.unwrap(tenant, &known.key).await;
    let key = key.map_err(|error| unusable(&known.key.uri, error))?;
    let (key, version) = (wrap(controller, tenant, uri, &key, holders).await?, known.version);
    change_key(controller, EncryptionChange::Rotate { tenant, version, key }).await?;
    tracing::info!(%tenant, key = uri, "rotated the tenant's key");
    let info = log.look(|state| {
        let (id, found) = live_or_deleted(state, &tenant.to_string())?;
        Ok(Views::of(controller).tenant_info(state, id, found))
    });
    info.await
}
