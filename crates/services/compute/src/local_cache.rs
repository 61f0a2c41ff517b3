//! Keeps the local files of pages within their size limit.
//!
//! Pages that Postgres reads and writes stay in local files. Above the bound (`local_cache_bytes`) the least used are evicted, and
//! fewer are [admitted](lakebed_shim_abi::admission). Three loops run side by side, so that none waits for another:
//!
//! * the [`Evictor`] measures and evicts, and sets the [backpressure](lakebed_shim_abi::backpressure) on writes;
//! * `rounds` makes written pages evictable. Pages that were only read need no round;
//! * `checkpoints` keeps local WAL from filling a small disk.
//!
//! Unless it is configured, the bound is half of what the files could take: their size plus the free space. It shrinks as
//! others fill the disk, so computes that share one end up with equal parts, and as much again stays free.

mod checkpoints;
mod disk_trial;
mod rounds;
mod session;
mod slow_disk;
mod space;
pub(crate) mod start_point;

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context;
use lakebed_control_client::ticks::next_tick;
use lakebed_page_client::history_lease::HistoryLease;
use lakebed_shim_abi::backpressure::Reserve;
use lakebed_shim_abi::region::Region;
use lakebed_types::{Lsn, PAGE_SIZE};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use crate::commit::pace::Pace;
use crate::config::ComputeConfig;
use crate::files::evict::{Hand, Horizon, Pass};
use crate::files::{FileCounters, Files};
use crate::limits::Limits;
use crate::replica::progress::Progress;
use rounds::Rounds;
use slow_disk::{SlowDisk, Totals};
use space::{AT_ONCE, Space, automatic_bound};
use start_point::StartPoint;

/// The longest and shortest time between two measurements of the files.
const LOOK: Duration = Duration::from_secs(1);
const SHORTEST_LOOK: Duration = Duration::from_millis(20);
/// The longest time between two while nothing is known to have changed.
const IDLE_LOOK: Duration = Duration::from_secs(10);
/// Bytes per second at which scans may fill the files. They are measured before that rate could fill the disk.
const FILL_RATE: f64 = (4u64 << 30) as f64;
/// The time between two measurements while written pages exceed the bound.
const OVERRUN_LOOK: Duration = Duration::from_millis(200);
/// A request that waits for a pageserver is reported more often than this.
const DELAY_REPORTS: Duration = Duration::from_secs(7);
/// Pause after a round that failed or found nothing.
const REST: Duration = Duration::from_secs(5);
/// While it sheds, the cache admits pages as a full one of at most this size would.
const SHEDDING_BYTES: u64 = 64 << 20;
/// Makes a test's compute shed on any disk.
const SHED_VARIABLE: &str = "LAKEBED_TEST_SHED";

/// What is known of it.
#[derive(Debug, Default)]
pub struct LocalCache {
    /// The configured bound in bytes; 0 if there is none or it is automatic.
    pub bound: u64,
    is_automatic: bool,
    /// The data directory.
    data: PathBuf,
    /// The free space of its file system, as was seen last.
    disk_free: AtomicU64,
    /// The part of that which the quota leaves.
    free: AtomicU64,
    /// What the limit on local disk leaves for the files of pages.
    quota: Mutex<Option<u64>>,
    quota_measured: Notify,
    /// Bytes of logged relations that waiting does not make evictable.
    retained_pages: AtomicU64,
    /// Bytes of WAL that have outlasted a checkpoint.
    retained_wal: AtomicU64,
    /// Another checkpoint should try to remove them.
    retries_wal: AtomicBool,
    /// The current round needs nothing more of Postgres.
    awaits_pageservers: AtomicBool,
    /// When a request to a pageserver was last reported as delayed. A round's queries may depend on it.
    delayed: Mutex<Option<Instant>>,
    /// Bytes that it has, as was seen last; only with a bound.
    pub bytes: AtomicU64,
    /// Those of them that never go.
    pub stay: AtomicU64,
    /// Bytes of new pages, which stay until Postgres writes them from its buffers.
    unwritten: AtomicU64,
    /// Bytes of WAL that the next checkpoint removes.
    removable_wal: AtomicU64,
    /// Postgres refuses rounds, or they wait for a writer. Slowing writes down would not help.
    is_blocked: AtomicBool,
    /// The evictor is skipping measurements.
    is_idle: AtomicBool,
    is_full: AtomicBool,
    is_shedding: AtomicBool,
    /// Copies of counters, as of the last measurement.
    restored: AtomicU64,
    bypassed: AtomicU64,
    skipped: AtomicU64,
    throttled_ms: AtomicU64,
    waits_for: Mutex<Option<(String, Instant)>>,
}

