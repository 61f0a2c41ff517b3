//! A node takes over shards, and opens or creates their timelines.

use std::cmp::Ordering;
use std::collections::HashSet;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use lakebed_fair::{Owner, Permit};
use lakebed_types::{Generation, TimelineId};
use tokio::sync::watch;

use super::open_queue::OpenQueue;
use super::pending::Expected;
use super::running::Running;
use super::stored::Stored;
use super::{Attachment, Node, NodeError, ShardKey, TimelineSpec, tenure, wait_for};
use crate::metrics::Tally;
use crate::storage::manifest::inventory::Inventory;
use crate::storage::manifest::{ManifestError, Parent, Place};
use crate::timeline::warm_up::Prefetch;
use crate::timeline::{Identity, Timeline, TimelineError};

/// How long a branch waits for the parent to ingest the branch point.
pub(super) const BRANCH_WAIT: Duration = Duration::from_secs(30);
/// The work of a new branch begins so much after it was made: who waits for the answer has the processors first.
const AFTER_ANSWER: Duration = Duration::from_millis(5);
/// Timelines of a shard that are opened side by side.
const OPENED_AT_ONCE: usize = 16;
/// So many more if requests wait for them.
const AWAITED_AT_ONCE: usize = 32;
/// After so many that one after the other fail for object storage the others are not tried.
const STORAGE_IS_AWAY: usize = OPENED_AT_ONCE;

/// After this long, a timeline that a request waits for is claimed without the shard's listing.
const LISTING_WAIT: Duration = Duration::from_secs(1);

/// Which timelines are opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Begin {
    /// All; a branch that was never stored is made.
    Branches,
    /// Those that object storage has.
    WhatIsStored,
}

