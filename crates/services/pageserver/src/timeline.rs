//! One timeline of one shard: versions of pages, in memory and in layers, and the catalogue.
//!
//! ```text
//! ingest ──► active table ──flush──► level-0 layers ──compaction──► current and history layers
//!                 ▲ newest                                                    ▲ oldest
//!                 └──────────── a read goes this way ─────────────────────────┘ and on into the parent at the branch point
//! ```
//!
//! * `read`: a page at an LSN, its [`read::Cost`]. `image`: images of pages that reads found with long chains.
//! * `flush`: what is in memory becomes layers. `commit`: a change of the layers becomes durable, in object storage.
//! * `history`: what is kept of what was, for whom.
//! * `compaction`: layers are merged; [`crate::maintenance::compaction`] is the task. `replayed`: what is read often is merged for that.
//! * `changes`: what ingest publishes of a record, and how it gets into memory.
//! * `encryption`: the tenant's key, and layers that are still plaintext.
//! * `obtain`: layers that are not on local disk, or damaged there, are fetched. `warm_up`: before they are missed.
//!
//! One task ingests; any number read. Positions: `remote_consistent == disk_consistent <= last_record`: a layer counts
//! once its manifest is stored. A record that cannot be ingested stops the timeline: it serves what it has and says
//! why it went no further.

mod changes;
mod commit;
pub mod compaction;
mod configuration;
pub mod detach;
mod encryption;
mod error;
pub mod explain;
mod flush;
pub mod history;
pub mod image;
pub mod obtain;
mod pages;
pub mod read;
mod replayed;
pub(crate) mod warm_up;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lakebed_blobstore::BlobStore;
use lakebed_layer::format::IndexCache;
use lakebed_layer::{DeadBytes, ImagePolicy, LayerId, LayerKind, LayerMap, Memtable, PlanPolicy};
use lakebed_redo::Managers;
use lakebed_types::{Generation, Lsn, PAGE_SIZE, RelTag, ShardIdentity, TenantId, Term, TimelineId};
use tokio::sync::{Notify, watch};

use crate::catalogue::below::Shared;
use crate::catalogue::{Catalogue, Encoded, Entry};
use crate::clock::unix_micros;
use crate::storage::layer_disk::LayerDisk;
use crate::storage::layer_handle::LayerHandle;
use crate::storage::layer_store::LayerStore;
use crate::storage::manifest::log::Log;
use crate::storage::manifest::{Cluster, Manifest, Parent, Place};
pub use changes::Changes;
use commit::{Commits, Said};
pub use error::{NotTaken, TimelineError};
use flush::Frozen;
use history::History;
use image::ImageRule;
use replayed::Replays;

/// Catalogue files that are the tier's own and never part of a basebackup begin with this.
pub const OWN_FILES: &str = ".lakebed/";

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
    /// which is consistent only once the WAL up to the backup's end is replayed.
    pub consistent: Lsn,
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

/// What the write path changes and every read sees.
#[derive(Debug)]
struct State {
    active: Memtable,
    /// Values that are not in the active table are at or below.
    begin: Lsn,
    /// Catalogue entries that are in no layer yet.
    pending: Encoded,
    /// Being flushed.
    frozen: Option<Frozen>,
    layers: Arc<Layers>,
    /// Where a read goes on that the layers do not end, for a branch that is not detached.
    parent: Option<Arc<Link>>,
    /// Values were half taken: nothing more may be stored.
    broken: bool,
    /// Another shard is about to take over: see [`Timeline::retire`].
    retired: bool,
    stopped: Option<String>,
}

/// What a branch hangs on. Who reads there holds it: a branch that is detached waits for them.
#[derive(Debug)]
pub struct Link {
    /// The parent.
    pub timeline: Arc<Timeline>,
    /// The branch point.
    pub lsn: Lsn,
}

