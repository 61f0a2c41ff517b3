//! Long operations, of two sorts. The controllers record each change of a branch. For the others nothing is stored: the ID
//! spells out the goal, and the state is read from the cluster each time, so a retried request gets the same ID.

mod view;

use std::collections::BTreeSet;
use std::fmt;

use self::view::{OperationState, Remaining};
use axum::extract::{Path, State};
use axum::http::{HeaderName, StatusCode, header};
use axum::{Extension, Json};
use futures::future::join_all;
use lakebed_control_client::{listing, lookup, operations};
use lakebed_proto::access::Subject;
use lakebed_proto::reason::{LabelledStatus, Reason, Topic};
use lakebed_proto::v1::{self, EncryptionPhase};
use lakebed_transport::Caller;
use lakebed_types::TenantId;
use serde::Serialize;
use utoipa::ToSchema;

pub(super) use self::view::Operation;
use super::problem::Problem;
use super::{Answer, Api, values};
use crate::base::wire::values::word;

/// Each listed operation costs a few calls.
const MAX_LISTED: usize = 50;

super::rules::routes! {
    list_operations: GetStatus,
    get_operation: GetStatus,
    cancel_operation: CancelOperation,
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
    Encrypt {
        tenant: String,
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
            Target::Encrypt { tenant } => write!(out, "encrypt-{tenant}"),
            Target::Drain { node } => write!(out, "drain-{node}"),
            Target::Rebalance => out.write_str("rebalance"),
        }
    }
}

/// What a request for an operation is about.
pub(super) fn subject_of(id: &str) -> Subject {
    // The leader knows the tenant of a recorded operation, and checks it.
    let Some(target) = Target::parse(id) else {
        return Subject::Visible;
    };
    match target {
        Target::Split { tenant, .. }
        | Target::Move { tenant, .. }
        | Target::Detach { tenant, .. }
        | Target::Encrypt { tenant }
        | Target::Safekeepers { tenant, .. } => Subject::Named(tenant, String::new()),
        Target::Drain { .. } | Target::Rebalance => Subject::Cluster,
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
            ["encrypt", tenant] => Target::Encrypt { tenant: id(tenant)? },
            ["drain", node] => Target::Drain {
                node: node.parse().ok()?,
            },
            ["rebalance"] => Target::Rebalance,
            _ => return None,
        })
    }
}

fn left(count: u64, unit: &str) -> Remaining {
    Remaining {
        count,
        total: None,
        unit: unit.to_owned(),
    }
}

pub(super) type Accepted = Result<(StatusCode, [(HeaderName, String); 1], Json<Operation>), Problem>;

/// The response to a request that has started an operation.
pub(super) async fn accepted(api: &Api, target: Target) -> Accepted {
    Ok((
        StatusCode::ACCEPTED,
        [(header::LOCATION, format!("/v1/operations/{target}"))],
        Json(observe(api, &leader_status(api).await?, &target).await?),
    ))
}

/// Show the state and progress of an operation.
#[utoipa::path(get, path = "/v1/operations/{id}", tag = "cluster", params(("id" = String, Path, min_length = 1, example = "rebalance", description = "ID of the operation.")), responses((status = 200, description = "The operation", body = Operation)))]
async fn get_operation(State(api): State<Api>, Path(id): Path<String>) -> Answer<Operation> {
    Ok(Json(match Target::parse(&id) {
        Some(target) => observe(&api, &leader_status(&api).await?, &target).await?,
        None => operations::get(api.channel().await?, &id).await?.into(),
    }))
}

/// Cancel a change of a branch, unless it has taken effect. Poll the operation for the outcome.
#[utoipa::path(post, path = "/v1/operations/{id}/cancel", tag = "cluster", params(("id" = String, Path, min_length = 1, example = "5f0c2a9be1d34c77", description = "ID of the operation.")), responses((status = 200, description = "The operation", body = Operation)))]
async fn cancel_operation(State(api): State<Api>, Path(id): Path<String>) -> Answer<Operation> {
    if Target::parse(&id).is_some() {
        return Err(Problem::new(
            StatusCode::CONFLICT,
            "only a change of a branch can be cancelled here; splits, drains and safekeeper changes have their own routes",
        ));
    }
    Ok(Json(operations::cancel(api.channel().await?, &id).await?.into()))
}

/// The running and recent operations.
#[derive(Serialize, ToSchema)]
struct Operations {
    /// The running ones. At most 50; those of the whole cluster come first.
    items: Vec<Operation>,
    /// The number of further running ones.
    omitted: usize,
    /// Changes of branches that have ended, newest first. At most 50.
    recent: Vec<Operation>,
}

