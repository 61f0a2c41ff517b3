//! Tells the controllers what a shard's layers are and what reads them. It claims no timeline and makes no store request.

use std::sync::Arc;

use lakebed_layer::LayerKind;
use lakebed_proto::v1::shard_inventories_server::{ShardInventories, ShardInventoriesServer};
use lakebed_proto::{convert, v1};
use tonic::{Request, Response, Status};

use super::invalid;
use crate::catalogue::Catalogue;
use crate::node::Node;
use crate::replication_slots::restart_lsns;
use crate::timeline::Timeline;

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
            let (mut own, mut inventory) = (node.timelines_of(shard), v1::ShardInventory::default());
            // A provisional timeline may have an old manifest.
            own.retain(|it| !it.is_provisional());
            inventory.timelines = own.iter().map(|timeline| describe(timeline)).collect();
            Response::new(inventory)
        });
        inventory
            .await
            .map_err(|error| Status::internal(error.to_string()))
    }
}

fn describe(timeline: &Timeline) -> v1::TimelineInventory {
    let (map, kept, mut inventory) = (
        timeline.layer_map(),
        timeline.kept_history(),
        v1::TimelineInventory::default(),
    );
    inventory.timeline = timeline.identity.timeline.0.to_vec().into();
    inventory.logical_bytes = timeline.logical_bytes();
    inventory.horizon = kept.horizon.0;
    inventory.leases = kept.leases.iter().map(|lease| lease.lsn.0).collect();
    inventory.leases.dedup();
    let copies = timeline.catalogue(Catalogue::copies).into_iter();
    inventory.templates = copies
        .filter(|(_, dropped)| dropped.is_none())
        .map(|(lsn, _)| lsn.0)
        .collect();
    inventory.slots = restart_lsns(timeline)
        .into_iter()
        .map(|(name, lsn)| (name, lsn.0))
        .collect();
    for desc in map.layers() {
        let (mut layer, superseded) = (v1::LayerInventory::default(), map.superseded(desc.id));
        // The base of a detached branch is stored as history, but has current versions.
        let is_base = superseded.is_none() && desc.first == desc.last;
        layer.name = desc.id.to_string();
        layer.history = desc.kind == LayerKind::History && !is_base;
        (layer.first_lsn, layer.last_lsn, layer.pages) = (desc.first.0, desc.last.0, desc.pages);
        let steps = superseded.into_iter().flat_map(|superseded| superseded.steps());
        layer.superseded = steps.map(|(lsn, bytes)| (lsn.0, *bytes)).collect();
        inventory.layers.push(layer);
    }
    inventory
}
