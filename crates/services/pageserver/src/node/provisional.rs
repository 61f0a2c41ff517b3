//! Serves running computes while an outage of object storage keeps their timeline from being claimed.
//!
//! A *provisional* timeline is opened from the local copy of a manifest when a read asks for it. It reads local layers and
//! ingests into memory. The attach continues independently, and the claimed timeline replaces it and ingests that WAL again.
//!
//! The copy may be of any age, and other owners may have come between:
//! - Within an epoch, pages and relation sizes at an LSN follow from committed WAL alone, so every stored manifest
//!   leads to the same ones. Auxiliary files do not, so no compute starts from a provisional timeline.
//! - It stores nothing and bypasses the page cache, so nothing has to be fenced or merged afterwards.
//! - It reports the copy's LSN as its durable progress, so safekeepers keep all later WAL.
//! - A lease that it grants is renewed in the quiet period of the claimed timeline.
//! - Each lookup checks that the shard table awaits the timeline at the same generation, which covers moves and deletions.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, ensure};
use lakebed_types::{TenantId, TimelineId};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Attached, Node, NodeError, OUTAGE_POLL, ShardKey};
use crate::timeline::{Identity, Timeline};
use crate::write::feed;

/// Dropping an entry ends its feed.
type Entries = HashMap<(ShardKey, TimelineId), (Arc<Timeline>, DropGuard)>;

#[derive(Default)]
pub(crate) struct ProvisionalTimelines {
    entries: Mutex<Entries>,
    /// Held while one is opened, so that concurrent reads open it once.
    opening: tokio::sync::Mutex<()>,
}

impl ProvisionalTimelines {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn all(&self) -> Vec<Arc<Timeline>> {
        self.entries()
            .values()
            .map(|(timeline, _)| timeline.clone())
            .collect()
    }

    pub fn close(&self, key: ShardKey, id: TimelineId) {
        self.entries().remove(&(key, id));
    }
}

/// As [`Node::find`], for a request that depends on WAL alone.
pub(crate) async fn find(
    node: &Arc<Node>,
    key: ShardKey,
    id: TimelineId,
) -> Result<Arc<Timeline>, NodeError> {
    if let Some(timeline) = node
        .timeline(key.0, key.1, id)
        .ok()
        .filter(|timeline| timeline.claim().is_admitted())
        .or_else(|| current(node, key, id))
    {
        return Ok(timeline);
    }
    // Boxed, so that the future of an ordinary read stays small.
    Box::pin(async {
        // A timeline that is open but cannot be claimed is as good as a provisional one.
        let unclaimed = || async {
            match node.open_timeline(key, id).await {
                Ok(timeline) => Some(timeline),
                Err(_) => open(node, key, id).await,
            }
        };
        let during_outage = async {
            if !node.has_outage() {
                node.outage().await;
            }
            unclaimed().await
        };
        tokio::select! {
            biased;
            found = node.find(key.0, key.1, id) => match found {
                Err(error) if node.store_failure().is_some() => unclaimed().await.ok_or(error),
                found => found,
            },
            Some(timeline) = during_outage => Ok(timeline),
        }
    })
    .await
}

/// As [`Node::catalogue_of`], for a request that depends on WAL alone.
pub(crate) async fn catalogue_of(
    node: &Arc<Node>,
    tenant: TenantId,
    id: TimelineId,
) -> Result<Arc<Timeline>, NodeError> {
    if let Ok(found) = node.table.catalogue_of(tenant, id) {
        if !matches!(&found, Attached::Open(open) if open.claim().is_admitted()) {
            node.keyring().check(tenant)?;
            return find(node, (tenant, found.identity().shard), id).await;
        }
    } else {
        let held = node.held_shards().into_keys();
        let first = held.filter(|key| key.0 == tenant && key.1.keeps_catalogue());
        let unopened = first.filter(|key| node.table.unopened(*key, id).is_some());
        if let Some(key) = unopened.min_by_key(|key| key.1.count().get()) {
            return find(node, key, id).await;
        }
    }
    node.catalogue_of(tenant, id).await
}

fn current(node: &Node, key: ShardKey, id: TimelineId) -> Option<Arc<Timeline>> {
    let timeline = node.provisional.entries().get(&(key, id))?.0.clone();
    let (generation, _) = node.table.unopened(key, id)?;
    (timeline.identity.generation == generation && timeline.check_key().is_ok()).then_some(timeline)
}

