//! A local copy of a timeline's last stored manifest, for reads while object storage is unavailable.
//!
//! The file has the bytes of a whole manifest object. It is not synced: an older copy is as correct, and a torn one fails
//! its checksum.

use std::path::PathBuf;
use std::{fs, io};

use lakebed_storage_format::manifest::encode;

use super::layer_store::blocking;
use super::manifest::{self, Manifest, Object};

/// The path of a copy.
#[derive(Clone, Debug)]
pub(crate) struct ManifestCopy(pub PathBuf);

impl ManifestCopy {
    /// Replaces the copy. A failure is only logged, because the manifest is committed already.
    pub async fn save(&self, manifest: Manifest) {
        let path = self.0.clone();
        let write = move || {
            let bytes = encode(&path.to_string_lossy(), &manifest).map_err(io::Error::other)?;
            let temporary = path.with_extension("new");
            path.parent().map(fs::create_dir_all).transpose()?;
            fs::write(&temporary, bytes)?;
            fs::rename(temporary, path)
        };
        if let Err(error) = blocking(write).await {
            tracing::warn!(path = %self.0.display(), %error, "could not save a local copy of the manifest");
        }
    }

    pub async fn load(&self) -> io::Result<Manifest> {
        let path = self.0.clone();
        let read = move || match manifest::parse(&path.to_string_lossy(), &fs::read(&path)?) {
            Ok(Object::Whole(manifest)) => Ok(*manifest),
            Ok(Object::Following(_)) => Err(io::Error::other("it is not a whole manifest")),
            Err(error) => Err(io::Error::other(error)),
        };
        blocking(read).await
    }

    pub fn remove(&self) {
        // There may be none.
        let _ = fs::remove_file(&self.0);
    }
}
