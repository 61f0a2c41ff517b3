//! Publishes the cost of a miss, by which the shim [fetches ahead](lakebed_shim_abi::demand).

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use lakebed_shim_abi::demand::MissCost;

use crate::local_cache::Storage;

/// The shortest time between two updates.
const INTERVAL: Duration = Duration::from_millis(20);
/// Eager read-ahead would at once fill a slow disk with all that was shed.
const AFTER_SHEDDING: Duration = Duration::from_secs(60);

/// Keeps the cost current while pages are fetched. Once the cache has been full, it stays at the lowest.
pub(crate) async fn publish(storage: Storage) {
    let (files, times) = (&storage.files, storage.files.pages().response_times());
    let set = |cost: MissCost| {
        let shared = &storage.region.control().miss_cost;
        shared.store(cost.pages(), Ordering::Relaxed);
    };
    let admission = &storage.region.control().admission;
    let mut lowest_until = Instant::now();
    while files.counters().evicted.load(Ordering::Relaxed) == 0 {
        if admission.sheds() {
            lowest_until = Instant::now() + AFTER_SHEDDING;
        }
        let limit = storage.cache.limit();
        set(match times.page_in_batch() {
            _ if Instant::now() < lowest_until => MissCost::LOWEST,
            _ if limit > 0 && files.open_bytes() > limit => MissCost::LOWEST,
            Some(page) => MissCost::measured(times.request(), page),
            None => MissCost::NEARBY,
        });
        tokio::time::sleep(INTERVAL).await;
        times.recorded().await;
    }
    set(MissCost::LOWEST);
}
