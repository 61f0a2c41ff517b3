//! Local files of pages take no more than they may.
//!
//! Pages that Postgres reads and writes stay in local files. With a bound (`local_cache_bytes`) those that came first are taken out
//! again once there are more, and come back from the tier when they are read. What the tier gives back is what redo makes of WAL, which
//! lacks two things that matter while somebody works: the order of commands within a transaction (redo has one constant for
//! `cmin` and `cmax`), and all that is not in WAL yet. So a page that was written here goes only after these steps:
//!
//! ```text
//!  1  close the epoch: pages written from now on belong to the next one
//!  2  take a transaction id: whoever changed those pages has a lower one
//!  3  wait until all lower ones have ended
//!  4  ask for the end of WAL: all that those pages have is below it
//!  5  wait until the pageservers have that
//!  6  lease that position, and read at it from now on
//!  7  take pages out that were last written in the closed epoch or before
//! ```
//!
//! A transaction that stays open holds up step 3: the files may then exceed their bound, and [`LocalCache::status_json`] says what is waited for.
//! Pages that were only read need none of this, for the tier has them as they are.
//!
//! Unless it is configured, the bound is half of what the files could take: their size plus the free space. It shrinks as
//! others fill the disk, so computes that share one end up with equal parts, and as much again stays free.
//!
//! Postgres is asked over SQL, on a connection that lasts for one such round.
//!
//! On a replica only replay changes pages, so steps 2 to 4 are: take the end of the WAL that was sent to Postgres, and wait
//! until it is replayed. Reading at an LSN ahead of replay would make redo skip records.

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use lakebed_page_client::history_lease::HistoryLease;
use lakebed_shim_abi::region::Region;
use lakebed_types::Lsn;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::commit::pace::Pace;
use crate::config::ComputeConfig;
use crate::files::evict::{Hand, LocalBytes};
use crate::files::{FileCounters, Files};
use crate::replica::progress::Progress;

/// The longest and shortest time between two measurements of the files.
const LOOK: Duration = Duration::from_secs(1);
const SHORTEST_LOOK: Duration = Duration::from_millis(20);
/// Bytes per second at which scans may fill the files. They are measured before that rate could fill the disk.
const FILL_RATE: f64 = (4u64 << 30) as f64;
/// The smallest automatic bound. With less, read-ahead would be evicted before Postgres has read it.
const SMALLEST_BOUND: u64 = 8 << 20;
/// How often it is asked whether transactions and pageservers are so far.
const ASK: Duration = Duration::from_millis(200);
/// Pause after a round that failed or found nothing.
const REST: Duration = Duration::from_secs(5);
/// How long Postgres may take to answer.
const PATIENCE: Duration = Duration::from_secs(30);
/// It is a matter for the log when a round waits for so long.
const LONG: Duration = Duration::from_secs(60);
/// Most bytes that are taken out in one go: a compute that is to stop waits for it, a second or two.
const AT_ONCE: u64 = 512 << 20;
/// This part of the bound is free after a round.
const FREED: u64 = 8;

/// What is known of it.
#[derive(Debug, Default)]
pub struct LocalCache {
    /// The configured bound in bytes; 0 if there is none or it is automatic.
    pub bound: u64,
    /// The directory whose file system sets an automatic bound.
    disk: Option<PathBuf>,
    /// The free space of that file system, as was seen last.
    free: AtomicU64,
    /// Bytes that it has, as was seen last; only with a bound.
    pub bytes: AtomicU64,
    /// Those of them that never go.
    pub stay: AtomicU64,
    waits_for: Mutex<Option<(String, Instant)>>,
}

impl LocalCache {
    /// With the bound of a configuration.
    pub fn new(config: &ComputeConfig) -> LocalCache {
        let configured = config.local_cache_bytes.filter(|_| config.has_cache_limit());
        let disk = config.local_cache_bytes.is_none().then(|| config.data_dir());
        LocalCache {
            bound: configured.map_or(0, NonZeroU64::get),
            free: AtomicU64::new(disk.as_deref().map_or(u64::MAX, free_bytes)),
            disk,
            ..LocalCache::default()
        }
    }

