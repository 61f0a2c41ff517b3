//! `lakebed status`: the cluster at a glance.

use indicatif::HumanBytes;
use lakebed_agent::layout;
use lakebed_control_client::controller::Client;
use lakebed_control_client::endpoint::Login;
use lakebed_control_client::{listing, operations};
use lakebed_controller::http::shapes;
use lakebed_proto::reason::LabelledStatus;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1::{self, ComputeState, Liveness, NodeRole};
use serde_json::{Value, json};

use super::{addresses, agent, branch, compute, controller, follow, table, tenant, told};
use crate::cli::ClientArgs;

/// The most suspended endpoints that the text lists.
const MAX_SUSPENDED: usize = 50;

/// Tenants in the table for people.
const MAX_TENANTS_SHOWN: usize = 50;

/// Asks the leader, or without one the controller itself.
pub async fn get(client: &mut Client) -> anyhow::Result<v1::ControllerStatus> {
    Ok(labelled(client).await?.status)
}

/// As [`get`], for a caller that selects lines.
pub async fn labelled(client: &mut Client) -> anyhow::Result<LabelledStatus> {
    let response = client
        .get_status(LabelledStatus::request(Default::default()))
        .await;
    response.map(LabelledStatus::decode).map_err(told)
}

/// Waits until the leader has applied every earlier change. A list does that, whereas the status needs no quorum.
pub(crate) async fn read_barrier(client: &mut Client) -> anyhow::Result<()> {
    let request = v1::ListTenantsRequest {
        page_size: 1,
        ..Default::default()
    };
    client.list_tenants(request).await.map(drop).map_err(told)
}

