//! The task that owns a timeline: an event loop around the acceptor state machine.
//!
//! ```text
//! proposer ──► Inbox ──► AcceptorDriver ── WriteBatch ──► DiskWorker
//!    ▲                     │    │    ▲                        │
//!    └── PendingReplies ◄──┘    │    └───── completions ──────┘
//!                               └──► Publisher ──► readers
//! ```
//!
//! The loop decides only what runs next. It drains the queued requests into one batch, so that they share a flush (group
//! commit). Queues, batch and bytes in flight are limited; a faster proposer waits.
//!
//! `Elected` may truncate WAL, so it is a barrier: it waits for an idle disk, and later requests wait until its effects
//! are durable. Otherwise a flush of the truncated WAL could be mistaken for a flush of its replacement.

mod disk_worker;
mod driver;
mod inbox;
mod publisher;
mod replies;
mod thread;

use std::sync::Arc;

use lakebed_quorum::message::Request;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::metrics::Metrics;
use crate::storage::wal_files::WalFiles;
use crate::timeline::Loaded;
use crate::write::propose::{self, ProposerStream};
use disk_worker::{DiskResult, DiskWorker};
use driver::{AcceptorDriver, ParkedDriver};
pub(crate) use inbox::Inbox;
pub use inbox::{
    DonorCheck, MAX_DONOR_CHECKS, MAX_MAINTENANCE, MAX_MEMBERSHIP_CHANGES, MAX_NEW_STREAMS, MAX_REQUESTS,
    MAX_RETENTION_UPDATES, Maintenance, MembershipChange, Patch, ProposerRequest, RetentionUpdate,
};
use publisher::Failure;
pub(crate) use publisher::Publisher;
pub use replies::{Answer, Outgoing};

// The names in earlier releases.
pub use inbox::{
    DonorCheck as Question, MAX_DONOR_CHECKS as MAX_QUESTIONS, MAX_MAINTENANCE as MAX_REPAIRS,
    MAX_MEMBERSHIP_CHANGES as MAX_ORDERS, MAX_NEW_STREAMS as MAX_NEWCOMERS, MAX_REQUESTS as MAILBOX_MESSAGES,
    MAX_RETENTION_UPDATES as MAX_NOTES, Maintenance as Repair, MembershipChange as Order,
    ProposerRequest as Mail, RetentionUpdate as Note,
};

/// No request is accepted while this many operations wait for the disk.
const MAX_BATCH_OPERATIONS: usize = 256;

/// Why the event loop returned.
enum Exit {
    /// The timeline was shut down or has failed.
    Stopped,
    /// The first proposer connected: continue on a dedicated thread.
    Connected(Box<ProposerStream>),
    /// The last proposer disconnected: continue on the shared runtime.
    Disconnected,
    /// The queues are closed and empty, and the disk is idle.
    Closed,
}

/// An owner without its queues and task.
pub(crate) struct Parked(ParkedDriver, DiskWorker);

// A size class of the allocator. The next one costs each timeline a further 128 bytes.
#[cfg(test)]
const _: () = assert!(size_of::<Parked>() <= 768);

impl std::fmt::Debug for Parked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Parked")
    }
}

impl Parked {
    pub(crate) fn new(mut loaded: Loaded) -> Box<Parked> {
        loaded.disk.share_directory(loaded.files.shared_directory());
        let driver = ParkedDriver::new(loaded.acceptor, loaded.intake);
        Box::new(Parked(driver, DiskWorker::new(loaded.disk)))
    }
}

/// See the module header.
pub(crate) struct Owner {
    inbox: Inbox,
    driver: AcceptorDriver,
    disk: DiskWorker,
    /// The tasks that serve proposers on the dedicated thread; `None` on the shared runtime.
    streams: Option<JoinSet<()>>,
}

impl Owner {
    pub(crate) fn new(
        Parked(driver, disk): Parked,
        inbox: Inbox,
        files: WalFiles,
        publisher: Publisher,
        metrics: Arc<Metrics>,
    ) -> Owner {
        Owner {
            inbox,
            driver: driver.unpark(files, publisher, metrics),
            disk,
            streams: None,
        }
    }

