//! Deletes a branch.

use lakebed_placement::ancestry::AncestryChange;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Change, Command, State};
use lakebed_proto::v1;
use lakebed_types::{TenantId, TimelineId};
use tonic::Status;

use super::{Log, Views, namesakes};
use crate::base::agent_calls::has_agent;
use crate::base::config::ControllerConfig;
use crate::base::environment::unix_micros;
use crate::base::{AgentCalls, Result, wire};

const INTERIM_MICROS: i64 = 60_000_000;

/// When the grace period of a deletion ends; none if it is immediate.
pub fn purge_time(config: &ControllerConfig, state: &State, purge: bool) -> Option<i64> {
    let grace = config.delete_grace_s;
    (!purge && grace > 0 && state.cluster.is_some())
        .then(|| unix_micros().saturating_add(grace as i64 * 1_000_000))
}

/// A compute needs its safekeepers to stop cleanly, and would wait for its lease to expire if they had deleted its timeline. So what
/// has computes is first deleted until this time, and purged once they have stopped. The leader completes an interrupted purge then.
pub(crate) fn interim_time(endpoints: &[v1::EndpointInfo]) -> Option<i64> {
    endpoints
        .iter()
        .any(has_agent)
        .then(|| unix_micros().saturating_add(INTERIM_MICROS))
}

pub(crate) fn undeleted_meanwhile(what: &str) -> Status {
    Status::aborted(format!(
        "the {what} was undeleted meanwhile, so it was not purged"
    ))
}

/// Deletes or purges a branch. With `keep_children`, it may have children and snapshots.
pub async fn delete(
    log: Log<'_>,
    views: Views<'_>,
    calls: AgentCalls<'_>,
    config: &ControllerConfig,
    request: v1::DeleteBranchRequest,
    keep_children: bool,
) -> Result<v1::DeleteBranchResponse> {
    let grace = |state: &State, _| purge_time(config, state, false);
    delete_with(log, views, calls, grace, request, keep_children).await
}

/// As [`delete`], where `grace` returns the end of a timeline's grace period.
pub(crate) async fn delete_with(
    log: Log<'_>,
    views: Views<'_>,
    calls: AgentCalls<'_>,
    grace: impl FnOnce(&State, (TenantId, TimelineId)) -> Option<i64>,
    request: v1::DeleteBranchRequest,
    keep_children: bool,
) -> Result<v1::DeleteBranchResponse> {
    if request.name.parse::<TimelineId>().is_err() {
        wire::name(&request.name)?;
    }
    let decided = log.look(|state| {
        let (tenant, found) = wire::tenant(state, &request.tenant)?;
        // No default here: what is deleted has to be named.
        let (timeline, known) = match wire::name(&request.name).and_then(|name| wire::branch(found, &name)) {
            Err(status) if request.purge => {
                let deleted = namesakes::branch(found, &request.name)?.ok_or(status)?;
                (deleted, &found.timelines[&deleted])
            }
            live => live?,
        };
        if !request.timeline.is_empty() && request.timeline != timeline.0[..] {
            return Err(Status::failed_precondition(format!(
                "branch '{}' now has another timeline, {timeline}; nothing was deleted",
                request.name
            )));
        }
        let is_unfinished = known.state == lakebed_placement::TimelineState::Importing;
        let until = match request.purge || is_unfinished {
            true => None,
            false => grace(state, (tenant, timeline)),
        };
        let deleted = known.deleted.as_ref().map(|it| it.purge_unix_micros);
        let endpoints = views.hosted_endpoints(state, tenant, Some(timeline));
        Ok((tenant, timeline, deleted, until, endpoints))
    });
    let (tenant, timeline, deleted, until, endpoints) = decided.await?;
    let commit = async |change, compatible: Command| match keep_children || log.has_tables() {
        true => {
            log.commit_table(TableChange::Ancestry(tenant, timeline, change))
                .await
        }
        false => log.commit(compatible).await,
    };
    let purge = |purge_unix_micros| {
        let change = match keep_children {
            true => AncestryChange::PurgeKeepingChildren(purge_unix_micros),
            false => AncestryChange::Purge(purge_unix_micros),
        };
        commit(
            change,
            Change::Purge {
                tenant,
                timeline: Some(timeline),
                purge_unix_micros,
            }
            .into(),
        )
    };
    let interim = interim_time(&endpoints).filter(|_| deleted.or(until).is_none());
    if let Some(seen) = deleted {
        purge(seen).await?;
    } else {
        let (name, purge_unix_micros) = (wire::name(&request.name)?, until.or(interim));
        let compatible = match purge_unix_micros {
            Some(purge_unix_micros) => Change::SoftDeleteBranch {
                tenant,
                timeline,
                purge_unix_micros,
            }
            .into(),
            None => Command::DeleteBranch {
                tenant,
                name: name.clone(),
            },
        };
        commit(
            AncestryChange::Delete {
                name,
                purge_unix_micros,
                keep_children,
            },
            compatible,
        )
        .await?;
    }
    calls.forget(endpoints).await;
    if let Some(seen) = interim {
        purge(seen).await?;
        if log
            .state()
            .timeline(tenant, timeline)
            .is_some_and(|it| it.deleted.is_none() || it.is_restorable())
        {
            return Err(undeleted_meanwhile("branch"));
        }
    }
    tracing::info!(
        tenant = request.tenant,
        branch = request.name,
        restorable = until.is_some(),
        "branch deleted"
    );
    Ok(v1::DeleteBranchResponse {
        purge_unix_micros: until.unwrap_or(0),
    })
}
