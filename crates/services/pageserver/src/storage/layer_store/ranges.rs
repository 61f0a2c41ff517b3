//! What a [partial layer](crate::storage::partial_layer) needs of the disk and of object storage.

use std::fs::{self, File};
use std::ops::Range;
use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use lakebed_crypto::container;
use lakebed_layer::{LayerDesc, LayerId};
use lakebed_types::PageKey;

use super::{Layer, LayerStore, LayerStoreError};
use crate::storage::chunks::Chunks;

impl LayerStore {
    /// A sparse file without a name, and its length: that of the object, in the form that the tenant's layers should have.
    pub(crate) fn sparse_file(&self, desc: &LayerDesc) -> Result<(File, u64), LayerStoreError> {
        let bytes = match self.access()?.key() {
            Some(_) => container::sealed_len(desc.bytes),
            None => desc.bytes,
        };
        let create = || {
            fs::create_dir_all(&self.directory)?;
            let path = self.temporary_path(desc.id);
            let file = File::options()
                .read(true)
                .write(true)
                .create_new(true)
                .open(&path)?;
            fs::remove_file(path)?;
            file.set_len(bytes).map(|()| (file, bytes))
        };
        create().map_err(self.failed(desc.id))
    }

    /// Exactly this range of a layer's object.
    pub(crate) async fn get_range(&self, id: LayerId, range: Range<u64>) -> Result<Bytes, LayerStoreError> {
        let (object, length) = (self.object(id), range.end - range.start);
        match self.store.get_range(&object, range.clone()).await {
            Ok(bytes) if bytes.len() as u64 == length => {
                self.disk.note_ranged_read(length);
                Ok(bytes)
            }
            Ok(_) => Err(LayerStoreError::Other(id)),
            // A range beyond the end of a truncated object fails like an outage.
            Err(error) => match self.store.size(&object).await {
                Ok(Some(size)) if size < range.end => Err(LayerStoreError::Other(id)),
                _ => Err(error.into()),
            },
        }
    }

    /// Records a read of a page that is not in a whole local layer. Returns the length of its scan in pages, or 0.
    pub(crate) fn note_page(&self, key: &PageKey) -> u64 {
        self.scans
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .note(key, self.disk.tick())
    }

    /// Fails unless an object that begins with `start` has the form that [`LayerStore::sparse_file`] expected. It does not
    /// while its tenant is being encrypted, and its plaintext must not reach the disk then.
    pub(crate) fn check_form(
        &self,
        desc: &LayerDesc,
        start: &[u8],
        bytes: u64,
    ) -> Result<(), LayerStoreError> {
        match container::is_sealed(start) == (bytes != desc.bytes) {
            true => Ok(()),
            false => Err(LayerStoreError::Other(desc.id)),
        }
    }

    /// Opens a file that has only `chunks`, the first among them.
    pub(crate) fn open_partial(
        &self,
        desc: &LayerDesc,
        chunks: &Arc<Chunks>,
    ) -> Result<Arc<Layer>, LayerStoreError> {
        let file = chunks.file.try_clone().map_err(self.failed(desc.id))?;
        let layer = self.open_reader(file, desc.id, Some(chunks.clone()))?;
        match layer.desc() == desc {
            true => Ok(Arc::new(layer)),
            false => Err(LayerStoreError::Other(desc.id)),
        }
    }
}