    /// Runs until its queues are closed. `None` after shutdown or a failure.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) -> Option<Box<Parked>> {
        loop {
            self.driver.release_buffers();
            self.disk.close_files();
            self = match self.run_until_exit(&shutdown).await {
                // Boxed, so that an idle timeline's task stays small.
                Exit::Connected(stream) => Box::pin(thread::run(self, *stream, shutdown.clone())).await?,
                Exit::Closed => {
                    let driver = self.driver.park(self.disk.stored_state());
                    return Some(Box::new(Parked(driver, self.disk)));
                }
                Exit::Stopped | Exit::Disconnected => return None,
            };
        }
    }

    /// Runs on the dedicated thread until the last stream has ended. `None` if the timeline has stopped.
    async fn serve(mut self, first: ProposerStream, shutdown: &CancellationToken) -> Option<Owner> {
        self.streams = Some(JoinSet::from_iter([propose::serve(first)]));
        let exit = self.run_until_exit(shutdown).await;
        let mut streams = self.streams.take().unwrap_or_default();
        if matches!(exit, Exit::Disconnected | Exit::Closed) {
            return Some(self);
        }
        // This closes the queues and releases the reply slots, so each stream sends its final status and ends.
        drop(self);
        while streams.join_next().await.is_some() {}
        None
    }

    async fn run_until_exit(&mut self, shutdown: &CancellationToken) -> Exit {
        let failure = match self.event_loop(shutdown).await {
            Ok(exit) => return exit,
            Err(failure) => failure,
        };
        // No job may outlive this task: the files can be deleted as soon as it ends.
        let _ = self.disk.finished().await;
        self.driver.fail(failure);
        Exit::Stopped
    }

    async fn event_loop(&mut self, shutdown: &CancellationToken) -> Result<Exit, Failure> {
        let dedicated = self.streams.is_some();
        // These two wait for an idle disk.
        let mut elected: Option<ProposerRequest> = None;
        let mut maintenance: Option<Maintenance> = None;
        // Set from the arrival of `Elected` until its effects are durable.
        let mut barrier = false;
        let (mut draining, mut is_closed) = (false, false);
        let mut cancelled = std::pin::pin!(shutdown.cancelled());
        loop {
            // No sender waits for these two, so they may have arrived just before the queues were closed.
            draining |= is_closed && self.inbox.retention.is_empty() && self.inbox.maintenance.is_empty();
            let queued = self.driver.queued_operations();
            let idle = queued == 0 && !self.disk.is_busy();
            if idle && elected.is_none() {
                barrier = false;
            }
            let accepting = !draining && !barrier && queued < MAX_BATCH_OPERATIONS;
            if idle {
                if self.disk.flush_mark_is_due() && self.inbox.requests.is_empty() {
                    self.after_flush().await?;
                    continue;
                } else if let Some(request) = elected.take() {
                    self.driver.request(request).await?;
                    continue;
                } else if let Some(job) = maintenance.take() {
                    self.disk
                        .start_maintenance(job, self.driver.files(), self.driver.truncations())?;
                    continue;
                } else if draining && shutdown.is_cancelled() {
                    return Ok(Exit::Stopped);
                } else if draining {
                    return Ok(Exit::Closed);
                } else if self.disk.start_space_probe_if_due() {
                    continue;
                } else if self.streams.as_ref().is_some_and(JoinSet::is_empty)
                    && self.inbox.streams.is_empty()
                {
                    return Ok(Exit::Disconnected);
                }
            } else if !self.disk.is_busy() {
                if !dedicated {
                    self.disk.start_write(self.driver.take_batch());
                } else if !accepting || self.inbox.requests.is_empty() {
                    self.write_inline().await?;
                    continue;
                }
            }
            // An expired timer would starve the branches after it, so it is set only when the probe can start.
            let probe = self.disk.next_space_probe().filter(|_| idle);
            let (inbox, driver) = (&mut self.inbox, &mut self.driver);
            tokio::select! {
                biased;
                Some(result) = self.disk.finished() => self.disk_done(result?).await?,
                Some(()) = sleep_until(probe) => {}
                () = &mut cancelled, if !draining => draining = true,
                Some(check) = inbox.donor_checks.recv() => driver.check_donor(check),
                Some(job) = inbox.maintenance.recv(), if accepting && maintenance.is_none() => {
                    if matches!(job, Maintenance::Control(_)) {
                        driver.persist_commit()?;
                    }
                    maintenance = Some(job);
                }
                Some(update) = inbox.retention.recv(), if accepting => driver.update_retention(update)?,
                Some(change) = inbox.membership.recv(), if accepting => driver.change_membership(change)?,
                Some(stream) = inbox.streams.recv(), if accepting && (dedicated || idle) => match &mut self.streams {
                    Some(streams) => drop(streams.spawn(propose::serve(*stream))),
                    None => return Ok(Exit::Connected(stream)),
                },
                Some(_) = async { self.streams.as_mut()?.join_next().await } => {}
                request = inbox.requests.recv(), if accepting && !is_closed => match request {
                    Some(next) if matches!(next.request, Request::Elected { .. }) => (elected, barrier) = (Some(next), true),
                    Some(next) => driver.request(next).await?,
                    None => is_closed = true,
                },
            }
        }
    }

    /// The commit path: writes and flushes on the dedicated thread, and replies before any other work.
    async fn write_inline(&mut self) -> Result<(), Failure> {
        let result = self.disk.write(self.driver.take_batch());
        self.disk_done(result).await?;
        // The streams send the replies.
        thread::yield_without_polling_io().await;
        self.after_flush().await
    }

    async fn after_flush(&mut self) -> Result<(), Failure> {
        let result = self.disk.after_flush(!self.inbox.requests.is_empty());
        self.disk_done(result).await
    }

    async fn disk_done(&mut self, result: DiskResult) -> Result<(), Failure> {
        match result {
            Ok(completions) => {
                if self.streams.is_none() {
                    self.disk.close_files();
                }
                completions
                    .into_iter()
                    .try_for_each(|done| self.driver.complete(done))
            }
            Err(error) if error.is_full() => {
                self.disk.resume_full(self.driver.reload_full_disk(&error).await?);
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }
}

async fn sleep_until(deadline: Option<tokio::time::Instant>) -> Option<()> {
    tokio::time::sleep_until(deadline?).await;
    Some(())
}
