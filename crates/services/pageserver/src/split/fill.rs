//! A shard that is split off begins with copies of what the shard has that it is a part of.
//!
//! ```text
//!   0 of 2 ──┬─ copies ─► 0 of 4        the same layers under the same names, in directories of their own:
//!            └─ copies ─► 2 of 4        what is another shard's in them, merges leave out
//!   1 of 2 ──┬─ copies ─► 1 of 4
//!            └─ copies ─► 3 of 4
//! ```
//!
//! Object storage copies by itself, no byte passes through here, and the shard that is copied goes on serving and ingesting
//! meanwhile: [`fill`] copies what its current manifest names, looks whether there is a newer one that names more, and when
//! little is left stores that manifest as the new shard's first. From there on the new shard ingests on its own, beside the
//! other. Whatever interrupts it, what is copied already counts when it begins again.
//!
//! A copy keeps its name, and names must not be used twice: so the new shard's generation is above those of all copies,
//! which the controllers see to and which is checked here. If the deletion of an aborted split may still arrive, the copies get new
//! names instead, which depend on that generation.
//!
//! A manifest of an earlier generation may be from this split, or a late write from an aborted one whose objects were deleted.
//! Its owner is fenced, and the manifest is replaced unless it is complete and can continue the source.
//!
//! Files that no WAL carries go to shard 0 alone, the old one until it is retired: see [`crate::split::former_files`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::StreamExt;
use lakebed_blobstore::{BlobError, BlobStore, paths};
use lakebed_crypto::container::sealed_len;
use lakebed_layer::{LayerDesc, LayerId};
use lakebed_types::{Generation, TimelineId};
use prometheus_client::metrics::counter::Counter;
use tokio_util::sync::CancellationToken;

use super::deleting;
use super::rename::Renamer;
use crate::storage::layer_store::LayerStoreError;
use crate::storage::manifest::{FORMAT, Gone, Manifest, ManifestError, Place, Version};

/// Copies under way at a time.
const AT_ONCE: usize = 16;
/// The same for renamed copies, which need memory and disk space.
const RENAMED_AT_ONCE: usize = 2;
/// So many layers are copied without looking again whether there are others by then.
const FEW: usize = 16;

/// How far it is; counts over all timelines of the shard.
#[derive(Debug, Default)]
pub struct Progress {
    /// Layers that were copied by this, for a metric.
    pub copied: Counter,
    /// Layers that are copied.
    pub done: AtomicU64,
    /// Layers that are known to be needed.
    pub known: AtomicU64,
}

/// Why a shard is not filled.
#[derive(Debug, thiserror::Error)]
pub enum FillError {
    /// It is not wanted any more, or this node stops.
    #[error("copying to the new shard was cancelled")]
    Stopped,
    /// A manifest.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// Object storage.
    #[error(transparent)]
    Blob(#[from] BlobError),
    /// The shard that is copied has a newer owner than the controllers knew when they chose the new one's generation.
    #[error(
        "timeline {timeline} has layer {layer}, whose name could collide with layers of generation {own}: the \
         controllers will choose a higher generation"
    )]
    Generation {
        /// Timeline.
        timeline: TimelineId,
        /// A layer of it.
        layer: LayerId,
        /// The new shard's.
        own: Generation,
    },
    /// A layer that the source's manifest names is lost there.
    #[error(
        "timeline {timeline}: layer {layer} is not in object storage as its manifest describes it: restore it"
    )]
    Lost {
        /// Timeline.
        timeline: TimelineId,
        /// The layer.
        layer: LayerId,
    },
}

pub(crate) fn layers(place: &Place) -> String {
    format!("{}/{}", place.directory(), paths::LAYERS)
}

/// Layers of a directory, by name, with their sizes.
async fn copied(store: &BlobStore, to: &Place) -> Result<BTreeMap<LayerId, u64>, BlobError> {
    let listed = store.list_objects(&layers(to)).await?.into_iter();
    let layer = |path: &str| path.rsplit('/').next()?.parse().ok();
    Ok(listed
        .filter_map(|object| Some((layer(&object.path)?, object.bytes)))
        .collect())
}

