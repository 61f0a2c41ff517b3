//! Layers of one timeline: files on local disk, and objects of the same names in object storage.
//!
//! A layer is written as a local file, a block at a time, then uploaded in parts. From then on the file is a cache of the
//! object, which may go and come again: [`crate::storage::layer_handle`] knows when. What is fetched is written beside, fsynced, opened
//! with all that an open layer has in memory checked, and only then gets its name; blocks are checked by those who read them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use futures::StreamExt;
use lakebed_blobstore::{BlobError, BlobStore, paths};
use lakebed_crypto::{Access, CryptoError, KeyError, container};
use lakebed_fair::Owner;
use lakebed_layer::format::{LayerReader, ReadError};
use lakebed_layer::{LayerDesc, LayerId, LayerKind, LayerMap, NewLayers};
use lakebed_types::{Generation, TenantId};
use rustix::buffer::spare_capacity;
use rustix::io::Errno;
use tokio::sync::Notify;

use super::disk_space::Space;
pub use super::layer_sink::LayerSink;
use super::layer_sink::Temporary;
use super::manifest::{ManifestError, Place};
use super::scans::Scans;
use crate::storage::layer_disk::LayerDisk;
use crate::storage::layer_handle::Fetched;
use crate::storage::local_file::LocalFile;

mod encryption;
mod ranges;

pub(crate) use encryption::{is_plaintext, open_container};

/// Ends the names of files that are being written.
const UNFINISHED: &str = "new";
/// The same, of those that are being fetched; a number comes after it.
const FETCHED: &str = "fetched";

/// Why a layer could not be used.
#[derive(Debug, thiserror::Error)]
pub enum LayerStoreError {
    /// The operating system refused.
    #[error("layer {path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// What the operating system said.
        source: io::Error,
    },
    /// A new one cannot be made.
    #[error("cannot create a layer: {0}")]
    Create(io::Error),
    /// It cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// It is whole, and not what the manifest says.
    #[error("layer {0} is not the one that the manifest describes")]
    Other(LayerId),
    /// Object storage failed.
    #[error(transparent)]
    Blob(#[from] BlobError),
    /// The tenant's key cannot be used now.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// Its encryption is not what it should be.
    #[error("layer {layer}: {source}")]
    NotAuthentic {
        /// The layer.
        layer: LayerId,
        /// What is wrong.
        source: CryptoError,
    },
    /// It did not come in time; it may yet.
    #[error("timed out downloading layer {0} from object storage")]
    Slow(LayerId),
    /// The node stops.
    #[error("download of layer {0} cancelled: this node is shutting down")]
    Closing(LayerId),
    /// The local file is damaged, and object storage has it no better.
    #[error("{local}; and object storage has no good copy: {object}")]
    BeyondRepair {
        /// What is wrong with the file.
        local: Arc<LayerStoreError>,
        /// What is wrong with the object.
        object: Arc<LayerStoreError>,
    },
}

impl LayerStoreError {
    /// Whether bytes are wrong or gone, so that trying again cannot help.
    pub fn is_damage(&self) -> bool {
        match self {
            LayerStoreError::Read(ReadError::Damaged(_))
            | LayerStoreError::Other(_)
            | LayerStoreError::NotAuthentic { .. }
            | LayerStoreError::BeyondRepair { .. }
            | LayerStoreError::Blob(BlobError::NotFound(_) | BlobError::Short { .. }) => true,
            LayerStoreError::Read(ReadError::Io { .. })
            | LayerStoreError::Io { .. }
            | LayerStoreError::Create(_)
            | LayerStoreError::Blob(_)
            | LayerStoreError::Key(_)
            | LayerStoreError::Slow(_)
            | LayerStoreError::Closing(_) => false,
        }
    }

    /// Whether the object is not there: lost, or deleted by an owner of a higher generation.
    pub fn is_missing_object(&self) -> bool {
        match self {
            LayerStoreError::Blob(BlobError::NotFound(_)) => true,
            LayerStoreError::BeyondRepair { object, .. } => object.is_missing_object(),
            _ => false,
        }
    }
}

/// An open layer.
pub type Layer = LayerReader<LocalFile>;

/// Where a timeline's layers are. Names are given out once: `first_number` is above all that were given out before.
#[derive(Debug)]
pub struct LayerStore {
    directory: PathBuf,
    store: BlobStore,
    /// Whose key encrypts the layers.
    tenant: Option<TenantId>,
    owner: Owner,
    /// The timeline's directory in object storage.
    remote: String,
    /// Zero for a secondary, or another reader that owns nothing.
    generation: Generation,
    next_number: AtomicU64,
    disk: Arc<LayerDisk>,
    opened: Notify,
    /// The space of sealed layers that have no handle yet.
    sealed: Mutex<BTreeMap<LayerId, Space>>,
    scans: Mutex<Scans>,
}

