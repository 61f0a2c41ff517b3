//! The task that uploads, for all timelines of a safekeeper, and allows removal.
//!
//! Every quarter of the upload interval it visits the timelines that have changed or have work left (`schedule`). One
//! that has committed WAL that is not uploaded gets a *look* when its turn comes: the members report, one is elected,
//! and that one uploads; the others take over its position. An idle timeline gets a look when an object is due to expire.
//!
//! No step lists the whole archive. Uploads list its end, removal the range to be removed, and expiry its first page.
//!
//! A timeline without a record of its own, as a branch is before its first commit, gets an object too: one without WAL,
//! whose control state is what a restore makes the timeline of.

pub(crate) mod last;

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use lakebed_blobstore::{BlobError, BlobStore};
use lakebed_storage_format::recovery::HOLDS;
use lakebed_types::{Lsn, NodeId};
use tokio::sync::Semaphore;
use tokio::task::{self, JoinSet};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::archive::Archive;
use super::backlog::{self, BATCH_SEGMENTS, Packer, READ_AHEAD_BYTES};
use super::objects::{WalObject, covered};
use super::pack::pack;
use super::peers::Peers;
use super::plan::{self, Report, Segment, ShardReport, Stretch};
use super::schedule::{Expiry, Known, Schedule, Tail, is_new};
use super::turns::Turns;
use super::{BackupConfig, BackupError, compare};
use crate::owner::RetentionUpdate;
use crate::read::boundary;
use crate::server::Safekeeper;
use crate::storage::data_dir::Name;
use crate::storage::wal_files::WalFiles;
use crate::timeline::{Timeline, Working};
use crate::view::View;

/// Timelines that are looked at at the same time; each may have a segment in memory, besides [`READ_AHEAD_BYTES`] for all.
const LOOKS_AT_A_TIME: usize = 3;
/// A member that is this much behind is not elected.
const SLACK_BYTES: u64 = 16 << 20;
/// Expiry is checked this many times in a retention period, and at least once in [`MAX_EXPIRY_INTERVAL`].
const EXPIRY_CHECKS: u32 = 16;
const MAX_EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);

/// What a safekeeper needs for WAL in object storage.
#[derive(Debug)]
pub struct Backup {
    /// How it is configured.
    pub config: BackupConfig,
    /// The store.
    pub store: BlobStore,
    /// The other safekeepers.
    pub peers: Arc<Peers>,
    read_ahead: Arc<Semaphore>,
    largest_lag: AtomicU64,
    longest_wait_ms: AtomicU64,
    /// The object by which a recovery marks this data directory as replaced.
    marker: OnceLock<String>,
    superseded: CancellationToken,
    requires_horizons: AtomicBool,
}

impl Backup {
    /// Opens the store.
    ///
    /// # Errors
    /// Its address.
    pub fn open(config: BackupConfig) -> Result<Backup, BlobError> {
        Ok(Backup {
            store: BlobStore::open(&config.store)?,
            peers: Arc::default(),
            read_ahead: Arc::new(Semaphore::new(READ_AHEAD_BYTES)),
            largest_lag: AtomicU64::default(),
            longest_wait_ms: AtomicU64::default(),
            marker: OnceLock::new(),
            superseded: CancellationToken::new(),
            requires_horizons: AtomicBool::new(false),
            config,
        })
    }

    /// From now on, nothing is uploaded or deleted once the object `marker` exists. The token is cancelled when it is found.
    pub fn stop_at(&self, marker: String) -> CancellationToken {
        self.marker.get_or_init(|| marker);
        self.superseded.clone()
    }

    /// From now on, WAL expires only after shard 0 has reported what its retained history needs. For nodes that have controllers.
    pub fn require_horizons(&self) {
        self.requires_horizons.store(true, Ordering::Relaxed);
    }