/// Whether there is a copy of the right size, encrypted or not.
fn is_copied(have: &BTreeMap<LayerId, u64>, desc: &LayerDesc) -> bool {
    let sizes = [desc.bytes, sealed_len(desc.bytes)];
    have.get(&desc.id).is_some_and(|bytes| sizes.contains(bytes))
}

/// Gives a timeline of a new shard what `from` has of it, unless it has a usable manifest. False when there is nothing. To be
/// ended by `stop`, and not by dropping it: a copy that is under way takes effect, whoever waits for it.
///
/// # Errors
/// See [`FillError`]. What was copied stays, and counts when it is repeated. After an interrupted deletion of `to`, only
/// [`Node::fill_shard`](crate::node::Node::fill_shard) can fill it.
pub async fn fill(
    store: &BlobStore,
    (from, to): (&Place, &Place),
    own: Generation,
    progress: &Progress,
    stop: &CancellationToken,
) -> Result<bool, FillError> {
    fill_with(store, (from, to), own, progress, stop, None).await
}

/// As [`fill`], and renames the copies if necessary.
pub(crate) async fn fill_with(
    store: &BlobStore,
    (from, to): (&Place, &Place),
    own: Generation,
    progress: &Progress,
    stop: &CancellationToken,
    mut renamer: Option<&Renamer>,
) -> Result<bool, FillError> {
    let timeline = from.timeline();
    let earlier = to.current(own).await?;
    if let Some((generation, _)) = earlier
        && (generation == own || adopt(store, (from, to), own).await?)
    {
        return Ok(true);
    }
    let before = (
        progress.done.load(Ordering::Relaxed),
        progress.known.load(Ordering::Relaxed),
    );
    let mut is_fenced = false;
    let mut looked_for: Option<LayerId> = None;
    loop {
        let Some(mut manifest) = from.latest(Generation(u64::MAX)).await? else {
            return Ok(false);
        };
        let named: Vec<LayerDesc> = manifest.map.layers().copied().collect();
        if let Some(desc) = named.iter().find(|desc| desc.id.generation >= own) {
            let layer = desc.id;
            return Err(FillError::Generation { timeline, layer, own });
        }
        if let Some(layer) = looked_for.filter(|layer| manifest.map.get(*layer).is_some()) {
            return Err(FillError::Lost { timeline, layer });
        }
        if !std::mem::replace(&mut is_fenced, true) {
            to.fence(own).await?;
            renamer = match deleting::is_marked(store, to.directory(), Some(timeline)).await? {
                true => Some(renamer.ok_or_else(|| {
                    failed(
                        to,
                        "a pageserver may still be deleting the copies of an earlier split",
                    )
                })?),
                false => None,
            };
        }
        let name = |id: LayerId| renamer.map_or(id, |_| id.renamed(last_of_copies(own)));
        let map = Arc::unwrap_or_clone(manifest.map).renamed(name);
        manifest.map = Arc::new(map.map_err(|error| failed(to, error))?);
        let lacks = |have: &_, desc: &LayerDesc| {
            !is_copied(
                have,
                &LayerDesc {
                    id: name(desc.id),
                    ..*desc
                },
            )
        };
        let have = copied(store, to).await?;
        let missing: Vec<LayerDesc> = named.iter().filter(|desc| lacks(&have, desc)).copied().collect();
        let there = (named.len() - missing.len()) as u64;
        progress
            .known
            .store(before.1 + named.len() as u64, Ordering::Relaxed);
        progress.done.store(before.0 + there, Ordering::Relaxed);
        let copies: Vec<_> = missing
            .iter()
            .map(|desc| {
                copy(
                    store,
                    (from, to),
                    desc,
                    renamer.zip(Some(name(desc.id))),
                    progress,
                )
            })
            .collect();
        let copies = futures::stream::iter(copies).take_until(stop.cancelled());
        let at_once = renamer.map_or(AT_ONCE, |_| RENAMED_AT_ONCE);
        // Each to its end, also when one fails.
        let copies: Vec<_> = copies.buffer_unordered(at_once).collect().await;
        if stop.is_cancelled() {
            return Err(FillError::Stopped);
        }
        match copies.into_iter().collect::<Result<(), _>>() {
            Ok(()) => {}
            // Merged away meanwhile, and swept: then the next manifest does not name it.
            Err((id, BlobError::NotFound(_))) => {
                looked_for = Some(id);
                continue;
            }
            Err((_, error)) => return Err(error.into()),
        }
        if missing.len() > FEW {
            continue;
        }
        let have = copied(store, to).await?;
        if let Some(desc) = named.iter().find(|desc| lacks(&have, desc)) {
            let layer = desc.id;
            return Err(FillError::Lost { timeline, layer });
        }
        // Advice, which helps the new owner to fetch the right layers first.
        let recent = |place: &Place| format!("{}/{}", place.directory(), paths::RECENT);
        let _ = store.copy(&recent(from), &recent(to)).await;
        let version: Version = (own, 1);
        let first = first_manifest(manifest, have.into_keys(), version);
        to.write(version, &first).await?;
        if earlier.is_some() {
            // They may name deleted layers, so a recovery must not fall back to them.
            let listed = to.list().await?.into_iter().map(|(listed, _)| listed);
            let replaced: Vec<Version> = listed.rev().filter(|listed| *listed < version).collect();
            to.delete(&replaced).await?;
        }
        return Ok(true);
    }
}

