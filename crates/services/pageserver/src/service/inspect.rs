//! The figures, layers and hot pages of a shard as a message.

use std::cmp::Reverse;

use bytes::Bytes;
use lakebed_layer::{LayerDesc, LayerKind};
use lakebed_proto::v1::{self, HotOrder};
use lakebed_types::PageKey;

use crate::node::{Attached, Node};
use crate::read::hot::{Heat, Order, PageName};
use crate::summary::figures;
use crate::timeline::Timeline;

/// Keeps a response well below the 4 MiB that clients accept.
const MAX_LAYERS: u32 = 20_000;

/// The figures of many timelines.
pub(super) fn all(timelines: &[Attached]) -> v1::ShardInspection {
    v1::ShardInspection {
        timelines: timelines.iter().map(Attached::figures).collect(),
        ..Default::default()
    }
}

/// One timeline, with what the request asks for.
pub(super) fn one(
    node: &Node,
    timeline: &Timeline,
    request: &v1::InspectShardRequest,
) -> v1::ShardInspection {
    v1::ShardInspection {
        timelines: vec![figures(timeline)],
        layers: layers(timeline, request.max_layers.min(MAX_LAYERS) as usize),
        hot_pages: hot_pages(
            node,
            timeline,
            request.hot_order(),
            request.max_hot_pages as usize,
        ),
    }
}

fn layers(timeline: &Timeline, limit: usize) -> Vec<v1::InspectedLayer> {
    if limit == 0 {
        return Vec::new();
    }
    let (map, local) = (timeline.layer_map(), timeline.local_layers());
    let mut newest: Vec<_> = map.layers().collect();
    newest.sort_by_key(|desc| Reverse(desc.last));
    let layer = |desc: &LayerDesc| v1::InspectedLayer {
        name: desc.id.to_string(),
        kind: match desc.kind {
            LayerKind::Level0 => "level0",
            LayerKind::Current => "current",
            LayerKind::History => "history",
            LayerKind::Catalogue => "catalogue",
        }
        .to_owned(),
        first_lsn: desc.first.0,
        last_lsn: desc.last.0,
        first_key: desc.pages_span.map(|(first, _)| wire(first)).unwrap_or_default(),
        last_key: desc.pages_span.map(|(_, last)| wire(last)).unwrap_or_default(),
        pages: desc.pages,
        values: desc.values,
        bytes: desc.bytes,
        local: local.contains(&desc.id),
    };
    newest.into_iter().take(limit).map(layer).collect()
}

fn hot_pages(node: &Node, timeline: &Timeline, order: HotOrder, limit: usize) -> Vec<v1::HotPage> {
    if limit == 0 {
        return Vec::new();
    }
    let order = match order {
        HotOrder::Unspecified | HotOrder::Chain => Order::Chain,
        HotOrder::Redo => Order::Redo,
        HotOrder::Reads => Order::Reads,
    };
    let own = &timeline.identity;
    let is_own =
        |name: &PageName| (name.tenant, name.timeline, name.shard) == (own.tenant, own.timeline, own.shard);
    let page = |(name, heat): (PageName, Heat)| v1::HotPage {
        key: wire(name.key),
        reads: heat.reads,
        longest_chain: heat.longest_chain as u64,
        redo_nanoseconds: u64::try_from(heat.redo.as_nanos()).unwrap_or(u64::MAX),
        lsn: heat.lsn.0,
    };
    node.hot.top(order, limit, is_own).into_iter().map(page).collect()
}

fn wire(key: PageKey) -> Bytes {
    Bytes::copy_from_slice(&key.encode())
}
