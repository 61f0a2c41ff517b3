//! Warm secondaries: local copies of the hot layers of shards that other nodes own.
//!
//! The owner's `recent` objects name the hot layers. A secondary downloads them into the directory that it would use as
//! the owner, so a later attach finds them there. It only reads from object storage, uses only free disk space, and its
//! copies are evicted first.
//!
//! Each round lists one page of a shard's objects and continues there in the next round, so polling costs the same for
//! any number of branches. A `recent` object is fetched when the listing shows a change, and for a few rounds after.
//! The pause between two passes over a shard doubles while they find no change.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lakebed_blobstore::{BlobError, BlobStore, Listed, PAGE_OBJECTS, paths};
use lakebed_layer::LayerId;
use lakebed_types::{Epoch, Generation, TenantId, TimelineId};
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::Instant;

use super::ShardKey;
use super::storage::{NodeStorage, parse_key};
use super::table::ShardTable;
use crate::metrics::Metrics;
use crate::storage::layer_disk::Urgency;
use crate::storage::layer_handle::{LayerHandle, Miss};
use crate::storage::layer_store::LayerStore;
use crate::storage::manifest::Place;
use crate::timeline::TimelineError;

/// Timelines of a shard that are polled in every round because they changed lately.
const MAX_BUSY: usize = 8;
/// Rounds without a change after which a timeline is no longer polled.
const BUSY_ROUNDS: u32 = 10;
/// Rounds for which files outlive their shard's removal from the set: the attach that promotes it may come later.
const GRACE_ROUNDS: u32 = 4;
/// The longest pause between two passes over a shard, and the age at which the list of epochs is read again.
const MAX_PAUSE_ROUNDS: u32 = 40;
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// A node's secondaries.
pub(super) struct Secondaries {
    table: Arc<ShardTable>,
    storage: Arc<NodeStorage>,
    /// `None` until the controller has sent the set.
    wanted: watch::Sender<Option<HashSet<ShardKey>>>,
    /// Changed only during a shard's turn, and never for a shard that is held.
    copies: Mutex<HashMap<ShardKey, BTreeMap<TimelineId, HotLayers>>>,
}

/// The hot layers of one timeline.
#[derive(Debug)]
struct HotLayers {
    /// The owner's list that `handles` was made from.
    recent: BTreeSet<LayerId>,
    /// Most recently read first.
    handles: Vec<Arc<LayerHandle>>,
}

/// The state of polling one shard.
#[derive(Default)]
struct Poll {
    /// The epoch with the shard's objects.
    store: Option<BlobStore>,
    /// Rounds between the last pass and the next, and how many of them remain.
    pause: u32,
    rounds_left: u32,
    /// The listing continues after this path.
    after: String,
    /// Time and size of each `recent` object, as listed.
    stamps: HashMap<TimelineId, (i64, u64)>,
    /// Timelines with a `recent` object in the current pass over the shard.
    seen: HashSet<TimelineId>,
    /// Timelines that changed lately, newest first, with the rounds for which each is still polled.
    busy: VecDeque<(TimelineId, u32)>,
}

/// One secondary, for status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SecondaryStatus {
    /// Tenant.
    pub tenant: TenantId,
    /// Shard, as in `0of2`.
    pub shard: String,
    /// Layers that the owner has read lately.
    pub hot_layers: usize,
    /// Those of them that are on local disk.
    pub local_layers: usize,
    /// Their size.
    pub local_bytes: u64,
}

/// A secondary is not told the shard's generation. Layer names are unique across epochs, so a wrong guess only leaves it cold.
async fn newest_epoch_of(
    root: &BlobStore,
    epochs: &[Epoch],
    (tenant, shard): ShardKey,
) -> Result<BlobStore, BlobError> {
    for epoch in epochs.iter().copied().skip(1).rev() {
        let store = root.in_epoch(epoch);
        if store
            .listing(&paths::shard(tenant, shard), "", 1)
            .next_page()
            .await?
            .is_some()
        {
            return Ok(store);
        }
    }
    Ok(root.clone())
}

