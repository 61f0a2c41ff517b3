//! What the owner has the disk do: batches, repairs, a look whether there is room again; and what becomes of it.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use lakebed_quorum::acceptor::{Acceptor, Input};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinHandle;
use tonic::Status;

use super::{Outgoing, Owner, Repair};
use crate::scrub::heal::{self, Missing};
use crate::storage::disk::{Batch, Completion, Disk, DiskError};
use crate::storage::wal_store::WalStoreError;
use crate::timeline::{self, Loaded};

/// How long a full disk is left alone before it is looked at again.
const FULL_PAUSE: Duration = Duration::from_millis(500);
/// A flush that takes this long is told.
const SLOW_FLUSH: Duration = Duration::from_secs(1);

/// What the disk is doing for an owner that is not on a thread of its own.
pub(super) type Job = JoinHandle<(Disk, Result<Vec<Completion>, DiskError>)>;

impl Owner {
    /// Executes the batch on this thread, which has nothing else to do.
    pub(super) async fn work_on_disk(&mut self) {
        let Some(mut disk) = self.disk.take() else { return };
        let batch = std::mem::take(&mut self.batch);
        self.metrics.disk_batches.inc();
        let result = disk.execute(batch);
        self.rooms.clear();
        self.barrier = false;
        self.job_done(Ok((disk, result))).await;
        // The answers go out before anything else is done, and what has arrived is read.
        others_first().await;
        tokio::task::yield_now().await;
        self.after_flush().await;
    }

    /// What nobody waits for; what only an idle disk needs is left for later while there is mail.
    pub(super) async fn after_flush(&mut self) {
        self.unmarked = !self.mailbox.is_empty();
        if let Some(mut disk) = self.disk.take() {
            let done = disk.after_flush(self.unmarked).map(|()| Vec::new());
            self.job_done(Ok((disk, done))).await;
        }
    }

    pub(super) fn start_job(&mut self) -> Option<(Job, Vec<OwnedSemaphorePermit>)> {
        let mut disk = self.disk.take()?;
        let batch = std::mem::take(&mut self.batch);
        self.metrics.disk_batches.inc();
        let job = tokio::task::spawn_blocking(move || {
            let result = disk.execute(batch);
            let result = result.and_then(|done| disk.after_flush(false).map(|()| done));
            (disk, result)
        });
        Some((job, std::mem::take(&mut self.rooms)))
    }

    /// Writes what has rotted, unless it was cut.
    pub(super) fn start_repair(&mut self, repair: Repair) -> Option<(Job, Vec<OwnedSemaphorePermit>)> {
        let job = match repair {
            Repair::Control(answer) => {
                let mut disk = self.disk.take()?;
                tokio::task::spawn_blocking(move || {
                    let done = disk.rewrite_control();
                    let _ = answer.send(done.as_ref().copied().map_err(ToString::to_string));
                    (disk, done.map(|()| Vec::new()))
                })
            }
            Repair::Wal(patch) if patch.truncations != self.truncations => {
                let _ = patch
                    .answer
                    .send(Err("WAL was truncated concurrently".to_owned()));
                return None;
            }
            Repair::Wal(patch) => {
                let (mut disk, files) = (self.disk.take()?, self.files.clone());
                tokio::task::spawn_blocking(move || {
                    // What could not be written is damaged as before.
                    let mut failure = None;
                    let done =
                        heal::replace_with(&files, patch.after, &patch.wal, Missing::Refuse, |at, wal| {
                            let repaired = disk.store().repair(at, wal);
                            repaired.map_err(|error| failure.insert(error).to_string())
                        });
                    let _ = patch.answer.send(done);
                    after_copy(disk, failure)
                })
            }
            Repair::Encrypt(answer) => {
                let mut disk = self.disk.take()?;
                tokio::task::spawn_blocking(move || {
                    let left = disk.store().encrypt_next();
                    let _ = answer.send(left.as_ref().copied().map_err(ToString::to_string));
                    after_copy(disk, left.err())
                })
            }
            Repair::CheckKey => {
                if let Err(error) = self.files.check_key() {
                    self.lock(error.to_string());
                }
                return None;
            }
        };
        Some((job, Vec::new()))
    }

    pub(super) fn look_is_due(&self) -> bool {
        self.full
            .as_ref()
            .is_some_and(|(_, at)| tokio::time::Instant::now() >= *at)
    }

    /// Looks whether a full disk has room again.
    pub(super) fn start_look(&mut self) -> Option<(Job, Vec<OwnedSemaphorePermit>)> {
        let mut disk = self.disk.take()?;
        if let Some((_, at)) = &mut self.full {
            *at = tokio::time::Instant::now() + FULL_PAUSE;
        }
        let job = tokio::task::spawn_blocking(move || {
            let result = match disk.make_room() {
                Ok(()) => Ok(vec![Completion::Room]),
                Err(error) if error.is_full() => Ok(Vec::new()),
                Err(error) => Err(error),
            };
            (disk, result)
        });
        Some((job, Vec::new()))
    }

