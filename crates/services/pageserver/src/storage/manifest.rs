//! The manifest: what a shard's timeline consists of, as a small immutable object.
//!
//! Each change writes a new one, `<generation>-<sequence>`, created with put-if-absent; the highest is current. An
//! owner with a lower generation can still write, but nobody reads what it writes.
//!
//! The objects are described in [`lakebed_storage_format::manifest`]; [`log`] chooses between whole ones and differences.
//!
//! **Taking over** ([`claim`]): the new owner stores a fence, an object of its generation that is no manifest, and only then looks
//! for the newest manifest, which it stores again under its own generation. An owner lists after each manifest that it stores,
//! and stops when there is a higher generation. So of two owners at least one sees the other: either the earlier one stops
//! before it says that anything is stored, or the new one begins with its last manifest. Wherever that is interrupted, whoever
//! takes over next finds fences without a manifest, and begins with the last manifest as well.
//!
//! **Old manifests** are kept for a while, and with them the layers that they name: after a loss of WAL, a recovery
//! continues from the newest one that is not ahead of it.

use std::collections::BTreeMap;

use bytes::Bytes;
use lakebed_blobstore::{BlobError, BlobStore, Listed, paths};
use lakebed_storage_format::manifest::{self as format, FormatError, encode, lost};
pub use lakebed_storage_format::manifest::{
    Cluster, FORMAT, Gone, KeptLease, Manifest, Object, Parent, TRIM_FORMAT, UPGRADE_FORMAT, Version, change,
    is_fence,
};
use lakebed_types::{Generation, ShardIdentity, TenantId, TimelineId};

pub(crate) mod inventory;
pub mod log;

use log::Following;

/// Why there is no usable manifest.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// Object storage failed.
    #[error(transparent)]
    Blob(#[from] BlobError),
    /// Another node owns the shard now.
    #[error(
        "generation {found} has written a manifest of {directory}; this node's generation {own} is superseded"
    )]
    Superseded {
        /// The timeline's directory.
        directory: String,
        /// Generation of the newest manifest.
        found: Generation,
        /// Own generation.
        own: Generation,
    },
    /// The object is whole, and one that it builds on is not.
    #[error("manifest {path} builds on {base}, which is not there or is corrupt: restore that object")]
    BaseLost {
        /// The object.
        path: String,
        /// Name of the other one, in the same directory.
        base: String,
    },
    /// The object is not what it should be.
    #[error("manifest {path}: {reason}")]
    Damaged {
        /// The object.
        path: String,
        /// What is wrong.
        reason: String,
    },
}

impl From<FormatError> for ManifestError {
    fn from(error: FormatError) -> ManifestError {
        match error {
            FormatError::BaseLost { path, base } => ManifestError::BaseLost { path, base },
            FormatError::Damaged { path, reason } => ManifestError::Damaged { path, reason },
        }
    }
}

/// Where the manifests of a shard's timeline are.
#[derive(Clone, Debug)]
pub struct Place {
    store: BlobStore,
    timeline: TimelineId,
    /// The timeline's directory.
    directory: String,
}

impl Place {
    /// Of a shard's timeline.
    pub fn new(store: &BlobStore, tenant: TenantId, shard: ShardIdentity, timeline: TimelineId) -> Place {
        Place::in_directory(store, timeline, paths::timeline(tenant, shard, timeline))
    }

    /// Of what a directory of object storage holds.
    pub fn in_directory(store: &BlobStore, timeline: TimelineId, directory: String) -> Place {
        Place {
            store: store.clone(),
            timeline,
            directory,
        }
    }

    /// The timeline.
    pub fn timeline(&self) -> TimelineId {
        self.timeline
    }

    /// The current manifest; `None` when the timeline was never stored.
    ///
    /// # Errors
    /// See [`Place::current`]; or it is damaged.
    pub async fn latest(&self, own: Generation) -> Result<Option<Manifest>, ManifestError> {
        match self.current(own).await? {
            Some(version) => self.read(version).await.map(Some),
            None => Ok(None),
        }
    }

    /// The timeline's directory in object storage.
    pub fn directory(&self) -> &str {
        &self.directory
    }

    pub(crate) fn path(&self, (generation, sequence): Version) -> String {
        let name = paths::manifest_name(generation, sequence);
        format!("{}/{}/{name}", self.directory, paths::MANIFESTS)
    }

