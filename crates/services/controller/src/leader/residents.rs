//! Tells each pageserver its secondaries, and has it release the shards that have moved away.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use lakebed_controller_core::residents::{Assignment, Verdict, assignments, verdict};
use lakebed_placement::plan::PlacedShard;
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::{convert, v1};
use lakebed_types::{Generation, NodeId};
use tonic::Code;

use crate::controller::Controller;
use crate::nodes::NodeError;

const PAUSE: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(15);
/// Pageservers that are called at a time.
const AT_A_TIME: usize = 16;

pub(super) async fn run(controller: Arc<Controller>) {
    let (mut applied, mut conditions) = (controller.raft.status(), controller.conditions.subscribe());
    let mut confirmed: BTreeMap<NodeId, Assignment> = BTreeMap::new();
    loop {
        tokio::time::sleep(PAUSE).await;
        applied.mark_unchanged();
        let known = conditions.borrow_and_update().clone();
        let mut wanted = assignments(&controller.raft.state());
        wanted.retain(|node, _| known.of(*node).is_up());
        confirmed.retain(|node, assignment| {
            wanted
                .get(node)
                .is_some_and(|now| now.incarnation == assignment.incarnation)
        });
        wanted.retain(|node, assignment| confirmed.get(node) != Some(assignment));
        let mut calls = Vec::new();
        for (node, assignment) in wanted {
            let (controller, was_absent) = (&controller, !confirmed.contains_key(&node));
            calls.push(async move {
                match settle(controller, node, &assignment, was_absent).await {
                    Ok(is_complete) => is_complete.then_some((node, assignment)),
                    // An older release.
                    Err(error) if error.code() == Some(Code::Unimplemented) => Some((node, assignment)),
                    Err(error) => {
                        tracing::debug!(%node, %error, "could not update a pageserver's shards");
                        None
                    }
                }
            });
        }
        let results: Vec<_> = futures::stream::iter(calls)
            .buffer_unordered(AT_A_TIME)
            .collect()
            .await;
        let is_done = results.iter().all(Option::is_some);
        confirmed.extend(results.into_iter().flatten());
        if is_done {
            tokio::select! {
                Ok(()) = applied.changed() => {}
                _ = conditions.changed() => {}
            }
        }
    }
}

/// Returns false if a shard must stay until its new owner has attached it.
async fn settle(
    controller: &Controller,
    node: NodeId,
    assignment: &Assignment,
    was_absent: bool,
) -> Result<bool, NodeError> {
    let (nodes, address) = (&controller.nodes, &assignment.address);
    let shards = assignment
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
    // A later leader may have attached what was listed.
    if controller.read_barrier().await.is_err() {
        return Ok(false);
    }
    let mut is_complete = true;
    for held in listed.shards {
        let Ok(shard) = convert::shard(held.shard.as_ref()) else {
            continue;
        };
        let placed = PlacedShard {
            shard: shard.1,
            generation: Generation(held.generation),
        };
        let verdict = verdict(
            &controller.raft.state(),
            &controller.observed.borrow(),
            node,
            shard.0,
            placed,
        );
        match verdict {
            Verdict::Wait => is_complete = false,
            // Only a node that was absent can have missed a deletion.
            Verdict::Unknown if !was_absent => {}
            Verdict::Release | Verdict::Unknown => {
                let request = v1::ReleaseShardRequest {
                    shard: held.shard,
                    generation: held.generation,
                };
                nodes
                    .call(address, TIMEOUT, async |channel| {
                        PageserverClient::new(channel).release_shard(request).await
                    })
                    .await?;
                tracing::info!(tenant = %shard.0, shard = %shard.1, %node, "released a shard from its former pageserver");
            }
            _ => {}
        }
    }
    Ok(is_complete)
}
