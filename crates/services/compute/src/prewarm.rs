//! Prewarming: a compute fetches the pages that its predecessors used, before Postgres asks for them.
//!
//! The [list](list) holds block numbers only, so a stale or corrupt one costs at most some reads. It is stored as auxiliary
//! files among the statistics, of which shard 0 keeps only the newest version. It therefore reaches any host with the base
//! backup, and adds nothing to the retained history.
//!
//! A page counts as used if Postgres has read or written it at any time since the start, because a page that stays in shared
//! buffers is read only once. A prewarmed page does not count until Postgres reads it.

pub(crate) mod list;

use std::fmt;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context;
use lakebed_types::{PAGE_SIZE, PgVersion, RelTag};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;
use serde::Serialize;
use tokio::sync::{Mutex as AsyncMutex, OnceCell};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use crate::config::ComputeConfig;
use crate::local_cache::Storage;
use crate::metrics::{encode, gauge};
use list::{List, Part, Used};

/// The connection that woke the compute has the machine to itself for this long.
const HEAD_START: Duration = Duration::from_millis(100);
/// Pages that are under way at a time: 4 MiB.
const BATCH_PAGES: usize = 512;
/// The list is first saved after this long, for new branches and replicas. The pause then doubles up to the configured interval.
const FIRST_SAVE: Duration = Duration::from_secs(60);
/// While Postgres waits for pages too, a batch is followed by a pause as long as it took, up to this limit.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// Limit on storing the list. A stop waits for it.
const SAVE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Phase {
    Off,
    Running,
    Done,
    /// Ended early, because the local cache or the table of open files has no room to spare.
    CacheFull,
    Failed,
}

#[derive(Clone, Debug, Serialize)]
struct Progress {
    state: Phase,
    /// Pages to prewarm, and those that have not been looked at yet.
    pages_listed: u64,
    pages_remaining: u64,
    /// Without those that were local or no longer exist, and with the neighbours of scattered pages.
    pages_fetched: u64,
    lists_saved: u64,
    error: Option<String>,
}

/// Prewarms one compute and saves its list; cheap to clone.
#[derive(Clone, Debug)]
pub struct Prewarm(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    enabled: bool,
    version: PgVersion,
    data: PathBuf,
    storage: Storage,
    progress: Mutex<Progress>,
    inherited: OnceCell<List>,
    /// The content of each [`Part`] in the tier. Held during a save.
    saved: AsyncMutex<[Option<Vec<u8>>; 2]>,
    stopping: CancellationToken,
}

impl Prewarm {
    /// Begins in the background. `stop` must not be cancelled while Postgres runs.
    pub(crate) fn start(
        config: &ComputeConfig,
        version: PgVersion,
        storage: &Storage,
        stop: &CancellationToken,
    ) -> Prewarm {
        let prewarm = Prewarm(Arc::new(Shared {
            enabled: config.prewarm,
            version,
            data: config.data_dir(),
            storage: storage.clone(),
            progress: Mutex::new(Progress {
                state: if config.prewarm {
                    Phase::Running
                } else {
                    Phase::Off
                },
                pages_listed: 0,
                pages_remaining: 0,
                pages_fetched: 0,
                lists_saved: 0,
                error: None,
            }),
            inherited: OnceCell::new(),
            saved: AsyncMutex::default(),
            stopping: stop.child_token(),
        }));
        let (shared, interval) = (
            prewarm.0.clone(),
            Duration::from_secs(config.prewarm_save_s.get()),
        );
        tokio::spawn(
            stop.clone()
                .run_until_cancelled_owned(async move { shared.run(interval).await }),
        );
        prewarm
    }

    /// Stops fetching and saves the list. It may run while Postgres shuts down.
    pub(crate) async fn finish(&self) {
        self.0.stopping.cancel();
        self.save().await;
    }

    pub(crate) async fn save(&self) {
        if self.0.enabled {
            self.0.save().await;
        }
    }

    /// Its part of `/v1/status`.
    pub fn status_json(&self) -> serde_json::Value {
        serde_json::json!(*self.0.progress())
    }

    /// Adds its metrics to a registry.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(self.clone()));
    }
}

impl Shared {
    fn progress(&self) -> std::sync::MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn run(&self, interval: Duration) {
        tokio::time::sleep(HEAD_START).await;
        // Also when prewarming is off, so that the files do not end up in base backups.
        let list = self.inherited().await;
        if !self.enabled {
            return;
        }
        let state = self.fetch(list).await.unwrap_or_else(|error| {
            self.report(&error.context("prewarming ended early"));
            Phase::Failed
        });
        self.progress().state = state;
        // A replica uses the primary's list, and stores none.
        if self.storage.region.control().replica.load(Ordering::Relaxed) {
            return;
        }
        let mut pause = FIRST_SAVE.min(interval);
        while self
            .stopping
            .run_until_cancelled(tokio::time::sleep(pause))
            .await
            .is_some()
        {
            self.save().await;
            pause = pause.saturating_mul(2).min(interval);
        }
    }

    fn report(&self, error: &anyhow::Error) {
        let error = format!("{error:#}");
        tracing::warn!("{error}");
        self.progress().error = Some(error);
    }

