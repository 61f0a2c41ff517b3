//! The local disk as a cache of layers: how much may be there, what goes when it is too much, and how many downloads run.
//!
//! A node has one. Every byte of a layer file counts from the moment that it is written. Only a layer with a
//! [`LayerHandle`] can be evicted, and it gets one once it is uploaded. The others are limited to shares of the budget:
//! a quarter for flushes, a quarter for compactions, and an eighth for optional downloads.
//!
//! **Eviction** takes whole layers and chunks of partial ones, in the order of [`lakebed_layer::eviction`] and, among those in use,
//! of `working_sets`. Time is a *tick* of about a second, so that a read needs no clock. A waiting read keeps
//! what was fetched for it.
//!
//! **Downloads**: a fixed number at a time for reads, and one for warming up, which begins only while no read waits.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use lakebed_blobstore::PART_BYTES;
use lakebed_crypto::Keyring;
use lakebed_fair::{FairQueue, Owner, Permit, Request};
use lakebed_layer::eviction::{self, Rank};
use lakebed_layer::{LayerDesc, LayerKind};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::maintenance::background::at_normal_priority;
use crate::memory::Memory;
use crate::read::block_cache::{BlockCache, BlocksOfFile};
use crate::storage::chunks::Group;
use crate::storage::disk_space::{Room, Share};
use crate::storage::last_read::{LastRead, ReaderSet};
use crate::storage::layer_handle::LayerHandle;
use crate::storage::partial_layer::PartialLayer;
use crate::storage::working_sets::{Cached, eviction_order};

/// Downloads of large layers for reads at a time. Each takes three parts of memory ([`lakebed_blobstore::PART_BYTES`]).
const DOWNLOADS: u64 = 4;
/// A large download takes the place of this many small ones.
const LARGE_DOWNLOAD: u64 = 3;
/// Further small downloads, for branches that have few.
const RESERVED_DOWNLOADS: u64 = 4;
/// Background requests at a time. By default, this leaves room for reads.
const BACKGROUND_REQUESTS: u64 = 12;
/// How often the free space is looked at, and the length of a tick.
const TICK: Duration = Duration::from_secs(1);

/// A layer that was read within this many ticks is in use.
const IN_USE_TICKS: u64 = 900;
/// A branch counts as scanning for this many ticks after its scan last missed.
const SCAN_TICKS: u64 = 10;
/// A partial layer without chunks stays open for this many ticks after a read.
const OPEN_TICKS: u64 = 60;
/// The limits are checked whenever this much has been written.
const CHECK_BYTES: u64 = 256 << 10;
/// A client may be waiting for so small a flush, which therefore does not queue behind large ones.
const SMALL_FLUSH_BYTES: u64 = 16 << 10;
/// Without a budget, the shares are those of this one.
const NOMINAL_BYTES: u64 = 16 << 30;
/// Optional downloads that may be queued or running. A scan can wait behind all of them.
const OPTIONAL_BYTES: u64 = 512 << 20;
/// An eviction frees up to this much more than it needs, because each one ranks everything on the disk.
const SLACK_BYTES: u64 = 64 << 20;

/// Ticks below it are of reads before the start.
const FIRST_TICK: u64 = 1 << 32;

/// How much of the disk layers may take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskPolicy {
    /// Where it is looked how much is free.
    pub directory: PathBuf,
    /// Bytes of local layers; `None` is no bound.
    pub budget_bytes: Option<u64>,
    /// Bytes that are left free on the file system, whoever took the rest.
    pub reserve_bytes: u64,
    /// Bytes of blocks that are kept in memory.
    pub block_cache_bytes: usize,
}

/// Who waits for a download.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// A read, or what else cannot go on without.
    Read,
    /// Nobody yet.
    WarmUp,
}

