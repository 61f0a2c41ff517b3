//! Makes written pages evictable, by advancing the LSN at which pages are read. A round on a primary:
//!
//! ```text
//!  1  close the epoch: pages written from now on belong to the next one
//!  2  take a transaction ID: the transactions that changed those pages have lower ones
//!  3  wait until no database is being copied
//!  4  ask which transactions have ended, then for the end of WAL
//!  5  wait until the pageservers have ingested that
//!  6  lease that LSN, and read at it from now on
//! ```
//!
//! The epoch is then *ingested*. It is *settled* by the first round that finds all its transactions ended; see [`Horizon`].
//!
//! On a replica only replay changes pages, so steps 2 to 4 are: take the end of the WAL that was sent to Postgres, and wait
//! until it is replayed. Reading at an LSN ahead of replay would make redo skip records.
//!
//! A round also runs every few hours, so that a compute whose cache never fills retains no old history. And it runs while
//! writes can be [skipped](lakebed_shim_abi::admission), so that pages are settled by the time that they leave shared buffers.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context;
use lakebed_page_client::history_lease::HistoryLease;
use lakebed_types::Lsn;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::session::Session;
use super::start_point::StartPoint;
use super::{Evictor, LocalCache, PageWriter, REST};
use crate::commit::pace::Pace;
use crate::files::evict::{Horizon, Pass};
use crate::replica::progress::Progress;

/// The shortest and longest pause between two polls.
const POLL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(200));
/// A wait of this length is logged.
const LONG: Duration = Duration::from_secs(60);
/// The time between periodic rounds, in durations of a lease: six hours by default.
const PERIOD_LEASES: u32 = 24;
/// Writes that could be skipped between two rounds. Storing them would cost several times as much as a round.
const CANDIDATES: u64 = 2048;
/// With less WAL than this since the last round, most of those writes only set hints.
const CANDIDATES_WAL_BYTES: u64 = 32 * CANDIDATES;

/// Transactions that wrote in `epoch` or up to `lsn` have IDs below `xid`.
#[derive(Clone, Copy)]
struct Mark {
    epoch: u32,
    lsn: Lsn,
    xid: u64,
}

/// See the module header.
pub(super) struct Rounds<'a> {
    evictor: &'a Evictor,
    horizon: watch::Sender<Horizon>,
    /// The evictor's last pass.
    passes: watch::Receiver<Pass>,
    /// The oldest mark that is not settled.
    open: Option<Mark>,
    /// The count of writes that could be skipped, at the last round.
    candidates: u64,
    /// Of the LSN at which pages are read.
    lease: Option<(HistoryLease, DropGuard)>,
    /// `None` once its lease is released.
    start: Option<StartPoint>,
}