    /// All manifests, oldest first.
    ///
    /// # Errors
    /// Object storage's.
    pub async fn list(&self) -> Result<Vec<(Version, Listed)>, ManifestError> {
        let mut all = self.list_with_fences().await?;
        all.retain(|(version, _)| !is_fence(*version));
        Ok(all)
    }

    /// As [`Place::list`], and the fences among them.
    ///
    /// # Errors
    /// Object storage's.
    pub async fn list_with_fences(&self) -> Result<Vec<(Version, Listed)>, ManifestError> {
        let listed = self
            .store
            .list_objects(&format!("{}/{}", self.directory, paths::MANIFESTS))
            .await?;
        let version = |listed: Listed| Some((paths::parse_version(&listed.path)?, listed));
        let mut all: Vec<_> = listed.into_iter().filter_map(version).collect();
        all.sort_by_key(|(version, _)| *version);
        Ok(all)
    }

    /// The version of the current manifest; `None` when the timeline was never stored.
    ///
    /// # Errors
    /// [`ManifestError::Superseded`] when there is something of a higher generation than `own`, or object storage's.
    pub async fn current(&self, own: Generation) -> Result<Option<Version>, ManifestError> {
        let listed = self.list_with_fences().await?;
        let mut newest_first = listed.into_iter().rev().map(|(version, _)| version).peekable();
        match newest_first.peek() {
            Some((found, _)) if *found > own => Err(ManifestError::Superseded {
                directory: self.directory.clone(),
                found: *found,
                own,
            }),
            _ => Ok(newest_first.find(|version| !is_fence(*version))),
        }
    }

    /// The highest version above `version`, if there is one; that of a fence as well.
    ///
    /// # Errors
    /// Object storage's.
    pub async fn newer_than(&self, version: Version) -> Result<Option<Version>, ManifestError> {
        let manifests = format!("{}/{}", self.directory, paths::MANIFESTS);
        let listed = self.store.list_after(&manifests, &self.path(version)).await?;
        let found = listed
            .iter()
            .filter_map(|listed| paths::parse_version(&listed.path));
        Ok(found.max())
    }

