//! Deleting tenants and branches, undoing that, and refusing it.

use lakebed_placement::replicated::Recall;
use lakebed_placement::{Change, Command, Name, Rejection, TenantState};
use lakebed_proto::v1;
use tonic::{Code, Status};

use crate::base::config::ControllerConfig;
use crate::base::{AgentCalls, Result, wire};
use crate::work::deletion::{interim_time, purge_time, undeleted_meanwhile};
use crate::work::{Log, Views, namesakes};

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
) -> crate::base::Answer<v1::BranchInfo> {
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
    let is_isolated =
        crate::work::operations::isolation::before_undeletion(views, tenant, timeline, &name).await?;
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
    Ok(crate::base::notices::respond(info, is_isolated.then_some(notice)))
}

pub async fn protect_branch(
    controller: &crate::base::controller::Controller,
    request: v1::ProtectBranchRequest,
) -> crate::base::Answer<v1::BranchInfo> {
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
    Ok(crate::base::notices::respond(info, notice))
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
