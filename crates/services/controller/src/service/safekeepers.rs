//! Changing the safekeepers of a branch, and what is known of them.
//!
//! A call records what is wanted and answers; the reconciler and the branch's proposer do the rest. Every call may be
//! repeated: what is already so is answered, not refused.

use std::collections::BTreeSet;

use futures::future::join_all;
use lakebed_placement::apply::{JOIN_DEADLINE_SECONDS, JOIN_WITHIN_BYTES};
use lakebed_placement::{Command, State, Tenant, Timeline, choose};
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{convert, v1};
use lakebed_types::{Generation, NodeId, TenantId, TimelineId};
use tonic::{Code, Status};

use super::{Log, Result, Views};
use crate::controller::Controller;
use crate::nodes::Nodes;
use crate::raft_node::unix_micros;
use crate::reconciler::PEER_PATIENCE;
use crate::wire;

/// Looks at a branch that somebody names.
async fn look_at_branch<T>(
    log: Log<'_>,
    (tenant, branch): (&str, &str),
    look: impl FnOnce(&State, (TenantId, &Tenant), (TimelineId, &Timeline)) -> Result<T>,
) -> Result<T> {
    let branch = wire::branch_name(branch)?;
    log.look(|state| {
        let tenant = wire::tenant(state, tenant)?;
        look(state, tenant, wire::branch(tenant.1, &branch)?)
    })
    .await
}

pub async fn change_safekeepers(
    log: Log<'_>,
    views: Views<'_>,
    nodes: &Nodes,
    request: v1::ChangeSafekeepersRequest,
) -> Result<v1::SafekeepersInfo> {
    let names = (request.tenant.as_str(), request.branch.as_str());
    let wanted = wanted(&request)?;
    let limits = limits(&request);
    let command = look_at_branch(log, names, |state, (tenant, _), (timeline, found)| {
        let set = &found.safekeepers;
        let joining = found.joining.as_ref().map(|joining| &joining.safekeepers);
        let to_follow = set.next.as_ref().or(joining);
        let safekeepers = match wanted {
            Wanted::Set(wanted) => wanted,
            Wanted::Without(node) => match to_follow {
                // A repeat, while the first one is under way.
                Some(next) if !next.contains(&node) => next.clone(),
                _ => {
                    let there = |node| views.is_up(node);
                    choose::replacement(state, found, node, there).map_err(wire::cannot_place)?
                }
            },
        };
        let done = to_follow.is_none() && set.current == safekeepers;
        if done || to_follow == Some(&safekeepers) {
            return Ok(None);
        }
        let generation = set.generation;
        Ok(Some(if safekeepers.is_subset(&set.current) {
            Command::ChangeSafekeepers {
                tenant,
                timeline,
                generation,
                safekeepers,
            }
        } else {
            let (within_bytes, until_unix_micros) = limits;
            Command::LetJoin {
                tenant,
                timeline,
                generation,
                safekeepers,
                within_bytes,
                until_unix_micros,
            }
        }))
    });
    if let Some(command) = command.await? {
        tracing::info!(tenant = names.0, branch = names.1, command = %serde_json::json!(command), "changing safekeepers");
        log.commit(command).await?;
    }
    get_safekeepers(log, nodes, names).await
}

pub async fn abort_safekeeper_change(
    log: Log<'_>,
    nodes: &Nodes,
    request: v1::AbortSafekeeperChangeRequest,
) -> Result<v1::SafekeepersInfo> {
    let names = (request.tenant.as_str(), request.branch.as_str());
    let command = look_at_branch(log, names, |_, (tenant, _), (timeline, found)| {
        let set = &found.safekeepers;
        let under_way = set.next.is_some() || found.joining.is_some();
        Ok(under_way.then_some(Command::AbortSafekeeperChange {
            tenant,
            timeline,
            generation: set.generation,
        }))
    });
    if let Some(command) = command.await? {
        log.commit(command).await?;
        tracing::info!(
            tenant = names.0,
            branch = names.1,
            "safekeeper membership change aborted"
        );
    }
    get_safekeepers(log, nodes, names).await
}

pub async fn report_settled(controller: &Controller, request: v1::ReportSettledRequest) -> Result<()> {
    let log = Log::of(controller);
    let named = convert::timeline(request.timeline.as_ref());
    let (tenant, timeline) = named.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let generation = Generation(request.generation);
    let news = log.look(|state| {
        let found = state
            .tenants
            .get(&tenant)
            .and_then(|tenant| tenant.timelines.get(&timeline));
        // Repeated by every compute: not worth an entry in the log.
        Ok(found.is_some_and(|found| found.safekeepers.generation == generation && !found.has_settled()))
    });
    if news.await? {
        log.propose(Command::SafekeepersSettled {
            tenant,
            timeline,
            generation,
        })
        .await?;
        tracing::info!(%tenant, %timeline, %generation, "safekeeper membership generation took effect");
        controller.metrics.safekeepers_settled.inc();
    }
    Ok(())
}