    pub(super) async fn job_done(
        &mut self,
        done: Result<(Disk, Result<Vec<Completion>, DiskError>), tokio::task::JoinError>,
    ) {
        let completions = match done {
            Ok((disk, Ok(completions))) => {
                self.disk = Some(disk);
                self.close_files();
                completions
            }
            Ok((disk, Err(error))) if error.is_full() => return self.disk_full(disk, &error).await,
            Ok((_, Err(error))) if error.needs_key() => return self.lock(error.to_string()),
            Ok((_, Err(error))) => return self.disk_failed(error.to_string()),
            Err(error) => return self.disk_failed(format!("the disk worker ended: {error}")),
        };
        for completion in completions {
            let input = match completion {
                Completion::Room => {
                    tracing::info!("disk space is available again");
                    self.full = None;
                    self.publish();
                    continue;
                }
                Completion::Flushed(lsn, time) => {
                    self.metrics.flush_seconds.observe(time.as_secs_f64());
                    if time >= SLOW_FLUSH {
                        tracing::warn!(seconds = time.as_secs_f64(), "a slow disk flush delayed commits");
                    }
                    Input::FlushDone { lsn }
                }
                Completion::Persisted(seq) => {
                    self.metrics.control_writes.inc();
                    Input::ControlPersisted { seq }
                }
            };
            let commands = self.acceptor.handle(input);
            self.execute(commands, None);
        }
    }

    /// A timeline without a proposer keeps no file open.
    pub(super) fn close_files(&mut self) {
        if let (None, Some(disk)) = (&self.serving, &mut self.disk) {
            disk.close_files();
        }
    }

    pub(super) fn disk_failed(&mut self, reason: String) {
        let commands = self.acceptor.handle(Input::IoFailed);
        self.execute(commands, None);
        self.stopped = Some(reason);
    }

    /// Stops until the tenant's key can be used again.
    pub(super) fn lock(&mut self, reason: String) {
        self.locked = true;
        self.disk_failed(reason);
    }

    /// There was no room. Nothing is tried a second time: as after a crash, what the disk really holds is read, and a
    /// new acceptor begins with that. It has all that was ever said to be durable; a disk that does not fails.
    async fn disk_full(&mut self, disk: Disk, error: &DiskError) {
        let reason = format!("the disk is full, no WAL is accepted until space is freed: {error}");
        tracing::warn!(reason);
        self.metrics.full_disks.inc();
        for waiting in self.waiting.drain(..) {
            waiting
                .reply
                .send(Outgoing::End(Status::resource_exhausted(&reason)));
        }
        // Their control writes are lost, and the numbers of control writes begin anew: whoever ordered asks again.
        self.ordered.clear();
        self.batch = Batch::default();
        self.rooms.clear();
        let directory = disk.directory().to_owned();
        drop(disk);
        let flushed = self.acceptor.ends().0;
        let keys = self.files.keys().clone();
        let loaded =
            tokio::task::spawn_blocking(move || timeline::load_with(&directory, &keys, flushed)).await;
        let loaded = match loaded {
            Ok(Ok(loaded)) => loaded,
            Ok(Err(error)) if error.needs_key() => return self.lock(error.to_string()),
            Ok(Err(error)) => {
                self.disk_failed(error.to_string());
                let damage = error.into_damage();
                self.view.send_modify(|view| view.damage = damage);
                self.activity.report_corruption();
                return;
            }
            Err(error) => return self.disk_failed(error.to_string()),
        };
        let found = loaded.acceptor.ends().0;
        let Loaded {
            acceptor,
            intake,
            files,
            disk,
        } = loaded;
        // What was known to be committed still is; readers must not see it go back.
        let mut state = acceptor.state().clone();
        state.commit = state.commit.max(self.acceptor.state().commit);
        let Some(acceptor) = Acceptor::new(state, found) else {
            return self.disk_failed(format!(
                "the stored LSNs do not match the WAL, which ends at {found}"
            ));
        };
        // Readers share the start of the files that they were given.
        self.files.raise_start(files.start());
        (self.acceptor, self.intake, self.disk) = (acceptor, intake, Some(disk));
        self.control = 0;
        self.full = Some((reason, tokio::time::Instant::now() + FULL_PAUSE));
        self.publish();
        // The new acceptor has forgotten what may be removed, also if the view is the same.
        self.activity.touch();
    }
}

/// A failed copy of a segment concerns the timeline only if it has stopped the store.
fn after_copy(mut disk: Disk, failure: Option<WalStoreError>) -> (Disk, Result<Vec<Completion>, DiskError>) {
    let fatal = failure.filter(|_| disk.store().is_stopped());
    (disk, fatal.map_or(Ok(Vec::new()), |error| Err(error.into())))
}

/// Lets the tasks of this thread that are ready go first. Other than [`tokio::task::yield_now`] it does not ask the system for
/// events before.
async fn others_first() {
    let mut went = false;
    poll_fn(|context| {
        if std::mem::replace(&mut went, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Waits for the job; for ever when there is none.
pub(super) async fn finished(
    job: &mut Option<(Job, Vec<OwnedSemaphorePermit>)>,
) -> Result<(Disk, Result<Vec<Completion>, DiskError>), tokio::task::JoinError> {
    match job {
        Some((job, _)) => job.await,
        None => std::future::pending().await,
    }
}
