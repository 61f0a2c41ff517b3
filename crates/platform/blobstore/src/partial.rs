//! Uploads that were begun and not completed. They hold data, but no listing of objects shows them.
//!
//! They are a directory store's temporary files and S3's multipart uploads. Those of other stores are not found.
//! Aborting one is always safe: a writer that is still running gets an error.

use std::path::PathBuf;
use std::sync::Arc;

use object_store::path::Path;

use crate::listing::{Paged, as_prefix};
use crate::s3_uploads::{Cursor, S3Uploads};
use crate::{BlobError, BlobStore, directory};

/// An upload that is running or was abandoned.
pub struct PartialUpload {
    /// The object that it would create.
    pub path: String,
    /// Distinguishes the uploads of one object.
    pub id: String,
    /// Bytes so far; 0 on S3, whose listing omits them.
    pub bytes: u64,
    /// Its last write, or on S3 its start, in seconds since 1970.
    pub written_unix_s: i64,
    location: Location,
}

enum Location {
    File(PathBuf),
    S3(Arc<S3Uploads>, Path),
}

impl std::fmt::Debug for PartialUpload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}#{}", self.path, self.id)
    }
}

impl PartialUpload {
    /// All below `directory`. A crash leaves at most as many as its process had uploads running.
    ///
    /// # Errors
    /// Timeout or failure of the store.
    pub async fn list(store: &BlobStore, directory: &str) -> Result<Vec<PartialUpload>, BlobError> {
        let prefix = as_prefix(&Path::from(directory));
        match (store.local_directory(), &store.paged) {
            (Some(root), _) => in_directory(store, root, prefix).await,
            (
                _,
                Some(Paged {
                    uploads: Some(s3),
                    root,
                    ..
                }),
            ) => in_bucket(store, s3, &as_prefix(root), &prefix).await,
            _ => Ok(Vec::new()),
        }
    }

    /// Deletes its data. Returns false, and logs a warning, if S3's credentials do not allow that. Idempotent.
    ///
    /// # Errors
    /// Timeout or failure of the store.
    pub async fn abort(&self, store: &BlobStore) -> Result<bool, BlobError> {
        let abort = || async {
            match &self.location {
                Location::File(file) => directory::remove(file.clone()).await.map(|()| true),
                Location::S3(s3, key) => s3.abort(key, &self.id).await,
            }
        };
        store.run("abort_multipart", &self.path, abort).await
    }
}

async fn in_directory(
    store: &BlobStore,
    root: &std::path::Path,
    prefix: String,
) -> Result<Vec<PartialUpload>, BlobError> {
    let (mut found, mut pending) = (Vec::new(), vec![prefix]);
    while let Some(prefix) = pending.pop() {
        let read = || directory::children(root.to_owned(), prefix.clone(), directory::is_unfinished);
        let children = store.run("list", &prefix, read).await?;
        let (directories, files): (Vec<_>, Vec<_>) =
            children.into_iter().partition(|path| path.ends_with('/'));
        pending.extend(directories);
        if files.is_empty() {
            continue;
        }
        let describe = || directory::describe(root.to_owned(), files.clone());
        for file in store.run("list", &prefix, describe).await? {
            found.extend(file.path.rsplit_once('#').map(|(path, id)| PartialUpload {
                path: path.to_owned(),
                id: id.to_owned(),
                bytes: file.bytes,
                written_unix_s: file.written_unix_s,
                location: Location::File(root.join(&file.path)),
            }));
        }
    }
    Ok(found)
}

async fn in_bucket(
    store: &BlobStore,
    s3: &Arc<S3Uploads>,
    root: &str,
    prefix: &str,
) -> Result<Vec<PartialUpload>, BlobError> {
    let (mut found, mut cursor, keys) = (Vec::new(), Cursor::default(), format!("{root}{prefix}"));
    loop {
        let page = store.run("list", prefix, || s3.page(&keys, &cursor)).await?;
        found.extend(page.uploads.iter().filter_map(|upload| {
            // A store that ignores the prefix must not make a purge abort other uploads.
            let path = upload
                .key
                .strip_prefix(root)
                .filter(|path| path.starts_with(prefix))?;
            Some(PartialUpload {
                path: path.to_owned(),
                id: upload.upload_id.clone(),
                bytes: 0,
                written_unix_s: upload.initiated_unix_s(),
                location: Location::S3(s3.clone(), Path::parse(&upload.key).ok()?),
            })
        }));
        match page.cursor() {
            Some(next) if next != cursor => cursor = next,
            _ => return Ok(found),
        }
    }
}