/// Handles to counters and gauges.
#[derive(Clone, Debug)]
pub struct DiskMetrics {
    /// Layers fetched.
    pub downloads: Counter,
    /// Bytes of them.
    pub download_bytes: Counter,
    /// Layers that could not be fetched.
    pub download_failures: Counter,
    /// Time of a download.
    pub download_seconds: Histogram,
    /// Times that a read waited for a layer.
    pub waits: Counter,
    /// How long it waited.
    pub wait_seconds: Histogram,
    /// Layers evicted.
    pub evictions: Counter,
    /// Bytes of them.
    pub evicted_bytes: Counter,
    /// Damaged local layers that were fetched anew and are whole.
    pub repairs: Counter,
    /// Damaged local layers whose object is damaged or lost, too.
    pub repair_failures: Counter,
    /// Layers that were fetched before anybody asked.
    pub warmed: Counter,
    ranged_reads: Counter,
    ranged_bytes: Counter,
    local_layers: Gauge,
    local_bytes: Gauge,
}

impl Default for DiskMetrics {
    fn default() -> DiskMetrics {
        let seconds = || Histogram::new(exponential_buckets(0.001, 2.0, 16));
        DiskMetrics {
            downloads: Counter::default(),
            download_bytes: Counter::default(),
            download_failures: Counter::default(),
            download_seconds: seconds(),
            waits: Counter::default(),
            wait_seconds: seconds(),
            evictions: Counter::default(),
            evicted_bytes: Counter::default(),
            repairs: Counter::default(),
            repair_failures: Counter::default(),
            warmed: Counter::default(),
            ranged_reads: Counter::default(),
            ranged_bytes: Counter::default(),
            local_layers: Gauge::default(),
            local_bytes: Gauge::default(),
        }
    }
}

impl DiskMetrics {
    /// Registers all under `pageserver_local_…`.
    pub fn register(&self, registry: &mut Registry) {
        let r = registry.sub_registry_with_prefix("pageserver_local");
        let counters = [
            ("downloads", "Layers fetched from object storage", &self.downloads),
            ("download_bytes", "Bytes of layers fetched", &self.download_bytes),
            (
                "download_failures",
                "Layers that could not be fetched",
                &self.download_failures,
            ),
            ("waits", "Reads that waited for a layer download", &self.waits),
            ("evictions", "Layers evicted from local disk", &self.evictions),
            ("evicted_bytes", "Bytes of them", &self.evicted_bytes),
            ("repairs", "Corrupt local layers downloaded again", &self.repairs),
            (
                "repair_failures",
                "Corrupt local layers with no valid copy in object storage",
                &self.repair_failures,
            ),
            ("warmed", "Layers prefetched", &self.warmed),
            (
                "ranged_reads",
                "Ranged reads of layers in object storage",
                &self.ranged_reads,
            ),
            (
                "ranged_bytes",
                "Bytes fetched by ranged reads of layers",
                &self.ranged_bytes,
            ),
        ];
        for (name, help, counter) in counters {
            r.register(name, help, counter.clone());
        }
        r.register(
            "download_seconds",
            "Time to fetch a layer",
            self.download_seconds.clone(),
        );
        r.register(
            "wait_seconds",
            "Time that a read waited for a layer",
            self.wait_seconds.clone(),
        );
        r.register("layers", "Layers on local disk", self.local_layers.clone());
        r.register("bytes", "Bytes of them", self.local_bytes.clone());
    }
}

/// What is on local disk, for status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUse {
    /// Layers that are local and in object storage.
    pub layers: usize,
    /// Bytes of them, of partial layers, and of layers that are not uploaded yet.
    pub bytes: u64,
    /// Bytes that the file system has free, if it says so.
    pub free_bytes: Option<u64>,
}

