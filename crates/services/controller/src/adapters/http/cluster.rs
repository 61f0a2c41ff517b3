//! The cluster, its nodes and its controllers.

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use lakebed_control_client::operations;
use lakebed_proto::v1;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::operations::{Accepted, Operation, Target, accepted};
use super::problem::Problem;
use super::values::{self, Page};
use super::{Answer, Api, json_of};
use crate::base::wire::values::{text, word};

super::rules::routes! {
    get_cluster: GetStatus,
    remove_controller: RemoveController,
    list_nodes: GetStatus,
    get_node: GetStatus,
    drain_node: DrainNode,
    undrain_node: DrainNode,
    decommission_node: DecommissionNode,
    preview_rebalance: GetStatus,
    rebalance: Rebalance,
}

pub(super) async fn status(api: &Api) -> Result<v1::ControllerStatus, Problem> {
    Ok(api
        .client()
        .await?
        .get_status(v1::GetControllerStatusRequest::default())
        .await?
        .into_inner())
}

/// The health of the cluster.
#[derive(Serialize, ToSchema)]
pub(super) struct Cluster {
    id: Option<String>,
    /// ID of the controller that leads.
    leader: Option<u64>,
    controllers: Vec<Controller>,
    agents: Vec<Agent>,
    /// Addresses of the running gateways.
    gateways: Vec<String>,
    /// Where the controllers' state is backed up.
    store: Option<String>,
    /// Empty in a healthy cluster.
    problems: Vec<Finding>,
    /// Steps that failed or are in progress on the nodes.
    waiting_for: Vec<String>,
    /// Up to 10 running and recent changes of branches; null if they cannot be read.
    operations: Option<Vec<Operation>>,
}

/// A member of the controllers' Raft group.
#[derive(Serialize, ToSchema)]
struct Controller {
    id: u64,
    address: String,
    zone: Option<String>,
    voter: bool,
    /// `up`, `down` or `unknown`.
    liveness: &'static str,
}

/// A host that runs computes.
#[derive(Serialize, ToSchema)]
struct Agent {
    name: String,
    address: String,
    zone: Option<String>,
    /// `up` or `down`.
    liveness: &'static str,
    computes: u32,
    max_computes: u32,
}

/// Something that is wrong.
#[derive(Serialize, ToSchema)]
struct Finding {
    what: String,
    /// What an operator can do.
    action: Option<String>,
}

fn liveness(liveness: v1::Liveness) -> &'static str {
    match liveness {
        v1::Liveness::Up => "up",
        v1::Liveness::Down => "down",
        v1::Liveness::Unspecified => "unknown",
    }
}

/// Show the controllers and what is wrong.
#[utoipa::path(get, path = "/v1/cluster", tag = "cluster", responses((status = 200, description = "The cluster", body = Cluster)))]
async fn get_cluster(State(api): State<Api>) -> Answer<Cluster> {
    let status = status(&api).await?;
    // The status is needed most when other calls fail.
    let listed = operations::summary(api.channel().await?, &status).await.ok();
    Ok(Json(Cluster {
        operations: listed.map(|list| list.operations.into_iter().map(Operation::from).collect()),
        ..cluster(status)
    }))
}

pub(super) fn cluster(status: v1::ControllerStatus) -> Cluster {
    let controller = |member: v1::ControllerMember| Controller {
        id: member.node_id,
        liveness: liveness(member.liveness()),
        voter: member.voter,
        address: member.address,
        zone: text(member.zone),
    };
    let agent = |agent: v1::AgentInfo| Agent {
        name: agent.name,
        address: agent.address,
        zone: text(agent.zone),
        liveness: if agent.alive { "up" } else { "down" },
        computes: agent.running,
        max_computes: agent.max_computes,
    };
    Cluster {
        agents: status.agents.into_iter().map(agent).collect(),
        gateways: status
            .gateways
            .into_iter()
            .map(|gateway| gateway.address)
            .collect(),
        id: status.state.map(|state| state.cluster),
        leader: (status.leader_id != 0).then_some(status.leader_id),
        controllers: status.controllers.into_iter().map(controller).collect(),
        store: text(status.store),
        problems: status
            .problems
            .into_iter()
            .map(|problem| Finding {
                what: problem.what,
                action: text(problem.action),
            })
            .collect(),
        waiting_for: status.waiting_for,
        operations: None,
    }
}