/// Layers as of one change, each of them wherever it is.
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
    files: Arc<LayerStore>,
    manifests: Place,
    thresholds: Thresholds,
    images: ImageRule,
    /// Redo of extensions' records.
    managers: Managers,
    index_cache: IndexCache,
    state: RwLock<State>,
    /// What the write path adds to while it holds `state`; branches look here too, and keep nobody from that.
    catalogue: Shared,
    last_record: watch::Sender<Lsn>,
    /// Rung by readers whose WAL does not come.
    stalled: Notify,
    /// It has no feed, only watches.
    dormant: AtomicBool,
    /// Notified when a file that no WAL carries awaits a flush.
    file_news: Notify,
    /// Notified when a manifest has superseded another.
    manifest_news: Notify,
    disk_consistent: watch::Sender<Lsn>,
    /// What is kept of history. Taken after `commits` where both are.
    history: RwLock<History>,
    /// Rung when there may be more to merge: history may be given up, or pages are read often.
    merge_news: Notify,
    /// Held through a change of the layers, so that there is one at a time.
    commits: Arc<tokio::sync::Mutex<Commits>>,
    detaching: detach::Progress,
    /// What compaction found of pages that are gone.
    dead: Mutex<DeadBytes>,
    replays: Replays,
    /// See [`Timeline::plaintext_objects`].
    plaintext_objects: AtomicU64,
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
        let said = Said {
            horizon: identity.start,
            parent: parent.as_ref().map(hangs_on),
            ..Said::default()
        };
        let commits = Commits {
            said,
            ..Commits::default()
        };
        // There is no manifest yet that could number what is stored before the first one; the clock does.
        let first_number = 1 << 63 | unix_micros().cast_unsigned() << 11;
        let catalogue = inherited(&parent, identity.timeline);
        Arc::new(Self::build(
            identity,
            parent,
            storage,
            first_number,
            catalogue,
            commits,
        ))
    }

    fn build(
        identity: Identity,
        parent: Option<(Arc<Timeline>, Lsn)>,
        storage: Storage,
        first_number: u64,
        catalogue: Catalogue,
        commits: Commits,
    ) -> Timeline {
        let Storage {
            directory,
            disk,
            store,
            thresholds,
            managers,
        } = storage;
        let manifests = Place::new(&store, identity.tenant, identity.shard, identity.timeline);
        let numbers = (identity.generation, first_number);
        let files = Arc::new(LayerStore::new(
            (directory, disk),
            store,
            manifests.directory(),
            numbers,
        ));
        let state = State {
            active: empty_table(),
            begin: identity.start,
            pending: Encoded::default(),
            frozen: None,
            layers: Arc::default(),
            parent: parent.map(|(timeline, lsn)| Arc::new(Link { timeline, lsn })),
            broken: false,
            retired: false,
            stopped: None,
        };
        Timeline {
            last_record: watch::Sender::new(identity.start),
            disk_consistent: watch::Sender::new(identity.start),
            identity,
            files,
            manifests,
            thresholds,
            images: ImageRule::new(thresholds.images),
            managers,
            index_cache: IndexCache::new(thresholds.index_cache_bytes),
            state: RwLock::new(state),
            catalogue: Shared::new(catalogue),
            stalled: Notify::new(),
            dormant: AtomicBool::new(false),
            file_news: Notify::new(),
            manifest_news: Notify::new(),
            history: RwLock::default(),
            merge_news: Notify::new(),
            commits: Arc::new(tokio::sync::Mutex::new(commits)),
            detaching: detach::Progress::default(),
            dead: Mutex::default(),
            replays: Replays::default(),
            plaintext_objects: AtomicU64::new(1),
        }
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
        let log = Log::claimed((identity.generation, sequence), &manifest)?;
        let catalogue = inherited(&parent, identity.timeline);
        let commits = Commits {
            sequence,
            log: Some(log),
            gone: manifest.gone,
            said: Said {
                parent: manifest.parent,
                based: manifest.based,
                branches: manifest.branches,
                horizon: manifest.horizon,
            },
            superseded: None,
            deleted: false,
        };
        // Who was there when the owner before ended is given the time to come back.
        let quiet_until = Instant::now() + storage.thresholds.lease;
        let given_up = if commits.said.horizon > identity.start {
            commits.said.horizon
        } else {
            Lsn(0)
        };
        let history = History::restored(
            given_up,
            commits.said.branches.clone(),
            manifest.leases,
            quiet_until,
        );
        // Nobody else has this sequence number, so nobody else gives these numbers to layers.
        let first_number = sequence << 24;
        let mut timeline = Self::build(identity, parent, storage, first_number, catalogue, commits);
        timeline.history = RwLock::new(history);
        timeline.files.remove_strangers(&manifest.map);
        let handles = manifest.map.layers();
        let open = handles.map(|desc| (desc.id, LayerHandle::of_stored(desc, &timeline.files)));
        let open = open.collect();
        let layers = Layers {
            map: manifest.map,
            open,
        };
        // One that was split off shard 0 has layers with all of it.
        let whole = timeline.identity.shard.keeps_catalogue();
        for id in layers.map.catalogue() {
            let sections = || layers.sections(*id);
            let sections = timeline.obtaining(sections).await?;
            let load =
                |catalogue: &mut Catalogue| catalogue.load(sections, |entry| whole || entry.is_of_lives());
            timeline.catalogue.change(load)?;
        }
        let state = timeline.state.get_mut();
        let state = state.map_err(|_| TimelineError::Internal("a lock is poisoned".to_owned()))?;
        state.begin = manifest.disk_consistent;
        state.layers = Arc::new(layers);
        timeline.last_record.send_replace(manifest.disk_consistent);
        timeline.disk_consistent.send_replace(manifest.disk_consistent);
        timeline.manifest_news.notify_one();
        Ok(Arc::new(timeline))
    }

    fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        // A poisoned lock means that a thread panicked in the middle of a change; the data is not trustworthy then.
        look(&self.state.read().expect("the timeline's state lock is poisoned"))
    }

    fn write<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        change(&mut self.state.write().expect("the timeline's state lock is poisoned"))
    }

    /// Redo of extensions' records.
    pub fn managers(&self) -> &Managers {
        &self.managers
    }

    /// What it hangs on, for a branch that is not detached.
    pub fn parent(&self) -> Option<Arc<Link>> {
        self.read(|state| state.parent.clone())
    }

    /// End of the last ingested record.
    pub fn last_record(&self) -> Lsn {
        *self.last_record.borrow()
    }

    /// Everything up to here is in object storage.
    pub fn disk_consistent(&self) -> Lsn {
        *self.disk_consistent.borrow()
    }

    /// Follows [`Timeline::disk_consistent`].
    pub fn watch_disk_consistent(&self) -> watch::Receiver<Lsn> {
        self.disk_consistent.subscribe()
    }

    /// Follows [`Timeline::last_record`].
    pub fn watch_last_record(&self) -> watch::Receiver<Lsn> {
        self.last_record.subscribe()
    }

    /// A reader tells that it waits and nothing is ingested.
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
    }

    /// Why ingest stopped, if it did.
    pub fn stopped(&self) -> Option<String> {
        self.read(|state| state.stopped.clone())
    }

    /// Marks the timeline as stopped at a record that it cannot ingest.
    pub fn stop(&self, reason: String) {
        self.write(|state| state.stopped.get_or_insert(reason).clone());
    }

    /// Bytes in memory and in layers.
    pub fn sizes(&self) -> Sizes {
        self.read(|state| {
            let map = &state.layers.map;
            let frozen = state.frozen.as_ref().map_or(0, |frozen| frozen.table.bytes());
            let count = |kind| map.layers().filter(|desc| desc.kind == kind).count();
            Sizes {
                memory_bytes: state.active.bytes() + state.active.spare_bytes() + frozen,
                layers: map.layers().count(),
                layer_bytes: map.layers().map(|desc| desc.bytes).sum(),
                level0: count(LayerKind::Level0),
                history: count(LayerKind::History),
                history_bytes: map
                    .layers()
                    .filter(|desc| desc.kind == LayerKind::History)
                    .map(|desc| desc.bytes)
                    .sum(),
                partitions: map.partitions().count(),
                copies: map.copies().count(),
                dead_bytes: self.dead().total(),
            }
        })
    }

    /// Bytes in memory tables, and of what they keep for the next ones.
    pub fn memory_bytes(&self) -> usize {
        self.read(|state| {
            let frozen = state.frozen.as_ref().map_or(0, |frozen| frozen.table.bytes());
            state.active.bytes() + state.active.spare_bytes() + frozen
        })
    }

    /// The layers, as the manifest has them.
    pub fn layer_map(&self) -> Arc<LayerMap> {
        self.read(|state| state.layers.map.clone())
    }

    /// Publishes changes and moves the last record to `end`. Memory is bounded by whoever calls this: it waits while
    /// [`Timeline::memory_bytes`] is above what it may be.
    pub fn publish(&self, mut changes: Changes, end: Lsn) {
        self.publish_from(&mut changes, end);
    }

    /// As [`Timeline::publish`], of a new timeline's first changes, with a table of pages that came before them.
    pub fn publish_first(&self, images: Memtable, changes: Changes, end: Lsn) {
        self.write(|state| {
            debug_assert!(state.active.is_empty(), "a timeline begins once");
            state.active = images;
        });
        self.publish(changes, end);
    }

    /// As [`Timeline::publish`]. The changes are none then, with their memory kept for those that come next.
    pub(crate) fn publish_from(&self, changes: &mut Changes, end: Lsn) {
        self.write(|state| {
            if let Err(error) = changes.store(&mut state.active) {
                // A bug. What was taken of the batch is not seen, and must not be stored.
                state.broken = true;
                state.stopped.get_or_insert(error.to_string());
            }
            if state.broken {
                return;
            }
            if !changes.entries.is_empty() {
                self.catalogue
                    .change(|catalogue| catalogue.add_all(&changes.entries));
                for (lsn, entry) in &changes.entries {
                    state.pending.add(*lsn, entry);
                }
            }
            // Inside the lock, so that a flush sees values and position together.
            self.last_record.send_replace(end);
        });
        changes.clear();
    }

    /// Stores a file's content (`None` removes it) as of the last record. Durable after the next [`Timeline::flush`].
    ///
    /// # Errors
    /// [`NotTaken::Retired`].
    pub fn put_file(&self, path: String, content: Option<Bytes>) -> Result<(), NotTaken> {
        self.write(|state| self.put_latest_file(state, path, content))
    }

    fn put_latest_file(
        &self,
        state: &mut State,
        path: String,
        content: Option<Bytes>,
    ) -> Result<(), NotTaken> {
        let last = self.last_record();
        // Who hears of no success tells the same again, for as long as object storage is away.
        let known = self.catalogue(|catalogue| catalogue.file(&path, last) == content);
        if known && !state.retired {
            return Ok(());
        }
        let branches = self.history(|history| history.branches_at(last));
        for (path, content) in self.catalogue(|catalogue| catalogue.to_keep(&path, last, &branches)) {
            self.put_file_at(state, last, path, Some(content))?;
        }
        self.put_file_at(state, last, path, content)
    }

    /// Forgets what was kept of files for a branch that is gone, or that stands on its own. Until the next flush it may come back,
    /// which harms nobody.
    fn forget_files_of(&self, branch: TimelineId) {
        let forgotten = self.write(|state| {
            let kept = self.catalogue(|catalogue| catalogue.kept_for(branch));
            let mut paths = kept.into_iter().map(|(path, ..)| path);
            paths.try_for_each(|path| self.put_file_at(state, self.last_record(), path, None))
        });
        if let Err(error) = forgotten {
            tracing::debug!(%branch, %error, "could not delete files retained for a branch");
        }
    }

    fn put_file_at(
        &self,
        state: &mut State,
        lsn: Lsn,
        path: String,
        content: Option<Bytes>,
    ) -> Result<(), NotTaken> {
        self.put_entry(state, lsn, &Entry::File(path, content))
    }

    fn put_entry(&self, state: &mut State, lsn: Lsn, entry: &Entry) -> Result<(), NotTaken> {
        if state.retired {
            return Err(NotTaken::Retired);
        }
        self.catalogue.change(|catalogue| catalogue.add(lsn, entry));
        state.pending.add(lsn, entry);
        self.file_news.notify_one();
        Ok(())
    }

    /// A compute of this term boots or writes. Refused when a later one did so before.
    ///
    /// # Errors
    /// See [`NotTaken`].
    pub fn compute_term(&self, term: Term) -> Result<(), NotTaken> {
        let path = format!("{OWN_FILES}term/{}", self.identity.timeline);
        self.write(|state| {
            let lsn = self.last_record();
            let known = self.catalogue(|catalogue| catalogue.file(&path, lsn));
            let known = known.and_then(|bytes| bytes[..].try_into().ok());
            let known = Term(known.map_or(0, u64::from_le_bytes));
            if term < known {
                return Err(NotTaken::Superseded(known));
            }
            if term > known {
                if known.0 == 0 {
                    self.note_first_compute(state, lsn)?;
                }
                let content = Bytes::copy_from_slice(&term.0.to_le_bytes());
                return self.put_file_at(state, lsn, path, Some(content));
            }
            Ok(())
        })
    }

    /// Takes no file any more that no WAL carries: another shard is about to begin with what is here, and would not have it.
    pub fn retire(&self) {
        self.write(|state| state.retired = true);
    }

    /// Takes files over that a retired shard 0 took until now, as of when they came: `former` has its files up to `upto`, which this
    /// one has reached. How many there were; durable after the next [`Timeline::flush`].
    ///
    /// # Errors
    /// [`NotTaken::Retired`].
    pub fn adopt(&self, former: &Shared, upto: Lsn) -> Result<usize, NotTaken> {
        self.write(|state| {
            let bounds = (self.identity.start, upto);
            let missing = former.ask(|former| self.catalogue(|own| own.missing_files(former, bounds)));
            for (lsn, entry) in &missing {
                self.put_entry(state, *lsn, entry)?;
            }
            Ok(missing.len())
        })
    }

    /// Memory that its index cache uses.
    pub(crate) fn index_cache_bytes(&self) -> usize {
        self.index_cache.bytes()
    }

    /// Asks the catalogue.
    pub fn catalogue<T>(&self, question: impl FnOnce(&Catalogue) -> T) -> T {
        self.catalogue.ask(question)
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
}

fn hangs_on((parent, lsn): &(Arc<Timeline>, Lsn)) -> Parent {
    Parent {
        timeline: parent.identity.timeline,
        lsn: *lsn,
    }
}

/// The catalogue that a timeline begins with.
fn inherited(parent: &Option<(Arc<Timeline>, Lsn)>, timeline: TimelineId) -> Catalogue {
    let parent = parent.as_ref();
    let branch = parent.map(|(parent, lsn)| Catalogue::of_branch(parent.catalogue.clone(), *lsn, timeline));
    branch.unwrap_or_default()
}

/// Its bound is [`Thresholds::flush_bytes`] and who publishes: a table cannot end in the middle of a batch.
pub(crate) fn empty_table() -> Memtable {
    Memtable::new(usize::MAX)
}
