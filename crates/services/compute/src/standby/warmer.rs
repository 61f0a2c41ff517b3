//! The warmer's loop.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::FutureExt;
use futures::future::{BoxFuture, Fuse, FusedFuture};
use lakebed_control_client::Named;
use lakebed_fs::owner::{make_directories, owner_of};
use lakebed_ingest::{Effects, interpret_into};
use lakebed_page_client::key_watch::KeyWatch;
use lakebed_page_client::pages::PageClient;
use lakebed_proposer::follower::Follower;
use lakebed_scratch::Scratch;
use lakebed_scratch::kept::{CLAIMED, STANDBY};
use lakebed_types::{Epoch, Lsn, PAGE_SIZE};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::cache::{Cache, Limits};
use super::fetch::{Fetched, Tier};
use super::log::{Batch, Log, Mark};
use super::plan::Plan;
use super::segments::{self, Segments};
use crate::config::ComputeConfig;
use crate::kept::pool::Pool;
use crate::kept::record::Record;
use crate::kept::rules::MAX_REMAINDER_BYTES;
use crate::prewarm::list::List;
use crate::replica::members::{Commits, Members};
use crate::replica::progress::Progress;
use crate::replica::source::Source;

/// The maps cover 1 TiB of files. The agent sets the pages.
pub(super) const LIMITS: Limits = Limits {
    pages: 0,
    files: 4096,
    map_bytes: 16 << 20,
    dirty_pages: 512,
    wanted_pages: 65_536,
    deferred_bytes: 2 << 20,
};
const BATCH_PAGES: usize = 512;
/// The least time for a batch, which makes 64 MiB/s.
const BATCH_TIME: Duration = Duration::from_micros(62_500);
/// The same once the backlog is fetched, and the interval of status updates.
const TICK: Duration = Duration::from_millis(500);
/// A status that is older no longer holds: the loop may hang on the disk, while another thread still responds.
const STALE: Duration = Duration::from_secs(3);
/// Eviction and replay take turns of this length.
const EVICTION_TIME: Duration = Duration::from_millis(10);
const FAILURE_PAUSE: Duration = Duration::from_secs(5);
/// The pause before each read of the list doubles between these. The first gives the primary time to save it.
const LIST_PAUSES: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
/// With more lag, it gives up pages to catch up.
const BEHIND_BYTES: u64 = 1 << 30;

#[derive(Debug, Default)]
struct Shared {
    budget_bytes: u64,
    warm_until: Option<Instant>,
    cached_bytes: u64,
    omitted_bytes: u64,
    lag_bytes: u64,
}

/// A handle to a warmer; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Warmer(Arc<Mutex<Shared>>);

impl Warmer {
    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Limits the size of its pages. It keeps none before the first call.
    pub fn set_budget(&self, bytes: u64) {
        self.shared().budget_bytes = bytes;
    }

    /// The body of `/v1/status`.
    pub fn status_json(&self) -> serde_json::Value {
        let shared = self.shared();
        serde_json::json!({
            "role": "warmer",
            "warm": shared.warm_until.is_some_and(|until| Instant::now() < until),
            "cached_bytes": shared.cached_bytes,
            "omitted_bytes": shared.omitted_bytes,
            "lag_bytes": shared.lag_bytes,
        })
    }

    /// Follows the branch until `shutdown`, and then publishes its files. The calling thread blocks on the disk.
    ///
    /// # Errors
    /// The branch was replaced, its key is revoked, its WAL cannot be read or interpreted, or the disk fails.
    pub fn run(
        self,
        config: ComputeConfig,
        named: Named,
        shutdown: CancellationToken,
    ) -> BoxFuture<'static, anyhow::Result<()>> {
        // Boxed here, so that it is compiled with this crate's optimisation level.
        Box::pin(run(self, config, named, shutdown))
    }
}

