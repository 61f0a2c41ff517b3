//! The size and load of each shard, by which the controllers balance the pageservers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use lakebed_proto::v1::shard_loads_server::{ShardLoads, ShardLoadsServer};
use lakebed_proto::{convert, v1};
use tonic::{Request, Response, Status};

use crate::node::Node;

pub(crate) struct Loads(Arc<Node>);

pub(crate) fn service(node: &Arc<Node>) -> ShardLoadsServer<Loads> {
    ShardLoadsServer::new(Loads(node.clone()))
}

#[tonic::async_trait]
impl ShardLoads for Loads {
    async fn list_shard_loads(
        &self,
        _: Request<v1::LoadRequest>,
    ) -> Result<Response<v1::ShardLoadList>, Status> {
        let node = self.0.clone();
        let list = tokio::task::spawn_blocking(move || list(&node)).await;
        list.map(Response::new)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

fn list(node: &Node) -> v1::ShardLoadList {
    let (mut list, mut shards) = (v1::ShardLoadList::default(), BTreeMap::<_, v1::ShardLoad>::new());
    list.opening = node.still_opening() > 0;
    for timeline in node.timelines() {
        let (tenant, shard) = (timeline.identity.tenant, timeline.identity.shard);
        let sum = shards.entry((tenant, shard)).or_default();
        sum.shard.get_or_insert_with(|| convert::shard_ref(tenant, shard));
        sum.layer_bytes += timeline.sizes().layer_bytes;
        sum.pages_served += timeline.pages_served.load(Relaxed);
        sum.wal_bytes_ingested += timeline.wal_bytes_ingested.load(Relaxed);
    }
    list.shards = shards.into_values().collect();
    list
}
