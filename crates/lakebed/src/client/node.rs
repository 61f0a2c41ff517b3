//! `lakebed node …` and `lakebed controller remove`.

use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use lakebed_control_client::controller::Client;
use lakebed_controller::http::shapes;
use lakebed_proto::reason::{Reason, Topic};
use lakebed_proto::v1;
use serde_json::json;

use super::status::{self, node_json};
use super::{agent, controller, reply, table, told};
use crate::cli::{ClientArgs, NodeCommand};
use crate::names;
use crate::output;
use crate::progress::Progress;

const POLL: Duration = Duration::from_millis(500);
const STORAGE_ROLES: &[&str] = &["safekeeper", "pageserver"];

/// Runs one of them.
pub async fn run(command: NodeCommand, as_json: bool) -> anyhow::Result<()> {
    match command {
        NodeCommand::List { client } => {
            let status = status::get(&mut controller(&client).await?.1).await?;
            anyhow::ensure!(
                !status.limited,
                output::failure(
                    tonic::Code::PermissionDenied,
                    "permission denied: listing nodes needs a credential for the whole cluster"
                )
            );
            let nodes = status.nodes;
            match as_json {
                true => output::list(nodes.iter().map(shape)),
                false => println!("{}", status::node_table(&nodes)),
            }
        }
        NodeCommand::Drain {
            node,
            force,
            undo,
            wait,
            client,
        } => {
            // A host may have both; its name has always meant the storage node.
            let node = match names::node(&client, STORAGE_ROLES, node.clone()).await {
                Ok(id) => id,
                Err(error) => {
                    let name = agent::find(&client, &node).await.ok_or(error)?;
                    let request = v1::DrainAgentRequest {
                        name,
                        draining: !undo,
                        force,
                    };
                    return agent::drain(&client, request, wait, as_json).await;
                }
            };
            ensure!(
                !force,
                output::invalid("--force applies only to an agent; name it as agent-NAME")
            );
            let (_, mut grpc) = controller(&client).await?;
            let request = v1::DrainNodeRequest {
                node_id: node,
                draining: !undo,
            };
            let begun = reply(grpc.drain_node(request).await)?;
            let (now, done) = match undo {
                true => (begun, "is in use again"),
                false => (wait_until_empty(&client, begun, wait).await?, "is drained"),
            };
            report(&now, done, as_json);
        }
        NodeCommand::Decommission {
            node,
            lost,
            wait,
            client,
        } => {
            let node = names::node(&client, STORAGE_ROLES, node).await?;
            let (_, mut grpc) = controller(&client).await?;
            let request = v1::DecommissionNodeRequest { node_id: node, lost };
            let begun = reply(grpc.decommission_node(request).await)?;
            let now = wait_until_empty(&client, begun, wait).await?;
            let done = match now.liveness() {
                _ if now.leftovers > 0 && !now.lost => {
                    "is drained, but stays listed until it has deleted its WAL: start it once, or add --lost"
                }
                v1::Liveness::Up => "is drained; stop it, and the controllers forget it",
                _ => "is decommissioned",
            };
            report(&now, done, as_json);
        }
        NodeCommand::Rebalance {
            dry_run,
            wait,
            client,
        } => rebalance(&client, dry_run, wait, as_json).await?,
    }
    Ok(())
}

/// Removes a controller from its group.
pub async fn remove_controller(client: &ClientArgs, node: String, as_json: bool) -> anyhow::Result<()> {
    let node_id = names::node(client, &["controller"], node).await?;
    let (_, mut client) = controller(client).await?;
    let was_member = status::get(&mut client)
        .await?
        .controllers
        .iter()
        .any(|member| member.node_id == node_id);
    client
        .remove_controller(v1::RemoveControllerRequest { node_id })
        .await
        .map_err(told)?;
    match (as_json, was_member) {
        (true, _) => println!("{}", json!({ "controller": node_id, "removed": was_member })),
        (false, true) => eprintln!("controller {node_id} is removed; stop it and delete its data directory"),
        (false, false) => eprintln!("controller {node_id} is not a member"),
    }
    Ok(())
}

