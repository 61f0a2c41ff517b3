//! Reports requests to the process's [meter](lakebed_meter).

use lakebed_meter::Quantity;
use lakebed_types::{TenantId, TimelineId};

/// Counts one attempt, in the classes by which stores charge.
pub(crate) fn count(tenant: TenantId, timeline: Option<TimelineId>, operation: &str) {
    let quantity = match operation {
        "get" | "get_range" | "head" => Quantity::Reads,
        "list" => Quantity::Lists,
        "delete" | "abort_multipart" => Quantity::Deletes,
        _ => Quantity::Writes,
    };
    lakebed_meter::count((tenant, timeline), quantity, 1);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use lakebed_storage_format::wal_objects;

    use super::*;
    use crate::{BlobStore, Limits, paths};

    #[tokio::test]
    async fn requests_are_counted_for_the_owner_of_their_path() {
        let store = BlobStore::over(Arc::new(object_store::memory::InMemory::new()), Limits::default());
        let (tenant, timeline) = (TenantId([0xa7; 16]), TimelineId([2; 16]));
        let wal = format!("{}/segment", wal_objects::directory(tenant, timeline));
        let layer = format!("{}/0-1/timelines/{timeline}/layers/1-1", paths::shards(tenant));
        for path in [wal.as_str(), &layer, "control/pulse"] {
            store.put(path, "data".into()).await.unwrap();
        }
        store.get_range(&layer, 0..1).await.unwrap();
        store.delete(&wal).await.unwrap();
        store.list(&paths::shards(tenant)).await.unwrap();
        let sums = lakebed_meter::read().sums(&[tenant].into(), 0);
        let kinds = [
            Quantity::Reads,
            Quantity::Writes,
            Quantity::Lists,
            Quantity::Deletes,
        ];
        let of = |timeline| kinds.map(|kind| sums[&(tenant, timeline)].get(kind));
        assert_eq!((of(Some(timeline)), of(None)), ([1, 2, 0, 1], [0, 0, 1, 0]));
    }
}