/// Prints it.
pub async fn run(args: ClientArgs, as_json: bool) -> anyhow::Result<()> {
    let named = addresses(&args)?.1;
    let (address, mut controller) = controller(&args).await?;
    let status = get(&mut controller).await?;
    let agents = agent::list(&address, &status).await;
    if status.limited {
        eprintln!("this credential is limited to tenants, so controllers, nodes and problems are not shown");
    }
    let (mut tenants, mut branches) = (Vec::new(), Vec::new());
    if status.leader_id == status.node_id && status.needs_recovery.is_empty() {
        tenants = listing::tenants(&mut controller, false).await.map_err(told)?;
        if let Some(tenant) = &named {
            match listing::branches(&mut controller, tenant, false).await {
                Ok(listed) => branches = listed,
                // The default tenant of `lakebed up` may have been deleted.
                Err(missing) if missing.code() == tonic::Code::NotFound && args.connect.is_none() => {}
                Err(error) => return Err(told(error)),
            }
        }
    }
    let operations = operations::summary(lakebed_transport::connect_lazy(&address)?, &status).await;
    let operations = operations
        .map_err(|error| eprintln!("warning: cannot list the operations: {}", told(error)))
        .ok();
    let mut followers = None;
    if status.leader_id == status.node_id && status.needs_recovery.is_empty() {
        let listed = follow::list(lakebed_transport::connect_lazy(&address)?, String::new()).await;
        followers = listed
            .map_err(|error| eprintln!("warning: cannot list the followers: {error:#}"))
            .ok();
    }
    let (mut computes, mut api) = (Vec::new(), None);
    if args.connect.is_none() {
        computes = compute::list(&args).await?;
        api = layout::read(&layout::directory(args.dir.as_deref())?)?
            .api_of(super::local_public(&args)?.as_ref());
    }
    // Stopped ones keep their ports, even when their branch is gone.
    computes.retain(|compute| compute.state() != ComputeState::Stopped);
    if as_json {
        let member = |member: &v1::ControllerMember| json!({ "node_id": member.node_id, "address": member.address, "zone": text(&member.zone), "voter": member.voter, "liveness": liveness(member.liveness()) });
        let problem =
            |problem: &v1::Problem| json!({ "what": problem.what, "action": text(&problem.action) });
        let gateway = |gateway: &v1::GatewayInfo| json!({ "address": gateway.address, "public_address": gateway.public_address, "zone": text(&gateway.zone), "tls": gateway.tls });
        let worker = |worker: &v1::LakeWorkerInfo| json!({ "name": worker.name, "zone": text(&worker.zone), "liveness": if worker.alive { "up" } else { "down" }, "jobs": worker.jobs, "max_jobs": worker.max_jobs, "version": worker.version });
        let operations: Option<Vec<_>> =
            operations.map(|list| list.operations.into_iter().map(shapes::operation).collect());
        let out = json!({
            "tenant": named,
            "cluster": status.state.as_ref().map(|state| &state.cluster),
            "protocol": status.protocol.max(1),
            "controller": { "node_id": status.node_id, "leader_id": status.leader_id, "term": status.term },
            "controllers": status.controllers.iter().map(member).collect::<Vec<_>>(),
            "backup": { "store": text(&status.store), "revision": status.state.as_ref().map(|state| state.revision), "stored_revision": status.stored_revision },
            "api": api,
            "console": api.as_ref().map(|api| format!("{api}/console/")),
            "nodes": status.nodes.iter().map(node_json).collect::<Vec<_>>(),
            "agents": agents.iter().map(agent::json_of).collect::<Vec<_>>(),
            "gateways": status.gateways.iter().map(gateway).collect::<Vec<_>>(),
            "lake_workers": status.lake_workers.iter().map(worker).collect::<Vec<_>>(),
            "lake_problems": status.lake_problems.iter().map(problem).collect::<Vec<_>>(),
            "problems": status.problems.iter().map(problem).collect::<Vec<_>>(),
            "waiting_for": status.waiting_for,
            "operations": operations,
            "followers": followers,
            "tenants": tenants.iter().map(tenant::json_of).collect::<Vec<_>>(),
            "branches": branches.iter().map(branch::json_of).collect::<Vec<_>>(),
            "computes": computes.iter().map(compute::json_of).collect::<Vec<_>>(),
        });
        let mut cluster = shapes::cluster(status);
        cluster["operations"] = json!(operations);
        crate::output::one(cluster, out);
        return Ok(());
    }
    if !status.limited {
        println!("{}\n", controller_table(&status));
        println!("{}\n", node_table(&status.nodes));
    }
    if !agents.is_empty() || !status.gateways.is_empty() {
        println!("{}\n", host_table(&status, &agents));
    }
    if !status.lake_workers.is_empty() {
        let mut list = table(&["LAKE WORKER", "ZONE", "STATE", "JOBS"]);
        for worker in &status.lake_workers {
            let jobs = format!("{} in {} slots", worker.jobs, worker.max_jobs);
            let state = if worker.alive { "up" } else { "down" };
            list.add_row([
                worker.name.as_str(),
                text(&worker.zone).unwrap_or("-"),
                state,
                &jobs,
            ]);
        }
        println!("{list}\n");
    }
    if !tenants.is_empty() {
        println!("{}\n", placement_table(&tenants));
    }
    if !branches.is_empty() {
        let mut list = table(&[
            "BRANCH",
            "PARENT",
            "START",
            "STATE",
            "SIZE",
            "HISTORY SINCE",
            "WINDOW",
            "EXPIRES",
        ]);
        let entries = super::branch_tree::list(&args, &branches[0].tenant_name, false).await?;
        for row in super::branch_tree::for_people(entries)
            .iter()
            .map(branch::json_of)
        {
            let columns = [
                "name",
                "parent",
                "start_lsn",
                "state",
                "logical_bytes",
                "history_since",
                "window",
                "expires",
            ];
            list.add_row(columns.map(|column| branch::cell(&row, column)));
        }
        println!("{list}\n");
    }
    // A local tier has few tenants, so it lists the endpoints of all.
    let scope = if api.is_some() { Some("") } else { named.as_deref() };
    if let Some(tenant) = scope.filter(|_| !tenants.is_empty()) {
        let mut endpoints = listing::endpoints(&mut controller, tenant, "")
            .await
            .map_err(told)?;
        let (count, mut suspended) = (endpoints.len(), 0);
        endpoints.retain(|it| {
            let is_suspended = it
                .status
                .as_ref()
                .is_some_and(|it| it.state() == v1::EndpointState::Suspended);
            suspended += usize::from(is_suspended);
            !is_suspended || suspended <= MAX_SUSPENDED
        });
        if count > 0 {
            println!("{}", endpoint_table(&endpoints));
            match count - endpoints.len() {
                0 => println!(),
                more => println!("`lakebed endpoint list` shows {more} more that are suspended\n"),
            }
        }
    }
    if let Some(followers) = followers.filter(|all| !all.is_empty()) {
        follow::show::table(&followers);
        println!();
    }
    if let Some(list) = operations.filter(|list| !list.operations.is_empty()) {
        super::operation::print_table(&list.operations);
        match list.omitted_running + list.omitted_ended {
            0 => println!(),
            more => println!("`lakebed operation list` shows {more} more\n"),
        }
    }
    if let Some(api) = api {
        println!("console: {api}/console/\nHTTP API: {api}");
    }
    for compute in &computes {
        compute::print_notices(compute);
        if !compute.message.is_empty() {
            println!(
                "the last compute of {} failed: {}",
                compute.branch, compute.message
            );
        }
    }
    for what in &status.waiting_for {
        println!("waiting: {what}");
    }
    for problem in status.problems.iter().chain(&status.lake_problems) {
        println!("problem: {}", problem.what);
        if !problem.action.is_empty() {
            println!("  what to do: {}", problem.action);
        }
    }
    Ok(())
}