fn shape(node: &v1::RegisteredNode) -> serde_json::Value {
    output::shape(shapes::node(node.clone()), node_json(node))
}

pub(super) fn id(node: &v1::RegisteredNode) -> u64 {
    node.node.as_ref().map_or(0, |node| node.node_id)
}

fn report(node: &v1::RegisteredNode, done: &str, as_json: bool) {
    match as_json {
        true => println!("{}", shape(node)),
        false if node.draining && node.load > node.leftovers => {
            eprintln!("node {} is being drained; see `lakebed status`", id(node))
        }
        false => eprintln!("node {} {done}", id(node)),
    }
}

/// Polls for up to `seconds` while `look` says what it is waiting for. Controllers may fail meanwhile.
pub(super) async fn poll(
    args: &ClientArgs,
    seconds: u64,
    mut look: impl AsyncFnMut(Client) -> anyhow::Result<Option<String>>,
) -> anyhow::Result<()> {
    let (began, progress) = (Instant::now(), Progress::begin("waiting for the controllers"));
    loop {
        let waiting = match async { look(controller(args).await?.1).await }.await {
            Ok(None) => return Ok(()),
            Ok(Some(waiting)) => waiting,
            Err(error) => format!("{error:#}"),
        };
        if began.elapsed().as_secs() >= seconds {
            bail!(output::failure(
                tonic::Code::DeadlineExceeded,
                format!("{waiting}; the work continues in the background")
            ));
        }
        progress.set(waiting);
        tokio::time::sleep(POLL).await;
    }
}

/// Waits up to `seconds` until nothing depends on a node that is being drained.
pub async fn wait_until_empty(
    args: &ClientArgs,
    mut node: v1::RegisteredNode,
    seconds: u64,
) -> anyhow::Result<v1::RegisteredNode> {
    if seconds == 0 {
        return Ok(node);
    }
    let (wanted, is_pageserver) = (id(&node), node.role() == v1::NodeRole::Pageserver);
    poll(args, seconds, async |mut client| {
        let labelled = status::labelled(&mut client).await?;
        let stuck = labelled.problems(&[Topic::Node(wanted), Topic::Reason(Reason::DrainBlocked)]);
        let Some(now) = labelled
            .status
            .nodes
            .into_iter()
            .find(|known| id(known) == wanted)
        else {
            node.load = 0;
            return Ok(None);
        };
        node = now;
        let stuck = stuck
            .first()
            .map(|problem| format!("; {}: {}", problem.what, problem.action))
            .unwrap_or_default();
        let left = node.load - node.leftovers;
        Ok((node.draining && left > 0).then(|| {
            format!(
                "{left} {} left on node {wanted}{stuck}",
                if is_pageserver { "shards" } else { "branches" }
            )
        }))
    })
    .await?;
    ensure!(node.draining, "the drain of node {wanted} was undone");
    Ok(node)
}

async fn rebalance(args: &ClientArgs, dry_run: bool, seconds: u64, as_json: bool) -> anyhow::Result<()> {
    let (_, mut client) = controller(args).await?;
    let moves = reply(client.rebalance(v1::RebalanceRequest { dry_run }).await)?.moves;
    let mut out = table(&["TENANT", "SHARD", "FROM", "TO"]);
    let rows = moves
        .iter()
        .map(|it| json!({ "tenant": it.tenant, "shard": it.shard, "from": it.from, "to": it.to }));
    if output::is_api() {
        println!("{}", json!({ "moves": rows.collect::<Vec<_>>() }));
    } else if as_json {
        output::list(rows);
    }
    for planned in &moves {
        out.add_row([
            planned.tenant.clone(),
            planned.shard.to_string(),
            planned.from.to_string(),
            planned.to.to_string(),
        ]);
    }
    if !as_json && !moves.is_empty() {
        println!("{out}");
    }
    if !dry_run && seconds > 0 {
        poll(args, seconds, async |mut client| {
            Ok(status::get(&mut client)
                .await?
                .rebalancing
                .then(|| "moving shards".to_owned()))
        })
        .await?;
    }
    if moves.is_empty() || !dry_run && seconds > 0 {
        eprintln!("the pageservers are balanced");
    }
    Ok(())
}