impl LocalCache {
    /// With the bound of a configuration.
    pub fn new(config: &ComputeConfig) -> LocalCache {
        let configured = config.local_cache_bytes.filter(|_| config.has_cache_limit());
        LocalCache {
            bound: configured.map_or(0, NonZeroU64::get),
            free: AtomicU64::new(free_bytes(&config.data_dir())),
            is_automatic: config.local_cache_bytes.is_none(),
            data: config.data_dir(),
            ..LocalCache::default()
        }
    }

    /// The bound in bytes that applies now; 0 if there is none.
    pub fn limit(&self) -> u64 {
        match self.is_automatic {
            true => automatic_bound(
                self.bytes.load(Ordering::Relaxed),
                self.free.load(Ordering::Relaxed),
            ),
            false => self.bound,
        }
    }

    /// What eviction cannot free, however long it waits for the pageservers.
    pub(crate) fn staying_bytes(&self) -> u64 {
        self.stay.load(Ordering::Relaxed) + self.unwritten.load(Ordering::Relaxed)
    }

    /// Measures the files and their disk. Blocks.
    fn measure(&self, files: &Files) -> Space {
        let bytes = files.local_bytes();
        self.bytes.store(bytes.all, Ordering::Relaxed);
        self.stay.store(bytes.stay, Ordering::Relaxed);
        let free = free_bytes(&self.data);
        self.disk_free.store(free, Ordering::Relaxed);
        let quota = *self.quota.lock().unwrap_or_else(PoisonError::into_inner);
        let free = quota.map_or(free, |quota| free.min(quota.saturating_sub(bytes.all)));
        self.free.store(free, Ordering::Relaxed);
        self.restored
            .store(files.command_ids.restored(), Ordering::Relaxed);
        Space {
            files: bytes,
            free,
            limit: self.limit(),
        }
    }

    /// Waits until the next measurement is due.
    async fn pause(&self, longest: Duration) {
        let until_full = self.disk_free.load(Ordering::Relaxed) as f64 / FILL_RATE;
        let pause = Duration::from_secs_f64(until_full.min(longest.as_secs_f64())).max(SHORTEST_LOOK);
        tokio::select! {
            () = if pause == LOOK { next_tick(pause) } else { tokio::time::sleep(pause) } => {}
            () = self.quota_measured.notified() => {}
        }
    }

    pub(crate) fn set_quota(&self, quota: Option<u64>) {
        *self.quota.lock().unwrap_or_else(PoisonError::into_inner) = quota;
        if quota.is_some() {
            self.quota_measured.notify_waiters();
        }
    }

    /// The most bytes of logged relations, and of WAL, that this cache cannot free.
    pub(crate) fn retained(&self) -> (u64, u64) {
        match self.limit() {
            0 => (u64::MAX, u64::MAX),
            _ => (
                self.retained_pages.load(Ordering::Relaxed),
                self.retained_wal.load(Ordering::Relaxed),
            ),
        }
    }

    /// Requests a checkpoint if WAL has outlasted the last one, because its slot may have advanced or been dropped.
    pub(crate) fn retry_wal_removal(&self) {
        if self.retained_wal.load(Ordering::Relaxed) > 0 {
            self.retries_wal.store(true, Ordering::Relaxed);
        }
    }

