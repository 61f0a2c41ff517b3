//! Restarts timelines that have lost their safekeepers at the end of their WAL in object storage.
//!
//! No WAL is copied: a safekeeper serves what precedes its first LSN from object storage, as it does after joining a branch.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context;
use futures::{StreamExt, TryStreamExt, stream};
use lakebed_blobstore::{BlobStore, paths};
use lakebed_keys::BucketKeys;
use lakebed_placement::{NodeRole, State};
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{connect, convert, v1};
use lakebed_types::{NodeId, TenantId};
use tokio::time::timeout;

use super::Name;
use super::survey::{AT_A_TIME, End, Survey, layers_beyond};
use crate::client::told;

const NODE_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn restore(store: &BlobStore, backup: &State, survey: &Survey) -> anyhow::Result<()> {
    let state = &survey.state;
    if survey.restored.is_empty() {
        return Ok(());
    }
    // A former member that turns up later must not upload WAL that the restored timelines will never have.
    let former = survey
        .restored
        .keys()
        .flat_map(|(tenant, timeline)| backup.tenants[tenant].timelines[timeline].safekeepers.members());
    // One that never got the timeline stays in the cluster.
    let stays = |id: &NodeId| {
        state
            .nodes
            .get(id)
            .is_some_and(|node| !node.lost && node.incarnation == backup.nodes[id].incarnation)
    };
    for node in former.filter(|id| !stays(id)).collect::<BTreeSet<_>>() {
        store
            .put(
                &paths::superseded(node.0, backup.nodes[&node].incarnation),
                Default::default(),
            )
            .await?;
    }
    // A pageserver that survived has pages beyond the WAL in its memory and on its disk.
    let is_restored = |tenant: TenantId| survey.restored.keys().any(|name| name.0 == tenant);
    for (id, node) in state
        .nodes
        .iter()
        .filter(|(_, node)| node.role == NodeRole::Pageserver)
    {
        let is_owner = state.tenants.iter().any(|(tenant, found)| {
            is_restored(*tenant) && found.shards_in_force().any(|(_, placed)| placed.node == *id)
        });
        let released = timeout(NODE_TIMEOUT, release(&node.address, &is_restored))
            .await
            .context("no answer")
            .flatten();
        // Any other is released by the controllers when it returns.
        if is_owner {
            released
                .with_context(|| format!("pageserver {id} at {}; run this command again", node.address))?;
        }
    }
    // Only now: until it was released, a pageserver could add manifests that build on those to be removed.
    store
        .delete_all(layers_beyond(store, state, &survey.restored).await?)
        .await?;
    let keys = &BucketKeys::of_state(state);
    let copies = survey.restored.iter().flat_map(|(name, end)| {
        let members = &state.tenants[&name.0].timelines[&name.1].safekeepers.current;
        members.iter().map(move |node| async move {
            let created = timeout(NODE_TIMEOUT, create(state, keys, *name, end, *node))
                .await
                .context("no answer")
                .flatten();
            created.with_context(|| {
                format!(
                    "restoring timeline {} on safekeeper {node}; run this command again",
                    name.1
                )
            })
        })
    });
    stream::iter(copies)
        .buffer_unordered(AT_A_TIME)
        .try_collect()
        .await
}

async fn release(address: &str, is_restored: impl Fn(TenantId) -> bool) -> anyhow::Result<()> {
    let mut client = PageserverClient::new(connect(address).await?);
    for held in client
        .list_shards(v1::ListShardsRequest {})
        .await
        .map_err(told)?
        .into_inner()
        .shards
    {
        if is_restored(convert::shard(held.shard.as_ref())?.0) {
            client
                .release_shard(v1::ReleaseShardRequest {
                    shard: held.shard,
                    generation: held.generation,
                })
                .await
                .map_err(told)?;
        }
    }
    Ok(())
}

async fn create(
    state: &State,
    keys: &BucketKeys,
    (tenant, timeline): Name,
    end: &End,
    node: NodeId,
) -> anyhow::Result<()> {
    let (cluster, known) = (
        state.tenants[&tenant]
            .cluster
            .context("its tenant was never imported")?,
        &state.tenants[&tenant].timelines[&timeline],
    );
    let request = v1::CreateSafekeeperTimelineRequest {
        timeline: Some(convert::timeline_ref(tenant, timeline)),
        start_lsn: known.start_lsn.0,
        cluster: Some(v1::ClusterIdentity {
            system_identifier: cluster.system_identifier,
            postgres_major: cluster.postgres_major.major(),
            wal_segment_bytes: cluster.wal_segment_bytes,
            data_checksums: cluster.data_checksums,
        }),
        membership: Some(v1::Membership {
            generation: known.safekeepers.generation.0,
            current: known.safekeepers.current.iter().map(|node| node.0).collect(),
            next: Vec::new(),
        }),
        begin_lsn: if end.history.is_empty() { 0 } else { end.lsn.0 },
        history: end.history.clone(),
        learner: false,
    };
    let address = state.address(node).context("it has no address")?;
    keys.deliver(address, tenant).await?;
    let channel = connect(address).await?;
    let status = SafekeeperClient::new(channel)
        .create_timeline(request)
        .await
        .map_err(told)?
        .into_inner();
    anyhow::ensure!(
        status.flush_lsn >= end.lsn.0,
        "it has an older copy of the timeline; restart it on an empty directory"
    );
    Ok(())
}
