//! A timeline's use of its tenant's key, and the encryption of layers that were stored as plaintext.

use std::sync::atomic::Ordering;

use lakebed_blobstore::BlobError;
use lakebed_crypto::KeyError;
use lakebed_layer::LayerId;

use super::{Timeline, TimelineError};
use crate::storage::layer_store::LayerStoreError;

impl Timeline {
    /// Fails while the tenant is encrypted and its key cannot be used. Nothing may be served then, not even from memory.
    ///
    /// # Errors
    /// See [`KeyError`].
    pub fn check_key(&self) -> Result<(), KeyError> {
        self.files.disk().keyring().check(self.identity.tenant)
    }

    /// Returns when [`Timeline::check_key`] succeeds.
    pub(crate) async fn key_available(&self) {
        self.files.disk().keyring().available(self.identity.tenant).await;
    }

    /// Drops the data keys and cached indexes of the layers that nobody is reading. Returns whether that was all of them.
    pub(crate) fn forget_data_keys(&self) -> bool {
        let in_use = self.handles().iter().filter(|handle| !handle.close()).count();
        self.index_cache.clear();
        in_use == 0
    }

    /// Plaintext layers in object storage; 1 until they have been listed.
    pub(crate) fn plaintext_objects(&self) -> u64 {
        self.plaintext_objects.load(Ordering::Relaxed)
    }

    /// Encrypts every plaintext layer in object storage: current, historical and obsolete ones alike. The tenant must be
    /// encrypted already. One layer that fails does not hold up the others.
    pub(crate) async fn encrypt_objects(&self) -> Result<(), TimelineError> {
        if self.plaintext_objects() == 0 {
            return Ok(());
        }
        for handle in self.handles() {
            handle.drop_plaintext_partial();
        }
        // Uploads hold this lock, and those that begin after it are encrypted.
        drop(self.commits.lock().await);
        let objects = self.files.plaintext_objects(&self.layer_map()).await?;
        self.plaintext_objects
            .store(objects.len() as u64, Ordering::Relaxed);
        let mut outcome = Ok(());
        for object in objects {
            match self.encrypt_object(object).await {
                Ok(()) | Err(TimelineError::Layer(LayerStoreError::Blob(BlobError::NotFound(_)))) => {
                    self.plaintext_objects.fetch_sub(1, Ordering::Relaxed);
                }
                Err(TimelineError::Layer(error)) if error.is_damage() => outcome = Err(error.into()),
                Err(error) => return Err(error),
            }
        }
        outcome
    }

    async fn encrypt_object(&self, (id, bytes): (LayerId, u64)) -> Result<(), TimelineError> {
        let copy = self.files.encrypted_copy(id, bytes).await?;
        // Sweeps and deletions take the lock too, so the upload cannot bring back an object that they removed.
        let commits = self.commits.lock().await;
        self.check_owner(&commits)?;
        self.manifests.current(self.identity.generation).await?;
        Ok(self.files.replace_object((id, bytes), &copy).await?)
    }
}