/// See the module header.
#[derive(Debug)]
pub struct LayerDisk {
    policy: Option<DiskPolicy>,
    /// Counters.
    pub metrics: DiskMetrics,
    blocks: Arc<BlockCache>,
    keyring: Keyring,
    memory: Arc<Memory>,
    tick: AtomicU64,
    /// The newest tick at which a layer was read that has since been evicted.
    evicted_read: AtomicU64,
    next_download: AtomicU64,
    used_bytes: AtomicU64,
    used_layers: AtomicUsize,
    /// Bytes written since the last check of the limits.
    unchecked_bytes: AtomicU64,
    /// The tick at which an eviction last found no local layer to remove.
    exhausted: AtomicU64,
    checks: AtomicU64,
    /// The branches that are running a cold scan, with the tick of the last miss.
    scanners: Mutex<BTreeMap<Owner, u64>>,
    /// The budget, or [`NOMINAL_BYTES`].
    capacity: u64,
    flushes: Share,
    compactions: Share,
    optional_downloads: Share,
    handles: Mutex<Vec<Weak<LayerHandle>>>,
    /// One eviction at a time: two would both free what one needs.
    evicting: Mutex<()>,
    downloads: FairQueue,
    /// Reads that wait for a download.
    reading: AtomicUsize,
    warming: FairQueue,
    background: FairQueue,
    /// Rung when the last read has what it waited for.
    quiet: Notify,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Default for LayerDisk {
    /// Without bounds.
    fn default() -> LayerDisk {
        LayerDisk::of(None)
    }
}

impl LayerDisk {
    /// A disk that is kept within bounds.
    pub fn new(policy: DiskPolicy) -> LayerDisk {
        LayerDisk::of(Some(policy))
    }

    fn of(policy: Option<DiskPolicy>) -> LayerDisk {
        let block_cache_bytes = policy.as_ref().map_or(0, |policy| policy.block_cache_bytes);
        let capacity = policy
            .as_ref()
            .and_then(|policy| policy.budget_bytes)
            .unwrap_or(NOMINAL_BYTES);
        LayerDisk {
            policy,
            blocks: Arc::new(BlockCache::new(block_cache_bytes)),
            keyring: Keyring::default(),
            memory: Arc::default(),
            metrics: DiskMetrics::default(),
            tick: AtomicU64::new(FIRST_TICK),
            evicted_read: AtomicU64::new(0),
            next_download: AtomicU64::new(0),
            used_bytes: AtomicU64::new(0),
            used_layers: AtomicUsize::new(0),
            unchecked_bytes: AtomicU64::new(0),
            exhausted: AtomicU64::new(u64::MAX),
            checks: AtomicU64::new(0),
            scanners: Mutex::default(),
            capacity,
            flushes: Share::new(capacity / 4, capacity / 32),
            compactions: Share::new(capacity / 4, 0),
            optional_downloads: Share::new(OPTIONAL_BYTES.min(capacity / 8), 0),
            handles: Mutex::default(),
            evicting: Mutex::default(),
            downloads: FairQueue::with_reserve(DOWNLOADS * LARGE_DOWNLOAD, RESERVED_DOWNLOADS),
            reading: AtomicUsize::new(0),
            warming: FairQueue::new(1),
            background: FairQueue::new(BACKGROUND_REQUESTS),
            quiet: Notify::new(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        }
    }

    /// Encrypts the layers of the tenants that `keyring` has keys for.
    #[must_use]
    pub fn with_keyring(self, keyring: Keyring) -> LayerDisk {
        LayerDisk { keyring, ..self }
    }

    pub(crate) fn with_memory(self, memory: Memory) -> LayerDisk {
        let memory = Arc::new(memory);
        LayerDisk { memory, ..self }
    }

    /// How the timelines on this disk use their memory budget.
    pub fn memory_use(&self) -> crate::MemoryUse {
        self.memory.used()
    }

    /// The memory budget of the timelines on this disk.
    pub(crate) fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }

    pub(crate) fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Ages the block and index caches.
    pub(crate) fn age_caches(&self) {
        self.blocks.age();
        self.memory.index_cache.age();
    }

    /// What is kept in memory of a file that is opened now.
    pub(crate) fn blocks(&self) -> BlocksOfFile {
        self.blocks.of_file()
    }

    /// A number for a download's temporary file. It is unique in the process, because successive owners of a timeline
    /// and its secondary share a directory.
    pub(crate) fn next_download(&self) -> u64 {
        self.next_download.fetch_add(1, Ordering::Relaxed)
    }

