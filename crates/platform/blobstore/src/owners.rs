//! Attributes requests to tenants and branches.

use lakebed_fair::Owner;

use crate::paths;

/// The branch or tenant in whose directory `path` is, or else the node. A request is charged to it unless there is a
/// [current](Owner::current) owner.
pub fn owner_of(path: &str) -> Owner {
    let (_, path) = paths::split_epoch(path);
    let of_wal = || path.split_once("/wal/")?.1.split('/').next()?.parse().ok();
    match (paths::tenant_in(path), paths::timeline_in(path).or_else(of_wal)) {
        (Some(tenant), Some(timeline)) => Owner::new(tenant, timeline),
        (Some(tenant), None) => Owner::of_tenant(tenant),
        (None, _) => Owner::default(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;
    use lakebed_types::{TenantId, TimelineId};
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::BlobStore;

    #[tokio::test(start_paused = true)]
    async fn a_branch_that_scans_its_parent_delays_no_other() {
        const ROUND_TRIP: Duration = Duration::from_millis(30);
        let store = BlobStore::open("memory:").unwrap();
        let [tenant, other] = [1, 2].map(|byte| TenantId([byte; 16]));
        let [parent, child] = [1, 2].map(|byte| TimelineId([byte; 16]));
        let round_trips = async |operation, path: String, count| {
            let began = Instant::now();
            let request = || async {
                sleep(ROUND_TRIP).await;
                Ok(())
            };
            join_all((0..count).map(|_| store.run(operation, &path, request))).await;
            began.elapsed().as_millis() / ROUND_TRIP.as_millis()
        };
        let path = |timeline, name| format!("tenants/{tenant}/shards/0-1/timelines/{timeline}/{name}");
        let took = tokio::join!(
            Owner::new(tenant, child).scope(round_trips("get_range", path(parent, "layers/1-1"), 320)),
            async {
                sleep(ROUND_TRIP * 2).await;
                tokio::join!(
                    round_trips("get_range", path(parent, "layers/1-1"), 2),
                    round_trips("list", path(child, "manifests"), 1),
                    round_trips("put", format!("tenants/{other}/wal/{parent}/1"), 4),
                )
            }
        );
        assert_eq!(took, (20, (1, 1, 1)));
    }
}
