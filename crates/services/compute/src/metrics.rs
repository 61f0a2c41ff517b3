//! Counters of a compute, as of the moment that they are asked for.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::commit::path::CommitPath;
use crate::local_cache::Storage;

/// Where the numbers are.
#[derive(Clone, Debug)]
pub struct Metrics {
    pub(crate) storage: Storage,
    pub(crate) commit: CommitPath,
    pub(crate) commit_delay_us: Arc<AtomicU32>,
}

impl Metrics {
    /// Adds them to a registry.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(self.clone()));
    }
}

/// Encodes `lakebed_compute_{name}`.
pub(crate) fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    metric: &dyn EncodeMetric,
) -> fmt::Result {
    let name = format!("lakebed_compute_{name}");
    metric.encode(encoder.encode_descriptor(&name, help, None, metric.metric_type())?)
}

pub(crate) fn gauge(value: u64) -> ConstGauge {
    ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX))
}

/// The metrics of the shim, page reads and the local cache, which a replica has too.
pub(crate) fn encode_storage(encoder: &mut DescriptorEncoder<'_>, storage: &Storage) -> fmt::Result {
    let Storage { region, files, .. } = storage;
    let shim = &region.control().counters;
    let (files, pages) = (files.counters(), files.pages().counters());
    let counters = [
        (
            "blocks_waited_for",
            "Blocks that Postgres waited for",
            &shim.blocks_filled,
        ),
        (
            "block_wait_us",
            "Microseconds that Postgres waited for blocks",
            &shim.fill_wait_us,
        ),
        ("file_opens", "Relation files opened", &shim.opens),
        (
            "reads_repeated",
            "Reads done again because a block changed its state",
            &shim.reads_repeated,
        ),
        (
            "flush_waits",
            "WAL flushes that waited for the quorum",
            &shim.flush_waits,
        ),
        (
            "flush_wait_us",
            "Microseconds that WAL flushes waited for the quorum",
            &shim.flush_wait_us,
        ),
        (
            "wal_ring_full",
            "WAL writes that found the ring full",
            &shim.ring_full,
        ),
        ("pages_filled", "Pages written into local files", &files.filled),
        ("pages_prefetched", "Pages fetched ahead", &files.prefetched),
        (
            "pages_adopted",
            "Pages adopted from kept files",
            &storage.files.kept.pages_adopted,
        ),
        (
            "kept_pages_compared",
            "Adopted pages compared with the tier's",
            &storage.files.kept.sample.compared,
        ),
        (
            "kept_pages_differing",
            "Those that differed",
            &storage.files.kept.sample.differing,
        ),
        ("files_whole", "Files fetched whole", &files.whole),
        (
            "pages_evicted",
            "Pages evicted from the local cache",
            &files.evicted,
        ),
        ("pages_received", "Pages received from pageservers", &pages.pages),
        ("page_retries", "Page requests retried", &pages.retries),
    ];
    for (name, help, value) in counters {
        let counter = ConstCounter::new(value.load(Ordering::Relaxed));
        encode(encoder, name, help, &counter)?;
    }
    let (bytes, limit) = (storage.cache.bytes.load(Ordering::Relaxed), storage.cache.limit());
    let help = "Size of the local page cache in bytes; 0 if it has no limit";
    encode(encoder, "local_cache_bytes", help, &gauge(bytes))?;
    let help = "Bytes of the local page cache that cannot be evicted";
    encode(
        encoder,
        "local_cache_staying_bytes",
        help,
        &gauge(storage.cache.staying_bytes()),
    )?;
    let help = "Estimated bytes of the pages that Postgres has read twice within ten minutes, beyond its shared buffers";
    encode(
        encoder,
        "working_set_bytes",
        help,
        &gauge(storage.working_set.bytes()),
    )?;
    let help = "Size limit of the local page cache in bytes; 0 if unlimited";
    encode(encoder, "local_cache_bound_bytes", help, &gauge(limit))
}

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        encode_storage(&mut encoder, &self.storage)?;
        let spans = &self.commit.spans;
        let spans = [
            ("wal_read", "Reading WAL that Postgres wrote", &spans.read),
            (
                "wal_handed_over",
                "Waking the quorum's driver",
                &spans.handed_over,
            ),
            ("wal_sent", "Sending WAL to all safekeepers", &spans.sent),
            (
                "wal_answered",
                "Waiting for a quorum to acknowledge WAL",
                &spans.answered,
            ),
            ("wal_released", "Waking flushes that waited", &spans.released),
        ];
        for (name, help, span) in spans {
            let (us, count) = span.total_us();
            for (what, value) in [("us", us), ("times", count)] {
                let (name, help) = (format!("{name}_{what}"), format!("{help}, {what}"));
                encode(&mut encoder, &name, &help, &ConstCounter::new(value))?;
            }
        }
        let standing = self.commit.standing.borrow().clone();
        let gauges = [
            (
                "term",
                "Term of this compute",
                standing.won.map_or(0, |won| won.term.0),
            ),
            (
                "commit_lsn",
                "LSN up to which WAL is durable on a quorum",
                standing.commit.0,
            ),
            (
                "safekeepers_generation",
                "Safekeeper membership generation used by this compute",
                standing.generation.0,
            ),
            (
                "safekeepers_settled",
                "Latest safekeeper membership generation that took effect",
                standing.settled.0,
            ),
            (
                "local_wal_bytes",
                "WAL in memory",
                self.commit.local.bytes() as u64,
            ),
            (
                "pageservers_behind_bytes",
                "Committed WAL that a pageserver has not ingested",
                self.commit.pace.behind(),
            ),
            (
                "wal_paced_us",
                "Microseconds that WAL waited because pageservers are far behind",
                self.commit.pace.waited_us(),
            ),
            (
                "flushes_waiting",
                "WAL writes that wait for the quorum",
                self.commit.acks.waiting() as u64,
            ),
            (
                "commit_delay_us",
                "Microseconds that the first of several commits waits for others; 0 also where it is set by hand",
                u64::from(self.commit_delay_us.load(Ordering::Relaxed)),
            ),
            (
                "files_with_state",
                "Files whose blocks are fetched on demand",
                self.storage.files.slots_given() as u64,
            ),
        ];
        for (name, help, value) in gauges {
            encode(&mut encoder, name, help, &gauge(value))?;
        }
        Ok(())
    }
}