    /// Follows a client's reports of delayed requests.
    pub(crate) async fn note_delays(self: Arc<Self>, mut delays: watch::Receiver<String>) {
        while delays.changed().await.is_ok() {
            *self.delayed.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
        }
    }

    fn awaits_pageservers(&self) -> bool {
        let delayed = *self.delayed.lock().unwrap_or_else(PoisonError::into_inner);
        self.awaits_pageservers.load(Ordering::Relaxed)
            || delayed.is_some_and(|at| at.elapsed() < DELAY_REPORTS)
    }

    fn wait_for(&self, what: Option<String>) {
        let mut waits_for = self.waits_for.lock().unwrap_or_else(PoisonError::into_inner);
        let since = match (&what, &*waits_for) {
            (Some(what), Some((before, since))) if what == before => *since,
            _ => Instant::now(),
        };
        *waits_for = what.map(|what| (what, since));
    }

    /// For status, with what was counted of the files.
    pub fn status_json(&self, files: &FileCounters) -> serde_json::Value {
        if self.limit() == 0 {
            return serde_json::Value::Null;
        }
        let waits_for = self.waits_for.lock().unwrap_or_else(PoisonError::into_inner);
        serde_json::json!({
            "bytes": self.bytes.load(Ordering::Relaxed),
            "bytes_that_stay": self.staying_bytes(),
            "bound_bytes": self.limit(),
            "bound_is_automatic": self.is_automatic,
            "pages_evicted": files.evicted.load(Ordering::Relaxed),
            "pages_bypassed": self.bypassed.load(Ordering::Relaxed),
            "page_writes_skipped": self.skipped.load(Ordering::Relaxed),
            "disk_is_slow": self.is_shedding.load(Ordering::Relaxed),
            "pages_with_restored_command_ids": self.restored.load(Ordering::Relaxed),
            "throttled_ms": self.throttled_ms.load(Ordering::Relaxed),
            "waits_for": waits_for.as_ref().map(|(what, _)| what),
            "waits_s": waits_for.as_ref().map(|(_, since)| since.elapsed().as_secs()),
        })
    }
}

/// Keeps the bound.
#[derive(Debug)]
pub struct Evictor {
    /// What others see of it.
    pub cache: Arc<LocalCache>,
    /// The local files.
    pub files: Arc<Files>,
    /// Where epochs are counted.
    pub region: Region,
    /// The lease of the boot position.
    pub history: HistoryLease,
    /// What changes the pages.
    pub writer: PageWriter,
}

/// A compute's local files, their cache accounting, and the lease on the history from which they are filled.
#[derive(Clone, Debug)]
pub(crate) struct Storage {
    pub(crate) region: Region,
    pub(crate) files: Arc<Files>,
    pub(crate) cache: Arc<LocalCache>,
    pub(crate) limits: Limits,
    pub(crate) history: HistoryLease,
    pub(crate) start: StartPoint,
    pub(crate) working_set: crate::working_set::Estimate,
}

/// What changes a compute's pages.
#[derive(Debug)]
pub enum PageWriter {
    /// The sessions of a primary: how Postgres is reached, and what the pageservers have ingested.
    Sessions(Box<tokio_postgres::Config>, Arc<Pace>),
    /// The replay of a replica.
    Replay(watch::Receiver<Progress>),
}

impl Evictor {
    /// Runs until stopped.
    pub async fn run(self, stop: CancellationToken) {
        self.run_from(None, stop).await;
    }

