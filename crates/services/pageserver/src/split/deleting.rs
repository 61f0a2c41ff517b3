//! Keeps a late deletion away from the copies of a repeated split, which have the names that the aborted one used.
//!
//! A node stores a marker, checks for a newer owner, deletes, and removes the marker. A fill stores its fence, checks for
//! markers, and copies. So however long either is frozen, one of them sees the other.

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
        store.put(&path, Bytes::new()).await?;
        Ok(Marker { store, path })
    }

    /// The marker for all timelines takes with it those that this node has left for single ones.
    pub async fn remove(self) -> Result<(), BlobError> {
        match self.path.strip_suffix(DROP) {
            Some(prefix) => self.store.delete_all(list(self.store, prefix).await?).await,
            None => self.store.delete(&self.path).await,
        }
    }
}

async fn list(store: &BlobStore, prefix: &str) -> Result<Vec<String>, BlobError> {
    let mut paths = store.list(DIRECTORY).await?;
    paths.retain(|path| path.starts_with(prefix));
    Ok(paths)
}

/// Fails while any node may be deleting layers of the shard that has this timeline directory. Markers for
/// single timelines count only for `timeline`.
pub(super) async fn check(
    store: &BlobStore,
    directory: &str,
    timeline: Option<TimelineId>,
) -> Result<(), BlobError> {
    let Some(marker) = list(store, &prefix(directory))
        .await?
        .into_iter()
        .find(|path| path.ends_with(DROP) || timeline.is_some_and(|id| path.ends_with(&id.to_string())))
    else {
        return Ok(());
    };
    let reason = "the pageserver in this name may still be deleting the copies of an earlier split; \
                  if this lasts, stop or restart that pageserver, then delete this object";
    Err(BlobError::Store {
        path: store.full_path(&marker),
        source: object_store::Error::Generic {
            store: "split",
            source: reason.into(),
        },
    })
}
