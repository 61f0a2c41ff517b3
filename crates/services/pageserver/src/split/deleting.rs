//! Keeps a late deletion away from the copies of a repeated split, which have the names that the aborted one used.
//!
//! A node stores a marker, checks for a newer owner, deletes, and removes the marker. A fill stores its fence, checks for
//! markers, and copies. So however long either is frozen, one of them sees the other. A fill that sees a marker
//! [renames](super::rename) its copies.
//!
//! The marker of an interrupted deletion stays, because nothing can prove that its requests will never arrive. The removal of a
//! marker can arrive late too, so each has a nonce in its name. Release 4170961 recognises a marker by its beginning and end. It deletes
//! those in which its node follows the shard directly, so the nonce goes between the two.

use bytes::Bytes;
use lakebed_blobstore::{BlobError, BlobStore, paths};
use lakebed_types::{ShardIdentity, TenantId, TimelineId};

/// Every release ignores the objects here.
const DIRECTORY: &str = "scrub";
/// How the marker for all timelines ends.
const DROP: &str = "all";
/// Replaces the nonce in a marker that is never removed.
const PERMANENT: &str = "permanent";

/// `shard` is the shard's directory, or one below it.
fn prefix(shard: &str) -> String {
    let names: Vec<&str> = shard.split('/').take(4).collect();
    format!("{DIRECTORY}/deleting-{}-", names.join("-"))
}

/// Says that a node may be deleting a shard's layers. Dropping it leaves the object.
#[must_use]
pub(crate) struct Marker<'a> {
    store: &'a BlobStore,
    /// `None` if it is permanent.
    path: Option<String>,
    unresolved_deletions: u64,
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
        let (prefix, suffix) = (
            prefix(&paths::shard(tenant, shard)),
            format!("-pageserver-{node}-{timeline}"),
        );
        // Retries share one marker, so that a deletion that keeps failing leaves only two.
        let listed = store.list(DIRECTORY).await?;
        let is_retry = listed
            .iter()
            .any(|path| path.starts_with(&prefix) && path.ends_with(&suffix));
        let path = match is_retry {
            true => format!("{prefix}{PERMANENT}{suffix}"),
            false => format!("{prefix}{:032x}{suffix}", rand::random::<u128>()),
        };
        store.put(&path, Bytes::new()).await?;
        Ok(Marker {
            store,
            path: (!is_retry).then_some(path),
            unresolved_deletions: store.unresolved_deletions(),
        })
    }

    /// Deletes the object, unless a request of this deletion or an earlier one may still arrive.
    pub async fn remove(self) -> Result<(), BlobError> {
        match self.path {
            Some(path) if self.store.unresolved_deletions() == self.unresolved_deletions => {
                self.store.delete(&path).await
            }
            _ => Ok(()),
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

#[cfg(test)]
mod tests {
    use lakebed_blobstore::Limits;
    use lakebed_s3test::{CREDENTIALS, Fault, FaultyProxy, MemoryS3, S3Server};
    use lakebed_types::ShardCount;

    use super::*;

    fn key() -> (TenantId, ShardIdentity) {
        (
            TenantId([1; 16]),
            ShardIdentity::new(0, ShardCount::new(2).unwrap()).unwrap(),
        )
    }

    #[tokio::test]
    async fn a_late_removal_spares_later_markers_and_retries_leave_two() {
        for timeline in [None, Some(TimelineId([2; 16]))] {
            let store = BlobStore::open("memory:").unwrap();
            let mark = || Marker::store(&store, key(), 7, timeline);
            let shard = paths::shard(key().0, key().1);
            let first = mark().await.unwrap();
            let late = store.list(DIRECTORY).await.unwrap();
            first.remove().await.unwrap();
            assert!(!is_marked(&store, &shard, timeline).await.unwrap());

            let frozen = mark().await.unwrap();
            store.delete_all(late).await.unwrap();
            assert!(is_marked(&store, &shard, timeline).await.unwrap());
            for _ in 0..5 {
                drop(mark().await.unwrap());
            }
            assert_eq!(store.list(DIRECTORY).await.unwrap().len(), 2);
            frozen.remove().await.unwrap();
            mark().await.unwrap().remove().await.unwrap();
            assert!(is_marked(&store, &shard, timeline).await.unwrap());
        }
    }

    #[tokio::test]
    async fn a_marker_stays_if_a_delete_request_got_no_response() {
        for (fault, markers) in [(Fault::Lost, 1), (Fault::Unavailable, 0)] {
            let server = MemoryS3::start();
            let proxy = FaultyProxy::start(&server.address);
            let credentials = CREDENTIALS.map(|(key, value)| (key.to_owned(), value.to_owned()));
            let store = BlobStore::open_as(
                &S3Server::store(&proxy.address, ""),
                Limits::default(),
                credentials,
            )
            .unwrap();
            let marker = Marker::store(&store, key(), 7, None).await.unwrap();
            let next = proxy.seen().last().unwrap().0.number + 1;
            proxy.set(move |seen| if seen.number == next { fault } else { Fault::None });
            store.delete("layer").await.unwrap();
            marker.remove().await.unwrap();
            assert_eq!(store.list(DIRECTORY).await.unwrap().len(), markers);
        }
    }
}
