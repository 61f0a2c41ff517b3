//! An endpoint's recent connections, processor time, memory and size.

use axum::Json;
use axum::extract::{Path, State};
use lakebed_proto::v1::compute_usage_client::ComputeUsageClient;
use lakebed_proto::v1::{self, UsageSample};
use lakebed_transport::on_behalf_of;
use serde::Serialize;
use tonic::Code;
use utoipa::ToSchema;

use super::activity::Interval;
use super::endpoints::EndpointPath;
use super::inspect::{AGENT_TIMEOUT, is_running};
use super::{Answer, Api};
use crate::base::nodes::NodeError;
use crate::handlers::sizes::add_sizes;
use crate::rfc3339;

super::rules::routes! {
    get_usage: GetEndpoint,
}

/// What a compute used in the last hour. Each list has the oldest interval first, and is empty unless the compute runs.
#[derive(Serialize, ToSchema)]
struct Usage {
    /// Sessions in Postgres.
    connections: Vec<Interval>,
    /// Processors in use.
    cpus: Vec<Interval>,
    /// Private memory of its processes, and the most shared memory that one of them has used. Without the kernel's page cache.
    memory_bytes: Vec<Interval>,
    /// Size of all databases, measured once a minute.
    size_bytes: Vec<Interval>,
    /// The present size of the branch's relations; null if its pageserver did not answer in time.
    logical_bytes: Option<u64>,
    /// Why the lists are empty.
    error: Option<String>,
}

/// Show an endpoint's recent connections, processor time, memory and size.
///
/// This neither wakes the endpoint nor keeps it awake.
#[utoipa::path(get, path = "/v1/endpoints/{endpoint}/usage", tag = "endpoints", params(EndpointPath), responses((status = 200, description = "Its usage", body = Usage)))]
async fn get_usage(State(api): State<Api>, Path(path): Path<EndpointPath>) -> Answer<Usage> {
    let mut client = api.client().await?;
    let endpoint = client
        .get_endpoint(v1::EndpointRef { name: path.endpoint })
        .await?
        .into_inner();
    let request = v1::ResolveBranchRequest {
        tenant: endpoint.tenant_name.clone(),
        branch: endpoint.branch.clone(),
        read_only: true,
    };
    let mut branch = [client.resolve_branch(request).await?.into_inner()];
    on_behalf_of(None, add_sizes(&api.controller.nodes, &mut branch)).await;
    let history = on_behalf_of(None, history(&api, &endpoint)).await;
    let series = |value: fn(&UsageSample, &UsageSample) -> Option<f64>| {
        let interval = |pair: &[UsageSample]| {
            Some(Interval {
                value: value(&pair[0], &pair[1]).filter(|_| pair[0].unix_micros < pair[1].unix_micros)?,
                from: rfc3339::format(pair[0].unix_micros),
                to: rfc3339::format(pair[1].unix_micros),
            })
        };
        history
            .as_deref()
            .unwrap_or_default()
            .windows(2)
            .filter_map(interval)
            .collect()
    };
    Ok(Json(Usage {
        connections: series(|_, to| Some(to.connections.into())),
        cpus: series(|from, to| {
            Some(
                to.cpu_micros.checked_sub(from.cpu_micros)? as f64
                    / (to.unix_micros - from.unix_micros) as f64,
            )
        }),
        memory_bytes: series(|_, to| Some(to.memory_bytes as f64)),
        size_bytes: series(|_, to| Some(to.size_bytes? as f64)),
        logical_bytes: branch[0].logical_bytes,
        error: history.err(),
    }))
}

async fn history(api: &Api, endpoint: &v1::EndpointInfo) -> Result<Vec<UsageSample>, String> {
    if !is_running(endpoint) {
        return Ok(Vec::new());
    }
    let name = endpoint.name.clone();
    let call = async |channel| {
        ComputeUsageClient::new(channel)
            .get_usage(v1::EndpointRef { name })
            .await
    };
    let agents = &api.controller.endpoints.connections;
    match agents.call(&endpoint.agent_address, AGENT_TIMEOUT, call).await {
        Ok(history) => Ok(history.samples),
        Err(NodeError::Answered { status, .. }) if status.code() == Code::Unimplemented => Err(format!(
            "agent {} is too old to record usage; upgrade it",
            endpoint.agent
        )),
        Err(error) => Err(format!("agent {}: {error}", endpoint.agent)),
    }
}
