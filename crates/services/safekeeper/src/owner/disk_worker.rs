//! Runs a timeline's disk operations one at a time: inline on its dedicated thread, or as a job in the blocking pool.

use std::sync::Arc;
use std::time::Duration;

use lakebed_quorum::acceptor::Durable;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::Instant;

use super::inbox::Maintenance;
use crate::scrub::heal::{self, Missing};
use crate::storage::disk::{Batch, Completion, Disk, DiskError};
use crate::storage::wal_files::WalFiles;
use crate::storage::wal_store::WalStoreError;

/// How often a full disk is probed for space.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

pub(super) type DiskResult = Result<Vec<Completion>, DiskError>;

/// Queued operations, with the permits that count their WAL as in flight until it is written.
#[derive(Default)]
pub(super) struct WriteBatch {
    pub(super) operations: Batch,
    pub(super) permits: Vec<OwnedSemaphorePermit>,
}

impl WriteBatch {
    fn execute(self, disk: &mut Disk) -> DiskResult {
        disk.execute(self.operations)
    }
}

pub(super) struct DiskWorker {
    /// `None` during a job, and after an error: a failed write or fsync is never retried.
    disk: Option<Disk>,
    job: Option<JoinHandle<(Disk, DiskResult)>>,
    flush_mark_due: bool,
    /// Set while the disk is full.
    next_probe: Option<Instant>,
}

impl DiskWorker {
    pub(super) fn new(disk: Disk) -> DiskWorker {
        DiskWorker {
            disk: Some(disk),
            job: None,
            flush_mark_due: false,
            next_probe: None,
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.job.is_some()
    }

    /// Blocks this thread. [`Self::after_flush`] must follow.
    pub(super) fn write(&mut self, batch: WriteBatch) -> DiskResult {
        self.run(|disk| batch.execute(disk))
    }

    /// The work that no reply waits for. The flush mark is deferred if a request is queued, because an append writes one.
    pub(super) fn after_flush(&mut self, request_queued: bool) -> DiskResult {
        self.flush_mark_due = request_queued;
        self.run(|disk| disk.after_flush(request_queued).map(|()| Vec::new()))
    }

    pub(super) fn flush_mark_is_due(&self) -> bool {
        self.flush_mark_due
    }

    pub(super) fn start_write(&mut self, batch: WriteBatch) {
        self.spawn(|disk| {
            let completions = batch.execute(disk)?;
            disk.after_flush(false).map(|()| completions)
        });
    }

    pub(super) fn start_maintenance(
        &mut self,
        job: Maintenance,
        files: &WalFiles,
        truncations: u64,
    ) -> Result<(), DiskError> {
        match job {
            Maintenance::Control(reply) => self.spawn(|disk| {
                let result = disk.rewrite_control();
                let _ = reply.send(result.as_ref().copied().map_err(ToString::to_string));
                result.map(|()| Vec::new())
            }),
            Maintenance::Wal(patch) if patch.truncations != truncations => {
                let _ = patch
                    .answer
                    .send(Err("WAL was truncated concurrently".to_owned()));
            }
            Maintenance::Wal(patch) => {
                let files = files.clone();
                self.spawn(move |disk| {
                    let mut failure = None;
                    let result =
                        heal::replace_with(&files, patch.after, &patch.wal, Missing::Refuse, |at, wal| {
                            let repaired = disk.store().repair(at, wal);
                            repaired.map_err(|error| failure.insert(error).to_string())
                        });
                    let _ = patch.answer.send(result);
                    after_copy(disk, failure)
                });
            }
            Maintenance::Encrypt(reply) => self.spawn(|disk| {
                let remaining = disk.store().encrypt_next();
                let _ = reply.send(remaining.as_ref().copied().map_err(ToString::to_string));
                after_copy(disk, remaining.err())
            }),
            Maintenance::CheckKey => files.check_key()?,
        }
        Ok(())
    }

    /// Continues with the reopened files of a full disk, and probes it until it has space.
    pub(super) fn resume_full(&mut self, disk: Disk) {
        self.disk = Some(disk);
        self.next_probe = Some(Instant::now() + PROBE_INTERVAL);
    }

    pub(super) fn next_space_probe(&self) -> Option<Instant> {
        self.next_probe
    }

    pub(super) fn start_space_probe_if_due(&mut self) -> bool {
        let due = self.next_probe.is_some_and(|at| at <= Instant::now());
        if due {
            self.next_probe = Some(Instant::now() + PROBE_INTERVAL);
            self.spawn(|disk| match disk.make_room() {
                Err(error) if error.is_full() => Ok(Vec::new()),
                result => result.map(|()| vec![Completion::Room]),
            });
        }
        due
    }

    /// Waits for the job, if there is one. Cancel safe.
    pub(super) async fn finished(&mut self) -> Option<Result<DiskResult, JoinError>> {
        let joined = self.job.as_mut()?.await;
        self.job = None;
        Some(joined.map(|(disk, result)| {
            if matches!(result.as_deref(), Ok([Completion::Room])) {
                self.next_probe = None;
            }
            result.inspect(|_| self.disk = Some(disk))
        }))
    }

    pub(super) fn stored_state(&self) -> Option<&Arc<Durable>> {
        self.disk.as_ref().map(Disk::stored_state)
    }

    /// A timeline without a proposer keeps no file open.
    pub(super) fn close_files(&mut self) {
        if let Some(disk) = &mut self.disk {
            disk.close_files();
        }
    }

    fn run(&mut self, operation: impl FnOnce(&mut Disk) -> DiskResult) -> DiskResult {
        let disk = self.disk.as_mut().expect("the disk is idle and has not failed");
        operation(disk).inspect_err(|_| self.disk = None)
    }

    fn spawn(&mut self, operation: impl FnOnce(&mut Disk) -> DiskResult + Send + 'static) {
        let mut disk = self.disk.take().expect("the disk is idle and has not failed");
        self.job = Some(tokio::task::spawn_blocking(move || {
            let result = operation(&mut disk);
            (disk, result)
        }));
    }
}

/// A failed copy of a segment concerns the timeline only if it has stopped the store.
fn after_copy(disk: &mut Disk, failure: Option<WalStoreError>) -> DiskResult {
    let fatal = failure.filter(|_| disk.store().is_stopped());
    fatal.map_or(Ok(Vec::new()), |error| Err(error.into()))
}
