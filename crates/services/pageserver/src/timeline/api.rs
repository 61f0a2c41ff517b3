//! The methods of [`Timeline`], which delegate to its parts. Their contracts are documented here, not on the parts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use lakebed_crypto::KeyError;
use lakebed_layer::{
    Finished, ImagePolicy, LayerId, LayerKind, LayerMap, Memtable, MergeCount, SpareMemory, Unflushed, debt,
};
use lakebed_redo::{Managers, PageBytes};
use lakebed_types::{Generation, Lsn, PAGE_SIZE, PageKey, RelTag, Term, TimelineId};
use tokio::sync::watch;

use super::auxiliary::AuxiliaryFiles;
use super::claim::{Claim, ClaimState};
use super::compaction::{Next, Running, Slice, compact};
use super::detach::{Based, Basing, Detached};
use super::encryption::Encryptor;
use super::explain::{Explained, explain};
use super::flush_schedule::FlushSchedule;
use super::history::{Kept, KeptHistory};
use super::image::{Added, add_image};
use super::obtain::MayMiss;
use super::read::{Cost, Mode, Page, built};
use super::warm_up::{remember_recent, warm_up};
use super::{Changes, Link, NotTaken, Sizes, Timeline, TimelineError};
use crate::catalogue::Catalogue;
use crate::catalogue::below::Shared;
use crate::memory::Account;
use crate::read::page_cache::PageCache;
use crate::storage::layer_handle::LayerHandle;
use crate::storage::layer_store::LayerSink;
use crate::storage::manifest_copy::ManifestCopy;
use crate::time_slices::TimeSlices;

/// Reads.
impl Timeline {
    /// A relation's or SLRU's page at an LSN: zeros if it has no version.
    pub fn page(&self, key: &PageKey, lsn: Lsn) -> Result<Box<PageBytes>, TimelineError> {
        self.page_and_cost(key, lsn).map(|(page, _)| page)
    }

    /// As [`Timeline::page`], with the cost of the read.
    pub fn page_and_cost(&self, key: &PageKey, lsn: Lsn) -> Result<(Box<PageBytes>, Cost), TimelineError> {
        self.reader.page_and_cost(key, lsn)
    }

    /// A page as it is sent to a compute. A cached older version saves redo.
    pub fn page_with(
        &self,
        cache: &PageCache,
        key: &PageKey,
        lsn: Lsn,
    ) -> Result<(Bytes, Cost), TimelineError> {
        let none = self.is_provisional().then(|| PageCache::new(0));
        self.reader.page_with(none.as_ref().unwrap_or(cache), key, lsn)
    }

    /// As [`Timeline::page_with`] for several pages, which share their lookups.
    pub fn pages_with(
        &self,
        cache: &PageCache,
        keys: &[PageKey],
        lsn: Lsn,
    ) -> Vec<Result<(Bytes, Cost), TimelineError>> {
        let pages = self.read_pages(cache, keys, lsn, Mode::default());
        pages.into_iter().map(built).collect()
    }

    pub(crate) fn read_pages(
        &self,
        cache: &PageCache,
        keys: &[PageKey],
        lsn: Lsn,
        mode: Mode,
    ) -> Vec<Result<(Page, Cost), TimelineError>> {
        let none = self.is_provisional().then(|| PageCache::new(0));
        self.reader
            .pages_with(none.as_ref().unwrap_or(cache), keys, lsn, mode)
    }

    /// The encoded control state at an LSN.
    pub fn control(&self, lsn: Lsn) -> Result<Bytes, TimelineError> {
        let read = || self.reader.control(lsn)?.ok_or(TimelineError::NoControl(lsn));
        self.reader.if_kept(lsn, read)
    }

    /// Builds a page as a read does, and reports each step.
    pub fn explain(&self, key: &PageKey, lsn: Lsn) -> Result<Explained, TimelineError> {
        explain(&self.reader, key, lsn)
    }

    /// Queries the catalogue.
    pub fn catalogue<T>(&self, question: impl FnOnce(&Catalogue) -> T) -> T {
        self.common.catalogue.ask(question)
    }

