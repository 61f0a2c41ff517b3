//! Writes an object of a directory store: to `NAME#NUMBER` first, which no listing shows.
//!
//! `object_store` takes the lowest free number. If such a file were deleted as abandoned, its frozen writer could later publish the
//! half-written file of the next one. With a random number, that writer just fails.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use crate::root::Root;

/// An object that is being written. All methods block. Dropping it removes the temporary name.
pub(crate) struct Staged {
    file: File,
    temporary: PathBuf,
    target: PathBuf,
}

impl Staged {
    pub fn create(root: &Root, target: PathBuf) -> io::Result<Staged> {
        let mut temporary = target.clone().into_os_string();
        temporary.push(format!("#{}", rand::random::<u64>()));
        let file = match File::create_new(&temporary) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                root.verify()?;
                create_parents(&target).and_then(|()| File::create_new(&temporary))
            }
            created => created,
        };
        let file =
            file.map_err(|error| io::Error::other(format!("cannot create {}: {error}", target.display())))?;
        Ok(Staged {
            file,
            temporary: temporary.into(),
            target,
        })
    }

    pub fn append(mut self, bytes: &[u8]) -> io::Result<Staged> {
        self.file.write_all(bytes)?;
        Ok(self)
    }

    /// Publishes the object durably, replacing any other.
    pub fn replace(self) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.temporary, &self.target)?;
        sync_parent(&self.target)
    }

    /// Publishes the object durably, or fails with [`ErrorKind::AlreadyExists`].
    pub fn link(self) -> io::Result<()> {
        self.file.sync_all()?;
        let linked = fs::hard_link(&self.temporary, &self.target);
        // Also if it exists: an earlier attempt may have failed between these two steps.
        sync_parent(&self.target)?;
        linked
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        // A scrub finds the file if this fails.
        let _ = fs::remove_file(&self.temporary);
    }
}

fn create_parents(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path
        .ancestors()
        .skip(1)
        .take_while(|parent| !parent.exists())
        .collect();
    missing.first().map_or(Ok(()), fs::create_dir_all)?;
    missing.into_iter().try_for_each(sync_parent)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent()
        .map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}