impl<'a> Rounds<'a> {
    pub(super) fn new(
        evictor: &'a Evictor,
        horizon: watch::Sender<Horizon>,
        passes: watch::Receiver<Pass>,
        start: Option<StartPoint>,
    ) -> Rounds<'a> {
        Rounds {
            evictor,
            horizon,
            passes,
            open: None,
            candidates: 0,
            lease: None,
            start,
        }
    }

    /// Runs a round whenever a pass calls for one.
    pub(super) async fn run(&mut self, stop: &CancellationToken) {
        let (cache, mut complained) = (&self.evictor.cache, false);
        let period = (self.evictor.history.duration() * PERIOD_LEASES).max(REST);
        let (mut periodic, mut replayed) = (tokio::time::Instant::now() + period, self.replayed());
        loop {
            cache.awaits_pageservers.store(false, Ordering::Relaxed);
            tokio::select! {
                changed = self.passes.changed() => if changed.is_err() { return },
                () = tokio::time::sleep_until(periodic) => {
                    // A replica at a fixed point has no later LSN to read at.
                    let before = std::mem::replace(&mut replayed, self.replayed());
                    if (replayed.is_none() || replayed > before) && let Err(error) = self.release_history(stop).await {
                        tracing::warn!(error = format!("{error:#}"), "this compute keeps old history from expiring");
                    }
                    cache.wait_for(None);
                    periodic = tokio::time::Instant::now() + period;
                    continue;
                }
            }
            let done = match self.is_due().await {
                Ok(true) => self.round(stop).await,
                other => other.map(drop),
            };
            // Within the limit, a failed round only makes the cache store more pages, until one is needed.
            let done = done.or_else(|error| match self.passes.borrow().wanted {
                0 => Ok(()),
                _ => Err(error),
            });
            // A timeout or an unavailable pageserver passes, so writes keep waiting. A refusal by Postgres may last.
            let is_refused = done
                .as_ref()
                .is_err_and(|error| error.is::<tokio_postgres::Error>());
            cache.is_blocked.store(is_refused, Ordering::Relaxed);
            let problem = done.err().map(|error| format!("{error:#}"));
            cache.wait_for(problem.clone());
            if let Some(error) = &problem {
                if !complained {
                    tracing::warn!(error, "the local page cache exceeds its size limit");
                }
                // New writes may need a round before the pause is over.
                let was_idle = self.passes.borrow().recent == 0;
                let written = self.passes.wait_for(|pass| was_idle && pass.recent > 0);
                let _ = tokio::time::timeout(REST, written).await;
            }
            complained = problem.is_some();
        }
    }

    /// How far a replica has replayed.
    fn replayed(&self) -> Option<Lsn> {
        match &self.evictor.writer {
            PageWriter::Replay(progress) => Some(progress.borrow().replayed()),
            PageWriter::Sessions(..) => None,
        }
    }

    async fn release_history(&mut self, stop: &CancellationToken) -> anyhow::Result<()> {
        self.round(stop).await?;
        if let (Some(start), Some(_)) = (&self.start, &self.lease) {
            start.leave(&self.evictor.history).await?;
            self.start = None;
        }
        Ok(())
    }

    pub(super) async fn release(self) {
        release(self.lease).await;
    }

    /// If only the end of a transaction can make pages evictable, this waits for it.
    async fn is_due(&self) -> anyhow::Result<bool> {
        const PINNED: &str = "no cached page can be evicted at the moment";
        let pass = *self.passes.borrow();
        if pass.horizon != *self.horizon.borrow() {
            return Ok(false);
        }
        let since_round = |lsn: Lsn| lsn.0.saturating_sub(self.evictor.files.pages().read_lsn().0);
        let candidates = self
            .evictor
            .region
            .control()
            .admission
            .candidates()
            .wrapping_sub(self.candidates);
        let spares_writes = |written: u64| candidates >= CANDIDATES && written >= CANDIDATES_WAL_BYTES;
        let PageWriter::Sessions(postgres, pace) = &self.evictor.writer else {
            anyhow::ensure!(!pass.needs_settling(), PINNED);
            return Ok(pass.is_short() || self.replayed().map(since_round).is_some_and(spares_writes));
        };
        if !pass.needs_settling() {
            // During a load, the next round begins before the evictable pages run out.
            let written = since_round(pace.taken_in());
            return Ok(pass.is_short()
                || spares_writes(written)
                || (pass.wanted > 0 && written > self.evictor.cache.limit() / 4));
        }
        let xid = self.open.context(PINNED)?.xid;
        let mut postgres = Session::open(postgres).await?;
        let mut wait = self.wait(format!("transactions below {xid} to end"));
        while postgres.oldest().await? <= xid {
            if !self.passes.borrow().needs_settling() {
                return Ok(false);
            }
            wait.a_moment().await;
        }
        Ok(true)
    }

    async fn round(&mut self, stop: &CancellationToken) -> anyhow::Result<()> {
        let Evictor {
            files,
            region,
            history,
            writer,
            ..
        } = self.evictor;
        let epoch = region.control().epoch.fetch_add(1, Ordering::SeqCst);
        let admission = &region.control().admission;
        self.candidates = admission.candidates();
        let (end, settled, open) = match writer {
            PageWriter::Sessions(postgres, pace) => {
                let (mark, oldest, end) = self.end_of_wal(epoch, postgres, pace).await?;
                let marks = [Some(mark), self.open].into_iter().flatten();
                let settled = marks.clone().find(|mark| mark.xid < oldest);
                if let Some(settled) = settled {
                    files.command_ids.settle(settled.lsn);
                }
                let open = marks.rev().find(|mark| mark.xid >= oldest);
                (end, settled.map(|mark| mark.epoch), open)
            }
            PageWriter::Replay(progress) => (self.end_of_replay(progress).await, Some(epoch), None),
        };
        let mut previous = None;
        if end > files.pages().read_lsn() {
            let leased = stop.child_token();
            let renewals = leased.clone().drop_guard();
            let lease = history.another(end, &leased).await?;
            files.pages().read_at(end);
            previous = self.lease.replace((lease, renewals));
        }
        admission.settle(files.command_ids.settled().min(files.pages().read_lsn()).0);
        admission.settle_epoch(settled.unwrap_or(0));
        self.open = open;
        self.horizon.send_modify(|horizon| {
            horizon.ingested = epoch;
            horizon.settled = settled.unwrap_or(horizon.settled);
        });
        release(previous).await;
        Ok(())
    }

    async fn end_of_replay(&self, progress: &watch::Receiver<Progress>) -> Lsn {
        let end = progress.borrow().sent();
        let mut wait = self.wait(format!("replay to reach {end}"));
        while progress.borrow().replayed() < end {
            wait.a_moment().await;
        }
        let mut wait = self.wait(format!("pageservers to ingest WAL up to {end}"));
        let lease = self
            .lease
            .as_ref()
            .map_or(&self.evictor.history, |(lease, _)| lease);
        while !lease.is_ingested(end).await {
            wait.a_moment().await;
        }
        end
    }

    /// Steps 2 to 5. Returns the epoch's mark, the oldest open transaction and the end of WAL.
    async fn end_of_wal(
        &self,
        epoch: u32,
        postgres: &tokio_postgres::Config,
        pace: &Pace,
    ) -> anyhow::Result<(Mark, u64, Lsn)> {
        let is_blocked = &self.evictor.cache.is_blocked;
        let mut postgres = Session::open(postgres).await?;
        let (lsn, xid) = postgres.mark().await?;
        let mut wait = self.wait("a database to be copied or moved".to_owned());
        while postgres.copies_a_database().await? {
            is_blocked.store(true, Ordering::Relaxed);
            wait.a_moment().await;
        }
        is_blocked.store(false, Ordering::Relaxed);
        let oldest = postgres.oldest().await?;
        let (end, _) = postgres.mark().await?;
        drop(postgres);
        self.evictor
            .cache
            .awaits_pageservers
            .store(true, Ordering::Relaxed);
        let mut wait = self.wait(format!("pageservers to ingest WAL up to {end}"));
        while pace.taken_in() < end {
            wait.a_moment().await;
        }
        Ok((Mark { epoch, lsn, xid }, oldest, end))
    }

    fn wait(&self, what: String) -> Wait<'a> {
        Wait {
            cache: &self.evictor.cache,
            what,
            begin: Instant::now(),
            complained: false,
        }
    }
}

/// A read that is still under way at its LSN is refused, and [retried](lakebed_page_client::pages).
async fn release(lease: Option<(HistoryLease, DropGuard)>) {
    if let Some((lease, renewals)) = lease {
        drop(renewals);
        lease.release().await;
    }
}

/// A wait that the status shows.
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
            tracing::warn!(waits_for, "cannot evict written pages or release old history");
            self.complained = true;
        }
        tokio::time::sleep((self.begin.elapsed() / 8).clamp(POLL.0, POLL.1)).await;
    }
}
