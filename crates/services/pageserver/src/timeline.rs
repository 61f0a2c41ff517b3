//! One timeline of one shard: versions of pages, in memory and in layers, and the catalogue (timeline metadata).
//!
//! ```text
//! ingest ──► active table ──flush──► level-0 layers ──compaction──► current and history layers
//!                 ▲ newest                                                    ▲ oldest
//!                 └──────────── a read goes this way ─────────────────────────┘ and on into the parent at the branch point
//! ```
//!
//! [`Timeline`] assembles these parts, and its methods (`api`) delegate to them. Each part keeps its state private.
//!
//! | Part | Owns | Uses |
//! |---|---|---|
//! | `history::Retention` | horizon, branch points and leases | |
//! | `writer::Writer` | memtables, `last_record` | |
//! | `read::Reader` | index cache, redo | retention |
//! | `layer_set::LayerSet` | layers, parent link, manifests, `disk_consistent` | retention |
//! | `auxiliary::AuxiliaryFiles` | files that no WAL carries | writer, retention |
//! | `flush::Flusher` | | writer, reader, layer set |
//! | `compaction::Compactor` | sizes of dropped pages | reader, layer set |
//! | `detach::Detacher` | progress of a detach | reader, layer set |
//! | `encryption::Encryptor` | count of plaintext objects | layer set |
//!
//! One task ingests; any number read. A record that cannot be ingested stops ingest, and reads continue.
//!
//! # Order of LSNs
//!
//! `start, horizon <= disk_consistent <= end of the frozen memtable <= last_record`, and none of them decreases.
//! `disk_consistent` advances when a manifest is stored, so it is also the remote consistent LSN. Every freeze and
//! manifest asserts this order. A stored manifest or a published batch that breaks it is an error.
//!
//! # Lock order
//!
//! 1. `LayerSet::manifests`, the only lock that is held across I/O;
//! 2. `Common::state`;
//! 3. the catalogue, then the catalogues of ancestors;
//! 4. any one of the others. No lock is taken while one of those is held.
//!
//! A read releases a timeline's `state` before it takes the parent's.

mod api;
mod auxiliary;
mod changes;
pub(crate) mod claim;
pub(crate) mod closed;
pub mod compaction;
pub mod detach;
pub(crate) mod early_layers;
mod encryption;
mod error;
pub mod explain;
mod flush;
mod flush_schedule;
pub mod history;
pub mod image;
mod input;
mod layer_set;
mod manifests;
pub mod obtain;
pub mod read;
mod replayed;
mod tombstones;
mod unchanged;
pub(crate) mod warm_up;
mod writer;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock, RwLock};
use std::time::{Duration, Instant};

use lakebed_blobstore::BlobStore;
use lakebed_fair::Owner;
use lakebed_layer::{ImagePolicy, LayerId, LayerMap, Memtable, PlanPolicy};
use lakebed_redo::Managers;
use lakebed_types::{Generation, Lsn, ShardIdentity, TenantId, TimelineId};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::catalogue::Catalogue;
use crate::catalogue::below::Shared;
use crate::maintenance::background;
use crate::memory::Account;
use crate::metrics::Tally;
use crate::storage::layer_disk::LayerDisk;
use crate::storage::layer_handle::LayerHandle;
use crate::storage::layer_store::LayerStore;
use crate::storage::manifest::{Cluster, Manifest, Parent};
use auxiliary::AuxiliaryFiles;
use closed::Chores;
use compaction::Compactor;
use detach::Detacher;
use encryption::Encryptor;
use flush::Flusher;
use flush_schedule::FlushSchedule;
use history::{History, Retention};
use image::ImageRule;
use layer_set::{Committed, LayerSet};
use manifests::ManifestWriter;
use obtain::Fetcher;
use read::Reader;
use writer::{Memtables, Writer};

pub use changes::Changes;
pub use error::{NotTaken, TimelineError};
pub(crate) use writer::ANY_STOPPED;

/// Catalogue files that are the tier's own and never part of a basebackup begin with this.
pub const OWN_FILES: &str = ".lakebed/";

/// Concurrent downloads of a timeline's metadata layers.
pub(crate) const METADATA_LAYERS_AT_ONCE: usize = 8;

