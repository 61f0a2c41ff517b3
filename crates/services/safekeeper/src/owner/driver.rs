//! Feeds the acceptor state machine, and turns its commands into queued writes and pending replies.
//!
//! The state machine treats WAL as opaque bytes. The driver ensures that every LSN it sees is a record boundary.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use lakebed_quorum::acceptor::{Acceptor, Command, Durable, Input, When};
use lakebed_quorum::message::{Body, Refusal, Request, Response};
use lakebed_types::NodeId;
use tokio::task::spawn_blocking;
use tonic::Status;

use super::disk_worker::WriteBatch;
use super::inbox::{DonorCheck, MembershipChange, ProposerRequest, RetentionUpdate};
use super::publisher::{Failure, Publisher};
use super::replies::{PendingReplies, ReplySlot};
use crate::metrics::Metrics;
use crate::read::boundary;
use crate::storage::control_file::MAX_HISTORY_ENTRIES;
use crate::storage::disk::{Completion, Disk, DiskError};
use crate::storage::wal_files::WalFiles;
use crate::timeline;
use crate::write::intake::{Intake, ParkedIntake};

/// A longer history is logged. Only proposers that may not fold it, as during an upgrade, let it grow so far.
const MANY_TERMS: usize = MAX_HISTORY_ENTRIES / 2;
/// A slower flush is logged.
const SLOW_FLUSH: Duration = Duration::from_secs(1);

pub(super) struct AcceptorDriver {
    acceptor: Acceptor,
    intake: Intake,
    files: WalFiles,
    batch: WriteBatch,
    replies: PendingReplies,
    publisher: Publisher,
    /// Sequence number of the last queued write of the control file.
    control_seq: u64,
    /// See [`View::truncations`](crate::view::View::truncations).
    truncations: u64,
    /// The error that appends get while the disk is full.
    disk_full: Option<String>,
    metrics: Arc<Metrics>,
}

/// A driver with nothing queued. Most timelines are in this state, so it has no buffer and nothing that they also hold.
pub(super) struct ParkedDriver {
    acceptor: Acceptor,
    intake: ParkedIntake,
    control_seq: u64,
    truncations: u64,
    disk_full: Option<String>,
}

impl ParkedDriver {
    pub(super) fn new(acceptor: Acceptor, intake: Intake) -> Self {
        ParkedDriver {
            acceptor,
            intake: intake.park(),
            control_seq: 0,
            truncations: 0,
            disk_full: None,
        }
    }

    pub(super) fn unpark(
        self,
        files: WalFiles,
        publisher: Publisher,
        metrics: Arc<Metrics>,
    ) -> AcceptorDriver {
        AcceptorDriver {
            acceptor: self.acceptor,
            intake: self.intake.unpark(files.format()),
            files,
            batch: WriteBatch::default(),
            replies: PendingReplies::new(publisher.shards(), &metrics),
            publisher,
            control_seq: self.control_seq,
            truncations: self.truncations,
            disk_full: self.disk_full,
            metrics,
        }
    }
}

impl AcceptorDriver {
    pub(super) fn park(self, stored: Option<&Arc<Durable>>) -> ParkedDriver {
        stored.inspect(|stored| self.publisher.share(stored));
        assert_eq!(
            self.queued_operations(),
            0,
            "a driver is parked with queued writes"
        );
        ParkedDriver {
            acceptor: self.acceptor,
            intake: self.intake.park(),
            control_seq: self.control_seq,
            truncations: self.truncations,
            disk_full: self.disk_full,
        }
    }

    /// Handles a proposer's request. Only `Elected` awaits, and it requires an idle disk.
    pub(super) async fn request(&mut self, message: ProposerRequest) -> Result<(), Failure> {
        self.metrics.requests.inc();
        match message.request {
            Request::Append { .. } => self.append(message),
            Request::Elected { .. } => Box::pin(self.elected(message)).await,
            Request::Greeting { .. } | Request::Vote { .. } => self.submit(message),
        }
    }

