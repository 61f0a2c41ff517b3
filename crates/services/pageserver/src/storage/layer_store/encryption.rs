//! Layers of encrypted tenants.
//!
//! File and object are the same [`container`], bound to the path of the object. A manifest has the length of the
//! plaintext either way, so a layer can be encrypted under its own name without a change to any manifest.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lakebed_blobstore::{BlobError, PartialUpload, paths};
use lakebed_crypto::{Access, CryptoError, KeyError, TenantKey, container};
use lakebed_layer::format::LayerReader;
use lakebed_layer::{LayerId, LayerMap};

use super::{Layer, LayerSink, LayerStore, LayerStoreError, Temporary, blocking};
use crate::storage::chunks::Chunks;
use crate::storage::layer_disk::LayerDisk;
use crate::storage::local_file::{self, LocalFile};

/// Whether a local file exists and does not begin as a container.
pub(crate) fn is_plaintext(path: &Path) -> io::Result<bool> {
    match File::open(path) {
        Ok(file) => Ok(!container::is_sealed(&header(&file)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Encrypts a new layer, unless it is encrypted: it may have been begun before its tenant was. Nobody has it open yet.
pub(super) fn encrypt_file(
    disk: &Arc<LayerDisk>,
    path: &Path,
    beside: PathBuf,
    key: &TenantKey,
    object: &str,
) -> io::Result<()> {
    if !is_plaintext(path)? {
        return Ok(());
    }
    let mut sink = LayerSink::create(disk, beside, Some(key), object)?;
    io::copy(&mut File::open(path)?, &mut sink)?;
    std::fs::rename(sink.finish()?.path(), path)
}

/// The first bytes of a file, up to the length of a container's header.
fn header(file: &File) -> io::Result<Vec<u8>> {
    let mut header = vec![0; file.metadata()?.len().min(container::HEADER_BYTES as u64) as usize];
    file.read_exact_at(&mut header, 0)?;
    Ok(header)
}

/// Opens the container of the layer at `object`; `None` for plaintext that `access` accepts.
pub(crate) fn open_container(
    access: &Access,
    (id, object): (LayerId, &str),
    header: &[u8],
    stored_bytes: u64,
) -> Result<Option<container::Reader>, LayerStoreError> {
    let open = |key| container::Reader::at_any(key, paths::origins(object), header, stored_bytes);
    let key = access.key_to_read(container::is_sealed(header));
    key.and_then(|key| key.map(open).transpose())
        .map_err(|error| LayerStoreError::of_crypto(id, error))
}

impl LayerStoreError {
    pub(crate) fn of_crypto(layer: LayerId, error: CryptoError) -> LayerStoreError {
        match error {
            CryptoError::Key(error) => LayerStoreError::Key(error),
            source => LayerStoreError::NotAuthentic { layer, source },
        }
    }
}

impl LayerStore {
    /// How the tenant's layers are read and written now.
    pub(super) fn access(&self) -> Result<Access, KeyError> {
        let keyring = self.disk.keyring();
        self.tenant
            .map_or(Ok(Access::Plain), |tenant| keyring.get(tenant))
    }

    /// Opens a file with a layer's content, encrypted or not.
    pub(super) fn open_file(&self, path: &Path, id: LayerId) -> Result<Layer, LayerStoreError> {
        // A missing key is not a fault of the file.
        self.access()?;
        let file = File::open(path).map_err(|source| LayerStoreError::Io {
            path: path.to_owned(),
            source,
        })?;
        self.open_reader(file, id, None)
    }

    /// `chunks` are those that the file has, if it is incomplete.
    pub(super) fn open_reader(
        &self,
        file: File,
        id: LayerId,
        chunks: Option<Arc<Chunks>>,
    ) -> Result<Layer, LayerStoreError> {
        let (access, failed) = (self.access()?, self.failed(id));
        let stored = file.metadata().map_err(&failed)?.len();
        let header = header(&file).map_err(failed)?;
        let container = open_container(&access, (id, &self.object(id)), &header, stored)?;
        let bytes = container.as_ref().map_or(stored, container::Reader::plain_len);
        let file = LocalFile::kept(file, self.disk.blocks())
            .decrypting(container)
            .having(chunks);
        // What an open layer has in memory is read once; a file that cannot be opened counts as damaged.
        Ok(local_file::waiting(|| LayerReader::open(file, id, bytes))?)
    }

    /// Whether the local file of a layer is plaintext.
    pub(crate) fn has_plaintext_file(&self, id: LayerId) -> Result<bool, LayerStoreError> {
        is_plaintext(&self.path(id)).map_err(self.failed(id))
    }

    /// Deletes the layers' partial uploads, in which a crash may have left plaintext. A running upload fails.
    pub(crate) async fn abort_uploads(&self) -> Result<(), BlobError> {
        for upload in PartialUpload::list(&self.store, &self.objects()).await? {
            upload.abort(&self.store).await?;
        }
        Ok(())
    }

    /// The plaintext layers in object storage, with their sizes. This includes those that `map` does not name.
    pub(crate) async fn plaintext_objects(&self, map: &LayerMap) -> Result<Vec<(LayerId, u64)>, BlobError> {
        let mut found = Vec::new();
        for listed in self.store.list_objects(&self.objects()).await? {
            let Some(id) = listed.path.rsplit('/').next().and_then(|name| name.parse().ok()) else {
                continue;
            };
            if map
                .get(id)
                .is_some_and(|desc| container::sealed_len(desc.bytes) == listed.bytes)
            {
                continue;
            }
            let magic = 0..container::MAGIC.len() as u64;
            match self.store.get_range(&listed.path, magic).await {
                Ok(start) if !container::is_sealed(&start) => found.push((id, listed.bytes)),
                Ok(_) | Err(BlobError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Downloads a plaintext object into an encrypted temporary file, and verifies all of it.
    pub(crate) async fn encrypted_copy(
        self: &Arc<Self>,
        id: LayerId,
        bytes: u64,
    ) -> Result<Temporary, LayerStoreError> {
        let access = self.access()?;
        access.key().ok_or_else(KeyError::missing)?;
        let (files, copy) = (self.clone(), self.fetch(id, bytes, &access).await?);
        let verify = move || {
            let verified = files
                .open_file(copy.path(), id)
                .and_then(|layer| Ok(layer.verify()?));
            Ok(verified.map(|()| copy))
        };
        blocking(verify).await.map_err(self.failed(id))?
    }

    /// Overwrites the plaintext object of `bytes` bytes with its encrypted copy, unless it was deleted or replaced.
    pub(crate) async fn replace_object(
        &self,
        (id, bytes): (LayerId, u64),
        copy: &Temporary,
    ) -> Result<(), LayerStoreError> {
        if self.store.size(&self.object(id)).await? != Some(bytes) {
            return Ok(());
        }
        let file = File::open(copy.path()).map_err(self.failed(id))?;
        self.put(id, file, container::sealed_len(bytes)).await
    }
}
