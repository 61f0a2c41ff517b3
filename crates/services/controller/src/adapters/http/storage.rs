//! What tenants and branches store: sizes and layers.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, Query, State};
use lakebed_proto::v1;
use lakebed_types::{Lsn, PageKey};
use serde::{Deserialize, Serialize};
use tonic::Status;
use utoipa::{IntoParams, ToSchema};

use super::problem::Problem;
use super::values::{self, BranchPath, TenantPath};
use super::{Answer, Api};
use crate::base::wire::values::time;

const MAX_LAYERS: u32 = 5000;

super::rules::routes! {
    get_storage: GetTenant,
    get_layers: GetTenant,
}

/// A tenant's live layers, summed over its shards. The bucket also has WAL and objects that await deletion.
#[derive(Serialize, ToSchema)]
struct Storage {
    stored_bytes: u64,
    /// The part of `stored_bytes` that only reads of the past need.
    history_bytes: u64,
    /// Including those of deleted branches that can be restored.
    timelines: Vec<TimelineStorage>,
    /// Shards that did not respond. The sums lack their part.
    errors: Vec<String>,
}

/// What one branch stores in addition to its ancestors.
#[derive(Default, Serialize, ToSchema)]
struct TimelineStorage {
    timeline: String,
    stored_bytes: u64,
    history_bytes: u64,
    /// The time of the last commit that it has inherited.
    #[schema(format = DateTime)]
    branch_point: Option<String>,
    /// The time of its last commit, which may be inherited.
    #[schema(format = DateTime)]
    last_commit: Option<String>,
}

/// Show the size of the live layers of a tenant and each of its branches.
///
/// For all bytes in the bucket, use `/v1/tenants/{tenant}/usage`.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/storage", tag = "storage", params(TenantPath), responses((status = 200, description = "Its storage", body = Storage)))]
async fn get_storage(State(api): State<Api>, Path(path): Path<TenantPath>) -> Answer<Storage> {
    let request = v1::GetTenantRequest { tenant: path.name()? };
    let tenant = api.client().await?.get_tenant(request).await?.into_inner();
    let all = v1::TimelineRef {
        tenant: tenant.tenant,
        ..Default::default()
    };
    let (mut timelines, mut errors) = (BTreeMap::<String, TimelineStorage>::new(), Vec::new());
    for shard in api
        .inspect_shards(&all, &tenant.shards, v1::InspectShardRequest::default())
        .await
    {
        let reported = match shard.result {
            Ok(seen) if seen.timelines.is_empty() => {
                Err(format!("pageserver {} has not opened it", shard.node))
            }
            result => result.map(|seen| seen.timelines),
        };
        let reported = reported.unwrap_or_else(|error| {
            errors.push(format!("shard {}: {error}", shard.index));
            Vec::new()
        });
        for figures in reported {
            let sum = timelines.entry(values::hex(&figures.timeline)).or_default();
            sum.stored_bytes += figures.layer_bytes;
            sum.history_bytes += figures.history_bytes;
            if shard.index == 0 {
                sum.branch_point = time(figures.start_unix_micros);
                sum.last_commit = time(figures.last_commit_unix_micros);
            }
        }
    }
    Ok(Json(Storage {
        stored_bytes: timelines.values().map(|sum| sum.stored_bytes).sum(),
        history_bytes: timelines.values().map(|sum| sum.history_bytes).sum(),
        timelines: timelines
            .into_iter()
            .map(|(timeline, sum)| TimelineStorage { timeline, ..sum })
            .collect(),
        errors,
    }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct ShardSelection {
    /// Index of the shard.
    #[param(maximum = 127, default = 0)]
    shard: Option<u32>,
}

/// A branch's own layers on one shard.
#[derive(Serialize, ToSchema)]
struct Layers {
    shard: u32,
    /// The tenant's number of shards.
    shards: usize,
    /// The shard's pageserver.
    node: u64,
    /// The number of layers, which may exceed that of `items`.
    count: u64,
    /// The size of all layers.
    bytes: u64,
    /// The newest 5000.
    items: Vec<Layer>,
}

/// An immutable file with versions of pages.
#[derive(Serialize, ToSchema)]
struct Layer {
    name: String,
    /// `level0`, `current`, `history` or `catalogue`.
    kind: String,
    first_lsn: String,
    last_lsn: String,
    /// Null if it has no pages.
    first_page: Option<PageBound>,
    last_page: Option<PageBound>,
    pages: u64,
    values: u64,
    bytes: u64,
    /// It is on the pageserver's disk, as well as in object storage.
    local: bool,
}

/// One end of a layer's range of pages.
#[derive(Serialize, ToSchema)]
struct PageBound {
    /// Such as `1663/5/16384 block 7`.
    page: String,
    /// Hexadecimal; keys sort as pages do.
    key: String,
}

fn bound(key: &[u8]) -> Option<PageBound> {
    Some(PageBound {
        page: PageKey::decode(key)?.to_string(),
        key: key
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<Vec<_>>()
            .concat(),
    })
}

impl From<v1::InspectedLayer> for Layer {
    fn from(layer: v1::InspectedLayer) -> Layer {
        Layer {
            name: layer.name,
            kind: layer.kind,
            first_lsn: Lsn(layer.first_lsn).to_string(),
            last_lsn: Lsn(layer.last_lsn).to_string(),
            first_page: bound(&layer.first_key),
            last_page: bound(&layer.last_key),
            pages: layer.pages,
            values: layer.values,
            bytes: layer.bytes,
            local: layer.local,
        }
    }
}

/// List a branch's layers on one shard.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/branches/{branch}/layers", tag = "storage", params(BranchPath, ShardSelection), responses((status = 200, description = "Its layers", body = Layers)))]
async fn get_layers(
    State(api): State<Api>,
    Path(path): Path<BranchPath>,
    Query(query): Query<ShardSelection>,
) -> Answer<Layers> {
    let (branch, index) = (api.branch(path).await?, query.shard.unwrap_or(0) as usize);
    let request = v1::InspectShardRequest {
        max_layers: MAX_LAYERS,
        ..Default::default()
    };
    let selected = branch.shards.get(index..=index).unwrap_or_default();
    let timeline = branch.timeline.clone().unwrap_or_default();
    let shard = api.inspect_shards(&timeline, selected, request).await.pop();
    let shard = shard.ok_or_else(|| Problem::not_found(format!("the tenant has no shard {index}")))?;
    let mut seen = shard.result.map_err(Status::unavailable)?;
    let figures = seen.timelines.pop().unwrap_or_default();
    Ok(Json(Layers {
        shard: shard.index,
        shards: branch.shards.len(),
        node: shard.node,
        count: figures.layers,
        bytes: figures.layer_bytes,
        items: seen.layers.into_iter().map(Layer::from).collect(),
    }))
}