    /// The bound in bytes that applies now; 0 if there is none.
    pub fn limit(&self) -> u64 {
        match self.disk {
            Some(_) => automatic_bound(
                self.bytes.load(Ordering::Relaxed),
                self.free.load(Ordering::Relaxed),
            ),
            None => self.bound,
        }
    }

    /// Measures the files and their disk. Blocks.
    fn measure(&self, files: &Files) -> LocalBytes {
        let bytes = files.local_bytes();
        self.bytes.store(bytes.all, Ordering::Relaxed);
        self.stay.store(bytes.stay, Ordering::Relaxed);
        if let Some(disk) = &self.disk {
            self.free.store(free_bytes(disk), Ordering::Relaxed);
        }
        bytes
    }

    /// The time until the next measurement.
    fn pause(&self) -> Duration {
        let until_full = self.free.load(Ordering::Relaxed) as f64 / FILL_RATE;
        Duration::from_secs_f64(until_full.min(LOOK.as_secs_f64())).max(SHORTEST_LOOK)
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
            "bytes_that_stay": self.stay.load(Ordering::Relaxed),
            "bound_bytes": self.limit(),
            "bound_is_automatic": self.disk.is_some(),
            "pages_evicted": files.evicted.load(Ordering::Relaxed),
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
    pub(crate) history: HistoryLease,
}

/// What changes a compute's pages.
#[derive(Debug)]
pub enum PageWriter {
    /// The sessions of a primary: how Postgres is reached, and what the pageservers have ingested.
    Sessions(Box<tokio_postgres::Config>, Arc<Pace>),
    /// The replay of a replica.
    Replay(watch::Receiver<Progress>),
}

/// What was written here up to this epoch may go, and the lease of the position that is read at.
#[derive(Debug, Default)]
struct Safe {
    epoch: u32,
    lease: Option<(HistoryLease, DropGuard)>,
}

impl Safe {
    /// Nothing is read at its position any more; what still is gets refused, and is [asked again](lakebed_page_client::pages).
    async fn release(self) {
        if let Some((lease, renewals)) = self.lease {
            drop(renewals);
            lease.release().await;
        }
    }
}

impl Evictor {
    /// Runs until stopped.
    pub async fn run(self, stop: CancellationToken) {
        let (mut safe, mut hand, mut complained) = (Safe::default(), Hand::default(), false);
        let work = async {
            loop {
                tokio::time::sleep(self.cache.pause()).await;
                match self.keep_bound(&mut safe, &mut hand, &stop).await {
                    Ok(()) => complained = false,
                    Err(error) => {
                        if !complained {
                            tracing::warn!(
                                error = format!("{error:#}"),
                                "the local page cache exceeds its size limit"
                            );
                            complained = true;
                        }
                        self.cache.wait_for(Some(format!("{error:#}")));
                        let rest = tokio::time::Instant::now() + REST;
                        let rested = self.evict_until(tokio::time::sleep_until(rest), safe.epoch, &mut hand);
                        if rested.await.is_err() {
                            tokio::time::sleep_until(rest).await;
                        }
                    }
                }
            }
        };
        stop.run_until_cancelled(work).await;
        safe.release().await;
    }

    async fn keep_bound(
        &self,
        safe: &mut Safe,
        hand: &mut Hand,
        stop: &CancellationToken,
    ) -> anyhow::Result<()> {
        // What was only read, and what has been safe for long.
        if !self.evict_excess(safe.epoch, hand).await? {
            let next = self
                .evict_until(self.next_epoch(stop), safe.epoch, hand)
                .await??;
            match next.lease {
                Some(_) => std::mem::replace(safe, next).release().await,
                None => safe.epoch = next.epoch,
            }
            let wanted = self.too_many().await?;
            if wanted > 0 && self.evict(safe.epoch, wanted, hand).await? == 0 {
                bail!("no cached page can be evicted at the moment");
            }
        }
        self.cache.wait_for(None);
        Ok(())
    }

    /// Evicts until the files are within the bound. False if too few pages can go.
    async fn evict_excess(&self, safe: u32, hand: &mut Hand) -> anyhow::Result<bool> {
        loop {
            let wanted = self.too_many().await?;
            if wanted > 0 && self.evict(safe, wanted, hand).await? < wanted {
                return Ok(false);
            }
            if wanted < AT_ONCE {
                return Ok(true);
            }
        }
    }

