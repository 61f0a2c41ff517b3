//! Finds the layers to draw: in a `/v1/layers` response, or on the pageserver of a branch.

use std::time::Duration;

use anyhow::{Context, bail};
use lakebed_layer::{LayerDesc, LayerKind, LayerMap};
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::{connect, v1};
use lakebed_types::{Lsn, PageKey, TimelineId};
use serde::Deserialize;

use super::LayersArgs;
use crate::client::diff::resolve;
use crate::client::told;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The layers of one timeline on one shard.
#[derive(Debug)]
pub struct Layers {
    pub title: String,
    pub layers: Vec<LayerDesc>,
}

#[derive(Debug, Deserialize)]
struct Response {
    timelines: Vec<Listed>,
}

#[derive(Debug, Deserialize)]
struct Listed {
    timeline: String,
    shard: String,
    map: LayerMap,
}

/// The layers that the arguments select.
pub async fn load(args: &LayersArgs) -> anyhow::Result<Layers> {
    let shard = args.shard.as_deref();
    if let (Some(branch), None) = (&args.branch, &args.file) {
        return fetch(&resolve(&args.client, branch).await?, shard).await;
    }
    let json = super::text(args.file.as_deref())?;
    let Some(given) = args.branch.as_ref().or(args.timeline.as_ref()) else {
        return select(&json, None, shard);
    };
    let timeline = match given.parse() {
        Ok(id) => id,
        Err(_) => {
            let found = resolve(&args.client, given).await?.timeline.unwrap_or_default();
            TimelineId::from_slice(&found.timeline)?
        }
    };
    select(&json, Some(timeline), shard)
}

/// `name` is such as `0of4`.
fn is_shard(name: &str, wanted: Option<&str>) -> bool {
    wanted.is_none_or(|wanted| {
        wanted == name || name.split_once("of").is_some_and(|(index, _)| index == wanted)
    })
}

/// One timeline of a `/v1/layers` response.
pub fn select(json: &str, timeline: Option<TimelineId>, shard: Option<&str>) -> anyhow::Result<Layers> {
    let response: Response = serde_json::from_str(json).context("the input is not a /v1/layers response")?;
    let timeline = timeline.map(|id| id.to_string());
    let wanted =
        |one: &&Listed| timeline.as_ref().is_none_or(|id| *id == one.timeline) && is_shard(&one.shard, shard);
    let found: Vec<_> = response.timelines.iter().filter(wanted).collect();
    match found[..] {
        [one] => Ok(Layers {
            title: format!("timeline {}, shard {}", one.timeline, one.shard),
            layers: one.map.layers().cloned().collect(),
        }),
        [] => bail!("the input has no matching timeline"),
        _ => {
            let names = found
                .iter()
                .map(|one| format!("--timeline {} --shard {}", one.timeline, one.shard));
            bail!(
                "several timelines match; select one with --timeline and --shard:\n{}",
                names.collect::<Vec<_>>().join("\n")
            )
        }
    }
}

async fn fetch(branch: &v1::BranchInfo, wanted: Option<&str>) -> anyhow::Result<Layers> {
    let name = |shard: &v1::ShardLocation| format!("{}of{}", shard.index, shard.count);
    let found: Vec<_> = branch
        .shards
        .iter()
        .filter(|shard| is_shard(&name(shard), wanted))
        .collect();
    let [shard] = found[..] else {
        bail!(
            "select a shard of tenant {} with --shard, from 0 to {}",
            branch.tenant_name,
            branch.shards.len().saturating_sub(1)
        );
    };
    let (of, address) = (
        branch.timeline.clone().unwrap_or_default(),
        shard.node.clone().unwrap_or_default().address,
    );
    let request = v1::InspectShardRequest {
        shard: Some(v1::ShardRef {
            tenant: of.tenant,
            index: shard.index,
            count: shard.count,
        }),
        timeline: of.timeline,
        max_layers: u32::MAX,
        ..Default::default()
    };
    let channel = connect(&address)
        .await
        .with_context(|| format!("cannot connect to pageserver {address} (is it running?)"))?;
    let response = tokio::time::timeout(TIMEOUT, PageserverClient::new(channel).inspect_shard(request)).await;
    let seen = response
        .with_context(|| format!("the request to pageserver {address} timed out"))?
        .map_err(told)?
        .into_inner();
    let mut title = format!(
        "branch {}/{}, shard {}",
        branch.tenant_name,
        branch.name,
        name(shard)
    );
    let all = seen.timelines.first().map_or(0, |figures| figures.layers);
    if all > seen.layers.len() as u64 {
        title += &format!(": the newest {} of {all} layers", seen.layers.len());
    }
    Ok(Layers {
        title,
        layers: seen
            .layers
            .iter()
            .rev()
            .map(describe)
            .collect::<anyhow::Result<_>>()?,
    })
}

fn describe(layer: &v1::InspectedLayer) -> anyhow::Result<LayerDesc> {
    let invalid = || {
        anyhow::anyhow!(
            "the pageserver describes layer {} in an unknown way; upgrade this program",
            layer.name
        )
    };
    Ok(LayerDesc {
        id: layer.name.parse().map_err(|_| invalid())?,
        kind: match layer.kind.as_str() {
            "level0" => LayerKind::Level0,
            "current" => LayerKind::Current,
            "history" => LayerKind::History,
            "catalogue" => LayerKind::Catalogue,
            _ => return Err(invalid()),
        },
        first: Lsn(layer.first_lsn),
        last: Lsn(layer.last_lsn),
        pages_span: PageKey::decode(&layer.first_key).zip(PageKey::decode(&layer.last_key)),
        pages: layer.pages,
        values: layer.values,
        bytes: layer.bytes,
    })
}
