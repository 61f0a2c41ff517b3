//! Finds the manifest from which a timeline is opened, with as few requests as possible.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt;
use lakebed_storage_format::manifest::encode;
use lakebed_types::Generation;

use super::TimelineSpec;
use crate::storage::layer_store::LayerStore;
use crate::storage::manifest::inventory::Entry;
use crate::storage::manifest::{self, Manifest, ManifestError, Place};
use crate::storage::manifest_copy::ManifestCopy;
use crate::timeline::claim::{Origin, Unclaimed};
use crate::timeline::{METADATA_LAYERS_AT_ONCE, Storage};

/// A stored timeline's manifest.
pub(super) enum Stored {
    /// With the sequence number of the claim.
    Claimed(Manifest, u64),
    Unclaimed(Unclaimed),
}

impl Stored {
    /// Claims the timeline, unless its entry in the shard's listing lets that wait. The entry comes with the first generation
    /// of this node's [tenure](super::tenure). Returns `None` if the timeline is not stored.
    pub async fn find(
        (place, copy): (&Place, &ManifestCopy),
        spec: &TimelineSpec,
        own: Generation,
        listed: Option<(Entry, Generation)>,
    ) -> Result<Option<Stored>, ManifestError> {
        if let Some((entry, tenure)) = listed
            && let Some((version, bytes)) = entry.deferrable(own)
        {
            let path = place.path(version);
            // A claim stores a manifest of the own generation, so an assumption that it has refuted is not made again.
            let may_be_blank = !entry.has_layers() && version.1 == 1 && version.0 < own;
            let fits = |blank: &Manifest| {
                may_be_blank && encode(&path, blank).is_ok_and(|encoded| encoded.len() as u64 == bytes)
            };
            let (found, origin) = if let Some(manifest) = copy.load_version(version).await {
                (Ok(manifest), Origin::LocalCopy)
            } else if let Some(manifest) = blank(spec).filter(fits) {
                (Ok(manifest), Origin::Assumed)
            } else {
                (place.read(version).await, Origin::ObjectStorage)
            };
            // Only a claim proves a detach, after which the parent may be purged.
            let is_detached = |manifest: &Manifest| manifest.parent.is_none() && spec.parent.is_some();
            // A former owner may have deleted it since the listing. The claim reports any other cause.
            if let Ok(manifest) = found
                && !is_detached(&manifest)
            {
                manifest::check_lsns(&path, &manifest)?;
                return Ok(Some(Stored::Unclaimed(Unclaimed {
                    version,
                    manifest,
                    origin,
                    exclusive: version.0 >= tenure && origin != Origin::Assumed,
                })));
            }
        }
        let claimed = manifest::claim_if(place, own, manifest::check_lsns, None).await?;
        Ok(claimed.map(|(manifest, sequence)| Stored::Claimed(manifest, sequence)))
    }

    pub fn manifest(&self) -> &Manifest {
        match self {
            Stored::Claimed(manifest, _) | Stored::Unclaimed(Unclaimed { manifest, .. }) => manifest,
        }
    }

    /// Whether this node had the timeline open when it was last written.
    pub fn is_local(&self) -> bool {
        matches!(self, Stored::Unclaimed(found) if found.exclusive || found.origin == Origin::LocalCopy)
    }

    /// Downloads the metadata layers, so that a branch does not wait for its ancestors to get them.
    pub async fn prefetch_metadata(&self, place: &Place, storage: Storage) {
        // It creates no layers, so it needs no generation.
        let local = (storage.directory, storage.disk);
        let files = &Arc::new(LayerStore::new(
            local,
            storage.store,
            place.directory(),
            (Generation(0), 0),
        ));
        let map = &self.manifest().map;
        let layers = map.catalogue().iter().filter_map(|id| map.get(*id).copied());
        let missing: Vec<_> = layers.filter(|desc| !files.has_file(desc)).collect();
        let fetch = |desc| async move {
            // Opening the timeline retries a download that fails here, and reports the error.
            if let Ok((fetched, _)) = files.download(&desc, false).await {
                let _ = files.place(&desc, fetched).await;
            }
        };
        futures::stream::iter(missing)
            .for_each_concurrent(METADATA_LAYERS_AT_ONCE, fetch)
            .await;
    }
}

/// The first manifest of a branch.
fn blank(spec: &TimelineSpec) -> Option<Manifest> {
    let start = spec.parent?.lsn;
    Some(Manifest {
        format: manifest::FORMAT,
        cluster: spec.cluster,
        parent: spec.parent,
        start,
        consistent: start,
        disk_consistent: start,
        map: Arc::default(),
        gone: Vec::new(),
        branches: BTreeMap::new(),
        horizon: start,
        leases: Vec::new(),
        based: None,
    })
}
