//! Deleting what object storage has of a timeline, on complete proof that nobody needs it.
//!
//! That the timeline is given up is decided by the controllers, through raft, and is never taken back: its id is not used again.
//! What is checked here:
//! - no owner of a higher generation has stored a manifest: what this node believes is up to date;
//! - the timeline's last manifest is whole, and each branch that it names is deleted or detached.
//!
//! Layers go first, and manifests last: as long as there is a layer there is a manifest, and a repeat finds the branches. The last
//! one is stored again before, whole, and goes behind all others: a manifest may build on others, and what a crash leaves must be
//! readable. An owner that was superseded and does not know it may store something afterwards: manifests that build on what is
//! deleted. Nothing refers to them, and nobody can read them, so a later deletion takes them without looking at branches.

use lakebed_blobstore::{BlobStore, PartialUpload, paths};
use lakebed_types::{Generation, ShardIdentity, TenantId};

use crate::node::NodeError;
use crate::storage::manifest::{self, ManifestError, Place, Version};
use crate::timeline::TimelineError;

/// Deletes all objects and partial uploads of a shard's timeline. Repeating it is harmless.
///
/// # Errors
/// The proof fails, or object storage does.
pub async fn delete(
    store: &BlobStore,
    place: &Place,
    (tenant, shard): (TenantId, ShardIdentity),
    own: Generation,
) -> Result<(), NodeError> {
    let latest = match place.latest(own).await {
        Err(ManifestError::BaseLost { .. }) if !place.has_whole().await.map_err(TimelineError::from)? => None,
        latest => latest.map_err(TimelineError::from)?,
    };
    let mut last: Option<Version> = None;
    if let Some(manifest) = latest {
        for child in manifest.branches.keys() {
            let branch = Place::new(store, tenant, shard, *child);
            let needs_parent = match branch.latest(own).await {
                Err(ManifestError::BaseLost { .. }) => true,
                latest => latest
                    .map_err(TimelineError::from)?
                    .is_some_and(|manifest| manifest.parent.is_some()),
            };
            if needs_parent {
                return Err(NodeError::HasBranch {
                    timeline: place.timeline(),
                    child: *child,
                });
            }
        }
        let claimed = manifest::claim(place, own).await.map_err(TimelineError::from)?;
        last = claimed.map(|(_, sequence)| (own, sequence));
    }
    let layers = format!("{}/layers", place.directory());
    let mut objects = store.list(&layers).await.map_err(TimelineError::from)?;
    let recent = format!("{}/{}", place.directory(), paths::RECENT);
    objects.push(recent);
    let versions = place.list_with_fences().await.map_err(TimelineError::from)?;
    let uploads = PartialUpload::list(store, place.directory())
        .await
        .map_err(TimelineError::from)?;
    // After the listings: this process may have been frozen while a later split filled the directory again.
    place.current(own).await.map_err(TimelineError::from)?;
    for upload in uploads {
        upload.abort(store).await.map_err(TimelineError::from)?;
    }
    store.delete_all(objects).await.map_err(TimelineError::from)?;
    let versions = versions.into_iter().map(|(version, _)| version);
    let (last, others): (Vec<_>, Vec<_>) = versions.partition(|version| Some(*version) == last);
    place.delete(&others).await.map_err(TimelineError::from)?;
    place.delete(&last).await.map_err(TimelineError::from)?;
    Ok(())
}
