//! Deleting tenants and branches, undoing that, and refusing it.

use lakebed_placement::ancestry::AncestryChange;
use lakebed_placement::replicated::Recall;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Change, Command, Name, Rejection, State, TenantState};
use lakebed_proto::v1;
use lakebed_types::{TenantId, TimelineId};
use tonic::{Code, Status};

use super::agent_calls::has_agent;
use super::{AgentCalls, Log, Result, Views, namesakes};
use crate::config::ControllerConfig;
use crate::environment::unix_micros;
use crate::wire;

const INTERIM_MICROS: i64 = 60_000_000;

/// When the grace period of a deletion ends; none if it is immediate.
pub fn purge_time(config: &ControllerConfig, state: &State, purge: bool) -> Option<i64> {
    let grace = config.delete_grace_s;
    (!purge && grace > 0 && state.cluster.is_some())
        .then(|| unix_micros().saturating_add(grace as i64 * 1_000_000))
}

/// A compute needs its safekeepers to stop cleanly, and would wait for its lease to expire if they had deleted its timeline. So what
/// has computes is first deleted until this time, and purged once they have stopped. The leader completes an interrupted purge then.
fn interim_time(endpoints: &[v1::EndpointInfo]) -> Option<i64> {
    endpoints
        .iter()
        .any(has_agent)
        .then(|| unix_micros().saturating_add(INTERIM_MICROS))
}

fn undeleted_meanwhile(what: &str) -> Status {
    Status::aborted(format!(
        "the {what} was undeleted meanwhile, so it was not purged"
    ))
}

pub async fn delete_tenant(
    log: Log<'_>,
    views: Views<'_>,
    calls: AgentCalls<'_>,
    config: &ControllerConfig,
    request: v1::DeleteTenantRequest,
) -> Result<v1::DeleteTenantResponse> {
    let decided = log.look(|state| {
        let (tenant, found) = match wire::tenant(state, &request.tenant) {
            Err(status) if status.code() == Code::NotFound => {
                namesakes::tenant(state, &request.tenant)?.ok_or(status)?
            }
            live => live?,
        };
        let until = purge_time(config, state, request.purge).filter(|_| found.state == TenantState::Active);
        let (change, until) = match (found.purge_unix_micros, until) {
            (Some(purge_unix_micros), _) if request.purge => (
                Change::Purge {
                    tenant,
                    timeline: None,
                    purge_unix_micros,
                },
                None,
            ),
            (Some(until), _) => return Ok((tenant, None, Some(until))),
            (None, Some(purge_unix_micros)) => (
                Change::SoftDeleteTenant {
                    tenant,
                    purge_unix_micros,
                },
                until,
            ),
            (None, None) => return Ok((tenant, Some(Command::DeleteTenant { tenant }), None)),
        };
        Ok((tenant, Some(change.into()), until))
    });
    let (tenant, command, until) = decided.await?;
    if let Some(command) = command {
        let endpoints = views.hosted_endpoints(&log.state(), tenant, None);
        let interim = interim_time(&endpoints).filter(|_| matches!(command, Command::DeleteTenant { .. }));
        let soft = interim.map(|purge_unix_micros| Change::SoftDeleteTenant {
            tenant,
            purge_unix_micros,
        });
        log.commit(soft.map_or(command, Command::from)).await?;
        calls.forget(endpoints).await;
        if let Some(purge_unix_micros) = interim {
            log.commit(Change::Purge {
                tenant,
                timeline: None,
                purge_unix_micros,
            })
            .await?;
            if log
                .state()
                .tenants
                .get(&tenant)
                .is_some_and(|it| it.state != TenantState::Deleting)
            {
                return Err(undeleted_meanwhile("tenant"));
            }
        }
        tracing::info!(%tenant, restorable = until.is_some(), "tenant deleted");
    }
    Ok(v1::DeleteTenantResponse {
        purge_unix_micros: until.unwrap_or(0),
        tenant: tenant.0.to_vec().into(),
    })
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
pub(super) async fn delete_with(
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

pub async fn undelete_tenant(
    log: Log<'_>,
    views: Views<'_>,
    request: v1::UndeleteTenantRequest,
) -> Result<v1::TenantInfo> {
    let found = log.look(|state| {
        let (id, tenant) = namesakes::tenant(state, &request.tenant)?
            .ok_or_else(|| not_restorable("tenant", &request.tenant))?;
        Ok((id, name_or(&request.name, &tenant.name)?))
    });
    let (tenant, name) = found.await?;
    log.commit(Change::UndeleteTenant { tenant, name })
        .await
        .map_err(with_rename_hint)?;
    tracing::info!(%tenant, "tenant undeleted");
    views.get_tenant(&tenant.to_string()).await
}

pub async fn undelete_branch(
    log: Log<'_>,
    views: Views<'_>,
    request: v1::UndeleteBranchRequest,
) -> super::Answer<v1::BranchInfo> {
    let found = log.look(|state| {
        let (id, tenant) = wire::tenant(state, &request.tenant)?;
        let wanted = namesakes::branch(tenant, &request.branch)?;
        let found = tenant
            .deleted_branches()
            .find(|(timeline, _)| Some(*timeline) == wanted);
        let (timeline, deleted) = found.ok_or_else(|| not_restorable("branch", &request.branch))?;
        Ok((id, timeline, name_or(&request.name, &deleted.name)?))
    });
    let (tenant, timeline, name) = found.await?;
    let is_isolated = crate::operations::isolation::before_undeletion(views, tenant, timeline, &name).await?;
    let result = log
        .commit(Change::UndeleteBranch {
            tenant,
            timeline,
            name: name.clone(),
        })
        .await;
    log.past_limit(tenant, result, Recall::Undelete(tenant, timeline, name))
        .await
        .map_err(with_rename_hint)?;
    tracing::info!(%tenant, %timeline, "branch undeleted");
    let info = views.timeline_info(tenant, timeline).await?;
    let notice = format!(
        "under its new name the branch is isolated; `lakebed branch activate {}/{}` turns on subscriptions, synchronous standbys and job schedulers",
        info.tenant_name, info.name
    );
    Ok(crate::notices::respond(info, is_isolated.then_some(notice)))
}

pub async fn protect_branch(
    controller: &crate::controller::Controller,
    request: v1::ProtectBranchRequest,
) -> super::Answer<v1::BranchInfo> {
    let log = Log::of(controller);
    let name = wire::name(&request.branch)?;
    let found = log.look(|state| {
        let (id, tenant) = wire::tenant(state, &request.tenant)?;
        Ok((id, wire::branch(tenant, &name)?.0))
    });
    let (tenant, timeline) = found.await?;
    let protect = log.commit(Change::Protect {
        tenant,
        branch: Some(name),
        protected: request.protected,
    });
    let (_, notice) = super::exposure::take_away(controller, (tenant, timeline), protect).await?;
    let info = Views::of(controller).timeline_info(tenant, timeline).await?;
    Ok(crate::notices::respond(info, notice))
}

fn name_or(given: &str, former: &Name) -> Result<Name> {
    match given {
        "" => Ok(former.clone()),
        _ => wire::name(given),
    }
}

fn not_restorable(what: &'static str, name: &str) -> Status {
    let name = name.chars().take(64).flat_map(char::escape_debug).collect();
    wire::rejected(&Rejection::NotRestorable { what, name })
}

fn with_rename_hint(status: Status) -> Status {
    match status.code() {
        Code::AlreadyExists => Status::already_exists(format!(
            "{}; restore the deleted one under another name (--as)",
            status.message()
        )),
        _ => status,
    }
}