    /// Waits for `event`. Pages that are read meanwhile may go at any time.
    async fn evict_until<T>(
        &self,
        event: impl Future<Output = T>,
        safe: u32,
        hand: &mut Hand,
    ) -> anyhow::Result<T> {
        tokio::pin!(event);
        loop {
            tokio::select! {
                done = &mut event => return Ok(done),
                () = tokio::time::sleep(self.cache.pause()) => {
                    self.evict_excess(safe, hand).await?;
                }
            }
        }
    }

    /// Bytes that are to go now.
    async fn too_many(&self) -> anyhow::Result<u64> {
        let (cache, files) = (self.cache.clone(), self.files.clone());
        let bytes = spawn_blocking(move || cache.measure(&files)).await?;
        Ok(too_many(bytes, self.cache.limit()))
    }

    async fn evict(&self, safe: u32, wanted: u64, hand: &mut Hand) -> anyhow::Result<u64> {
        let (files, mut moving) = (self.files.clone(), *hand);
        let evicted = spawn_blocking(move || (files.evict(safe, wanted, &mut moving), moving)).await;
        let (freed, moved) = evicted.context("evicting pages")?;
        *hand = moved;
        freed.context("evicting pages from the local cache")
    }

    /// Steps 1 to 6. There is no new lease if the read LSN stays the same.
    async fn next_epoch(&self, stop: &CancellationToken) -> anyhow::Result<Safe> {
        let epoch = self.region.control().epoch.fetch_add(1, Ordering::SeqCst);
        let end = match &self.writer {
            PageWriter::Sessions(postgres, pace) => self.end_of_transactions(postgres, pace).await?,
            PageWriter::Replay(progress) => self.end_of_replay(progress).await,
        };
        if end <= self.files.pages().read_lsn() {
            return Ok(Safe { epoch, lease: None });
        }
        let leased = stop.child_token();
        let guard = leased.clone().drop_guard();
        let lease = self.history.another(end, &leased).await?;
        self.files.pages().read_at(end);
        Ok(Safe {
            epoch,
            lease: Some((lease, guard)),
        })
    }

    async fn end_of_replay(&self, progress: &watch::Receiver<Progress>) -> Lsn {
        let end = progress.borrow().sent();
        let mut wait = self.wait(format!("replay to reach {end}"));
        while progress.borrow().replayed() < end {
            wait.a_moment().await;
        }
        let mut wait = self.wait(format!("pageservers to ingest WAL up to {end}"));
        while !self.history.is_ingested(end).await {
            wait.a_moment().await;
        }
        end
    }

    /// Steps 2 to 5.
    async fn end_of_transactions(
        &self,
        postgres: &tokio_postgres::Config,
        pace: &Pace,
    ) -> anyhow::Result<Lsn> {
        let mut postgres = Session::open(postgres).await?;
        let (id, _) = postgres.mark().await?;
        let mut wait = self.wait(format!("transactions below {id} to end"));
        while postgres.oldest().await? <= id || postgres.moves_a_database().await? {
            wait.a_moment().await;
        }
        let (_, end) = postgres.mark().await?;
        drop(postgres);
        let mut wait = self.wait(format!("pageservers to ingest WAL up to {end}"));
        while pace.taken_in() < end {
            wait.a_moment().await;
        }
        Ok(end)
    }

    fn wait(&self, what: String) -> Wait<'_> {
        Wait {
            cache: &self.cache,
            what,
            begin: Instant::now(),
            complained: false,
        }
    }
}

/// Space that is available on the file system of `directory`. One that cannot tell counts as large.
fn free_bytes(directory: &Path) -> u64 {
    let found = rustix::fs::statvfs(directory);
    found.map_or(u64::MAX, |found| found.f_bavail.saturating_mul(found.f_frsize))
}

fn automatic_bound(used: u64, free: u64) -> u64 {
    (used.saturating_add(free) / 2).max(SMALLEST_BOUND)
}

/// Bytes that are to go now, with this bound. Where large unlogged tables leave nothing of it, the others keep a part all the same:
/// otherwise each page would go as soon as it was read.
fn too_many(bytes: LocalBytes, bound: u64) -> u64 {
    let (others, room) = (
        bytes.all.saturating_sub(bytes.stay),
        bound.saturating_sub(bytes.stay).max(bound / FREED),
    );
    match others > room {
        true => AT_ONCE.min(others - (room - room / FREED)),
        false => 0,
    }
}

