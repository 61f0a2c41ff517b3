//! What a pageserver owns: shards at generations, with their timelines.
//!
//! The controller attaches shards. What is attached is also kept in a local file, so that a pageserver that restarts
//! while the controller is down goes on; with the disk lost, the controller attaches again.
//!
//! [`Node`] assembles these parts, each of which keeps its state private.
//!
//! | Part | Owns |
//! |---|---|
//! | `table::ShardTable` | shards, their generations, and their open and closed timelines |
//! | `pending::PendingOpens` | timelines that are about to open, and the requests that wait for them |
//! | `attachments::AttachmentFile` | the table's copy on local disk |
//! | `storage::NodeStorage` | directories, object storage and the settings of timelines |
//! | `secondary::Secondaries` | copies of other owners' hot layers |
//! | `provisional::ProvisionalTimelines` | timelines that serve pages until object storage lets them be claimed |
//! | `split::Fills` | tasks that copy layers to new shards |
//!
//! Operations that span several parts are in `lookup`, `attach`, `claims`, `closing`, `resume`, `remove`, `split` and `encryption`.
//!
//! # Lock order
//!
//! 1. a shard's turn (`ShardTable::turn`), or the turn to open a provisional timeline: only these are held across an await;
//! 2. the attachment file;
//! 3. the shard table;
//! 4. the pending opens;
//! 5. the [locks of a timeline](crate::timeline#lock-order), whose first is never taken under 2 to 4. Closing a
//!    timeline tries that one before it takes 3.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use lakebed_blobstore::BlobStore;
use lakebed_crypto::Keyring;
use lakebed_fair::FairQueue;
use lakebed_redo::Managers;
use lakebed_types::{Generation, Lsn, ShardIdentity, TenantId, TimelineId};
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::{PageserverConfig, PageserverLimits};
use crate::maintenance::image_queue::{self, ImageQueue};
use crate::memory::{Memory, MemoryUse, Shares};
use crate::metrics::{Metrics, ShardTotals};
use crate::read::hot::HotPages;
use crate::read::page_cache::PageCache;
use crate::storage::layer_disk::{DiskPolicy, LayerDisk};
use crate::storage::manifest::Cluster;
use crate::time_slices::TimeSlices;
use crate::timeline::detach::Detached;
use crate::timeline::{ANY_STOPPED, Timeline, TimelineError};
use crate::write::feed::lag::Lags;
use crate::write::feed::watches::Watches;
use crate::write::import::branch::Inheritance;
use crate::write::import::{Circumstances, Import};
use crate::write::spool_cipher::SpoolCipher;
use attachments::AttachmentFile;
use encryption::TenantEncryptor;
use provisional::ProvisionalTimelines;
use secondary::Secondaries;
use split::Fills;
use storage::NodeStorage;
use streamed_import::StreamedImport;
use table::ShardTable;

mod attach;
mod attached;
mod attachments;
mod branch_import;
mod claims;
mod closed;
mod closing;
mod encryption;
mod error;
mod lookup;
mod open_queue;
mod pending;
pub(crate) mod provisional;
mod remove;
mod resume;
mod root_import;
mod running;
mod secondary;
pub mod split;
mod storage;
mod stored;
pub(crate) mod streamed_import;
mod table;
mod tenure;
mod turns;

pub(crate) use attached::Attached;
pub use attachments::{Attachment, TimelineSpec};
pub(crate) use closed::Closed;
pub use error::NodeError;
pub use secondary::SecondaryStatus;
pub(crate) use storage::DISCARDED;
pub use turns::Turns;

/// Pause between two looks at how much is kept.
const TELL_KEPT: Duration = Duration::from_secs(5);
/// A reader that sees nothing ingested for this long says so: a safekeeper that has the WAL needs no second to send it.
const STALL: Duration = Duration::from_secs(1);
/// How often a waiting reader tells the feed to use a safekeeper that is known to have more.
const URGE: Duration = Duration::from_millis(100);
/// How often the caches in memory are aged.
const CACHE_AGE: Duration = Duration::from_secs(300);
/// See [`Node::disk_reads`].
const DISK_READS: usize = 64;
/// How often a wait for object storage checks for an outage.
const OUTAGE_POLL: Duration = Duration::from_millis(500);
/// Timelines that are flushed at a time when the node stops.
const FINAL_FLUSHES: usize = 16;
/// Timelines that are swept at a time.
const SWEEPS: u64 = 4;
/// Bytes of WAL that are ingested before other tasks get a turn.
const INGEST_QUANTUM: usize = 128 << 10;

