//! Tells those who wait for a timeline that it has changed, so that nothing polls idle timelines.
//!
//! ```text
//!  owner ──► Activity ──► watches of dormant shards: each fires once, when the commit LSN passes it
//!                    └──► list of changed timelines, which the uploader drains
//! ```
//!
//! An [`Activity`] belongs to a timeline's name, not to its files. A watch may thus arrive before the timeline is created,
//! and survives its repair. The commit LSN and the watches share a lock, so no wake-up is lost between them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use lakebed_crypto::Keyring;
use lakebed_types::{Lsn, ShardIdentity};
use tokio::sync::Notify;

use crate::storage::data_dir::Name;
use crate::storage::timeline_keys::TimelineKeys;
use crate::view::{Shards, shard_key};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The activity of all timelines of a safekeeper.
#[derive(Debug, Default)]
pub(crate) struct Activities {
    by_name: Mutex<HashMap<Name, Weak<Activity>>>,
    /// Has each timeline at most once. `None` without an uploader to drain it.
    changed: Option<Mutex<Vec<Arc<Activity>>>>,
    /// Notified when a running timeline turns out to be corrupt.
    pub(crate) corruption: Notify,
    pub(crate) keyring: Keyring,
    /// Timelines that may have to be locked or unlocked although the keyring has not changed.
    pub(crate) locking: Marked,
    /// Timelines of encrypted tenants that have started.
    pub(crate) encrypting: Marked,
}

/// The timelines that one task has to visit.
#[derive(Debug, Default)]
pub(crate) struct Marked(Mutex<BTreeSet<Name>>, Notify);

impl Marked {
    fn add(&self, name: Name) {
        lock(&self.0).insert(name);
        self.1.notify_one();
    }

    /// Waits for an addition. Cancel-safe.
    pub(crate) async fn take(&self) -> Vec<Name> {
        self.1.notified().await;
        Vec::from_iter(std::mem::take(&mut *lock(&self.0)))
    }
}

impl Activities {
    pub(crate) fn new(has_uploader: bool) -> Arc<Activities> {
        Activities::with_keyring(has_uploader, Keyring::default())
    }

    pub(crate) fn with_keyring(has_uploader: bool, keyring: Keyring) -> Arc<Activities> {
        Arc::new(Activities {
            keyring,
            changed: has_uploader.then(Mutex::default),
            ..Activities::default()
        })
    }

    /// The activity of a timeline, which need not exist.
    pub(crate) fn of(self: &Arc<Self>, name: Name) -> Arc<Activity> {
        let mut by_name = lock(&self.by_name);
        if let Some(activity) = by_name.get(&name).and_then(Weak::upgrade) {
            return activity;
        }
        let activity = Arc::new(Activity {
            name,
            all: Arc::downgrade(self),
            shards: Arc::default(),
            changed: AtomicBool::new(false),
            watched: Mutex::default(),
            keys: TimelineKeys::new(self.keyring.clone(), name),
            uploading: tokio::sync::Mutex::default(),
        });
        by_name.insert(name, Arc::downgrade(&activity));
        activity
    }

    /// The timelines that changed since the last call. Read their state afterwards: later changes are listed again.
    pub(crate) fn take_changed(&self) -> Vec<Name> {
        let changed = self
            .changed
            .as_ref()
            .map(|changed| std::mem::take(&mut *lock(changed)));
        let take = |activity: Arc<Activity>| {
            activity.changed.store(false, Ordering::SeqCst);
            activity.name
        };
        changed.into_iter().flatten().map(take).collect()
    }
}

/// The watches of one stream that have fired and are not sent yet, with the commit LSN for each ID.
#[derive(Debug, Default)]
pub(crate) struct Fired {
    commits: Mutex<BTreeMap<u64, Lsn>>,
    bell: Notify,
}

impl Fired {
    fn add(&self, id: u64, commit: Lsn) {
        lock(&self.commits).insert(id, commit);
        self.bell.notify_one();
    }

    /// Waits for at least one, and takes at most `limit`. Cancel-safe.
    pub(crate) async fn take(&self, limit: usize) -> Vec<(u64, Lsn)> {
        loop {
            let taken: Vec<_> = {
                let mut commits = lock(&self.commits);
                std::iter::from_fn(|| commits.pop_first()).take(limit).collect()
            };
            if !taken.is_empty() {
                return taken;
            }
            self.bell.notified().await;
        }
    }
}

