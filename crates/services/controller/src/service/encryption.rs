//! Encrypting a tenant and rotating its key. The controller holds a tenant key only while it wraps it.

use std::collections::BTreeSet;

use futures::StreamExt;
use lakebed_crypto::TenantKey;
use lakebed_keys::{KeyRecord, KeyUri, ProviderError};
use lakebed_placement::encryption::{EncryptionChange, WrappedTenantKey};
use lakebed_placement::{Change, Outcome, Rejection, State, Tenant};
use lakebed_proto::v1::tenant_keys_client::TenantKeysClient;
use lakebed_proto::v1::{self, KeyState};
use lakebed_types::{NodeId, TenantId};
use tonic::Status;

use super::Service;
use crate::leader::keys::AT_A_TIME;
use crate::reconciler::keys::NODE_TIMEOUT;
use crate::wire;

pub(super) fn check_uri(uri: &str) -> Result<(), Status> {
    let parsed = uri.parse::<KeyUri>();
    parsed
        .map(drop)
        .map_err(|error| Status::invalid_argument(error.to_string()))
}

fn unusable(uri: &str, error: ProviderError) -> Status {
    Status::failed_precondition(format!("the controller cannot use the key {uri}: {error}"))
}

/// A live tenant, or else a deleted one: it needs its key for as long as it can be restored.
fn live_or_deleted<'a>(state: &'a State, name_or_id: &str) -> Result<(TenantId, &'a Tenant), Status> {
    wire::tenant(state, name_or_id).or_else(|missing| state.find_deleted_tenant(name_or_id).ok_or(missing))
}

impl Service {
    /// Draws a tenant key and wraps it, if the cluster is fit for encryption.
    pub(super) async fn new_key(
        &self,
        tenant: TenantId,
        uri: &str,
        holders: BTreeSet<NodeId>,
    ) -> Result<WrappedTenantKey, Status> {
        let old = self
            .look(|state| Ok(self.0.core().nodes.not_upgraded(state)))
            .await?;
        if let Some(node) = old.first() {
            return Err(Status::failed_precondition(format!(
                "node {node} is not known to run a release that encrypts; upgrade, start or decommission it first"
            )));
        }
        self.wrap(tenant, uri, &TenantKey::generate(), holders).await
    }

    /// Also checks that the running `holders` can unwrap the result: one that cannot would stop serving the tenant.
    async fn wrap(
        &self,
        tenant: TenantId,
        uri: &str,
        key: &TenantKey,
        holders: BTreeSet<NodeId>,
    ) -> Result<WrappedTenantKey, Status> {
        let backup = self.0.backup.borrow().clone();
        let no_store = || "no node has reported an object store".to_owned();
        if let Some(error) = backup.error.or_else(|| backup.store.is_none().then(no_store)) {
            return Err(Status::failed_precondition(format!(
                "a tenant's key must be in the backup of the controllers' state, but {error}"
            )));
        }
        let wrapped = self.0.providers.wrap(uri, tenant, key).await;
        let record = KeyRecord {
            tenant,
            key: wrapped.map_err(|error| unusable(uri, error))?,
            version: 1,
            required: false,
        };
        let mut checks = Vec::new();
        for node in holders.into_iter().filter(|node| self.0.is_up(*node)) {
            checks.push(self.try_key(node, &record));
        }
        let checks = futures::stream::iter(checks).buffered(AT_A_TIME);
        let checks: Vec<_> = checks.collect().await;
        checks.into_iter().collect::<Result<(), Status>>()?;
        Ok(record.key)
    }

    async fn try_key(&self, node: NodeId, record: &KeyRecord) -> Result<(), Status> {
        let Some(address) = self.0.raft.state().address(node).map(str::to_owned) else {
            return Ok(());
        };
        let (request, uri) = (record.to_wire(), &record.key.uri);
        let answer = self.0.nodes.call(&address, NODE_TIMEOUT, async |channel| {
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

    async fn change_key(&self, change: EncryptionChange) -> Result<Outcome, Status> {
        let outcome = self.propose(Change::Encryption(change)).await?;
        self.0.keys.changed();
        self.0.backed_up().await;
        Ok(outcome)
    }

    pub(super) async fn encrypt_tenant(
        &self,
        request: v1::EncryptTenantRequest,
    ) -> Result<v1::TenantInfo, Status> {
        check_uri(&request.key)?;
        let found = self.look(|state| {
            let (id, tenant) = wire::tenant(state, &request.tenant)?;
            match &tenant.encryption {
                None => Ok((id, Some(tenant.holders()))),
                Some(known) if known.key.uri == request.key => Ok((id, None)),
                Some(_) => Err(wire::rejected(&Rejection::Encrypted(tenant.name.clone()))),
            }
        });
        let (tenant, holders) = found.await?;
        if let Some(holders) = holders {
            let key = self.new_key(tenant, &request.key, holders).await?;
            if self.change_key(EncryptionChange::Begin { tenant, key }).await? == Outcome::Applied {
                tracing::info!(%tenant, key = request.key, "encrypting the tenant");
            }
        }
        self.info(&tenant.to_string()).await
    }

    pub(super) async fn rotate_tenant_key(
        &self,
        request: v1::RotateTenantKeyRequest,
    ) -> Result<v1::TenantInfo, Status> {
        let given = Some(request.key.as_str()).filter(|uri| !uri.is_empty());
        given.map(check_uri).transpose()?;
        let found = self.look(|state| {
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
        let key = self.0.providers.unwrap(tenant, &known.key).await;
        let key = key.map_err(|error| unusable(&known.key.uri, error))?;
        let (key, version) = (self.wrap(tenant, uri, &key, holders).await?, known.version);
        self.change_key(EncryptionChange::Rotate { tenant, version, key })
            .await?;
        tracing::info!(%tenant, key = uri, "rotated the tenant's key");
        let info = self.look(|state| {
            let (id, found) = live_or_deleted(state, &tenant.to_string())?;
            Ok(self.tenant_info(state, id, found))
        });
        info.await
    }
}
