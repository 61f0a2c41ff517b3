//! Layers of an import that are stored before its timeline can exist, because the end of the base backup is still unknown.

use std::sync::Arc;

use lakebed_layer::LayerKind;
use lakebed_layer::format::LayerWriter;

use super::{Identity, Storage, Timeline, TimelineError, blocking};
use crate::storage::layer_store::LayerSink;

/// They belong to a timeline that never stores a manifest.
#[derive(Clone)]
pub(crate) struct EarlyLayers(Arc<Timeline>);

impl EarlyLayers {
    pub fn new(identity: Identity, storage: Storage) -> EarlyLayers {
        EarlyLayers(Timeline::create(identity, None, storage))
    }

    pub fn identity(&self) -> &Identity {
        &self.0.identity
    }

    /// Starts a layer for images at the start LSN.
    pub fn begin(&self) -> Result<LayerWriter<LayerSink>, TimelineError> {
        self.0.layers.begin_layer(LayerKind::Level0)
    }

    /// Completes and uploads a layer.
    pub async fn store(&self, writer: LayerWriter<LayerSink>) -> Result<(), TimelineError> {
        let (layers, start) = (self.0.layers.clone(), self.identity().start);
        let desc = blocking("an import", move || {
            layers.finish_layer(writer, start..=start, &[])
        })
        .await?;
        let _one = self.0.layers.lock().await;
        let memory = self.0.common.account.memory();
        let _buffers = memory
            .reserve_upload(self.identity().owner(), desc.bytes as usize)
            .await;
        self.0.layers.add_imported(&[desc]).await?;
        // Neither open files nor their filters may grow with the cluster.
        self.0.common.layers().open[&desc.id].close();
        Ok(())
    }

    /// Makes them the first layers of a timeline that has none.
    pub fn give_to(self, new: &Timeline) {
        new.layers.adopt(&self.0.layers);
    }
}
