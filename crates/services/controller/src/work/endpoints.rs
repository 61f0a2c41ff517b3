//! Starts, stops, assigns and deletes endpoints.

use std::time::Duration;

use lakebed_placement::Name;
use lakebed_placement::endpoint::{EndpointChange, Located};
use lakebed_placement::replicated::Tables;
use lakebed_proto::reason::Reason;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1::compute_limits_client::ComputeLimitsClient;
use lakebed_proto::v1::control_request::Action;
use lakebed_proto::v1::{self, EndpointAction, EndpointState};
use tonic::{Code, Status};

use super::{Log, Views, past};
use crate::base::agent_calls::has_agent;
use crate::base::controller::Controller;
use crate::base::wire::endpoints;
use crate::base::wire::endpoints::policy::to_wire;
use crate::base::{AgentCalls, Result};

/// How long an agent may take to start or stop a compute.
pub(crate) const CONTROL_TIMEOUT: Duration = Duration::from_secs(80);

/// After this long, the status of the last heartbeat is shown instead.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// With the agent's current status, which may be newer than its last heartbeat.
pub async fn get_endpoint(views: Views<'_>, calls: AgentCalls<'_>, name: &str) -> Result<v1::EndpointInfo> {
    let mut info = views.endpoint_info(name).await?;
    if let Some(mut status) = current_status(calls, &info).await {
        status.notices.extend(outdated_agent(views, calls, &info).await);
        info.status = Some(status);
    }
    Ok(info)
}

/// A notice if the endpoint has options that its agent ignores. They came in the same release as `InspectLimits`.
async fn outdated_agent(views: Views<'_>, calls: AgentCalls<'_>, info: &v1::EndpointInfo) -> Option<String> {
    let options = views.agent_options(&info.name).join(", ");
    if options.is_empty() {
        return None;
    }
    let request = v1::InspectLimitsRequest::default();
    let call = async |channel| ComputeLimitsClient::new(channel).inspect_limits(request).await;
    let status = calls.call(info, STATUS_TIMEOUT, call).await.err()?;
    // With credentials, an agent refuses an RPC that it does not know.
    matches!(status.code(), Code::Unimplemented | Code::PermissionDenied).then(|| {
        format!(
            "agent {} is too old and ignores {options}; upgrade it",
            info.agent
        )
    })
}

/// `None` if the endpoint has no agent, or that does not answer in time.
pub async fn current_status(calls: AgentCalls<'_>, info: &v1::EndpointInfo) -> Option<v1::EndpointStatus> {
    if !has_agent(info) {
        return None;
    }
    let report = Action::Run(EndpointAction::Unspecified.into());
    calls.tell(info, report, STATUS_TIMEOUT).await.ok()
}

pub async fn await_reservations(controller: &Controller, minimum: Resources) {
    let delay = controller.core().agents.reservation_delay(minimum);
    tokio::time::sleep(delay).await;
}

pub async fn delete_endpoint(
    log: Log<'_>,
    views: Views<'_>,
    calls: AgentCalls<'_>,
    name: &str,
) -> Result<()> {
    let info = views.endpoint_info(name).await?;
    let release = past::release(&log.state(), name);
    log.commit(EndpointChange::Delete {
        name: endpoints::name(name)?,
    })
    .await?;
    tracing::info!(endpoint = name, "endpoint deleted");
    calls.forget(vec![info]).await;
    if let Some(release) = release
        && let Err(status) = log.propose(release).await
    {
        tracing::debug!(error = status.message(), "a temporary branch is left to expire");
    }
    Ok(())
}