    /// Whether the marker of [`Backup::stop_at`] exists.
    ///
    /// # Errors
    /// The store fails.
    pub async fn is_superseded(&self) -> Result<bool, BlobError> {
        let Some(marker) = self.marker.get() else {
            return Ok(false);
        };
        match self.store.get(marker).await {
            Ok(_) => self.superseded.cancel(),
            Err(BlobError::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(self.superseded.is_cancelled())
    }

    /// Tells stores apart. Nodes may reach the same one through different endpoints, so options do not count.
    pub(crate) fn store_hash(&self) -> u32 {
        let address = self.config.store.split('?').next().unwrap_or_default();
        crc32c::crc32c(address.trim_end_matches('/').as_bytes())
    }

    /// The most bytes that one timeline had still to upload at the last walk.
    pub(crate) fn largest_lag(&self) -> u64 {
        self.largest_lag.load(Ordering::Relaxed)
    }

    /// The longest time for which a timeline has had WAL to upload and no upload has completed, as of the last walk.
    pub fn longest_wait_ms(&self) -> u64 {
        self.longest_wait_ms.load(Ordering::Relaxed)
    }

    pub(super) fn interval(&self) -> Duration {
        Duration::from_millis(self.config.upload_interval_ms)
    }

    pub(super) fn expiry_interval(&self) -> Duration {
        let share = Duration::from_secs(self.config.retention_s) / EXPIRY_CHECKS;
        share.min(MAX_EXPIRY_INTERVAL).max(self.interval())
    }

    /// A timeline's WAL in object storage, with its keys.
    pub(crate) fn archive_of(&self, timeline: &Timeline) -> Archive {
        Archive::new(self.store.in_epoch(timeline.epoch), timeline.name)
            .with_keys(timeline.activity.keys.clone())
    }

    /// The archived WAL of a timeline that no recovery has moved.
    pub fn archive(&self, name: Name) -> Archive {
        Archive::new(self.store.clone(), name)
    }
}

/// What an operator is told about a timeline's WAL in object storage.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct BackupStatus {
    /// The member that was elected last, as this node sees it.
    pub uploader: Option<NodeId>,
    /// Why the last look failed; `None` after one that did not.
    pub last_error: Option<String>,
    /// When this node uploaded last.
    pub last_upload_unix_s: Option<u64>,
}

/// Works until the safekeeper ends.
pub(crate) async fn run(safekeeper: Arc<Safekeeper>, backup: Arc<Backup>) {
    let pause = (backup.interval() / 4).clamp(Duration::from_millis(20), Duration::from_secs(2));
    let mut walks = tokio::time::interval(pause);
    walks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let ending = safekeeper.ending().clone();
    let mut schedule = Schedule::default();
    let mut turns = Turns::default();
    let mut expiring = None;
    let mut looks: JoinSet<Known> = JoinSet::new();
    let mut looked_at: HashMap<task::Id, Name> = HashMap::new();
    loop {
        tokio::select! {
            () = ending.cancelled() => break,
            Some(done) = looks.join_next_with_id(), if !looks.is_empty() => {
                // A look that panicked must not keep its timeline from the next.
                let (id, kept) = match done {
                    Ok((id, kept)) => (id, Some(kept)),
                    Err(error) => (error.id(), None),
                };
                if let Some(name) = looked_at.remove(&id) {
                    turns.done(name);
                    schedule.put_back(name, kept);
                }
            }
            _ = walks.tick() => {
                let (total, largest) = schedule.walk(&safekeeper, &backup, &mut turns);
                safekeeper.metrics().backup_lag_bytes.set(total as i64);
                backup.largest_lag.store(largest, Ordering::Relaxed);
                backup.longest_wait_ms.store(schedule.longest_wait().as_millis() as u64, Ordering::Relaxed);
                // One idle timeline at a time, so that thousands of them cannot delay uploads.
                if expiring.is_none_or(|name| !turns.has(name))
                    && let Some(name) = schedule.next_expiry()
                {
                    turns.want(name);
                    expiring = Some(name);
                }
            }
        }
        while looks.len() < LOOKS_AT_A_TIME
            && let Some(name) = turns.begin()
        {
            let Ok(timeline) = safekeeper.timeline(name) else {
                turns.done(name);
                schedule.put_back(name, None);
                continue;
            };
            let mut kept = schedule.take(name);
            let (safekeeper, backup) = (safekeeper.clone(), backup.clone());
            let look = looks.spawn(async move {
                let is_new = is_new(&timeline.view().borrow());
                look(&safekeeper, &backup, &timeline, &mut kept).await;
                // The first WAL goes at once.
                let waits = !(is_new && kept.founded);
                kept.looked = waits.then(Instant::now);
                kept
            });
            looked_at.insert(look.id(), name);
        }
    }
    // None of them may hold on to the data directory when this ends.
    looks.shutdown().await;
}

async fn look(safekeeper: &Safekeeper, backup: &Backup, timeline: &Timeline, known: &mut Known) {
    let Some(look) = Look::at(safekeeper, backup, timeline) else {
        return;
    };
    let done = tokio::select! {
        done = look.run(known) => done,
        () = safekeeper.ending().cancelled() => return,
    };
    if let Err(error) = &done {
        let (tenant, id) = timeline.name;
        tracing::warn!(%tenant, timeline = %id, %error, "WAL archiving failed; keeping local WAL and retrying");
        safekeeper.metrics().backup_failures.inc();
        // What is there is not known any more.
        known.tail = None;
    }
    timeline.change_backup_status(|status| status.last_error = done.err().map(|error| error.to_string()));
}

/// One look at one timeline.
struct Look<'a> {
    safekeeper: &'a Safekeeper,
    backup: &'a Backup,
    timeline: &'a Timeline,
    working: &'a Working,
    node: NodeId,
    archive: Archive,
}

