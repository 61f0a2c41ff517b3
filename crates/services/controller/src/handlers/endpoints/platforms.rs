//! The platforms of agents and branches, and the adoption of another.

use lakebed_control_client::endpoint::control;
use lakebed_controller_core::platforms;
use lakebed_placement::Name;
use lakebed_placement::operation::Adoption;
use lakebed_proto::v1::{self, EndpointAction, EndpointMode};
use tonic::Status;

use crate::base::agent_calls::has_agent;
use crate::base::controller::Controller;
use crate::base::{Result, wire};
use crate::handlers::lists;
use crate::work::endpoints::control_endpoint;
use crate::work::operations::adoption;
use crate::work::platforms::{refresh, step, store};
use crate::work::{Log, Views};

const PAGE_SIZE: u32 = 1000;

pub async fn report_platform(
    controller: &Controller,
    report: v1::PlatformReport,
) -> Result<v1::PlatformOrders> {
    controller.active().await?;
    let agent = wire::name(&report.agent)?;
    let (orders, changes) = {
        let (state, tables) = (controller.raft.state(), controller.raft.tables());
        platforms::report(&mut controller.core(), &state, tables.platforms(), &agent, report)?
    };
    // A mere hint must not prevent a downgrade of the controllers before it is of use.
    if orders.agents_differ && !changes.is_empty() {
        Log::of(controller).begin_tables_if_possible().await?;
    }
    store(Log::of(controller), changes).await?;
    Ok(orders)
}

pub async fn list_platforms(
    controller: &Controller,
    request: v1::ListPlatformsRequest,
) -> Result<v1::PlatformList> {
    let listed = Log::of(controller).look(|state| {
        let (agents, mut list) = (&controller.core().agents, v1::PlatformList::default());
        let known = state
            .endpoints()
            .filter(|found| platforms::is_listed(agents, state, *found));
        let items = known.map(|found| (found.name.to_string(), found)).collect();
        (list.needs, list.next_page_token) = lists::page(items, PAGE_SIZE, &request.page_token, |found| {
            platforms::describe(agents, found)
        });
        if request.page_token.is_empty() {
            list.hosts = platforms::hosts(agents, None);
        }
        Ok(list)
    });
    listed.await
}

pub(crate) fn running(agent: &Name) -> v1::PlatformAdoption {
    let mut adoption = v1::PlatformAdoption::default();
    (adoption.agent, adoption.running) = (agent.to_string(), true);
    adoption
}

pub async fn adopt_platform(
    controller: &Controller,
    request: v1::AdoptPlatformRequest,
) -> Result<v1::PlatformAdoption> {
    let views = Views::of(controller);
    let mut info = views.endpoint_info(&request.endpoint).await?;
    let name = info.name.clone();
    if info.mode() != EndpointMode::Primary {
        return Err(Status::failed_precondition(format!(
            "endpoint {name} is read-only; name its branch's primary endpoint"
        )));
    }
    if request.check && request.no_rebuild {
        return Err(Status::invalid_argument(
            "give only one of `check` and `no_rebuild`",
        ));
    }
    if request.to_agent.is_empty() && !has_agent(&info) {
        info = controller.place_endpoint(&name).await?;
    }
    let to = wire::name(if request.to_agent.is_empty() {
        &info.agent
    } else {
        &request.to_agent
    })?;
    let mut targets = platforms::hosts(&controller.core().agents, Some(&to));
    if targets.is_empty() && (to.as_str() != info.agent || !has_agent(&info)) {
        return Err(Status::failed_precondition(format!(
            "agent {to} is not running, or has reported no platform; see `lakebed platform list`"
        )));
    }
    if !request.check {
        if to.as_str() != info.agent {
            refresh(controller, &info, &to).await;
            controller.decide(|core, state| {
                platforms::check_adoptable(&core.agents, core.index.find(state, &name)?, &to)
            })?;
        }
        let own = Adoption::new(name, to.clone(), request.no_rebuild);
        return adoption::begin(controller, &info, own)
            .await
            .map(|()| running(&to));
    }
    // A start that is refused lists the affected objects too.
    let _ = control_endpoint(controller, control(&name, EndpointAction::Start)).await;
    let now = views.endpoint_info(&name).await?;
    if now.timeline != info.timeline {
        return Err(Status::aborted(format!(
            "endpoint {name} was restored meanwhile; try again"
        )));
    }
    if now
        .agent
        .parse()
        .is_ok_and(|agent| !platforms::differ(&controller.core().agents, &agent, &to))
    {
        targets.clear();
    }
    let mut adoption = step(controller, &now, Some(request), targets).await?;
    adoption.agent = to.to_string();
    Ok(adoption)
}

pub async fn get_platform_adoption(
    controller: &Controller,
    request: v1::PlatformAdoptionRef,
) -> Result<v1::PlatformAdoption> {
    let info = Views::of(controller).endpoint_info(&request.endpoint).await?;
    if let Some((own, last)) = adoption::last(controller, &info) {
        if last.is_running() {
            return Ok(running(&own.agent));
        }
        if let Some(failure) = last.failure {
            // The agent may remember an earlier success.
            let known = step(controller, &info, None, Vec::new()).await.ok();
            let mut failed = known.filter(|it| !it.error.is_empty()).unwrap_or_default();
            (failed.agent, failed.error) = (own.agent.to_string(), failure.message);
            return Ok(failed);
        }
    }
    if !has_agent(&info) && controller.core().agents.is_new() {
        return Err(Status::unavailable(
            "the new leader has not heard from all agents yet",
        ));
    }
    step(controller, &info, None, Vec::new()).await
}
