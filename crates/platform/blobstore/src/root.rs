//! Notices that the directory of a store is gone. Its objects would otherwise count as absent, and writes would start an empty store.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// Identifies the error.
pub(crate) const GONE: &str = "was removed or replaced";

/// The directory that a store had when it was opened.
#[derive(Debug)]
pub(crate) struct Root {
    path: PathBuf,
    /// Kept open, so that no new directory gets its inode number.
    opened: File,
}

impl Root {
    pub fn open(path: PathBuf) -> io::Result<Root> {
        let opened = File::open(&path)?;
        Ok(Root { path, opened })
    }

    /// Fails unless the path still leads to that directory. Blocks.
    pub fn verify(&self) -> io::Result<()> {
        let opened = self.opened.metadata()?;
        match crate::directory::if_exists(self.path.metadata())? {
            Some(found) if (found.dev(), found.ino()) == (opened.dev(), opened.ino()) => Ok(()),
            _ => Err(io::Error::other(format!("{} {GONE}", self.path.display()))),
        }
    }
}
