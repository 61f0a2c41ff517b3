//! A timeline's layers, and the commits that change them.
//!
//! A commit follows [`durable_steps`]: it uploads the new layers, stores a manifest that names them, and only then shows
//! them to reads. An obsolete layer's object stays until every manifest that names it is deleted ([`LayerSet::sweep`]).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt};
use lakebed_layer::format::{Codec, LayerWriter};
use lakebed_layer::{
    Base, Durable, Edit, LayerDesc, LayerId, LayerKind, LayerMap, MapError, ReadPoints, Revision,
    durable_steps,
};
use lakebed_types::{Generation, Lsn, PageKey, TimelineId};
use tokio::sync::{Mutex, MutexGuard, Notify, OwnedMutexGuard, watch};

use super::claim::{Claim, ClaimState};
use super::history::Retention;
use super::manifests::{Header, ManifestWriter};
use super::{Common, Identity, Layers, Link, METADATA_LAYERS_AT_ONCE, State, Storage, TimelineError};
use crate::catalogue::{Catalogue, Encoded};
use crate::clock::unix_micros;
use crate::storage::layer_handle::LayerHandle;
use crate::storage::layer_store::{LayerSink, LayerStore, LayerStoreError};
use crate::storage::manifest::Place;

/// While compaction is busy, sweeps and whole manifests follow this many times within `rewind_s`.
const REWIND_STEPS: u64 = 8;
const SHORTEST_REWIND_STEP: Duration = Duration::from_secs(10);
/// Fewer obsolete layers cost less than frequent sweeps would.
const MANY_OBSOLETE_LAYERS: usize = 32;

/// The sources of a read after the memtables. A detach replaces the parent by layers, so both change together.
#[derive(Debug)]
pub(super) struct Committed {
    layers: Arc<Layers>,
    parent: Option<Arc<Link>>,
}

impl Committed {
    pub fn new(parent: Option<Link>) -> Committed {
        Committed {
            layers: Arc::default(),
            parent: parent.map(Arc::new),
        }
    }

    pub fn layers(&self) -> Arc<Layers> {
        self.layers.clone()
    }

    pub fn parent(&self) -> Option<Arc<Link>> {
        self.parent.clone()
    }
}

/// A layer that is uploaded, and so can be evicted, but not committed. Dropping it before its commit abandons it.
#[derive(Debug)]
pub(super) struct Staged {
    handle: Arc<LayerHandle>,
    common: Arc<Common>,
}

impl Drop for Staged {
    fn drop(&mut self) {
        if self.common.layers().map.get(self.handle.desc.id).is_none() {
            self.handle.retire();
        }
    }
}

pub(super) fn layer_store(
    identity: &Identity,
    storage: &Storage,
    place: &Place,
    first_number: u64,
) -> Arc<LayerStore> {
    let local = (storage.directory.clone(), storage.disk.clone());
    let numbers = (identity.generation, first_number);
    Arc::new(LayerStore::new(
        local,
        storage.store.clone(),
        place.directory(),
        numbers,
    ))
}

/// Writes, commits and deletes layers.
#[derive(Debug)]
pub(super) struct LayerSet {
    common: Arc<Common>,
    retention: Arc<Retention>,
    files: Arc<LayerStore>,
    /// Held throughout a commit, so that there is one at a time.
    manifests: Arc<Mutex<ManifestWriter>>,
    disk_consistent: watch::Sender<Lsn>,
    /// Notified when a manifest has superseded another.
    sweep_due: Notify,
    claim: Arc<Claim>,
}

impl LayerSet {
    pub fn new(
        common: &Arc<Common>,
        retention: &Arc<Retention>,
        manifests: ManifestWriter,
        storage: Storage,
        files: Option<Arc<LayerStore>>,
    ) -> Arc<Self> {
        let new_files = || {
            layer_store(
                &common.identity,
                &storage,
                manifests.place(),
                manifests.first_layer_number(),
            )
        };
        Arc::new(LayerSet {
            common: common.clone(),
            retention: retention.clone(),
            files: files.unwrap_or_else(new_files),
            disk_consistent: watch::Sender::new(manifests.header().disk_consistent),
            claim: manifests.shared_claim(),
            manifests: Arc::new(Mutex::new(manifests)),
            sweep_due: Notify::new(),
        })
    }