/// A dormant shard that waits for WAL.
#[derive(Debug)]
pub(crate) struct Watch {
    /// Its stream.
    pub(crate) fired: Arc<Fired>,
    /// Unique on the stream.
    pub(crate) id: u64,
    pub(crate) shard: ShardIdentity,
    /// The shard's last record.
    pub(crate) after: Lsn,
}

#[derive(Debug, Default)]
struct Watched {
    /// Invalid while the timeline is not running here.
    commit: Lsn,
    /// None of them is before `commit`.
    watches: Vec<Watch>,
}

impl Watched {
    fn fire(&mut self) {
        let commit = self.commit;
        for watch in self.watches.extract_if(.., |watch| watch.after < commit) {
            watch.fired.add(watch.id, commit);
        }
    }

    fn remove(&mut self, fired: &Arc<Fired>, id: u64) {
        self.watches
            .retain(|watch| watch.id != id || !Arc::ptr_eq(&watch.fired, fired));
    }
}

/// See the module header.
#[derive(Debug)]
pub(crate) struct Activity {
    pub(crate) name: Name,
    all: Weak<Activities>,
    /// The progress that feeds and watches have reported.
    pub(crate) shards: Arc<Shards>,
    /// It is in the list of changed timelines.
    changed: AtomicBool,
    watched: Mutex<Watched>,
    pub(crate) keys: TimelineKeys,
    /// Held from the decision whether to encrypt an object to the end of its upload.
    pub(crate) uploading: tokio::sync::Mutex<()>,
}

impl Activity {
    /// Has the uploader visit the timeline.
    pub(crate) fn touch(self: &Arc<Self>) {
        if !self.changed.swap(true, Ordering::SeqCst)
            && let Some(all) = self.all.upgrade()
            && let Some(changed) = &all.changed
        {
            lock(changed).push(self.clone());
        }
    }

    /// The timeline's view has changed, and has this commit LSN.
    pub(crate) fn publish(self: &Arc<Self>, commit: Lsn) {
        let mut watched = lock(&self.watched);
        watched.commit = commit;
        watched.fire();
        drop(watched);
        self.touch();
    }

    /// The timeline has stopped and needs a repair.
    pub(crate) fn report_corruption(&self) {
        if let Some(all) = self.all.upgrade() {
            all.corruption.notify_one();
        }
    }

    /// An encrypted timeline has started, or a timeline has stopped for want of its key.
    pub(crate) fn wake_key_tasks(&self) {
        if let Some(all) = self.all.upgrade() {
            all.locking.add(self.name);
            all.encrypting.add(self.name);
        }
    }

    /// Adds a watch, or replaces the one with its ID. It fires at once if there is WAL after it.
    pub(crate) fn watch(self: &Arc<Self>, watch: Watch) {
        let mut watched = lock(&self.watched);
        watched.remove(&watch.fired, watch.id);
        // Most timelines have one or a few, and there are many timelines.
        watched.watches.reserve_exact(1);
        watched.watches.push(watch);
        watched.fire();
        drop(watched);
        self.touch();
    }

    /// Removes a watch, if it has not fired.
    pub(crate) fn cancel(self: &Arc<Self>, fired: &Arc<Fired>, id: u64) {
        lock(&self.watched).remove(fired, id);
        self.touch();
    }

    /// Whether a shard is dormant. Dormant shards report changes to every member, so no member needs to poll.
    pub(crate) fn is_watched(&self) -> bool {
        !lock(&self.watched).watches.is_empty()
    }

    /// Whether a shard, as (count, index), has a feed or a watch here.
    pub(crate) fn is_attached(&self, shard: (u8, u8)) -> bool {
        let is_its = |watch: &Watch| shard_key(watch.shard) == shard;
        self.shards.is_fed(shard) || lock(&self.watched).watches.iter().any(is_its)
    }
}

impl Drop for Activity {
    fn drop(&mut self) {
        let Some(all) = self.all.upgrade() else { return };
        let mut by_name = lock(&all.by_name);
        // A successor may have taken the name.
        if by_name
            .get(&self.name)
            .is_some_and(|known| known.strong_count() == 0)
        {
            by_name.remove(&self.name);
        }
    }
}
