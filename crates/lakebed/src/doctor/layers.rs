//! Searches for lost layers: those that a current manifest names and the store lacks.
//!
//! Each shard of a branch costs two listings and its newest manifest. Unlike `lakebed scrub`, the search reads no older
//! manifests and no WAL, and ends after [`TIME_LIMIT`].

use std::collections::HashSet;
use std::time::Duration;

use futures::StreamExt;
use lakebed_blobstore::{BlobStore, paths};
use lakebed_layer::LayerId;
use lakebed_pageserver::manifest::Place;
use lakebed_placement::State;
use lakebed_placement::state::TimelineState;
use lakebed_types::{Epoch, Generation, NodeId, ShardIdentity, TenantId, TimelineId};

use super::checks::{LayerSearch, LostLayers};
use super::read_backup;

const TIME_LIMIT: Duration = Duration::from_secs(10);
const CONCURRENCY: usize = 16;

/// One shard of one branch.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Target {
    tenant: TenantId,
    shard: ShardIdentity,
    timeline: TimelineId,
    epoch: Epoch,
    owner: NodeId,
}

/// In random order, so that repeated runs cover a cluster that is too large for one.
fn targets(state: &State) -> HashSet<Target> {
    let mut targets = HashSet::new();
    for (&tenant, found) in &state.tenants {
        for (shard, placed) in found.shards_in_force() {
            let active = found
                .timelines
                .iter()
                .filter(|(_, timeline)| timeline.state == TimelineState::Active);
            targets.extend(active.map(|(&timeline, _)| Target {
                tenant,
                shard,
                timeline,
                epoch: Epoch::of(placed.generation),
                owner: placed.node,
            }));
        }
    }
    targets
}

/// Searches the branches of the cluster's newest backup.
pub async fn search(store: &BlobStore, cluster: &str) -> anyhow::Result<LayerSearch> {
    let state = read_backup(store, cluster).await?;
    let all = targets(&state);
    let total = all.len();
    let mut results: Vec<_> = futures::stream::iter(all)
        .map(|target| async move { (target, missing(store, target).await) })
        .buffer_unordered(CONCURRENCY)
        .take_until(tokio::time::sleep(TIME_LIMIT))
        .collect()
        .await;
    let mut search = LayerSearch {
        checked: results.len(),
        total,
        ..LayerSearch::default()
    };
    if results.is_empty() && total > 0 {
        search.error = Some(format!("the store did not list any branch within {TIME_LIMIT:?}"));
    }
    results.retain(|(_, missing)| !missing.as_ref().is_ok_and(Vec::is_empty));
    if !results.is_empty() {
        // A purge that began meanwhile deletes layers before manifests.
        let remaining = targets(&read_backup(store, cluster).await?);
        results.retain(|(target, _)| remaining.contains(target));
    }
    for (target, missing) in results {
        match missing {
            Ok(layers) => search.lost.push(describe(store, &state, target, &layers)),
            Err(error) => search.error = Some(error.to_string()),
        }
    }
    search.lost.sort_by(|a, b| a.directory.cmp(&b.directory));
    Ok(search)
}

async fn missing(root: &BlobStore, target: Target) -> anyhow::Result<Vec<LayerId>> {
    let store = root.in_epoch(target.epoch);
    let place = Place::new(&store, target.tenant, target.shard, target.timeline);
    let Some(manifest) = place.latest(Generation(u64::MAX)).await? else {
        anyhow::bail!("{} has no manifest", store.full_path(place.directory()));
    };
    let listed = store
        .list(&format!("{}/{}", place.directory(), paths::LAYERS))
        .await?;
    let stored: HashSet<_> = listed.iter().filter_map(|path| path.rsplit('/').next()).collect();
    let named = manifest.map.layers().map(|desc| desc.id);
    let mut missing: Vec<_> = named
        .filter(|id| !stored.contains(id.to_string().as_str()))
        .collect();
    if !missing.is_empty() {
        // Compaction may have replaced them meanwhile.
        let newest = place.latest(Generation(u64::MAX)).await?;
        missing.retain(|id| {
            newest
                .as_ref()
                .is_some_and(|newest| newest.map.get(*id).is_some())
        });
    }
    Ok(missing)
}

fn describe(root: &BlobStore, state: &State, target: Target, layers: &[LayerId]) -> LostLayers {
    let Target {
        tenant,
        shard,
        timeline,
        epoch,
        owner,
    } = target;
    let found = &state.tenants[&tenant];
    let named = found.branches.iter().find(|(_, id)| **id == timeline);
    let name = named.map_or_else(|| timeline.to_string(), |(name, _)| name.to_string());
    let directory = format!("{}/{}", paths::timeline(tenant, shard, timeline), paths::LAYERS);
    LostLayers {
        branch: format!("{}/{name}", found.name),
        directory: root.in_epoch(epoch).full_path(&directory),
        names: layers.iter().map(ToString::to_string).collect(),
        owner: owner.0,
        cache: format!("shards/{tenant}-{shard}/{timeline}"),
    }
}