    /// The time, as reads note it.
    pub fn tick(&self) -> u64 {
        self.tick.load(Ordering::Relaxed)
    }

    /// Lets time pass: what is read from now on was read later than all before.
    pub fn advance(&self) -> u64 {
        let tick = self.tick.fetch_add(1, Ordering::Relaxed) + 1;
        self.scanners().retain(|_, missed| *missed + SCAN_TICKS > tick);
        tick
    }

    /// The tick, and the count of checks, which orders reads within a tick.
    pub(super) fn now(&self) -> (u64, u64) {
        (self.tick(), self.checks.load(Ordering::Relaxed))
    }

    /// Whether data that was read at this time is still in use.
    pub(super) fn is_recent(&self, (tick, _): (u64, u64)) -> bool {
        tick + IN_USE_TICKS > self.tick()
    }

    fn scanners(&self) -> MutexGuard<'_, BTreeMap<Owner, u64>> {
        self.scanners.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a scan needs data from object storage.
    pub(crate) fn note_scan(&self, owner: Owner) {
        self.scanners().insert(owner, self.tick());
    }

    pub(super) fn is_scanning(&self, owner: Owner) -> bool {
        self.scanners().contains_key(&owner)
    }

    pub(crate) fn add(&self, handle: &Arc<LayerHandle>) {
        let mut handles = self.handles.lock().unwrap_or_else(PoisonError::into_inner);
        // Those that are gone make room when there are as many as there were left the last time.
        if handles.len() == handles.capacity() {
            handles.retain(|known| known.strong_count() > 0);
        }
        handles.push(Arc::downgrade(handle));
    }

    /// A layer's file is there.
    pub(crate) fn came(&self, bytes: u64) {
        self.count(bytes);
        self.used_layers.fetch_add(1, Ordering::Relaxed);
        self.metrics.local_layers.inc();
    }

    /// It is not there any more.
    pub(crate) fn went(&self, bytes: u64) {
        self.uncount(bytes);
        self.used_layers.fetch_sub(1, Ordering::Relaxed);
        self.metrics.local_layers.dec();
    }

    pub(super) fn count(&self, bytes: u64) {
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.metrics.local_bytes.inc_by(bytes as i64);
    }

    pub(super) fn uncount(&self, bytes: u64) {
        self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.metrics.local_bytes.dec_by(bytes as i64);
    }

    pub(super) fn note_ranged_read(&self, bytes: u64) {
        self.metrics.ranged_reads.inc();
        self.metrics.ranged_bytes.inc_by(bytes);
    }

    /// The most that one ranged read fetches. A scan of four shards must fit with up to three ranges each.
    pub(super) fn longest_range(&self) -> u64 {
        PART_BYTES.min(self.capacity / 12)
    }

    /// How far a compaction may read ahead in all its inputs together.
    pub(crate) fn compaction_read_ahead(&self) -> u64 {
        self.capacity / 8
    }

    /// Waits until a flush may keep `bytes` that are not uploaded.
    pub(crate) async fn room_to_flush(&self, owner: Owner, bytes: u64) -> Option<Room> {
        match bytes <= SMALL_FLUSH_BYTES {
            true => None,
            false => Some(self.flushes.reserve(owner, bytes).await),
        }
    }

    /// Waits until a compaction may keep `bytes` that are not uploaded.
    pub(crate) async fn room_to_compact(&self, owner: Owner, bytes: u64) -> Room {
        self.compactions.reserve(owner, bytes).await
    }

    /// Room for a download that ranged reads can replace, unless it would displace layers in use.
    pub(super) fn room_to_download(&self, owner: Owner, bytes: u64) -> Option<Room> {
        let is_thrashing = self.evicted_read.load(Ordering::Relaxed) + IN_USE_TICKS > self.tick();
        let room = self.optional_downloads.try_reserve(owner, bytes)?;
        (!is_thrashing || self.has_room(self.capacity / 4)).then_some(room)
    }