/// What an import found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Taken {
    /// Whose WAL it is.
    pub cluster: Cluster,
    /// First LSN of the timeline.
    pub start: Lsn,
    /// Start of the record that ends there.
    pub last_record_start: Lsn,
    /// First LSN that may be read.
    pub consistent: Lsn,
}

type ShardKey = (TenantId, ShardIdentity);

/// Asks the controllers whether a timeline is waiting for its import.
pub type ImportCheck = Box<
    dyn Fn(TenantId, TimelineId) -> futures::future::BoxFuture<'static, anyhow::Result<bool>> + Send + Sync,
>;

/// The pageserver's state, shared by its services and tasks.
pub struct Node {
    /// As configured.
    pub config: PageserverConfig,
    /// Counters and gauges.
    pub metrics: Metrics,
    /// Pages that were built before.
    pub pages: PageCache,
    /// What reads of each page cost.
    pub hot: HotPages,
    /// Pages that want an image.
    pub images: ImageQueue,
    /// Layers on local disk.
    pub disk: Arc<LayerDisk>,
    storage: Arc<NodeStorage>,
    table: Arc<ShardTable>,
    attachments: Arc<AttachmentFile>,
    /// Reads of pages that wait for the disk at the same time.
    pub disk_reads: Semaphore,
    /// Orders the waiters for `disk_reads`.
    pub(crate) disk_queue: FairQueue,
    pub(crate) ingest: TimeSlices,
    /// Turns of compaction.
    pub turns: Turns,
    fills: Fills,
    pub(crate) provisional: ProvisionalTimelines,
    secondaries: Secondaries,
    pub(crate) flush_interval: Duration,
    /// The timelines that flush early.
    pub(crate) replay_limits: watch::Sender<HashSet<(TenantId, TimelineId)>>,
    pub(crate) lags: Lags,
    /// Without it, agents may import nothing.
    pub import_check: std::sync::OnceLock<ImportCheck>,
    pub(crate) watches: Watches,
    /// Turns of sweeps: after an attach, those of all timelines are due together.
    pub(crate) sweeps: FairQueue,
    /// See [`closed::BACKGROUND_OPENS`].
    background_opens: Semaphore,
    pace: closing::Pace,
    /// Notified when the gauges of what is kept may be out of date.
    kept_news: Notify,
    tasks: TaskTracker,
    shutdown: CancellationToken,
}

impl Node {
    /// A node without shards. `managers` replay records of extensions.
    pub fn new(
        config: PageserverConfig,
        managers: Managers,
        store: BlobStore,
        metrics: Metrics,
        shutdown: CancellationToken,
    ) -> Arc<Node> {
        Node::with_keyring(config, managers, store, metrics, shutdown, Keyring::default())
    }

    /// As [`Node::new`]. The tenants that `keyring` has keys for are encrypted.
    pub fn with_keyring(
        config: PageserverConfig,
        managers: Managers,
        store: BlobStore,
        metrics: Metrics,
        shutdown: CancellationToken,
        keyring: Keyring,
    ) -> Arc<Node> {
        let limits = PageserverLimits::default();
        Node::with_limits(config, &limits, managers, store, metrics, shutdown, keyring)
    }

    /// As [`Node::with_keyring`], with other limits than the defaults.
    pub fn with_limits(
        config: PageserverConfig,
        limits: &PageserverLimits,
        managers: Managers,
        store: BlobStore,
        metrics: Metrics,
        shutdown: CancellationToken,
        keyring: Keyring,
    ) -> Arc<Node> {
        let shares = Shares::new(&config, limits);
        let disk = LayerDisk::new(DiskPolicy {
            directory: config.data_dir.clone(),
            budget_bytes: config.disk_budget_bytes,
            reserve_bytes: config.disk_reserve_bytes,
            block_cache_bytes: shares.block_cache,
        });
        let disk = Arc::new(disk.with_keyring(keyring).with_memory(Memory::new(shares)));
        let storage = Arc::new(NodeStorage::new(&config, disk.clone(), store, managers));
        let table = Arc::new(ShardTable::default());
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Arc::new(Node {
            attachments: AttachmentFile::new(&config.data_dir, &table),
            secondaries: Secondaries::new(&table, &storage),
            pages: PageCache::new(shares.page_cache),
            flush_interval: Duration::from_secs(limits.flush_interval_s),
            replay_limits: watch::Sender::default(),
            hot: HotPages::default(),
            images: ImageQueue::default(),
            config,
            metrics,
            disk,
            storage,
            table,
            disk_reads: Semaphore::new(DISK_READS),
            disk_queue: FairQueue::new(DISK_READS as u64),
            ingest: TimeSlices::new(processors, INGEST_QUANTUM),
            turns: Turns::new(processors),
            fills: Fills::default(),
            provisional: ProvisionalTimelines::default(),
            lags: Lags::default(),
            import_check: Default::default(),
            watches: Watches::default(),
            sweeps: FairQueue::new(SWEEPS),
            background_opens: Semaphore::new(closed::BACKGROUND_OPENS),
            pace: Default::default(),
            kept_news: Notify::new(),
            tasks: TaskTracker::new(),
            shutdown,
        })
    }