impl LayerStore {
    /// Layers in this directory, and below the timeline's directory `remote` in object storage.
    pub fn new(
        (directory, disk): (PathBuf, Arc<LayerDisk>),
        store: BlobStore,
        remote: &str,
        (generation, first_number): (Generation, u64),
    ) -> LayerStore {
        LayerStore {
            directory,
            store,
            tenant: paths::tenant_in(remote),
            owner: lakebed_blobstore::owner_of(remote),
            remote: remote.to_owned(),
            generation,
            next_number: AtomicU64::new(first_number),
            disk,
            opened: Notify::new(),
            sealed: Mutex::default(),
            scans: Mutex::default(),
        }
    }

    fn sealed(&self) -> MutexGuard<'_, BTreeMap<LayerId, Space>> {
        self.sealed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops counting a sealed file, because a handle counts it or it is deleted.
    pub(super) fn release(&self, id: LayerId) {
        self.sealed().remove(&id);
    }

    /// A handle now keeps a layer's file open.
    pub(crate) fn note_opened(&self) {
        self.opened.notify_one();
    }

    /// Returns when a layer has been opened since the last call.
    pub(crate) async fn layer_opened(&self) {
        self.opened.notified().await;
    }

    /// The branch that the layers belong to.
    pub(crate) fn owner(&self) -> Owner {
        self.owner
    }

    /// Whether no other node may delete the objects. If object storage does not respond, an owner assumes so.
    pub(super) async fn is_newest_owner(&self) -> bool {
        let timeline = paths::timeline_in(&self.remote).filter(|_| self.generation != Generation(0));
        let Some(timeline) = timeline else {
            return false;
        };
        let manifests = Place::in_directory(&self.store, timeline, self.remote.clone());
        let current = manifests.current(self.generation).await;
        !matches!(current, Err(ManifestError::Superseded { .. }))
    }

    /// The branch that is reading them now, which may be a descendant.
    pub(super) fn reader(&self) -> Owner {
        Owner::current().unwrap_or(self.owner)
    }

    /// The disk that the directory is on.
    pub fn disk(&self) -> &Arc<LayerDisk> {
        &self.disk
    }

    fn path(&self, id: LayerId) -> PathBuf {
        self.directory.join(id.to_string())
    }

    fn temporary_path(&self, id: LayerId) -> PathBuf {
        self.path(id)
            .with_extension(format!("{FETCHED}{}", self.disk.next_download()))
    }

    fn object(&self, id: LayerId) -> String {
        format!("{}/{}/{id}", self.remote, paths::LAYERS)
    }

    /// The prefix of the layers' objects.
    fn objects(&self) -> String {
        format!("{}/{}", self.remote, paths::LAYERS)
    }

    /// The object that lists the recently read layers.
    fn recent_object(&self) -> String {
        format!("{}/{}", self.remote, paths::RECENT)
    }

    pub(crate) fn failed(&self, id: LayerId) -> impl Fn(io::Error) -> LayerStoreError + use<> {
        let path = self.path(id);
        move |source| LayerStoreError::Io {
            path: path.clone(),
            source,
        }
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.next_number.load(Ordering::Relaxed)
    }

    /// Skips the names before this number, which another store has given out.
    pub(crate) fn continue_at(&self, number: u64) {
        self.next_number.fetch_max(number, Ordering::Relaxed);
    }

    /// Begins a new layer.
    ///
    /// # Errors
    /// The disk's.
    pub fn begin(&self) -> io::Result<(LayerId, LayerSink)> {
        fs::create_dir_all(&self.directory)?;
        let id = LayerId {
            generation: self.generation,
            number: self.next_number.fetch_add(1, Ordering::Relaxed),
        };
        let beside = self.path(id).with_extension(UNFINISHED);
        let access = self.access().map_err(io::Error::other)?;
        Ok((
            id,
            LayerSink::create(&self.disk, beside, access.key(), &self.object(id))?,
        ))
    }

    /// Makes a layer that was written completely durable under its name, on local disk.
    ///
    /// # Errors
    /// The disk's; nothing is left then.
    pub fn seal(&self, id: LayerId, sink: LayerSink) -> Result<(), LayerStoreError> {
        let sealed = sink.finish().and_then(|file| {
            let bytes = fs::metadata(file.path())?.len();
            fs::rename(file.path(), self.path(id))?;
            file.keep();
            self.sealed().insert(id, Space::of(&self.disk, bytes));
            File::open(&self.directory)?.sync_all()
        });
        sealed.map_err(self.failed(id))
    }

    /// Whether there is a local file of the right size, encrypted or not.
    pub fn has_file(&self, desc: &LayerDesc) -> bool {
        let found = fs::metadata(self.path(desc.id));
        let sizes = [desc.bytes, container::sealed_len(desc.bytes)];
        found.is_ok_and(|found| found.is_file() && sizes.contains(&found.len()))
    }