/// List the operations that the caller may see, including those that the controllers have started.
#[utoipa::path(get, path = "/v1/operations", tag = "cluster", responses((status = 200, description = "The operations", body = Operations)))]
async fn list_operations(State(api): State<Api>, Extension(caller): Extension<Caller>) -> Answer<Operations> {
    let status = leader_status(&api).await?;
    let tenants = listing::tenants(&mut api.client().await?, false).await?;
    let mut targets = cluster_targets(&status.status);
    targets.extend(tenants.iter().flat_map(tenant_targets));
    targets.extend(branch_targets(&api, &caller));
    let mut request = v1::ListOperationsRequest::default();
    request.limit = MAX_LISTED as u32;
    let recorded = operations::list(api.channel().await?, request)
        .await?
        .unwrap_or_default();
    let changes = recorded.operations.into_iter().map(Operation::from);
    let (running, recent): (Vec<_>, _) = changes.partition(|it| it.state == OperationState::Running);
    let room = MAX_LISTED.saturating_sub(running.len());
    let omitted = targets.len().saturating_sub(room) + recorded.omitted_running as usize;
    targets.truncate(room);
    let observations: Vec<_> = targets
        .iter()
        .map(|target| observe(&api, &status, target))
        .collect();
    let mut items = Vec::new();
    for observed in join_all(observations).await {
        match observed {
            Ok(operation) if operation.state == OperationState::Running => items.push(operation),
            // It has just ended, or its subject was deleted.
            Ok(_) => {}
            Err(problem) if problem.is_not_found() => {}
            Err(problem) => return Err(problem),
        }
    }
    items.extend(running);
    Ok(Json(Operations {
        items,
        omitted,
        recent,
    }))
}

fn cluster_targets(status: &v1::ControllerStatus) -> Vec<Target> {
    let draining = status
        .nodes
        .iter()
        .filter(|node| node.draining && node.load > node.leftovers);
    draining
        .filter_map(|node| {
            Some(Target::Drain {
                node: node.node.as_ref()?.node_id,
            })
        })
        .chain(status.rebalancing.then_some(Target::Rebalance))
        .collect()
}

fn tenant_targets(info: &v1::TenantInfo) -> Vec<Target> {
    let tenant = || values::hex(&info.tenant);
    let unattached = info.shards.iter().filter(|shard| !shard.attached);
    let moves = unattached.map(|shard| Target::Move {
        tenant: tenant(),
        shard: shard.index,
        node: shard.node.as_ref().map_or(0, |node| node.node_id),
    });
    let split = (!info.split.is_empty()).then(|| Target::Split {
        tenant: tenant(),
        shards: info.split.len() as u32,
    });
    let encryption = info
        .encryption
        .as_ref()
        .filter(|it| it.phase() != EncryptionPhase::Encrypted);
    let encryption = encryption.map(|_| Target::Encrypt { tenant: tenant() });
    moves.chain(split).chain(encryption).collect()
}

/// From this controller's own state, which may lag a moment: listing every branch at the leader would cost too much.
fn branch_targets(api: &Api, caller: &Caller) -> Vec<Target> {
    let (state, mut targets) = (api.controller.raft.state(), Vec::new());
    for (id, tenant) in state
        .tenants
        .iter()
        .filter(|(id, _)| caller.principal.sees(Some(**id)))
    {
        for (timeline, known) in tenant
            .branches
            .values()
            .filter_map(|id| tenant.timelines.get_key_value(id))
        {
            targets.extend(known.detaching.then(|| Target::Detach {
                tenant: id.to_string(),
                timeline: timeline.to_string(),
            }));
            let joining = known.joining.as_ref().map(|joining| &joining.safekeepers);
            let unsettled = (!known.has_settled()).then_some(&known.safekeepers.current);
            let goal = joining.or(known.safekeepers.next.as_ref()).or(unsettled);
            targets.extend(goal.map(|nodes| Target::Safekeepers {
                tenant: id.to_string(),
                timeline: timeline.to_string(),
                nodes: nodes.iter().map(|node| node.0).collect(),
            }));
        }
    }
    targets
}

fn state(is_running: bool, is_reached: bool) -> OperationState {
    match (is_running, is_reached) {
        (true, _) => OperationState::Running,
        (false, true) => OperationState::Done,
        (false, false) => OperationState::Aborted,
    }
}

async fn leader_status(api: &Api) -> Result<LabelledStatus, Problem> {
    let request = LabelledStatus::request(Default::default());
    let labelled = LabelledStatus::decode(api.client().await?.get_status(request).await?);
    if labelled.status.leader_id != labelled.status.node_id {
        return Err(Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "the controllers have no leader at the moment; retry",
        ));
    }
    Ok(labelled)
}

