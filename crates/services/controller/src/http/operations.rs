//! Long operations. An operation's ID spells out its goal, and its state is read from the cluster each time. So nothing is
//! stored for it, it survives a change of leader, and a retried request gets the same ID.

use std::collections::BTreeSet;
use std::fmt;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{HeaderName, StatusCode, header};
use lakebed_proto::v1;
use lakebed_types::TenantId;
use serde::Serialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::problem::Problem;
use super::{Answer, Api, cluster, values};

pub(super) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(get_operation))
}

/// The goal of an operation. Tenants and timelines are IDs.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Target {
    Split {
        tenant: String,
        shards: u32,
    },
    Move {
        tenant: String,
        shard: u32,
        node: u64,
    },
    Detach {
        tenant: String,
        timeline: String,
    },
    Safekeepers {
        tenant: String,
        timeline: String,
        nodes: BTreeSet<u64>,
    },
    Drain {
        node: u64,
    },
    Rebalance,
}

impl fmt::Display for Target {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Split { tenant, shards } => write!(out, "split-{tenant}-{shards}"),
            Target::Move { tenant, shard, node } => write!(out, "move-{tenant}-{shard}-{node}"),
            Target::Detach { tenant, timeline } => write!(out, "detach-{tenant}-{timeline}"),
            Target::Safekeepers {
                tenant,
                timeline,
                nodes,
            } => {
                write!(out, "safekeepers-{tenant}-{timeline}")?;
                nodes.iter().try_for_each(|node| write!(out, "-{node}"))
            }
            Target::Drain { node } => write!(out, "drain-{node}"),
            Target::Rebalance => out.write_str("rebalance"),
        }
    }
}

/// The tenant of an operation; none for one of the cluster.
pub(super) fn tenant_of(id: &str) -> Option<String> {
    match Target::parse(id)? {
        Target::Split { tenant, .. }
        | Target::Move { tenant, .. }
        | Target::Detach { tenant, .. }
        | Target::Safekeepers { tenant, .. } => Some(tenant),
        Target::Drain { .. } | Target::Rebalance => None,
    }
}

impl Target {
    fn parse(text: &str) -> Option<Target> {
        let id = |text: &str| text.parse::<TenantId>().ok().map(|id| id.to_string());
        Some(match text.split('-').collect::<Vec<_>>()[..] {
            ["split", tenant, shards] => Target::Split {
                tenant: id(tenant)?,
                shards: shards.parse().ok()?,
            },
            ["move", tenant, shard, node] => Target::Move {
                tenant: id(tenant)?,
                shard: shard.parse().ok()?,
                node: node.parse().ok()?,
            },
            ["detach", tenant, timeline] => Target::Detach {
                tenant: id(tenant)?,
                timeline: id(timeline)?,
            },
            ["safekeepers", tenant, timeline, ref nodes @ ..] => Target::Safekeepers {
                tenant: id(tenant)?,
                timeline: id(timeline)?,
                nodes: nodes
                    .iter()
                    .map(|node| node.parse().ok())
                    .collect::<Option<_>>()?,
            },
            ["drain", node] => Target::Drain {
                node: node.parse().ok()?,
            },
            ["rebalance"] => Target::Rebalance,
            _ => return None,
        })
    }
}

/// Work that continues in the background. Poll the URL in the `Location` header until it is no longer running.
#[derive(Serialize, ToSchema)]
pub(super) struct Operation {
    id: String,
    state: OperationState,
    /// Null when it is not known.
    remaining: Option<Remaining>,
    /// Steps that failed and are being retried.
    waiting_for: Vec<String>,
}

/// `aborted`: the cluster is no longer moving toward this goal, because it was aborted, timed out or superseded.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum OperationState {
    Running,
    Done,
    Aborted,
}

/// The work that is left.
#[derive(Serialize, ToSchema)]
struct Remaining {
    count: u64,
    /// `pages`, `layers`, `bytes`, `shards` or `timelines`.
    unit: String,
}

pub(super) type Accepted = Result<(StatusCode, [(HeaderName, String); 1], Json<Operation>), Problem>;

/// The response to a request that has started an operation.
pub(super) async fn accepted(api: &Api, target: Target) -> Accepted {
    Ok((
        StatusCode::ACCEPTED,
        [(header::LOCATION, format!("/v1/operations/{target}"))],
        Json(observe(api, &target).await?),
    ))
}

/// Show the state and progress of an operation.
#[utoipa::path(get, path = "/v1/operations/{id}", tag = "cluster", params(("id" = String, Path, min_length = 1, example = "rebalance", description = "ID of the operation.")), responses((status = 200, description = "The operation", body = Operation)))]
async fn get_operation(State(api): State<Api>, Path(id): Path<String>) -> Answer<Operation> {
    let target =
        Target::parse(&id).ok_or_else(|| Problem::not_found("this is not the ID of an operation"))?;
    Ok(Json(observe(&api, &target).await?))
}

fn state(is_running: bool, is_reached: bool) -> OperationState {
    match (is_running, is_reached) {
        (true, _) => OperationState::Running,
        (false, true) => OperationState::Done,
        (false, false) => OperationState::Aborted,
    }
}

