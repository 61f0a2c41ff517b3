//! Measures what a request and a page of a batch cost.
//!
//! Both are minimums: an average would measure the queue that read-ahead itself builds.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

/// A request for at least this many pages is a batch.
const BATCH_PAGES: u64 = 16;
/// The first batches may all find the pageserver's caches cold.
const FEWEST_BATCHES: u64 = 32;

/// The pageservers' best response times since the client started.
#[derive(Debug)]
pub struct ResponseTimes {
    request_ns: AtomicU64,
    page_ns: AtomicU64,
    batches: AtomicU64,
    recorded: Notify,
}

impl ResponseTimes {
    pub(crate) fn new() -> ResponseTimes {
        ResponseTimes {
            request_ns: AtomicU64::new(u64::MAX),
            page_ns: AtomicU64::new(u64::MAX),
            batches: AtomicU64::new(0),
            recorded: Notify::new(),
        }
    }

    pub(crate) fn record(&self, pages: u64, took: Duration) {
        if pages == 0 {
            return;
        }
        let ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.request_ns.fetch_min(ns, Ordering::Relaxed);
        if pages >= BATCH_PAGES {
            self.page_ns.fetch_min(ns / pages, Ordering::Relaxed);
            self.batches.fetch_add(1, Ordering::Relaxed);
        }
        self.recorded.notify_one();
    }

    /// Returns once a request has completed since the previous call. It serves one caller.
    pub async fn recorded(&self) {
        self.recorded.notified().await;
    }

    /// The time of the fastest request.
    pub fn request(&self) -> Duration {
        Duration::from_nanos(self.request_ns.load(Ordering::Relaxed))
    }

    /// The time per page of the fastest batch, once there were enough batches.
    pub fn page_in_batch(&self) -> Option<Duration> {
        let is_known = self.batches.load(Ordering::Relaxed) >= FEWEST_BATCHES;
        is_known.then(|| Duration::from_nanos(self.page_ns.load(Ordering::Relaxed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_and_empty_requests_do_not_count() {
        let (times, us) = (ResponseTimes::new(), Duration::from_micros);
        for (pages, took) in [(0, 1), (1, 90), (1, 5000), (64, 1280)] {
            times.record(pages, us(took));
        }
        assert_eq!(times.page_in_batch(), None);
        (0..FEWEST_BATCHES).for_each(|_| times.record(64, us(9000)));
        assert_eq!((times.request(), times.page_in_batch()), (us(90), Some(us(20))));
    }
}