    /// Bytes of all relations at the last record. Absent on shards that do not know sizes.
    pub fn logical_bytes(&self) -> Option<u64> {
        let knows = self.identity.shard.keeps_catalogue();
        knows.then(|| self.catalogue(Catalogue::blocks) * PAGE_SIZE as u64)
    }

    /// Size of a fork.
    pub fn relation_size(&self, rel: RelTag, lsn: Lsn) -> Option<u32> {
        self.catalogue(|catalogue| catalogue.size(rel, lsn))
    }

    /// Redo of extensions' records.
    pub fn managers(&self) -> &Managers {
        self.reader.managers()
    }

    /// Repeats `read`, downloading the layers that it misses. Fails with its error or that of a download.
    pub async fn obtaining<T, E: MayMiss>(&self, read: impl FnMut() -> Result<T, E>) -> Result<T, E> {
        self.common.fetcher.obtaining(read).await
    }

    /// As [`Timeline::obtaining`], after a first attempt that failed with `error`.
    pub async fn obtaining_after<T, E: MayMiss>(
        &self,
        error: E,
        read: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        self.common.fetcher.obtaining_after(error, None, read).await
    }

    /// As [`Timeline::obtaining_after`], with a turn for each attempt: one fetch can wake a thousand reads of a scan.
    pub(crate) async fn obtaining_in_turns<T, E: MayMiss>(
        &self,
        error: E,
        slices: &TimeSlices,
        read: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        self.common
            .fetcher
            .obtaining_after(error, Some(slices), read)
            .await
    }

    /// As [`Timeline::obtaining`], on a thread of the runtime that may block.
    pub fn obtaining_here<T, E: MayMiss>(&self, read: impl FnMut() -> Result<T, E>) -> Result<T, E> {
        self.common.fetcher.obtaining_here(read)
    }

    /// Memory that its index cache uses.
    pub(crate) fn index_cache_bytes(&self) -> usize {
        self.reader.index_cache().bytes()
    }
}

/// Ingest.
impl Timeline {
    /// End of the last ingested record.
    pub fn last_record(&self) -> Lsn {
        self.writer.last_record()
    }

    /// Follows [`Timeline::last_record`].
    pub fn watch_last_record(&self) -> watch::Receiver<Lsn> {
        self.writer.watch_last_record()
    }

    /// Makes changes visible and advances the last record to `end`. The caller limits memory, by waiting while
    /// [`Timeline::memory_bytes`] is too high.
    pub fn publish(&self, mut changes: Changes, end: Lsn) {
        self.publish_from(&mut changes, end);
    }

    /// As [`Timeline::publish`], for a new timeline's first changes and the images that precede them.
    pub fn publish_first(&self, images: Memtable, changes: Changes, end: Lsn) {
        self.writer.publish_first(images, changes, end);
    }

    /// As [`Timeline::publish`]. Empties `changes` and keeps their memory for the next batch.
    pub(crate) fn publish_from(&self, changes: &mut Changes, end: Lsn) {
        self.writer.publish(changes, end);
    }

    /// Marks the timeline as stopped at a record that it cannot ingest.
    pub fn stop(&self, reason: String) {
        self.writer.stop(reason);
    }

    /// Why ingest stopped, if it did.
    pub fn stopped(&self) -> Option<String> {
        self.writer.stopped()
    }

    /// Reports that a reader is waiting and no WAL arrives.
    pub fn complain(&self) {
        self.stalled.notify_waiters();
    }

    /// Returns when a reader complains.
    pub async fn complaint(&self) {
        self.stalled.notified().await;
    }

    /// Whether it waits for WAL without a feed.
    pub fn is_dormant(&self) -> bool {
        self.dormant.load(Ordering::Relaxed)
    }

    pub(crate) fn set_dormant(&self, dormant: bool) {
        self.dormant.store(dormant, Ordering::Relaxed);
        if !dormant {
            self.want_claim();
        }
    }

    /// Bytes in memtables, including their spare memory.
    pub fn memory_bytes(&self) -> usize {
        self.common.read(|state| state.memtables.bytes())
    }

