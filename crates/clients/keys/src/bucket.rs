//! The tenant keys in the controllers' backups: with the customers' keys, the bucket is enough to read everything in it.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow};
use futures::StreamExt;
use lakebed_blobstore::BlobStore;
use lakebed_control_client::backups;
use lakebed_crypto::{Access, Keyring};
use lakebed_placement::State;
use lakebed_types::TenantId;

use crate::{KeyRecord, Providers};

/// Keys that are unwrapped at a time.
const AT_A_TIME: usize = 16;
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The wrapped keys of the encrypted tenants.
#[derive(Clone, Debug, Default)]
pub struct BucketKeys(BTreeMap<TenantId, KeyRecord>);

impl BucketKeys {
    /// Those of one state.
    pub fn of_state(state: &State) -> BucketKeys {
        let tenants = state.tenants.iter();
        let records =
            tenants.filter_map(|(id, tenant)| Some((*id, KeyRecord::of(*id, tenant.encryption.as_ref()?))));
        BucketKeys(records.collect())
    }

    /// Those of the newest intact backup of each cluster and epoch. Earlier epochs have the tenants that a recovery left out.
    ///
    /// # Errors
    /// The store fails, or a backup is of a newer release.
    pub async fn load(store: &BlobStore) -> anyhow::Result<BucketKeys> {
        // A running controller deletes old backups, so one may vanish after it was listed.
        match BucketKeys::read(store).await {
            Err(_) => BucketKeys::read(store).await,
            keys => keys,
        }
        .context("cannot read the tenants' keys from the controllers' backups")
    }

    async fn read(store: &BlobStore) -> anyhow::Result<BucketKeys> {
        let (versions, mut keys) = (backups::list(store).await?, BucketKeys::default());
        for epoch in versions.chunk_by(|a, b| (&a.cluster, a.epoch) == (&b.cluster, b.epoch)) {
            let skip = |error: &anyhow::Error| tracing::warn!("{error:#}; using the one before");
            if let Some(whole) = backups::read_newest(store, epoch, skip).await? {
                keys.0.extend(BucketKeys::of_state(whole.state()).0);
            }
        }
        Ok(keys)
    }

    /// Unwraps the key of one tenant, or of all, with the providers of this process's environment. A key that fails is in the
    /// keyring as its error.
    pub async fn keyring(&self, only: Option<TenantId>) -> Keyring {
        let (keyring, providers) = (Keyring::default(), Providers::from_environment());
        let mut unwraps = Vec::new();
        for record in self.0.values() {
            if only.is_none_or(|only| only == record.tenant) {
                unwraps.push(async {
                    let required = record.required;
                    let key = providers.unwrap(record.tenant, &record.key).await;
                    let access = key.map(|key| Access::Encrypted { key, required });
                    keyring.set(record.tenant, access.map_err(Into::into));
                });
            }
        }
        let unwraps = futures::stream::iter(unwraps).buffer_unordered(AT_A_TIME);
        unwraps.collect::<()>().await;
        keyring
    }

    /// Puts a tenant's key, if it has one, into the data directory of a node that is not running.
    ///
    /// # Errors
    /// The directory cannot be written, or has another key for the tenant.
    pub fn install(&self, data_dir: &Path, tenant: TenantId) -> io::Result<()> {
        let Some(record) = self.0.get(&tenant).cloned() else {
            return Ok(());
        };
        let known = KeyRecord::read(data_dir, tenant).ok();
        let record = record.merged(known.as_ref()).map_err(io::Error::other)?;
        record.write(data_dir)
    }

    /// Gives a tenant's key, if it has one, to the running node at `address`.
    ///
    /// # Errors
    /// The node does not store it.
    pub async fn deliver(&self, address: &str, tenant: TenantId) -> anyhow::Result<()> {
        let Some(record) = self.0.get(&tenant) else {
            return Ok(());
        };
        let deliver = async {
            let delivered = crate::deliver(lakebed_transport::connect(address).await?, record).await;
            delivered
                .map(drop)
                .map_err(|status| anyhow!("{}", status.message()))
        };
        let delivered = tokio::time::timeout(DELIVERY_TIMEOUT, deliver).await;
        delivered
            .unwrap_or_else(|_| Err(anyhow!("no answer within {DELIVERY_TIMEOUT:?}")))
            .with_context(|| format!("cannot give the key of tenant {tenant} to the node at {address}"))
    }
}