    /// Opens the local file. Blocks are checked when they are read.
    ///
    /// # Errors
    /// See [`LayerStoreError`].
    pub fn open(&self, desc: &LayerDesc) -> Result<Arc<Layer>, LayerStoreError> {
        self.open_as(&self.path(desc.id), desc)
    }

    fn open_as(&self, path: &Path, desc: &LayerDesc) -> Result<Arc<Layer>, LayerStoreError> {
        let layer = self.open_file(path, desc.id)?;
        match layer.desc() == desc {
            true => Ok(Arc::new(layer)),
            false => Err(LayerStoreError::Other(desc.id)),
        }
    }

    /// Fetches the object into a file without a name of its own, and opens it. With `completely` every byte of it is checked,
    /// which is the second result.
    ///
    /// # Errors
    /// See [`LayerStoreError`]; nothing is left then.
    pub async fn download(
        self: &Arc<Self>,
        desc: &LayerDesc,
        completely: bool,
    ) -> Result<(Fetched, Result<(), LayerStoreError>), LayerStoreError> {
        let (files, desc, file) = (self.clone(), *desc, self.fetch_current(desc).await?);
        let open = move || {
            let layer = files.open_as(file.path(), &desc)?;
            let whole = match completely {
                true => layer.verify().map_err(LayerStoreError::from),
                false => Ok(()),
            };
            // From here on the result removes it, unless it gets its name.
            let beside = file.keep();
            Ok((Fetched { beside, layer }, whole))
        };
        let done = tokio::task::spawn_blocking(open).await;
        done.map_err(|error| self.failed(desc.id)(io::Error::other(error)))?
    }

    /// Fetches a layer in the form that its object has now.
    async fn fetch_current(self: &Arc<Self>, desc: &LayerDesc) -> Result<Temporary, LayerStoreError> {
        if self.access()? == Access::Plain {
            let plain = self.fetch(desc.id, desc.bytes, &Access::Plain).await;
            if self.access()? == Access::Plain {
                return plain;
            }
        }
        let access = self.access()?;
        if !self.has_encrypted_object(desc).await? {
            let plain = self.fetch(desc.id, desc.bytes, &access).await;
            // If it was encrypted meanwhile, the parts may be of both forms.
            if !self.has_encrypted_object(desc).await? {
                return plain;
            }
        }
        self.fetch(desc.id, container::sealed_len(desc.bytes), &access)
            .await
    }

    async fn has_encrypted_object(&self, desc: &LayerDesc) -> Result<bool, BlobError> {
        let bytes = self.store.size(&self.object(desc.id)).await?;
        Ok(bytes == Some(container::sealed_len(desc.bytes)))
    }

    /// Copies `bytes` bytes of an object to a temporary file. Plaintext of an encrypted tenant is encrypted on the way.
    async fn fetch(
        self: &Arc<Self>,
        id: LayerId,
        bytes: u64,
        access: &Access,
    ) -> Result<Temporary, LayerStoreError> {
        let (object, failed) = (self.object(id), self.failed(id));
        let mut parts = std::pin::pin!(self.store.parts(&object, bytes));
        let first = parts.next().await.transpose()?.unwrap_or_default();
        let is_sealed = container::is_sealed(&first);
        let accepted = access.key_to_read(is_sealed);
        accepted.map_err(|error| LayerStoreError::of_crypto(id, error))?;
        let (files, key) = (self.clone(), self.access()?.key().filter(|_| !is_sealed).cloned());
        let begin = move || {
            files.disk.make_room(bytes);
            fs::create_dir_all(&files.directory)?;
            let mut sink = LayerSink::create(
                &files.disk,
                files.temporary_path(id),
                key.as_ref(),
                &files.object(id),
            )?;
            sink.write_all(&first).map(|()| sink)
        };
        let mut sink = blocking(begin).await.map_err(&failed)?;
        while let Some(part) = parts.next().await {
            let part = part?;
            let write = move || sink.write_all(&part).map(|()| sink);
            sink = blocking(write).await.map_err(&failed)?;
        }
        blocking(move || sink.finish()).await.map_err(failed)
    }

    /// Gives a file that was fetched its name.
    ///
    /// # Errors
    /// The disk's.
    pub async fn place(
        self: &Arc<Self>,
        desc: &LayerDesc,
        fetched: Fetched,
    ) -> Result<Arc<Layer>, LayerStoreError> {
        let (path, directory) = (self.path(desc.id), self.directory.clone());
        let name = move || {
            fs::rename(&fetched.beside, path)?;
            File::open(directory)?.sync_all()?;
            Ok(fetched.layer.clone())
        };
        blocking(name).await.map_err(self.failed(desc.id))
    }

