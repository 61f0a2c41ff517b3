//! A compute's scratch files: its data directory and tablespaces, which hold cached pages, local WAL and temporary files.
//!
//! A compute creates and deletes them, and its agent deletes what it leaves. Both hold the directory's lock meanwhile.

mod fscrypt;
pub mod kept;
mod shared_memory;
pub mod space;

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::Context;
use fscrypt::Key;
pub use fscrypt::check_encryption;
use lakebed_fs::discard::{DISCARDED, discard};
use lakebed_fs::owner::{Owner, make_directories};
use rustix::fs::{Mode, OFlags};

/// While this file is in a compute's directory, the next start adopts edits of the configuration in the data directory.
pub const FAILED_START: &str = "failed-start.json";

/// The scratch files in one compute's directory, and the lock on it.
#[derive(Debug)]
pub struct Scratch {
    home: PathBuf,
    _lock: File,
}

impl Scratch {
    /// Locks an existing directory; `None` if another process has it.
    ///
    /// # Errors
    /// The lock file cannot be created.
    pub fn lock(home: &Path) -> anyhow::Result<Option<Scratch>> {
        let path = home.join("lock");
        // A superuser can put a pipe there, which must not block the agent.
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let lock = rustix::fs::open(&path, flags, Mode::from_raw_mode(0o666))
            .map(File::from)
            .with_context(|| format!("creating {}", path.display()))?;
        match lock.try_lock() {
            Ok(()) => Ok(Some(Scratch {
                home: home.to_owned(),
                _lock: lock,
            })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => {
                Err(error).with_context(|| format!("locking {}", path.display()))
            }
        }
    }

    /// The data directory, and the parent of the tablespaces.
    pub fn directories(&self) -> [PathBuf; 2] {
        directories(&self.home)
    }

    /// Creates the directories, which must not exist, under a new key.
    ///
    /// # Errors
    /// The file system cannot encrypt, or is full.
    pub fn create_encrypted(&self, owner: Owner) -> anyhow::Result<()> {
        check_encryption(&self.home)?;
        let directories = self.directories();
        directories
            .iter()
            .try_for_each(|directory| make_directories(directory, owner))
            .and_then(|()| fscrypt::encrypt(&self.home, &directories))
            .with_context(|| format!("creating encrypted directories in {}", self.home.display()))
    }

    /// Destroys the key and moves the files out of the way. A thread deletes them.
    ///
    /// # Errors
    /// They cannot be moved.
    pub fn discard(&self) -> anyhow::Result<()> {
        shared_memory::remove(&self.home);
        self.key()
            .map_or(Ok(()), Key::destroy)
            .and_then(|()| discard(&self.all(), &self.home.join(DISCARDED)))
            .with_context(|| format!("removing the scratch files in {}", self.home.display()))
    }

    /// Deletes the files, including those discarded earlier, and destroys the key. Failures are logged.
    pub fn delete(&self) {
        let warn = |result: io::Result<()>, path: &Path| match result {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(path = %path.display(), %error, "cannot remove scratch files or their key");
            }
            _ => {}
        };
        shared_memory::remove(&self.home);
        let key = self.key();
        for directory in self.all().into_iter().chain([self.home.join(DISCARDED)]) {
            // A task that is being cancelled may still add a file.
            let removed = fs::remove_dir_all(&directory).or_else(|_| fs::remove_dir_all(&directory));
            warn(removed, &directory);
        }
        // Last, so that the kernel does not write out pages of files that are about to be deleted.
        warn(key.map_or(Ok(()), Key::destroy), &self.home);
    }

    /// Without the files that are [kept](kept::KEPT) for the next compute.
    fn all(&self) -> [PathBuf; 3] {
        let [data, tablespaces] = self.directories();
        [data, tablespaces, self.home.join(kept::CLAIMED)]
    }

    fn key(&self) -> Option<Key> {
        let of = |directory: &PathBuf| Key::of(&self.home, directory);
        self.directories().iter().find_map(of)
    }
}

fn directories(home: &Path) -> [PathBuf; 2] {
    [home.join("data"), home.join("tablespaces")]
}

/// Discards the scratch files in a directory, unless a compute runs there or its failed start awaits a repair.
/// Kept files are no part of a repair.
///
/// # Errors
/// They cannot be moved.
pub fn discard_abandoned(home: &Path) -> anyhow::Result<()> {
    let kept = [kept::KEPT, kept::CLAIMED].map(|name| home.join(name));
    if directories(home)
        .iter()
        .chain(&kept)
        .any(|directory| directory.exists())
        && let Some(scratch) = Scratch::lock(home)?
    {
        if !home.join(FAILED_START).exists() {
            scratch.discard()?;
        }
        discard(&kept, &home.join(DISCARDED))
            .with_context(|| format!("removing the kept files in {}", home.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_in_use_or_awaiting_a_repair_are_not_abandoned() {
        let home = tempfile::tempdir().unwrap();
        let (home, [data, _]) = (home.path(), directories(home.path()));
        fs::create_dir(&data).unwrap();
        let running = Scratch::lock(home).unwrap().unwrap();
        discard_abandoned(home).unwrap();
        assert!(data.exists());
        drop(running);
        fs::write(home.join(FAILED_START), "").unwrap();
        discard_abandoned(home).unwrap();
        assert!(data.exists());
        fs::remove_file(home.join(FAILED_START)).unwrap();
        discard_abandoned(home).unwrap();
        assert!(!data.exists());
    }
}