    /// As [`Evictor::run`], and eventually releases the lease of `start`.
    pub(crate) async fn run_from(self, start: Option<StartPoint>, stop: CancellationToken) {
        let boot = self.files.pages().read_lsn();
        self.region.control().admission.start_at(boot.0);
        let (advance, horizon) = watch::channel(Horizon {
            boot,
            ..Horizon::default()
        });
        let (report, passes) = watch::channel(Pass::default());
        let mut rounds = Rounds::new(&self, advance, passes.clone(), start);
        let checkpoints = async {
            match &self.writer {
                PageWriter::Sessions(postgres, _) => checkpoints::run(&self.cache, postgres, passes).await,
                // No transaction writes on a replica.
                PageWriter::Replay(_) => self.files.command_ids.settle(Lsn(u64::MAX)),
            }
        };
        if self.cache.is_automatic || self.cache.bound > 0 {
            let work =
                futures::future::join3(checkpoints, rounds.run(&stop), self.keep_bound(horizon, report));
            stop.run_until_cancelled(work).await;
        } else {
            stop.run_until_cancelled(rounds.run(&stop)).await;
        }
        self.region.control().backpressure.set(Reserve::default(), false);
        rounds.release().await;
    }

    async fn keep_bound(&self, mut horizons: watch::Receiver<Horizon>, report: watch::Sender<Pass>) {
        let (mut hand, mut complained) = (Hand::default(), false);
        let (mut disk, mut trials) = (
            SlowDisk::new(
                Instant::now(),
                Duration::from_millis(rand::random::<u64>() % 20_000),
            ),
            JoinSet::new(),
        );
        loop {
            self.watch_disk(&mut disk, &mut trials);
            let (horizon, activity) = (*horizons.borrow_and_update(), self.activity());
            self.cache.is_idle.store(false, Ordering::Relaxed);
            match self.pass(horizon, &mut hand).await {
                Ok(pass) => {
                    complained = false;
                    self.cache.unwritten.store(pass.unwritten, Ordering::Relaxed);
                    report.send_replace(pass);
                    if pass.freed < AT_ONCE {
                        let longest = if pass.is_short() && pass.recent > 0 {
                            OVERRUN_LOOK
                        } else {
                            LOOK
                        };
                        let pause = async {
                            let idle_until = Instant::now() + IDLE_LOOK;
                            self.cache.pause(longest).await;
                            while !pass.is_short()
                                && pass.freed == 0
                                && Instant::now() < idle_until
                                && self.is_unchanged(activity)
                            {
                                self.cache.is_idle.store(true, Ordering::Relaxed);
                                self.cache.pause(longest).await;
                            }
                        };
                        tokio::select! {
                            () = pause => {}
                            _ = horizons.changed() => {}
                        }
                    }
                }
                Err(error) => {
                    let error = format!("{error:#}");
                    if !std::mem::replace(&mut complained, true) {
                        tracing::warn!(error, "the local page cache exceeds its size limit");
                    }
                    self.cache.wait_for(Some(error));
                    self.region.control().backpressure.set(Reserve::default(), false);
                    tokio::time::sleep(REST).await;
                }
            }
        }
    }

    fn watch_disk(&self, disk: &mut SlowDisk, trials: &mut JoinSet<bool>) {
        if trials
            .try_join_next()
            .is_some_and(|passed| passed.unwrap_or(true))
        {
            disk.pass_trial(Instant::now());
        }
        if let Some(load) = disk.take_trial().filter(|_| trials.is_empty()) {
            let data = self.cache.data.clone();
            let has_room = self.cache.disk_free.load(Ordering::Relaxed) >= disk_trial::ROOM;
            // Where no trial is possible, storing pages must show whether the disk is still slow.
            trials.spawn_blocking(move || {
                let outcome = has_room.then(|| disk_trial::keeps_up(&data, load));
                tracing::info!(writes_per_second = load, keeps_up = ?outcome, "tried the local disk");
                !matches!(outcome, Some(Ok(false)))
            });
        }
        let admission = &self.region.control().admission;
        let totals = Totals {
            disk: admission.disk_waits.totals(),
            fetches: admission.fetch_waits.totals(),
            writes: admission.writes.load(Ordering::Relaxed),
        };
        let sheds = disk.observe(Instant::now(), totals) || std::env::var_os(SHED_VARIABLE).is_some();
        admission.set_shedding(sheds);
        match (self.cache.is_shedding.swap(sheds, Ordering::Relaxed), sheds) {
            (false, true) => {
                tracing::info!("reads queue at the local disk; leaving pages to the pageservers")
            }
            (true, false) => tracing::info!("storing pages on the local disk again"),
            _ => {}
        }
    }