    /// Whether a manifest is left that builds on no other.
    ///
    /// # Errors
    /// Object storage's; or one is damaged.
    pub async fn has_whole(&self) -> Result<bool, ManifestError> {
        for (version, _) in self.list().await? {
            if self.object(version).await?.follows().is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn object(&self, version: Version) -> Result<Object, ManifestError> {
        let path = self.path(version);
        parse(&path, &self.store.get(&path).await?)
    }

    /// Reads a manifest, through all that it follows.
    ///
    /// # Errors
    /// Object storage's; or one of the objects is damaged or lost.
    pub async fn read(&self, version: Version) -> Result<Manifest, ManifestError> {
        let (mut at, mut objects) = (version, BTreeMap::new());
        loop {
            let fetched = match objects.remove(&at) {
                Some(object) => Ok(object),
                None => self.object(at).await,
            };
            let object = match fetched {
                Err(ManifestError::Blob(BlobError::NotFound(_))) if at != version => {
                    return Err(lost(&self.path(version), at).into());
                }
                object => object?,
            };
            if let Object::Following(following) = &object
                && at == version
            {
                let fetch = |base| async move { Some((base, self.object(base).await.ok()?)) };
                let bases = futures::future::join_all(log::likely_bases(following).map(fetch)).await;
                objects.extend(bases.into_iter().flatten());
            }
            let follows = object.follows();
            objects.insert(at, object);
            match follows {
                // Not in circles.
                Some(next) if next < at => at = next,
                Some(next) => return Err(lost(&self.path(at), next).into()),
                None => break,
            }
        }
        resolve(&self.path(version), version, &objects)
    }

    /// The whole manifest that this one begins with; itself, if it is whole.
    ///
    /// # Errors
    /// Object storage's; or it is damaged.
    pub async fn whole_of(&self, version: Version) -> Result<Version, ManifestError> {
        match self.object(version).await? {
            Object::Whole(_) => Ok(version),
            Object::Following(following) => Ok(following.whole),
        }
    }

    /// Stores a manifest under a version that was never used. How many bytes.
    ///
    /// # Errors
    /// See [`BlobError`]; `Exists` means that another process uses the same generation.
    pub async fn write(&self, version: Version, manifest: &Manifest) -> Result<usize, ManifestError> {
        let path = self.path(version);
        let bytes = encode(&path, manifest)?;
        self.put(&path, bytes).await
    }

    /// Stores a manifest as its difference from another.
    ///
    /// # Errors
    /// As [`Place::write`].
    pub async fn write_following(
        &self,
        version: Version,
        following: &Following,
    ) -> Result<usize, ManifestError> {
        let path = self.path(version);
        let bytes = format::encode_following(&path, following)?;
        self.put(&path, bytes).await
    }

    /// Has owners of lower generations stop. Repeating it is harmless.
    pub(crate) async fn fence(&self, own: Generation) -> Result<(), ManifestError> {
        let path = self.path((own, paths::FENCE));
        self.put(&path, Bytes::from_static(b"fence\n")).await.map(drop)
    }

    async fn put(&self, path: &str, bytes: Bytes) -> Result<usize, ManifestError> {
        let length = bytes.len();
        self.store.put_if_absent(path, bytes).await?;
        Ok(length)
    }

    /// Deletes manifests and fences.
    ///
    /// # Errors
    /// Object storage's; repeat it.
    pub async fn delete(&self, versions: &[Version]) -> Result<(), ManifestError> {
        match versions.is_empty() {
            true => Ok(()),
            false => {
                let paths = versions.iter().map(|version| self.path(*version)).collect();
                Ok(self.store.delete_all(paths).await?)
            }
        }
    }
}

/// Makes `own` the generation of the newest manifest: stores the current one again, under the next version. Gives it with
/// that version's sequence number, which nobody else has; `None` when the timeline was never stored.
///
/// # Errors
/// See [`ManifestError`].
pub async fn claim(place: &Place, own: Generation) -> Result<Option<(Manifest, u64)>, ManifestError> {
    claim_if(place, own, |_, _| Ok(()), None).await
}

/// As [`claim`], but a manifest that fails `check` is not copied, so the error names the object to restore.
/// A `known` manifest is not read again.
pub(crate) async fn claim_if(
    place: &Place,
    own: Generation,
    check: fn(&str, &Manifest) -> Result<(), ManifestError>,
    known: Option<(Version, &Manifest)>,
) -> Result<Option<(Manifest, u64)>, ManifestError> {
    let found = match place.current(own).await? {
        // The owner before may go on until there is a fence. What is listed after that has all that it said to be stored.
        Some((before, _)) if before < own => {
            place.fence(own).await?;
            place.current(own).await?
        }
        found => found,
    };
    let Some(newest) = found else {
        return Ok(None);
    };
    let manifest = match known {
        Some((version, manifest)) if version == newest => manifest.clone(),
        _ => place.read(newest).await?,
    };
    check(&place.path(newest), &manifest)?;
    let sequence = claim_sequence(newest, own);
    place.write((own, sequence), &manifest).await?;
    // Somebody else may have taken over meanwhile.
    place.current(own).await?;
    Ok(Some((manifest, sequence)))
}

/// The sequence number under which `own` claims the manifest `newest`.
pub(crate) fn claim_sequence(newest: Version, own: Generation) -> u64 {
    if newest.0 == own { newest.1 + 1 } else { 1 }
}

/// Refuses a manifest whose LSNs are out of order.
pub(crate) fn check_lsns(path: &str, manifest: &Manifest) -> Result<(), ManifestError> {
    let (start, horizon, end) = (manifest.start, manifest.horizon, manifest.disk_consistent);
    if end < start.max(horizon) {
        return Err(ManifestError::Damaged {
            path: path.to_owned(),
            reason: format!("its layers end at {end}, before its start {start} or horizon {horizon}"),
        });
    }
    Ok(())
}

/// See [`format::resolve`].
///
/// # Errors
/// An object is missing, or the objects do not fit each other.
pub fn resolve(
    path: &str,
    version: Version,
    objects: &BTreeMap<Version, Object>,
) -> Result<Manifest, ManifestError> {
    Ok(format::resolve(path, version, objects)?)
}

/// See [`format::parse`].
///
/// # Errors
/// The object is corrupt or of an unknown format.
pub fn parse(path: &str, bytes: &[u8]) -> Result<Object, ManifestError> {
    Ok(format::parse(path, bytes)?)
}