pub async fn control_endpoint(
    controller: &Controller,
    request: v1::ControlRequest,
) -> Result<v1::EndpointInfo> {
    let views = Views::of(controller);
    let calls = AgentCalls::of(controller);
    let action = request
        .action
        .ok_or_else(|| Status::invalid_argument("the request has no action"))?;
    let stops = [
        EndpointAction::Suspend,
        EndpointAction::ForceSuspend,
        EndpointAction::Release,
    ];
    let mut info = views.endpoint_info(&request.endpoint).await?;
    if !stops.iter().any(|stop| action == Action::Run((*stop).into())) {
        await_reservations(
            controller,
            Resources::minimum(|name| info.options.as_ref()?.settings.get(name)),
        )
        .await;
        controller.core().agents.try_hosts_again(&info.name, &info.agent);
        info = controller.place_endpoint(&request.endpoint).await?;
    } else if info
        .options
        .as_ref()
        .is_some_and(|options| options.idle_timeout_ms == 0)
    {
        let has_standby = controller.core().standbys.all().contains_key(&info.name);
        let also = if has_standby { " --standby off" } else { "" };
        return Err(Status::failed_precondition(format!(
            "endpoint {0} is always on; give it an idle timeout first, with `lakebed endpoint update {0} --idle-timeout 5m{also}`",
            info.name
        )));
    } else if !has_agent(&info) {
        return match info.status.clone().unwrap_or_default() {
            status if status.state() == EndpointState::Suspended => Ok(info),
            status => Err(Status::unavailable(status.message)),
        };
    } else {
        controller.core().agents.cancel_restart(&info.agent, &info.name);
    }
    let mut result = calls.tell(&info, action.clone(), CONTROL_TIMEOUT).await;
    // The core limits how many hosts are tried. An agent that is draining or full refuses.
    while result
        .as_ref()
        .is_err_and(|status| Reason::of(status).may_be_host() || status.code() == Code::FailedPrecondition)
    {
        match views.endpoint_info(&request.endpoint).await {
            Ok(moved) if moved.agent != info.agent && has_agent(&moved) => info = moved,
            _ => break,
        }
        result = calls.tell(&info, action.clone(), CONTROL_TIMEOUT).await;
    }
    info.status = Some(result.map_err(|status| match Reason::of(&status) {
        reason if reason.may_be_host() => {
            let core = controller.core();
            let all = core
                .agents
                .with_other_failures(&info.agent, &info.name, status.message());
            reason.status(status.code(), all)
        }
        _ => status,
    })?);
    Ok(info)
}

pub async fn assign_to(log: Log<'_>, views: Views<'_>, name: &str, agent: &Name) -> Result<()> {
    let change = log.look(|state| {
        let found = views.find_endpoint(state, name)?;
        Ok(
            (found.endpoint.agent.as_ref() != Some(agent)).then(|| EndpointChange::Assign {
                name: found.name.clone(),
                generation: found.endpoint.generation,
                agent: agent.clone(),
                take_over: false,
            }),
        )
    });
    if let Some(change) = change.await? {
        log.propose(change).await?;
    }
    Ok(())
}

/// With the tenant's limit, which the compute enforces.
pub(crate) fn policy_of(tables: &Tables, found: Located<'_>) -> v1::EndpointPolicy {
    let mut policy = to_wire(tables.policies().of(found));
    policy.database_bytes = tables.limits().of(found.tenant.0).database_bytes;
    policy
}

/// Names the parts of a policy that are set and depend on the endpoint's agent.
pub(crate) fn agent_options(tables: &Tables, found: Located<'_>) -> Vec<&'static str> {
    let policy = policy_of(tables, found);
    let options = [
        (
            policy.hang_timeout_ms.is_some_and(|millis| millis > 0),
            "the hang timeout",
        ),
        (policy.sized, "the settings derived from the size"),
        (policy.auto_move, "automatic moves"),
        (policy.local_disk_bytes > 0, "the local disk limit"),
        (policy.database_bytes > 0, "the tenant's limit on database size"),
        (
            tables.policies().reader_of(found).is_some(),
            "the health checks of readers",
        ),
    ];
    options
        .into_iter()
        .filter_map(|(is_set, name)| is_set.then_some(name))
        .collect()
}
