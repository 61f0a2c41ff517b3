//! Tells the controllers what a shard's layers are and what reads them. It claims no timeline and makes no store request.

use std::sync::Arc;

use lakebed_proto::v1::shard_inventories_server::{ShardInventories, ShardInventoriesServer};
use lakebed_proto::{convert, v1};
use tonic::{Request, Response, Status};

use super::invalid;
use crate::node::{Attached, Node};

pub(crate) struct Inventories(Arc<Node>);

pub(crate) fn service(node: &Arc<Node>) -> ShardInventoriesServer<Inventories> {
    ShardInventoriesServer::new(Inventories(node.clone()))
}

#[tonic::async_trait]
impl ShardInventories for Inventories {
    async fn get_shard_inventory(
        &self,
        request: Request<v1::ShardRef>,
    ) -> Result<Response<v1::ShardInventory>, Status> {
        let (shard, node) = (
            convert::shard(Some(request.get_ref())).map_err(invalid)?,
            self.0.clone(),
        );
        let inventory = tokio::task::spawn_blocking(move || {
            let mut inventory = v1::ShardInventory::default();
            inventory.timelines = node.attached_to(shard).iter().map(Attached::inventory).collect();
            Response::new(inventory)
        });
        inventory
            .await
            .map_err(|error| Status::internal(error.to_string()))
    }
}
