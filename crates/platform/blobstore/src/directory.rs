//! What is done with a directory as object storage beside `object_store`.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use object_store::PutMode;
use rustix::fs::{Advice, fadvise};

use crate::Listed;
use crate::root::Root;
use crate::staged::Staged;

/// A directory store, or the part of it that one epoch has.
#[derive(Clone, Debug)]
pub(crate) struct Directory {
    pub root: Arc<Root>,
    /// What the paths of objects are relative to.
    pub path: Arc<Path>,
}

impl Directory {
    /// As [`Root::verify`].
    pub async fn verify(&self) -> object_store::Result<()> {
        let root = self.root.clone();
        blocking(move || root.verify()).await
    }
}

/// Writes an object durably.
pub(crate) async fn write(
    root: Arc<Root>,
    target: PathBuf,
    bytes: Bytes,
    mode: PutMode,
) -> object_store::Result<()> {
    blocking(move || {
        let staged = Staged::create(&root, target)?.append(&bytes)?;
        match mode {
            PutMode::Overwrite => staged.replace(),
            PutMode::Create => staged.link(),
            PutMode::Update(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    })
    .await
}

/// Removes a file, if it exists.
pub(crate) async fn remove(file: PathBuf) -> object_store::Result<()> {
    blocking(move || if_exists(std::fs::remove_file(file)).map(drop)).await
}

/// Tells the system that nobody reads this object soon: its writer has the same bytes in a file of its own, and both would take
/// memory.
pub(crate) async fn is_read_late(root: &Path, path: &str) {
    let path = root.join(path);
    // It is advice: without it, only memory is lost for a while.
    let tell = move || File::open(path).map(|file| fadvise(file, 0, None, Advice::DontNeed));
    let _ = tokio::task::spawn_blocking(tell).await;
}

/// Whether nothing can be in `directory`, because there is no such directory. False also when that cannot be told.
///
/// This and [`is_last`] are not handed to a thread that may wait: what they look at was used just before, so it is in memory, and where
/// processors are busy a thread has to wait for its turn ten times as long.
pub(crate) fn is_missing(store: &Directory, directory: &str) -> bool {
    matches!(std::fs::exists(store.path.join(directory)), Ok(false)) && store.root.verify().is_ok()
}

/// Whether `after` is the last name of its directory, `directory`. False also when that cannot be told here, and
/// then a listing is needed. A timeline's manifests are checked this way after each commit.
pub(crate) fn is_last(store: &Directory, directory: &str, after: &str) -> bool {
    let name = after
        .strip_prefix(directory)
        .and_then(|rest| rest.strip_prefix('/'));
    let Some(name) = name.filter(|name| !name.contains('/')) else {
        return false;
    };
    let look = || -> std::io::Result<bool> {
        for entry in std::fs::read_dir(store.path.join(directory))? {
            let entry = entry?;
            // What lies in a directory of its own may be before or behind; what is being written may count or not.
            if entry.file_type()?.is_dir() || entry.file_name().as_encoded_bytes() > name.as_bytes() {
                return Ok(false);
            }
        }
        store.root.verify().map(|()| true)
    };
    look().unwrap_or(false)
}

/// Paths of the wanted files and of the subdirectories (with a final `/`) directly below `prefix`, in descending order.
/// Reads names only: in a large directory, the metadata of every file would cost many times as much.
pub(crate) async fn children(
    root: PathBuf,
    prefix: String,
    is_wanted: impl Fn(&str) -> bool + Send + 'static,
) -> object_store::Result<Vec<String>> {
    blocking(move || {
        let mut paths = Vec::new();
        for entry in if_exists(std::fs::read_dir(root.join(&prefix)))?
            .into_iter()
            .flatten()
        {
            let entry = entry?;
            let Some(kind) = if_exists(entry.file_type())? else {
                continue;
            };
            let path = format!("{prefix}{}", entry.file_name().to_string_lossy());
            if kind.is_dir() || kind.is_symlink() && entry.path().is_dir() {
                paths.push(path + "/");
            } else if is_wanted(&path) {
                paths.push(path);
            }
        }
        paths.sort_unstable_by(|a, b| b.cmp(a));
        Ok(paths)
    })
    .await
}

/// Whether this is the temporary name of a [`Staged`] file, or of one that `object_store` writes.
pub(crate) fn is_unfinished(path: &str) -> bool {
    path.rsplit_once('#')
        .is_some_and(|(_, number)| number.parse::<u64>().is_ok())
}

/// Sizes and times of those files that still exist.
pub(crate) async fn describe(root: PathBuf, paths: Vec<String>) -> object_store::Result<Vec<Listed>> {
    blocking(move || {
        let mut listed = Vec::with_capacity(paths.len());
        for path in paths {
            if let Some(file) = if_exists(root.join(&path).metadata())?.filter(Metadata::is_file) {
                listed.push(Listed {
                    path,
                    bytes: file.len(),
                    written_unix_s: file.mtime(),
                });
            }
        }
        Ok(listed)
    })
    .await
}

pub(crate) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> object_store::Result<T> {
    let done = tokio::task::spawn_blocking(work).await?;
    done.map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => object_store::Error::AlreadyExists {
            path: String::new(),
            source: error.into(),
        },
        _ => object_store::Error::Generic {
            store: "LocalFileSystem",
            source: error.into(),
        },
    })
}