async fn run(
    warmer: Warmer,
    config: ComputeConfig,
    named: Named,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    ensure!(
        !config.encrypt_scratch,
        "a standby cannot keep pages while scratch files are encrypted"
    );
    let (home, owner) = (config.dir.join(STANDBY), owner_of(&config.run_as)?);
    make_directories(&home.join(CLAIMED), owner).with_context(|| format!("creating {}", home.display()))?;
    let _lock =
        Scratch::lock(&home)?.with_context(|| format!("{} is in use by another standby", home.display()))?;
    let stop = CancellationToken::new();
    let _stop = stop.clone().drop_guard();
    let start = async {
        let (branch, info) = named.first_answer_as(true).await?;
        KeyWatch::of(&branch).check().await?;
        let (follower, placement, safekeepers) = Follower::new(named.clone(), &branch);
        let renamed = tokio::spawn(follower.read_only().run(stop.clone()));
        let pages = PageClient::start(&branch, Lsn::INVALID, &placement, &stop)
            .context("the branch has no shards")?;
        let wal = Wal::open(Members::new(&branch, safekeepers.told())).await?;
        let cluster = info.cluster.context("the branch has no cluster")?;
        anyhow::Ok((
            Tier {
                branch,
                placement,
                pages,
            },
            wal,
            cluster.data_checksums,
            safekeepers,
            renamed,
        ))
    };
    let Some(started) = shutdown.run_until_cancelled(start).await else {
        return Ok(());
    };
    let (tier, wal, has_checksums, safekeepers, renamed) = started?;
    let (branch, pool) = (&tier.branch, Pool::empty(&home, owner));
    let mut replay = Replay {
        cache: Cache::new(Segments::new(pool.next_set()?), has_checksums, LIMITS),
        mark: None,
        end: Lsn::INVALID,
    };
    let (key, mut told) = (KeyWatch::new(branch, &tier.placement), safekeepers.told());
    let epoch = Epoch::of(branch.membership.generation);
    let recovered = told
        .wait_for(|now| Epoch::of(now.membership.generation) != epoch)
        .map(drop);
    let deleted = async {
        while home.join(CLAIMED).exists() {
            sleep(TICK).await;
        }
    };
    tracing::info!(branch = branch.name, "the standby follows its branch");
    tokio::select! {
        biased;
        () = shutdown.cancelled() => {}
        _ = renamed => bail!("branch {} was restored, re-created or deleted", branch.name),
        () = recovered => bail!("branch {} was replaced, or recovered after a disaster", branch.name),
        () = deleted => bail!("{} was deleted", home.display()),
        revoked = key.revoked() => bail!(revoked),
        failed = replay.follow(&warmer, &tier, wal) => match failed? {},
    }
    let Some(Mark { lsn, tail }) = replay.mark else {
        return Ok(());
    };
    let (began, pages) = (Instant::now(), replay.cache.pages());
    let record = Record {
        point: crate::kept::point(branch, &home, lsn)?,
        stop_id: tail,
        files: Vec::new(),
    };
    segments::publish(replay.cache, branch.version, record).context("publishing the standby's files")?;
    tracing::info!(pages, %lsn, took = ?began.elapsed(), "published the standby's files");
    Ok(())
}

/// Committed WAL, which a task of its own receives and divides into records.
struct Wal {
    batches: mpsc::Receiver<Batch>,
    commits: watch::Receiver<Commits>,
    task: AbortOnDropHandle<anyhow::Result<Infallible>>,
}

impl Wal {
    /// Begins with the last record, so that an idle branch has a [`Mark`] too.
    async fn open(members: Members) -> anyhow::Result<Wal> {
        let commits = members.first_commits().await;
        let begin = members
            .last_record(&commits, commits.highest())
            .await?
            .0
            .max(members.branch.start);
        let (log, (out, batches)) = (Log::new(members.branch.format(), begin), mpsc::channel(1));
        let source = Source {
            members,
            progress: watch::Sender::new(Progress::new(begin, Instant::now().into_std())),
            commits: watch::Sender::new(commits),
        };
        let commits = source.commits.subscribe();
        let task = tokio::spawn(async move {
            tokio::select! {
                never = source.poll() => match never {},
                failed = source.stream(log, out) => failed,
            }
        });
        Ok(Wal {
            batches,
            commits,
            task: AbortOnDropHandle::new(task),
        })
    }
}

/// The pages are those at `mark` whenever [`Replay::follow`] waits, so it can be cancelled.
struct Replay<'a> {
    cache: Cache<Segments<'a>>,
    mark: Option<Mark>,
    end: Lsn,
}

