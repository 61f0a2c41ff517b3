//! Page reads of an absent layer, through its [partial copy](crate::storage::partial_layer).
//!
//! Whatever goes wrong with a partial copy, it is dropped and the read waits for the whole layer. Only that path judges
//! whether the object is corrupt.

use std::sync::Arc;
use std::time::Instant;

use super::{LayerHandle, Local, Miss};
use crate::storage::layer_disk::Urgency;
use crate::storage::layer_store::{Layer, LayerStoreError};
use crate::storage::partial_layer::{NotFetched, PartialLayer};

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

    pub(crate) fn is_partial(&self) -> bool {
        self.look(|state| state.partial.is_some())
    }

    /// Drops the partial copy unless it is in use, and returns the bytes that this frees.
    pub(crate) fn evict_partial(&self) -> u64 {
        let unused = |partial: &mut Arc<PartialLayer>| Arc::strong_count(partial) == 1 && !partial.is_held();
        let dropped = self.change(|state| state.partial.take_if(unused));
        dropped.map_or(0, |partial| partial.bytes())
    }

    /// Drops a plaintext partial copy, whose object is about to be encrypted.
    pub(crate) fn drop_plaintext_partial(&self) {
        self.change(|state| state.partial.take_if(|partial| partial.is_plaintext()));
    }

    /// Returns the layer once it has `range`, or `None` if the read has to turn to the whole layer.
    pub(super) async fn obtain_range(
        self: &Arc<Self>,
        NotFetched(range): &NotFetched,
        deadline: tokio::time::Instant,
    ) -> Result<Option<Arc<Layer>>, Arc<LayerStoreError>> {
        let Some(partial) = self.partial() else {
            return Ok(None);
        };
        let (disk, begin) = (self.files.disk(), Instant::now());
        let _reading = disk.reading();
        if partial.wants_whole() && !disk.is_thrashing() {
            // In the background: this read does not wait for the outcome.
            drop(self.join_or_begin(&Miss::before_it_is_missed(self), Urgency::Read));
        }
        let fetch = async {
            let layer = partial.open().await?;
            partial.fetch(range.clone()).await.map(|()| layer)
        };
        let fetched = tokio::time::timeout_at(deadline, fetch).await;
        disk.metrics.waits.inc();
        disk.metrics.wait_seconds.observe(begin.elapsed().as_secs_f64());
        match fetched {
            Ok(Ok(layer)) => {
                self.files.note_opened();
                Ok(Some(layer))
            }
            Ok(Err(error)) => {
                tracing::debug!(layer = %self.desc.id, %error, "a ranged read failed; downloading the layer");
                self.change(|state| state.partial = None);
                Ok(None)
            }
            Err(_) => Err(Arc::new(LayerStoreError::Slow(self.desc.id))),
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