    /// Whether enough is in memory for a flush.
    pub fn wants_flush(&self) -> bool {
        self.common.read(|state| state.memtables.active().bytes()) >= self.common.thresholds.flush_bytes
    }

    /// The input of the flush policy, without its times.
    pub(crate) fn unflushed(&self) -> Unflushed {
        self.writer.unflushed(self.disk_consistent())
    }

    pub(crate) fn flush_schedule(&self) -> &FlushSchedule {
        &self.common.flush_schedule
    }

    /// Its part of the node's memory budget.
    pub(crate) fn account(&self) -> &Account {
        &self.common.account
    }

    /// Frees the write buffers that a flush leaves: spare memory, and a table that has only page images.
    pub(crate) fn release_memory(&self) {
        self.writer.release_memory();
    }

    /// Stores the memtables as layers, and returns when the manifest is stored. A new timeline's first flush stores it even
    /// if it is empty. After an error the changes stay readable, and the next flush tries again.
    pub async fn flush(self: &Arc<Self>) -> Result<(), TimelineError> {
        self.flusher.flush().await
    }

    /// Stores images of an import as a layer at the start LSN, and returns their memory for reuse. The first
    /// [`Timeline::flush`] stores the manifest that names the layer.
    pub async fn store_portion(self: &Arc<Self>, images: Memtable) -> Result<SpareMemory, TimelineError> {
        self.flusher.store_portion(images).await
    }
}

/// Auxiliary files.
impl Timeline {
    pub(crate) fn auxiliary_files(&self) -> &AuxiliaryFiles {
        &self.auxiliary
    }

    /// Stores a file (`None` removes it) as of the last record, unless the shard is retired. Durable after the next flush.
    pub fn put_file(&self, path: String, content: Option<Bytes>) -> Result<(), NotTaken> {
        self.auxiliary.put_file(path, content)
    }

    /// Records that a compute of this term boots or writes. Refused after a later term.
    pub fn compute_term(&self, term: Term) -> Result<(), NotTaken> {
        self.auxiliary.compute_term(term)
    }

    /// Refuses auxiliary files from now on, because the shard that is about to take over would miss them.
    pub fn retire(&self) {
        self.common.write(|state| state.memtables.retire());
    }

    /// Copies the missing files of a retired shard 0 up to `upto`, which this timeline has reached, at their original LSNs.
    /// Returns their number. Durable after the next flush.
    pub fn adopt(&self, former: &Shared, upto: Lsn) -> Result<usize, NotTaken> {
        self.auxiliary.adopt(former, upto)
    }
}

/// Layers.
impl Timeline {
    /// Everything up to here is in object storage.
    pub fn disk_consistent(&self) -> Lsn {
        self.layers.disk_consistent()
    }

    /// Follows [`Timeline::disk_consistent`].
    pub fn watch_disk_consistent(&self) -> watch::Receiver<Lsn> {
        self.layers.watch_disk_consistent()
    }

    /// The layers, as the manifest has them.
    pub fn layer_map(&self) -> Arc<LayerMap> {
        self.layers.map()
    }

    /// Its layers, local or not.
    pub fn handles(&self) -> Vec<Arc<LayerHandle>> {
        self.layers.handles()
    }

    /// Which of its layers are local.
    pub fn local_layers(&self) -> BTreeSet<LayerId> {
        let handles = self.handles();
        let local = handles.iter().filter(|handle| handle.is_local());
        local.map(|handle| handle.desc.id).collect()
    }

    /// Bytes in memory and in layers.
    pub fn sizes(&self) -> Sizes {
        let (map, memory_bytes) = self
            .common
            .read(|state| (state.committed.layers().map.clone(), state.memtables.bytes()));
        let of_kind = |kind| map.layers().filter(move |desc| desc.kind == kind);
        Sizes {
            memory_bytes,
            layers: map.layers().count(),
            layer_bytes: map.layers().map(|desc| desc.bytes).sum(),
            level0: of_kind(LayerKind::Level0).count(),
            history: of_kind(LayerKind::History).count(),
            history_bytes: of_kind(LayerKind::History).map(|desc| desc.bytes).sum(),
            partitions: map.partitions().count(),
            copies: map.copies().count(),
            dead_bytes: self.compactor.dead().total(),
        }
    }

