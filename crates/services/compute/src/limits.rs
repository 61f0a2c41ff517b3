//! The sidecar's side of the [limits](lakebed_shim_abi::quota) on database size and local disk.
//!
//! To the [local cache](crate::local_cache), a limit on local disk is a disk of that size, so pages are evicted and WAL is removed
//! in time. Statements fail only for files that neither can free.

mod sizes;

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use lakebed_shim_abi::quota::Quotas;
use lakebed_shim_abi::region::Region;
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::files::untouched::{self, Untouched};
use crate::local_cache::Storage;
use sizes::Sizes;

/// How often the shim's requests and counters are checked while there is a limit.
const POLL: Duration = Duration::from_millis(25);
/// The same once nothing has called for a measurement, and no file has grown, for a [`REFRESH`].
const IDLE_POLL: Duration = Duration::from_millis(250);
/// The time between measurements that nothing calls for. It is extended to 100 times their duration.
const REFRESH: Duration = Duration::from_secs(2);
/// The cache and WAL keep a quarter of the local disk, and at least this.
const SMALLEST_SHARE: u64 = 64 << 20;
/// What they get even if other files exceed the limit. With less, Postgres would crawl.
const WORKING_SPACE: u64 = 48 << 20;

/// A handle to the limits of a running compute.
#[derive(Clone, Debug)]
pub struct Limits {
    region: Region,
    changed: Arc<Notify>,
    /// Bytes that neither eviction nor a checkpoint can free.
    retained: Arc<AtomicU64>,
}

impl Limits {
    pub(crate) fn new(region: Region) -> Limits {
        Limits {
            region,
            changed: Arc::default(),
            retained: Arc::default(),
        }
    }

    fn quotas(&self) -> &Quotas {
        &self.region.control().quotas
    }

    /// Applies both limits from now on. 0 is no limit.
    pub fn set(&self, database_bytes: u64, local_disk_bytes: u64) {
        let quotas = self.quotas();
        if (quotas.database.limit(), quotas.disk_setting.load(SeqCst)) == (database_bytes, local_disk_bytes) {
            return;
        }
        let for_cache = (local_disk_bytes / 4).max(SMALLEST_SHARE.min(local_disk_bytes / 2));
        quotas.database.set_limit(database_bytes);
        quotas.disk_setting.store(local_disk_bytes, SeqCst);
        quotas.local_only.set_limit(local_disk_bytes - for_cache);
        quotas.request();
        self.changed.notify_one();
    }

    /// The usage of each limit that is set and measured.
    pub fn status_json(&self) -> Value {
        let Quotas {
            database,
            local_only,
            disk,
            ..
        } = self.quotas();
        json!({
            "database_size": database.used().map(|used| json!({ "used_bytes": used, "allowed_bytes": database.limit() })),
            "local_disk": local_only.used().map(|used| json!({
                "used_bytes": used.max(self.retained.load(SeqCst)),
                "allowed_bytes": local_only.limit(),
                "total_bytes": disk.used(),
            })),
        })
    }
}