    /// Stores the local file as an object.
    ///
    /// # Errors
    /// Those of disk and object storage; repeat it.
    pub async fn upload(&self, desc: &LayerDesc) -> Result<(), LayerStoreError> {
        let (id, path) = (desc.id, self.path(desc.id));
        let (access, beside, object) = (self.access()?, self.temporary_path(id), self.object(id));
        let bytes = access
            .key()
            .map_or(desc.bytes, |_| container::sealed_len(desc.bytes));
        let disk = self.disk.clone();
        let open = move || {
            if let Some(key) = access.key() {
                encryption::encrypt_file(&disk, &path, beside, key, &object)?;
            }
            File::open(path)
        };
        let file = blocking(open).await.map_err(self.failed(id))?;
        self.put(id, file, bytes).await
    }

    /// Fails unless object storage has the layer in its full size.
    pub(crate) async fn verify_upload(&self, desc: &LayerDesc) -> Result<(), BlobError> {
        let path = self.object(desc.id);
        match self.store.size(&path).await? {
            Some(bytes) if [desc.bytes, container::sealed_len(desc.bytes)].contains(&bytes) => Ok(()),
            Some(_) => Err(BlobError::Short {
                path,
                end: desc.bytes,
            }),
            None => Err(BlobError::NotFound(path)),
        }
    }

    async fn put(&self, id: LayerId, file: File, bytes: u64) -> Result<(), LayerStoreError> {
        let read = move |range: Range<u64>| read_part(&file, range);
        Ok(self.store.put_large(&self.object(id), bytes, read).await?)
    }

    /// The names that [`LayerStore::set_recent`] stored last.
    ///
    /// # Errors
    /// Those of object storage, or there is no such list.
    pub async fn recent(&self) -> Result<Vec<LayerId>, BlobError> {
        let bytes = self.store.get(&self.recent_object()).await?;
        let (crc, json) = bytes.split_at_checked(9).unwrap_or_default();
        let known = match crc == format!("{:08x}\n", crc32c::crc32c(json)).as_bytes() {
            true => serde_json::from_slice(json).ok(),
            false => None,
        };
        known.ok_or_else(|| BlobError::NotFound(format!("{}, whole,", self.recent_object())))
    }

    /// Stores names of layers, as advice to who opens the timeline next.
    ///
    /// # Errors
    /// Those of object storage.
    pub async fn set_recent(&self, ids: &[LayerId]) -> Result<(), BlobError> {
        let json = serde_json::to_vec(ids).unwrap_or_default();
        let mut bytes = format!("{:08x}\n", crc32c::crc32c(&json)).into_bytes();
        bytes.extend_from_slice(&json);
        self.store.put(&self.recent_object(), bytes.into()).await
    }

    /// Deletes local files. Whoever reads one goes on.
    pub fn remove_local(&self, ids: &[LayerId]) {
        for id in ids {
            let _ = fs::remove_file(self.path(*id));
            self.release(*id);
        }
    }

    /// Deletes objects that no manifest names.
    ///
    /// # Errors
    /// Object storage's; repeat it.
    pub async fn remove_objects(&self, ids: &[LayerId]) -> Result<(), BlobError> {
        match ids.is_empty() {
            true => Ok(()),
            false => {
                let objects = ids.iter().map(|id| self.object(*id)).collect();
                self.store.delete_all(objects).await
            }
        }
    }

    /// Deletes local files that the map does not name: what a process left that ended in the middle of something.
    pub fn remove_strangers(&self, map: &LayerMap) {
        self.retain_local(|id| map.get(id).is_some());
    }

    /// Deletes every local file that is not a wanted layer.
    pub(crate) fn retain_local(&self, wanted: impl Fn(LayerId) -> bool) {
        let named = |path: &Path| {
            let name = path.file_name().and_then(|name| name.to_str());
            let id = name.and_then(|name| name.parse().ok());
            id.is_some_and(&wanted)
        };
        let entries = fs::read_dir(&self.directory).into_iter().flatten();
        for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
            if !named(&path) {
                let _ = fs::remove_file(path);
            }
        }
    }
}

/// Reads a part of a file, which fits into memory, and is not worth zeros first.
fn read_part(file: &File, range: Range<u64>) -> io::Result<Bytes> {
    let length = (range.end - range.start) as usize;
    let mut part = Vec::with_capacity(length);
    while part.len() < length {
        let at = range.start + part.len() as u64;
        match rustix::io::pread(file, spare_capacity(&mut part), at) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    part.truncate(length);
    Ok(part.into())
}

/// Runs what works with files where it may take its time.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(io::Error::other).and_then(|done| done)
}

impl NewLayers for &LayerStore {
    type Sink = LayerSink;

    fn create(&mut self, _: LayerKind) -> io::Result<(LayerId, LayerSink)> {
        self.begin()
    }
}
