//! What remains in memory of a timeline that is *closed*, and how it is opened from that again.
//!
//! Only a timeline that has stored everything is closed. It continues with the same claim, history and layer numbers, so
//! opening it needs nothing from object storage but evicted metadata layers.

use std::collections::BTreeSet;
use std::sync::{Arc, MutexGuard, PoisonError, Weak};

use futures::FutureExt;
use lakebed_layer::{LayerId, LayerMap};
use tokio::time::Instant;

use super::claim::ClaimState;
use super::history::History;
use super::layer_set::layer_store;
use super::manifests::{ClosedManifests, ManifestWriter};
use super::warm_up::Prefetch;
use super::{Identity, Storage, Timeline, TimelineError};
use crate::metrics::Tally;
use crate::storage::layer_handle::LayerHandle;
use crate::storage::layer_store::LayerStore;
use crate::storage::manifest::Parent;
use crate::storage::manifest_copy::ManifestCopy;

/// What a timeline's tasks have left to do. It outlasts them, so that closing the timeline postpones nothing for ever.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Chores {
    /// Compaction has found nothing to do since it last woke.
    pub is_compacted: bool,
    pub prefetch: Prefetch,
    /// A layer was read since the list of such layers was stored.
    pub is_read: bool,
    pub sweep_at: Option<Instant>,
    /// When an unclaimed timeline that holds archived WAL is claimed.
    pub claim_at: Option<Instant>,
}

#[derive(Debug)]
pub(crate) struct ClosedTimeline {
    pub identity: Identity,
    pub parent: Option<Parent>,
    /// The layers on local disk, which still count towards its budget and can be evicted.
    handles: Box<[Arc<LayerHandle>]>,
    pub plaintext_objects: u64,
    manifests: ClosedManifests,
    history: History,
    chores: Chores,
    /// It lives while a local layer or a cancelled compaction uses it. A second one would give out the same layer numbers.
    files: Weak<LayerStore>,
    next_layer_number: u64,
    tally: Option<Arc<Tally>>,
}

impl ClosedTimeline {
    /// Whether a former owner may still store manifests.
    pub fn is_unfenced(&self) -> bool {
        self.manifests.claim == ClaimState::Unfenced
    }

    pub fn history(&self) -> &History {
        &self.history
    }

    pub fn layer_map(&self) -> Arc<LayerMap> {
        self.manifests.newest().map
    }

    pub fn local_layers(&self) -> BTreeSet<LayerId> {
        let local = self.handles.iter().filter(|handle| handle.is_local());
        local.map(|handle| handle.desc.id).collect()
    }

    /// Loads the catalogue again. It stores nothing, so the result may be dropped.
    pub async fn open(
        &self,
        parent: Option<Arc<Timeline>>,
        storage: Storage,
        copy: ManifestCopy,
    ) -> Result<Arc<Timeline>, TimelineError> {
        let parent = parent.zip(self.parent.map(|parent| parent.lsn));
        assert_eq!(parent.is_some(), self.parent.is_some(), "a branch has its parent");
        let (manifests, map) = ManifestWriter::reopen(&self.identity, &storage.store, &self.manifests, copy)?;
        // Not from the manifests' sequence number: a restart may claim one that a failed commit has used.
        let new_files = || {
            layer_store(
                &self.identity,
                &storage,
                manifests.place(),
                self.next_layer_number,
            )
        };
        let files = self.files.upgrade().unwrap_or_else(new_files);
        let timeline = Timeline::assemble(
            self.identity.clone(),
            parent,
            storage,
            manifests,
            self.history.clone(),
            None,
            Some(files.clone()),
        );
        timeline.layers.load(map, &self.handles).await?;
        // Loading is no read, after which the list of recently read layers would be stored again.
        if timeline.forget_data_keys() {
            files.layer_opened().now_or_never();
        }
        timeline.encryptor.set_plaintext_objects(self.plaintext_objects);
        *timeline.chores() = Chores {
            is_compacted: false,
            ..self.chores
        };
        if let Some(tally) = &self.tally {
            timeline.tally.get_or_init(|| tally.clone());
        }
        Ok(timeline)
    }
}

impl Timeline {
    pub(crate) fn chores(&self) -> MutexGuard<'_, Chores> {
        self.chores.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// When its tasks next have work, if nothing else happens.
    pub(crate) fn next_chore(&self) -> Option<Instant> {
        let chores = *self.chores();
        let claim_at = chores.claim_at.filter(|_| self.claim().is_pending());
        chores.sweep_at.into_iter().chain(claim_at).min()
    }

    /// Whether it has stored everything, and has no lease and no work in progress.
    pub(crate) fn is_at_rest(&self) -> bool {
        let chores = *self.chores();
        chores.is_compacted
            && chores.prefetch != Prefetch::Now
            && !chores.is_read
            && self.next_chore().is_none_or(|at| at > Instant::now())
            && !self.claim().is_awaited()
            && self.writer.is_flushed(self.disk_consistent())
            && self.retention.is_at_rest()
            && !self.detacher.is_detaching()
    }

    /// If it is at rest, passes what remains of it to `replace`, and ends if that returns true. The caller has the only
    /// reference in use, and `replace` must check that this is still so.
    pub(crate) fn close(&self, replace: impl FnOnce(ClosedTimeline) -> bool) -> bool {
        // A flush or claim whose caller was cancelled may still run.
        let Some(mut manifests) = self.layers.try_lock() else {
            return false;
        };
        let handles = self.handles();
        if !self.is_at_rest() || handles.iter().any(|it| it.is_downloading()) || !self.forget_data_keys() {
            return false;
        }
        // Work has come since its tasks were stopped. They compact when they start, so only a sweep needs its notification.
        if self.common.compaction_due.notified().now_or_never().is_some() || self.layers.is_sweep_due() {
            return false;
        }
        let Some(closed_manifests) = manifests.close() else {
            return false;
        };
        // Even a dead reference keeps memory, and without layers there was no compaction.
        let files = (!handles.is_empty()).then(|| self.layers.weak_files());
        let closed = ClosedTimeline {
            identity: self.identity.clone(),
            parent: manifests.header().parent,
            handles: handles.into_iter().filter(|handle| handle.is_local()).collect(),
            plaintext_objects: self.encryptor.plaintext_objects(),
            manifests: closed_manifests,
            history: self.retention.read().clone(),
            chores: *self.chores(),
            files: files.unwrap_or_default(),
            next_layer_number: self.layers.files().next_number(),
            tally: self.tally.get().cloned(),
        };
        let is_replaced = replace(closed);
        if is_replaced {
            manifests.mark_deleted();
        }
        is_replaced
    }
}
