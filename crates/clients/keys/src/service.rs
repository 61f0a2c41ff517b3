//! The `TenantKeys` service of a node, and the request that gives it a key.

use futures::future::join_all;
use lakebed_proto::v1::tenant_keys_client::TenantKeysClient;
use lakebed_proto::v1::tenant_keys_server::{TenantKeys, TenantKeysServer};
use lakebed_proto::v1::{self, KeyState};
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::node::{condition, condition_of};
use crate::record::tenant_from_wire;
use crate::{KeyRecord, NodeKeys};

/// The most keys in one `SetTenantKeys`.
pub const MAX_KEYS_PER_REQUEST: usize = 256;

/// Returns once the node has stored the key, so that it will write no plaintext of the tenant.
///
/// # Errors
/// The node is unreachable, of a release without encryption, or cannot store the key.
pub async fn deliver(channel: Channel, record: &KeyRecord) -> Result<Response<()>, Status> {
    let keys = vec![record.to_wire()];
    let mut client = TenantKeysClient::new(channel);
    let response = client.set_tenant_keys(v1::SetTenantKeysRequest { keys }).await;
    let response = response.map_err(|status| match status.code() {
        Code::Unimplemented => Status::unimplemented("its release cannot encrypt; upgrade it"),
        _ => status,
    })?;
    let held = response.into_inner().keys.pop().unwrap_or_default();
    match held.version {
        0 => Err(Status::failed_precondition(
            held.condition.unwrap_or_default().reason,
        )),
        _ => Ok(Response::new(())),
    }
}

impl NodeKeys {
    /// The service to add to the node's gRPC server.
    pub fn routes(&self) -> Routes {
        Routes::new(TenantKeysServer::new(self.clone()))
    }

    async fn hold(&self, record: KeyRecord) -> v1::HeldTenantKey {
        match self.set(record).await {
            Ok(held) => v1::HeldTenantKey {
                plaintext_remaining: match held.required {
                    true => None,
                    false => self.plaintext_remaining(held.tenant).await,
                },
                condition: Some(self.condition(held.tenant)),
                version: held.version,
            },
            Err(reason) => v1::HeldTenantKey {
                condition: Some(condition(KeyState::Unavailable, reason)),
                ..Default::default()
            },
        }
    }
}

#[tonic::async_trait]
impl TenantKeys for NodeKeys {
    async fn set_tenant_keys(
        &self,
        request: Request<v1::SetTenantKeysRequest>,
    ) -> Result<Response<v1::SetTenantKeysResponse>, Status> {
        let keys = request.into_inner().keys;
        if keys.len() > MAX_KEYS_PER_REQUEST {
            return Err(Status::invalid_argument(format!(
                "a request has at most {MAX_KEYS_PER_REQUEST} keys"
            )));
        }
        let records = keys.into_iter().map(KeyRecord::from_wire);
        let records = records.collect::<Result<Vec<_>, _>>()?;
        let keys = join_all(records.into_iter().map(|record| self.hold(record))).await;
        Ok(Response::new(v1::SetTenantKeysResponse { keys }))
    }

    async fn try_tenant_key(
        &self,
        request: Request<v1::WrappedTenantKey>,
    ) -> Result<Response<v1::KeyCondition>, Status> {
        let record = KeyRecord::from_wire(request.into_inner())?;
        let checked = self.providers().check(record.tenant, &record.key).await;
        Ok(Response::new(condition_of(checked.map_err(Into::into))))
    }

    async fn get_key_condition(
        &self,
        request: Request<v1::GetKeyConditionRequest>,
    ) -> Result<Response<v1::KeyCondition>, Status> {
        let tenant = tenant_from_wire(&request.get_ref().tenant)?;
        Ok(Response::new(self.condition(tenant)))
    }
}
