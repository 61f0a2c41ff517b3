//! Changing the safekeepers of a branch, and what is known of them.
//!
//! A call records what is wanted and answers; the reconciler and the branch's proposer do the rest. Every call may be
//! repeated: what is already so is answered, not refused.

use futures::future::join_all;
use lakebed_controller_core::safekeepers::{MembershipChange, awaits_learners, awaits_settling};
use lakebed_placement::{Command, State, Tenant, Timeline};
use lakebed_proto::{convert, v1};
use lakebed_types::{Generation, NodeId, TenantId, TimelineId};
use tonic::{Code, Status};

use crate::base::environment::unix_micros;
use crate::base::metrics::Metrics;
use crate::base::nodes::{Nodes, PEER_PATIENCE};
use crate::base::{Result, wire};
use crate::work::{Log, Views};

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
    let change = MembershipChange::new(&request, unix_micros())?;
    let command = look_at_branch(log, names, |state, (tenant, _), timeline| {
        let command = change.command(state, tenant, timeline, |node| views.is_up(node));
        command.map_err(wire::cannot_place)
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

pub async fn report_settled(
    log: Log<'_>,
    metrics: &Metrics,
    request: v1::ReportSettledRequest,
) -> Result<()> {
    let named = convert::timeline(request.timeline.as_ref());
    let (tenant, timeline) = named.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let generation = Generation(request.generation);
    let news = log.look(|state| Ok(awaits_settling(state, tenant, timeline, generation)));
    if news.await? {
        log.propose(Command::SafekeepersSettled {
            tenant,
            timeline,
            generation,
        })
        .await?;
        tracing::info!(%tenant, %timeline, %generation, "safekeeper membership generation took effect");
        metrics.safekeepers_settled.inc();
    }
    Ok(())
}

pub async fn report_caught_up(log: Log<'_>, request: v1::ReportCaughtUpRequest) -> Result<()> {
    let named = convert::timeline(request.timeline.as_ref());
    let (tenant, timeline) = named.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let attempt = request.attempt;
    let news = log.look(|state| Ok(awaits_learners(state, tenant, timeline, attempt)));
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
    let said = nodes.timeline_status(&address, PEER_PATIENCE, timeline.clone());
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
