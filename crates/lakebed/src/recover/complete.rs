//! Prepares the nodes for a recovery that has taken effect. Every step is idempotent.
//!
//! No WAL is sent to a safekeeper: it serves what precedes its first LSN from object storage, as it does after joining a branch.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use futures::{StreamExt, TryStreamExt, stream};
use lakebed_blobstore::{BlobStore, paths};
use lakebed_control_client::backups;
use lakebed_keys::BucketKeys;
use lakebed_placement::recovery::relocation;
use lakebed_placement::{Node, NodeRole, State};
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{connect, convert, v1};
use lakebed_storage_format::recovery::{self, End, Record, Scope};
use lakebed_types::NodeId;

use super::{AT_A_TIME, Name, backup};
use crate::client::told;

const NODE_TIMEOUT: Duration = Duration::from_secs(60);

/// Contacts only the `running` nodes. The first backup of the new epoch comes last, and shows that all is done.
pub async fn run(store: &BlobStore, record: &Record, running: &BTreeMap<NodeId, Node>) -> anyhow::Result<()> {
    let state = &backup::decode(&record.state)?;
    let version = state.version().context("the recovered state has no version")?;
    store
        .put(
            &recovery::hold_path(&version.cluster, record.epoch),
            Default::default(),
        )
        .await?;
    // These stop a site that was cut off from acknowledging further commits.
    for (node, incarnation) in &record.superseded {
        store
            .put(&paths::superseded(node.0, *incarnation), Default::default())
            .await?;
    }
    // A pageserver that survived has pages beyond the WAL in its memory and on its disk.
    for (id, node) in running {
        if node.role == NodeRole::Pageserver && !record.moved.is_empty() {
            on_node(
                format!("pageserver {id} at {}", node.address),
                release(&node.address, record),
            )
            .await?;
        }
    }
    let (keys, survivors) = (
        &BucketKeys::of_state(state),
        relocation::survivors(state, running),
    );
    let mut creations = Vec::new();
    for (tenant, ends) in &record.moved {
        for (timeline, end) in ends.iter().filter_map(|(id, end)| Some((id, end.as_ref()?))) {
            for node in &state.tenants[tenant].timelines[timeline].safekeepers.current & &survivors {
                creations.push(((*tenant, *timeline), end, node));
            }
        }
    }
    let creations = stream::iter(creations).map(|(name, end, node)| {
        let what = format!("restoring timeline {} on safekeeper {node}", name.1);
        on_node(what, create(state, keys, name, end, &running[&node].address))
    });
    creations.buffer_unordered(AT_A_TIME).try_collect::<()>().await?;
    if record.scope == Scope::Cluster {
        let written = backups::write(store, version, record.state.as_bytes()).await;
        written.context("cannot store the recovered state; run this command again")?;
    }
    Ok(())
}

async fn on_node(what: String, call: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let done = tokio::time::timeout(NODE_TIMEOUT, call)
        .await
        .context("no answer")
        .flatten();
    done.with_context(|| format!("{what}; run this command again"))
}

async fn release(address: &str, record: &Record) -> anyhow::Result<()> {
    let mut client = PageserverClient::new(connect(address).await?);
    for held in client
        .list_shards(v1::ListShardsRequest {})
        .await
        .map_err(told)?
        .into_inner()
        .shards
    {
        let (tenant, _) = convert::shard(held.shard.as_ref())?;
        if record.moved.contains_key(&tenant) && held.generation < record.epoch.first_generation().0 {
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
    address: &str,
) -> anyhow::Result<()> {
    let (cluster, known) = (
        state
            .cluster_of(tenant, timeline)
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
        begin_lsn: if end.terms.is_empty() { 0 } else { end.lsn.0 },
        history: end
            .terms
            .iter()
            .map(|(term, start)| v1::TermStart {
                term: term.0,
                start_lsn: start.0,
            })
            .collect(),
        learner: false,
    };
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