    /// Makes images of pages that reads found with long chains, until the shutdown.
    pub fn make_images(self: &Arc<Self>) {
        let stop = self.shutdown.child_token();
        self.tasks.spawn(image_queue::run(self.clone(), stop));
    }

    /// Starts the task that evicts local layers when there are too many.
    pub fn keep_disk_within_bounds(&self) {
        self.tasks
            .spawn(self.disk.clone().run(self.shutdown.child_token()));
    }

    /// Starts the task that lets unused entries of the caches in memory lose their owner's share.
    pub(crate) fn age_caches(self: &Arc<Self>) {
        let node = self.clone();
        self.spawn(async move {
            loop {
                tokio::time::sleep(CACHE_AGE).await;
                let node = node.clone();
                let age = move || {
                    node.pages.age();
                    node.disk.age_caches();
                };
                if let Err(error) = tokio::task::spawn_blocking(age).await {
                    tracing::error!(%error, "ageing the caches failed");
                }
            }
        });
    }

    /// Starts the task that closes idle timelines, except the `limit` that were used last. [`Node::find`] opens them again.
    pub fn close_idle_timelines(self: &Arc<Self>, limit: usize) {
        self.spawn(closing::run(self.clone(), limit));
    }

    /// Runs a task until it ends or the node shuts down.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.shutdown.clone();
        self.tasks.spawn(stop.run_until_cancelled_owned(Box::pin(task)));
    }

    pub(crate) fn shard_totals(&self) -> Vec<(ShardKey, Arc<ShardTotals>)> {
        self.table.all_totals()
    }

    /// The bytes of each tenant's layers, in all its timelines here.
    pub fn layer_bytes(&self) -> BTreeMap<TenantId, u64> {
        let mut sums = BTreeMap::new();
        for ((tenant, _), totals) in self.shard_totals() {
            *sums.entry(tenant).or_default() += totals.layer_bytes.get().cast_unsigned();
        }
        sums
    }

    /// A timeline whose ingest has stopped, and why.
    pub fn stopped(&self) -> Option<String> {
        let timelines = ANY_STOPPED.load(Ordering::SeqCst).then(|| self.timelines())?;
        let describe =
            |it: &Arc<Timeline>| Some(format!("timeline {}: {}", it.identity.timeline, it.stopped()?));
        timelines.iter().find_map(describe)
    }

    /// Every shard that is attached or about to be resumed, with its generation.
    pub fn held_shards(&self) -> HashMap<ShardKey, Generation> {
        self.table.held_shards()
    }

    /// Timelines that are known to come and are not open yet.
    pub fn still_opening(&self) -> usize {
        self.table.pending().still_opening()
    }

    /// The number of timelines, open or closed, and the most bytes of committed WAL that one of them has not ingested yet. Does
    /// not visit dormant timelines.
    pub fn load(&self) -> (u64, u64) {
        (self.table.timeline_count(), self.lags.largest())
    }

    /// The number of timelines that are closed.
    pub fn closed_timelines(&self) -> u64 {
        self.table.closed_count() as u64
    }

    /// How its memory budget is used.
    pub fn memory_use(&self) -> MemoryUse {
        self.disk.memory_use()
    }

    /// Why its requests to object storage keep failing.
    pub fn store_failure(&self) -> Option<String> {
        self.storage.root_store().failing()
    }

    /// Its object storage.
    pub fn root_store(&self) -> &lakebed_blobstore::BlobStore {
        self.storage.root_store()
    }

    /// One kind of request that fails, such as a deletion, is no outage.
    fn has_outage(&self) -> bool {
        self.store_failure().is_some() && self.root_store().is_silent(4 * OUTAGE_POLL)
    }

    /// Returns once requests to object storage keep failing, after [`OUTAGE_POLL`] at the earliest.
    async fn outage(&self) {
        loop {
            tokio::time::sleep(OUTAGE_POLL).await;
            if self.has_outage() {
                return;
            }
        }
    }

    /// Flushes a timeline after a compute has written the file at `path`. Postgres rewrites some files whenever it stops,
    /// so an outage of object storage blocks only the writes that must not be lost.
    pub(crate) async fn flush_file(&self, timeline: &Arc<Timeline>, path: &str) -> Result<(), TimelineError> {
        if timeline.flush_schedule().can_defer_file(path) || timeline.auxiliary_files().is_obsolete(path) {
            return Ok(());
        }
        if timeline.auxiliary_files().must_flush(path) {
            return timeline.flush().await;
        }
        tokio::select! {
            flushed = timeline.flush() => match flushed {
                Err(_) if self.has_outage() => Ok(()),
                flushed => flushed,
            },
            () = self.outage() => Ok(()),
        }
    }

    /// Has the gauges of what is kept brought up to date within a few seconds.
    pub fn tell_kept(&self) {
        self.kept_news.notify_one();
    }

    /// Starts the task that does so. Without it, each timeline updates its part after a flush or compaction.
    pub fn keep_gauges_current(self: &Arc<Self>) {
        let node = self.clone();
        self.spawn(async move {
            loop {
                node.kept_news.notified().await;
                node.timelines().iter().for_each(|timeline| timeline.tell_kept());
                tokio::time::sleep(TELL_KEPT).await;
            }
        });
    }

    /// Replaces the set of shards for which this node is a secondary.
    pub fn set_secondaries(&self, shards: HashSet<ShardKey>) {
        self.metrics.secondary_shards.set(shards.len() as i64);
        self.secondaries.set(shards);
    }

    /// Replaces the set of timelines that flush early, so that a failover has little WAL to replay.
    pub fn limit_replay(&self, timelines: HashSet<(TenantId, TimelineId)>) {
        if *self.replay_limits.borrow() != timelines {
            self.replay_limits.send_replace(timelines);
        }
    }

    /// The secondaries and their local copies.
    pub fn secondaries(&self) -> Vec<SecondaryStatus> {
        self.secondaries.status()
    }

    /// Starts the task that follows the owners of the secondaries.
    pub fn keep_secondaries_warm(self: &Arc<Self>) {
        let node = self.clone();
        self.spawn(async move {
            node.secondaries
                .follow_owners(node.config.idle(), &node.metrics)
                .await;
        });
    }

    /// The keys of this node's tenants.
    pub fn keyring(&self) -> &Keyring {
        self.disk.keyring()
    }

    /// Starts the tasks that follow the keyring.
    pub fn keep_encrypted(self: &Arc<Self>) {
        let node = self.clone();
        self.spawn(async move {
            let tenants = node.encryptor();
            tokio::join!(tenants.encrypt_tenants(), tenants.forget_without_key(&node.pages));
        });
    }

    /// How many of a tenant's local files and stored layers are still plaintext. A timeline that is not open, or whose
    /// objects have not been listed yet, counts as one. Once encryption is required, only local files count.
    ///
    /// # Errors
    /// The keyring has no key for the tenant, or the data directory cannot be read.
    pub async fn plaintext_remaining(&self, tenant: TenantId) -> Result<u64, NodeError> {
        self.encryptor().plaintext_remaining(tenant).await
    }

    /// Whether a shard of the tenant is attached or has files here. It reads the data directory.
    pub fn holds(&self, tenant: TenantId) -> bool {
        self.encryptor().holds(tenant)
    }

    fn encryptor(&self) -> TenantEncryptor<'_> {
        TenantEncryptor::new(&self.table, &self.storage, &self.secondaries)
    }

    /// Imports a data directory as a timeline of a shard and stores it. An unfinished earlier import is forgotten.
    /// Memory: at most twice [`PageserverConfig::flush_bytes`], pages and the layer that is made of them.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn import(
        self: &Arc<Self>,
        key: ShardKey,
        generation: Generation,
        timeline: TimelineId,
        directory: &Path,
        circumstances: Circumstances,
    ) -> Result<Taken, NodeError> {
        self.claim_for_import(key, generation).await?;
        let files = (directory, Arc::default(), None);
        self.import_spool(key, generation, timeline, files, circumstances, None)
            .await
    }

    /// Precedes the import of a new tenant, whose shard may not be attached yet.
    pub(crate) async fn claim_for_import(
        self: &Arc<Self>,
        key: ShardKey,
        generation: Generation,
    ) -> Result<(), NodeError> {
        // Only for this: an import may take hours, in which other shards come and go.
        let _one = self.table.turn(key).await;
        self.claim(key, generation).map(drop)
    }

    /// Whether the shard is attached at `generation` and can take the timeline.
    pub(crate) fn is_importable(&self, key: ShardKey, generation: Generation, timeline: TimelineId) -> bool {
        self.table.check_importable(key, generation, timeline).is_ok()
    }

    /// As [`Node::import`], for files that were written through `cipher`. With an `inheritance`, the timeline is a branch.
    /// It never claims the shard, and a later generation's fence refuses its manifest.
    pub(crate) async fn import_spool(
        self: &Arc<Self>,
        key: ShardKey,
        generation: Generation,
        timeline: TimelineId,
        (directory, cipher, streamed): (&Path, Arc<SpoolCipher>, Option<StreamedImport>),
        circumstances: Circumstances,
        inheritance: Option<Inheritance>,
    ) -> Result<Taken, NodeError> {
        let (root, shard) = (directory.to_owned(), key.1);
        let import = blocking(move || Import::open_spool(&root, cipher, shard, circumstances)).await??;
        let taken = Taken {
            cluster: import.cluster,
            start: import.start,
            last_record_start: import.last_record_start,
            consistent: import.consistent,
        };
        match inheritance {
            Some(from) => branch_import::store(self, (key, generation), timeline, import, from).await?,
            None => root_import::store(self, (key, generation), timeline, import, streamed).await?,
        }
        Ok(taken)
    }

    /// Has a branch detached from its parent, in the background, and tells how far that is.
    ///
    /// # Errors
    /// The shard is not owned at `generation`, or the timeline is not known.
    pub fn detach_timeline(
        &self,
        key: ShardKey,
        generation: Generation,
        timeline: TimelineId,
    ) -> Result<Detached, NodeError> {
        self.table.check_owned(key, generation)?;
        let timeline = self.timeline(key.0, key.1, timeline)?;
        self.table.check_owned(key, generation)?;
        timeline.detach();
        Ok(timeline.detached())
    }

    /// Ends all tasks and stores what is in memory.
    pub async fn stop(&self) {
        self.shutdown.cancel();
        self.close().await;
    }

    /// Waits for all tasks to end, after the shutdown token was cancelled, and stores what is in memory.
    /// Does not wait for an outage of object storage to end.
    pub async fn close(&self) {
        // Also first, because a stop that takes too long is cut off.
        self.attachments.close().await;
        tokio::select! {
            () = self.flush_after_tasks() => {}
            () = self.outage() => {
                tracing::warn!("object storage is unavailable; recent changes will be ingested again from the safekeepers");
            }
        }
        self.attachments.close().await;
        self.disk.close().await;
    }

    async fn flush_after_tasks(&self) {
        self.tasks.close();
        self.tasks.wait().await;
        let flush = |timeline: Arc<Timeline>| async move {
            if let Err(error) = timeline.flush().await {
                let id = timeline.identity.timeline;
                tracing::warn!(timeline = %id, %error, "could not flush recent changes; they will be ingested again from the safekeepers");
            }
        };
        futures::stream::iter(self.timelines())
            .for_each_concurrent(FINAL_FLUSHES, flush)
            .await;
    }
}