impl<'a> Look<'a> {
    fn at(safekeeper: &'a Safekeeper, backup: &'a Backup, timeline: &'a Timeline) -> Option<Self> {
        Some(Look {
            safekeeper,
            backup,
            timeline,
            working: timeline.working.as_ref()?,
            node: NodeId(safekeeper.config().node_id),
            archive: backup.archive_of(timeline),
        })
    }

    async fn run(&self, known: &mut Known) -> Result<(), BackupError> {
        let view = self.timeline.view().borrow().clone();
        let Some(state) = &view.state else { return Ok(()) };
        let mut members = state.membership.old.clone();
        members.extend(state.membership.new.iter().flatten());
        if !members.contains(&self.node) {
            return Ok(());
        }
        let answers = self.reports(&members, &view, state.backup).await;
        // What a member uploads to another store, as after a typing error, is not in this one.
        let is_here = |store: u32| store == 0 || store == self.backup.store_hash();
        let here = answers.iter().filter(|(_, store)| is_here(*store));
        let candidates: Vec<Report> = here.map(|(report, _)| report.clone()).collect();
        let reports: Vec<Report> = answers.into_iter().map(|(report, _)| report).collect();
        let failures = known.failures(&candidates, self.backup.interval());
        let elected = plan::elect(self.timeline.name.1, &members, &candidates, SLACK_BYTES, failures);
        self.timeline
            .change_backup_status(|status| status.uploader = elected);
        let consumed = plan::consumed(&members, &reports);
        if elected == Some(self.node) {
            // Stops a site that was cut off and is still committing. Its uploads cannot reach the recovered site's epoch.
            if self.backup.is_superseded().await? {
                return Ok(());
            }
            known.compared = known.compared.max(state.backup);
            self.upload(known).await?;
        } else {
            known.tail = None;
            let told = candidates.iter().map(|report| report.backup).max();
            self.notify(RetentionUpdate::BackedUp(told.unwrap_or(Lsn::INVALID)))
                .await;
        }
        known.founded |= elected.is_some();
        if let Some(consumed) = consumed {
            // What the proposer allowed is forgotten at a restart, and misses a member that caught up after it left.
            let flushed = plan::flushed_by_all(&members, &reports);
            self.notify(RetentionUpdate::FlushedByAll(flushed)).await;
            known.removal_done = self.allow_removal(known, consumed).await? && flushed >= known.allowed.1;
        }
        if known.expiry_is_due(self.backup)
            && let Some(unneeded) = plan::unneeded(&members, &reports, state.segment_bytes)
        {
            let unneeded = plan::refetched_from(&reports).map_or(unneeded, |from| from.min(unneeded));
            let may_expire = !self.backup.requires_horizons.load(Ordering::Relaxed)
                || plan::knows_horizon(&members, &reports);
            let next = match may_expire && elected == Some(self.node) {
                true => self.expire(unneeded).await?,
                false => Expiry::Never,
            };
            known.expiry_checked = (next != Expiry::Unknown).then(Instant::now);
            // A feed reports to one member only, so the others must poll for a slot that has advanced.
            known.expiry = match self.timeline.activity.is_watched() {
                true => next,
                false => Expiry::Unknown,
            };
        }
        Ok(())
    }

