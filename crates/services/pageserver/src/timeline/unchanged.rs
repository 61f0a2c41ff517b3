//! Finds partitions that level 0 has not changed, so that compaction need not rewrite them.

use std::sync::Arc;

use lakebed_layer::format::IndexCache;
use lakebed_layer::{LayerId, PageRange, Partition, PartitionJob, Revision};

use super::{Common, Layers, TimelineError, blocking};

/// Memory for index blocks during one search.
pub(super) const INDEX_BYTES: usize = 4 << 20;

/// See [`PartitionJob::skip_unchanged`].
pub(super) async fn skip(
    common: &Arc<Common>,
    layers: &Arc<Layers>,
    job: &PartitionJob,
) -> Result<Option<Revision>, TimelineError> {
    let (common, layers, job) = (common.clone(), layers.clone(), job.clone());
    let search = move || {
        let cache = IndexCache::new(INDEX_BYTES);
        job.skip_unchanged(&layers.map, |pages, partition| {
            for desc in layers.map.level0_of(pages, partition) {
                if bytes_of(&common, &layers, (desc.id, &pages), &cache)? > 0 {
                    return Ok(true);
                }
            }
            Ok(has_drops(&common, &layers, partition))
        })
    };
    blocking("finding unchanged partitions", search).await
}

/// Dropped pages are looked for only after a partition's `through`, which therefore must not skip a drop.
fn has_drops(common: &Common, layers: &Layers, partition: &Partition) -> bool {
    let span = partition.current.and_then(|id| layers.map.get(id)?.pages_span);
    span.is_some_and(|span| {
        common
            .catalogue
            .ask(|catalogue| catalogue.has_ends(span, partition.through))
    })
}

/// The bytes that a layer has of these pages, from its index. Blocks while that is fetched.
pub(super) fn bytes_of(
    common: &Common,
    layers: &Layers,
    (layer, pages): (LayerId, &PageRange),
    cache: &IndexCache,
) -> Result<u64, TimelineError> {
    common.fetcher.obtaining_here(|| {
        let counted = layers.page_reader(layer)?.bytes_of(pages, cache);
        counted.map_err(|error| layers.blame(error.into()))
    })
}