impl Replay<'_> {
    fn apply(&mut self, batch: Batch) -> anyhow::Result<()> {
        let mut effects = Effects::default();
        for record in &batch.records {
            let record = record.decode()?;
            interpret_into(&record, &mut effects)?;
            self.cache
                .apply(&record, &effects)
                .context("updating the standby's files")?;
        }
        (self.mark, self.end) = (batch.mark.or(self.mark.take()), batch.end);
        Ok(())
    }

    fn receive(&mut self, pages: Fetched) -> std::io::Result<()> {
        // At other times the kernel's delay is welcome, because it merges the changes to a page.
        let is_filling = pages.len() > BATCH_PAGES / 2;
        self.cache.receive(pages)?;
        if is_filling {
            self.cache.disk().write_back()?;
        }
        Ok(())
    }

    /// Takes the budget, and reports the status.
    fn exchange(&mut self, shared: &mut Shared, commits: &Commits, is_filled: bool) {
        let lag_bytes = commits.highest().0.saturating_sub(self.end.0);
        shared.lag_bytes = if self.end.is_valid() { lag_bytes } else { 0 };
        shared.cached_bytes = (self.cache.pages() * PAGE_SIZE) as u64;
        let is_warm = is_filled && commits.is_quorum && shared.lag_bytes <= MAX_REMAINDER_BYTES;
        shared.warm_until = is_warm.then(|| Instant::now() + STALE);
        self.cache.limits.pages = usize::try_from(shared.budget_bytes).unwrap_or(usize::MAX) / PAGE_SIZE;
        self.cache.is_behind = shared.lag_bytes > BEHIND_BYTES;
    }

    async fn follow(&mut self, warmer: &Warmer, tier: &Tier, mut wal: Wal) -> anyhow::Result<Infallible> {
        let (mut list, mut list_pause) = (List::default(), LIST_PAUSES.0);
        let mut plan = Plan::new(&list, &self.cache);
        let (mut fetching, mut listing) = (pin!(Fuse::terminated()), pin!(Fuse::terminated()));
        let (mut tick, mut fetch_at, mut list_at) =
            (Instant::now(), Instant::now(), Instant::now() + list_pause);
        // Whether a fetch of this plan has failed, and whether some plan was completed without that.
        let (mut has_failed, mut is_filled) = (false, false);
        loop {
            let lsn = self.mark.as_ref().map_or(Lsn::INVALID, |mark| mark.lsn);
            let may_read = lsn.is_valid() && !self.cache.is_behind && !plan.is_evicting();
            let is_finished = plan.is_done() && fetching.is_terminated() && !has_failed;
            is_filled |= is_finished && list.runs().next().is_some() && self.cache.pages() > 0;
            tokio::select! {
                batch = wal.batches.recv() => match batch {
                    Some(batch) => self.apply(batch)?,
                    None => return (&mut wal.task).await?,
                },
                () = sleep_until(tick) => {
                    tick = Instant::now() + TICK;
                    is_filled &= !self.cache.is_behind;
                    warmer.shared().omitted_bytes = plan.omitted * PAGE_SIZE as u64;
                    self.exchange(&mut warmer.shared(), &wal.commits.borrow(), is_filled);
                    has_failed |= self.cache.is_behind;
                    if plan.is_outdated(&self.cache) {
                        is_filled &= self.cache.is_crowded();
                        (plan, has_failed) = (Plan::new(&list, &self.cache), false);
                    }
                }
                () = sleep_until(fetch_at), if plan.is_evicting() => {
                    let began = Instant::now();
                    while plan.is_evicting() && began.elapsed() < EVICTION_TIME {
                        plan.evict(&mut self.cache).context("evicting the standby's pages")?;
                    }
                    fetch_at = Instant::now() + EVICTION_TIME;
                }
                () = sleep_until(fetch_at), if may_read && fetching.is_terminated() => {
                    let pages = plan.request(&mut self.cache, BATCH_PAGES);
                    let has_backlog = pages.len() == BATCH_PAGES || !plan.is_done();
                    fetch_at = Instant::now() + if has_backlog { BATCH_TIME } else { TICK };
                    if !pages.is_empty() {
                        fetching.set(tier.pages(lsn, pages).fuse());
                    }
                }
                fetched = &mut fetching => {
                    let pages = or_warn(fetched, "cannot fetch pages for the standby");
                    if pages.is_none() {
                        (has_failed, fetch_at) = (true, Instant::now() + FAILURE_PAUSE);
                    }
                    self.receive(pages.unwrap_or_default()).context("writing the standby's files")?;
                }
                // A new pass would start at the head of a long list again.
                () = sleep_until(list_at), if may_read && listing.is_terminated() && plan.is_done() => {
                    listing.set(tier.list(lsn).fuse());
                }
                listed = &mut listing => {
                    list = or_warn(listed, "cannot read the list of pages to prewarm").unwrap_or(list);
                    (plan, has_failed) = (Plan::new(&list, &self.cache), false);
                    list_pause = LIST_PAUSES.1.min(2 * list_pause);
                    list_at = Instant::now() + list_pause;
                }
            }
            // A takeover must not wait for a backlog.
            tokio::task::yield_now().await;
        }
    }
}

fn or_warn<T>(result: anyhow::Result<T>, what: &str) -> Option<T> {
    result
        .inspect_err(|error| tracing::warn!(error = format!("{error:#}"), "{what}"))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_that_the_loop_does_not_renew_is_not_warm() {
        let warmer = Warmer::default();
        warmer.shared().warm_until = Some(Instant::now() + Duration::from_secs(3600));
        assert_eq!(warmer.status_json()["warm"], true);
        warmer.shared().warm_until = Some(Instant::now());
        assert_eq!(warmer.status_json()["warm"], false);
    }
}