/// Remove a controller from the group.
///
/// Refused if the others that are running would be no majority. A controller is added by starting it with `peers`.
#[utoipa::path(delete, path = "/v1/controllers/{id}", tag = "cluster", params(("id" = u64, Path, description = "ID of the controller.")), responses((status = 204, description = "It is no member")))]
async fn remove_controller(State(api): State<Api>, Path(id): Path<i64>) -> Result<StatusCode, Problem> {
    let node_id =
        u64::try_from(id).map_err(|_| Problem::new(StatusCode::BAD_REQUEST, "an ID is not negative"))?;
    let request = v1::RemoveControllerRequest { node_id };
    api.client().await?.remove_controller(request).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// A safekeeper or pageserver.
#[derive(Serialize, ToSchema)]
pub(super) struct Node {
    id: u64,
    /// `safekeeper` or `pageserver`.
    role: String,
    address: Option<String>,
    zone: Option<String>,
    /// `up`, `down` or `unknown`.
    liveness: &'static str,
    draining: bool,
    decommissioning: bool,
    lost: bool,
    /// Shards of a pageserver, timelines of a safekeeper.
    load: u64,
    /// Committed WAL that a pageserver has yet to ingest, or a safekeeper to upload, on its slowest timeline.
    lag_bytes: u64,
    problem: Option<String>,
    version: Option<String>,
}

impl From<v1::RegisteredNode> for Node {
    fn from(node: v1::RegisteredNode) -> Node {
        let (role, liveness) = (word(node.role().as_str_name()), liveness(node.liveness()));
        let location = node.node.unwrap_or_default();
        Node {
            id: location.node_id,
            role,
            address: text(location.address),
            zone: text(node.zone),
            liveness,
            draining: node.draining,
            decommissioning: node.decommissioning,
            lost: node.lost,
            load: node.load,
            lag_bytes: node.lag_bytes,
            problem: text(node.problem),
            version: text(node.version),
        }
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct NodeListing {
    /// The most items in the response.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    page_size: Option<u32>,
    /// `next_page_token` of the previous response.
    page_token: Option<String>,
}

/// List the safekeepers and pageservers by ID.
#[utoipa::path(get, path = "/v1/nodes", tag = "nodes", params(NodeListing), responses((status = 200, description = "One page", body = Page<Node>)))]
async fn list_nodes(State(api): State<Api>, Query(query): Query<NodeListing>) -> Answer<Page<Node>> {
    let size = values::page_size(query.page_size)? as usize;
    let after = query
        .page_token
        .filter(|token| !token.is_empty())
        .map_or(Ok(0), |token| token.parse::<u64>());
    let after = after.map_err(|_| Problem::invalid("page_token is not from this list"))?;
    let mut items: Vec<Node> = status(&api)
        .await?
        .nodes
        .into_iter()
        .map(Node::from)
        .filter(|node| node.id > after)
        .collect();
    let next_page_token = (items.len() > size).then(|| items[size - 1].id.to_string());
    items.truncate(size);
    Ok(Json(Page {
        items,
        next_page_token,
    }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct NodePath {
    /// ID of the safekeeper or pageserver.
    id: u64,
}

/// Show a node.
#[utoipa::path(get, path = "/v1/nodes/{id}", tag = "nodes", params(NodePath), responses((status = 200, description = "The node", body = Node)))]
async fn get_node(State(api): State<Api>, Path(NodePath { id }): Path<NodePath>) -> Answer<Node> {
    let found = status(&api)
        .await?
        .nodes
        .into_iter()
        .map(Node::from)
        .find(|node| node.id == id);
    found
        .map(Json)
        .ok_or_else(|| Problem::not_found(format!("there is no safekeeper or pageserver {id}")))
}

/// Move everything off a node, and place nothing new on it.
#[utoipa::path(post, path = "/v1/nodes/{id}/drain", tag = "nodes", params(NodePath), responses((status = 202, description = "Started", body = Operation)))]
async fn drain_node(State(api): State<Api>, Path(NodePath { id }): Path<NodePath>) -> Accepted {
    let request = v1::DrainNodeRequest {
        node_id: id,
        draining: true,
    };
    api.client().await?.drain_node(request).await?;
    accepted(&api, Target::Drain { node: id }).await
}

/// End a drain or a decommissioning, so that the node is used again.
#[utoipa::path(post, path = "/v1/nodes/{id}/undrain", tag = "nodes", params(NodePath), responses((status = 200, description = "The node", body = Node)))]
async fn undrain_node(State(api): State<Api>, Path(NodePath { id }): Path<NodePath>) -> Answer<Node> {
    let request = v1::DrainNodeRequest {
        node_id: id,
        draining: false,
    };
    json_of(api.client().await?.drain_node(request).await?)
}

/// How to decommission a node.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Decommission {
    /// It is permanently lost: do not wait for it, and never accept a safekeeper with its ID again.
    #[serde(default)]
    lost: bool,
}

/// Drain a node, and forget it once it has stopped.
#[utoipa::path(post, path = "/v1/nodes/{id}/decommission", request_body = Option<Decommission>, tag = "nodes", params(NodePath), responses((status = 202, description = "Started", body = Operation)))]
async fn decommission_node(
    State(api): State<Api>,
    Path(NodePath { id }): Path<NodePath>,
    body: Option<Json<Decommission>>,
) -> Accepted {
    let lost = body.is_some_and(|body| body.lost);
    let request = v1::DecommissionNodeRequest { node_id: id, lost };
    api.client().await?.decommission_node(request).await?;
    accepted(&api, Target::Drain { node: id }).await
}

/// What a rebalance would do.
#[derive(Serialize, ToSchema)]
struct Plan {
    /// At most 1000.
    moves: Vec<Move>,
}

/// A shard that would move between two pageservers.
#[derive(Serialize, ToSchema)]
struct Move {
    tenant: String,
    shard: u32,
    from: u64,
    to: u64,
}

/// Show the moves that a rebalance would make.
#[utoipa::path(get, path = "/v1/rebalance", tag = "nodes", responses((status = 200, description = "The plan", body = Plan)))]
async fn preview_rebalance(State(api): State<Api>) -> Answer<Plan> {
    let request = v1::RebalanceRequest { dry_run: true };
    let plan = api.client().await?.rebalance(request).await?.into_inner();
    let planned = plan.moves.into_iter();
    Ok(Json(Plan {
        moves: planned
            .map(|it| Move {
                tenant: it.tenant,
                shard: it.shard,
                from: it.from,
                to: it.to,
            })
            .collect(),
    }))
}

/// Even out the shards of the pageservers.
#[utoipa::path(post, path = "/v1/rebalance", tag = "nodes", responses((status = 202, description = "Started", body = Operation)))]
async fn rebalance(State(api): State<Api>) -> Accepted {
    let request = v1::RebalanceRequest { dry_run: false };
    api.client().await?.rebalance(request).await?;
    accepted(&api, Target::Rebalance).await
}
