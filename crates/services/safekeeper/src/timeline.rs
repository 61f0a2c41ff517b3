//! One timeline as the rest of the safekeeper holds it: a handle to its owner task, and what may be read of it.
//!
//! A timeline that cannot be opened, or whose disk failed, is still there to be looked at: stopped, with the reason.
//! One that nobody holds is *parked*: it keeps its owner's state, but has no queues and no task.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::MaybeDone;
use lakebed_proto::v1;
use lakebed_quorum::acceptor::{Acceptor, Durable};
use lakebed_types::Epoch;
use lakebed_types::Lsn;
use lakebed_wal::page::{WAL_PAGE_BYTES, WalFormat};
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{Mutex, Semaphore, mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::activity::{Activities, Activity};
use crate::backup::rollback::RollbackGuard;
use crate::backup::uploader::BackupStatus;
use crate::metrics::Metrics;
use crate::owner::{
    self, DonorCheck, Inbox, Maintenance, MembershipChange, Owner, Parked, ProposerRequest, Publisher,
    RetentionUpdate,
};
use crate::read::decoded::DecodedWal;
use crate::read::recent_wal::RecentWal;
use crate::scrub::ScrubStatus;
use crate::storage::control_file::{self, ControlFile, ControlFileError};
use crate::storage::data_dir::{DataDirError, Name};
use crate::storage::disk::Disk;
use crate::storage::durable_file::DurableFileError;
use crate::storage::encrypted_segment::{self, Entries};
use crate::storage::recovery::{self, Boundary, Damage};
use crate::storage::timeline_keys::TimelineKeys;
use crate::storage::wal_files::WalFiles;
use crate::storage::wal_store::WalStoreError;
use crate::view::{Shards, View};
use crate::wire;
use crate::witness::WriterSignals;
use crate::write::intake::{Intake, IntakeError};
use crate::write::propose::ProposerStream;

/// Bytes of WAL that proposers of one timeline may have in flight.
pub const MAX_IN_FLIGHT_BYTES: usize = 16 << 20;

const SCAN_BYTES: u64 = 1 << 20;

/// Why a timeline cannot work.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// Its control file.
    #[error(transparent)]
    Control(#[from] ControlFileError),
    /// Its WAL.
    #[error(transparent)]
    Wal(#[from] WalStoreError),
    /// A file or directory.
    #[error(transparent)]
    File(#[from] DurableFileError),
    /// The data directory.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The WAL that was found is not valid.
    #[error("the WAL on disk is corrupt: {0}")]
    Decode(#[from] IntakeError),
    /// WAL that was durable is missing or damaged.
    #[error(
        "{0}; it is fetched from the other safekeepers or object storage. Keep these files. Do not recreate the \
         timeline under this safekeeper's id, which would forget the terms that it promised"
    )]
    Damaged(Damage),
    /// Positions contradict each other.
    #[error("the LSNs in the control file do not match the WAL, which ends at {0}")]
    Positions(Lsn),
}

impl LoadError {
    /// See [`WalStoreError::needs_key`].
    pub fn needs_key(&self) -> bool {
        matches!(self, LoadError::Wal(error) if error.needs_key())
    }

    /// What is to be mended, when that is all.
    pub fn into_damage(self) -> Option<Damage> {
        match self {
            LoadError::Damaged(damage) => Some(damage),
            _ => None,
        }
    }
}

/// The format of a timeline's WAL.
pub fn wal_format(state: &Durable) -> WalFormat {
    WalFormat {
        version: state.pg_version,
        timeline: 1,
        system_identifier: state.system_id,
        segment_bytes: u32::try_from(state.segment_bytes).unwrap_or(u32::MAX),
    }
}

/// Puts what makes a new timeline into a directory, durably. WAL files come with its WAL, which has none below `truncate`.
pub fn create(directory: &Path, state: &Durable) -> Result<(), LoadError> {
    ControlFile::create(directory, state)?;
    Ok(())
}

/// A timeline's files, read and found in order.
pub struct Loaded {
    pub(crate) acceptor: Acceptor,
    pub(crate) intake: Intake,
    pub(crate) files: WalFiles,
    pub(crate) disk: Disk,
}

impl Loaded {
    /// The files that [`create`] makes or made for this process, which it need not read and make durable once more:
    /// `directory` is where they are to be used.
    ///
    /// # Errors
    /// The state is none of a new timeline.
    pub(crate) fn just_created(
        directory: &Path,
        keys: &TimelineKeys,
        state: &Durable,
    ) -> Result<Loaded, LoadError> {
        check_segments(state)?;
        let (format, start) = (wal_format(state), state.truncate);
        let known = Boundary::at(start);
        let positions = || LoadError::Positions(start);
        if state.commit != start {
            return Err(positions());
        }
        let store = recovery::store(directory, format, start).with_keys(keys.clone());
        Ok(Loaded {
            acceptor: Acceptor::new(state.clone(), start).ok_or_else(positions)?,
            intake: Intake::new(format, known),
            files: WalFiles::new(directory, format, start).with_keys(keys.clone()),
            disk: Disk::new(ControlFile::just_created(directory, state), store),
        })
    }
}

fn check_segments(state: &Durable) -> Result<(), ControlFileError> {
    let valid =
        state.segment_bytes.is_power_of_two() && (WAL_PAGE_BYTES..=1 << 30).contains(&state.segment_bytes);
    valid
        .then_some(())
        .ok_or(ControlFileError::Damaged("segment size"))
}

/// Reads a timeline from disk, whose WAL is known to have been durable up to `at_least`. Blocks.
pub fn load(directory: &Path, at_least: Lsn) -> Result<Loaded, LoadError> {
    load_with(directory, &TimelineKeys::default(), at_least)
}

/// As [`load`], of a timeline that may be encrypted.
pub fn load_with(directory: &Path, keys: &TimelineKeys, at_least: Lsn) -> Result<Loaded, LoadError> {
    // A process that ended may have left what it wrote in the kernel's hands alone: what is acted on must be on disk.
    let control = ControlFile::open(directory)?;
    let state = control.state().clone();
    check_segments(&state)?;
    // A crash may have come before the removal of what lies below; it is removed with the next control write.
    let (format, start, commit) = (wal_format(&state), state.truncate, state.commit);
    let files = WalFiles::new(directory, format, start).with_keys(keys.clone());
    // Without the key, encrypted WAL would look missing, and might be truncated.
    if keys.is_plain() && !encrypted_segment::list(directory, state.segment_bytes, true)?.is_empty() {
        keys.set_encrypted();
    }
    files.check_key()?;
    let (known, end) = recovery::end(&files, commit, at_least)?;
    let end = end.lsn;
    // What is known to have been durable is left alone: some file systems need room to write it again, and a disk may
    // be full.
    make_durable(&files, commit.max(at_least)..end)?;
    let store = match recovery::store(directory, format, start)
        .with_keys(keys.clone())
        .open(end)
    {
        // A file that is missing far below: nothing above has been touched yet.
        Err(error @ WalStoreError::Damaged { .. }) => {
            recovery::check_committed(&files, commit, end)?;
            return Err(error.into());
        }
        opened => opened?,
    };
    let mut intake = Intake::new(format, known);
    while intake.expected() < end {
        let at = intake.expected();
        let length = (end.0 - at.0).min(SCAN_BYTES);
        intake.accept(Bytes::from(files.read(at, length as usize)?))?;
    }
    let acceptor = Acceptor::new(state, end).ok_or(LoadError::Positions(end))?;
    Ok(Loaded {
        acceptor,
        intake,
        files,
        disk: Disk::new(control, store),
    })
}

/// Cuts what lies behind `end` off, durably: the disk does not return it, and nobody needs it. Blocks.
pub(crate) fn cut(files: &WalFiles, end: Lsn) -> Result<(), LoadError> {
    let state = control_file::load(files.directory())?;
    make_durable(files, state.commit..end)?;
    let store = recovery::store(files.directory(), files.format(), state.truncate);
    store.with_keys(files.keys().clone()).open(end)?;
    Ok(())
}

/// Makes WAL of this range durable that the files return: writes it again, then flushes it. A flush alone proves
/// nothing. What an fsync failed to write, in a process before this one, can still be read from the kernel's memory,
/// where it counts as written: no later fsync writes it.
fn make_durable(files: &WalFiles, range: Range<Lsn>) -> Result<(), LoadError> {
    let (from, to) = (range.start, range.end);
    let segment_bytes = u64::from(files.format().segment_bytes);
    for number in from.segment_number(segment_bytes)..=to.segment_number(segment_bytes) {
        let place = files.place(Lsn(number * segment_bytes));
        if let Some(entries) = Entries::open(&place, true)? {
            entries.write_again(from..to)?;
            continue;
        }
        let path = place.plain;
        let file = match File::options().read(true).write(true).open(&path) {
            Ok(file) => file,
            // The end may be the border to a segment that is not there yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(DurableFileError::io(&path)(error).into()),
        };
        let first = number * segment_bytes;
        let part = from.0.max(first) - first..to.0.min(first + segment_bytes) - first;
        let written = write_again(&file, part).and_then(|()| file.sync_all());
        written.map_err(DurableFileError::io(&path))?;
    }
    Ok(())
}

fn write_again(file: &File, part: Range<u64>) -> io::Result<()> {
    let mut at = part.start;
    while at < part.end {
        let mut bytes = vec![0; (part.end - at).min(SCAN_BYTES) as usize];
        file.read_exact_at(&mut bytes, at)?;
        file.write_all_at(&bytes, at)?;
        at += bytes.len() as u64;
    }
    Ok(())
}

/// What works in a timeline that is not stopped.
#[derive(Debug)]
pub struct Working {
    /// To its owner.
    pub mail: mpsc::Sender<ProposerRequest>,
    /// To its owner, from readers of WAL that is not committed yet.
    pub questions: mpsc::Sender<DonorCheck>,
    /// To its owner, about WAL elsewhere.
    pub notes: mpsc::Sender<RetentionUpdate>,
    /// To its owner, from the controller.
    pub orders: mpsc::Sender<MembershipChange>,
    /// To its owner, from the scrubber.
    pub repairs: mpsc::Sender<Maintenance>,
    /// To its owner, streams of proposers that have greeted.
    pub(crate) streams: mpsc::Sender<Box<ProposerStream>>,
    /// Room for WAL in flight, in bytes.
    pub room: Arc<Semaphore>,
    /// Its WAL on disk.
    pub files: WalFiles,
    /// Its committed WAL as records, shared by all feeds.
    pub decoded: DecodedWal,
    pub(crate) recent: Arc<RecentWal>,
}

/// A timeline; see the module header.
#[derive(Debug)]
pub struct Timeline {
    /// Its name.
    pub name: Name,
    /// The epoch of its archive. It accepts no membership of another.
    pub(crate) epoch: Epoch,
    pub(crate) rollback: RollbackGuard,
    /// How far its shards are.
    pub shards: Arc<Shards>,
    pub(crate) activity: Arc<Activity>,
    /// `None` when it could not be opened.
    pub working: Option<Working>,
    /// What is left of `working` while it is parked. Only the safekeeper's table sees that state.
    parked: Option<WalFiles>,
    view: Arc<watch::Sender<View>>,
    end: CancellationToken,
    /// The task is freed once it has been seen to end.
    owner: Mutex<OwnerTask>,
    backup: std::sync::Mutex<BackupStatus>,
    scrub: std::sync::Mutex<ScrubStatus>,
    /// Open streams of proposers.
    pub proposers: Gauge,
    pub(crate) signals: WriterSignals,
    /// The gauges of running and of stopped timelines.
    gauges: (Gauge, Gauge),
    /// In one of the gauges.
    counted: AtomicBool,
    /// See [`Safekeeper::plaintext_remaining`](crate::Safekeeper::plaintext_remaining).
    pub(crate) plaintext: AtomicU64,
}

type OwnerTask = MaybeDone<JoinHandle<Option<Box<Parked>>>>;

/// Waits for the task, and returns its owner unless that has stopped.
async fn join(task: OwnerTask) -> Option<Box<Parked>> {
    match task {
        MaybeDone::Future(task) => task.await.ok()?,
        MaybeDone::Done(ended) => ended.ok()?,
        MaybeDone::Gone => None,
    }
}

impl Timeline {
    /// Opens the timeline in this directory and starts its owner.
    pub async fn open(name: Name, directory: PathBuf, metrics: &Metrics) -> Arc<Timeline> {
        Self::open_with(
            Activities::new(false).of(name),
            directory,
            &Arc::new(metrics.clone()),
        )
        .await
    }

    /// As [`Timeline::open`], as one of a safekeeper's timelines.
    pub(crate) async fn open_with(
        activity: Arc<Activity>,
        directory: PathBuf,
        metrics: &Arc<Metrics>,
    ) -> Arc<Timeline> {
        let (name, path) = (activity.name, directory.clone());
        let keys = activity.keys.clone();
        let loaded = tokio::task::spawn_blocking(move || load_with(&path, &keys, Lsn::INVALID)).await;
        let locked = matches!(&loaded, Ok(Err(error)) if error.needs_key());
        let (reason, damage) = match loaded {
            Ok(Ok(loaded)) => return Self::start(activity, loaded, metrics),
            Ok(Err(error)) => (error.to_string(), error.into_damage()),
            Err(error) => (format!("reading it failed: {error}"), None),
        };
        tracing::error!(tenant = %name.0, timeline = %name.1, reason, "timeline is not started");
        metrics.timelines_stopped.inc();
        let view = View {
            state: control_file::load(&directory).ok().map(Arc::new),
            stopped: Some(reason),
            damage,
            locked,
            ..View::default()
        };
        Arc::new(Timeline::without_owner(
            activity,
            Arc::new(watch::Sender::new(view)),
            metrics,
        ))
    }

    fn without_owner(activity: Arc<Activity>, view: Arc<watch::Sender<View>>, metrics: &Metrics) -> Timeline {
        let state = view.borrow().state.clone();
        Timeline {
            name: activity.name,
            epoch: Epoch::of(state.map(|state| state.membership.generation).unwrap_or_default()),
            shards: activity.shards.clone(),
            activity,
            rollback: RollbackGuard::default(),
            working: None,
            parked: None,
            view,
            end: CancellationToken::new(),
            owner: Mutex::new(MaybeDone::Gone),
            backup: std::sync::Mutex::default(),
            scrub: std::sync::Mutex::default(),
            proposers: Gauge::default(),
            signals: WriterSignals::default(),
            gauges: (
                metrics.timelines_running.clone(),
                metrics.timelines_stopped.clone(),
            ),
            counted: AtomicBool::new(true),
            plaintext: AtomicU64::new(1),
        }
    }

    /// Starts the owner of a timeline that was read.
    pub(crate) fn start(activity: Arc<Activity>, loaded: Loaded, metrics: &Arc<Metrics>) -> Arc<Timeline> {
        let ((tenant, id), term) = (activity.name, loaded.acceptor.state().term);
        tracing::info!(%tenant, timeline = %id, %term, flush = %loaded.acceptor.ends().0, "timeline started");
        metrics.timelines_running.inc();
        let view = Arc::new(watch::Sender::new(View::default()));
        // First, because the timeline takes its epoch from the published state.
        Publisher::new(view.clone(), activity.clone()).publish(&loaded.acceptor, 0, None);
        let mut timeline = Timeline::without_owner(activity, view, metrics);
        let files = loaded.files.clone();
        timeline.run(std::future::ready(Some(Parked::new(loaded))), files, metrics);
        Arc::new(timeline)
    }

    /// Closes the queues. The owner finishes what it has received, and its task returns it.
    pub(crate) fn park(&mut self) {
        if let Some(Working { files, .. }) = self.working.take() {
            self.parked = Some(files);
        }
    }

    pub(crate) fn is_parked(&self) -> bool {
        self.parked.is_some()
    }

    pub(crate) fn has_task(&mut self) -> bool {
        let owner = self.owner.get_mut();
        matches!(owner, MaybeDone::Future(_)) && owner.now_or_never().is_none()
    }

    /// Undoes [`Timeline::park`]. The new task waits for the former one, so the timeline never has two owners.
    pub(crate) fn unpark(&mut self, metrics: &Arc<Metrics>) {
        if let Some(files) = self.parked.take() {
            let former = std::mem::replace(self.owner.get_mut(), MaybeDone::Gone);
            self.run(join(former), files, metrics);
        }
    }

    /// Gives the owner queues and a task.
    fn run(
        &mut self,
        owner: impl Future<Output = Option<Box<Parked>>> + Send + 'static,
        files: WalFiles,
        metrics: &Arc<Metrics>,
    ) {
        let (mail, requests) = mpsc::channel(owner::MAX_REQUESTS);
        let (questions, donor_checks) = mpsc::channel(owner::MAX_DONOR_CHECKS);
        let (notes, retention) = mpsc::channel(owner::MAX_RETENTION_UPDATES);
        let (orders, membership) = mpsc::channel(owner::MAX_MEMBERSHIP_CHANGES);
        let (repairs, maintenance) = mpsc::channel(owner::MAX_MAINTENANCE);
        let (streams, new_streams) = mpsc::channel(owner::MAX_NEW_STREAMS);
        let inbox = Inbox {
            requests,
            donor_checks,
            retention,
            membership,
            maintenance,
            streams: new_streams,
        };
        let ((tenant, id), end) = (self.name, self.end.clone());
        let span = tracing::info_span!(parent: None, "timeline", %tenant, timeline = %id);
        let publisher = Publisher::new(self.view.clone(), self.activity.clone());
        let (recent, own_files, own_metrics) = (publisher.recent.clone(), files.clone(), metrics.clone());
        let task = async move {
            let owner = Owner::new(*owner.await?, inbox, own_files, publisher, own_metrics);
            owner.run(end).await
        };
        // Boxed, because a task keeps the memory of its future for as long as it has a handle.
        *self.owner.get_mut() = MaybeDone::Future(tokio::spawn(Box::pin(task.instrument(span))));
        self.working = Some(Working {
            mail,
            questions,
            notes,
            orders,
            repairs,
            streams,
            room: Arc::new(Semaphore::new(MAX_IN_FLIGHT_BYTES)),
            decoded: DecodedWal::new(files.clone(), Metrics::clone(metrics)),
            recent,
            files,
        });
    }

    /// Refuses a caller from the other side of a disaster recovery: its WAL has the same LSNs, but other records.
    pub(crate) fn check_epoch(&self, caller: Epoch) -> Result<(), tonic::Status> {
        if caller == self.epoch {
            return Ok(());
        }
        Err(tonic::Status::failed_precondition(format!(
            "this safekeeper has the timeline in epoch {}, and the caller in epoch {caller}; a recovery has replaced the earlier one",
            self.epoch
        )))
    }

    /// What can be seen of it now, and when it changes.
    pub fn view(&self) -> watch::Receiver<View> {
        self.view.subscribe()
    }

    pub(crate) fn change_backup_status(&self, change: impl FnOnce(&mut BackupStatus)) {
        change(&mut self.backup.lock().unwrap_or_else(PoisonError::into_inner));
    }

    pub(crate) fn change_scrub_status(&self, change: impl FnOnce(&mut ScrubStatus)) {
        change(&mut self.scrub.lock().unwrap_or_else(PoisonError::into_inner));
    }

    /// Its damage is as it was, or another one; why that was not mended now.
    pub(crate) fn still_damaged(&self, damage: Damage, why: &str) {
        let reason = format!("{damage}; not repaired yet: {why}");
        tracing::warn!(timeline = %self.name.1, reason, "WAL is corrupt");
        self.view.send_modify(|view| {
            view.stopped = Some(reason);
            view.damage = Some(damage);
            view.locked = false;
        });
    }

    /// What is wrong is not, or no longer, damage of its WAL: somebody must look at it.
    pub(crate) fn cannot_be_mended(&self, reason: &str) {
        tracing::error!(timeline = %self.name.1, reason, "timeline is not started");
        self.view.send_modify(|view| {
            view.stopped = Some(reason.to_owned());
            view.damage = None;
            view.locked = false;
        });
    }

    /// It could not be opened with the key that the keyring has now.
    pub(crate) fn still_locked(&self, reason: String) {
        tracing::warn!(timeline = %self.name.1, reason, "timeline is not started");
        self.view.send_modify(|view| view.stopped = Some(reason));
    }

    /// Waits for an owner that has stopped or was told to.
    pub(crate) async fn join_owner(&self) {
        let mut owner = self.owner.lock().await;
        join(std::mem::replace(&mut owner, MaybeDone::Gone)).await;
    }

    /// Ends its owner, and with it every stream; its files are no longer in use when this returns.
    pub async fn end(&self, reason: &str) {
        self.end.cancel();
        self.join_owner().await;
        let mut was_running = false;
        self.view.send_if_modified(|view| {
            was_running = view.stopped.is_none();
            view.stopped.get_or_insert_with(|| reason.to_owned());
            was_running
        });
        self.activity.publish(Lsn::INVALID);
        if self.counted.swap(false, Ordering::Relaxed) {
            let gauge = if was_running {
                &self.gauges.0
            } else {
                &self.gauges.1
            };
            gauge.dec();
        }
    }

    /// Its status, for the wire.
    pub fn status(&self) -> v1::SafekeeperTimelineStatus {
        v1::SafekeeperTimelineStatus {
            proposers: u32::try_from(self.proposers.get()).unwrap_or_default(),
            ..wire::status(self.name, &self.view.borrow(), &self.activity)
        }
    }

    /// Its status, for people and scripts.
    pub fn status_json(&self) -> serde_json::Value {
        let view = self.view.borrow().clone();
        let shards = self.shards.all().into_iter().map(|((count, index), progress)| {
            serde_json::json!({
                "shard": format!("{index}of{count}"),
                "generation": progress.generation,
                "fed": self.shards.is_fed((count, index)),
                "last_record_lsn": progress.last_record,
                "disk_consistent_lsn": progress.disk_consistent,
                "remote_consistent_lsn": progress.remote_consistent,
            })
        });
        let mut json = serde_json::json!({
            "tenant": self.name.0,
            "timeline": self.name.1,
            "stopped_reason": view.stopped,
            "proposers": self.proposers.get(),
            "full_reason": view.full,
            "commit_lsn": view.commit,
            "flush_lsn": view.flush,
            "write_lsn": view.write,
            "shards": shards.collect::<Vec<_>>(),
        });
        if let Some(state) = &view.state {
            json["term"] = state.term.0.into();
            json["membership_generation"] = state.membership.generation.0.into();
            json["start_lsn"] = state.timeline_start.to_string().into();
            json["truncate_lsn"] = state.truncate.to_string().into();
            let backup = self.backup.lock().unwrap_or_else(PoisonError::into_inner);
            json["scrub"] = serde_json::json!(*self.scrub.lock().unwrap_or_else(PoisonError::into_inner));
            json["backup"] = serde_json::json!(*backup);
            json["backup_lsn"] = state.backup.to_string().into();
        }
        json
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use lakebed_quorum::history::TermHistory;
    use lakebed_quorum::membership::Membership;
    use lakebed_types::{Generation, NodeId, PgVersion, Term};

    use super::*;

    #[test]
    fn what_was_just_created_is_what_a_restart_would_read() {
        const SEGMENT: u64 = 1 << 20;
        // The beginning of a segment, of a page, and the middle of a page.
        for start in [3 * SEGMENT, 3 * SEGMENT + 8192, 3 * SEGMENT + 20_000] {
            let home = tempfile::tempdir().unwrap();
            let (made, used) = (home.path().join("t.creating"), home.path().join("t"));
            let begin = Lsn(start);
            let state = Durable {
                term: Term(0),
                term_history: TermHistory::new(vec![(Term(0), begin)]).unwrap(),
                membership: Membership {
                    generation: Generation(1),
                    old: BTreeSet::from([NodeId(1)]),
                    new: None,
                },
                commit: begin,
                truncate: begin,
                backup: begin,
                timeline_start: begin,
                system_id: 7,
                pg_version: PgVersion::V16,
                segment_bytes: SEGMENT,
            };
            let created = Loaded::just_created(&used, &TimelineKeys::default(), &state).unwrap();
            std::fs::create_dir(&made).unwrap();
            create(&made, &state).unwrap();
            std::fs::rename(&made, &used).unwrap();
            let read = load(&used, Lsn::INVALID).unwrap();
            let text = |loaded: &Loaded| {
                let Loaded {
                    acceptor,
                    intake,
                    files,
                    disk,
                } = loaded;
                format!("{acceptor:?} {intake:?} {files:?} {disk:?}")
            };
            assert_eq!(text(&created), text(&read), "start {begin}");
        }
    }
}