    /// Validates the WAL and submits its complete records. The intake buffers a partial one.
    fn append(&mut self, mut message: ProposerRequest) -> Result<(), Failure> {
        let Request::Append {
            generation,
            term,
            begin,
            bytes,
            commit,
            ..
        } = &mut message.request
        else {
            return Ok(());
        };
        let (state, (_, write)) = (self.acceptor.state(), self.acceptor.ends());
        let current = *generation == state.membership.generation && *term == state.term;
        let wal = mem::take(bytes);
        if let Some(reason) = self.disk_full.as_ref().filter(|_| current && !wal.is_empty()) {
            self.replies
                .reject(message.reply, Status::resource_exhausted(reason));
            // Its commit and truncate LSNs still apply: they allow WAL to be removed, which frees space.
            *commit = self.intake.round_down(*commit);
            return self.step(input(message.request));
        }
        if !current || (*begin != self.intake.expected() && *begin != write) {
            // The acceptor refuses it with the exact reason.
            *commit = self.intake.round_down(*commit);
            return self.submit(message);
        }
        let before = self.intake.boundary();
        if *begin != self.intake.expected() {
            // The proposer has reconnected, and resends the partial record.
            self.intake.restart(before);
        }
        match self.intake.accept(wal) {
            Ok(records) => (*begin, *bytes) = (write, records),
            Err(error) => {
                tracing::warn!(%begin, %error, "rejected a proposer's message");
                let status = Status::invalid_argument(format!("the append at {begin}: {error}"));
                self.replies.reject(message.reply, status);
                return Ok(());
            }
        }
        self.metrics.accepted_bytes.inc_by(bytes.len() as u64);
        *commit = self.intake.round_down(*commit);
        self.submit(message)?;
        if self.acceptor.ends().1 == self.intake.boundary().lsn {
            self.intake.forget_below(self.acceptor.state().commit);
        } else {
            // The acceptor refused the records.
            self.intake.restart(before);
        }
        Ok(())
    }

    /// Submits a new term history, unless it would truncate the WAL inside a record.
    async fn elected(&mut self, message: ProposerRequest) -> Result<(), Failure> {
        let Request::Elected { term, history, .. } = &message.request else {
            return Ok(());
        };
        let (term, state, (_, write)) = (*term, self.acceptor.state(), self.acceptor.ends());
        let mut end = self.intake.boundary();
        // In every other case the acceptor truncates nothing.
        if let Some(common) = self.acceptor.kept_under(history)
            && term >= state.term
            && (state.commit..write).contains(&common)
        {
            let files = self.files.clone();
            let found = spawn_blocking(move || boundary::at_or_below(&files, common)).await?;
            end = found.map_err(DiskError::from)?;
            if end.lsn != common {
                let after = end.lsn;
                let why = format!("the term histories diverge at {common}, inside the record after {after}");
                let response = Response {
                    generation: state.membership.generation,
                    term: state.term,
                    body: Body::Refused(Refusal::History),
                };
                // The term and generation in a refusal are promises too.
                let when = When::AfterControl(self.control_seq);
                self.replies.push(message.reply, response, when, state, Some(why));
                self.replies.send_durable(&self.acceptor);
                return Ok(());
            }
        }
        self.submit(message)?;
        let history = &self.acceptor.state().term_history;
        let applied = history.last().0 == term;
        let entries = history.entries().len();
        if applied && entries > MANY_TERMS {
            tracing::warn!(
                entries,
                most = MAX_HISTORY_ENTRIES,
                "the term history is nearing its limit: upgrade every safekeeper and compute, so that old terms are folded"
            );
        }
        if applied && self.acceptor.ends().1 == end.lsn {
            // Discards the previous proposer's partial record.
            self.intake.restart(end);
        }
        Ok(())
    }

    fn submit(&mut self, message: ProposerRequest) -> Result<(), Failure> {
        let commands = self.acceptor.handle(input(message.request));
        // Refused WAL releases its permit at once, because no write will.
        if commands.iter().any(|c| matches!(c, Command::WriteWal { .. })) {
            self.batch.permits.extend(message.room);
        }
        self.execute(commands, Some(message.reply))
    }

    fn step(&mut self, input: Input) -> Result<(), Failure> {
        let commands = self.acceptor.handle(input);
        self.execute(commands, None)
    }

    fn execute(&mut self, commands: Vec<Command>, mut slot: Option<ReplySlot>) -> Result<(), Failure> {
        for command in commands {
            match command {
                Command::PersistControl { seq, state } => {
                    self.control_seq = seq;
                    self.files.raise_start(state.truncate);
                    self.batch.operations.control(seq, state);
                }
                Command::WriteWal { begin, bytes } => {
                    self.publisher.recent.write(begin, &bytes);
                    self.batch.operations.write(begin, bytes);
                }
                Command::FlushWal => self.batch.operations.flush(),
                Command::TruncateWal { lsn } => {
                    tracing::info!(%lsn, "truncating WAL where the new proposer's history diverges");
                    self.truncations += 1;
                    self.replies.drop_awaiting_flush();
                    self.batch.operations.truncate(lsn);
                }
                Command::Reply { msg, when, .. } => {
                    if let Some(slot) = slot.take() {
                        self.replies.push(slot, msg, when, self.acceptor.state(), None);
                    }
                }
                Command::StopTimeline { reason } => return Err(Failure::Acceptor(reason)),
            }
        }
        // The view must not lag a reply, and must show a truncation before the disk performs it.
        self.publish();
        self.replies.send_durable(&self.acceptor);
        Ok(())
    }

    fn publish(&self) {
        self.publisher
            .publish(&self.acceptor, self.truncations, self.disk_full.as_ref());
    }