/// The next page of a shard's objects, and whether it is the last.
async fn list_page(store: &BlobStore, key: ShardKey, after: &str) -> Result<(Vec<Listed>, bool), BlobError> {
    let mut listing = store.listing(&paths::shard(key.0, key.1), after, PAGE_OBJECTS);
    let mut page = listing.next_page().await?.unwrap_or_default();
    let mut at_end = page.is_empty();
    if !at_end && page.len() < PAGE_OBJECTS {
        // A short page is usually the last, and then this makes no request.
        let next = listing.next_page().await?;
        at_end = next.is_none();
        page.extend(next.into_iter().flatten());
    }
    Ok((page, at_end))
}

impl Secondaries {
    pub fn new(table: &Arc<ShardTable>, storage: &Arc<NodeStorage>) -> Self {
        Secondaries {
            table: table.clone(),
            storage: storage.clone(),
            wanted: watch::Sender::default(),
            copies: Mutex::default(),
        }
    }

    pub fn set(&self, shards: HashSet<ShardKey>) {
        let shards = Some(shards);
        self.wanted.send_if_modified(|wanted| {
            let changed = *wanted != shards;
            *wanted = shards;
            changed
        });
    }

    pub fn status(&self) -> Vec<SecondaryStatus> {
        let wanted = self.wanted.borrow().clone().unwrap_or_default();
        let status = |key: ShardKey| {
            let handles = self.copied_handles(key);
            let local = || handles.iter().filter(|handle| handle.is_local());
            SecondaryStatus {
                tenant: key.0,
                shard: key.1.to_string(),
                hot_layers: handles.len(),
                local_layers: local().count(),
                local_bytes: local().map(|handle| handle.desc.bytes).sum(),
            }
        };
        let mut all: Vec<_> = wanted.into_iter().map(status).collect();
        all.sort_by(|a, b| (a.tenant, &a.shard).cmp(&(b.tenant, &b.shard)));
        all
    }

    pub fn contains(&self, key: ShardKey) -> bool {
        let wanted = self.wanted.borrow();
        wanted.as_ref().is_some_and(|wanted| wanted.contains(&key))
    }

    /// Stops accounting for a shard's copies. Their files stay.
    pub fn forget_copies(&self, key: ShardKey) {
        self.copies().remove(&key);
    }