/// What never changes about a timeline.
#[derive(Clone, Debug)]
pub struct Identity {
    /// Tenant.
    pub tenant: TenantId,
    /// Timeline.
    pub timeline: TimelineId,
    /// This node's shard.
    pub shard: ShardIdentity,
    /// Generation of the ownership.
    pub generation: Generation,
    /// Whose WAL it is.
    pub cluster: Cluster,
    /// First LSN of its own history.
    pub start: Lsn,
    /// First LSN that may be read: `start`, but for a timeline that was made of a base backup of a running server,
    /// which is consistent only once the WAL up to the backup's end is replayed. For a major-version upgrade, it is
    /// where the new version's WAL starts.
    pub consistent: Lsn,
}

impl Identity {
    /// The branch that its work is charged to.
    pub(crate) fn owner(&self) -> Owner {
        Owner::new(self.tenant, self.timeline)
    }
}

/// Sizes and rules of storage.
#[derive(Clone, Copy, Debug)]
pub struct Thresholds {
    /// Bytes in memory that make a flush.
    pub flush_bytes: usize,
    /// When a page gets an image, until [`Timeline::set_image_policy`].
    pub images: ImagePolicy,
    /// When layers are merged.
    pub plan: PlanPolicy,
    /// Bytes of index blocks that are kept in memory.
    pub index_cache_bytes: usize,
    /// Manifests are kept for so long after there is a newer one.
    pub rewind_seconds: u64,
    /// A lease is granted for so long.
    pub lease: Duration,
    /// The resident catalogue is thinned when it has so many versions more than twice what was left the last time.
    pub catalogue_versions: usize,
}

impl Thresholds {
    /// The usual rules for tables and layers of this size.
    pub fn of_size(flush_bytes: usize) -> Thresholds {
        Thresholds {
            flush_bytes,
            images: ImagePolicy::default(),
            plan: PlanPolicy {
                layer_bytes: flush_bytes as u64,
                ..PlanPolicy::default()
            },
            index_cache_bytes: 64 << 20,
            rewind_seconds: 3600,
            lease: Duration::from_secs(900),
            catalogue_versions: 10_000,
        }
    }
}

/// The settings and data that the parts of a timeline have in common.
#[derive(Debug)]
struct Common {
    identity: Identity,
    thresholds: Thresholds,
    images: ImageRule,
    fetcher: Fetcher,
    state: RwLock<State>,
    /// It has its own lock, so that branches can read it without taking `state`.
    catalogue: Shared,
    /// Notified when compaction may have new work.
    compaction_due: Notify,
    flush_schedule: FlushSchedule,
    account: Account,
}

/// One lock covers both halves, so that a read finds flushed values in exactly one of them.
#[derive(Debug)]
struct State {
    memtables: Memtables,
    committed: Committed,
}

impl Common {
    fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        // A poisoned lock means that a thread panicked in the middle of a change; the data is not trustworthy then.
        look(&self.state.read().expect("the timeline's state lock is poisoned"))
    }

    fn write<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.write().expect("the timeline's state lock is poisoned");
        let result = change(&mut state);
        self.record_memory(&state);
        result
    }

    fn record_memory(&self, state: &State) {
        let metadata = self.catalogue.ask(Catalogue::memory_bytes);
        self.account.set(state.memtables.buffered_bytes(), metadata);
    }

    fn layers(&self) -> Arc<Layers> {
        self.read(|state| state.committed.layers())
    }

    fn parent(&self) -> Option<Arc<Link>> {
        self.read(|state| state.committed.parent())
    }
}

/// A branch's link to its parent. Reads of the parent hold it, so that a detach can wait for them.
#[derive(Debug)]
pub struct Link {
    /// The parent.
    pub timeline: Arc<Timeline>,
    /// The branch point.
    pub lsn: Lsn,
}

/// The layers as of one commit, local or not.
#[derive(Clone, Debug, Default)]
struct Layers {
    map: Arc<LayerMap>,
    open: BTreeMap<LayerId, Arc<LayerHandle>>,
}

