//! Tells each pageserver its secondaries, and has it release the shards that have moved away.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use lakebed_placement::recovery::site_of;
use lakebed_placement::{NodeRole, Observed, State};
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::{convert, v1};
use lakebed_types::{Generation, NodeId, ShardIdentity, TenantId};
use tonic::Code;

use crate::nodes::NodeError;
use crate::server::Controller;

const PAUSE: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(15);
/// Pageservers that are called at a time.
const AT_A_TIME: usize = 16;

type Shards = BTreeSet<(TenantId, ShardIdentity)>;

/// What a pageserver is to hold.
#[derive(Clone, Default, PartialEq, Eq)]
struct Assignment {
    address: String,
    incarnation: u64,
    owned: Shards,
    secondaries: Shards,
}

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

fn assignments(state: &State) -> BTreeMap<NodeId, Assignment> {
    let pageservers = state
        .nodes
        .iter()
        .filter(|(_, node)| node.role == NodeRole::Pageserver && !node.address.is_empty());
    let mut all: BTreeMap<_, _> = pageservers
        .map(|(id, node)| {
            (
                *id,
                Assignment {
                    address: node.address.clone(),
                    incarnation: node.incarnation,
                    ..Assignment::default()
                },
            )
        })
        .collect();
    for (&id, tenant) in &state.tenants {
        for (shard, placed) in tenant.all_shards() {
            if let Some(assignment) = all.get_mut(&placed.node) {
                assignment.owned.insert((id, shard));
            }
        }
        for (shard, _) in tenant.shards_in_force() {
            if let Some(assignment) = tenant
                .secondary(shard.index())
                .and_then(|node| all.get_mut(&node))
            {
                assignment.secondaries.insert((id, shard));
            }
        }
    }
    all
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
    let mut is_complete = true;
    for held in listed.shards {
        let Ok(shard) = convert::shard(held.shard.as_ref()) else {
            continue;
        };
        if is_of_later_site(&controller.raft.state(), shard.0, Generation(held.generation)) {
            continue;
        }
        let verdict = verdict(
            &controller.raft.state(),
            &controller.observed.borrow(),
            node,
            shard,
        );
        match verdict {
            Verdict::Wait => is_complete = false,
            Verdict::Owned => {}
            // Only a node that was absent can have missed a deletion.
            Verdict::Unknown if !was_absent => {}
            Verdict::Moved | Verdict::Unknown => {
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
        }
    }
    Ok(is_complete)
}

/// Whether a recovery has issued this generation, while this leader was frozen.
fn is_of_later_site(state: &State, tenant: TenantId, held: Generation) -> bool {
    let known = state
        .tenants
        .get(&tenant)
        .and_then(|tenant| tenant.shards.first());
    known.is_some_and(|known| site_of(held) > site_of(known.generation))
}

enum Verdict {
    Owned,
    Wait,
    Moved,
    Unknown,
}

fn verdict(
    state: &State,
    observed: &Observed,
    node: NodeId,
    (id, shard): (TenantId, ShardIdentity),
) -> Verdict {
    let Some(tenant) = state.tenants.get(&id) else {
        return Verdict::Unknown;
    };
    match tenant.all_shards().find(|(known, _)| *known == shard) {
        Some((_, placed)) if placed.node == node => Verdict::Owned,
        Some((_, placed))
            if tenant.shard_count() == Some(shard.count()) && !observed.is_attached(id, shard, &placed) =>
        {
            Verdict::Wait
        }
        _ => Verdict::Moved,
    }
}
