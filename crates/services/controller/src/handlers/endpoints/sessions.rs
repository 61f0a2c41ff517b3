//! An endpoint's clients, which its agent collects from the gateways.

use std::time::Duration;

use lakebed_proto::v1;
use lakebed_proto::v1::compute_sessions_client::ComputeSessionsClient;
use tonic::Status;

use crate::base::{AgentCalls, Result};
use crate::work::Views;

/// Longer than the agent waits for gateways.
const AGENT_TIMEOUT: Duration = Duration::from_secs(8);

pub async fn list_sessions(
    views: Views<'_>,
    calls: AgentCalls<'_>,
    mut query: v1::SessionQuery,
) -> Result<v1::SessionList> {
    let endpoint = views.endpoint_info(&query.endpoint).await?;
    let (agent, address) = (endpoint.agent, endpoint.agent_address);
    let state = endpoint.status.unwrap_or_default().state();
    if agent.is_empty() || address.is_empty() && state == v1::EndpointState::Suspended {
        return Ok(v1::SessionList::default());
    }
    query.endpoint = endpoint.name;
    let call = async |channel| ComputeSessionsClient::new(channel).collect_sessions(query).await;
    let listed = calls.connections().call(&address, AGENT_TIMEOUT, call).await;
    listed.map_err(|error| match error {
        error if error.is_unknown_call() => {
            Status::failed_precondition(format!("agent {agent} is too old to list sessions; upgrade it"))
        }
        error => {
            tracing::warn!(agent, %error, "cannot list sessions");
            Status::unavailable(format!("agent {agent} does not respond; see `lakebed status`"))
        }
    })
}