async fn observe(api: &Api, target: &Target) -> Result<Operation, Problem> {
    let (client, status) = (api.client().await?, cluster::status(api).await?);
    if status.leader_id != status.node_id {
        return Err(Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "the controllers have no leader at the moment; retry",
        ));
    }
    let tenant_info = |tenant: &String| {
        let (mut client, request) = (
            client.clone(),
            v1::GetTenantRequest {
                tenant: tenant.clone(),
            },
        );
        async move { client.get_tenant(request).await.map(tonic::Response::into_inner) }
    };
    let branch_info = |tenant: &String, timeline: &String| {
        let (mut client, request) = (
            client.clone(),
            v1::ResolveBranchRequest {
                tenant: tenant.clone(),
                branch: timeline.clone(),
                read_only: true,
            },
        );
        async move {
            client
                .resolve_branch(request)
                .await
                .map(tonic::Response::into_inner)
        }
    };
    let on_pageservers = |tenant: &str, timeline: &str| {
        let steps = || {
            status
                .progress
                .iter()
                .filter(|step| values::hex(&step.tenant) == tenant && values::hex(&step.timeline) == timeline)
        };
        Some((
            steps().map(|step| step.total.saturating_sub(step.done)).sum(),
            steps().next()?.unit.clone(),
        ))
    };
    let (state, remaining, subject): (_, Option<(u64, String)>, String) = match target {
        Target::Split { tenant, shards } => {
            let info = tenant_info(tenant).await?;
            (
                state(
                    info.split.len() == *shards as usize,
                    info.shards.len() >= *shards as usize,
                ),
                on_pageservers(tenant, ""),
                tenant.clone(),
            )
        }
        Target::Move { tenant, shard, node } => {
            let info = tenant_info(tenant).await?;
            let placed = info
                .shards
                .get(*shard as usize)
                .filter(|placed| placed.node.as_ref().is_some_and(|owner| owner.node_id == *node));
            (
                state(placed.is_some_and(|placed| !placed.attached), placed.is_some()),
                None,
                tenant.clone(),
            )
        }
        Target::Detach { tenant, timeline } => {
            let info = branch_info(tenant, timeline).await?;
            (
                state(info.detaching, info.parent.is_empty()),
                on_pageservers(tenant, timeline),
                timeline.clone(),
            )
        }
        Target::Safekeepers {
            tenant,
            timeline,
            nodes,
        } => {
            let request = v1::GetSafekeepersRequest {
                tenant: tenant.clone(),
                branch: branch_info(tenant, timeline).await?.name,
            };
            let info = client.clone().get_safekeepers(request).await?.into_inner();
            let is_goal = |set: &[u64]| set.iter().copied().collect::<BTreeSet<_>>() == *nodes;
            let members = info.membership.unwrap_or_default();
            let is_next =
                is_goal(&members.next) || info.joining.is_some_and(|joining| is_goal(&joining.safekeepers));
            let is_reached = is_goal(&members.current);
            let commit = info
                .safekeepers
                .iter()
                .map(|node| node.commit_lsn)
                .max()
                .unwrap_or(0);
            let started = info
                .safekeepers
                .iter()
                .filter(|node| node.flush_lsn > 0 && !node.leaving);
            let behind = started.map(|node| commit.saturating_sub(node.flush_lsn)).max();
            (
                state(is_next || is_reached && !info.settled, is_reached),
                behind.map(|bytes| (bytes, "bytes".to_owned())),
                timeline.clone(),
            )
        }
        Target::Drain { node } => match status
            .nodes
            .iter()
            .find(|known| known.node.as_ref().is_some_and(|at| at.node_id == *node))
        {
            Some(known) => {
                let unit = if known.role() == v1::NodeRole::Pageserver {
                    "shards"
                } else {
                    "timelines"
                };
                let left = known.load - known.leftovers;
                (
                    state(known.draining && left > 0, known.draining),
                    Some((left, unit.to_owned())),
                    format!(" {node} "),
                )
            }
            None => (OperationState::Done, None, String::new()),
        },
        Target::Rebalance => {
            let plan = client
                .clone()
                .rebalance(v1::RebalanceRequest { dry_run: true })
                .await?
                .into_inner();
            (
                state(status.rebalancing, true),
                Some((plan.moves.len() as u64, "shards".to_owned())),
                "attach shard".to_owned(),
            )
        }
    };
    let is_running = state == OperationState::Running;
    let problems = status
        .problems
        .iter()
        .map(|problem| format!("{}; {}", problem.what, problem.action));
    Ok(Operation {
        id: target.to_string(),
        state,
        remaining: remaining
            .filter(|_| is_running)
            .map(|(count, unit)| Remaining { count, unit }),
        waiting_for: status
            .waiting_for
            .iter()
            .cloned()
            .chain(problems)
            .filter(|line| is_running && line.contains(&subject))
            .collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_names_its_goal() {
        let (tenant, timeline) = ("a".repeat(32), "b".repeat(32));
        for target in [
            Target::Split {
                tenant: tenant.clone(),
                shards: 8,
            },
            Target::Move {
                tenant: tenant.clone(),
                shard: 1,
                node: 102,
            },
            Target::Detach {
                tenant: tenant.clone(),
                timeline: timeline.clone(),
            },
            Target::Safekeepers {
                tenant,
                timeline,
                nodes: [1, 2, 14].into(),
            },
            Target::Drain { node: 3 },
            Target::Rebalance,
        ] {
            assert_eq!(Target::parse(&target.to_string()), Some(target));
        }
        assert_eq!(Target::parse("split-acme-8"), None);
    }
}