/// What a timeline has, for status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// Bytes in memory tables.
    pub memory_bytes: usize,
    /// Layers.
    pub layers: usize,
    /// Bytes of them.
    pub layer_bytes: u64,
    /// Layers of level 0.
    pub level0: usize,
    /// Layers of history.
    pub history: usize,
    /// Bytes of those.
    pub history_bytes: u64,
    /// Partitions.
    pub partitions: usize,
    /// Layers that were copied when the shard was split off, and are still to be rewritten without what is another shard's.
    pub copies: usize,
    /// Bytes of pages that are gone and that the window does not need any more, as far as they are still in layers.
    pub dead_bytes: u64,
}

/// One timeline of one shard.
#[derive(Debug)]
pub struct Timeline {
    /// What never changes.
    pub identity: Identity,
    common: Arc<Common>,
    retention: Arc<Retention>,
    writer: Arc<Writer>,
    reader: Arc<Reader>,
    layers: Arc<LayerSet>,
    auxiliary: AuxiliaryFiles,
    flusher: Arc<Flusher>,
    compactor: Arc<Compactor>,
    detacher: Arc<Detacher>,
    encryptor: Encryptor,
    /// Notified by readers whose WAL does not arrive.
    stalled: Notify,
    /// Notified repeatedly while a reader waits for WAL, and sooner than `stalled`.
    pub(crate) reader_waits: Notify,
    /// It has no feed, only watches.
    dormant: AtomicBool,
    /// Set when a node runs it.
    pub(crate) tally: OnceLock<Arc<Tally>>,
    chores: Mutex<Chores>,
}

/// Where a timeline is to be kept, and how.
#[derive(Clone, Debug)]
pub struct Storage {
    /// Local directory for its layers.
    pub directory: PathBuf,
    /// The disk that it is on.
    pub disk: Arc<LayerDisk>,
    /// Object storage.
    pub store: BlobStore,
    /// Sizes and rules.
    pub thresholds: Thresholds,
    /// Redo of extensions' records.
    pub managers: Managers,
}

impl Timeline {
    /// A timeline that is not stored anywhere yet. [`Timeline::flush`] stores it.
    pub fn create(
        identity: Identity,
        parent: Option<(Arc<Timeline>, Lsn)>,
        storage: Storage,
    ) -> Arc<Timeline> {
        let link = parent.as_ref().map(|(parent, lsn)| Parent {
            timeline: parent.identity.timeline,
            lsn: *lsn,
        });
        let mut manifests = ManifestWriter::new(&identity, &storage.store, link);
        if parent.as_ref().is_some_and(|(parent, _)| {
            parent.identity.cluster.postgres_major != identity.cluster.postgres_major
        }) {
            manifests.mark_upgraded();
        }
        Self::assemble(
            identity,
            parent,
            storage,
            manifests,
            History::default(),
            None,
            None,
        )
    }

    /// Opens a stored timeline, of which `claimed` is what [`crate::storage::manifest::claim`] gave. Layers of pages stay where they
    /// are; those of the catalogue, which is kept in memory, are fetched if they are missing on local disk.
    ///
    /// # Errors
    /// See [`TimelineError`].
    pub async fn open(
        identity: Identity,
        parent: Option<(Arc<Timeline>, Lsn)>,
        storage: Storage,
        claimed: (Manifest, u64),
    ) -> Result<Arc<Timeline>, TimelineError> {
        let (manifest, sequence) = claimed;
        let manifests = ManifestWriter::claimed(&identity, &storage.store, &manifest, sequence)?;
        Self::load(identity, parent, storage, manifests, manifest).await
    }

    /// As [`Timeline::open`], but the [claim] is left to the first write.
    pub(crate) async fn open_unclaimed(
        identity: Identity,
        parent: Option<(Arc<Timeline>, Lsn)>,
        storage: Storage,
        found: claim::Unclaimed,
    ) -> Result<Arc<Timeline>, TimelineError> {
        let manifests = ManifestWriter::unclaimed(&identity, &storage.store, &found)?;
        Self::load(identity, parent, storage, manifests, found.manifest).await
    }

    async fn load(
        identity: Identity,
        parent: Option<(Arc<Timeline>, Lsn)>,
        storage: Storage,
        manifests: ManifestWriter,
        manifest: Manifest,
    ) -> Result<Arc<Timeline>, TimelineError> {
        let history = restored_history(&identity, &manifest, &storage);
        let timeline = Self::assemble(identity, parent, storage, manifests, history, None, None);
        timeline.layers.files().remove_strangers(&manifest.map);
        timeline.layers.load(manifest.map, &[]).await?;
        if !timeline.claim().is_pending() {
            timeline.announce_claim();
        }
        Ok(timeline)
    }

