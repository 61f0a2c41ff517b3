//! The agents: their load, and draining them.

use axum::Json;
use axum::extract::{Path, State};
use lakebed_proto::v1;
use lakebed_proto::v1::agent_placement_client::AgentPlacementClient;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::problem::Problem;
use super::{Answer, Api, json_of};
use crate::base::wire::values::text;

super::rules::routes! {
    get_agent: ListAgents,
    drain_agent: DrainAgent,
    undrain_agent: DrainAgent,
}

/// An agent with its capacity and the state of its drain.
#[derive(Serialize, ToSchema)]
pub struct AgentLoad {
    name: String,
    address: String,
    zone: Option<String>,
    version: String,
    /// `up` or `down`.
    liveness: &'static str,
    computes: u32,
    max_computes: u32,
    /// Null if it has not reported its capacity.
    cpus: Option<f64>,
    memory_bytes: Option<u64>,
    /// The sum of the minimums of its running endpoints.
    reserved_cpus: f64,
    reserved_memory_bytes: u64,
    /// It gets no new endpoints.
    draining: bool,
    /// It is draining and runs no endpoint, so it can be stopped.
    drained: bool,
    /// Why it is not drained yet; at most 16 reasons.
    waiting_for: Vec<String>,
}

impl From<v1::AgentLoad> for AgentLoad {
    fn from(load: v1::AgentLoad) -> AgentLoad {
        let agent = load.agent.unwrap_or_default();
        AgentLoad {
            name: agent.name,
            address: agent.address,
            zone: text(agent.zone),
            version: agent.version,
            liveness: if agent.alive { "up" } else { "down" },
            computes: agent.running,
            max_computes: agent.max_computes,
            cpus: (load.cpu_millis != 0).then_some(load.cpu_millis as f64 / 1000.0),
            memory_bytes: (load.memory_bytes != 0).then_some(load.memory_bytes),
            reserved_cpus: load.reserved_cpu_millis as f64 / 1000.0,
            reserved_memory_bytes: load.reserved_memory_bytes,
            draining: load.draining,
            drained: load.drained,
            waiting_for: load.waiting_for,
        }
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct AgentPath {
    /// Name of the agent.
    #[param(min_length = 1)]
    agent: String,
}

/// Show an agent.
#[utoipa::path(get, path = "/v1/agents/{agent}", tag = "nodes", params(AgentPath), responses((status = 200, description = "The agent", body = AgentLoad)))]
async fn get_agent(State(api): State<Api>, Path(AgentPath { agent }): Path<AgentPath>) -> Answer<AgentLoad> {
    let mut client = AgentPlacementClient::new(api.channel().await?);
    let all = client
        .list_agents(v1::ListAgentsRequest {})
        .await?
        .into_inner()
        .agents;
    let found = all
        .into_iter()
        .map(AgentLoad::from)
        .find(|load| load.name == agent);
    found
        .map(Json)
        .ok_or_else(|| Problem::not_found("there is no agent of this name"))
}

/// How to drain an agent.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct AgentDrain {
    /// End the sessions that block a move.
    #[serde(default)]
    force: bool,
}

/// Move the endpoints off an agent, and place no new ones on it.
///
/// The moves continue in the background. Poll the agent until it is `drained`.
#[utoipa::path(post, path = "/v1/agents/{agent}/drain", request_body = Option<AgentDrain>, tag = "nodes", params(AgentPath), responses((status = 200, description = "The agent", body = AgentLoad)))]
async fn drain_agent(
    State(api): State<Api>,
    Path(AgentPath { agent }): Path<AgentPath>,
    body: Option<Json<AgentDrain>>,
) -> Answer<AgentLoad> {
    let force = body.is_some_and(|body| body.force);
    send(
        &api,
        v1::DrainAgentRequest {
            name: agent,
            draining: true,
            force,
        },
    )
    .await
}

/// End a drain, so that the agent is used again.
#[utoipa::path(post, path = "/v1/agents/{agent}/undrain", tag = "nodes", params(AgentPath), responses((status = 200, description = "The agent", body = AgentLoad)))]
async fn undrain_agent(
    State(api): State<Api>,
    Path(AgentPath { agent }): Path<AgentPath>,
) -> Answer<AgentLoad> {
    send(
        &api,
        v1::DrainAgentRequest {
            name: agent,
            ..Default::default()
        },
    )
    .await
}

async fn send(api: &Api, request: v1::DrainAgentRequest) -> Answer<AgentLoad> {
    let mut client = AgentPlacementClient::new(api.channel().await?);
    json_of(client.drain_agent(request).await?)
}
