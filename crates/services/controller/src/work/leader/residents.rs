//! Tells each pageserver its secondaries and its limits on replay, and has it release the shards that have moved away.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use lakebed_controller_core::residents::{Residents, Visit};
use lakebed_placement::plan::PlacedShard;
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::v1::replay_limits_client::ReplayLimitsClient;
use lakebed_proto::{convert, v1};
use lakebed_types::Generation;
use tonic::Code;

use crate::base::controller::Controller;
use crate::base::nodes::NodeError;

const PAUSE: Duration = Duration::from_secs(1);

const TIMEOUT: Duration = Duration::from_secs(15);

/// Pageservers that are called at a time.
const AT_A_TIME: usize = 16;

pub(super) async fn run(controller: Arc<Controller>) {
    let (mut applied, mut conditions) = (controller.raft.status(), controller.conditions.subscribe());
    let mut residents = Residents::default();
    loop {
        tokio::time::sleep(PAUSE).await;
        applied.mark_unchanged();
        let known = conditions.borrow_and_update().clone();
        let visits = {
            let (state, tables) = (controller.raft.applied(), controller.raft.tables());
            match residents.may_be_due(state.parts(), &tables, &known) {
                true => residents.due_with(&state, &tables, &known),
                false => Vec::new(),
            }
        };
        if visits.is_empty() {
            tokio::select! {
                Ok(()) = applied.changed() => {}
                _ = conditions.changed() => {}
            }
        }
        let mut settled = futures::stream::iter(visits)
            .map(|mut visit| async { (settle(&controller, &mut visit).await, visit) })
            .buffer_unordered(AT_A_TIME);
        while let Some((result, visit)) = settled.next().await {
            match result {
                // An older release lacks these calls.
                Err(error) if error.code() != Some(Code::Unimplemented) => {
                    tracing::debug!(node = %visit.node, %error, "could not update a pageserver's shards")
                }
                _ => residents.visited(visit),
            }
        }
    }
}

async fn settle(controller: &Controller, visit: &mut Visit) -> Result<(), NodeError> {
    let (nodes, address) = (&controller.nodes, &visit.assignment.address.clone());
    let shards = visit
        .assignment
        .secondaries
        .iter()
        .map(|(tenant, shard)| convert::shard_ref(*tenant, *shard))
        .collect();
    let request = v1::SetSecondaryShardsRequest { shards };
    nodes
        .call(address, TIMEOUT, async |channel| {
            PageserverClient::new(channel).set_secondary_shards(request).await
        })
        .await?;
    let listed = nodes
        .call(address, TIMEOUT, async |channel| {
            PageserverClient::new(channel)
                .list_shards(v1::ListShardsRequest {})
                .await
        })
        .await?;
    let leads = controller.read_barrier().await.is_ok();
    let listed = listed
        .shards
        .into_iter()
        .filter_map(|held| {
            let (tenant, shard) = convert::shard(held.shard.as_ref()).ok()?;
            let generation = Generation(held.generation);
            Some((tenant, PlacedShard { shard, generation }))
        })
        .collect();
    let releases = visit.releases(
        leads,
        &controller.raft.state(),
        &controller.observed.borrow(),
        listed,
    );
    for (tenant, PlacedShard { shard, generation }) in releases {
        let request = v1::ReleaseShardRequest {
            shard: Some(convert::shard_ref(tenant, shard)),
            generation: generation.0,
        };
        nodes
            .call(address, TIMEOUT, async |channel| {
                PageserverClient::new(channel).release_shard(request).await
            })
            .await?;
        tracing::info!(%tenant, %shard, node = %visit.node, "released a shard from its former pageserver");
    }
    // Last, because release 0.3.0 lacks only this call.
    let mut request = v1::LimitReplayRequest::default();
    for &(tenant, timeline) in &visit.assignment.replay_limits {
        request.timelines.push(convert::timeline_ref(tenant, timeline));
    }
    nodes
        .call(address, TIMEOUT, async |channel| {
            ReplayLimitsClient::new(channel).limit_replay(request).await
        })
        .await?;
    Ok(())
}