impl Node {
    /// Takes over a shard, or adds to one that is owned at the same generation. Repeating it is harmless.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn attach(self: &Arc<Self>, attachment: Attachment) -> Result<(), NodeError> {
        self.attach_if(attachment, || Ok::<_, NodeError>(())).await?
    }

    /// As [`Node::attach`], if `admit` succeeds once no other change of the shard is in progress.
    pub(crate) async fn attach_if<E>(
        self: &Arc<Self>,
        attachment: Attachment,
        admit: impl FnOnce() -> Result<(), E>,
    ) -> Result<Result<(), NodeError>, E> {
        let _one = self.table.turn((attachment.tenant, attachment.shard)).await;
        admit()?;
        let _expected = self.expect_new(&attachment);
        Ok(self.attach_now(attachment, Begin::Branches).await)
    }

    /// Has readers wait for the timelines that a shard is about to get: if its generation is new here, or an attach that was
    /// interrupted is repeated.
    fn expect_new(&self, attachment: &Attachment) -> Option<Expected<'_>> {
        let key = (attachment.tenant, attachment.shard);
        let mut expected = attachment.clone();
        match self.table.generation(key).cmp(&Some(attachment.generation)) {
            Ordering::Less => {}
            // A single timeline is a new branch, and no complete list.
            Ordering::Equal if attachment.timelines.len() > 1 && self.table.held_at(key).is_some() => {
                expected
                    .timelines
                    .retain(|spec| !self.table.has_timeline(key, spec.timeline));
            }
            Ordering::Equal | Ordering::Greater => return None,
        }
        self.table.pending().insert(expected);
        Some(self.table.pending().remove_on_drop(key, &self.shutdown))
    }

    /// [`Node::attach`] for a caller that has the shard's turn.
    pub(super) async fn attach_now(
        self: &Arc<Self>,
        attachment: Attachment,
        begin: Begin,
    ) -> Result<(), NodeError> {
        let (key, generation) = ((attachment.tenant, attachment.shard), attachment.generation);
        let is_new = self.claim(key, generation)?;
        if is_new {
            self.table.set_opens_in_bulk(key, true);
        }
        if attachment.retired {
            self.table.retire(key, generation)?;
        }
        let timelines = attachment.timelines;
        let changed = self.table.list_unopened(key, &timelines);
        let attached: HashSet<_> = timelines.iter().map(|spec| spec.timeline).collect();
        // A client waits for a new branch.
        let urgent = !is_new && timelines.len() == 1;
        let new = timelines.into_iter().filter(|spec| match begin {
            Begin::Branches => !self
                .table
                .update(key, spec, self.storage.image_policy(spec.images)),
            // What runs was told of since the list was written.
            Begin::WhatIsStored => !self.table.has_timeline(key, spec.timeline),
        });
        let queue = OpenQueue::new(new);
        // Before anything can fail: a repeated attach finds no change.
        let is_saved = !attachment.retired && self.attachments.append(key, changed, is_new).await;
        let opener = Opener {
            node: self,
            key,
            generation,
            begin,
            tenure: self.table.defers_claims(key).filter(|_| !urgent),
            inventory: OnceLock::new(),
            opening: watch::Sender::default(),
        };
        let not_opened = opener.open_all(queue, urgent).await?;
        if !urgent
            && !not_opened
                .iter()
                .any(|(_, error)| error.is_of_storage() || error.is_of_key())
        {
            self.table.set_opens_in_bulk(key, false);
        }
        // Later, an import may have local files and no objects yet.
        if let Some(inventory) = opener.inventory.get().filter(|_| is_new) {
            let is_purged = |id| inventory.get(id).is_none() && !attached.contains(&id);
            self.storage.remove_purged(key, is_purged).await;
        }
        match is_new || attachment.retired {
            _ if is_saved => {}
            true => self.attachments.save().await?,
            // Whoever waits for a branch need not wait for this.
            false => self.attachments.save_soon(&self.tasks, self.shutdown.clone()),
        }
        match not_opened.is_empty() {
            true => Ok(()),
            false => Err(NodeError::NotOpened(not_opened)),
        }
    }

    /// Makes this node the owner at `generation`, and stops the timelines of a lower one. Returns whether it is new.
    pub(super) fn claim(&self, key: ShardKey, generation: Generation) -> Result<bool, NodeError> {
        let former = self.table.claim(key, generation)?;
        self.secondaries.forget_copies(key);
        let mut is_quiet = true;
        for running in former.iter().flatten() {
            running.stop.cancel();
            running.timeline.claim().close();
            is_quiet &= running.timeline.try_supersede(generation);
            // A recovery may have given the same LSNs other pages, and the next owner does not know which drops were forgotten.
            self.pages.forget(running.timeline.identity.timeline);
        }
        if former.is_some() {
            // A commit in progress here is as good as a former owner elsewhere.
            let first = tenure::extend(&self.storage.manifests_directory(key), generation, is_quiet);
            self.table.set_tenure(key, first);
        }
        Ok(former.is_some())
    }
}

/// Opens the timelines of one attachment and starts their tasks.
struct Opener<'a> {
    node: &'a Arc<Node>,
    key: ShardKey,
    generation: Generation,
    begin: Begin,
    /// Set if claims are deferred.
    tenure: Option<Generation>,
    inventory: OnceLock<Inventory>,
    /// The timelines in progress, for which their children wait.
    opening: watch::Sender<HashSet<TimelineId>>,
}