/// Fences earlier owners of `to`. If their last manifest is usable, stores it under `own`, above any late write.
async fn adopt(store: &BlobStore, (from, to): (&Place, &Place), own: Generation) -> Result<bool, FillError> {
    to.fence(own).await?;
    // A sweep spares what the last manifest names.
    if deleting::is_marked(store, to.directory(), None).await? {
        return Ok(false);
    }
    let earlier = match to.latest(own).await {
        Ok(Some(earlier)) => earlier,
        Ok(None) | Err(ManifestError::BaseLost { .. }) => return Ok(false),
        Err(error) => return Err(error.into()),
    };
    let (source, have) = (from.latest(Generation(u64::MAX)).await?, copied(store, to).await?);
    let is_usable = earlier.map.layers().all(|desc| is_copied(&have, desc))
        && !source.is_some_and(|source| is_outdated(&earlier, &source));
    if is_usable {
        to.write((own, 1), &earlier).await?;
    }
    Ok(is_usable)
}

/// Whether a copy may need a parent or WAL that the source no longer retains.
fn is_outdated(copy: &Manifest, source: &Manifest) -> bool {
    let missed_detach = copy.parent.is_some() && source.parent.is_none();
    // An owner that has compacted may still be deleting layers that the source names, so its work is continued.
    let is_behind = copy.disk_consistent < source.disk_consistent && copy.gone.is_empty();
    missed_detach || is_behind
}

async fn copy(
    store: &BlobStore,
    (from, to): (&Place, &Place),
    desc: &LayerDesc,
    renamed: Option<(&Renamer, LayerId)>,
    progress: &Progress,
) -> Result<(), (LayerId, BlobError)> {
    let id = desc.id;
    let object = |place| format!("{}/{id}", layers(place));
    let copied = match renamed {
        None => store.copy(&object(from), &object(to)).await,
        Some((renamer, new)) => match renamer.copy(store, (from, to), desc, new).await {
            Err(LayerStoreError::Blob(error)) => Err(error),
            other => other.map_err(|error| failed(to, error)),
        },
    };
    copied.map_err(|error| (id, error))?;
    progress.done.fetch_add(1, Ordering::Relaxed);
    progress.copied.inc();
    Ok(())
}

fn failed(to: &Place, reason: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> BlobError {
    BlobError::Store {
        path: to.directory().to_owned(),
        source: object_store::Error::Generic {
            store: "split",
            source: reason.into(),
        },
    }
}

/// The highest generation whose layers are copies in a shard that was filled at `own`.
fn last_of_copies(own: Generation) -> Generation {
    Generation(own.0.saturating_sub(1))
}

/// The first manifest of a new shard's timeline, which has these layers; those that are not named are gone.
fn first_manifest(source: Manifest, have: impl Iterator<Item = LayerId>, version: Version) -> Manifest {
    let named: BTreeSet<LayerId> = source.map.layers().map(|desc| desc.id).collect();
    let gone = have.filter(|id| !named.contains(id)).map(|layer| Gone {
        layer,
        since: version,
    });
    Manifest {
        format: source.format.max(FORMAT),
        gone: gone.collect(),
        map: Arc::new(Arc::unwrap_or_clone(source.map).of_split(last_of_copies(version.0))),
        ..source
    }
}