    /// Deletes expired manifests, then the layers that only they named. Returns the number of those layers.
    pub async fn sweep(&self) -> Result<usize, TimelineError> {
        self.sweep_with(true).await
    }

    /// As [`Timeline::sweep`], but the layers that a split has copied stay unless `copies` is set.
    pub(crate) async fn sweep_with(&self, copies: bool) -> Result<usize, TimelineError> {
        self.layers.sweep(copies).await
    }

    /// Returns when a manifest has superseded another since the last call, so that a sweep may find work.
    pub(crate) async fn manifest_superseded(&self) {
        self.layers.manifest_superseded().await;
    }

    /// How soon a sweep should follow a new manifest.
    pub(crate) async fn sweep_interval(&self) -> Duration {
        self.layers.sweep_interval().await
    }

    /// Whether a sweep may delete layers that a split has copied.
    pub(crate) async fn has_obsolete_copies(&self) -> bool {
        let map = self.layer_map();
        map.is_of_split()
            && self
                .layers
                .lock()
                .await
                .obsolete_layers()
                .any(|id| map.is_copy(id))
    }

    /// After how long a sweep can delete the layers that only old manifests name; `None` if there are none.
    pub(crate) async fn obsolete_layers_expire(&self) -> Option<Duration> {
        self.layers.obsolete_layers_expire().await
    }

    /// Downloads recently read layers into free disk space. Returns their number.
    pub async fn warm_up(&self) -> usize {
        warm_up(&self.layers).await
    }

    /// Stores the list of recently read layers, unless it matches `stored`, the result of the previous call.
    pub async fn remember_recent(&self, stored: Vec<LayerId>) -> Vec<LayerId> {
        remember_recent(&self.layers, stored).await
    }

    /// Refuses reads and commits from now on, because the parent of a deleted branch may drop its history. Returns when no
    /// commit is in progress.
    pub async fn end(&self) {
        self.retention.write().mark_deleted();
        self.layers.lock().await.mark_deleted();
    }

    /// Keeps a local copy of the last stored manifest from now on.
    pub(crate) async fn copy_manifests_to(&self, copy: ManifestCopy) {
        self.layers.lock().await.copy_to(copy).await;
    }

    /// See [`Timeline::open_provisional`].
    pub(crate) fn is_provisional(&self) -> bool {
        self.common.fetcher.provisional().is_some()
    }
}

/// Ownership.
impl Timeline {
    pub(crate) fn claim(&self) -> &Claim {
        self.layers.claim()
    }

    /// Fences former owners, unless that is done. Fails if the timeline turns out to be outdated.
    pub(crate) async fn ensure_claimed(&self) -> Result<(), TimelineError> {
        self.layers.ensure_claimed().await
    }

    /// Schedules a sweep, and has a dormant feed report its progress again.
    pub(crate) fn announce_claim(&self) {
        self.layers.announce_claim();
    }

    /// Has the timeline claimed in the background, and the former owners of its ancestors fenced.
    pub(crate) fn want_claim(&self) {
        self.claim().want();
        self.ancestors().for_each(|ancestor| ancestor.claim().note_use());
    }

    /// The parent, its parent, and so on.
    pub(crate) fn ancestors(&self) -> impl Iterator<Item = Arc<Timeline>> + use<> {
        let links = std::iter::successors(self.parent(), |link| link.timeline.parent());
        links.map(|link| link.timeline.clone())
    }

    /// Waits for a commit in progress, and refuses later ones.
    pub(crate) async fn mark_outdated(&self) {
        let _idle = self.layers.lock().await;
        self.claim().set(ClaimState::Outdated);
    }

    /// Refuses commits from now on. Returns false, without an effect, if one is in progress.
    pub(crate) fn try_supersede(&self, by: Generation) -> bool {
        self.layers.try_supersede(by)
    }
}

