//! Counters and gauges of a pageserver.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};

use lakebed_layer::MergeCount;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry};

use crate::catalogue::Catalogue;
use crate::timeline::Timeline;
use crate::timeline::read::Cost;

/// Bounds of [`Metrics::page_chain_length`].
const CHAIN_LENGTHS: [f64; 12] = [
    0.0, 1.0, 2.0, 4.0, 8.0, 12.0, 16.0, 24.0, 32.0, 64.0, 128.0, 256.0,
];

/// Bounds of [`Metrics::page_layers`].
const LAYERS: [f64; 12] = [0.0, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 12.0, 16.0, 32.0, 64.0];

/// Handles to the metrics; cheap to clone.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// Pages served.
    pub pages: Counter,
    /// Streams of pages that readers have open.
    pub page_streams: Gauge,
    /// Pages not served, whatever the status.
    pub page_failures: Counter,
    /// Time to build each page.
    pub page_seconds: Histogram,
    /// Values that were replayed for each page: an image alone is 1, a page that is known or all zeros 0.
    pub page_chain_length: Histogram,
    /// Layers that had the page, for each page: the read amplification.
    pub page_layers: Histogram,
    /// Blocks read for each page, of data and of index.
    pub page_blocks: Histogram,
    /// Layers that were asked for pages that were served: hits, but for the waits of [`crate::storage::layer_disk::DiskMetrics`].
    pub layer_reads: Counter,
    /// Time of the replay of each page that was built.
    pub page_redo_seconds: Histogram,
    /// Images made of pages that reads found with long chains.
    pub read_images: Counter,
    /// Pages with long chains that found the queue for images full.
    pub read_images_refused: Counter,
    /// Records ingested.
    pub records: Counter,
    /// Connections to safekeepers that ended with an error.
    pub feed_errors: Counter,
    /// Layers stored.
    pub flushes: Counter,
    /// Attempts to store a layer that failed and will be repeated.
    pub flush_failures: Counter,
    /// Changes of the layers that compaction made.
    pub merges: Counter,
    /// Merges of level 0 with itself, where partitions are too large to be written again for what there is.
    pub merges_of_level0: Counter,
    /// Merges that gave every page an image, because reads had paid for it.
    pub merges_of_read_often: Counter,
    /// Attempts of compaction that failed and will be repeated.
    pub compaction_failures: Counter,
    /// Bytes that compaction read.
    pub compaction_read_bytes: Counter,
    /// Bytes that compaction wrote.
    pub compaction_written_bytes: Counter,
    /// Images that compaction made.
    pub compaction_images: Counter,
    /// Values that compaction dropped: nobody can read them any more.
    pub compaction_dropped: Counter,
    /// Pages that branches which are being detached have got of their own, or need not have.
    pub pages_detached: Counter,
    /// Objects removed.
    pub objects_removed: Counter,
    /// Pages for which a block had to be read from disk.
    pub pages_from_disk: Counter,
    /// Pages not served because they are asked for in history that was given up.
    pub pages_not_kept: Counter,
    /// Bytes of all layers, and of those of history.
    pub layer_bytes: Gauge,
    /// See above.
    pub history_bytes: Gauge,
    /// Layers from before a split that are still to be rewritten.
    pub copied_layers: Gauge,
    /// Bytes of pages that are gone and that are still in layers.
    pub dead_bytes: Gauge,
    /// Versions in resident catalogues.
    pub catalogue_versions: Gauge,
    /// Layers copied for new shards.
    pub layers_copied: Counter,
    /// LSNs that somebody may read as long as the lease is renewed.
    pub leases: Gauge,
    /// Shards for which this node is a secondary.
    pub secondary_shards: Gauge,
    /// Bytes of their layers on local disk.
    pub secondary_bytes: Gauge,
}

/// Registers a metric and returns its handle.
fn add<M: Metric + Clone>(registry: &mut Registry, name: &str, help: &str, metric: M) -> M {
    registry.register(name, help, metric.clone());
    metric
}

/// As [`add`], for a metric that needs no parameters.
fn plain<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    add(registry, name, help, M::default())
}

