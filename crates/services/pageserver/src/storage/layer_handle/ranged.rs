//! Page reads of an absent layer, through its [partial copy](crate::storage::partial_layer).
//!
//! A failed request leaves the copy as it is. Only if the object looks corrupt is the copy dropped, and the read waits for
//! the whole layer. That path alone judges the object.

use std::ops::Range;
use std::sync::{Arc, PoisonError};
use std::time::Instant;

use lakebed_types::PageKey;

use super::{Held, LayerHandle, Local, Miss, Purpose};
use crate::storage::chunks::{CHUNK_BYTES, Chunks, Group, NotFetched};
use crate::storage::last_read::ReaderSet;
use crate::storage::layer_disk::Urgency;
use crate::storage::layer_store::{Layer, LayerStoreError};
use crate::storage::partial_layer::PartialLayer;

/// A scan fetches this many pages at once for each page that it has read.
const GROWTH: u64 = 4;

impl LayerHandle {
    /// As [`LayerHandle::local`], for a read of single pages. The layer may be incomplete.
    pub(crate) fn for_pages(self: &Arc<Self>) -> Result<Arc<Layer>, Miss> {
        self.local().or_else(|miss| {
            if miss.damage.is_some() || !PartialLayer::suits(&self.desc) {
                return Err(miss);
            }
            let open = self.look(|state| state.partial.as_ref()?.layer().cloned());
            open.ok_or(Miss {
                range: Some(NotFetched(0..0)),
                ..miss
            })
        })
    }

    /// Records the read of a page from its partial copy, and returns how many bytes that read may fetch ahead.
    pub(crate) fn note_page(&self, key: &PageKey) -> u64 {
        (self.files.note_page(key) * GROWTH).saturating_mul(self.desc.bytes / self.desc.pages.max(1))
    }

    pub(crate) fn chunks(&self) -> Option<Arc<Chunks>> {
        self.look(|state| Some(state.partial.as_ref()?.chunks.clone()))
    }

    /// Drops the partial copy unless it is in use.
    pub(crate) fn close_partial(&self) {
        let unused = |partial: &mut Arc<PartialLayer>| Arc::strong_count(partial) == 1 && !partial.is_held();
        self.change(|state| state.partial.take_if(unused));
    }

    /// Evicts chunks of the partial copy, and returns the bytes that this frees.
    pub(crate) fn evict_group(&self, group: Group) -> u64 {
        let Some(chunks) = self.chunks() else { return 0 };
        chunks.evict(group).unwrap_or_else(|error| {
            tracing::debug!(layer = %self.desc.id, %error, "cannot punch a hole; evicting all ranges of the layer");
            self.change(|state| state.partial.take());
            chunks.bytes()
        })
    }

    /// Drops a plaintext partial copy, whose object is about to be encrypted.
    pub(crate) fn drop_plaintext_partial(&self) {
        self.change(|state| state.partial.take_if(|partial| partial.is_plaintext()));
    }

    /// Returns the layer once it has `range`, or `None` if the read has to turn to the whole layer.
    pub(super) async fn obtain_range(
        self: &Arc<Self>,
        range: Range<u64>,
        purpose: Purpose,
        deadline: tokio::time::Instant,
    ) -> Result<Option<Held>, Arc<LayerStoreError>> {
        let Some(partial) = self.partial() else {
            return Ok(None);
        };
        let (disk, begin) = (self.files.disk(), Instant::now());
        let _reading = disk.reading();
        let read_ahead = match purpose {
            Purpose::ReadAhead(bytes) => bytes,
            Purpose::Page(key) => {
                let bytes = self.note_page(&key);
                self.consider_download(&partial, bytes);
                bytes
            }
        };
        // Beside a download, a scan would fetch everything twice.
        if read_ahead > CHUNK_BYTES
            && self
                .fetching
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .is_some()
        {
            return Ok(None);
        }
        let fetch = async move {
            let layer = partial.open(read_ahead).await?;
            let chunks = partial.fetch(range, read_ahead).await?;
            Ok::<_, LayerStoreError>(Held {
                layer,
                _chunks: Some(chunks),
            })
        };
        // A task, because other reads may wait for this range, and the caller may be a thread of low priority.
        let fetch = self.files.reader().scope(fetch);
        let fetched = tokio::spawn(tokio::time::timeout_at(deadline, fetch)).await;
        disk.metrics.waits.inc();
        disk.metrics.wait_seconds.observe(begin.elapsed().as_secs_f64());
        self.files.note_opened();
        match fetched.map_err(|_| LayerStoreError::Closing(self.desc.id))? {
            Ok(Ok(held)) => Ok(Some(held)),
            Ok(Err(error)) if error.is_damage() => {
                tracing::debug!(layer = %self.desc.id, %error, "a ranged read failed; downloading the layer");
                self.change(|state| state.partial = None);
                Ok(None)
            }
            Ok(Err(error)) => {
                disk.metrics.download_failures.inc();
                Err(Arc::new(error))
            }
            Err(_) => Err(Arc::new(LayerStoreError::Slow(self.desc.id))),
        }
    }

    /// Starts a download in the background if it pays. Unlike a partial copy, the file outlasts idleness and restarts.
    fn consider_download(self: &Arc<Self>, partial: &PartialLayer, read_ahead: u64) {
        let disk = self.files.disk();
        let reader = self.files.reader();
        // The other readers would be charged for the whole layer, however little of it they need.
        let is_shared = || {
            self.read
                .recent(disk, ReaderSet::MAX)
                .iter()
                .any(|read| read.owner != reader)
        };
        if partial.wants_whole(read_ahead)
            && (!is_shared() || disk.is_half_empty())
            && let Some(room) = disk.room_to_download(reader, self.desc.bytes)
            && partial.try_whole()
            && let Ok(mut outcome) = self.join_or_begin(&Miss::before_it_is_missed(self), Urgency::Read)
        {
            disk.spawn(async move {
                let _ = outcome.wait_for(Option::is_some).await;
                drop(room);
            });
        }
    }

    /// The partial copy, created if need be; `None` if the layer is local, retired or known to be corrupt.
    fn partial(&self) -> Option<Arc<PartialLayer>> {
        self.change(|state| {
            let is_wanted =
                matches!(state.local, Local::Absent) && !state.retired && state.beyond_repair.is_none();
            if is_wanted && state.partial.is_none() {
                state.partial = PartialLayer::new(&self.desc, &self.files).ok().map(Arc::new);
            }
            state.partial.clone().filter(|_| is_wanted)
        })
    }
}