    /// Installs the layers of a manifest, and loads the catalogue from them. Some may have a handle already.
    pub async fn load(&self, map: Arc<LayerMap>, handles: &[Arc<LayerHandle>]) -> Result<(), TimelineError> {
        let map = map.with_safe_dates().map_or(map, Arc::new);
        let mut open = BTreeMap::from_iter(handles.iter().map(|handle| (handle.desc.id, handle.clone())));
        for desc in map.layers() {
            open.entry(desc.id)
                .or_insert_with(|| match self.common.fetcher.provisional() {
                    Some(_) => LayerHandle::of_provisional(desc, &self.files),
                    None => LayerHandle::of_stored(desc, &self.files),
                });
        }
        let layers = Arc::new(Layers { map, open });
        // A shard that was split off shard 0 has layers with the whole catalogue.
        let whole = self.common.identity.shard.keeps_catalogue();
        let read = |id: LayerId| {
            let layers = layers.clone();
            async move {
                match self.common.fetcher.provisional() {
                    Some(_) => layers.sections(id),
                    None => self.common.fetcher.obtaining(|| layers.sections(id)).await,
                }
            }
        };
        let reads: Vec<_> = layers.map.catalogue().iter().copied().map(read).collect();
        let mut reads = futures::stream::iter(reads).buffered(METADATA_LAYERS_AT_ONCE);
        while let Some(sections) = reads.try_next().await? {
            let load = |own: &mut Catalogue| own.load(sections, |entry| whole || entry.is_of_lives());
            self.common.catalogue.change(load)?;
        }
        self.common.write(|state| state.committed.layers = layers);
        Ok(())
    }

    pub fn claim(&self) -> &Claim {
        &self.claim
    }

    pub async fn ensure_claimed(self: &Arc<Self>) -> Result<(), TimelineError> {
        if self.claim.state() == ClaimState::Claimed {
            return Ok(());
        }
        let mut manifests = self.lock().await;
        // Spawned, so that the write of a cancelled caller cannot follow the timeline's deletion.
        let done = tokio::spawn(async move { manifests.claim().await }).await;
        done.map_err(|error| TimelineError::Internal(format!("a claim: {error}")))?
    }

    pub fn announce_claim(&self) {
        self.sweep_due.notify_one();
        self.disk_consistent.send_modify(|_| {});
    }

    pub fn try_supersede(&self, by: Generation) -> bool {
        let idle = self.try_lock();
        idle.map(|mut manifests| manifests.mark_superseded(by)).is_some()
    }

    pub fn files(&self) -> &LayerStore {
        &self.files
    }

    pub fn weak_files(&self) -> Weak<LayerStore> {
        Arc::downgrade(&self.files)
    }

    pub fn map(&self) -> Arc<LayerMap> {
        self.common.read(|state| state.committed.layers.map.clone())
    }

    pub fn handles(&self) -> Vec<Arc<LayerHandle>> {
        self.common.layers().open.values().cloned().collect()
    }

    pub fn disk_consistent(&self) -> Lsn {
        *self.disk_consistent.borrow()
    }

    pub fn watch_disk_consistent(&self) -> watch::Receiver<Lsn> {
        self.disk_consistent.subscribe()
    }

    /// Excludes other commits, sweeps and the timeline's deletion.
    pub async fn lock(&self) -> OwnedMutexGuard<ManifestWriter> {
        self.manifests.clone().lock_owned().await
    }

