//! Notices that a tenant's encryption key is revoked. A compute never has the key, and may serve from its cache for hours,
//! so it asks the nodes. Controllers have no part in that.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use lakebed_control_client::branch::{Branch, ShardAddress};
use lakebed_control_client::ticks::next_tick;
use lakebed_proto::connect;
use lakebed_proto::v1::tenant_keys_client::TenantKeysClient;
use lakebed_proto::v1::{self, KeyState};
use lakebed_types::TenantId;
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::pages::Placement;

const INTERVAL: Duration = Duration::from_secs(4);
const TIMEOUT: Duration = Duration::from_secs(2);

/// Begins the message of [`KeyRevoked`]. Older agents look for these words.
pub const KEY_REVOKED: &str = "the tenant's encryption key is revoked";

/// The tenant's nodes are refused its key, for this reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{KEY_REVOKED}: {0}; grant access to it again")]
pub struct KeyRevoked(pub String);

/// See the module header.
#[derive(Clone, Debug)]
pub struct KeyWatch {
    tenant: TenantId,
    shards: watch::Receiver<Vec<ShardAddress>>,
    safekeepers: Vec<String>,
    /// The connection that responded last, and its address.
    kept: Arc<Mutex<Option<(String, Channel)>>>,
}

impl KeyWatch {
    /// For a compute that follows the shards' placement.
    pub fn new(branch: &Branch, placement: &Placement) -> KeyWatch {
        KeyWatch {
            shards: placement.shards.clone(),
            ..KeyWatch::of(branch)
        }
    }

    /// For the nodes that a branch has now.
    pub fn of(branch: &Branch) -> KeyWatch {
        KeyWatch {
            tenant: branch.tenant,
            shards: watch::channel(branch.shards.clone()).1,
            safekeepers: branch.safekeepers.values().cloned().collect(),
            kept: Arc::default(),
        }
    }

    /// Asks once. Shard 0 decides; if it does not know, a majority of the safekeepers does.
    ///
    /// # Errors
    /// The key is revoked.
    pub async fn check(&self) -> Result<(), KeyRevoked> {
        let first = self.shards.borrow().first().map(|shard| shard.address.clone());
        if let Some(address) = first
            && let Some(answer) = self.ask(&address).await
        {
            return answer;
        }
        let answers = join_all(self.safekeepers.iter().map(|address| self.ask(address))).await;
        let mut refusals: Vec<_> = answers.into_iter().flatten().filter_map(Result::err).collect();
        match 2 * refusals.len() > self.safekeepers.len() {
            true => Err(refusals.swap_remove(0)),
            false => Ok(()),
        }
    }

    /// Returns when two checks in a row find the key revoked. A node that was down during a rotation says so for a moment.
    pub async fn revoked(&self) -> KeyRevoked {
        let mut was_revoked = false;
        loop {
            match was_revoked {
                true => tokio::time::sleep(INTERVAL).await,
                false => next_tick(INTERVAL).await,
            }
            match self.check().await {
                Err(revoked) if was_revoked => return revoked,
                checked => was_revoked = checked.is_err(),
            }
        }
    }

    async fn ask(&self, address: &str) -> Option<Result<(), KeyRevoked>> {
        let kept = || self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        let known = kept().take_if(|(known, _)| known == address);
        let ask = async {
            let channel = match known {
                Some((_, channel)) => channel,
                None => connect(address).await.ok()?,
            };
            let (mut client, tenant) = (
                TenantKeysClient::new(channel.clone()),
                self.tenant.0.to_vec().into(),
            );
            let response = client
                .get_key_condition(v1::GetKeyConditionRequest { tenant })
                .await
                .ok()?;
            *kept() = Some((address.to_owned(), channel));
            Some(response)
        };
        let condition = tokio::time::timeout(TIMEOUT, ask).await.ok()??.into_inner();
        match condition.state() {
            KeyState::Unspecified | KeyState::Available => Some(Ok(())),
            KeyState::Cached | KeyState::Unavailable => None,
            KeyState::Revoked => Some(Err(KeyRevoked(condition.reason))),
        }
    }
}
