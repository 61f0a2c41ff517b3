//! Requests to pageservers and agents, for the routes that show their state.
//!
//! A route first looks its branch or endpoint up at the leader, with the caller's rights. Only then does this controller ask
//! the nodes, with its own.

use std::time::Duration;

use futures::future::join_all;
use lakebed_control_client::lookup;
use lakebed_proto::v1::agent_client::AgentClient;
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::v1::{self, EndpointState};
use lakebed_transport::on_behalf_of;

use super::Api;
use super::problem::Problem;
use super::values::BranchPath;
use crate::base::nodes::NodeError;

const PAGESERVER_TIMEOUT: Duration = Duration::from_secs(2);

/// Longer than an agent waits for its compute.
pub(super) const AGENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Longer than a pageserver waits for WAL.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Enough for the figures of 200,000 timelines.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// What one shard has reported, or why it has not.
pub(super) struct Inspected {
    pub index: u32,
    pub node: u64,
    pub result: Result<v1::ShardInspection, String>,
}

impl Api {
    pub(super) async fn branch(&self, path: BranchPath) -> Result<v1::BranchInfo, Problem> {
        let (tenant, branch) = path.names()?;
        let found = lookup::branch(&mut self.client().await?, &tenant, &branch).await?;
        Ok(found.into_inner())
    }

    pub(super) async fn endpoint(&self, name: String) -> Result<v1::EndpointInfo, Problem> {
        let request = v1::EndpointRef { name };
        Ok(self.client().await?.get_endpoint(request).await?.into_inner())
    }

    /// A branch's running endpoints, with the primary first.
    pub(super) async fn running_endpoints(
        &self,
        branch: &v1::BranchInfo,
    ) -> Result<Vec<v1::EndpointInfo>, Problem> {
        let mut endpoints = self.endpoints(branch, true).await?;
        endpoints.retain(is_running);
        Ok(endpoints)
    }

    /// A branch's endpoints, or only those that are `awake`, with the primary first.
    pub(super) async fn endpoints(
        &self,
        branch: &v1::BranchInfo,
        awake: bool,
    ) -> Result<Vec<v1::EndpointInfo>, Problem> {
        let request = v1::ListEndpointsRequest {
            tenant: branch.tenant_name.clone(),
            branch: branch.name.clone(),
            awake,
            ..Default::default()
        };
        let mut endpoints = self
            .client()
            .await?
            .list_endpoints(request)
            .await?
            .into_inner()
            .endpoints;
        endpoints.retain(|endpoint| endpoint.timeline == branch.timeline);
        endpoints.sort_by_key(|endpoint| endpoint.mode);
        Ok(endpoints)
    }

    /// Sends `request` to these shards of `of`, all at once. Without a timeline in `of`, they report on every one.
    pub(super) async fn inspect_shards(
        &self,
        of: &v1::TimelineRef,
        shards: &[v1::ShardLocation],
        request: v1::InspectShardRequest,
    ) -> Vec<Inspected> {
        let inspect = |shard: &v1::ShardLocation| {
            let (index, node) = (shard.index, shard.node.clone().unwrap_or_default());
            let request = v1::InspectShardRequest {
                shard: Some(v1::ShardRef {
                    tenant: of.tenant.clone(),
                    index,
                    count: shard.count,
                }),
                timeline: of.timeline.clone(),
                ..request.clone()
            };
            async move {
                let call = async |channel| {
                    let mut client =
                        PageserverClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
                    client.inspect_shard(request).await
                };
                let result = self
                    .controller
                    .nodes
                    .call(&node.address, PAGESERVER_TIMEOUT, call)
                    .await;
                Inspected {
                    index,
                    node: node.node_id,
                    result: result.map_err(|error| format!("pageserver {}: {error}", node.node_id)),
                }
            }
        };
        let calls: Vec<_> = shards.iter().map(inspect).collect();
        on_behalf_of(None, join_all(calls)).await
    }

    pub(super) async fn inspect_compute(
        &self,
        endpoint: &v1::EndpointInfo,
        relations: Vec<v1::Relation>,
    ) -> Result<v1::ComputeInspection, String> {
        let request = v1::InspectComputeRequest {
            endpoint: endpoint.name.clone(),
            relations,
        };
        let call = async |channel| AgentClient::new(channel).inspect_compute(request).await;
        let agents = &self.controller.endpoints.connections;
        let result = on_behalf_of(None, agents.call(&endpoint.agent_address, AGENT_TIMEOUT, call)).await;
        result.map_err(|error| format!("agent {}: {error}", endpoint.agent))
    }

    pub(super) async fn explain(
        &self,
        address: &str,
        request: v1::ExplainPageRequest,
    ) -> Result<v1::ExplainPageResponse, Problem> {
        let call = async |channel| PageserverClient::new(channel).explain_page(request).await;
        let result = on_behalf_of(None, self.controller.nodes.call(address, EXPLAIN_TIMEOUT, call)).await;
        result.map_err(|error| match error {
            NodeError::Answered { status, .. } => (*status).into(),
            error => tonic::Status::unavailable(error.to_string()).into(),
        })
    }
}

pub(super) fn is_running(endpoint: &v1::EndpointInfo) -> bool {
    let state = endpoint.status.as_ref().map(v1::EndpointStatus::state);
    state == Some(EndpointState::Running) && !endpoint.agent_address.is_empty()
}
