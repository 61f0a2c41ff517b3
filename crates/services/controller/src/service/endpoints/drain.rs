//! Carries out the [drains of agents](lakebed_controller_core::drain).

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use lakebed_controller_core::drain::{self, Move};
use lakebed_proto::v1;

use super::restart::hand_over;
use crate::controller::Controller;
use crate::service::{Log, Result, Views};
use crate::{operations, wire};

const INTERVAL: Duration = Duration::from_millis(250);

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

async fn move_endpoint(controller: &Controller, order: &Move) -> Result<()> {
    if let Some(id) = order.operation {
        return operations::finish(controller, id).await.map(drop);
    }
    let info = Views::of(controller).endpoint_info(&order.endpoint).await?;
    if info.agent != order.agent.as_str() {
        return Ok(());
    }
    let request = v1::HandOverRequest {
        endpoint: info.name,
        to_agent: order.to.to_string(),
        force: order.force,
        wait_ms: order.wait_ms,
        // The core retries after the agent's other endpoints. A forced move gets the default, because its last attempt
        // also ends the sessions that could not be checked.
        timeout_ms: u32::from(!order.force),
    };
    let ended = hand_over(controller, request, None).await?.ended;
    if !ended.is_empty() {
        tracing::warn!(endpoint = order.endpoint, agent = %order.agent, ?ended, "a drain ended sessions");
    }
    Ok(())
}

/// Runs while this member manages the cluster.
pub async fn drain_agents(controller: &Controller) {
    let carry_out = |order| async move { (move_endpoint(controller, &order).await, order) };
    let tables = controller.raft.tables();
    let begun = controller.decide(move |core, state| drain::resume(core, state, tables.operations()));
    let mut moves: FuturesUnordered<_> = begun.into_iter().map(carry_out).collect();
    loop {
        for order in controller.decide(drain::plan) {
            moves.push(carry_out(order));
        }
        tokio::select! {
            Some((result, order)) = moves.next() => {
                drain::finished(&mut controller.core(), order, result.err());
            }
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

pub async fn announce_departure(
    controller: &Controller,
    request: v1::Departure,
) -> Result<v1::DepartureProgress> {
    let agent = wire::name(&request.agent)?;
    controller.active().await?;
    controller.decide(|core, state| drain::depart(core, state, &agent, request.process, request.force))
}
