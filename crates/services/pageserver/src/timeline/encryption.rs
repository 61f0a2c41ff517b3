//! Encrypts the layers that a timeline stored as plaintext.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lakebed_blobstore::BlobError;

use super::TimelineError;
use super::layer_set::LayerSet;
use crate::storage::layer_store::LayerStoreError;

/// Rewrites one timeline's plaintext objects.
#[derive(Debug)]
pub(crate) struct Encryptor {
    layers: Arc<LayerSet>,
    plaintext_objects: AtomicU64,
}

impl Encryptor {
    pub(super) fn new(layers: &Arc<LayerSet>) -> Self {
        Encryptor {
            layers: layers.clone(),
            plaintext_objects: AtomicU64::new(1),
        }
    }

    /// Plaintext layers in object storage; 1 until they have been listed.
    pub fn plaintext_objects(&self) -> u64 {
        self.plaintext_objects.load(Ordering::Relaxed)
    }

    pub(super) fn set_plaintext_objects(&self, count: u64) {
        self.plaintext_objects.store(count, Ordering::Relaxed);
    }

    /// Encrypts every plaintext layer in object storage: current, historical and obsolete ones alike. The tenant must be
    /// encrypted already. One layer that fails does not hold up the others.
    pub async fn encrypt_objects(&self) -> Result<(), TimelineError> {
        if self.plaintext_objects() == 0 {
            return Ok(());
        }
        for handle in self.layers.handles() {
            handle.drop_plaintext_partial();
        }
        // A former owner may lack the key, and must not commit a plaintext layer after the listing.
        self.layers.ensure_claimed().await?;
        // Uploads hold this lock, and those that begin after it are encrypted.
        let no_uploads = self.layers.lock().await;
        self.layers.files().abort_uploads().await?;
        drop(no_uploads);
        let objects = self.layers.files().plaintext_objects(&self.layers.map()).await?;
        self.set_plaintext_objects(objects.len() as u64);
        let mut outcome = Ok(());
        for (id, bytes) in objects {
            match self.layers.encrypt_object(id, bytes).await {
                Ok(()) | Err(TimelineError::Layer(LayerStoreError::Blob(BlobError::NotFound(_)))) => {
                    self.plaintext_objects.fetch_sub(1, Ordering::Relaxed);
                }
                Err(TimelineError::Layer(error)) if error.is_damage() => outcome = Err(error.into()),
                Err(error) => return Err(error),
            }
        }
        outcome
    }
}
