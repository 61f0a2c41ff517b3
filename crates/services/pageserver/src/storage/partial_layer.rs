//! Ranged reads of a layer that is only in object storage.
//!
//! The ranges that reads need are copied into a sparse, unnamed file ([`Chunks`]), which is then read like any other layer
//! file. A read of an absent range fails with [`NotFetched`], and is repeated once the range is there.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use futures::future::try_join_all;
use lakebed_layer::{LayerDesc, LayerKind};

use super::chunks::{Chunks, NotFetched, Pinned};
use super::layer_store::{Layer, LayerStore, LayerStoreError, blocking};

/// Smaller layers are downloaded whole: one request, where a page takes three in sequence.
const SMALLEST_BYTES: u64 = 2 << 20;
/// The whole layer is wanted after one in this many chunks.
const WHOLE_AFTER: u64 = 8;

/// See the module header.
#[derive(Debug)]
pub(crate) struct PartialLayer {
    desc: LayerDesc,
    files: Arc<LayerStore>,
    /// Of the object, which is longer than the layer if it is encrypted.
    pub(super) chunks: Arc<Chunks>,
    layer: OnceLock<Arc<Layer>>,
    has_tried_whole: AtomicBool,
}

impl PartialLayer {
    /// Whether ranged reads of this layer can save anything.
    pub(crate) fn suits(desc: &LayerDesc) -> bool {
        desc.bytes >= SMALLEST_BYTES
    }

    /// An empty copy.
    pub(crate) fn new(desc: &LayerDesc, files: &Arc<LayerStore>) -> Result<PartialLayer, LayerStoreError> {
        let (file, stored_bytes) = files.sparse_file(desc)?;
        Ok(PartialLayer {
            desc: *desc,
            files: files.clone(),
            chunks: Chunks::new(file, stored_bytes, files.disk(), files.owner()),
            layer: OnceLock::new(),
            has_tried_whole: AtomicBool::new(false),
        })
    }

    /// The layer, once [`PartialLayer::open`] has succeeded.
    pub(crate) fn layer(&self) -> Option<&Arc<Layer>> {
        self.layer.get()
    }

    /// Whether reads need so much of it that a download is cheaper, and would not mostly repeat what is here.
    pub(crate) fn wants_whole(&self, read_ahead: u64) -> bool {
        let (present, length) = (self.chunks.bytes(), self.chunks.length);
        let is_popular = present >= (length / WHOLE_AFTER).max(SMALLEST_BYTES / 2);
        (is_popular || read_ahead >= length / 2) && present <= (length / 2).max(SMALLEST_BYTES)
    }

    /// True only once: a failed download loses its parts, but ranged reads keep theirs.
    pub(crate) fn try_whole(&self) -> bool {
        !self.has_tried_whole.swap(true, Ordering::Relaxed)
    }

    pub(crate) fn is_plaintext(&self) -> bool {
        self.chunks.length == self.desc.bytes
    }

    /// Whether a read holds the layer.
    pub(crate) fn is_held(&self) -> bool {
        self.layer().is_some_and(|layer| Arc::strong_count(layer) > 1)
    }

    /// Fetches what an open layer keeps in memory: its header, and the filter and top of the index at its end.
    pub(crate) async fn open(&self, read_ahead: u64) -> Result<Arc<Layer>, LayerStoreError> {
        if let Some(layer) = self.layer() {
            return Ok(layer.clone());
        }
        let length = self.chunks.length;
        // A scan soon reads both ends of a short current layer. It may need no page of another kind.
        let is_short = length <= 2 * read_ahead.min(self.files.disk().longest_range());
        let read_ahead = if is_short && self.desc.kind == LayerKind::Current {
            read_ahead
        } else {
            0
        };
        // Filter and top take less than two bytes per page.
        let end = length.saturating_sub(self.desc.pages * 2 + 1024)..length;
        let mut pinned = Vec::new();
        if !self.is_plaintext() {
            // The object may still be plaintext, which only its first bytes tell.
            pinned.push(self.fetch(0..1, read_ahead).await?);
        }
        let _ends = tokio::try_join!(self.fetch(0..1, read_ahead), self.fetch(end, read_ahead))?;
        loop {
            let error = match self.files.open_partial(&self.desc, &self.chunks) {
                Ok(layer) => return Ok(self.layer.get_or_init(|| layer).clone()),
                Err(error) => error,
            };
            match &error {
                LayerStoreError::Read(read) if let Some(NotFetched(range)) = NotFetched::of(read) => {
                    pinned.push(self.fetch(range, 0).await?);
                }
                _ => return Err(error),
            }
        }
    }

    /// Fetches the chunks that hold `range`, in requests of up to `read_ahead` bytes.
    pub(crate) async fn fetch(&self, range: Range<u64>, read_ahead: u64) -> Result<Pinned, LayerStoreError> {
        let numbers = self.chunks.covering(&range);
        let pinned = self.chunks.pin(numbers.clone());
        try_join_all(numbers.map(|number| self.fetch_around(number, read_ahead))).await?;
        Ok(pinned)
    }

    async fn fetch_around(&self, number: usize, read_ahead: u64) -> Result<(), LayerStoreError> {
        let Some((range, _claim)) = self.chunks.claim(number, read_ahead).await else {
            return Ok(());
        };
        let (offset, chunks) = (range.start, self.chunks.clone());
        let bytes = self.files.get_range(self.desc.id, range).await?;
        if offset == 0 {
            self.files.check_form(&self.desc, &bytes, chunks.length)?;
        }
        let reader = self.files.reader();
        let written = blocking(move || reader.run(|| chunks.write(offset, &bytes))).await;
        written.map_err(self.files.failed(self.desc.id))
    }
}