/// Retention.
impl Timeline {
    /// Fails with [`TimelineError::NotKept`] or [`TimelineError::Deleted`] unless `lsn` can be read.
    pub fn check_kept(&self, lsn: Lsn) -> Result<(), TimelineError> {
        self.retention.check_kept(lsn)
    }

    /// Sets how far the horizon may rise.
    pub fn allow(&self, kept: Kept) {
        // The horizon cannot pass what is flushed.
        self.flush_schedule().request(kept.horizon);
        self.retention.allow(kept);
    }

    /// Where the controllers say that the retained history begins; zero until they do.
    pub(crate) fn watch_committed_horizon(&self) -> watch::Receiver<Lsn> {
        self.retention.watch_committed_horizon()
    }

    /// Expires leases and durably raises the horizon. After an error no history is removed.
    pub async fn advance_history(self: &Arc<Self>) -> Result<(), TimelineError> {
        self.layers.advance_history(false).await
    }

    /// Grants or renews a lease on `lsn`, and returns its duration. Fails if `lsn` is not retained or there are too many leases.
    pub fn lease(&self, lsn: Lsn, holder: &str) -> Result<Duration, TimelineError> {
        self.retention.lease(lsn, holder)
    }

    /// Ends a lease.
    pub fn release(&self, lsn: Lsn, holder: &str) {
        self.retention.release(lsn, holder);
    }

    /// The retained history, for status.
    pub fn kept_history(&self) -> KeptHistory {
        self.retention.kept_history()
    }

    pub(crate) fn lease_count(&self) -> usize {
        self.retention.read().lease_count()
    }

    /// Brings its part of the node's gauges up to date.
    pub(crate) fn tell_kept(&self) {
        self.tally.get().inspect(|tally| tally.update(self));
    }

    /// Retains the auxiliary files at `lsn` for a branch that is about to copy them.
    pub fn begin_branch(&self, branch: TimelineId, lsn: Lsn) {
        self.retention.write().begin_branch(branch, lsn);
    }

    /// Durably keeps `lsn` readable for a branch. Fails if `lsn` is no longer retained.
    pub async fn add_branch(self: &Arc<Self>, branch: TimelineId, lsn: Lsn) -> Result<(), TimelineError> {
        self.layers.add_branch(branch, lsn).await
    }

    /// Whether the manifest lists this branch.
    pub async fn has_branch(&self, branch: TimelineId) -> bool {
        self.layers.lock().await.header().branches.contains_key(&branch)
    }

    /// Durably removes a branch point, so that compaction may drop its versions.
    pub async fn remove_branch(self: &Arc<Self>, branch: TimelineId) -> Result<(), TimelineError> {
        let removed = || self.auxiliary.forget_files_of(branch);
        self.layers.remove_branch(branch, removed).await
    }
}

/// Compaction and images.
impl Timeline {
    /// Returns when history may have expired, or frequently read pages need images.
    pub async fn merges_may_be_due(&self) {
        self.retention.merges_may_be_due().await;
    }

    /// Plans the next step. A detach proceeds only while no compaction is due.
    pub async fn plan_compaction(self: &Arc<Self>) -> Result<Next, TimelineError> {
        match self.compactor.plan_compaction().await? {
            Next::Nothing => Ok(self.detacher.next_base().await?.map_or(Next::Nothing, Next::Base)),
            next => Ok(next),
        }
    }

    /// Whether compaction has the priority of reads, because there are too many level-0 layers.
    pub fn merges_are_late(&self) -> bool {
        self.layers_until_late() == 0
    }

    /// How many more level-0 layers there may be until then.
    pub fn layers_until_late(&self) -> usize {
        self.compactor.layers_until_late()
    }

    /// The layers that await compaction, as a multiple of its threshold.
    pub fn merge_debt(&self) -> usize {
        debt(&self.layers.map(), &self.common.thresholds.plan)
    }

    /// Continues a compaction for about `time`, at low priority unless it is late. After an error, plan it again.
    pub async fn merge_for(
        self: &Arc<Self>,
        running: Box<Running>,
        time: Duration,
    ) -> Result<Slice, TimelineError> {
        self.compactor.merge_for(running, time).await
    }

