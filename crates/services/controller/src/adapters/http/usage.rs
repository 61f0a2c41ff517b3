//! An endpoint's recent connections, processor time, memory and size.

use axum::Json;
use axum::extract::{Path, State};
use lakebed_proto::resources::is_minimum;
use lakebed_proto::v1::compute_usage_client::ComputeUsageClient;
use lakebed_proto::v1::size_histories_client::SizeHistoriesClient;
use lakebed_proto::v1::{self, ComputeSize, UsageSample};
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
    /// With a range of sizes: the processors that were reserved.
    reserved_cpus: Vec<Interval>,
    /// The processors that it used or waited for.
    demand_cpus: Vec<Interval>,
    reserved_memory_bytes: Vec<Interval>,
    /// The memory that it used, with its working set.
    demand_memory_bytes: Vec<Interval>,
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
    let sizes = on_behalf_of(None, size_history(&api, &endpoint))
        .await
        .unwrap_or_default();
    let samples = history.as_deref().unwrap_or_default();
    let series =
        |value: fn(&UsageSample, &UsageSample) -> Option<f64>| intervals(samples, |it| it.unix_micros, value);
    let size =
        |value: fn(&ComputeSize) -> f64| intervals(&sizes, |it| it.unix_micros, |_, to| Some(value(to)));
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
        reserved_cpus: size(|it| it.cpu_millis as f64 / 1000.0),
        demand_cpus: size(|it| it.demand_cpu_millis as f64 / 1000.0),
        reserved_memory_bytes: size(|it| it.memory_bytes as f64),
        demand_memory_bytes: size(|it| it.used_memory_bytes as f64 + it.working_set_bytes as f64),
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

/// Empty if the endpoint has no range. [`history`] reports why an agent does not respond.
async fn size_history(api: &Api, endpoint: &v1::EndpointInfo) -> Option<Vec<ComputeSize>> {
    let options = endpoint.options.as_ref().filter(|_| is_running(endpoint))?;
    options.settings.keys().find(|name| is_minimum(name))?;
    let name = endpoint.name.clone();
    let call = async |channel| {
        SizeHistoriesClient::new(channel)
            .get_size_history(v1::EndpointRef { name })
            .await
    };
    let agents = &api.controller.endpoints.connections;
    let history = agents.call(&endpoint.agent_address, AGENT_TIMEOUT, call).await;
    Some(history.ok()?.sizes)
}

fn intervals<T>(samples: &[T], time: fn(&T) -> i64, value: impl Fn(&T, &T) -> Option<f64>) -> Vec<Interval> {
    let interval = |pair: &[T]| {
        Some(Interval {
            value: value(&pair[0], &pair[1]).filter(|_| time(&pair[0]) < time(&pair[1]))?,
            from: rfc3339::format(time(&pair[0])),
            to: rfc3339::format(time(&pair[1])),
        })
    };
    samples.windows(2).filter_map(interval).collect()
}
