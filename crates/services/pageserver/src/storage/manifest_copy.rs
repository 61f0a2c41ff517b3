//! A local copy of a timeline's last stored manifest, for a restart and for reads while object storage is unavailable.
//!
//! One file has a line with a manifest's name, and then that manifest in full. A second has the difference from it to the last
//! one, so that a commit does not rewrite the whole layer map. Neither is synced: an older copy is as correct, and a torn
//! one fails its checksum.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use lakebed_storage_format::manifest::change::Change;
use lakebed_storage_format::manifest::{Following, encode, encode_following};
use lakebed_storage_format::paths::manifest_name;
use lakebed_types::TimelineId;

use super::layer_store::blocking;
use super::manifest::{self, Manifest, Object, Version};

/// The whole manifest is rewritten once the difference exceeds this fraction of it.
const DIFFERENCE_DIVISOR: usize = 16;

#[derive(Debug)]
pub(crate) struct ManifestCopy {
    pub path: PathBuf,
    base: Option<Base>,
}

/// The manifest that was last written in full.
#[derive(Debug)]
struct Base {
    version: Version,
    bytes: usize,
    /// The last one saved, and the difference that leads to it.
    newest: Manifest,
    change: Option<Change>,
}

impl ManifestCopy {
    pub fn new(path: PathBuf) -> Self {
        ManifestCopy { path, base: None }
    }

    /// Replaces the copy. A failure is only logged, because the manifest is committed already.
    pub async fn save(&mut self, version: Version, manifest: Manifest) {
        let (path, base) = (self.path.clone(), self.base.take());
        match blocking(move || write(&path, base, version, manifest)).await {
            Ok(base) => self.base = Some(base),
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "could not save a local copy of the manifest");
            }
        }
    }

    pub async fn load(&self) -> io::Result<Manifest> {
        let path = self.path.clone();
        blocking(move || read(&path)).await
    }

    /// The manifest of exactly this version, if it is the one that was written in full.
    pub async fn load_version(&self, version: Version) -> Option<Manifest> {
        let path = self.path.clone();
        let load = move || {
            let bytes = fs::read(&path)?;
            let object = bytes.strip_prefix(&heading(version)[..]);
            Ok(object.and_then(|object| manifest::parse(&path.to_string_lossy(), object).ok()))
        };
        match blocking(load).await.ok()?? {
            Object::Whole(manifest) => Some(*manifest),
            Object::Following(_) => None,
        }
    }

    pub fn remove(&self) {
        // There may be none.
        let _ = fs::remove_file(&self.path);
        let _ = fs::remove_file(difference_path(&self.path));
    }
}

fn difference_path(path: &Path) -> PathBuf {
    path.with_extension("difference")
}

fn heading((generation, sequence): Version) -> Vec<u8> {
    format!("{}\n", manifest_name(generation, sequence)).into_bytes()
}

fn write(path: &Path, base: Option<Base>, version: Version, manifest: Manifest) -> io::Result<Base> {
    let name = path.to_string_lossy();
    if let Some(base) = base
        && let Some(change) = Change::between(&base.newest, &manifest)
    {
        let difference = Following {
            follows: base.version,
            whole: base.version,
            change: match base.change {
                Some(earlier) => earlier.then(change),
                None => change,
            },
        };
        let limit = base.bytes / DIFFERENCE_DIVISOR;
        // A difference lists all branches or none, and among thousands it is not worth encoding.
        let branches = difference.change.branches.as_ref().map_or(0, BTreeMap::len);
        if branches * size_of::<TimelineId>() <= limit
            && let bytes = encode_following(&name, &difference).map_err(io::Error::other)?
            && bytes.len() <= limit
        {
            replace(&difference_path(path), &bytes)?;
            return Ok(Base {
                newest: manifest,
                change: Some(difference.change),
                ..base
            });
        }
    }
    let bytes = encode(&name, &manifest).map_err(io::Error::other)?;
    replace(path, &[&heading(version), &bytes[..]].concat())?;
    Ok(Base {
        version,
        bytes: bytes.len(),
        newest: manifest,
        change: None,
    })
}

fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    path.parent().map(fs::create_dir_all).transpose()?;
    fs::write(&temporary, bytes)?;
    fs::rename(temporary, path)
}

fn read(path: &Path) -> io::Result<Manifest> {
    let (name, bytes) = (path.to_string_lossy(), fs::read(path)?);
    let heading_length = bytes
        .iter()
        .position(|byte| *byte == b'\n')
        .map_or(0, |at| at + 1);
    let (base, object) = bytes.split_at(heading_length);
    let Object::Whole(whole) = manifest::parse(&name, object).map_err(io::Error::other)? else {
        return Err(io::Error::other("it is not a whole manifest"));
    };
    match manifest::parse(&name, &fs::read(difference_path(path)).unwrap_or_default()) {
        Ok(Object::Following(difference)) if heading(difference.whole) == base => {
            difference.change.apply(*whole).map_err(io::Error::other)
        }
        // It is missing, torn, or from another base.
        _ => Ok(*whole),
    }
}

#[cfg(test)]
mod tests {
    use super::manifest::log::tests::{empty, flushed, version};
    use super::*;

    #[tokio::test]
    async fn every_commit_is_loaded_and_few_rewrite_the_whole_manifest() {
        let directory = tempfile::tempdir().unwrap();
        let mut copy = ManifestCopy::new(directory.path().join("copy"));
        let mut manifest = (1..200).fold(empty(), |manifest, number| flushed(&manifest, number));
        let mut wholes = Vec::new();
        for number in 200..240 {
            manifest = flushed(&manifest, number);
            copy.save(version(number), manifest.clone()).await;
            assert_eq!(copy.load().await.unwrap(), manifest);
            wholes.push(fs::read(&copy.path).unwrap());
        }
        wholes.dedup();
        assert!((2..8).contains(&wholes.len()), "{}", wholes.len());

        // A power cut can leave an earlier whole manifest beside a later difference, or tear the difference.
        fs::write(&copy.path, &wholes[0]).unwrap();
        let first = flushed(
            &(1..200).fold(empty(), |manifest, number| flushed(&manifest, number)),
            200,
        );
        assert_eq!(copy.load().await.unwrap(), first);
        fs::write(difference_path(&copy.path), b"torn").unwrap();
        assert_eq!(copy.load().await.unwrap(), first);

        copy.remove();
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