impl Metrics {
    /// Makes the metrics and registers them.
    pub fn register(registry: &mut Registry) -> Metrics {
        let r = registry.sub_registry_with_prefix("pageserver");
        Metrics {
            pages: plain(r, "pages", "Pages served"),
            page_streams: plain(r, "page_streams", "Open page streams"),
            page_failures: plain(r, "page_failures", "Page requests that failed"),
            page_seconds: add(
                r,
                "page_seconds",
                "Time to build a page",
                Histogram::new(exponential_buckets(0.000_005, 2.0, 18)),
            ),
            page_chain_length: add(
                r,
                "page_chain_length",
                "Values that were replayed for a page",
                Histogram::new(CHAIN_LENGTHS),
            ),
            page_layers: add(
                r,
                "page_layers",
                "Layers that had a page that was served",
                Histogram::new(LAYERS),
            ),
            page_blocks: add(
                r,
                "page_blocks",
                "Blocks of layers that were read for a page",
                Histogram::new(LAYERS),
            ),
            layer_reads: plain(
                r,
                "layer_reads",
                "Layer reads; subtract pageserver_local_waits for local hits",
            ),
            page_redo_seconds: add(
                r,
                "page_redo_seconds",
                "Time of the replay of a page",
                Histogram::new(exponential_buckets(0.000_001, 2.0, 18)),
            ),
            read_images: plain(
                r,
                "read_images",
                "Images made of pages that reads found with long chains",
            ),
            read_images_refused: plain(
                r,
                "read_images_refused",
                "Pages with long chains that found the queue for images full",
            ),
            merges: plain(r, "compaction_merges", "Completed compactions"),
            merges_of_level0: plain(r, "compaction_merges_of_level0", "Compactions within level 0"),
            merges_of_read_often: plain(
                r,
                "compaction_merges_of_read_often",
                "Compactions that created images of frequently read pages",
            ),
            compaction_failures: plain(r, "compaction_failures", "Failed attempts of compaction"),
            compaction_read_bytes: plain(r, "compaction_read_bytes", "Bytes that compaction read"),
            compaction_written_bytes: plain(r, "compaction_written_bytes", "Bytes that compaction wrote"),
            compaction_images: plain(r, "compaction_images", "Images that compaction made"),
            compaction_dropped: plain(r, "compaction_dropped", "Values that compaction dropped"),
            pages_detached: plain(
                r,
                "compaction_pages_detached",
                "Pages copied from a parent to detach a branch",
            ),
            objects_removed: plain(r, "compaction_objects_removed", "Unreferenced objects deleted"),
            pages_from_disk: plain(
                r,
                "pages_from_disk",
                "Pages for which a block was not in the operating system's page cache",
            ),
            pages_not_kept: plain(
                r,
                "pages_not_kept",
                "Page requests older than the retained history",
            ),
            layer_bytes: plain(r, "layer_bytes", "Bytes of all layers"),
            history_bytes: plain(r, "history_bytes", "Bytes of layers of history"),
            copied_layers: plain(
                r,
                "copied_layers",
                "Layers from before a split that are still to be rewritten without the pages of other shards",
            ),
            dead_bytes: plain(
                r,
                "dead_bytes",
                "Bytes in layers of pages that were dropped or truncated before the retention period",
            ),
            catalogue_versions: plain(
                r,
                "catalogue_versions",
                "Versions of relation sizes, files, commit times and the like that are in memory",
            ),
            leases: plain(r, "leases", "LSNs retained by a lease"),
            secondary_shards: plain(r, "secondary_shards", "Shards for which this node is a secondary"),
            secondary_bytes: plain(r, "secondary_bytes", "Bytes of local layers kept as a secondary"),
            layers_copied: plain(
                r,
                "layers_copied",
                "Layers copied in object storage for shards that are split off",
            ),
            records: plain(r, "records", "WAL records ingested"),
            feed_errors: plain(r, "feed_errors", "Failed connections to safekeepers"),
            flushes: plain(r, "flushes", "Layers stored"),
            flush_failures: plain(r, "flush_failures", "Failed attempts to store a layer"),
        }
    }

