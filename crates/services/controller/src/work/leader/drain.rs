//! Carries out the [drains of agents](lakebed_controller_core::drain).

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use lakebed_controller_core::drain::{self, Move};
use lakebed_proto::v1;

use crate::base::Result;
use crate::base::controller::Controller;
use crate::work::restart::hand_over;
use crate::work::{Views, operations};

const INTERVAL: Duration = Duration::from_millis(250);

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