    fn copies(&self) -> MutexGuard<'_, HashMap<ShardKey, BTreeMap<TimelineId, HotLayers>>> {
        let copies = self.copies.lock();
        copies.unwrap_or_else(PoisonError::into_inner)
    }

    pub fn copied_handles(&self, key: ShardKey) -> Vec<Arc<LayerHandle>> {
        let copies = self.copies();
        let timelines = copies.get(&key).into_iter().flat_map(BTreeMap::values);
        timelines.flat_map(|hot| &hot.handles).cloned().collect()
    }

    pub async fn follow_owners(&self, interval: Duration, metrics: &Metrics) {
        tokio::join!(
            self.warm_all(interval, metrics),
            self.remove_unwanted_files(GRACE_ROUNDS * interval)
        );
    }

    async fn warm_all(&self, interval: Duration, metrics: &Metrics) {
        let mut changes = self.wanted.subscribe();
        let mut polls: HashMap<ShardKey, Poll> = HashMap::new();
        let (mut epochs, mut epochs_are_due) = (Vec::new(), true);
        loop {
            let wanted = changes.borrow_and_update().clone();
            let rounds = async {
                let Some(wanted) = wanted else { return };
                polls.retain(|key, _| wanted.contains(key));
                for round in 0_u32.. {
                    epochs_are_due |= round.is_multiple_of(MAX_PAUSE_ROUNDS);
                    if epochs_are_due && !wanted.is_empty() {
                        match self.storage.root_store().epochs().await {
                            Ok(found) => {
                                if found != epochs {
                                    polls.clear();
                                }
                                (epochs, epochs_are_due) = (found, false);
                            }
                            Err(error) => tracing::warn!(%error, "could not list the epochs for secondaries"),
                        }
                    }
                    for key in wanted.iter().filter(|_| !epochs.is_empty()) {
                        self.warm(*key, &epochs, polls.entry(*key).or_default()).await;
                    }
                    let bytes = self.status().into_iter().map(|shard| shard.local_bytes);
                    metrics.secondary_bytes.set(bytes.sum::<u64>() as i64);
                    if wanted.is_empty() {
                        return;
                    }
                    tokio::time::sleep(interval).await;
                }
            };
            let rounds = async {
                rounds.await;
                std::future::pending().await
            };
            tokio::select! {
                () = rounds => {}
                _ = changes.changed() => {}
            }
        }
    }

    /// One round for one shard.
    async fn warm(&self, key: ShardKey, epochs: &[Epoch], poll: &mut Poll) {
        if self.table.held_at(key).is_some() {
            *poll = Poll::default();
            return;
        }
        if !self.copies().contains_key(&key) {
            // The shard may have been attached here and released since the last round.
            poll.stamps.clear();
        }
        if let Err(error) = self.poll_owner(key, epochs, poll).await {
            tracing::warn!(tenant = %key.0, shard = %key.1, %error, "could not list the objects of a secondary");
        }
        for handle in self.copied_handles(key) {
            if handle.is_local() {
                // A download that outlived a cancelled round left it open.
                handle.close();
                continue;
            }
            let no_key = self.storage.disk().keyring().check(key.0).is_err();
            if self.table.held_at(key).is_some() || no_key || !self.storage.disk().has_room(handle.desc.bytes)
            {
                return;
            }
            let (miss, deadline) = (
                Miss::before_it_is_missed(&handle),
                Instant::now() + DOWNLOAD_TIMEOUT,
            );
            match miss.cure(Urgency::WarmUp, deadline).await.map(drop) {
                Ok(()) => {
                    handle.close();
                }
                // It was compacted away, or is corrupt: the other layers are still worth having.
                Err(error) if error.is_damage() => {
                    for hot in self
                        .copies()
                        .get_mut(&key)
                        .into_iter()
                        .flat_map(BTreeMap::values_mut)
                    {
                        hot.handles.retain(|other| !Arc::ptr_eq(other, &handle));
                    }
                }
                Err(error) => {
                    tracing::warn!(tenant = %key.0, shard = %key.1, %error, "could not download a layer for a secondary");
                    return;
                }
            }
        }
    }

    /// Lists the next page of the shard unless it is paused, and refreshes the timelines that changed or are busy.
    async fn poll_owner(&self, key: ShardKey, epochs: &[Epoch], poll: &mut Poll) -> Result<(), BlobError> {
        let store = match &poll.store {
            Some(store) => store.clone(),
            None => poll
                .store
                .insert(newest_epoch_of(self.storage.root_store(), epochs, key).await?)
                .clone(),
        };
        let is_paused = poll.rounds_left > 0;
        let (mut page, at_end) = match is_paused {
            true => (Vec::new(), false),
            false => list_page(&store, key, &poll.after).await?,
        };
        let mut due: BTreeMap<TimelineId, Option<(i64, u64)>> = BTreeMap::new();
        poll.busy.retain_mut(|(timeline, rounds)| {
            due.insert(*timeline, None);
            *rounds -= 1;
            *rounds > 0
        });
        for object in page
            .iter()
            .filter(|object| object.path.rsplit('/').next() == Some(paths::RECENT))
        {
            let Some(timeline) = paths::timeline_in(&object.path) else {
                continue;
            };
            poll.seen.insert(timeline);
            let stamp = (object.written_unix_s, object.bytes);
            if poll.stamps.get(&timeline) != Some(&stamp) {
                due.insert(timeline, Some(stamp));
            }
        }
        for (timeline, stamp) in due {
            match self.refresh(&store, key, timeline).await {
                Ok(changed) => {
                    poll.stamps.extend(stamp.map(|stamp| (timeline, stamp)));
                    if changed {
                        poll.pause /= 4;
                        poll.busy.retain(|(other, _)| *other != timeline);
                        poll.busy.push_front((timeline, BUSY_ROUNDS));
                        poll.busy.truncate(MAX_BUSY);
                    }
                }
                // Its stamp stays as it was, so the next pass tries again.
                Err(error) => tracing::info!(%timeline, %error, "could not read a secondary's hot layers"),
            }
        }
        match page.pop() {
            _ if is_paused => poll.rounds_left = (poll.rounds_left - 1).min(poll.pause),
            Some(last) if !at_end => poll.after = last.path,
            _ => {
                self.remove_timelines_except(key, &poll.seen).await;
                poll.stamps.retain(|timeline, _| poll.seen.contains(timeline));
                poll.seen.clear();
                poll.after.clear();
                poll.rounds_left = poll.pause;
                poll.pause = (2 * poll.pause).clamp(1, MAX_PAUSE_ROUNDS);
                if poll.stamps.is_empty() {
                    // The epoch may have been chosen before the shard had objects.
                    poll.store = None;
                }
            }
        }
        Ok(())
    }

    /// Reads which layers of a timeline are hot, and deletes the copies of the others. Returns whether that changed.
    async fn refresh(
        &self,
        store: &BlobStore,
        key: ShardKey,
        timeline: TimelineId,
    ) -> Result<bool, TimelineError> {
        let place = Place::new(store, key.0, key.1, timeline);
        let local = (self.storage.directory(key, timeline), self.storage.disk().clone());
        // It creates no layers, so it needs no generation.
        let files = LayerStore::new(local, store.clone(), place.directory(), (Generation(0), 0));
        let files = Arc::new(files);
        let order = files.recent().await?;
        let recent: BTreeSet<LayerId> = order.iter().copied().collect();
        let is_known =
            |copies: &BTreeMap<_, HotLayers>| copies.get(&timeline).is_some_and(|hot| hot.recent == recent);
        if self.copies().get(&key).is_some_and(is_known) {
            return Ok(false);
        }
        let Some(manifest) = place.latest(Generation(u64::MAX)).await? else {
            return Ok(false);
        };
        let _turn = self.table.turn(key).await;
        if self.table.held_at(key).is_some() {
            return Ok(false);
        }
        let descs: Vec<_> = order.iter().filter_map(|id| manifest.map.get(*id)).collect();
        files.retain_local(|id| recent.contains(&id) && manifest.map.get(id).is_some());
        let handles = descs.iter().map(|desc| LayerHandle::of_secondary(desc, &files));
        let handles = handles.collect();
        let hot = HotLayers { recent, handles };
        self.copies().entry(key).or_default().insert(timeline, hot);
        Ok(true)
    }

    /// Deletes the copies of timelines that no longer exist or have no hot layers.
    async fn remove_timelines_except(&self, key: ShardKey, kept: &HashSet<TimelineId>) {
        let _turn = self.table.turn(key).await;
        if self.table.held_at(key).is_some() {
            return;
        }
        if let Some(copies) = self.copies().get_mut(&key) {
            copies.retain(|timeline, _| kept.contains(timeline));
        }
        let local = names_in(&self.storage.shard_directory(key)).into_iter();
        for timeline in local.filter_map(|name| name.parse().ok()) {
            if !kept.contains(&timeline) {
                let _ = std::fs::remove_dir_all(self.storage.directory(key, timeline));
            }
        }
    }

    /// Deletes the files of shards that have been neither held nor secondaries for `grace`, including those from before a restart.
    async fn remove_unwanted_files(&self, grace: Duration) {
        let (mut changes, mut due) = (self.wanted.subscribe(), HashMap::new());
        let unwanted = |key| self.table.held_at(key).is_none() && !self.contains(key);
        let _ = changes.wait_for(Option::is_some).await;
        loop {
            let (local, now) = (names_in(&self.storage.shards_directory()), Instant::now());
            let mut keys: HashSet<ShardKey> = local.iter().filter_map(|name| parse_key(name)).collect();
            keys.extend(self.copies().keys());
            keys.retain(|key| unwanted(*key));
            due.retain(|key, _| keys.contains(key));
            for key in keys {
                if *due.entry(key).or_insert(now + grace) <= now {
                    due.remove(&key);
                    let _turn = self.table.turn(key).await;
                    if unwanted(key) {
                        self.remove_files(key).await;
                    }
                }
            }
            match due.values().min().copied() {
                Some(next) => drop(tokio::time::timeout_at(next, changes.changed()).await),
                None => drop(changes.changed().await),
            }
        }
    }

    /// Deletes the cached layers of a shard that is not held. The caller has the shard's turn.
    pub async fn remove_files(&self, key: ShardKey) {
        debug_assert!(self.table.held_at(key).is_none());
        self.forget_copies(key);
        self.storage.discard(key).await;
    }
}

fn names_in(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten();
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    names.collect()
}
