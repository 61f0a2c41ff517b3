//! Asks agents about the computes that have [limits](lakebed_controller_core::limits).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use lakebed_controller_core::limits::{self, Doubt, Occasion};
use lakebed_placement::replicated::TableChange;
use lakebed_proto::v1;
use lakebed_proto::v1::compute_limits_client::ComputeLimitsClient;
use lakebed_proto::v1::token_tasks_client::TokenTasksClient;
use lakebed_types::TenantId;

use crate::base::AgentCalls;
use crate::base::controller::Controller;
use crate::work::Log;
use crate::work::followers::decide;

const INTERVAL: Duration = Duration::from_secs(2);

/// Less than an agent waits for its claim.
const TIMEOUT: Duration = Duration::from_secs(1);

/// For a clean stop.
const YIELD_TIMEOUT: Duration = Duration::from_secs(8);

const CONCURRENT_CALLS: usize = 32;

/// Runs while this member manages the cluster.
pub(crate) async fn run(controller: Arc<Controller>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if !Log::of(&controller).has_tables() {
            continue;
        }
        let (doubts, agents) = decide(&controller, |core, state, tables| {
            let doubts = limits::in_use(core, state, tables)
                .into_iter()
                .flat_map(|id| limits::doubts(core, state, tables, id, Occasion::Periodic));
            (doubts.collect(), limits::measuring_agents(core, state, tables))
        });
        let uses = ask_all(&controller, doubts, agents, Occasion::Periodic).await;
        decide(&controller, |core, state, tables| {
            limits::record(core, state, tables, uses)
        });
    }
}

/// Corrects a tenant's permits without waiting for heartbeats.
pub(crate) async fn settle(controller: &Controller, tenant: TenantId, occasion: Occasion) {
    let doubts = decide(controller, |core, state, tables| {
        limits::doubts(core, state, tables, tenant, occasion)
    });
    ask_all(controller, doubts, Vec::new(), occasion).await;
}

/// Has an idle compute of the same token suspended for a start. Returns whether one has stopped; [`settle`] releases its permit.
pub(crate) async fn make_room(controller: &Controller, starting: &str) -> bool {
    let rivals = decide(controller, |core, state, tables| {
        limits::rivals(core, state, tables, starting)
    });
    for (address, endpoints) in rivals {
        let mut request = v1::YieldComputeRequest::default();
        request.endpoints = endpoints;
        let call = async |channel| TokenTasksClient::new(channel).yield_compute(request).await;
        let agents = AgentCalls::of(controller).connections();
        match agents.call(&address, YIELD_TIMEOUT, call).await {
            Ok(yielded) if yielded.endpoint.is_empty() => {}
            Ok(yielded) => {
                tracing::info!(
                    endpoint = yielded.endpoint,
                    starting,
                    "an idle compute has given way"
                );
                return true;
            }
            Err(error) => tracing::debug!(address, %error, "cannot ask an agent for an idle compute"),
        }
    }
    false
}

/// Makes one call to each agent that has a doubt or is among `agents`.
async fn ask_all(
    controller: &Controller,
    doubts: Vec<Doubt>,
    agents: Vec<String>,
    occasion: Occasion,
) -> Vec<v1::LimitUse> {
    let mut by_agent: BTreeMap<_, _> = agents
        .into_iter()
        .map(|agent| (Some(agent), Vec::new()))
        .collect();
    for doubt in doubts {
        by_agent.entry(doubt.agent.clone()).or_default().push(doubt);
    }
    let calls =
        futures::stream::iter(by_agent).map(|(agent, doubts)| ask(controller, agent, doubts, occasion));
    calls.buffer_unordered(CONCURRENT_CALLS).concat().await
}

/// Proposes what the agent confirms, and returns the usage of its computes.
async fn ask(
    controller: &Controller,
    agent: Option<String>,
    mut doubts: Vec<Doubt>,
    occasion: Occasion,
) -> Vec<v1::LimitUse> {
    let mut uses = Vec::new();
    if let Some(address) = agent {
        let mut request = v1::InspectLimitsRequest::default();
        request.endpoints = doubts.iter().map(|doubt| doubt.endpoint.clone()).collect();
        let call = async |channel| ComputeLimitsClient::new(channel).inspect_limits(request).await;
        match AgentCalls::of(controller)
            .connections()
            .call(&address, TIMEOUT, call)
            .await
        {
            Ok(response) => {
                doubts.retain(|doubt| doubt.is_confirmed_by(&response));
                uses = response.uses;
            }
            // The heartbeats of an earlier release must suffice.
            Err(error) if error.is_unknown_call() && occasion == Occasion::Periodic => {}
            Err(_) => doubts.clear(),
        }
    }
    for doubt in doubts {
        let change = TableChange::Limits(doubt.tenant, doubt.change);
        if let Err(status) = Log::of(controller).propose_table(change).await {
            tracing::debug!(
                endpoint = doubt.endpoint,
                error = status.message(),
                "cannot change a permit"
            );
        }
    }
    uses
}