    /// Opens a timeline from a manifest that was not claimed. It reads only local layers and refuses to store anything.
    pub(crate) async fn open_provisional(
        identity: Identity,
        parent: Option<(Arc<Timeline>, Lsn)>,
        storage: Storage,
        manifest: Manifest,
        closed: CancellationToken,
    ) -> Result<Arc<Timeline>, TimelineError> {
        let mut manifests = ManifestWriter::claimed(&identity, &storage.store, &manifest, 0)?;
        manifests.mark_deleted();
        let history = restored_history(&identity, &manifest, &storage);
        let timeline = Self::assemble(identity, parent, storage, manifests, history, Some(closed), None);
        timeline.layers.load(manifest.map, &[]).await?;
        Ok(timeline)
    }

    fn assemble(
        identity: Identity,
        parent: Option<(Arc<Timeline>, Lsn)>,
        storage: Storage,
        manifests: ManifestWriter,
        history: History,
        provisional: Option<CancellationToken>,
        files: Option<Arc<LayerStore>>,
    ) -> Arc<Timeline> {
        let flushed = manifests.header().disk_consistent;
        let parent = parent.map(|(timeline, lsn)| Link { timeline, lsn });
        let inherited = |link: &Link| {
            Catalogue::of_branch(
                link.timeline.common.catalogue.clone(),
                link.lsn,
                identity.timeline,
            )
        };
        let common = Arc::new(Common {
            identity: identity.clone(),
            thresholds: storage.thresholds,
            images: ImageRule::new(storage.thresholds.images),
            fetcher: Fetcher::new(manifests.place().clone(), identity.generation, provisional),
            catalogue: Shared::new(parent.as_ref().map(inherited).unwrap_or_default()),
            state: RwLock::new(State {
                memtables: Memtables::new(flushed),
                committed: Committed::new(parent),
            }),
            compaction_due: Notify::new(),
            flush_schedule: FlushSchedule::default(),
            account: storage.disk.memory().open_account(),
        });
        let retention = Retention::new(&common, history);
        let writer = Writer::new(&common, flushed);
        let reader = Reader::new(&common, &retention, &storage);
        let layers = LayerSet::new(&common, &retention, manifests, storage, files);
        Arc::new(Timeline {
            auxiliary: AuxiliaryFiles::new(&common, &writer, &retention),
            flusher: Flusher::new(&common, &writer, &reader, &layers),
            compactor: Compactor::new(&common, &reader, &layers),
            detacher: Detacher::new(&common, &reader, &layers),
            encryptor: Encryptor::new(&layers),
            stalled: Notify::new(),
            reader_waits: Notify::new(),
            dormant: AtomicBool::new(false),
            tally: OnceLock::new(),
            chores: Mutex::default(),
            identity,
            common,
            retention,
            writer,
            reader,
            layers,
        })
    }
}

fn restored_history(identity: &Identity, manifest: &Manifest, storage: &Storage) -> History {
    // Holders of the previous owner's leases get time to renew them.
    let quiet_until = Instant::now() + storage.thresholds.lease;
    let has_expired = manifest.horizon > identity.start;
    let horizon = if has_expired { manifest.horizon } else { Lsn(0) };
    History::restored(
        horizon,
        manifest.branches.clone(),
        manifest.leases.clone(),
        quiet_until,
    )
    .with_trim(manifest.map.trimmed())
}

/// A memtable without a limit of its own, because it cannot end in the middle of a batch. Ingest limits its size.
pub(crate) fn empty_table() -> Memtable {
    Memtable::new(usize::MAX)
}

/// Runs background work at a lower priority than reads.
async fn in_background<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> Result<T, TimelineError> + Send + 'static,
) -> Result<T, TimelineError> {
    background::run(name, work)
        .await
        .map_err(TimelineError::Internal)?
}

/// Runs file I/O on a thread that may block.
async fn blocking<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> Result<T, TimelineError> + Send + 'static,
) -> Result<T, TimelineError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| TimelineError::Internal(format!("{name}: {error}")))?
}
