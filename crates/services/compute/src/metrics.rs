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

/// The counters of the shim and of page reads, which a replica has too.
pub(crate) fn encode_counters(encoder: &mut DescriptorEncoder<'_>, storage: &Storage) -> fmt::Result {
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
        let name = format!("lakebed_compute_{name}");
        let metric = encoder.encode_descriptor(&name, help, None, counter.metric_type())?;
        counter.encode(metric)?;
    }
    Ok(())
}

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        encode_counters(&mut encoder, &self.storage)?;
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
                let counter = ConstCounter::new(value);
                let (name, help) = (
                    format!("lakebed_compute_{name}_{what}"),
                    format!("{help}, {what}"),
                );
                let metric = encoder.encode_descriptor(&name, &help, None, counter.metric_type())?;
                counter.encode(metric)?;
            }
        }
        let standing = self.commit.standing.borrow().clone();
        let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        let gauges = [
            (
                "term",
                "Term of this compute",
                standing.won.map_or(0, |won| number(won.term.0)),
            ),
            (
                "commit_lsn",
                "LSN up to which WAL is durable on a quorum",
                number(standing.commit.0),
            ),
            (
                "safekeepers_generation",
                "Safekeeper membership generation used by this compute",
                number(standing.generation.0),
            ),
            (
                "safekeepers_settled",
                "Latest safekeeper membership generation that took effect",
                number(standing.settled.0),
            ),
            (
                "local_wal_bytes",
                "WAL in memory",
                number(self.commit.local.bytes() as u64),
            ),
            (
                "pageservers_behind_bytes",
                "Committed WAL that a pageserver has not ingested",
                number(self.commit.pace.behind()),
            ),
            (
                "wal_paced_us",
                "Microseconds that WAL waited because pageservers are far behind",
                number(self.commit.pace.waited_us()),
            ),
            (
                "flushes_waiting",
                "WAL writes that wait for the quorum",
                number(self.commit.acks.waiting() as u64),
            ),
            (
                "commit_delay_us",
                "Microseconds that the first of several commits waits for others; 0 also where it is set by hand",
                i64::from(self.commit_delay_us.load(Ordering::Relaxed)),
            ),
            (
                "local_cache_bytes",
                "Size of the local page cache in bytes; 0 if it has no limit",
                number(self.storage.cache.bytes.load(Ordering::Relaxed)),
            ),
            (
                "local_cache_bound_bytes",
                "Size limit of the local page cache in bytes; 0 if unlimited",
                number(self.storage.cache.limit()),
            ),
            (
                "files_with_state",
                "Files whose blocks are fetched on demand",
                number(self.storage.files.slots_given() as u64),
            ),
        ];
        for (name, help, value) in gauges {
            let gauge = ConstGauge::new(value);
            let name = format!("lakebed_compute_{name}");
            let metric = encoder.encode_descriptor(&name, help, None, gauge.metric_type())?;
            gauge.encode(metric)?;
        }
        Ok(())
    }
}