async fn observe(api: &Api, labelled: &LabelledStatus, target: &Target) -> Result<Operation, Problem> {
    let (mut client, status) = (api.client().await?, &labelled.status);
    let on_pageservers = |tenant: &str, timeline: &str| {
        let steps = || {
            status
                .progress
                .iter()
                .filter(|step| values::hex(&step.tenant) == tenant && values::hex(&step.timeline) == timeline)
        };
        Some(Remaining {
            count: steps().map(|step| step.total.saturating_sub(step.done)).sum(),
            total: Some(steps().map(|step| step.total).sum()),
            unit: steps().next()?.unit.clone(),
        })
    };
    let (title, state, remaining, topic) = match target {
        Target::Split { tenant, shards } => {
            let info = lookup::tenant(&mut client, tenant).await?.into_inner();
            (
                format!("Split {} into {shards} shards", info.name),
                state(
                    info.split.len() == *shards as usize,
                    info.shards.len() >= *shards as usize,
                ),
                on_pageservers(tenant, ""),
                Topic::Tenant(tenant),
            )
        }
        Target::Move { tenant, shard, node } => {
            let info = lookup::tenant(&mut client, tenant).await?.into_inner();
            let placed = info
                .shards
                .get(*shard as usize)
                .filter(|placed| placed.node.as_ref().is_some_and(|owner| owner.node_id == *node));
            (
                format!("Attach shard {shard} of {} to pageserver {node}", info.name),
                state(placed.is_some_and(|placed| !placed.attached), placed.is_some()),
                None,
                Topic::Tenant(tenant),
            )
        }
        Target::Detach { tenant, timeline } => {
            let info = lookup::branch(&mut client, tenant, timeline).await?.into_inner();
            (
                format!("Detach {}/{} from its parent", info.tenant_name, info.name),
                state(info.detaching, info.parent.is_empty()),
                on_pageservers(tenant, timeline),
                Topic::Timeline(timeline),
            )
        }
        Target::Safekeepers {
            tenant,
            timeline,
            nodes,
        } => {
            let request = v1::GetSafekeepersRequest {
                tenant: tenant.clone(),
                branch: lookup::branch(&mut client, tenant, timeline)
                    .await?
                    .into_inner()
                    .name,
            };
            let info = client.get_safekeepers(request).await?.into_inner();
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
            let ids: Vec<String> = nodes.iter().map(u64::to_string).collect();
            (
                format!(
                    "Move {}/{} to safekeepers {}",
                    info.tenant_name,
                    info.name,
                    ids.join(", ")
                ),
                state(is_next || is_reached && !info.settled, is_reached),
                behind.map(|bytes| left(bytes, "bytes")),
                Topic::Timeline(timeline),
            )
        }
        Target::Encrypt { tenant } => {
            let info = lookup::tenant(&mut client, tenant).await?.into_inner();
            let phase = info.encryption.as_ref().map(v1::TenantEncryption::phase);
            let plaintext = info
                .encryption
                .and_then(|encryption| encryption.plaintext_remaining);
            let is_rotating = phase == Some(EncryptionPhase::Rotating);
            (
                format!(
                    "{} {}",
                    if is_rotating {
                        "Rotate the key of"
                    } else {
                        "Encrypt"
                    },
                    info.name
                ),
                state(
                    phase.is_some_and(|phase| phase != EncryptionPhase::Encrypted),
                    phase.is_some(),
                ),
                plaintext
                    .filter(|_| !is_rotating)
                    .map(|files| left(files, "files")),
                Topic::Tenant(tenant),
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
                let load = known.load - known.leftovers;
                (
                    format!("Drain {} {node}", word(known.role().as_str_name())),
                    state(known.draining && load > 0, known.draining),
                    Some(left(load, unit)),
                    Topic::Node(*node),
                )
            }
            None => (
                format!("Drain node {node}"),
                OperationState::Done,
                None,
                Topic::Node(*node),
            ),
        },
        Target::Rebalance => {
            let plan = client
                .rebalance(v1::RebalanceRequest { dry_run: true })
                .await?
                .into_inner();
            (
                "Rebalance the shards".to_owned(),
                state(status.rebalancing, true),
                Some(left(plan.moves.len() as u64, "shards")),
                Topic::Reason(Reason::AttachingShard),
            )
        }
    };
    let is_running = state == OperationState::Running;
    let problems = labelled
        .problems(&[topic])
        .into_iter()
        .map(|problem| format!("{}; {}", problem.what, problem.action));
    Ok(Operation {
        id: target.to_string(),
        title,
        state,
        change: None,
        remaining: remaining.filter(|_| is_running),
        waiting_for: labelled
            .waiting_for(&[topic])
            .into_iter()
            .chain(problems)
            .filter(|_| is_running)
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
            Target::Encrypt {
                tenant: "c".repeat(32),
            },
            Target::Drain { node: 3 },
            Target::Rebalance,
        ] {
            assert_eq!(Target::parse(&target.to_string()), Some(target));
        }
        assert_eq!(Target::parse("split-acme-8"), None);
    }
}