async fn open(node: &Arc<Node>, key: ShardKey, id: TimelineId) -> Option<Arc<Timeline>> {
    node.table.unopened(key, id)?;
    let _one = node.provisional.opening.lock().await;
    if let Err(error) = open_with_ancestors(node, key, id).await {
        tracing::info!(timeline = %id, error = format!("{error:#}"), "cannot serve local layers; reads wait for object storage");
    }
    current(node, key, id)
}

/// Ancestors are provisional too: a claimed one could compact away a branch point that only an old copy needs.
async fn open_with_ancestors(node: &Arc<Node>, key: ShardKey, id: TimelineId) -> anyhow::Result<()> {
    node.keyring().check(key.0)?;
    let (mut chain, mut seen, mut next) = (Vec::new(), HashSet::new(), Some(id));
    while let Some(id) = next.filter(|id| current(node, key, *id).is_none()) {
        ensure!(seen.insert(id), "timeline {id} is its own ancestor");
        let awaited = node.table.unopened(key, id);
        let (generation, spec) =
            awaited.with_context(|| format!("timeline {id} is not waiting to be opened"))?;
        let copy = node.storage.manifest_copy(key, generation, id);
        let manifest = copy
            .load()
            .await
            .with_context(|| format!("reading {}", copy.path.display()))?;
        next = manifest.parent.map(|parent| parent.timeline);
        chain.push((id, generation, spec, manifest));
    }
    for (id, generation, spec, manifest) in chain.into_iter().rev() {
        let mut parent = None;
        if let Some(link) = manifest.parent {
            let found = current(node, key, link.timeline).filter(|found| {
                found.identity.generation == generation
                    && found.last_record() >= link.lsn
                    && found.kept_history().branches.get(&id) == Some(&link.lsn)
            });
            parent = Some((
                found.context("the parent's local layers lack the branch point")?,
                link.lsn,
            ));
        }
        let identity = Identity {
            tenant: key.0,
            timeline: id,
            shard: key.1,
            generation,
            cluster: spec.cluster,
            start: manifest.start,
            consistent: manifest.consistent.max(manifest.start),
        };
        let (storage, closed) = (
            node.storage.of_timeline(key, generation, id),
            node.shutdown.child_token(),
        );
        let timeline =
            Timeline::open_provisional(identity, parent, storage, manifest, closed.clone()).await?;
        tracing::warn!(tenant = %key.0, shard = %key.1, timeline = %id, "object storage is unavailable; serving running computes from local layers");
        // Safekeepers will refuse lower generations, and the attach saves this one only when it ends.
        if let Err(error) = node.attachments.save().await {
            tracing::warn!(%error, "could not save the list of attachments; after a restart, ingest waits for the controller");
        }
        let entry = (timeline.clone(), closed.clone().drop_guard());
        node.provisional.entries().insert((key, id), entry);
        node.tasks
            .spawn(ingest(node.clone(), timeline, spec.safekeepers, closed));
    }
    Ok(())
}

/// Feeds a provisional timeline for as long as lookups return it, then frees it.
async fn ingest(
    node: Arc<Node>,
    timeline: Arc<Timeline>,
    safekeepers: Vec<String>,
    closed: CancellationToken,
) {
    let identity = &timeline.identity;
    let (key, id) = ((identity.tenant, identity.shard), identity.timeline);
    let _preferred = node.table.pending().prefer((key.0, id));
    let (sender, receiver) = watch::channel(safekeepers);
    let follow_table = async {
        while let Some((_, spec)) = current(&node, key, id).and(node.table.unopened(key, id)) {
            if *sender.borrow() != spec.safekeepers {
                sender.send_replace(spec.safekeepers);
            }
            tokio::time::sleep(OUTAGE_POLL).await;
        }
    };
    tokio::select! {
        () = feed::run(node.clone(), timeline.clone(), receiver, closed) => {}
        () = follow_table => {}
    }
    timeline.stop("the timeline is being reopened".to_owned());
    node.provisional
        .entries()
        .retain(|_, (other, _)| !Arc::ptr_eq(other, &timeline));
}
