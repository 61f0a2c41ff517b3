//! Endpoints, as users manage them.

pub(crate) mod drain;
pub(crate) mod logs;
pub(crate) mod look_back;
mod past;
pub(crate) mod platforms;
pub(crate) mod policies;
pub mod pressure;
pub(crate) mod restart;
pub(crate) mod sessions;

use std::time::Duration;

use lakebed_auth::Principal;
use lakebed_controller_core::endpoints::resize;
use lakebed_controller_core::hidden_settings::LookBackMark;
use lakebed_controller_core::inheritance;
use lakebed_placement::Change;
use lakebed_placement::endpoint::{EndpointChange, Mode};
use lakebed_placement::policies::{Policy, PolicyChange};
use lakebed_placement::records::BranchRef;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Rejection, TimelineState};
use lakebed_proto::reason::Reason;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1::compute_limits_client::ComputeLimitsClient;
use lakebed_proto::v1::control_request::Action;
use lakebed_proto::v1::create_endpoint_request::At as WireAt;
use lakebed_proto::v1::{self, EndpointAction, EndpointState};
use lakebed_types::Lsn;
use lakebed_types::TenantId;
use tonic::{Code, Status};

use super::agent_calls::has_agent;
use super::setting_checks::check_endpoint_settings;
use super::{AgentCalls, BranchPoints, Log, Result, Views, lists};
use crate::branch_point::At;
use crate::controller::Controller;
use crate::wire::endpoints;
use crate::{random, wire};

/// How long an agent may take to start or stop a compute.
pub(crate) const CONTROL_TIMEOUT: Duration = Duration::from_secs(80);
/// After this long, the status of the last heartbeat is shown instead.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn create_endpoint(
    controller: &Controller,
    request: v1::CreateEndpointRequest,
) -> Result<v1::EndpointInfo> {
    create_with_policy(controller, request, Default::default()).await
}

pub async fn create_with_policy(
    controller: &Controller,
    request: v1::CreateEndpointRequest,
    policy: v1::EndpointPolicyChange,
) -> Result<v1::EndpointInfo> {
    let log = Log::of(controller);
    let name = (!request.name.is_empty())
        .then(|| endpoints::name(&request.name))
        .transpose()?;
    let branch = wire::branch_name(&request.branch)?;
    let found = log.look(|state| {
        let (tenant, found) = wire::tenant(state, &request.tenant)?;
        match wire::branch(found, &branch)? {
            (timeline, known) if known.state == TimelineState::Active => Ok((
                state.lineage(tenant, timeline),
                tenant,
                timeline,
                inheritance::behaviour(
                    known.inherited_options(),
                    known
                        .primary()
                        .map(|name| known.endpoints[name].options())
                        .unwrap_or_default(),
                ),
            )),
            (timeline, known) => Err(wire::rejected(&Rejection::TimelineIs {
                timeline,
                state: known.state,
            })),
        }
    });
    let (lineage, tenant, mut timeline, inherited) = found.await?;
    let mut initial = Policy::default();
    initial.local_disk_bytes = crate::followers::decide(controller, |_, state, tables| {
        inheritance::local_disk(state, tables, tenant, timeline)
    });
    let policy = endpoints::policy::changed(initial, policy)?;
    let change = policies::with_standby(controller, timeline, policy, request.options.clone())?;
    let options = endpoints::changed(inherited.clone(), change)?;
    check_endpoint_settings(controller, (tenant, timeline), &inherited.settings, &options).await?;
    let mode = match (v1::EndpointMode::try_from(request.mode), request.at) {
        (Ok(v1::EndpointMode::Unspecified | v1::EndpointMode::Primary), None) => Mode::Primary,
        (Ok(v1::EndpointMode::Replica), None) => Mode::Replica,
        (Ok(v1::EndpointMode::Unspecified | v1::EndpointMode::Fixed), at) => {
            let at = match at {
                None => At::Head,
                Some(WireAt::AtLsn(lsn)) => At::Lsn(Lsn(lsn)),
                Some(WireAt::AtUnixMicros(micros)) => At::Time(micros),
            };
            let point = BranchPoints::of(controller)
                .find(&lineage, tenant, timeline, at)
                .await?;
            let is_temporary = LookBackMark::decode(|name| options.settings.get(name)).is_some();
            if point.parent != timeline && (is_temporary || matches!(at, At::Time(_))) {
                let source = BranchRef {
                    tenant,
                    name: branch.clone(),
                    timeline,
                };
                timeline = past::host(controller, source, point, is_temporary).await?;
            } else if point.parent != timeline {
                return Err(Status::invalid_argument(format!(
                    "{} is before the start of branch '{branch}'; create the endpoint on the ancestor that has this history",
                    point.lsn
                )));
            }
            Mode::Fixed(point.lsn)
        }
        _ => {
            return Err(Status::invalid_argument(
                "only an endpoint of mode `fixed` takes a time or LSN",
            ));
        }
    };
    let id = random::number().map_err(|error| Status::internal(error.to_string()))?;
    let change = EndpointChange::Create {
        tenant,
        timeline,
        name,
        id,
        mode,
        options,
    };
    commit(log, tenant, change, (id, Policy::default()), policy).await?;
    let created = log.look(|state| {
        let found = state
            .endpoints()
            .find(|found| found.endpoint.id == id && found.tenant.0 == tenant);
        let found = found.ok_or_else(|| Status::not_found("the endpoint was deleted meanwhile"))?;
        Ok(controller.describe(found))
    });
    let created = created.await?;
    tracing::info!(endpoint = created.name, %tenant, %branch, "endpoint created");
    Ok(created)
}