/// Measures the files for as long as the compute runs. Without a limit it does nothing.
pub(crate) async fn run(storage: Storage, data: PathBuf) {
    let (control, quotas) = (storage.region.control(), storage.limits.quotas());
    let (mut listing, mut untouched) = (pin!(list(&storage)), None);
    let (mut due, mut added, mut waited_ms) = (Instant::now(), 0, 0);
    let (mut last_cause, mut busy_until, mut growth) = (None, due, [0; 2]);
    loop {
        if !quotas.are_set() && quotas.is_answered(quotas.requested()) {
            storage.limits.changed.notified().await;
        }
        let has_grown = quotas.disk.added().wrapping_sub(added) > quotas.disk.limit() / 32;
        // A writer may be waiting for space that has been freed.
        let has_waited = quotas.disk.limit() > 0 && control.backpressure.waited_ms() != waited_ms;
        let (began, is_wanted) = (
            Instant::now(),
            has_grown || has_waited || !quotas.is_answered(quotas.requested()),
        );
        if std::mem::replace(&mut growth, [quotas.disk.added(), quotas.database.added()]) != growth
            || is_wanted
        {
            busy_until = began + REFRESH;
        }
        let mut pause = if began < busy_until { POLL } else { IDLE_POLL };
        if began >= due || is_wanted {
            (added, waited_ms) = (quotas.disk.added(), control.backpressure.waited_ms());
            let (own, data) = (storage.clone(), data.clone());
            let measured = tokio::task::spawn_blocking(move || {
                measure(&own, &data, untouched.as_mut());
                // The first changes when a statement is refused, and the second when a slot is dropped.
                let slots = data.join("pg_replslot").metadata().and_then(|it| it.modified());
                (untouched, (own.limits.quotas().requested(), slots.ok()))
            });
            let Ok((rest, cause)) = measured.await else { return };
            if last_cause.replace(cause) != Some(cause) && quotas.is_disk_exhausted.load(SeqCst) {
                storage.cache.retry_wal_removal();
            }
            untouched = rest;
            due = began + REFRESH.max(began.elapsed() * 100);
            pause = pause.max(began.elapsed() * 4);
        }
        tokio::select! {
            listed = &mut listing, if untouched.is_none() && quotas.database.limit() > 0 => {
                (untouched, due) = (Some(listed), began);
            }
            () = storage.limits.changed.notified() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// In a task of its own, because a listing that is not polled would hold locks of the catalogue.
async fn list(storage: &Storage) -> Untouched {
    loop {
        let (files, directories) = (storage.files.clone(), storage.start.directories.clone());
        let mut task = tokio::task::JoinSet::new();
        task.spawn(async move { untouched::list(&files, &directories).await });
        match task.join_next().await {
            Some(Ok(Ok(untouched))) => return untouched,
            Some(Ok(Err(error))) => {
                tracing::warn!(%error, "cannot determine the size of the database; writes wait")
            }
            _ => {}
        }
        tokio::time::sleep(REFRESH).await;
    }
}

/// Publishes a measurement. Blocks.
fn measure(storage: &Storage, data: &std::path::Path, untouched: Option<&mut Untouched>) {
    let quotas = storage.limits.quotas();
    let request = quotas.requested();
    let [database, local_only, disk] =
        [&quotas.database, &quotas.local_only, &quotas.disk].map(|quota| quota.added());
    let mut sizes = match untouched {
        Some(untouched) => {
            untouched::update(&storage.files, untouched);
            let sizes = Sizes::measure(data, untouched);
            quotas.database.set_measured(sizes.database, database);
            sizes
        }
        None => Sizes::measure(data, &Untouched::new()),
    };
    let setting = Some(quotas.disk_setting.load(SeqCst)).filter(|bytes| *bytes > 0);
    // Unopened kept files count, but yield before anything has to wait for space.
    let kept = &storage.files.kept;
    kept.evict(setting.map_or(0, |setting| {
        (sizes.disk() + kept.bytes()).saturating_sub(setting / 4 * 3)
    }));
    sizes.cached += kept.bytes();
    let (pages, wal) = storage.cache.retained();
    let retained = sizes.local_only() + sizes.other + pages.min(sizes.cached) + wal.min(sizes.wal);
    // A replica removes WAL only after the primary's checkpoints.
    let replayed = if storage.region.control().replica.load(SeqCst) {
        sizes.wal
    } else {
        0
    };
    let limit = setting.map(|setting| setting.max(retained + replayed + WORKING_SPACE));
    quotas.local_only.set_measured(sizes.local_only(), local_only);
    quotas.disk.set_limit(limit.unwrap_or(0));
    quotas.disk.set_measured(sizes.disk(), disk);
    quotas
        .is_disk_exhausted
        .store(setting.is_some_and(|setting| retained > setting), SeqCst);
    storage.limits.retained.store(retained, SeqCst);
    storage
        .cache
        .set_quota(limit.map(|limit| limit.saturating_sub(sizes.temporary + sizes.wal + sizes.other)));
    quotas.answer(request);
}
