//! The manifests and layers that object storage has of one shard's timeline.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use lakebed_blobstore::{BlobError, BlobStore, paths};
use lakebed_crypto::container::sealed_len;
use lakebed_storage_format::manifest::{self, Manifest, Object, Version};
use lakebed_types::Lsn;

use super::AT_A_TIME;

/// A manifest whose layers all exist.
#[derive(Clone, Debug)]
pub struct Sound {
    /// The timeline's directory.
    pub directory: String,
    pub version: Version,
    pub manifest: Manifest,
}

impl Sound {
    pub fn path(&self) -> String {
        manifest_path(&self.directory, self.version)
    }

    /// Paths of its layers, with their sizes.
    pub fn layers(&self) -> impl Iterator<Item = (String, u64)> {
        let layers = self.manifest.map.layers();
        layers.map(|layer| {
            (
                format!("{}/{}/{}", self.directory, paths::LAYERS, layer.id),
                layer.bytes,
            )
        })
    }
}

pub fn manifest_path(directory: &str, (generation, sequence): Version) -> String {
    format!(
        "{directory}/{}/{}",
        paths::MANIFESTS,
        paths::manifest_name(generation, sequence)
    )
}

/// See the module header.
pub struct ShardObjects {
    directory: String,
    /// The same with its epoch, for messages.
    pub location: String,
    /// The manifests that are not known to be unusable, oldest first.
    pub candidates: Vec<(Version, Lsn)>,
    /// Why the others are.
    pub rejected: BTreeMap<Version, String>,
    /// Paths of the manifests, as first listed.
    listed: Vec<String>,
    manifests: BTreeMap<Version, Object>,
    layer_bytes: BTreeMap<String, u64>,
}

impl ShardObjects {
    pub async fn read(store: &BlobStore, directory: String) -> anyhow::Result<ShardObjects> {
        let listed = store.list(&format!("{directory}/{}", paths::MANIFESTS)).await?;
        let versions = listed
            .iter()
            .filter_map(|path| Some((paths::parse_manifest(path)?, path)));
        let reads = stream::iter(versions).map(async |(version, path)| match store.get(path).await {
            Ok(bytes) => Ok(Some((version, manifest::parse(&store.full_path(path), &bytes)))),
            // A running pageserver has deleted an old one.
            Err(BlobError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        });
        let read: Vec<_> = reads.buffered(AT_A_TIME).try_collect().await?;
        let (mut manifests, mut rejected) = (BTreeMap::new(), BTreeMap::new());
        for (version, object) in read.into_iter().flatten() {
            match object {
                Ok(object) => drop(manifests.insert(version, object)),
                Err(error) => drop(rejected.insert(version, error.to_string())),
            }
        }
        // After the manifests, because a layer is stored before any manifest that names it.
        let layers = store
            .list_objects(&format!("{directory}/{}", paths::LAYERS))
            .await?;
        Ok(ShardObjects {
            location: store.full_path(&directory),
            directory,
            candidates: manifests
                .iter()
                .map(|(version, object)| (*version, object.disk_consistent()))
                .collect(),
            rejected,
            listed,
            manifests,
            layer_bytes: layers
                .into_iter()
                .map(|layer| (layer.path, layer.bytes))
                .collect(),
        })
    }

    /// Fails if a manifest was deleted since the listing. Its layers and WAL may have followed, which is no loss.
    pub async fn check_unchanged(&self, store: &BlobStore) -> Result<(), BlobError> {
        let now = store
            .list(&format!("{}/{}", self.directory, paths::MANIFESTS))
            .await?;
        match self.listed.iter().find(|path| !now.contains(path)) {
            Some(deleted) => Err(BlobError::NotFound(store.full_path(deleted))),
            None => Ok(()),
        }
    }

    /// The LSN that the newest layers reach.
    pub fn reach(&self) -> Lsn {
        self.manifests
            .values()
            .map(Object::disk_consistent)
            .fold(Lsn::INVALID, Lsn::max)
    }

    /// Checks a candidate, and rejects it unless it is sound.
    pub fn check(&mut self, candidate: usize, has_parent: bool) -> Option<Sound> {
        let version = self.candidates[candidate].0;
        let checked = self.resolve(version, has_parent);
        if let Err(error) = &checked {
            self.reject(candidate, error.to_string());
        }
        checked.ok()
    }

    pub fn reject(&mut self, candidate: usize, why: String) {
        self.rejected.insert(self.candidates.remove(candidate).0, why);
    }

    /// Why the newest manifest after `version` was rejected.
    pub fn rejection_after(&self, version: Version) -> Option<&String> {
        self.rejected.range(version..).next_back().map(|(_, why)| why)
    }

    /// Fails unless the manifest is sound.
    pub fn resolve(&self, version: Version, has_parent: bool) -> anyhow::Result<Sound> {
        let path = manifest_path(&self.location, version);
        let sound = Sound {
            directory: self.directory.clone(),
            version,
            manifest: manifest::resolve(&path, version, &self.manifests)?,
        };
        ensure!(
            has_parent || sound.manifest.parent.is_none(),
            "manifest {path} is from before the branch was detached"
        );
        for (layer, bytes) in sound.layers() {
            let found = self.layer_bytes.get(&layer);
            let layer = layer.replacen(&self.directory, &self.location, 1);
            let found = found.with_context(|| format!("layer {layer} is missing"))?;
            ensure!(
                [bytes, sealed_len(bytes)].contains(found),
                "layer {layer} has {found} bytes instead of {bytes}"
            );
        }
        Ok(sound)
    }
}
