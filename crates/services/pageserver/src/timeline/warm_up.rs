//! Layers that will be read are fetched before they are, after a restart or a takeover.
//!
//! Which ones those are, only the owner before knows: while layers are read, and when it stops, it stores the names of the layers
//! that it has read, those that were read last first, as an object beside the manifests (`recent`). It is advice: it may be old,
//! of another owner or damaged, and then costs a few downloads that nobody needed, or is left alone.
//!
//! Who opens the timeline fetches those that are not local in that order, one at a time, only while no read waits for a download,
//! and only into what is free of the disk's budget: nothing is evicted for a guess. Local layers take their place in the order
//! of eviction from the same list.
//!
//! The same task closes a timeline's files and empties its index cache when no layer was read for the idle period. It then
//! waits, without a timer, until a layer is opened again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use lakebed_layer::LayerId;
use lakebed_layer::format::IndexCache;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::layer_set::LayerSet;
use super::{Timeline, TimelineError};
use crate::storage::layer_disk::Urgency;
use crate::storage::layer_handle::{LayerHandle, Miss};

/// Reads within this time of each other are equally recent, so that the list changes rarely.
const REMEMBER: Duration = Duration::from_secs(3600);
/// Most layers in it.
const MOST: usize = 4096;
/// How long it may take to store the list at the end.
const LAST_WORD: Duration = Duration::from_secs(3);
/// How long one layer may take.
const PATIENCE: Duration = Duration::from_secs(600);

/// When the layers that were read before a timeline was opened are fetched.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Prefetch {
    Now,
    /// This node had the timeline last, so most of them are local.
    AtFirstUse,
    #[default]
    Done,
}

/// Warms a timeline up, then records which layers are read and closes their files when none was read for `idle`. Runs
/// until stopped.
pub(crate) async fn run(timeline: Arc<Timeline>, idle: Duration, stop: CancellationToken) {
    let prefetch = timeline.chores().prefetch;
    if prefetch == Prefetch::AtFirstUse {
        if stop
            .run_until_cancelled(first_use(&timeline, idle))
            .await
            .is_none()
        {
            return;
        }
        timeline.chores().prefetch = Prefetch::Now;
    }
    let identity = &timeline.identity;
    // Whether the stored list has every read.
    let mut is_current = true;
    let work = async {
        let span = || tracing::info_span!("warm up", tenant = %identity.tenant, timeline = %identity.timeline, shard = %identity.shard);
        if prefetch != Prefetch::Done && !timeline.handles().is_empty() {
            is_current = false;
            // The futures are boxed, so that an idle timeline's task stays small.
            let warmed = Box::pin(timeline.warm_up().instrument(span())).await;
            if warmed > 0 {
                tracing::info!(parent: span(), warmed, "prefetched the layers that were in use before startup");
            }
        }
        timeline.chores().prefetch = Prefetch::Done;
        let mut stored = Vec::new();
        loop {
            timeline.chores().is_read = false;
            timeline.layers.files().layer_opened().await;
            timeline.chores().is_read = true;
            is_current = false;
            loop {
                let since = timeline.layers.files().disk().tick();
                tokio::time::sleep(idle).await;
                stored = Box::pin(timeline.remember_recent(stored).instrument(span())).await;
                if close_unless_read(&timeline.layers, timeline.reader.index_cache(), since) {
                    break;
                }
            }
            is_current = true;
        }
    };
    tokio::select! {
        () = work => {}
        () = stop.cancelled() => {}
    }
    if !is_current || timeline.layers.files().layer_opened().now_or_never().is_some() {
        // An end is not held up by advice.
        let _ = tokio::time::timeout(LAST_WORD, Box::pin(timeline.remember_recent(Vec::new()))).await;
    }
}

/// Returns when a timeline is first used. If that takes longer than `idle`, it closes the files that opening it has read.
async fn first_use(timeline: &Timeline, idle: Duration) {
    while tokio::time::timeout(idle, timeline.claim().used()).await.is_err() {
        if timeline.forget_data_keys() {
            return timeline.claim().used().await;
        }
    }
}

/// Closes all layer files, unless one was read at the disk's tick `since` or later. Returns whether all are closed.
fn close_unless_read(layers: &LayerSet, index_cache: &IndexCache, since: u64) -> bool {
    let handles = layers.handles();
    let closed = handles.iter().all(|handle| handle.last_read() < since)
        && handles.iter().all(|handle| handle.close());
    if closed {
        index_cache.clear();
    }
    closed
}

pub(super) async fn warm_up(layers: &LayerSet) -> usize {
    let turn = layers
        .files()
        .disk()
        .background_turn(layers.files().owner())
        .await;
    let recent = layers.files().recent().await;
    drop(turn);
    let recent = match recent {
        Ok(recent) => recent,
        Err(error) => {
            tracing::debug!(%error, "no list of recently read layers");
            return 0;
        }
    };
    let (disk, handles) = (layers.files().disk(), layers.handles());
    let known: BTreeMap<LayerId, &Arc<LayerHandle>> =
        handles.iter().map(|handle| (handle.desc.id, handle)).collect();
    let mut warmed = 0;
    for (age, handle) in (1..).zip(recent.iter().filter_map(|id| known.get(id))) {
        handle.was_read_before(disk.tick().saturating_sub(age));
        if handle.is_local() || !disk.has_room(handle.desc.bytes) {
            continue;
        }
        let miss = Miss::before_it_is_missed(handle);
        match miss.cure(Urgency::WarmUp, Instant::now() + PATIENCE).await {
            Ok(_) => warmed += 1,
            // A read that needs the layer reports the error.
            Err(error) => {
                tracing::info!(%error, "warming up ends");
                return warmed;
            }
        }
    }
    warmed
}

pub(super) async fn remember_recent(layers: &LayerSet, stored: Vec<LayerId>) -> Vec<LayerId> {
    let mut read: Vec<(u64, LayerId)> = layers
        .handles()
        .iter()
        .map(|handle| (handle.last_read(), handle.desc.id))
        .filter(|(tick, _)| *tick > 0)
        .collect();
    read.sort_by(|a, b| b.cmp(a));
    read.truncate(MOST);
    let recent: Vec<LayerId> = read.iter().map(|(_, id)| *id).collect();
    // As it is in steps of this long: it changes when what is read does, and not with each read.
    read.iter_mut().for_each(|(tick, _)| *tick /= REMEMBER.as_secs());
    read.sort_by(|a, b| b.cmp(a));
    let coarse: Vec<LayerId> = read.into_iter().map(|(_, id)| id).collect();
    if coarse == stored || coarse.is_empty() {
        return stored;
    }
    let _turn = layers
        .files()
        .disk()
        .background_turn(layers.files().owner())
        .await;
    // Held meanwhile, so that nothing is stored any more once the timeline has ended.
    let manifests = layers.lock().await;
    if matches!(manifests.check_owner(), Err(TimelineError::Deleted(_))) {
        return recent;
    }
    match layers.files().set_recent(&recent).await {
        Ok(()) => coarse,
        Err(error) => {
            tracing::info!(%error, "could not save the list of recently read layers");
            stored
        }
    }
}