impl Opener<'_> {
    /// Opens timelines, first those that requests wait for. Unless they are `urgent`, the others share the node's turns for
    /// background requests. Returns those that failed; the rest do not wait for them.
    async fn open_all(
        &self,
        mut queue: OpenQueue,
        urgent: bool,
    ) -> Result<Vec<(TimelineId, NodeError)>, NodeError> {
        let (node, key) = (self.node, self.key);
        let open = |spec: TimelineSpec, turn| {
            // Only for a parent that began earlier, so that a cycle cannot deadlock.
            let parent = spec.parent.map(|parent| parent.timeline);
            let awaited = parent.filter(|parent| self.opening.borrow().contains(parent));
            self.opening
                .send_if_modified(|opening| opening.insert(spec.timeline));
            async move { (spec.timeline, self.open(spec, awaited, turn).await) }
        };
        let background_turn = async || {
            node.pace.wait(&node.table).await;
            node.disk.background_turn(Owner::of_tenant(key.0)).await
        };
        let store = node.storage.store(self.generation);
        let (mut listing, mut patience) = (
            pin!(Inventory::list(&store, key)),
            pin!(tokio::time::sleep(LISTING_WAIT)),
        );
        let mut is_listing = self.tenure.is_some() && node.keyring().check(key.0).is_ok();
        let mut requests_wait = is_listing;
        let (mut opening, mut awaited) = (FuturesUnordered::new(), node.table.pending().watch_awaited());
        let (mut not_opened, mut in_a_row) = (Vec::new(), 0);
        if urgent {
            opening.extend(queue.take().map(|spec| open(spec, None)));
        }
        while !queue.is_finished() {
            for (tenant, timeline) in awaited.borrow_and_update().keys() {
                while *tenant == key.0
                    && !requests_wait
                    && opening.len() < OPENED_AT_ONCE + AWAITED_AT_ONCE
                    && let Some(spec) = queue.take_for(*timeline)
                {
                    opening.push(open(spec, None));
                }
            }
            let may_begin = !is_listing && opening.len() < OPENED_AT_ONCE && queue.may_take();
            let (timeline, opened) = tokio::select! {
                Some(opened) = opening.next() => opened,
                listed = &mut listing, if is_listing => {
                    let inventory = listed.map_err(TimelineError::from)?;
                    self.inventory.get_or_init(|| inventory);
                    (is_listing, requests_wait) = (false, false);
                    continue;
                }
                () = &mut patience, if requests_wait => {
                    requests_wait = false;
                    continue;
                }
                turn = background_turn(), if may_begin => {
                    opening.extend(queue.take().map(|spec| open(spec, Some(turn))));
                    continue;
                }
                _ = awaited.changed() => continue,
            };
            queue.finish(timeline);
            self.opening.send_if_modified(|opening| opening.remove(&timeline));
            let Err(error) = opened else {
                node.table.unlist_unopened(key, timeline);
                in_a_row = 0;
                continue;
            };
            // Its reads get this error instead of waiting for the end of an outage.
            if !error.is_of_storage() && node.store_failure().is_none() {
                node.provisional.close(key, timeline);
            }
            // One object that cannot be had is no reason to try no other.
            in_a_row = if error.is_of_storage() { in_a_row + 1 } else { 0 };
            if in_a_row >= STORAGE_IS_AWAY {
                return Err(error);
            }
            not_opened.push((timeline, error));
        }
        Ok(not_opened)
    }

    async fn open(
        &self,
        spec: TimelineSpec,
        opening_parent: Option<TimelineId>,
        mut turn: Option<Permit>,
    ) -> Result<(), NodeError> {
        let (node, key, generation) = (self.node, self.key, self.generation);
        let (tenant, shard) = key;
        node.keyring().check(tenant)?;
        let place = Place::new(&node.storage.store(generation), tenant, shard, spec.timeline);
        let copy = node.storage.manifest_copy(key, generation, spec.timeline);
        let listed = self.inventory.get().and_then(|all| all.get(spec.timeline));
        // A branch in use would soon be outdated, so it is claimed at once.
        let listed = listed
            .zip(self.tenure)
            .filter(|(entry, tenure)| !entry.is_active_elsewhere(*tenure, node.config.rewind_s));
        let current = Stored::find((&place, &copy), &spec, generation, listed).await;
        if matches!(current, Ok(None) | Err(ManifestError::Superseded { .. })) {
            copy.remove();
            node.provisional.close(key, spec.timeline);
        }
        let current = current.map_err(TimelineError::from)?;
        if current.is_none() && self.begin == Begin::WhatIsStored {
            return Ok(());
        }
        let storage = node.storage.of_timeline(key, generation, spec.timeline);
        if let Some(parent) = opening_parent {
            if let Some(stored) = &current {
                stored.prefetch_metadata(&place, storage.clone()).await;
            }
            // It cannot fail, because `self` has the sender.
            let _ = self
                .opening
                .subscribe()
                .wait_for(|opening| !opening.contains(&parent))
                .await;
        }
        let hangs_on = match &current {
            Some(stored) => stored.manifest().parent,
            None => spec.parent,
        };
        let parent = match (hangs_on, spec.parent) {
            (Some(Parent { timeline, lsn }), Some(_)) => {
                Some((node.open_timeline(key, timeline).await?, lsn))
            }
            (Some(Parent { timeline, .. }), None) => {
                let (timeline, parent) = (spec.timeline, timeline);
                return Err(NodeError::StillHangs { timeline, parent });
            }
            // Detached, and whoever did it may not have lived to have the parent forget it.
            (None, Some(Parent { timeline, .. })) => {
                match node.open_timeline(key, timeline).await {
                    Ok(former) => former.remove_branch(spec.timeline).await?,
                    // Nothing would remove the branch point once the parent has opened.
                    Err(error) if node.table.is_described(key, timeline) => return Err(error),
                    Err(_) => {}
                }
                None
            }
            (None, None) => None,
        };
        if let Some((parent, lsn)) = &parent {
            // Other shards must not wait for this one's safekeepers.
            drop(turn.take_if(|_| parent.last_record() < *lsn));
            // Also when the branch is stored: while a shard is filled it may have got the branch later than the parent, and what
            // is built on a parent that is behind would hide the right pages for good.
            wait_for(parent, *lsn, BRANCH_WAIT).await?;
            if current.is_none() {
                // The branch begins with the parent's catalogue, so that must survive a loss of memory.
                parent.flush().await?;
            } else {
                parent.add_branch(spec.timeline, *lsn).await?;
            }
        }
        let stored = current
            .as_ref()
            .map(Stored::manifest)
            .map(|manifest| (manifest.start, manifest.consistent));
        let bounds = stored.or(spec.parent.map(|parent| (parent.lsn, parent.lsn)));
        let (start, consistent) = bounds.ok_or(NodeError::NeverStored(spec.timeline))?;
        let identity = Identity {
            tenant,
            timeline: spec.timeline,
            shard,
            generation,
            cluster: spec.cluster,
            start,
            consistent: consistent.max(start),
        };
        let is_local = current.as_ref().is_some_and(Stored::is_local);
        let (timeline, pause) = match (current, parent) {
            (Some(Stored::Claimed(manifest, sequence)), parent) => {
                let opened = Timeline::open(identity, parent, storage, (manifest, sequence)).await?;
                (opened, Duration::ZERO)
            }
            (Some(Stored::Unclaimed(found)), parent) => {
                let opened = Timeline::open_unclaimed(identity, parent, storage, found).await?;
                (opened, Duration::ZERO)
            }
            // Only an import can create a branch of another version.
            (None, Some((parent, lsn)))
                if parent.identity.cluster.postgres_major == spec.cluster.postgres_major =>
            {
                parent.begin_branch(spec.timeline, lsn);
                let timeline = Timeline::create(identity, Some((parent.clone(), lsn)), storage);
                // At the same time, since each takes some durable writes. Whoever finds the branch stored opens it, and has
                // the parent note it first.
                let (noted, stored) = tokio::join!(parent.add_branch(spec.timeline, lsn), timeline.flush());
                noted.and(stored)?;
                (timeline, AFTER_ANSWER)
            }
            (None, _) => return Err(NodeError::NeverStored(spec.timeline)),
        };
        timeline.copy_manifests_to(copy).await;
        node.provisional.close(key, spec.timeline);
        self.start(timeline, spec, pause, is_local);
        Ok(())
    }

    /// Runs a timeline, after a pause. One that `is_local` needs no warm-up before its first use.
    fn start(&self, timeline: Arc<Timeline>, spec: TimelineSpec, pause: Duration, is_local: bool) {
        let node = self.node;
        let tally = || Arc::new(Tally::new(&node.metrics, node.table.totals(self.key)));
        timeline.tally.get_or_init(tally).update(&timeline);
        timeline.chores().prefetch = match is_local {
            true => Prefetch::AtFirstUse,
            false => Prefetch::Now,
        };
        let running = Running::new(node, timeline, spec);
        // A new branch will probably get a compute.
        if pause == AFTER_ANSWER {
            running.usage.note();
        }
        node.table.insert(self.key, running.clone());
        running.start(node, pause);
    }
}