    /// Counters of WAL writes, fetches, new and removed files, and waits for space.
    fn activity(&self) -> [u64; 4] {
        let control = self.region.control();
        [
            self.region.wal_reserved(),
            control.holes.changes().wrapping_add(control.admission.bypassed()),
            self.region.slot_table().changes(),
            control.backpressure.waited_ms(),
        ]
    }

    /// Whether a measurement would find about the same as the last one.
    fn is_unchanged(&self, activity: [u64; 4]) -> bool {
        let free = self.cache.disk_free.load(Ordering::Relaxed);
        self.activity() == activity
            && self.region.control().quotas.disk.limit() == 0
            && !space::has_moved(free, free_bytes(&self.cache.data), self.cache.limit())
    }

    /// Measures, and evicts the excess.
    async fn pass(&self, horizon: Horizon, hand: &mut Hand) -> anyhow::Result<Pass> {
        let (cache, files, mut moved) = (self.cache.clone(), self.files.clone(), *hand);
        let work = spawn_blocking(move || {
            let space = cache.measure(&files);
            let pass = files.evict_up_to(horizon, space.excess(), &mut moved);
            pass.map(|pass| (space, pass, moved))
        });
        let (space, pass, moved) = work.await?.context("evicting pages from the local cache")?;
        *hand = moved;
        self.set_backpressure(&space, &pass);
        let admission = &self.region.control().admission;
        self.cache.bypassed.store(admission.bypassed(), Ordering::Relaxed);
        self.cache.skipped.store(admission.skipped(), Ordering::Relaxed);
        let full = space.full_bytes(self.cache.is_full.load(Ordering::Relaxed));
        self.cache.is_full.store(full > 0, Ordering::Relaxed);
        let window = match admission.sheds() {
            true => space.limit.min(SHEDDING_BYTES),
            false => full,
        };
        admission.set_window(window / PAGE_SIZE as u64);
        Ok(pass)
    }

    fn set_backpressure(&self, space: &Space, pass: &Pass) {
        let (cache, backpressure) = (&self.cache, &self.region.control().backpressure);
        cache
            .throttled_ms
            .store(backpressure.waited_ms(), Ordering::Relaxed);
        let pinned = match pass.is_short() {
            true => space
                .files
                .all
                .saturating_sub(pass.freed + pass.recent + pass.unwritten),
            false => 0,
        };
        let is_blocked = cache.is_blocked.load(Ordering::Relaxed);
        let retained = pinned.saturating_sub(space.files.stay) + if is_blocked { pass.recent } else { 0 };
        cache.retained_pages.store(retained, Ordering::Relaxed);
        // A replica's rounds wait for replay, which is its only writer.
        if matches!(self.writer, PageWriter::Replay(_)) || is_blocked {
            return backpressure.set(Reserve::default(), false);
        }
        backpressure.set_awaits_pageservers(cache.awaits_pageservers());
        let reserve = space.reserve(pinned, cache.removable_wal.load(Ordering::Relaxed));
        backpressure.set(reserve, space.is_overfull(pass.recent));
    }
}

/// Space that is available on the file system of `directory`. One that cannot tell counts as large.
pub(crate) fn free_bytes(directory: &Path) -> u64 {
    let found = rustix::fs::statvfs(directory);
    found.map_or(u64::MAX, |found| found.f_bavail.saturating_mul(found.f_frsize))
}
