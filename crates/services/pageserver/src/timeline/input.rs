//! The inputs of a compaction, streamed through the disk cache.
//!
//! An input holds no file. Each block comes from the local layer if there is one, and otherwise from a range that is
//! fetched on demand, so everything that a compaction reads can be evicted at any time.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;
use lakebed_layer::format::{LayerReader, ReadAt, ReadError};
use lakebed_layer::{LayerId, PageRange};

use super::{Common, Layers, TimelineError};
use crate::storage::chunks::NotFetched;
use crate::storage::layer_handle::{LayerHandle, Purpose};
use crate::storage::layer_store::Layer;

/// Inputs that are opened at a time.
const OPENING: usize = 4;

/// A source of blocks for a thread that may wait.
pub(super) struct Input {
    common: Arc<Common>,
    handle: Arc<LayerHandle>,
    read_ahead: u64,
}

/// Opens the inputs of a job, which reads `pages` or everything. Those that are read side by side share `read_ahead` bytes.
pub(super) async fn open(
    common: &Arc<Common>,
    layers: &Layers,
    (inputs, pages): (&[LayerId], Option<PageRange>),
    read_ahead: u64,
) -> Result<Vec<Arc<LayerReader<Input>>>, TimelineError> {
    let spans: Vec<_> = inputs
        .iter()
        .filter_map(|id| layers.map.get(*id)?.pages_span)
        .collect();
    let overlapping = |key| {
        spans
            .iter()
            .filter(|(first, last)| (*first..=*last).contains(&key))
            .count()
    };
    let read_ahead = read_ahead
        / spans
            .iter()
            .map(|(first, _)| overlapping(*first))
            .max()
            .unwrap_or(1) as u64;
    let open = |id| async move {
        let handle = layers.handle(id)?.clone();
        let layer = common.fetcher.obtaining(|| layer_of(&handle)).await?;
        let read_ahead = match pages {
            // Ranges are aligned, so the first and the last one reach beyond the partition.
            Some(pages) => read_ahead.min(layer.extent_of(&pages) / 2),
            None => read_ahead,
        };
        let common = common.clone();
        Ok::<_, TimelineError>(Arc::new(layer.with_source(Input {
            common,
            handle,
            read_ahead,
        })))
    };
    let mut readers = Vec::new();
    for ids in inputs.chunks(OPENING) {
        readers.extend(try_join_all(ids.iter().copied().map(open)).await?);
    }
    Ok(readers)
}

fn layer_of(handle: &Arc<LayerHandle>) -> Result<Arc<Layer>, TimelineError> {
    handle.for_pages().map_err(|miss| match handle.is_retired() {
        true => lakebed_layer::MapError::Unknown(handle.desc.id).into(),
        false => TimelineError::of_miss(miss),
    })
}

/// The error of a fetch, if that is why an input could not be read. It must not count as a corrupt file.
pub(super) fn cause(error: ReadError) -> TimelineError {
    match error {
        ReadError::Io { layer, source } => source
            .downcast()
            .unwrap_or_else(|source| ReadError::Io { layer, source }.into()),
        damaged => damaged.into(),
    }
}

impl ReadAt for Input {
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        self.with_bytes(offset, length, Bytes::copy_from_slice)
    }

    fn with_bytes<T>(&self, offset: u64, length: usize, look: impl Fn(&[u8]) -> T) -> io::Result<T> {
        let read = || match layer_of(&self.handle)?.source().with_bytes(offset, length, &look) {
            Err(source) if source.get_ref().is_some_and(|inner| inner.is::<NotFetched>()) => {
                let miss = self.handle.miss(ReadError::Io {
                    layer: self.handle.desc.id,
                    source,
                });
                Err(TimelineError::Missing(
                    miss.with(Purpose::ReadAhead(self.read_ahead)),
                ))
            }
            done => Ok(done),
        };
        self.common
            .fetcher
            .obtaining_here(read)
            .map_err(io::Error::other)?
    }
}
