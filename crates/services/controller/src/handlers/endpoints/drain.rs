//! Carries out the [drains of agents](lakebed_controller_core::drain).

use lakebed_controller_core::drain;
use lakebed_proto::v1;

use crate::base::controller::Controller;
use crate::base::{Result, wire};
use crate::work::Log;

pub async fn drain_agent(controller: &Controller, request: v1::DrainAgentRequest) -> Result<v1::AgentLoad> {
    let log = Log::of(controller);
    let v1::DrainAgentRequest {
        name,
        draining,
        force,
    } = request;
    let agent = wire::name(&name)?;
    controller.active().await?;
    let change = log.look(|state| drain::command(&controller.core(), state, &agent, draining, force));
    log.commit_record(change.await?).await?;
    tracing::info!(%agent, draining, force, "an agent's drain state changed");
    let mut all = controller.decide(drain::list).into_iter();
    let found = all.find(|load| load.agent.as_ref().is_some_and(|info| info.name == name));
    // A stopped agent is forgotten with its drain.
    Ok(found.unwrap_or_else(|| v1::AgentLoad {
        agent: Some(v1::AgentInfo {
            name,
            ..Default::default()
        }),
        ..Default::default()
    }))
}

pub async fn announce_departure(
    controller: &Controller,
    request: v1::Departure,
) -> Result<v1::DepartureProgress> {
    let agent = wire::name(&request.agent)?;
    controller.active().await?;
    controller.decide(|core, state| drain::depart(core, state, &agent, request.process, request.force))
}