    /// Commits a compaction's finished layers. An error changes nothing and ends the compaction.
    pub async fn commit_merge(
        self: &Arc<Self>,
        finished: Box<Finished<LayerSink>>,
    ) -> Result<(), TimelineError> {
        self.compactor.commit_merge(finished).await
    }

    /// Compacts catalogue layers into one, without expired versions. An error changes nothing.
    pub async fn merge_catalogue(self: &Arc<Self>, replaced: Vec<LayerId>) -> Result<(), TimelineError> {
        self.compactor.merge_catalogue(replaced).await
    }

    /// Compacts until nothing is due. For tests; the daemon's task is `maintenance::compaction`.
    pub async fn compact(self: &Arc<Self>) -> Result<MergeCount, TimelineError> {
        compact(self).await
    }

    /// When pages get images at present.
    pub fn image_policy(&self) -> ImagePolicy {
        self.common.images.policy()
    }

    /// Changes the policy for later flushes, compactions and reads.
    pub fn set_image_policy(&self, policy: ImagePolicy) {
        self.common.images.set(policy);
    }

    /// Whether a read that replayed so much wants an image.
    pub fn wants_image(&self, cost: &Cost) -> bool {
        cost.since.is_due(&self.image_policy())
    }

    /// Adds an image of the page's newest version, if its chain is long.
    pub fn add_image(&self, key: &PageKey) -> Result<Added, TimelineError> {
        add_image(&self.reader, &self.writer, &self.common.images, key)
    }
}

/// Detaching from the parent.
impl Timeline {
    /// The parent and branch point, for a branch that is not detached.
    pub fn parent(&self) -> Option<Arc<Link>> {
        self.common.parent()
    }

    /// Whether it reads from this timeline, or may have done so a moment ago.
    pub fn hangs_on(&self, timeline: TimelineId) -> bool {
        self.detacher.hangs_on(timeline)
    }

    /// Has the compaction task detach the branch. Idempotent.
    pub fn detach(&self) {
        self.detacher.detach();
    }

    /// Has the compaction task remove the page versions after `lsn`, and returns whether it has. Later LSNs are then refused.
    pub async fn trim(self: &Arc<Self>, lsn: Lsn) -> Result<bool, TimelineError> {
        self.ensure_claimed().await?;
        self.flush().await?;
        Ok(self.layers.trim_after(lsn).await)
    }

    /// The progress of the detach.
    pub fn detached(&self) -> Detached {
        self.detacher.detached()
    }

    /// Continues a range's base for about `time`. After an error, begin the range again.
    pub async fn base_for(
        self: &Arc<Self>,
        basing: Box<Basing>,
        time: Duration,
    ) -> Result<(Box<Basing>, Option<Based>), TimelineError> {
        self.detacher.base_for(basing, time).await
    }

    /// Commits a range's base. The last one unlinks the parent. An error changes nothing.
    pub async fn commit_base(self: &Arc<Self>, based: Based) -> Result<(), TimelineError> {
        self.detacher.commit_base(based).await
    }

    /// Waits for reads of the former parent to end, then removes the branch point there. Retry after an error.
    pub async fn leave_parent(self: &Arc<Self>) -> Result<(), TimelineError> {
        self.detacher.leave_parent().await
    }
}

/// Encryption.
impl Timeline {
    pub(crate) fn encryptor(&self) -> &Encryptor {
        &self.encryptor
    }

    /// Fails while the tenant is encrypted and its key is unavailable. Nothing is served then, not even from memory.
    pub fn check_key(&self) -> Result<(), KeyError> {
        self.reader.check_key()
    }

    /// Returns when [`Timeline::check_key`] succeeds.
    pub(crate) async fn key_available(&self) {
        let keyring = self.layers.files().disk().keyring();
        keyring.available(self.identity.tenant).await;
    }

    /// Drops the data keys and cached indexes of the layers that nobody is reading. Returns whether that was all of them.
    pub(crate) fn forget_data_keys(&self) -> bool {
        let in_use = self.handles().iter().filter(|handle| !handle.close()).count();
        self.reader.index_cache().clear();
        in_use == 0
    }
}
