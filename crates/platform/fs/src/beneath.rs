//! Access to a directory that a less privileged user controls, such as a compute's.
//!
//! Each part of a path is opened relative to the previous one and checked through its descriptor. The user therefore
//! cannot redirect an access with a link or block it with a pipe, whenever it replaces a file.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path};

use rustix::fs::{AtFlags, Dir, Mode, OFlags, openat, unlinkat};
use rustix::io::Errno;

/// An open directory. It opens only entries that belong to its owner or that every user may read, and fails with
/// [`ErrorKind::PermissionDenied`] for others, for links and for special files.
#[derive(Debug)]
pub struct Beneath {
    directory: File,
    owner: u32,
}

/// Whether an error is due to the entry, which is missing or refused, and not to the system.
pub fn is_unavailable(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied)
}

fn refused(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, reason)
}

impl Beneath {
    /// Opens a directory whose own path is trusted.
    ///
    /// # Errors
    /// It is no directory.
    pub fn open(path: &Path) -> io::Result<Beneath> {
        let directory = File::from(rustix::fs::open(
            path,
            OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )?);
        let owner = directory.metadata()?.uid();
        Ok(Beneath { directory, owner })
    }

    /// Accepts the files of this user in place of the directory's owner.
    #[must_use]
    pub fn of_user(self, owner: u32) -> Beneath {
        Beneath { owner, ..self }
    }

    /// Whether an entry with this status may be opened.
    fn admits(&self, status: &Metadata) -> bool {
        status.uid() == self.owner || status.mode() & 0o004 != 0
    }

    fn entry(&self, path: &Path, flags: OFlags) -> io::Result<File> {
        let mut parts = path.components();
        let Some(Component::Normal(name)) = parts.next() else {
            return Err(refused("the path leaves the directory"));
        };
        if parts.clone().next().is_some() {
            return self.directory(name)?.entry(parts.as_path(), flags);
        }
        match openat(
            &self.directory,
            name,
            flags | OFlags::NONBLOCK | OFlags::CLOEXEC,
            Mode::empty(),
        ) {
            Err(Errno::LOOP | Errno::NOTDIR | Errno::NXIO) => Err(refused("it is a link or of another type")),
            opened => Ok(opened?.into()),
        }
    }

    fn checked(&self, path: &Path, flags: OFlags) -> io::Result<File> {
        let file = self.entry(path, flags)?;
        let status = file.metadata()?;
        if !status.is_file() && !flags.contains(OFlags::DIRECTORY) {
            return Err(refused("it is not a regular file"));
        }
        if !self.admits(&status) {
            return Err(refused("it belongs to another user"));
        }
        Ok(file)
    }

    /// Opens a directory below this one.
    ///
    /// # Errors
    /// It is missing or refused.
    pub fn directory(&self, path: impl AsRef<Path>) -> io::Result<Beneath> {
        let directory = self.checked(path.as_ref(), OFlags::DIRECTORY | OFlags::NOFOLLOW)?;
        Ok(Beneath {
            directory,
            owner: self.owner,
        })
    }

    /// As [`Beneath::directory`], but the last part may be a link. The caller must open only fixed names in the result.
    ///
    /// # Errors
    /// It is missing or refused.
    pub fn linked_directory(&self, path: impl AsRef<Path>) -> io::Result<Beneath> {
        let directory = self.checked(path.as_ref(), OFlags::DIRECTORY)?;
        Ok(Beneath {
            directory,
            owner: self.owner,
        })
    }

    /// Opens a regular file for reading.
    ///
    /// # Errors
    /// It is missing or refused.
    pub fn file(&self, path: impl AsRef<Path>) -> io::Result<File> {
        self.checked(path.as_ref(), OFlags::NOFOLLOW)
    }

    /// The status of an entry of any type and owner.
    ///
    /// # Errors
    /// It is missing.
    pub fn status(&self, path: impl AsRef<Path>) -> io::Result<Metadata> {
        self.entry(path.as_ref(), OFlags::PATH | OFlags::NOFOLLOW)?
            .metadata()
    }

    /// The names of the entries, in no order.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn names(&self) -> io::Result<impl Iterator<Item = io::Result<OsString>> + use<>> {
        let entries = Dir::read_from(&self.directory)?;
        let names = entries.map(|entry| Ok(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned()));
        Ok(names.filter(|name| !matches!(name, Ok(name) if name == "." || name == "..")))
    }

    /// Deletes one of [`Beneath::names`].
    ///
    /// # Errors
    /// It is missing or a directory.
    pub fn remove(&self, name: &OsStr) -> io::Result<()> {
        if name.as_bytes().contains(&b'/') {
            return Err(refused("the path leaves the directory"));
        }
        Ok(unlinkat(&self.directory, name, AtFlags::empty())?)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn links_pipes_and_private_files_of_others_are_refused() {
        let home = tempfile::tempdir().unwrap();
        let at = |path| home.path().join(path);
        fs::create_dir(at("real")).unwrap();
        fs::write(at("real/file"), "").unwrap();
        fs::set_permissions(at("real/file"), Permissions::from_mode(0o600)).unwrap();
        symlink("real", at("linked")).unwrap();
        symlink("real/file", at("link")).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, at("pipe"), Mode::RWXU).unwrap();
        let root = Beneath::open(home.path()).unwrap();
        root.file("real/file").unwrap();
        for path in [
            "link",
            "linked/file",
            "pipe",
            "real",
            "real/../real/file",
            "/real",
        ] {
            assert_eq!(
                root.file(path).unwrap_err().kind(),
                ErrorKind::PermissionDenied,
                "{path}"
            );
        }
        let other = root.owner + 1;
        assert!(root.of_user(other).file("real/file").is_err());
    }
}