    /// The list that came with the base backup.
    async fn inherited(&self) -> &List {
        let load = async || {
            let mut list = List::default();
            for (index, part) in Part::ALL.into_iter().enumerate() {
                let (file, so_far) = (self.data.join(part.path()), list.clone());
                let taken = async { spawn_blocking(move || take(&file, so_far)).await? };
                match taken.await {
                    Ok((joined, bytes)) => {
                        list = joined;
                        self.saved.lock().await[index] = bytes;
                    }
                    Err(error) => self.report(&error.context("ignoring a list of pages to prewarm")),
                }
            }
            list
        };
        self.inherited.get_or_init(load).await
    }

    /// Pages that may be local before prewarming ends. The rest of the cache is for pages that the list lacks.
    fn limit(&self) -> usize {
        match self.storage.cache.limit() {
            0 => usize::MAX,
            bytes => usize::try_from(bytes / 4 * 3 / PAGE_SIZE as u64).unwrap_or(usize::MAX),
        }
    }

    fn room(&self) -> usize {
        let files = &self.storage.files;
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        if !files.has_spare_slots() || load(&files.counters().evicted) > 0 {
            return 0;
        }
        // The measured size includes written pages, but is up to a second old.
        let measured = load(&self.storage.cache.bytes) / PAGE_SIZE as u64;
        let local = measured.max(load(&files.counters().filled));
        self.limit()
            .saturating_sub(usize::try_from(local).unwrap_or(usize::MAX))
    }

    async fn fetch(&self, list: &List) -> anyhow::Result<Phase> {
        {
            let mut progress = self.progress();
            (progress.pages_listed, progress.pages_remaining) = (list.pages(), list.pages());
        }
        let phase = self.fetch_pages(list.ranked()).await?;
        let miss_cost = self.storage.region.control().miss_cost.load(Ordering::Relaxed);
        if phase == Phase::Done {
            self.fetch_pages(list.busy_regions(miss_cost)).await?;
        }
        Ok(phase)
    }

    async fn fetch_pages(&self, pages: impl Iterator<Item = (RelTag, u32)>) -> anyhow::Result<Phase> {
        let mut pages = pages.peekable();
        let shim = &self.storage.region.control().counters;
        let waited_for = || shim.blocks_filled.load(Ordering::Relaxed);
        let mut seen = waited_for();
        while pages.peek().is_some() && !self.stopping.is_cancelled() {
            let batch: Vec<_> = pages.by_ref().take(BATCH_PAGES.min(self.room())).collect();
            if batch.is_empty() {
                return Ok(Phase::CacheFull);
            }
            let began = Instant::now();
            let fetched = self.storage.files.warm(self.version, &batch).await?;
            {
                let mut progress = self.progress();
                progress.pages_fetched += fetched as u64;
                progress.pages_remaining = progress.pages_remaining.saturating_sub(batch.len() as u64);
            }
            let now = waited_for();
            if std::mem::replace(&mut seen, now) != now {
                tokio::time::sleep(began.elapsed().min(LONGEST_PAUSE)).await;
            }
        }
        Ok(Phase::Done)
    }

    async fn save(&self) {
        let saved = tokio::time::timeout(SAVE_TIMEOUT, self.store()).await;
        if let Err(error) = saved.context("shard 0 did not respond in time").flatten() {
            self.report(&error.context("could not save the list of pages to prewarm"));
        }
    }

    /// Stores the list if it has changed. Each change flushes shard 0.
    async fn store(&self) -> anyhow::Result<()> {
        let inherited = self.inherited().await;
        let mut saved = self.saved.lock().await;
        let (files, old, limit) = (self.storage.files.clone(), inherited.clone(), self.limit());
        let hour = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / 3600;
        let parts = spawn_blocking(move || {
            let mut used = Used::default();
            files.used_pages(|rel, block| used.add(rel, block));
            let list = old.updated(used, u32::try_from(hour).unwrap_or(u32::MAX), limit);
            Part::ALL.map(|part| list.encode(part))
        });
        let parts = parts.await?;
        if parts == *saved {
            return Ok(());
        }
        for (index, content) in parts.into_iter().enumerate() {
            if content != saved[index] {
                self.storage
                    .files
                    .put(Part::ALL[index].path(), content.clone())
                    .await?;
                saved[index] = content;
            }
        }
        self.progress().lists_saved += 1;
        Ok(())
    }
}

/// Adds a part to the list and deletes the local file. Also returns the file's content.
fn take(path: &Path, list: List) -> anyhow::Result<(List, Option<Vec<u8>>)> {
    let file = match std::fs::File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((list, None)),
        opened => opened?,
    };
    std::fs::remove_file(path)?;
    let mut bytes = Vec::new();
    file.take(list::MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Ok((list.joined(&List::decode(&bytes)?), Some(bytes)))
}

impl Collector for Prewarm {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let progress = self.0.progress().clone();
        let mut put = |name: &str, help: &str, metric: &dyn EncodeMetric| {
            encode(&mut encoder, &format!("prewarm_{name}"), help, metric)
        };
        put(
            "running",
            "Whether pages are being prewarmed",
            &gauge((progress.state == Phase::Running).into()),
        )?;
        put(
            "pages_listed",
            "Pages on the list to prewarm",
            &gauge(progress.pages_listed),
        )?;
        put(
            "pages_remaining",
            "Listed pages that prewarming has not reached",
            &gauge(progress.pages_remaining),
        )?;
        put(
            "pages_fetched",
            "Pages fetched by prewarming",
            &ConstCounter::new(progress.pages_fetched),
        )?;
        put(
            "lists_saved",
            "Lists stored for the next compute",
            &ConstCounter::new(progress.lists_saved),
        )
    }
}