/// A wait that can be seen.
struct Wait<'a> {
    cache: &'a LocalCache,
    what: String,
    begin: Instant,
    complained: bool,
}

impl Wait<'_> {
    async fn a_moment(&mut self) {
        self.cache.wait_for(Some(self.what.clone()));
        if !self.complained && self.begin.elapsed() >= LONG {
            let waits_for = &self.what;
            tracing::warn!(waits_for, "the local page cache exceeds its size limit");
            self.complained = true;
        }
        tokio::time::sleep(ASK).await;
    }
}

/// A connection to Postgres, for as long as a round takes.
struct Session(Client);

impl Session {
    async fn open(config: &tokio_postgres::Config) -> anyhow::Result<Session> {
        let connected = tokio::time::timeout(PATIENCE, config.connect(NoTls)).await;
        let (client, connection) = connected
            .context("Postgres does not answer")?
            .context("connecting to Postgres, see `local_cache_connection`")?;
        // It ends with its client.
        tokio::spawn(connection);
        Ok(Session(client))
    }

    async fn ask(&mut self, query: &str) -> anyhow::Result<Vec<String>> {
        let answer = tokio::time::timeout(PATIENCE, self.0.simple_query(query)).await;
        let answer = answer.with_context(|| format!("Postgres does not answer {query}"))??;
        let row = answer.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        let row = row.with_context(|| format!("{query} has no result"))?;
        let columns = (0..row.len()).map(|column| row.get(column).unwrap_or_default().to_owned());
        Ok(columns.collect())
    }

    /// A new transaction id, and the end of WAL.
    ///
    /// The transaction is rolled back. One that wrote nothing commits without a flush of WAL, and until that comes nobody can tell of its
    /// neighbours in `pg_xact` whether their commits are safe (`SetHintBits` in `heapam_visibility.c`): a vacuum at that moment would not
    /// mark their pages as visible to all, and plans would become worse.
    async fn mark(&mut self) -> anyhow::Result<(u64, Lsn)> {
        let row = self
            .ask("begin; select pg_current_xact_id(), pg_current_wal_insert_lsn(); rollback")
            .await?;
        match row.as_slice() {
            [id, end] => Ok((id.parse()?, end.parse()?)),
            _ => bail!("Postgres returned no transaction ID: {row:?}"),
        }
    }

    /// Whether somebody moves a database to another tablespace. It copies all files before it has a transaction id, and only then
    /// writes the record that says so (`movedb` in `dbcommands.c`); meanwhile it holds this lock. That of `NOTIFY` is on database 0.
    async fn moves_a_database(&mut self) -> anyhow::Result<bool> {
        let held = "select count(*) from pg_locks where locktype = 'object' and classid = 'pg_database'::regclass \
                    and objid <> 0 and mode = 'AccessExclusiveLock' and granted";
        Ok(self.ask(held).await?.first().is_some_and(|count| count != "0"))
    }

    /// The lowest transaction id that has not ended.
    async fn oldest(&mut self) -> anyhow::Result<u64> {
        let row = self.ask("select pg_snapshot_xmin(pg_current_snapshot())").await?;
        Ok(row
            .first()
            .context("Postgres returned no transaction ID")?
            .parse()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computes_that_share_a_disk_leave_a_share_free() {
        const DISK: u64 = 100 << 30;
        let mut used = [DISK, 0, 0];
        for turn in 0..60 {
            used[turn % 3] = automatic_bound(used[turn % 3], DISK - used.iter().sum::<u64>());
        }
        assert_eq!(used.map(|bytes| (bytes + (1 << 29)) >> 30), [25; 3]);
        assert_eq!(automatic_bound(0, 0), SMALLEST_BOUND);
    }

    #[test]
    fn what_never_goes_leaves_a_part_to_the_others() {
        for (all, stay, expected) in [
            (800, 0, 0),
            (801, 0, 101),
            (900, 200, 175),
            (800, 200, 0),
            // More stays than there may be.
            (5100, 5000, 0),
            (5200, 5000, 112),
        ] {
            assert_eq!(too_many(LocalBytes { all, stay }, 800), expected, "{all} {stay}");
        }
    }
}
