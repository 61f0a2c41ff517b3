//! Finds out whether the controllers have the same wrapping key. A mask key that only one could unwrap would be lost with it.
//!
//! Each wraps a random sample and attaches it to its Raft responses. The leader tries the samples with its own key.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, ensure};
use lakebed_crypto::TenantKey;
use lakebed_keys::{KeyUri, Providers};
use lakebed_placement::encryption::WrappedTenantKey;
use lakebed_placement::records::lake::WRAPPING_KEY_VARIABLE;
use lakebed_proto::metadata::WRAPPING_SAMPLE;
use lakebed_types::TenantId;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};

use crate::lock;

const NO_TENANT: TenantId = TenantId([0; 16]);

const INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Agreement {
    own: Mutex<Option<BinaryMetadataValue>>,
    /// From each peer's last response.
    peers: Mutex<BTreeMap<u64, Option<BinaryMetadataValue>>>,
}

impl Agreement {
    /// Keeps this controller's sample current. Only a file can become another key, so a key service is called once.
    pub(super) async fn announce(&self, providers: &Providers, uri: &str) {
        while !self.draw_sample(providers, uri).await || matches!(uri.parse(), Ok(KeyUri::File(_))) {
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn draw_sample(&self, providers: &Providers, uri: &str) -> bool {
        let sample = providers.wrap(uri, NO_TENANT, &TenantKey::generate()).await;
        let json = sample.ok().and_then(|sample| serde_json::to_vec(&sample).ok());
        *lock(&self.own) = json.as_deref().map(BinaryMetadataValue::from_bytes);
        json.is_some()
    }

    pub fn attach(&self, response: &mut MetadataMap) {
        if let Some(sample) = lock(&self.own).clone() {
            response.insert_bin(WRAPPING_SAMPLE, sample);
        }
    }

    pub fn observe(&self, peer: u64, response: &MetadataMap) {
        lock(&self.peers).insert(peer, response.get_bin(WRAPPING_SAMPLE).cloned());
    }

    /// Succeeds if a majority has the key at `uri`, which is then as durable as the log, and no voter is known to lack it.
    pub(super) async fn check(&self, providers: &Providers, uri: &str, others: &[u64]) -> anyhow::Result<()> {
        let mut samples = lock(&self.peers).clone();
        samples.retain(|id, _| others.contains(id));
        ensure!(
            2 * samples.len() >= others.len(),
            "too few controllers have reported their wrapping key; try again"
        );
        for (id, sample) in samples {
            let advice = || {
                format!(
                    "controller {id} does not share the leader's wrapping key; check {WRAPPING_KEY_VARIABLE} on both"
                )
            };
            let mut sample: WrappedTenantKey =
                serde_json::from_slice(&sample.with_context(advice)?.to_bytes()?)?;
            uri.clone_into(&mut sample.uri);
            providers.unwrap(NO_TENANT, &sample).await.with_context(advice)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_majority_must_have_the_key_and_no_voter_another() {
        let (directory, providers) = (tempfile::tempdir().unwrap(), Providers::new([]));
        let uri = |name| format!("file://{}/{name}", directory.path().display());
        for name in ["same", "other"] {
            lakebed_keys::file::create(&directory.path().join(name)).unwrap();
        }
        for (keys, others, agrees) in [
            ("", &[][..], true),
            ("", &[0], false),
            ("same", &[0, 1], true),
            ("same", &[0, 1, 2], false),
            ("same other", &[0, 1], false),
            ("same missing", &[0, 1], false),
            ("same other", &[0], true),
        ] {
            let leader = Agreement::default();
            for (key, id) in keys.split_whitespace().zip(0..) {
                let (peer, mut response) = (Agreement::default(), MetadataMap::new());
                peer.draw_sample(&providers, &uri(key)).await;
                peer.attach(&mut response);
                leader.observe(id, &response);
            }
            let result = leader.check(&providers, &uri("same"), others).await;
            assert_eq!(result.is_ok(), agrees, "{keys} of {others:?}: {result:?}");
        }
    }
}