fn endpoint_table(endpoints: &[v1::EndpointInfo]) -> comfy_table::Table {
    let mut out = table(&["ENDPOINT", "BRANCH", "STATE", "CONNECTION"]);
    for endpoint in endpoints {
        let state = endpoint.status.clone().unwrap_or_default().state();
        out.add_row([
            endpoint.name.clone(),
            format!("{}/{}", endpoint.tenant_name, endpoint.branch),
            state
                .as_str_name()
                .trim_start_matches("ENDPOINT_STATE_")
                .to_lowercase(),
            crate::portable::connection_string(endpoint, Login::admin(endpoint))
                .unwrap_or_else(|| "-".to_owned()),
        ]);
    }
    out
}

fn host_table(status: &v1::ControllerStatus, agents: &[v1::AgentLoad]) -> comfy_table::Table {
    let mut out = table(&["SERVICE", "ADDRESS", "ZONE", "STATE", "COMPUTES"]);
    for load in agents {
        let agent = load.agent.clone().unwrap_or_default();
        let (name, mut computes) = (
            format!("agent {}", agent.name),
            format!("{} of {}", agent.running, agent.max_computes),
        );
        let reserved = Resources::new(load.reserved_cpu_millis, load.reserved_memory_bytes);
        if reserved != Resources::NONE {
            let capacity = Resources::new(load.cpu_millis, load.memory_bytes);
            computes += &format!(", reserving {reserved} of {capacity}");
        }
        let drain = match (load.draining, load.drained) {
            (_, true) => ", drained",
            (true, _) => ", draining",
            _ => "",
        };
        out.add_row([
            name.as_str(),
            &agent.address,
            text(&agent.zone).unwrap_or("-"),
            &format!("{}{drain}", if agent.alive { "up" } else { "down" }),
            &computes,
        ]);
    }
    for gateway in &status.gateways {
        out.add_row([
            "gateway",
            &gateway.address,
            text(&gateway.zone).unwrap_or("-"),
            "up",
            "-",
        ]);
    }
    out
}

fn text(wire: &str) -> Option<&str> {
    (!wire.is_empty()).then_some(wire)
}

fn liveness(liveness: Liveness) -> &'static str {
    match liveness {
        Liveness::Up => "up",
        Liveness::Down => "down",
        Liveness::Unspecified => "unknown",
    }
}