    /// What this node and the others say, each with the hash of its store address.
    async fn reports(&self, members: &BTreeSet<NodeId>, view: &View, backup: Lsn) -> Vec<(Report, u32)> {
        let shards = self.timeline.shards.all().into_iter();
        let own = Report {
            node: self.node,
            works: true,
            commit: view.commit,
            backup,
            shards: shards
                .map(|(shard, progress)| ShardReport {
                    shard,
                    generation: progress.generation,
                    remote_consistent: progress.remote_consistent,
                    fed: self.timeline.activity.is_attached(shard),
                    slots: progress.slots,
                })
                .collect(),
        };
        let others = members.iter().filter(|member| **member != self.node);
        let asked = others.map(|member| {
            self.backup
                .peers
                .ask_with_store(*member, self.timeline.name, self.timeline.epoch)
        });
        let said = futures::future::join_all(asked).await;
        said.into_iter()
            .flatten()
            .chain([(own, self.backup.store_hash())])
            .collect()
    }

    async fn notify(&self, update: RetentionUpdate) {
        // A stopped timeline needs no updates.
        let _ = self.working.notes.send(update).await;
    }

    /// Uploads everything that was committed at the start of this look, and deletes the parts that this supersedes.
    async fn upload(&self, known: &mut Known) -> Result<(), BackupError> {
        let (start, commit) = (self.working.files.start(), self.timeline.view().borrow().commit);
        let mut tail = match known.tail.take() {
            Some(tail) if tail.from >= start => tail,
            _ => Tail {
                from: start,
                objects: self.archive.around(start, Lsn::MAX).await?,
            },
        };
        if tail.objects.is_empty() && start == commit {
            let nothing = Stretch {
                begin: commit,
                end: commit,
                whole: false,
            };
            tail.objects.push(self.put(self.pack(nothing).await?).await?);
        }
        let mut undeleted = Ok(());
        // The remembered tail may lack other members' objects, so a full batch needs a new listing.
        let mut limit = 1;
        loop {
            self.compare(&mut tail, known.compared.max(start)..commit).await?;
            self.tell_coverage(&tail, commit).await;
            let superseded = plan::superfluous(&tail.objects);
            tail.from = covered(tail.from, tail.objects.iter().filter(|object| object.whole));
            // An object beyond `commit` has yet to be compared.
            let kept =
                |object: &WalObject| object.end >= tail.from.min(commit) && !superseded.contains(object);
            tail.objects.retain(kept);
            // Uploads must continue when the store refuses deletions. Parts that remain expire with their segment.
            if let Err(error) = self.delete(&superseded).await {
                undeleted = Err(error);
            }
            let batch = self.next(&tail, commit, limit).await?;
            if batch.is_empty() {
                break;
            }
            let mut packer = Packer::new(batch, self.backup.read_ahead.clone());
            let mut uploaded = Vec::new();
            while let Some(packed) = packer.next(|stretch| self.pack(stretch)).await? {
                let object = self.put(packed).await?;
                known.compared = known.compared.max(object.end);
                uploaded.push(object);
                tail.objects.push(object);
                // Another member takes over if it sees no progress.
                self.tell_coverage(&tail, commit).await;
            }
            if uploaded.iter().any(|object| object.whole) {
                // Other members may have uploaded parts of these segments.
                tail.objects = self.archive.around(tail.from, Lsn::MAX).await?;
                tail.objects.extend(uploaded);
                limit = BATCH_SEGMENTS;
            }
        }
        (known.tail, known.compared) = (Some(tail), commit);
        undeleted
    }

