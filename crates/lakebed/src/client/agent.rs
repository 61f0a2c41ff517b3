//! Listing and draining agents.

use anyhow::ensure;
use lakebed_controller::http::AgentLoad;
use lakebed_proto::v1;
use lakebed_proto::v1::agent_placement_client::AgentPlacementClient;
use lakebed_transport::connect_lazy;
use serde_json::{Value, json};

use super::node::poll;
use super::{channel, controller, reply, status, too_old};
use crate::cli::ClientArgs;

pub fn json_of(load: &v1::AgentLoad) -> Value {
    json!(AgentLoad::from(load.clone()))
}

async fn loads(address: &str) -> anyhow::Result<Vec<v1::AgentLoad>> {
    let mut client = AgentPlacementClient::new(connect_lazy(address)?);
    let listed = client.list_agents(v1::ListAgentsRequest {}).await;
    Ok(reply(listed)?.agents)
}

/// The agents, with their load if the controller at `address` reports it. Older releases do not.
pub async fn list(address: &str, status: &v1::ControllerStatus) -> Vec<v1::AgentLoad> {
    if !status.limited
        && status.leader_id == status.node_id
        && status.needs_recovery.is_empty()
        && let Ok(loads) = loads(address).await
    {
        return loads;
    }
    let plain = |agent: &v1::AgentInfo| v1::AgentLoad {
        agent: Some(agent.clone()),
        ..Default::default()
    };
    status.agents.iter().map(plain).collect()
}

/// The name of the agent that is given as NAME, agent-NAME or its address.
pub async fn find(args: &ClientArgs, text: &str) -> Option<String> {
    let (address, mut client) = controller(args).await.ok()?;
    let all = list(&address, &status::get(&mut client).await.ok()?).await;
    let mut agents = all.into_iter().filter_map(|load| load.agent);
    match agents.find(|agent| agent.name == text || agent.address == text) {
        Some(agent) => Some(agent.name),
        None => text.strip_prefix("agent-").map(str::to_owned),
    }
}

/// Starts or ends a drain, and waits up to `seconds` for the agent to be empty.
pub async fn drain(
    args: &ClientArgs,
    request: v1::DrainAgentRequest,
    seconds: u64,
    as_json: bool,
) -> anyhow::Result<()> {
    let name = request.name.clone();
    let mut client = AgentPlacementClient::new(channel(args).await?);
    let begun = client.drain_agent(request).await;
    let mut load = begun
        .map_err(|status| too_old("to drain an agent", status))?
        .into_inner();
    if load.draining && seconds > 0 {
        poll(args, seconds, async |_| {
            let mut all = loads(&controller(args).await?.0).await?.into_iter();
            let own = all.find(|load| load.agent.as_ref().is_some_and(|agent| agent.name == name));
            load = own.unwrap_or_default();
            Ok((load.draining && !load.drained).then(|| load.waiting_for.join("; ")))
        })
        .await?;
        ensure!(load.draining, "the drain of agent {name} was undone");
    }
    match () {
        () if as_json => println!("{}", json_of(&load)),
        () if load.drained => eprintln!("agent {name} is drained"),
        () if load.draining => eprintln!("agent {name} is being drained; see `lakebed status`"),
        () => eprintln!("agent {name} is in use again"),
    }
    Ok(())
}
