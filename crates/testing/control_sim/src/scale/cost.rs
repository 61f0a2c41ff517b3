//! Readings of the clocks and counters.

use std::ffi::CString;

use lakebed_blobstore::Metrics;
use prometheus_client::registry::Registry;
use rustix::time::{ClockId, clock_gettime};

use crate::site::{Site, site};

pub const COLUMNS: [&str; 7] = [
    "processor ms",
    "elapsed ms",
    "calls",
    "bytes sent",
    "bytes received",
    "store requests",
    "bytes stored",
];

/// What has been spent since the start of a run, or between two readings.
#[derive(Clone, Copy, Default)]
pub struct Cost {
    pub processor_millis: f64,
    /// Simulated time, in which computing takes none, except before the wakes of a new leader.
    pub millis: f64,
    /// To nodes and agents.
    pub calls: f64,
    /// The messages of those calls, and the responses to agents. For a list, its response.
    pub sent_bytes: f64,
    /// The responses to those calls.
    pub received_bytes: f64,
    pub store_requests: f64,
    pub stored_bytes: f64,
}

impl Cost {
    /// Without the store's counters, which are too slow to read at every call.
    pub fn of_nodes(s: &mut Site) -> Cost {
        let time = clock_gettime(ClockId::ThreadCPUTime);
        Cost {
            processor_millis: time.tv_sec as f64 * 1e3 + time.tv_nsec as f64 / 1e6,
            millis: s.log.now.as_secs_f64() * 1e3,
            ..s.lean().traffic
        }
    }

    pub fn now() -> Cost {
        site(|s| {
            let [store_requests, stored_bytes] = store_counters(&s.bucket.opened);
            Cost {
                store_requests,
                stored_bytes,
                ..Cost::of_nodes(s)
            }
        })
    }

    pub fn columns(self) -> [f64; COLUMNS.len()] {
        [
            self.processor_millis,
            self.millis,
            self.calls,
            self.sent_bytes,
            self.received_bytes,
            self.store_requests,
            self.stored_bytes,
        ]
    }

    /// The mean of so many samples. A counter that this reading lacks gives 0.
    pub fn since(self, before: Cost, samples: usize) -> Cost {
        let mean = |of: fn(Cost) -> f64| (of(self) - of(before)).max(0.0) / samples as f64;
        Cost {
            processor_millis: mean(|it| it.processor_millis),
            millis: mean(|it| it.millis),
            calls: mean(|it| it.calls),
            sent_bytes: mean(|it| it.sent_bytes),
            received_bytes: mean(|it| it.received_bytes),
            store_requests: mean(|it| it.store_requests),
            stored_bytes: mean(|it| it.stored_bytes),
        }
    }
}

/// Requests and written bytes, which a store shows only as a scrape.
fn store_counters(stores: &[Metrics]) -> [f64; 2] {
    let (mut registry, mut text) = (Registry::default(), String::new());
    stores.iter().for_each(|store| store.register(&mut registry));
    prometheus_client::encoding::text::encode(&mut text, &registry).expect("a string takes any text");
    ["blobstore_attempts_total", "blobstore_written_bytes_total"].map(|name| {
        let series = text.lines().filter(|line| line.starts_with(name));
        series
            .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
            .sum()
    })
}

pub fn resident_bytes() -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let field = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kilobytes = field.and_then(|field| field.trim_end_matches("kB").trim().parse::<f64>().ok());
    kilobytes.expect("a size") * 1024.0
}

/// Names the thread after what it measures, so that `perf report --sort comm,symbol` tells the parts apart.
pub fn label(part: &str) {
    let _ = rustix::thread::set_name(&CString::new(part).expect("no NUL"));
}