    /// What is there now.
    pub fn used(&self) -> DiskUse {
        let directory = self.policy.as_ref().map(|policy| policy.directory.as_path());
        DiskUse {
            layers: self.used_layers.load(Ordering::Relaxed),
            bytes: self.used_bytes.load(Ordering::Relaxed),
            free_bytes: directory.and_then(free_bytes),
        }
    }

    /// The bounds.
    pub fn policy(&self) -> Option<&DiskPolicy> {
        self.policy.as_ref()
    }

    /// Whether `bytes` more fit without anything going.
    pub fn has_room(&self, bytes: u64) -> bool {
        self.too_much(bytes) == 0
    }

    pub(super) fn is_half_empty(&self) -> bool {
        self.has_room(self.used_bytes.load(Ordering::Relaxed))
    }

    /// Bytes that have to go before `bytes` more may come.
    fn too_much(&self, bytes: u64) -> u64 {
        let Some(policy) = &self.policy else { return 0 };
        let used = self.used_bytes.load(Ordering::Relaxed);
        let of_budget = policy
            .budget_bytes
            .map_or(0, |budget| (used + bytes).saturating_sub(budget));
        // A file system that does not say how much is free is not the reason to give up a cache.
        let free = free_bytes(&policy.directory).unwrap_or(u64::MAX);
        let of_reserve = (policy.reserve_bytes.saturating_add(bytes)).saturating_sub(free);
        of_budget.max(of_reserve)
    }

    /// Evicts layers until `bytes` more fit, or nothing is left that may go. Reads and removes files: not for a thread that
    /// others wait for.
    pub fn make_room(&self, bytes: u64) {
        self.evict(bytes, 0);
    }

    /// Keeps the limits while `bytes`, which are counted already, are written. Cheap enough for every block.
    pub(super) fn evict_for(self: &Arc<Self>, bytes: u64) {
        if self.unchecked_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes >= CHECK_BYTES {
            self.checks.fetch_add(1, Ordering::Relaxed);
            // Each attempt goes through all layers of the node.
            if self.exhausted.load(Ordering::Relaxed) != self.tick() && !self.has_room(0) {
                // Every cold read waits for a running eviction.
                let disk = self.clone();
                at_normal_priority(move || disk.evict(0, SLACK_BYTES.min(disk.capacity / 32)));
            }
            // Only now, so that other writers wait for the eviction too.
            self.unchecked_bytes.store(0, Ordering::Relaxed);
        }
    }

    fn evict(&self, bytes: u64, slack: u64) {
        if self.too_much(bytes) == 0 {
            return;
        }
        let _one = self.evicting.lock().unwrap_or_else(PoisonError::into_inner);
        let needed = self.too_much(bytes);
        if needed == 0 {
            return;
        }
        let handles: Vec<Arc<LayerHandle>> = {
            let handles = self.handles.lock().unwrap_or_else(PoisonError::into_inner);
            handles.iter().filter_map(Weak::upgrade).collect()
        };
        let candidates = self.candidates(&handles);
        if candidates.is_empty() {
            self.exhausted.store(self.tick(), Ordering::Relaxed);
        }
        let freed = eviction::evict(
            candidates,
            needed.saturating_add(slack),
            |(handle, group, tick)| {
                self.evicted_read.fetch_max(tick, Ordering::Relaxed);
                match group {
                    Some(group) => handle.evict_group(group),
                    None if handle.evict() => {
                        self.metrics.evictions.inc();
                        handle.desc.bytes
                    }
                    None => 0,
                }
            },
        );
        self.metrics.evicted_bytes.inc_by(freed);
        if freed < needed {
            tracing::debug!(
                needed,
                freed,
                "could not evict enough local layers: the rest are in use"
            );
        }
    }