    pub fn try_lock(&self) -> Option<MutexGuard<'_, ManifestWriter>> {
        self.manifests.try_lock().ok()
    }

    /// Starts a layer on local disk.
    pub fn begin_layer(&self, kind: LayerKind) -> Result<LayerWriter<LayerSink>, TimelineError> {
        let (id, sink) = self.files.begin().map_err(LayerStoreError::Create)?;
        Ok(LayerWriter::new(sink, id, kind, Codec::of(kind))?)
    }

    /// Completes a layer on local disk.
    pub fn finish_layer(
        &self,
        writer: LayerWriter<LayerSink>,
        lsns: RangeInclusive<Lsn>,
        sections: &[Bytes],
    ) -> Result<LayerDesc, TimelineError> {
        let (sink, desc) = writer.finish(*lsns.start(), *lsns.end(), sections)?;
        self.files.seal(desc.id, sink)?;
        Ok(desc)
    }

    /// Writes a catalogue layer to local disk.
    pub fn write_catalogue(
        &self,
        entries: &Encoded,
        lsns: RangeInclusive<Lsn>,
    ) -> Result<LayerDesc, TimelineError> {
        let writer = self.begin_layer(LayerKind::Catalogue)?;
        self.finish_layer(writer, lsns, &entries.to_sections())
    }

    /// Deletes the files of layers that were not committed.
    pub fn discard(&self, new: &[LayerDesc]) {
        let ids: Vec<LayerId> = new.iter().map(|desc| desc.id).collect();
        self.files.remove_local(&ids);
    }

    /// Uploads layers of an import and adds them without a manifest. The caller holds [`LayerSet::lock`].
    pub async fn add_imported(&self, new: &[LayerDesc]) -> Result<(), TimelineError> {
        let mut layers = Layers::clone(&self.common.layers());
        layers.map = Arc::new(layers.map.apply(&Edit::Flush(new.to_vec()))?.0);
        for desc in new {
            layers.open.insert(desc.id, self.upload(desc).await?);
        }
        let layers = Arc::new(layers);
        self.common.write(|state| state.committed.layers = layers);
        Ok(())
    }

    /// Takes the imported layers of another set with the same directory. This one must be empty.
    pub fn adopt(&self, other: &LayerSet) {
        let layers = other.common.layers();
        self.files.continue_at(other.files.next_number());
        self.common.write(|state| state.committed.layers = layers);
    }

    async fn upload(&self, desc: &LayerDesc) -> Result<Arc<LayerHandle>, TimelineError> {
        self.files.upload(desc).await?;
        Ok(LayerHandle::of_new(desc, &self.files)?)
    }

    /// Uploads a sealed layer before its commit, and verifies the object.
    pub async fn stage(&self, desc: &LayerDesc) -> Result<Staged, TimelineError> {
        let mut manifests = self.lock().await;
        let upload = async {
            manifests.claim().await?;
            let staged = Staged {
                handle: self.upload(desc).await?,
                common: self.common.clone(),
            };
            manifests.stage(&staged.handle);
            staged.handle.close();
            self.files.verify_upload(desc).await?;
            Ok(staged)
        };
        upload.await.inspect_err(|_| self.discard(&[*desc]))
    }

    /// Replaces the frozen memtable, which ends at `last`, by the `new` layers.
    pub async fn commit_flush(
        &self,
        manifests: &mut ManifestWriter,
        new: &[LayerDesc],
        last: Lsn,
    ) -> Result<(), TimelineError> {
        let mut header = manifests.header().clone();
        // A deferred rise of the horizon becomes durable now.
        header.horizon = header.horizon.max(self.retention.horizon());
        header.disk_consistent = last;
        let drop_frozen = |state: &mut State| state.memtables.drop_frozen();
        if new.is_empty() {
            self.store(manifests, header, &self.map(), &[]).await?;
            self.common.write(drop_frozen);
        } else {
            let steps = |map: &LayerMap| durable_steps(map, &Edit::Flush(new.to_vec()), new);
            let done = self.commit(manifests, header, steps, new, drop_frozen).await;
            done.inspect_err(|_| self.discard(new))?;
        }
        self.disk_consistent.send_replace(last);
        Ok(())
    }

    /// Replaces a compaction's input by the `new` layers.
    pub async fn commit_compaction(&self, edit: Edit, new: &[LayerDesc]) -> Result<(), TimelineError> {
        self.commit_map(|map| durable_steps(map, &edit, new), new).await
    }

    pub async fn commit_revision(&self, revision: &Revision) -> Result<(), TimelineError> {
        self.commit_map(|map| revision.durable_steps(map), revision.new_layers())
            .await
    }

    /// Commits a change of the layers alone.
    async fn commit_map(
        &self,
        steps: impl FnOnce(&LayerMap) -> Result<Vec<Durable>, MapError>,
        new: &[LayerDesc],
    ) -> Result<(), TimelineError> {
        let mut manifests = self.lock().await;
        let header = manifests.header().clone();
        let done = self.commit(&mut manifests, header, steps, new, |_| {}).await;
        done.inspect_err(|_| self.discard(new))
    }

    /// Commits the base of the pages before `next`. The last range has no `next`: it also unlinks the parent, and passes
    /// the link to `detached` under the state lock.
    pub async fn commit_base(
        &self,
        base: Base,
        next: Option<PageKey>,
        detached: impl FnOnce(Option<Arc<Link>>),
    ) -> Result<(), TimelineError> {
        let new: Vec<LayerDesc> = base.pages.into_iter().chain(base.catalogue).collect();
        let mut manifests = self.lock().await;
        let mut header = manifests.header().clone();
        (header.based, header.parent) = (next, next.and(header.parent));
        let unlink = |state: &mut State| {
            if next.is_none() {
                detached(state.committed.parent.take());
            }
        };
        let steps = |map: &LayerMap| durable_steps(map, &Edit::Base(base), &new);
        let done = self.commit(&mut manifests, header, steps, &new, unlink);
        done.await.inspect_err(|_| self.discard(&new))
    }

    /// Uploads the `new` layers and stores a manifest. Reads then see the edit and the effect of `and` together.
    /// The caller may be cancelled at any await, so nothing changes in memory before the manifest is stored.
    async fn commit(
        &self,
        manifests: &mut ManifestWriter,
        header: Header,
        steps: impl FnOnce(&LayerMap) -> Result<Vec<Durable>, MapError>,
        new: &[LayerDesc],
        and: impl FnOnce(&mut State),
    ) -> Result<(), TimelineError> {
        // Before anything is uploaded.
        manifests.claim().await?;
        let layers = self.common.layers();
        let steps = steps(&layers.map)?;
        let removed = steps.iter().filter_map(|step| match step {
            Durable::Remove(id) => Some(*id),
            _ => None,
        });
        let removed: Vec<LayerId> = removed.collect();
        let (mut open, mut and) = (layers.open.clone(), Some(and));
        for step in steps {
            match step {
                Durable::Store(id) => {
                    for desc in new.iter().filter(|desc| desc.id == id) {
                        let handle = match manifests.unstage(id) {
                            Some(handle) => handle,
                            None => self.upload(desc).await?,
                        };
                        open.insert(id, handle);
                        manifests.uploaded(id);
                    }
                }
                Durable::Commit(mut map) => {
                    // The manifest that drops page versions also says so, for every later owner.
                    if let Some(lsn) = self.trim() {
                        map.mark_trimmed(lsn);
                    }
                    let map = Arc::from(map);
                    self.store(manifests, header.clone(), &map, &removed).await?;
                    // Nothing may fail from here on: what the manifest calls gone must not be named again.
                    open.retain(|id, _| map.get(*id).is_some());
                    let layers = Layers {
                        map,
                        open: std::mem::take(&mut open),
                    };
                    self.common.write(|state| {
                        state.committed.layers = Arc::new(layers);
                        and.take().into_iter().for_each(|and| and(state));
                    });
                    // Only now are the new layers among the timeline's handles.
                    self.files.note_opened();
                }
                // Its object stays until no manifest names it.
                Durable::Remove(id) => layers.open.get(&id).into_iter().for_each(|old| old.retire()),
            }
        }
        Ok(())
    }

    async fn store(
        &self,
        manifests: &mut ManifestWriter,
        header: Header,
        map: &Arc<LayerMap>,
        removed: &[LayerId],
    ) -> Result<(), TimelineError> {
        manifests.claim().await?;
        manifests.limit_differences(self.rewind_step(), !removed.is_empty());
        if manifests.has_written() {
            self.sweep_due.notify_one();
        }
        let leases = self.retention.read().leases_below(header.horizon);
        manifests.store(header, map, removed, leases).await
    }

    pub async fn add_branch(&self, branch: TimelineId, lsn: Lsn) -> Result<(), TimelineError> {
        let mut manifests = self.lock().await;
        if manifests.header().branches.get(&branch) == Some(&lsn) {
            return Ok(());
        }
        self.retention.check_kept(lsn)?;
        self.retention.check_untrimmed(lsn)?;
        let mut header = manifests.header().clone();
        header.branches.insert(branch, lsn);
        self.store_branches(&mut manifests, header).await
    }

    /// Calls `removed` if the branch existed, before any other commit.
    pub async fn remove_branch(
        &self,
        branch: TimelineId,
        removed: impl FnOnce(),
    ) -> Result<(), TimelineError> {
        let mut manifests = self.lock().await;
        self.retention.write().abort_branch(branch);
        if manifests.header().branches.contains_key(&branch) {
            let mut header = manifests.header().clone();
            header.branches.remove(&branch);
            self.store_branches(&mut manifests, header).await?;
            removed();
            self.common.compaction_due.notify_one();
        }
        Ok(())
    }

    async fn store_branches(
        &self,
        manifests: &mut ManifestWriter,
        header: Header,
    ) -> Result<(), TimelineError> {
        self.store(manifests, header.clone(), &self.map(), &[]).await?;
        self.retention.write().set_branches(header.branches);
        Ok(())
    }

    /// With `may_defer`, a small step of the horizon is left to the next flush.
    pub async fn advance_history(&self, may_defer: bool) -> Result<(), TimelineError> {
        let mut manifests = self.lock().await;
        let horizon = self.retention.advance(self.disk_consistent());
        if horizon <= manifests.header().horizon || manifests.flushed().is_none() {
            return Ok(());
        }
        let mut header = manifests.header().clone();
        let schedule = &self.common.flush_schedule;
        if may_defer && schedule.can_defer_horizon(header.horizon, horizon, header.disk_consistent) {
            return Ok(());
        }
        header.horizon = horizon;
        self.store(&mut manifests, header, &self.map(), &[]).await
    }

    /// The LSNs that compaction must keep readable. The lock excludes a branch that is half added.
    pub async fn read_points(&self) -> ReadPoints {
        let manifests = self.lock().await;
        self.retention.read_points(manifests.header().horizon)
    }

    /// Has compaction remove the page versions after `lsn`, and returns whether none is left.
    pub async fn trim_after(&self, lsn: Lsn) -> bool {
        // The lock excludes a branch that is half added.
        let _manifests = self.lock().await;
        self.retention.write().begin_trim(lsn, std::time::Instant::now());
        self.common.compaction_due.notify_one();
        self.map()
            .layers()
            .all(|desc| desc.kind == LayerKind::Catalogue || desc.last <= lsn)
    }

    /// The LSN after which compaction removes all page versions.
    pub fn trim(&self) -> Option<Lsn> {
        self.retention.read().trim()
    }

    /// Replaces a plaintext object by its encrypted copy.
    pub async fn encrypt_object(&self, id: LayerId, bytes: u64) -> Result<(), TimelineError> {
        let copy = self.files.encrypted_copy(id, bytes).await?;
        // Sweeps and deletions take the lock too, so the upload cannot bring back an object that they removed.
        let manifests = self.lock().await;
        manifests.check_owner()?;
        manifests.place().current(self.common.identity.generation).await?;
        Ok(self.files.replace_object((id, bytes), &copy).await?)
    }

    pub async fn manifest_superseded(&self) {
        self.sweep_due.notified().await;
    }

    /// Whether [`LayerSet::manifest_superseded`] would return at once.
    pub fn is_sweep_due(&self) -> bool {
        let due = self.sweep_due.notified().now_or_never();
        due.inspect(|()| self.sweep_due.notify_one()).is_some()
    }

    fn rewind(&self) -> Duration {
        // Ages are compared in whole seconds.
        Duration::from_secs(self.common.thresholds.rewind_seconds.saturating_add(2))
    }

    fn rewind_step(&self) -> Duration {
        Duration::from_secs(self.common.thresholds.rewind_seconds / REWIND_STEPS).max(SHORTEST_REWIND_STEP)
    }

    pub async fn sweep_interval(&self) -> Duration {
        match self.lock().await.obsolete_layers().count() >= MANY_OBSOLETE_LAYERS {
            true => self.rewind_step().min(self.rewind()),
            false => self.rewind(),
        }
    }

    pub async fn obsolete_layers_expire(&self) -> Option<Duration> {
        let manifests = self.lock().await;
        let left = self.rewind().saturating_sub(manifests.age());
        manifests.has_obsolete_layers().then_some(left)
    }

    pub async fn sweep(&self, copies: bool) -> Result<usize, TimelineError> {
        let mut manifests = self.lock().await;
        let (mut listed, map) = (manifests.list().await?, self.map());
        let Some((_, newest)) = listed.last() else {
            return Ok(0);
        };
        let keep = i64::try_from(self.common.thresholds.rewind_seconds).unwrap_or(i64::MAX);
        // This node's clock decides when a manifest is stored, never what is deleted.
        let age = (unix_micros() / 1_000_000).saturating_sub(newest.written_unix_s);
        let is_idle = manifests.has_obsolete_layers() && age > keep;
        if is_idle {
            // Ages are measured from the newest manifest, and an idle timeline stores none. A full one needs no older one.
            manifests.end_differences();
            let header = manifests.header().clone();
            self.store(&mut manifests, header, &map, &[]).await?;
            listed = manifests.place().list_with_fences().await?;
        }
        let may_delete = |id| map.get(id).is_none() && (copies || !map.is_copy(id));
        let deleted = manifests
            .delete_expired(&listed, keep, may_delete, &self.files)
            .await?;
        if deleted > 0 && (is_idle || !manifests.has_committed()) && !manifests.has_obsolete_layers() {
            // Otherwise every later owner would claim the timeline to delete the same layers.
            let header = manifests.header().clone();
            self.store(&mut manifests, header, &map, &[]).await?;
        }
        Ok(deleted)
    }
}