    pub(super) fn queued_operations(&self) -> usize {
        self.batch.operations.len()
    }

    pub(super) fn take_batch(&mut self) -> WriteBatch {
        self.metrics.disk_batches.inc();
        mem::take(&mut self.batch)
    }

    /// Reports a finished disk operation to the acceptor, which releases the replies that waited for it.
    pub(super) fn complete(&mut self, completion: Completion) -> Result<(), Failure> {
        match completion {
            Completion::Flushed(lsn, time) => {
                self.metrics.flush_seconds.observe(time.as_secs_f64());
                if time >= SLOW_FLUSH {
                    tracing::warn!(seconds = time.as_secs_f64(), "a slow disk flush delayed commits");
                }
                self.step(Input::FlushDone { lsn })
            }
            Completion::Persisted(seq) => {
                self.metrics.control_writes.inc();
                self.step(Input::ControlPersisted { seq })
            }
            Completion::Room => {
                tracing::info!("disk space is available again");
                self.disk_full = None;
                self.publish();
                Ok(())
            }
        }
    }

    pub(super) fn check_donor(&self, check: DonorCheck) {
        let _ = check.answer.send(self.acceptor.may_serve(check.term, check.end));
    }

    pub(super) fn update_retention(&mut self, update: RetentionUpdate) -> Result<(), Failure> {
        self.step(match update {
            RetentionUpdate::BackedUp(lsn) => Input::BackedUp { lsn },
            RetentionUpdate::Consumed(lsn) => Input::Consumed { lsn },
            RetentionUpdate::FlushedByAll(lsn) => Input::FlushedByAll { lsn },
        })
    }

    pub(super) fn persist_commit(&mut self) -> Result<(), Failure> {
        let command = self.acceptor.persist_commit();
        self.execute(command.into_iter().collect(), None)
    }

    /// Adopts a higher generation, and confirms it once it is durable.
    pub(super) fn change_membership(&mut self, change: MembershipChange) -> Result<(), Failure> {
        let membership = change.membership.clone();
        self.step(Input::Reconfigure { membership })?;
        let own = &self.acceptor.state().membership;
        if *own == change.membership {
            let generation = own.generation.0;
            tracing::info!(generation, "received the timeline's membership");
            // A repeated change waits too: the first may not be durable yet.
            self.replies.push_membership(self.control_seq, change.answer);
            self.replies.send_durable(&self.acceptor);
        } else {
            let _ = change.answer.send(Err(own.clone()));
        }
        Ok(())
    }

    /// Restarts from the files as after a crash; they must hold all flushed WAL. Until [`Completion::Room`] the timeline
    /// refuses WAL, but still serves reads, votes, renews leases and removes old WAL.
    pub(super) async fn reload_full_disk(&mut self, error: &DiskError) -> Result<Disk, Failure> {
        let reason = format!("the disk is full, no WAL is accepted until space is freed: {error}");
        tracing::warn!(reason);
        self.metrics.full_disks.inc();
        self.replies.fail_all(&Status::resource_exhausted(&reason));
        self.batch = WriteBatch::default();
        let (files, (flush, _)) = (self.files.clone(), self.acceptor.ends());
        let loaded =
            spawn_blocking(move || timeline::load_with(files.directory(), files.keys(), flush)).await??;
        let (mut state, (end, _)) = (loaded.acceptor.state().clone(), loaded.acceptor.ends());
        // The stored commit LSN lags, and readers must not see it decrease.
        state.commit = state.commit.max(self.acceptor.state().commit);
        self.acceptor = Acceptor::new(state, end).ok_or(timeline::LoadError::Positions(end))?;
        // Readers hold clones of `self.files`, so it is updated and not replaced.
        self.files.raise_start(loaded.files.start());
        (self.intake, self.control_seq, self.disk_full) = (loaded.intake, 0, Some(reason));
        self.publish();
        // The new acceptor needs the retention updates again.
        self.publisher.wake_uploader();
        Ok(loaded.disk)
    }

    /// Marks the timeline as stopped. Pending replies are never sent.
    pub(super) fn fail(&mut self, failure: Failure) {
        self.acceptor.handle(Input::IoFailed);
        self.metrics.timelines_stopped.inc();
        self.metrics.timelines_running.dec();
        self.publisher.publish_failure(failure);
    }

    pub(super) fn release_buffers(&mut self) {
        self.intake.release_buffers();
        self.replies.release_stream();
    }

    pub(super) fn files(&self) -> &WalFiles {
        &self.files
    }

    pub(super) fn truncations(&self) -> u64 {
        self.truncations
    }
}

fn input(request: Request) -> Input {
    // Replies are routed by their slot, so the sender's ID is unused.
    let from = NodeId(0);
    Input::Request { from, request }
}
