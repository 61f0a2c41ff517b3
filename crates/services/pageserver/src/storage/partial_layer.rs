//! Ranged reads of a layer that is only in object storage.
//!
//! The chunks that page reads need are copied into a sparse, unnamed file, which is then read like any other layer file. A
//! read of an absent chunk fails with [`NotFetched`], and is repeated once the chunk is there. After an eighth of the
//! chunks, a download of the whole layer is cheaper than further requests.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use futures::future::try_join_all;
use lakebed_layer::LayerDesc;
use lakebed_layer::format::ReadError;
use tokio::sync::OnceCell;

use crate::storage::layer_store::{Layer, LayerStore, LayerStoreError, blocking};

/// Bytes per request. At 20 ms and 100 MB/s, the transfer adds little to the latency.
const CHUNK_BYTES: u64 = 128 << 10;
/// Smaller layers are downloaded whole: one request, where a page takes three in sequence.
const SMALLEST_BYTES: u64 = 2 << 20;
/// The whole layer is wanted after one in this many chunks.
const WHOLE_AFTER: u64 = 8;

/// A read of these bytes of a file has to wait for object storage.
#[derive(Clone, Debug, thiserror::Error)]
#[error("bytes {0:?} have not been fetched")]
pub(crate) struct NotFetched(pub(crate) Range<u64>);

impl NotFetched {
    /// The range that a failed read needs, if that is why it failed.
    pub(crate) fn of(error: &ReadError) -> Option<NotFetched> {
        match error {
            ReadError::Io { source, .. } => source.get_ref()?.downcast_ref().cloned(),
            ReadError::Damaged(_) => None,
        }
    }
}

/// Which chunks a file has. Each is fetched once, however many reads wait for it.
#[derive(Debug)]
pub(crate) struct Chunks(Box<[OnceCell<()>]>);

impl Chunks {
    fn covering(&self, range: &Range<u64>) -> impl Iterator<Item = (u64, &OnceCell<()>)> {
        let numbers = range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES);
        numbers.map_while(|number| Some((number, self.0.get(usize::try_from(number).ok()?)?)))
    }

    /// Fails with [`NotFetched`] unless all of `range` that lies within the file is there.
    pub(crate) fn require(&self, range: Range<u64>) -> io::Result<()> {
        let present = self.covering(&range).all(|(_, chunk)| chunk.initialized());
        match present {
            true => Ok(()),
            false => Err(io::Error::other(NotFetched(range))),
        }
    }
}

/// See the module header.
#[derive(Debug)]
pub(crate) struct PartialLayer {
    desc: LayerDesc,
    files: Arc<LayerStore>,
    file: Arc<File>,
    /// The length of the object, which exceeds the layer's if it is encrypted.
    stored_bytes: u64,
    chunks: Arc<Chunks>,
    fetched_bytes: AtomicU64,
    layer: OnceLock<Arc<Layer>>,
}

impl PartialLayer {
    /// Whether ranged reads of this layer can save anything.
    pub(crate) fn suits(desc: &LayerDesc) -> bool {
        desc.bytes >= SMALLEST_BYTES
    }

    /// An empty copy.
    pub(crate) fn new(desc: &LayerDesc, files: &Arc<LayerStore>) -> Result<PartialLayer, LayerStoreError> {
        let (file, stored_bytes) = files.sparse_file(desc)?;
        let chunks = (0..stored_bytes.div_ceil(CHUNK_BYTES)).map(|_| OnceCell::new());
        Ok(PartialLayer {
            desc: *desc,
            files: files.clone(),
            file: Arc::new(file),
            stored_bytes,
            chunks: Arc::new(Chunks(chunks.collect())),
            fetched_bytes: AtomicU64::new(0),
            layer: OnceLock::new(),
        })
    }

    /// The layer, once [`PartialLayer::open`] has succeeded.
    pub(crate) fn layer(&self) -> Option<&Arc<Layer>> {
        self.layer.get()
    }

    /// The disk space that it takes.
    pub(crate) fn bytes(&self) -> u64 {
        self.fetched_bytes.load(Ordering::Relaxed)
    }

    /// Whether so much of it was read that the rest should be downloaded.
    pub(crate) fn wants_whole(&self) -> bool {
        self.bytes() >= (self.stored_bytes / WHOLE_AFTER).max(SMALLEST_BYTES / 2)
    }

    pub(crate) fn is_plaintext(&self) -> bool {
        self.stored_bytes == self.desc.bytes
    }

    /// Whether a read holds the layer.
    pub(crate) fn is_held(&self) -> bool {
        self.layer().is_some_and(|layer| Arc::strong_count(layer) > 1)
    }

    /// Fetches what an open layer keeps in memory: its header, and the filter and top of the index at its end.
    pub(crate) async fn open(&self) -> Result<Arc<Layer>, LayerStoreError> {
        if let Some(layer) = self.layer() {
            return Ok(layer.clone());
        }
        // Filter and top take less than two bytes per page.
        let end = self.stored_bytes.saturating_sub(self.desc.pages * 2 + 1024)..self.stored_bytes;
        if !self.is_plaintext() {
            // The object may still be plaintext, which only its first bytes tell.
            self.fetch(0..1).await?;
        }
        tokio::try_join!(self.fetch(0..1), self.fetch(end))?;
        loop {
            let error = match self.files.open_partial(&self.desc, &self.file, &self.chunks) {
                Ok(layer) => return Ok(self.layer.get_or_init(|| layer).clone()),
                Err(error) => error,
            };
            match &error {
                LayerStoreError::Read(read) if let Some(NotFetched(range)) = NotFetched::of(read) => {
                    self.fetch(range).await?;
                }
                _ => return Err(error),
            }
        }
    }

    /// Fetches the chunks that hold `range`, concurrently.
    pub(crate) async fn fetch(&self, range: Range<u64>) -> Result<(), LayerStoreError> {
        let chunks = self.chunks.covering(&range);
        try_join_all(chunks.map(|(number, chunk)| chunk.get_or_try_init(move || self.fetch_chunk(number))))
            .await
            .map(drop)
    }

    async fn fetch_chunk(&self, number: u64) -> Result<(), LayerStoreError> {
        let offset = number * CHUNK_BYTES;
        let length = CHUNK_BYTES.min(self.stored_bytes - offset);
        let bytes = self
            .files
            .get_range(self.desc.id, offset..offset + length)
            .await?;
        if bytes.len() as u64 != length {
            return Err(LayerStoreError::Other(self.desc.id));
        }
        if offset == 0 {
            self.files.check_form(&self.desc, &bytes, self.stored_bytes)?;
        }
        let file = self.file.clone();
        let written = blocking(move || file.write_all_at(&bytes, offset)).await;
        written.map_err(self.files.failed(self.desc.id))?;
        self.fetched_bytes.fetch_add(length, Ordering::Relaxed);
        self.files.disk().range_came(length);
        Ok(())
    }
}

impl Drop for PartialLayer {
    fn drop(&mut self) {
        self.files.disk().ranges_went(self.bytes());
    }
}