    /// Stops the timeline if the archive has other WAL in `range`. Forgets corrupt objects, so that their WAL is uploaded again.
    async fn compare(&self, tail: &mut Tail, range: std::ops::Range<Lsn>) -> Result<(), BackupError> {
        for object in std::mem::take(&mut tail.objects) {
            match compare::agrees(&self.archive, &object, &self.working.files, range.clone()).await {
                Ok(true) => tail.objects.push(object),
                Ok(false) => {
                    let reason = format!(
                        "{} in object storage has commits that this safekeeper lacks, so its data directory is an old copy; move the safekeepers' directories aside and run `lakebed recover`",
                        self.archive.store().full_path(&self.archive.path(&object))
                    );
                    tracing::error!(timeline = %self.timeline.name.1, reason, "timeline is stopped");
                    self.timeline.end(&reason).await;
                    return Err(BackupError::NotWal(reason));
                }
                Err(BackupError::Blob(BlobError::NotFound(_))) => {}
                Err(error @ (BackupError::Frame { .. } | BackupError::Crypto { .. })) => {
                    tracing::warn!(%error, "an archived WAL object is unusable");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Deletes the expired objects of the archive's first page, and returns when the next one expires.
    async fn expire(&self, unneeded: Lsn) -> Result<Expiry, BackupError> {
        let mut oldest = self.archive.oldest().await?;
        if !self.archive.keys().is_plain() {
            plan::order_upload_times(&mut oldest);
        }
        let retention = i64::try_from(self.backup.config.retention_s).unwrap_or(i64::MAX);
        let limits = (
            self.working.files.start(),
            unneeded
                .min(plan::expiry_limit(&oldest))
                .min(plan::last_page(&oldest)),
        );
        let expired = plan::expired(&oldest, limits, unix_s().saturating_sub(retention));
        if !expired.is_empty() && !self.backup.store.list(HOLDS).await?.is_empty() {
            tracing::info!(timeline = %self.timeline.name.1, "archived WAL does not expire while the store has an object under {HOLDS}/");
            return Ok(Expiry::At(Instant::now()));
        }
        if let Some(end) = expired.iter().map(|object| object.end).max() {
            self.archive.abort_uploads(end).await?;
            self.delete(&expired).await?;
            // The next page may have expired too.
            return Ok(Expiry::Unknown);
        }
        let at = plan::next_to_expire(&oldest, limits).and_then(|written| {
            // A write time in the future means that one of the clocks is wrong, and it may be corrected.
            let age = unix_s().saturating_sub(written).max(0);
            let seconds = retention.saturating_sub(age);
            Instant::now().checked_add(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
        });
        Ok(at.map_or(Expiry::Never, Expiry::At))
    }

    async fn delete(&self, objects: &[WalObject]) -> Result<(), BackupError> {
        let paths = objects.iter().map(|object| self.archive.path(object)).collect();
        self.archive.store().delete_all(paths).await?;
        self.safekeeper
            .metrics()
            .backup_deleted
            .inc_by(objects.len() as u64);
        Ok(())
    }

    async fn tell_coverage(&self, tail: &Tail, commit: Lsn) {
        let backup = self
            .timeline
            .view()
            .borrow()
            .state
            .as_ref()
            .map(|state| state.backup);
        if let Some(backup) = backup {
            let reached = covered(backup.max(tail.from), tail.objects.iter()).min(commit);
            if reached > backup {
                self.notify(RetentionUpdate::BackedUp(reached)).await;
            }
        }
    }

    async fn next(&self, tail: &Tail, commit: Lsn, limit: usize) -> Result<Vec<Stretch>, BackupError> {
        let (files, from, objects) = (self.working.files.clone(), tail.from, tail.objects.clone());
        let batch =
            move || backlog::batch(from..commit, &objects, limit, |at| segment_at(&files, at, commit));
        tokio::task::spawn_blocking(batch).await?
    }

    /// Builds an object's plaintext.
    fn pack(
        &self,
        stretch: Stretch,
    ) -> impl Future<Output = Result<(WalObject, Bytes), BackupError>> + use<> {
        let Stretch { begin, end, whole } = stretch;
        let state = self.timeline.view().borrow().state.clone();
        let (files, node) = (self.working.files.clone(), self.node);
        async move {
            let state = state.ok_or_else(|| BackupError::NotWal("the timeline has no state".to_owned()))?;
            let term = state.term_history.last_log_term(end);
            let plain = tokio::task::spawn_blocking(move || pack(&files, &state, begin, end)).await??;
            Ok((
                WalObject {
                    begin,
                    end,
                    term,
                    node,
                    whole,
                },
                plain.into(),
            ))
        }
    }

    async fn put(&self, (object, plain): (WalObject, Bytes)) -> Result<WalObject, BackupError> {
        let _uploading = self.timeline.activity.uploading.lock().await;
        // A purge stops the timeline and takes this lock before it lists the archive.
        if let Some(reason) = &self.timeline.view().borrow().stopped {
            return Err(BackupError::Worker(format!("the timeline is stopped: {reason}")));
        }
        // Under the lock, so that no plaintext follows the start of encryption.
        let archive = self.archive.clone();
        let bytes = tokio::task::spawn_blocking(move || archive.seal(&object, plain)).await??;
        let stored = bytes.len() as u64;
        match self
            .archive
            .store()
            .put_if_absent(&self.archive.path(&object), bytes)
            .await
        {
            Ok(()) => {}
            // The same node, with another state around the same WAL. It counts if it is whole.
            Err(BlobError::Exists(_)) => self.check(&object).await?,
            Err(error) => return Err(error.into()),
        }
        let metrics = self.safekeeper.metrics();
        metrics.backup_objects.inc();
        metrics.backup_stored_bytes.inc_by(stored);
        metrics.backup_wal_bytes.inc_by(object.end.0 - object.begin.0);
        let now = u64::try_from(unix_s()).ok();
        self.timeline
            .change_backup_status(|status| status.last_upload_unix_s = now);
        Ok(object)
    }

    async fn check(&self, object: &WalObject) -> Result<(), BackupError> {
        let path = self.archive.path(object);
        for frame in self.archive.fetch(object).await?.frames() {
            frame.map_err(|source| BackupError::Frame {
                path: path.clone(),
                source,
            })?;
        }
        // A plaintext upload that timed out may have arrived after the archive was encrypted.
        if !self.archive.keys().is_plain()
            && let Some(encrypted) = self.archive.encrypted_copy(object).await?
        {
            self.archive.store().put(&path, encrypted).await?;
        }
        Ok(())
    }

    /// Lets the acceptor remove WAL that every shard has, once object storage was seen to have whole segments up to
    /// there. Returns whether that is all that may be removed before new WAL arrives.
    async fn allow_removal(&self, known: &mut Known, consumed: Lsn) -> Result<bool, BackupError> {
        let view = self.timeline.view().borrow().clone();
        let Some(state) = &view.state else {
            return Ok(false);
        };
        let keep = known.local_segments(self.backup);
        let first = plan::removable(consumed, view.commit, state.segment_bytes, keep);
        let at = Lsn(first.saturating_mul(state.segment_bytes));
        let is_all = first == plan::removable(Lsn::MAX, view.commit, state.segment_bytes, keep);
        if at <= state.truncate {
            return Ok(is_all);
        }
        let (allowed, target) = known.allowed;
        if at <= allowed {
            // Again: an acceptor forgets it when its disk is full.
            self.notify(RetentionUpdate::Consumed(target)).await;
            return Ok(is_all);
        }
        let files = self.working.files.clone();
        let target = tokio::task::spawn_blocking(move || boundary::at_or_below(&files, at))
            .await??
            .lsn;
        if target <= state.truncate {
            return Ok(is_all);
        }
        let mut objects = self.archive.around(state.truncate, target).await?;
        if !objects
            .iter()
            .any(|object| object.whole && object.begin <= state.truncate)
        {
            // The start of the archive tells expiry from a gap.
            objects.extend(self.archive.oldest().await?.into_iter().map(|(object, _)| object));
        }
        if plan::archived(state.truncate, &objects) >= target {
            self.notify(RetentionUpdate::Consumed(target)).await;
            known.allowed = (at, target);
            Ok(is_all)
        } else {
            // The next upload checks all local WAL, and replaces an object that was lost.
            known.tail = None;
            Ok(false)
        }
    }
}

/// The segment that begins at the boundary `whole`, up to where whole objects reach.
fn segment_at(files: &WalFiles, whole: Lsn, commit: Lsn) -> Result<Segment, BackupError> {
    let segment_bytes = u64::from(files.format().segment_bytes);
    let mut number = whole.segment_number(segment_bytes) + 1;
    // More than one step where a record is longer than a segment.
    while let Some(border) = number
        .checked_mul(segment_bytes)
        .map(Lsn)
        .filter(|border| *border <= commit)
    {
        let end = boundary::at_or_below(files, border)?.lsn;
        if end > whole {
            return Ok(Segment {
                begin: whole,
                end: Some(end),
            });
        }
        number += 1;
    }
    Ok(Segment {
        begin: whole,
        end: None,
    })
}

fn unix_s() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| i64::try_from(since.as_secs()).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests;