/// Only a change of the policy needs tables. `before` is the endpoint's ID and present policy.
async fn commit(
    log: Log<'_>,
    tenant: TenantId,
    change: EndpointChange,
    before: (u64, Policy),
    policy: Policy,
) -> Result<()> {
    if policy == before.1 {
        log.commit(change).await?;
    } else {
        let change = PolicyChange::new(change, Some(before), policy);
        log.commit_table(TableChange::Policy(change.into())).await?;
    }
    if policy.standby && !before.1.standby {
        log.commit(Change::SetSecondaries { tenant, wanted: true })
            .await?;
    }
    Ok(())
}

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

pub async fn list_endpoints(
    log: Log<'_>,
    views: Views<'_>,
    reader: &Principal,
    request: v1::ListEndpointsRequest,
) -> Result<v1::ListEndpointsResponse> {
    if !request.page_token.is_empty() && endpoints::name(&request.page_token).is_err() {
        return Err(Status::invalid_argument("page_token is not from this list"));
    }
    log.look(|state| {
        let is_in_scope = wire::scope(state, &request.tenant, &request.branch)?;
        let selected = state.endpoints().filter(|found| {
            is_in_scope(found.tenant.0, found.timeline.0)
                && reader.sees(Some(found.tenant.0))
                && !(request.awake && views.is_suspended(found))
        });
        let items = selected.map(|found| (found.name.to_string(), found)).collect();
        let (endpoints, next_page_token) =
            lists::page(items, request.page_size, &request.page_token, |found| {
                views.describe(found)
            });
        Ok(v1::ListEndpointsResponse {
            endpoints,
            next_page_token,
        })
    })
    .await
}

pub async fn update_endpoint(
    controller: &Controller,
    request: v1::UpdateEndpointRequest,
) -> Result<v1::EndpointInfo> {
    let mut update = v1::UpdateEndpointWithPolicyRequest::default();
    (update.name, update.change) = (request.name, request.change);
    update_with_policy(controller, update).await
}

pub async fn update_with_policy(
    controller: &Controller,
    request: v1::UpdateEndpointWithPolicyRequest,
) -> Result<v1::EndpointInfo> {
    let log = Log::of(controller);
    let found = log.look(|state| {
        let found = controller.find_endpoint(state, &request.name)?;
        let present = controller.raft.tables().policies().of(found);
        let policy = endpoints::policy::changed(present, request.policy.unwrap_or_default())?;
        let change = policies::with_standby(controller, found.timeline.0, policy, request.change)?;
        let options = endpoints::changed(found.endpoint.options(), change)?;
        policies::check_reader(controller, found, Some(&options))?;
        Ok((
            found.name.clone(),
            (found.tenant.0, found.timeline.0),
            (found.endpoint.options(), options),
            (found.endpoint.id, present),
            policy,
        ))
    });
    let (name, branch, (before, options), present, policy) = found.await?;
    check_endpoint_settings(controller, branch, &before.settings, &options).await?;
    let minimum = Resources::minimum(|name| options.settings.get(name));
    await_reservations(controller, minimum).await;
    controller
        .decide(|core, state| resize(&mut core.agents, core.index.find(state, &request.name)?, minimum))?;
    let change = EndpointChange::Configure {
        name,
        before: Box::new(before),
        options: Box::new(options),
    };
    commit(log, branch.0, change, present, policy).await?;
    get_endpoint(Views::of(controller), AgentCalls::of(controller), &request.name).await
}

pub async fn await_reservations(controller: &Controller, minimum: Resources) {
    let delay = controller.core().agents.reservation_delay(minimum);
    tokio::time::sleep(delay).await;
}

pub async fn delete_unless_reader(controller: &Controller, name: &str) -> Result<()> {
    let log = Log::of(controller);
    log.look(|state| policies::check_reader(controller, controller.find_endpoint(state, name)?, None))
        .await?;
    delete_endpoint(log, Views::of(controller), AgentCalls::of(controller), name).await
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