pub async fn report_caught_up(log: Log<'_>, request: v1::ReportCaughtUpRequest) -> Result<()> {
    let named = convert::timeline(request.timeline.as_ref());
    let (tenant, timeline) = named.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let attempt = request.attempt;
    let news = log.look(|state| {
        let found = state
            .tenants
            .get(&tenant)
            .and_then(|tenant| tenant.timelines.get(&timeline));
        let joining = found.and_then(|found| found.joining.as_ref());
        // One that is being emptied since does not join any more: the reconciler gives the change up.
        let emptied = |found: &Timeline| found.learners().iter().any(|node| state.is_draining(*node));
        Ok(joining.is_some_and(|joining| joining.attempt == attempt) && !found.is_some_and(emptied))
    });
    if news.await? {
        log.propose(Command::CaughtUp {
            tenant,
            timeline,
            attempt,
        })
        .await?;
        tracing::info!(%tenant, %timeline, attempt, "joining safekeepers have caught up");
    }
    Ok(())
}

/// What is recorded about a branch's safekeepers, and what they say themselves.
pub async fn get_safekeepers(
    log: Log<'_>,
    nodes: &Nodes,
    names: (&str, &str),
) -> Result<v1::SafekeepersInfo> {
    let mut info = look_at_branch(log, names, |state, tenant, (id, timeline)| {
        let info = wire::branch_info(state, tenant, (id, timeline));
        let nodes = timeline.keepers();
        let timed_out = timeline.timed_out.as_ref();
        let known = |node: &NodeId| v1::SafekeeperInfo {
            node: Some(wire::location(state, *node)),
            created: timeline.created_on.contains(node),
            leaving: !nodes.contains(node),
            ..v1::SafekeeperInfo::default()
        };
        Ok(v1::SafekeepersInfo {
            timeline: info.timeline,
            tenant_name: info.tenant_name,
            name: info.name,
            membership: info.membership,
            settled: timeline.safekeepers.next.is_none() && timeline.has_settled(),
            joining: info.joining,
            timed_out: timed_out.map(|joining| wire::joining_to_wire(state, timeline, joining)),
            safekeepers: (&nodes | &timeline.leaving).iter().map(known).collect(),
        })
    })
    .await?;
    let timeline = info.timeline.clone().unwrap_or_default();
    let asked = info
        .safekeepers
        .into_iter()
        .map(|known| ask(nodes, known, &timeline));
    info.safekeepers = join_all(asked).await;
    Ok(info)
}

async fn ask(nodes: &Nodes, known: v1::SafekeeperInfo, timeline: &v1::TimelineRef) -> v1::SafekeeperInfo {
    let address = known.node.clone().unwrap_or_default().address;
    if address.is_empty() {
        return v1::SafekeeperInfo {
            error: "its address is unknown: another node registered with that address".to_owned(),
            away: true,
            ..known
        };
    }
    let request = timeline.clone();
    let said = nodes.call(&address, PEER_PATIENCE, async |channel| {
        SafekeeperClient::new(channel).get_timeline_status(request).await
    });
    match said.await {
        Ok(status) => v1::SafekeeperInfo {
            error: status.stopped_reason,
            generation: status.membership.map_or(0, |members| members.generation),
            term: status.term,
            commit_lsn: status.commit_lsn,
            flush_lsn: status.flush_lsn,
            backup_lsn: status.backup_lsn,
            proposers: status.proposers,
            ..known
        },
        // Not created there yet, or deleted already.
        Err(error) if error.code() == Some(Code::NotFound) => known,
        Err(error) => v1::SafekeeperInfo {
            error: error.to_string(),
            away: true,
            ..known
        },
    }
}

/// How far behind who joins may be, and until when it is to have caught up.
fn limits(request: &v1::ChangeSafekeepersRequest) -> (u64, i64) {
    let within = match request.within_bytes {
        0 => JOIN_WITHIN_BYTES,
        within => within,
    };
    let seconds = match request.deadline_seconds {
        0 => JOIN_DEADLINE_SECONDS,
        seconds => seconds,
    };
    let deadline = i64::from(seconds).saturating_mul(1_000_000);
    (within, unix_micros().saturating_add(deadline))
}

/// What a request asks for.
enum Wanted {
    Set(BTreeSet<NodeId>),
    Without(NodeId),
}

fn wanted(request: &v1::ChangeSafekeepersRequest) -> Result<Wanted> {
    let set: BTreeSet<NodeId> = request.safekeepers.iter().copied().map(NodeId).collect();
    match (set.is_empty(), request.replace) {
        (false, 0) if set.len() < request.safekeepers.len() => {
            Err(Status::invalid_argument("a safekeeper is named twice"))
        }
        (false, 0) => Ok(Wanted::Set(set)),
        (true, node) if node != 0 => Ok(Wanted::Without(NodeId(node))),
        _ => Err(Status::invalid_argument(
            "specify either the new set of safekeepers or the one to replace",
        )),
    }
}
