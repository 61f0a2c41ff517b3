//! Operators, who move and split the shards of any tenant, change its safekeepers and limits, and drain nodes.

use futures::FutureExt;
use lakebed_placement::records::BranchRef;
use lakebed_placement::{Change, Command};
use lakebed_proto::v1;
use lakebed_types::NodeId;
use rand::Rng;
use rand::seq::IteratorRandom;

use crate::agents::{self, AGENTS, starts};
use crate::clients;
use crate::grpc::Pending;
use crate::nodes::{PAGESERVERS, SAFEKEEPERS};
use crate::site::{Site, site};

pub fn drain(agent: NodeId, draining: bool) -> Pending<v1::AgentLoad> {
    rpc!(
        drain_agent,
        DrainAgentRequest {
            name: agents::name(agent).as_str(),
            draining: draining
        }
    )
}

pub fn limit(tenant: &str, computes: Option<u64>) -> Pending<v1::LimitsOfTenant> {
    rpc!(
        set_limits,
        SetLimitsRequest {
            tenant: tenant,
            computes: v1::NewLimit { value: computes }
        }
    )
}

pub fn stand_by(endpoint: &str, is_on: bool) -> Pending<v1::EndpointInfo> {
    rpc!(
        update_endpoint_with_policy,
        UpdateEndpointWithPolicyRequest {
            name: endpoint,
            policy: message!(EndpointPolicyChange { standby: is_on })
        }
    )
}

pub async fn act() -> Option<()> {
    let (choice, is_on, index) = site(|s| {
        (
            s.random.random_range(0..14),
            s.one_in(2),
            s.random.random_range(0..3_usize),
        )
    });
    let (tenant, shards, branch, endpoint) = site(|s| {
        let (&id, tenant) = s.log.state.tenants.iter().choose(&mut s.random)?;
        let (name, &timeline) = tenant.branches.iter().choose(&mut s.random)?;
        let endpoint = tenant.timelines[&timeline]
            .endpoints
            .keys()
            .choose(&mut s.random)
            .map(ToString::to_string);
        Some((
            tenant.name.to_string(),
            tenant.shards.len() as u32,
            BranchRef {
                tenant: id,
                name: name.clone(),
                timeline,
            },
            endpoint,
        ))
    })?;
    let name = branch.name.as_str();
    match choice {
        0 => drop(
            rpc!(
                move_shard,
                MoveShardRequest {
                    tenant: tenant,
                    node_id: PAGESERVERS[index].0
                }
            )
            .await,
        ),
        1 => drop(
            rpc!(
                split_tenant,
                SplitTenantRequest {
                    tenant: tenant,
                    shards: (2 * shards).min(4)
                }
            )
            .await,
        ),
        2 => drop(
            rpc!(
                change_safekeepers,
                ChangeSafekeepersRequest {
                    tenant: tenant,
                    branch: name,
                    replace: SAFEKEEPERS[index].0
                }
            )
            .await,
        ),
        3 => drop(
            rpc!(
                drain_node,
                DrainNodeRequest {
                    node_id: PAGESERVERS[index].0,
                    draining: is_on
                }
            )
            .await,
        ),
        4 => drop(rpc!(rebalance, RebalanceRequest { dry_run: false }).await),
        5 => drop(drain(AGENTS[index], is_on).await),
        6 => drop(limit(&tenant, is_on.then_some(2)).await),
        7 => site(|s| s.agents.busy = [AGENTS[index]].into()),
        8 if clients::owns(branch.tenant) => drop(super::start_by_hand(branch).await),
        9 => drop(rpc!(adopt_platform, AdoptPlatformRequest { endpoint: endpoint? }).await),
        10 if clients::owns(branch.tenant) => drop(stand_by(&endpoint?, true).await),
        _ => drop(starts::connect(endpoint?).await),
    }
    Some(())
}

/// Ends the drains and limits that could keep an endpoint from starting. Returns whether there were none.
pub fn relent(s: &mut Site) -> bool {
    for node in SAFEKEEPERS {
        if s.log.state.is_draining(node) {
            s.apply(Change::Evacuate {
                node,
                evacuation: None,
            });
            s.apply(Command::DrainSafekeeper {
                node,
                draining: false,
                lost: false,
            });
        }
    }
    let loads = lakebed_controller_core::drain::list(&mut s.group.leader().core(), &s.log.state);
    let is_draining = |id: &NodeId| {
        loads.iter().any(|it| {
            it.draining
                && it
                    .agent
                    .as_ref()
                    .is_some_and(|info| info.name == agents::name(*id).as_str())
        })
    };
    let drains = AGENTS
        .into_iter()
        .filter(is_draining)
        .map(|agent| drain(agent, false).map(drop).boxed());
    let limits = s.log.state.0.tables().limits();
    let limited = s
        .log
        .state
        .endpoints()
        .find(|it| !clients::owns(it.tenant.0) && limits.permits_of(it.tenant.0).is_some());
    let requests = Vec::from_iter(
        drains.chain(limited.map(|it| limit(it.tenant.1.name.as_str(), None).map(drop).boxed())),
    );
    let is_done = requests.is_empty();
    tokio::spawn(futures::future::join_all(requests));
    is_done
}
