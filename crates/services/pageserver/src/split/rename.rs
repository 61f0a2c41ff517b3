//! Copies layers to a new shard under new names, which a [late deletion](super::deleting) cannot have listed.
//!
//! Checksums and encryption bind a layer to its name, so each one passes through this node's disk.

use std::path::PathBuf;
use std::sync::Arc;

use lakebed_blobstore::BlobStore;
use lakebed_layer::format::write_renamed;
use lakebed_layer::{LayerDesc, LayerId};

use crate::storage::layer_disk::LayerDisk;
use crate::storage::layer_store::{LayerStore, LayerStoreError, blocking};
use crate::storage::local_file;
use crate::storage::manifest::Place;

pub(crate) struct Renamer {
    /// The new shard's local directory.
    pub directory: PathBuf,
    pub disk: Arc<LayerDisk>,
}

impl Renamer {
    /// Stores a layer of `from` as the layer `id` of `to`.
    pub async fn copy(
        &self,
        store: &BlobStore,
        (from, to): (&Place, &Place),
        desc: &LayerDesc,
        id: LayerId,
    ) -> Result<(), LayerStoreError> {
        let owner = lakebed_blobstore::owner_of(to.directory());
        let _room = self
            .disk
            .room_to_compact(owner, desc.bytes.saturating_mul(2))
            .await;
        let [source, target] = [from, to].map(|place| {
            let local = (self.directory.join(to.timeline().to_string()), self.disk.clone());
            Arc::new(LayerStore::new(
                local,
                store.clone(),
                place.directory(),
                (id.generation, id.number),
            ))
        });
        let ((fetched, _), files) = (source.download(desc, false).await?, target.clone());
        let write = move || {
            let (id, mut sink) = files.begin()?;
            local_file::waiting(|| write_renamed(&fetched.layer, id, &mut sink))?;
            Ok(files.seal(id, sink))
        };
        blocking(write).await.map_err(target.failed(id))??;
        let uploaded = target.upload(&LayerDesc { id, ..*desc }).await;
        target.remove_local(&[id]);
        uploaded
    }
}
