//! Wraps and unwraps mask keys, and keeps the plain ones in memory so that no heartbeat waits for a key service.

mod agreement;

use std::collections::BTreeMap;
use std::sync::Mutex;

use anyhow::Context;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use lakebed_crypto::{TenantKey, container};
use lakebed_keys::{KeyUri, Providers};
use lakebed_placement::State;
use lakebed_placement::encryption::WrappedTenantKey;
use lakebed_placement::followers::Followers;
use lakebed_placement::lake::{Job, MaskKey};
use lakebed_placement::records::lake::{WRAPPING_KEY_VARIABLE, WrappedMaskKey};
use lakebed_types::TenantId;

use crate::base::Result;
use crate::lock;

const PLACE: &[u8] = b"mask key";

/// A tenant, and its own key if it is encrypted.
pub(crate) struct Owner {
    pub tenant: TenantId,
    pub key: Option<WrappedTenantKey>,
}

impl Owner {
    pub fn of(state: &State, tenant: TenantId) -> Owner {
        let encryption = state
            .tenants
            .get(&tenant)
            .and_then(|found| found.encryption.as_ref());
        Owner {
            tenant,
            key: encryption.map(|known| known.key.clone()),
        }
    }
}

/// A key, or why it cannot be unwrapped.
type Unwrapped = Result<MaskKey, String>;

pub(crate) struct MaskKeys {
    providers: Providers,
    /// The URI of the wrapping key for tenants that are not encrypted.
    uri: Option<String>,
    unwrapped: Mutex<BTreeMap<TenantId, (WrappedMaskKey, Unwrapped)>>,
    pub agreement: agreement::Agreement,
}

impl MaskKeys {
    pub fn from_environment() -> anyhow::Result<MaskKeys> {
        let uri = std::env::var_os(WRAPPING_KEY_VARIABLE).filter(|uri| !uri.is_empty());
        let uri = uri.map(|uri| uri.to_string_lossy().into_owned());
        if let Some(uri) = &uri {
            uri.parse::<KeyUri>().context(WRAPPING_KEY_VARIABLE)?;
        }
        Ok(MaskKeys {
            providers: Providers::from_environment(),
            uri,
            unwrapped: Mutex::default(),
            agreement: agreement::Agreement::default(),
        })
    }

    /// Whether [`wrap`](Self::wrap) would improve on the present form, which is plain text if absent.
    pub fn should_wrap(&self, owner: &Owner, present: Option<&WrappedMaskKey>) -> bool {
        let present_uri = match present {
            Some(WrappedMaskKey::Tenant(_)) => return false,
            Some(WrappedMaskKey::Cluster(wrapped)) => Some(&wrapped.uri),
            None => None,
        };
        owner.key.is_some() || self.uri.is_some() && self.uri.as_ref() != present_uri
    }

    pub async fn wrap(&self, owner: &Owner, key: &MaskKey) -> anyhow::Result<WrappedMaskKey> {
        if let Some(own) = &owner.key {
            let own = self.providers.unwrap(owner.tenant, own).await?;
            return Ok(WrappedMaskKey::Tenant(
                BASE64_STANDARD.encode(container::seal(&own, PLACE, &key.0)),
            ));
        }
        let uri = self.uri.as_ref().context("no wrapping key is configured")?;
        let key = TenantKey::from_bytes(&key.0)?;
        Ok(WrappedMaskKey::Cluster(
            self.providers.wrap(uri, owner.tenant, &key).await?,
        ))
    }

    /// Shows the other controllers which wrapping key this one has.
    pub async fn announce(&self) {
        if let Some(uri) = &self.uri {
            self.agreement.announce(&self.providers, uri).await;
        }
    }

    /// Fails unless the other voters share the key that would wrap a mask key. A tenant's own key is on its nodes too.
    pub async fn check_shared(&self, owner: &Owner, others: &[u64]) -> anyhow::Result<()> {
        match (&owner.key, &self.uri) {
            (None, Some(uri)) => self.agreement.check(&self.providers, uri, others).await,
            _ => Ok(()),
        }
    }

