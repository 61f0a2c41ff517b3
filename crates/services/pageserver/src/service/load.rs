//! The size and load of each shard, by which the controllers balance the pageservers.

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
    let mut list = v1::ShardLoadList::default();
    list.opening = node.still_opening() > 0;
    for ((tenant, shard), totals) in node.shard_totals() {
        let mut load = v1::ShardLoad::default();
        load.shard = Some(convert::shard_ref(tenant, shard));
        load.layer_bytes = totals.layer_bytes.get().cast_unsigned();
        load.pages_served = totals.pages_served.load(Relaxed);
        load.wal_bytes_ingested = totals.wal_bytes_ingested.load(Relaxed);
        list.shards.push(load);
    }
    list
}
