//! Views of a store, one for each [`Epoch`].
//!
//! An object has the same path in every view, so a copy in a later epoch still decrypts: encryption binds it to that path.

use std::sync::Arc;

use lakebed_types::Epoch;
use object_store::path::Path;
use object_store::prefix::PrefixStore;

use crate::{BlobError, BlobStore, paths};

impl BlobStore {
    /// The objects of one epoch. The view shares this handle's limits and counters.
    ///
    /// # Panics
    /// This handle is itself the view of a later epoch.
    #[must_use]
    pub fn in_epoch(&self, epoch: Epoch) -> BlobStore {
        assert_eq!(self.epoch, Epoch::ORIGINAL, "epochs do not nest");
        let mut view = self.clone();
        if epoch != Epoch::ORIGINAL {
            let prefix = Path::from(paths::in_epoch(epoch, ""));
            view.epoch = epoch;
            if let Some(directory) = &mut view.directory {
                directory.path = directory.path.join(prefix.as_ref()).into();
            }
            if let Some(paged) = &mut view.paged {
                paged.root = paged.root.parts().chain(prefix.parts()).collect();
            }
            view.store = Arc::new(PrefixStore::new(view.store, prefix));
        }
        view
    }

    /// The path below the store's address of an object of this view.
    pub fn full_path(&self, path: &str) -> String {
        paths::in_epoch(self.epoch, path)
    }

    /// The original epoch and all later ones that have objects, in order. Takes one request for each.
    ///
    /// # Errors
    /// Timeout or failure of the store.
    pub async fn epochs(&self) -> Result<Vec<Epoch>, BlobError> {
        let names = self.subdirectories(paths::EPOCHS).await?;
        let later = names
            .iter()
            .map(|name| paths::split_epoch(&format!("{}/{name}/", paths::EPOCHS)).0);
        Ok([Epoch::ORIGINAL]
            .into_iter()
            .chain(later.filter(|epoch| *epoch > Epoch::ORIGINAL))
            .collect())
    }
}