    /// Ranks everything that can be evicted, and closes the partial layers that are empty and idle.
    fn candidates<'a>(&self, handles: &'a [Arc<LayerHandle>]) -> Vec<(Rank, Candidate<'a>)> {
        let (mut found, mut cached) = (Vec::new(), Vec::new());
        for handle in handles {
            // These two kinds have ranks of their own.
            let competes = !handle.is_secondary() && handle.desc.kind != LayerKind::Catalogue;
            let mut offer = |group: Option<Group>, bytes, read: &LastRead| {
                let readers = group.map_or(ReaderSet::MAX, |group| group.readers);
                let reads = if competes {
                    read.recent(self, readers)
                } else {
                    Vec::new()
                };
                cached.push(Cached { bytes, reads });
                found.push((&**handle, group, read.get()));
            };
            if handle.is_local() {
                offer(None, handle.desc.bytes, &handle.read);
            } else if let Some(chunks) = handle.chunks() {
                chunks
                    .resident()
                    .for_each(|(group, bytes, read)| offer(Some(group), bytes, read));
                if chunks.bytes() == 0 && handle.last_read() + OPEN_TICKS < self.tick() {
                    handle.close_partial();
                }
            }
        }
        let ordered = found.into_iter().zip(eviction_order(cached));
        let ranked = ordered.map(|((handle, group, read), position)| {
            // Data in use ranks above every time of a read.
            let rank = Rank::of(
                handle.desc.kind,
                position.map(|position| (u64::MAX, position)).or(read),
            );
            let rank = if handle.is_secondary() {
                rank.of_secondary()
            } else {
                rank
            };
            (rank, (handle, group, read.unwrap_or_default().0))
        });
        ranked.collect()
    }

    /// Waits for the turn to download; it is over when what is returned is dropped.
    pub(crate) async fn turn(&self, owner: Owner, desc: &LayerDesc, urgency: Urgency) -> Permit {
        let units = if PartialLayer::suits(desc) {
            LARGE_DOWNLOAD
        } else {
            1
        };
        let request = Request::new(owner).units(units);
        match urgency {
            Urgency::Read => self.downloads.acquire(request).await,
            Urgency::WarmUp => {
                let turn = self.warming.acquire(request).await;
                loop {
                    let quiet = self.quiet.notified();
                    if self.reading.load(Ordering::Relaxed) == 0 {
                        return turn;
                    }
                    // Looked at again, should the bell have been rung in between.
                    let _ = tokio::time::timeout(TICK, quiet).await;
                }
            }
        }
    }

    /// Waits for a turn to make requests that no client waits for, and that all timelines make at once after an attach.
    pub(crate) async fn background_turn(&self, owner: Owner) -> Permit {
        self.background.acquire(Request::new(owner)).await
    }

    /// A read waits, until what is returned is dropped.
    pub(crate) fn reading(&self) -> Reading<'_> {
        self.reading.fetch_add(1, Ordering::Relaxed);
        Reading(self)
    }

    /// Runs a download to its end, whoever still waits for it.
    pub(crate) fn spawn(&self, download: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks
            .spawn(async move { stop.run_until_cancelled_owned(download).await });
    }

    /// The task that lets time pass and keeps the disk within its bounds, until stopped.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        while stop.run_until_cancelled(tokio::time::sleep(TICK)).await.is_some() {
            self.advance();
            let disk = self.clone();
            if let Err(error) = tokio::task::spawn_blocking(move || disk.make_room(0)).await {
                tracing::error!(%error, "eviction of local layers failed");
            }
        }
    }

    /// Ends all downloads.
    pub async fn close(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// A layer or some of its chunks, and the tick of its last read.
type Candidate<'a> = (&'a LayerHandle, Option<Group>, u64);

/// See [`LayerDisk::reading`].
pub(crate) struct Reading<'a>(&'a LayerDisk);

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        if self.0.reading.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.0.quiet.notify_waiters();
        }
    }
}

fn free_bytes(directory: &Path) -> Option<u64> {
    let found = rustix::fs::statvfs(directory).ok()?;
    found.f_bavail.checked_mul(found.f_frsize)
}
