//! Keeps a late deletion away from the copies of a repeated split, which have the names that the aborted one used.
//!
//! A node stores a marker, checks for a newer owner, deletes, and removes the marker. A fill stores its fence, checks for
//! markers, and copies. So however long either is frozen, one of them sees the other. A fill that sees a marker
//! [renames](super::rename) its copies.
//!
//! The marker of an interrupted deletion stays, because nothing can prove that its requests will never arrive.

use bytes::Bytes;
use lakebed_blobstore::{BlobError, BlobStore, paths};
use lakebed_types::{ShardIdentity, TenantId, TimelineId};

/// Every release ignores the objects here.
const DIRECTORY: &str = "scrub";
/// How the marker for all timelines ends.
const DROP: &str = "all";

/// `shard` is the shard's directory, or one below it.
fn prefix(shard: &str) -> String {
    let names: Vec<&str> = shard.split('/').take(4).collect();
    format!("{DIRECTORY}/deleting-{}-", names.join("-"))
}

/// Says that a node may be deleting a shard's layers. Dropping it leaves the object.
#[must_use]
pub(crate) struct Marker<'a> {
    store: &'a BlobStore,
    path: String,
    is_inherited: bool,
}

impl<'a> Marker<'a> {
    /// For one timeline, or for all.
    pub async fn store(
        store: &'a BlobStore,
        (tenant, shard): (TenantId, ShardIdentity),
        node: u64,
        timeline: Option<TimelineId>,
    ) -> Result<Marker<'a>, BlobError> {
        let timeline = timeline.map_or(DROP.to_owned(), |id| id.to_string());
        let path = format!(
            "{}pageserver-{node}-{timeline}",
            prefix(&paths::shard(tenant, shard))
        );
        let is_inherited = store.size(&path).await?.is_some();
        store.put(&path, Bytes::new()).await?;
        Ok(Marker {
            store,
            path,
            is_inherited,
        })
    }

    /// Deletes the object, unless an earlier attempt has left it.
    pub async fn remove(self) -> Result<(), BlobError> {
        match self.is_inherited {
            true => Ok(()),
            false => self.store.delete(&self.path).await,
        }
    }
}

/// Whether any node may be deleting layers of the shard that has this timeline directory. Markers for single timelines count only
/// for `timeline`.
pub(super) async fn is_marked(
    store: &BlobStore,
    directory: &str,
    timeline: Option<TimelineId>,
) -> Result<bool, BlobError> {
    let (prefix, paths) = (prefix(directory), store.list(DIRECTORY).await?);
    let mut markers = paths.iter().filter(|path| path.starts_with(&prefix));
    Ok(
        markers
            .any(|path| path.ends_with(DROP) || timeline.is_some_and(|id| path.ends_with(&id.to_string()))),
    )
}