    /// Asks the key service unless the key is in memory, and remembers the result.
    pub async fn unwrap(&self, owner: &Owner, wrapped: &WrappedMaskKey) -> Unwrapped {
        if let Some(Ok(key)) = self.remembered(owner.tenant, wrapped) {
            return Ok(key);
        }
        let result = self.decrypt(owner, wrapped).await.map_err(|error| {
            format!(
                "the controller cannot unwrap the tenant's mask key: {error:#}; restore its access to that key, or see \
                 `lakebed lake delete-mask-key --help`"
            )
        });
        lock(&self.unwrapped).insert(owner.tenant, (wrapped.clone(), result.clone()));
        result
    }

    pub async fn decrypt(&self, owner: &Owner, wrapped: &WrappedMaskKey) -> anyhow::Result<MaskKey> {
        let key = match wrapped {
            WrappedMaskKey::Tenant(sealed) => {
                let own = owner.key.as_ref().context("the tenant has no encryption key")?;
                let own = self.providers.unwrap(owner.tenant, own).await?;
                TenantKey::from_bytes(&container::open(&own, PLACE, &BASE64_STANDARD.decode(sealed)?)?)?
            }
            WrappedMaskKey::Cluster(stored) => {
                let mut key = self.providers.unwrap(owner.tenant, stored).await;
                // A key file may have moved.
                if let Some(uri) = self.uri.clone().filter(|uri| key.is_err() && *uri != stored.uri) {
                    let moved = WrappedTenantKey {
                        uri,
                        ..stored.clone()
                    };
                    key = self.providers.unwrap(owner.tenant, &moved).await.or(key);
                }
                key?
            }
        };
        Ok(MaskKey(*key.expose()))
    }

    fn remembered(&self, tenant: TenantId, wrapped: &WrappedMaskKey) -> Option<Unwrapped> {
        let all = lock(&self.unwrapped);
        all.get(&tenant)
            .filter(|(known, _)| known == wrapped)
            .map(|(_, result)| result.clone())
    }

    /// The key of a job's policy. None if it has no policy, or before the first attempt to unwrap the key.
    pub fn of_job(&self, state: &State, job: &Job) -> Option<Unwrapped> {
        job.spec.policy()?;
        match state.plain_mask_key(job.tenant) {
            Some(plain) => Some(Ok(plain.clone())),
            None => self.remembered(job.tenant, &state.wrapped_mask_key(job.tenant)?),
        }
    }

    /// Forgets the keys that were deleted.
    pub fn prune(&self, state: &State) {
        lock(&self.unwrapped).retain(|tenant, _| state.wrapped_mask_key(*tenant).is_some());
    }
}

/// The unwrapped keys by follower, so that an agent's poll does not wait for a key service.
#[derive(Default)]
pub(crate) struct PasswordKeys(pub Mutex<BTreeMap<u64, (WrappedMaskKey, MaskKey)>>);

impl PasswordKeys {
    pub fn prune(&self, followers: &Followers) {
        lock(&self.0).retain(|id, _| followers.get(*id).is_some());
    }

    pub fn get(&self, id: u64, wrapped: &WrappedMaskKey) -> Option<MaskKey> {
        lock(&self.0)
            .get(&id)
            .filter(|(known, _)| known == wrapped)
            .map(|(_, key)| key.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_wrapping_key_can_be_replaced_or_moved_but_not_lost() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let with = |name| MaskKeys {
            providers: Providers::new([]),
            uri: Some(format!("file://{}", path(name).display())),
            unwrapped: Mutex::default(),
            agreement: agreement::Agreement::default(),
        };
        for name in ["old", "new"] {
            lakebed_keys::file::create(&path(name)).unwrap();
        }
        let (owner, key) = (
            Owner {
                tenant: TenantId([1; 16]),
                key: None,
            },
            MaskKey([7; 32]),
        );
        let wrapped = with("old").wrap(&owner, &key).await.unwrap();
        assert!(!with("old").should_wrap(&owner, Some(&wrapped)));
        assert!(with("new").should_wrap(&owner, Some(&wrapped)));
        assert_eq!(with("new").unwrap(&owner, &wrapped).await, Ok(key.clone()));
        std::fs::rename(path("old"), path("moved")).unwrap();
        assert_eq!(with("moved").unwrap(&owner, &wrapped).await, Ok(key));
        with("new").unwrap(&owner, &wrapped).await.unwrap_err();
    }
}