/// Runs what reads or writes files where it may take its time.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, TimelineError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| TimelineError::Internal(format!("file I/O task failed: {error}")))
}

/// Waits until a timeline has ingested `lsn`. When nothing is ingested meanwhile the feed hears of it.
///
/// # Errors
/// [`NodeError::ParentBehind`] after the time is over.
pub async fn wait_for(timeline: &Timeline, lsn: Lsn, patience: Duration) -> Result<(), NodeError> {
    let mut last_record = timeline.watch_last_record();
    let reached = tokio::time::timeout(patience, async {
        loop {
            let before = timeline.last_record();
            let waited = tokio::time::timeout(STALL, last_record.wait_for(|last| *last >= lsn)).await;
            match waited {
                Ok(reached) => return reached.is_ok(),
                Err(_) if timeline.is_provisional() && timeline.stopped().is_some() => return false,
                Err(_) if timeline.last_record() == before => timeline.complain(),
                Err(_) => {}
            }
        }
    });
    let mut reached = std::pin::pin!(reached);
    let reached = loop {
        match tokio::time::timeout(URGE, &mut reached).await {
            Ok(reached) => break reached,
            Err(_) => timeline.reader_waits.notify_waiters(),
        }
    };
    match reached {
        Ok(true) => Ok(()),
        _ => Err(NodeError::ParentBehind {
            parent: timeline.identity.timeline,
            reached: timeline.last_record(),
            lsn,
        }),
    }
}
