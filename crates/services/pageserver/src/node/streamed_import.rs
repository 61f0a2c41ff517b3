//! Stores the large relation files of a base backup while they arrive, without a spool or a memtable.
//!
//! A file's pages arrive in order, so they go straight into a layer, while the previous layer is uploaded. Smaller files are spooled:
//! they arrive in no order, and would give many tiny layers or layers that all overlap. Nothing is reserved while the sender is awaited.

use std::collections::BTreeMap;
use std::sync::Arc;

use lakebed_layer::ValueKind;
use lakebed_layer::format::LayerWriter;
use lakebed_proto::v1::FileChunk;
use lakebed_types::data_directory::{FileKind, RELATION_SEGMENT_BLOCKS, classify};
use lakebed_types::{PAGE_SIZE, PageKey, RelTag};
use tokio::task::JoinHandle;

use super::{Node, NodeError, blocking};
use crate::storage::layer_store::LayerSink;
use crate::storage::manifest::Place;
use crate::timeline::early_layers::EarlyLayers;
use crate::timeline::{Identity, Timeline, TimelineError};
use crate::write::data_directory::DataDirectoryError;
use crate::write::import::{Import, ImportError, check_page};

/// A file is large if each shard's part of it is at least `flush_bytes` divided by this.
const LARGE_DIVISOR: u64 = 8;
const PAGE_BYTES: u64 = PAGE_SIZE as u64;

/// See the module header.
pub(crate) struct StreamedImport {
    node: Arc<Node>,
    layers: EarlyLayers,
    writer: Option<LayerWriter<LayerSink>>,
    upload: Option<JoinHandle<Result<(), NodeError>>>,
    /// In blocks.
    sizes: BTreeMap<RelTag, u32>,
}

impl StreamedImport {
    /// `None` unless the shard is attached and the timeline is new.
    pub async fn begin(node: &Arc<Node>, expected: Identity) -> Result<Option<StreamedImport>, NodeError> {
        let (key, generation, timeline) = (
            (expected.tenant, expected.shard),
            expected.generation,
            expected.timeline,
        );
        if !node.is_importable(key, generation, timeline) {
            return Ok(None);
        }
        let storage = node.storage.of_timeline(key, generation, timeline);
        let current = Place::new(&storage.store, key.0, key.1, timeline)
            .current(generation)
            .await;
        Ok(current
            .map_err(TimelineError::from)?
            .is_none()
            .then(|| StreamedImport {
                node: node.clone(),
                layers: EarlyLayers::new(expected, storage),
                writer: None,
                upload: None,
                sizes: BTreeMap::new(),
            }))
    }

    /// Returns false for a chunk that belongs in the spool.
    pub async fn take(&mut self, chunk: &FileChunk) -> Result<bool, NodeError> {
        let layer_bytes = self.node.config.flush_bytes as u64;
        let shards = u64::from(self.layers.identity().shard.count().get());
        let is_large = chunk.file_bytes / shards >= (layer_bytes / LARGE_DIVISOR).max(1);
        let (FileKind::Relation { rel, segment }, true) = (classify(&chunk.path), is_large) else {
            return Ok(false);
        };
        let (first, size) = blocks(chunk, segment)?;
        let known = self.sizes.entry(rel).or_default();
        *known = size.max(*known);
        let (layers, mut writer, data) = (self.layers.clone(), self.writer.take(), chunk.data.clone());
        let write = move || {
            for (block, page) in (first..size).zip(data.as_chunks::<PAGE_SIZE>().0) {
                append(&layers, &mut writer, PageKey::Rel { rel, block }, page)?;
            }
            Ok::<_, NodeError>(writer)
        };
        self.writer = blocking(write).await??;
        if chunk.last
            || self
                .writer
                .as_ref()
                .is_some_and(|writer| writer.pages() * PAGE_BYTES >= layer_bytes)
        {
            self.end_layer().await?;
        }
        Ok(true)
    }

    async fn end_layer(&mut self) -> Result<(), NodeError> {
        let Some(writer) = self.writer.take() else {
            return Ok(());
        };
        self.await_upload().await?;
        let (node, layers) = (self.node.clone(), self.layers.clone());
        self.upload = Some(tokio::spawn(async move {
            let own = layers.identity();
            // In the shard's turn, so that a deletion either prevents the upload or finds its object.
            let _one = node.table.turn((own.tenant, own.shard)).await;
            node.table
                .check_importable((own.tenant, own.shard), own.generation, own.timeline)?;
            Ok(layers.store(writer).await?)
        }));
        Ok(())
    }

    async fn await_upload(&mut self) -> Result<(), NodeError> {
        let Some(upload) = self.upload.take() else {
            return Ok(());
        };
        upload
            .await
            .map_err(|error| TimelineError::Internal(format!("an import's upload: {error}")))?
    }

    /// Passes the layers to the `new` timeline, and the sizes to the `import` of the spooled files.
    pub(super) async fn finish(mut self, import: &mut Import, new: &Timeline) -> Result<(), NodeError> {
        self.end_layer().await?;
        self.await_upload().await?;
        let own = self.layers.identity();
        self.node
            .table
            .check_importable((own.tenant, own.shard), own.generation, own.timeline)?;
        if (own.cluster, own.start) != (import.cluster, import.start) {
            return Err(ImportError::Unsuitable("it is not the base backup that was announced").into());
        }
        import.streamed_sizes = self.sizes;
        self.layers.give_to(new);
        Ok(())
    }
}

/// The chunk's first block, and the block after its file's last.
fn blocks(chunk: &FileChunk, segment: u32) -> Result<(u32, u32), ImportError> {
    let block = |bytes: u64| {
        let block = u64::from(segment) * u64::from(RELATION_SEGMENT_BLOCKS) + bytes / PAGE_BYTES;
        u32::try_from(block)
            .ok()
            .filter(|_| bytes.is_multiple_of(PAGE_BYTES))
    };
    let size = block(chunk.file_bytes).ok_or_else(|| DataDirectoryError::TornFile {
        path: chunk.path.clone().into(),
        bytes: chunk.file_bytes,
    })?;
    match (
        block(chunk.offset),
        block(chunk.offset.saturating_add(chunk.data.len() as u64)),
    ) {
        (Some(first), Some(end)) if end <= size => Ok((first, size)),
        _ => Err(ImportError::Unsuitable(
            "a chunk does not consist of whole pages of its file",
        )),
    }
}

fn append(
    layers: &EarlyLayers,
    writer: &mut Option<LayerWriter<LayerSink>>,
    key: PageKey,
    page: &[u8; PAGE_SIZE],
) -> Result<(), NodeError> {
    let own = layers.identity();
    check_page(own.cluster, Some(own.start), key, page)?;
    if own.shard.owns(&key) && *page != [0; PAGE_SIZE] {
        let writer = match writer {
            Some(writer) => writer,
            None => writer.insert(layers.begin()?),
        };
        writer
            .body(&key, own.start, ValueKind::Image, page)
            .map_err(TimelineError::from)?;
    }
    Ok(())
}