fn role(role: NodeRole) -> String {
    role.as_str_name().trim_start_matches("NODE_ROLE_").to_lowercase()
}

/// One node as JSON.
pub fn node_json(node: &v1::RegisteredNode) -> Value {
    let place = node.node.clone().unwrap_or_default();
    json!({
        "node_id": place.node_id,
        "role": role(node.role()),
        "address": place.address,
        "zone": text(&node.zone),
        "liveness": liveness(node.liveness()),
        "draining": node.draining,
        "decommissioning": node.decommissioning,
        "lost": node.lost,
        "load": node.load,
        "lag_bytes": node.lag_bytes,
        "problem": text(&node.problem),
        "version": text(&node.version),
    })
}

fn controller_table(status: &v1::ControllerStatus) -> comfy_table::Table {
    let mut out = table(&["CONTROLLER", "ADDRESS", "ZONE", "STATE"]);
    for member in &status.controllers {
        let state = match member.liveness() {
            _ if member.node_id == status.leader_id => "leader",
            Liveness::Up if member.voter => "follower",
            Liveness::Up => "catching up",
            other => liveness(other),
        };
        out.add_row([
            member.node_id.to_string().as_str(),
            &member.address,
            &member.zone,
            state,
        ]);
    }
    out
}

/// The nodes, for people.
pub fn node_table(nodes: &[v1::RegisteredNode]) -> comfy_table::Table {
    let mut out = table(&[
        "NODE", "ROLE", "ADDRESS", "ZONE", "STATE", "HOLDS", "LAG", "VERSION",
    ]);
    for node in nodes {
        let (place, live) = (node.node.clone().unwrap_or_default(), liveness(node.liveness()));
        let state = match node {
            _ if node.lost => "lost".to_owned(),
            _ if node.decommissioning => format!("{live}, decommissioning"),
            _ if node.draining => format!("{live}, draining"),
            _ if !node.problem.is_empty() && node.liveness() == Liveness::Up => "up, unhealthy".to_owned(),
            _ => live.to_owned(),
        };
        let holds = match (node.role(), node.load) {
            (NodeRole::Pageserver, 1) => "1 shard".to_owned(),
            (NodeRole::Pageserver, shards) => format!("{shards} shards"),
            (_, 1) => "1 branch".to_owned(),
            (_, branches) => format!("{branches} branches"),
        };
        let lag = if node.liveness() == Liveness::Up {
            HumanBytes(node.lag_bytes).to_string()
        } else {
            String::new()
        };
        out.add_row([
            place.node_id.to_string(),
            role(node.role()),
            place.address,
            node.zone.clone(),
            state,
            holds,
            lag,
            node.version.clone(),
        ]);
    }
    out
}

/// Where each tenant's shards are. Tenants that are not fully served come first.
fn placement_table(tenants: &[v1::TenantInfo]) -> comfy_table::Table {
    let mut out = table(&["TENANT", "SHARDS ON", "SECONDARIES ON", "NOT ATTACHED"]);
    let mut sorted: Vec<_> = tenants.iter().collect();
    sorted.sort_by_key(|tenant| tenant.shards.iter().all(|shard| shard.attached));
    for tenant in sorted.into_iter().take(MAX_TENANTS_SHOWN) {
        let list = |of: fn(&v1::ShardLocation) -> Option<u64>| {
            tenant
                .shards
                .iter()
                .filter_map(of)
                .map(|number| number.to_string())
                .collect::<Vec<_>>()
                .join(",")
        };
        out.add_row([
            tenant.name.clone(),
            list(|shard| shard.node.as_ref().map(|node| node.node_id)),
            list(|shard| (shard.secondary != 0).then_some(shard.secondary)),
            list(|shard| (!shard.attached).then_some(shard.index.into())),
        ]);
    }
    if tenants.len() > MAX_TENANTS_SHOWN {
        out.add_row([format!("and {} more", tenants.len() - MAX_TENANTS_SHOWN)]);
    }
    out
}