    /// Counts pages that were served: all of them in one metric, then in the next, for between threads a metric goes to and fro.
    pub fn served<'a>(&self, costs: impl Iterator<Item = &'a Cost> + Clone) {
        let observe = |histogram: &Histogram, of: fn(&Cost) -> f64| {
            costs.clone().for_each(|cost| histogram.observe(of(cost)));
        };
        observe(&self.page_chain_length, |cost| cost.values as f64);
        observe(&self.page_layers, |cost| f64::from(cost.layers.found));
        observe(&self.page_blocks, |cost| {
            f64::from(cost.layers.data_blocks + cost.layers.index_blocks)
        });
        observe(&self.page_redo_seconds, |cost| cost.redo.as_secs_f64());
        observe(&self.page_seconds, |cost| cost.took.as_secs_f64());
        self.pages.inc_by(costs.clone().count() as u64);
        let layers = costs.map(|cost| u64::from(cost.layers.layers));
        self.layer_reads.inc_by(layers.sum());
    }

    /// Tells what is kept, of all timelines together.
    pub fn keeps(&self, timelines: &[Arc<Timeline>]) {
        let all: Vec<_> = timelines.iter().map(|timeline| kept_by(timeline)).collect();
        for (at, gauge) in self.kept().into_iter().enumerate() {
            gauge.set(all.iter().map(|kept| kept[at]).sum());
        }
    }

    /// In the order of [`kept_by`].
    fn kept(&self) -> [&Gauge; 6] {
        [
            &self.layer_bytes,
            &self.history_bytes,
            &self.copied_layers,
            &self.dead_bytes,
            &self.catalogue_versions,
            &self.leases,
        ]
    }

    /// Counts what a merge did between two moments.
    pub fn merged(&self, before: &MergeCount, after: &MergeCount) {
        self.compaction_read_bytes
            .inc_by(after.bytes_read - before.bytes_read);
        self.compaction_written_bytes
            .inc_by(after.bytes_written - before.bytes_written);
        self.compaction_images.inc_by(after.images - before.images);
        self.compaction_dropped.inc_by(after.dropped - before.dropped);
    }
}

fn kept_by(timeline: &Timeline) -> [i64; 6] {
    let (sizes, versions) = (timeline.sizes(), timeline.catalogue(Catalogue::versions) as u64);
    let (copies, leases) = (sizes.copies as u64, timeline.lease_count() as u64);
    [
        sizes.layer_bytes,
        sizes.history_bytes,
        copies,
        sizes.dead_bytes,
        versions,
        leases,
    ]
    .map(u64::cast_signed)
}

/// The sums over one shard's timelines, by which the controllers balance the pageservers.
#[derive(Debug, Default)]
pub(crate) struct ShardTotals {
    pub layer_bytes: Gauge,
    pub pages_served: AtomicU64,
    pub wal_bytes_ingested: AtomicU64,
}

/// One timeline's part of the sums of its node and shard, until it is dropped. So no sum needs a visit to the others.
#[derive(Debug)]
pub(crate) struct Tally {
    pub shard: Arc<ShardTotals>,
    gauges: [Gauge; 6],
    counted: Mutex<[i64; 6]>,
}

impl Tally {
    pub fn new(metrics: &Metrics, shard: Arc<ShardTotals>) -> Tally {
        let (gauges, counted) = (metrics.kept().map(Gauge::clone), Mutex::default());
        Tally {
            shard,
            gauges,
            counted,
        }
    }

    pub fn update(&self, timeline: &Timeline) {
        self.count(|_| kept_by(timeline));
    }

    /// A closed timeline has no catalogue in memory.
    pub fn forget_catalogue(&self) {
        self.count(|[layers, history, copies, dead, _, leases]| [layers, history, copies, dead, 0, leases]);
    }

    fn count(&self, kept: impl FnOnce([i64; 6]) -> [i64; 6]) {
        let mut counted = self.counted.lock().unwrap_or_else(PoisonError::into_inner);
        let before = *counted;
        *counted = kept(before);
        self.shard.layer_bytes.inc_by(counted[0] - before[0]);
        for (at, gauge) in self.gauges.iter().enumerate() {
            gauge.inc_by(counted[at] - before[at]);
        }
    }
}

impl Drop for Tally {
    fn drop(&mut self) {
        self.count(|_| Default::default());
    }
}
