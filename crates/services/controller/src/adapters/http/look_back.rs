//! Finds or creates the [temporary endpoint](lakebed_controller_core::look_back) for a query at a past point.

use lakebed_control_client::controller::Client;
use lakebed_control_client::endpoint::control;
use lakebed_controller_core::hidden_settings::LookBackMark;
use lakebed_controller_core::look_back::{MAX_PER_TENANT, names};
use lakebed_proto::v1::create_endpoint_request::At;
use lakebed_proto::v1::endpoint_change::List;
use lakebed_proto::v1::{self, EndpointAction, EndpointMode, EndpointState};
use tonic::{Code, Status};

use crate::base::query::running::{Running, Ticket};
use crate::lock;

const IDLE_TIMEOUT_MS: u64 = 120_000;

/// No client has this address. The past has passwords that were changed since, so gateways must admit nobody.
const NO_NETWORK: &str = "0.0.0.0/32";

/// Other controllers may take the same name.
const MAX_ATTEMPTS: usize = 3;

/// A running endpoint with the state that the branch of `present` had `at` a point.
pub(super) async fn start(
    client: &mut Client,
    running: &Running,
    ticket: &Ticket,
    present: &v1::EndpointInfo,
    at: At,
) -> Result<v1::EndpointInfo, Status> {
    let (tenant, timeline) = ticket.name.branch;
    let mark = LookBackMark::new(timeline, at);
    let options = present.options.clone().unwrap_or_default();
    let request = v1::CreateEndpointRequest {
        tenant: tenant.to_string(),
        branch: present.branch.clone(),
        name: String::new(),
        mode: EndpointMode::Fixed.into(),
        at: Some(at),
        options: Some(v1::EndpointChange {
            set: [mark.encode()].into(),
            allowed_networks: Some(List {
                items: vec![NO_NETWORK.to_owned()],
            }),
            idle_timeout_ms: Some(IDLE_TIMEOUT_MS),
            pool_size: Some(0),
            memory_bytes: Some(options.memory_bytes),
            cpu_millis: Some(options.cpu_millis),
            ..Default::default()
        }),
    };
    for _ in 0..MAX_ATTEMPTS {
        let turn = ticket.choosing.lock().await;
        let chosen = match choose(client, running, names(tenant).collect(), &mark, request.clone()).await {
            Err(status) if matches!(status.code(), Code::AlreadyExists | Code::NotFound) => continue,
            chosen => chosen?,
        };
        *lock(&ticket.temporary) = Some(chosen.id);
        drop(turn);
        match client
            .control_endpoint(control(&chosen.name, EndpointAction::Start))
            .await
        {
            Ok(started) if started.get_ref().id == chosen.id => return Ok(started.into_inner()),
            Err(status) if status.code() != Code::NotFound => return Err(status),
            _ => {}
        }
    }
    Err(busy())
}

fn busy() -> Status {
    Status::resource_exhausted(format!(
        "a tenant can read {MAX_PER_TENANT} past points at a time; retry"
    ))
}

/// Prefers the endpoint with this mark, then a free name, then the name of the oldest unused one.
async fn choose(
    client: &mut Client,
    running: &Running,
    names: Vec<String>,
    mark: &LookBackMark,
    request: v1::CreateEndpointRequest,
) -> Result<v1::EndpointInfo, Status> {
    // A lookup of a free name would be audited as a refusal of a tenant's admin.
    let first = names.first().and_then(|name| name.rsplit_once('-'));
    let list = v1::ListEndpointsRequest {
        tenant: request.tenant.clone(),
        page_token: first.map_or("", |(prefix, _)| prefix).to_owned(),
        page_size: 100,
        ..Default::default()
    };
    let existing = client.list_endpoints(list).await?.into_inner().endpoints;
    let (mut free, mut unused) = (None, Vec::new());
    for name in names {
        let Some(found) = existing.iter().find(|found| found.name == name) else {
            free.get_or_insert(name);
            continue;
        };
        let its = LookBackMark::decode(|name| found.options.as_ref()?.settings.get(name));
        match its.filter(|_| found.mode() == EndpointMode::Fixed) {
            Some(its) if its == *mark => return Ok(found.clone()),
            Some(_)
                if running
                    .find(|ticket| *lock(&ticket.temporary) == Some(found.id))
                    .is_none() =>
            {
                unused.push((
                    found.status.as_ref().map(|status| status.started_unix_micros),
                    name,
                ));
            }
            _ => {}
        }
    }
    unused.sort();
    let name = match free {
        Some(name) => name,
        None => evict(client, unused.into_iter().map(|(_, name)| name).collect()).await?,
    };
    Ok(client
        .create_endpoint(v1::CreateEndpointRequest { name, ..request })
        .await?
        .into_inner())
}

/// Deletes the first one that no other controller uses. Losing a race here fails a read-only query, and no more.
async fn evict(client: &mut Client, names: Vec<String>) -> Result<String, Status> {
    for name in names {
        let endpoint = v1::EndpointRef { name: name.clone() };
        let status = client
            .get_endpoint(endpoint.clone())
            .await?
            .into_inner()
            .status
            .unwrap_or_default();
        if status.connections == 0 && status.state() != EndpointState::Starting {
            client.delete_endpoint(endpoint).await?;
            return Ok(name);
        }
    }
    Err(busy())
}
