//! Creating and detaching a branch, resolving its name, and changing its settings.

use lakebed_placement::{Command, Outcome};
use lakebed_proto::v1;
use lakebed_proto::v1::create_branch_request::At as WireAt;
use tonic::Status;

use super::owners::Owner;
use crate::base::controller::Controller;
use crate::base::{Result, wire};
use crate::work::branches::create_branch;
use crate::work::leader::maintenance::yield_to_compute;
use crate::work::setting_checks::check_branch_settings;
use crate::work::{Log, Views, operations};

pub async fn detach_branch(
    controller: &Controller,
    request: v1::DetachBranchRequest,
) -> Result<v1::BranchInfo> {
    let log = Log::of(controller);
    // No default here: what is changed has to be named.
    let name = wire::name(&request.branch)?;
    let tenant = log.tenant_id(&request.tenant).await?;
    let found = log.look(|state| {
        Ok(state
            .tenants
            .get(&tenant)
            .and_then(|it| it.branches.get(&name).copied()))
    });
    if let Some(timeline) = found.await? {
        super::exposure::keep(controller, tenant, timeline).await?;
    }
    let command = Command::DetachBranch {
        tenant,
        name: name.clone(),
    };
    if log.commit(command).await? == Outcome::Applied {
        tracing::info!(%tenant, branch = %name, "branch is being detached from its parent");
    }
    let info = log.look(|state| {
        let tenant = wire::tenant(state, &request.tenant)?;
        Ok(log.with_history(
            state,
            wire::branch_info(state, tenant, wire::branch(tenant.1, &name)?),
        ))
    });
    info.await
}

pub async fn change_settings(
    controller: &Controller,
    request: v1::ChangeSettingsRequest,
) -> Result<v1::ChangeSettingsResponse> {
    change_configuration(controller, request, None).await
}

pub async fn set_access_rules(
    controller: &Controller,
    request: v1::AccessRulesRequest,
) -> Result<v1::ChangeSettingsResponse> {
    let names = v1::ChangeSettingsRequest {
        tenant: request.tenant,
        branch: request.branch,
        ..Default::default()
    };
    change_configuration(controller, names, Some(&request.rules)).await
}

async fn change_configuration(
    controller: &Controller,
    request: v1::ChangeSettingsRequest,
    rules: Option<&[u8]>,
) -> Result<v1::ChangeSettingsResponse> {
    let log = Log::of(controller);
    let stored = Views::of(controller)
        .stored_configuration(&request.tenant, &request.branch)
        .await?;
    log.look(|state| wire::check_writable(state, stored.branch.timeline))
        .await?;
    check_branch_settings(controller, &stored, &request.set).await?;
    let timeline = stored.branch.timeline;
    let isolation_changes = || controller.operations(|view| view.isolation_changes(timeline));
    if request.isolated.is_some() {
        operations::await_activation(controller, timeline).await;
    }
    let before = isolation_changes();
    let changed_files = match rules {
        Some(rules) => stored.set_rules(rules).await?,
        None => {
            stored
                .change(&request.set, &request.unset, request.isolated)
                .await?
        }
    };
    // A switch may have copied the files before this change.
    let is_current = log.look(|state| {
        controller.operations(|view| view.check_unsealed(stored.branch.timeline))?;
        let (_, tenant) = wire::tenant(state, &request.tenant)?;
        let named = wire::branch_name(&request.branch)
            .ok()
            .and_then(|name| tenant.branches.get(&name).copied());
        Ok(named.is_none_or(|timeline| timeline == stored.branch.timeline))
    });
    if request.isolated.is_some() && (before.is_none() || before != isolation_changes()) {
        return Err(Status::aborted(
            "a restore or rename of the branch may undo this change; try again",
        ));
    }
    if !is_current.await? {
        return Err(Status::aborted(
            "the branch was switched, restored or reset during the change; try again",
        ));
    }
    Ok(v1::ChangeSettingsResponse {
        branch: stored.branch.name,
        changed_files,
    })
}

pub async fn resolve_branch(
    controller: &Controller,
    request: v1::ResolveBranchRequest,
) -> Result<v1::BranchInfo> {
    let log = Log::of(controller);
    if let (true, Ok(timeline)) = (request.read_only, request.branch.parse()) {
        let tenant = log.look(|state| match state.find_tenant(&request.tenant) {
            Some((id, _)) => Ok(id),
            None => Ok(wire::tenant(state, &request.tenant)?.0),
        });
        return Views::of(controller).timeline_info(tenant.await?, timeline).await;
    }
    let (name, term) = (wire::branch_name(&request.branch)?, controller.raft_status().term);
    let resolved = log.look(|state| {
        let tenant = wire::tenant(state, &request.tenant)?;
        let branch = wire::branch_by_any_name(state, tenant.1, &name)?;
        if !request.read_only {
            wire::check_writable(state, branch.0)?;
            controller.operations(|view| view.check_unsealed(branch.0))?;
            yield_to_compute(controller, branch.0);
        }
        Ok(log.with_history(state, wire::branch_info(state, tenant, branch)))
    });
    let (resolved, now) = (resolved.await?, controller.raft_status());
    // A deposed leader can still read the state, but does not know its successor's seals.
    if !request.read_only && (now.leader, now.term) != (controller.config.node_id, term) {
        return Err(Status::unavailable(
            "the controllers' leader has changed; try again",
        ));
    }
    Ok(resolved)
}

/// As [`create_branch`], with a warning if it is made from a token's branch, or from the head of a follower that is not current.
pub async fn create_and_warn(
    controller: &Controller,
    owner: Option<Owner>,
    mut request: v1::CreateBranchRequest,
) -> crate::base::Answer<v1::BranchInfo> {
    if let Some(owner) = &owner {
        owner.complete(controller, &mut request)?;
    }
    let (from, is_at_head) = (
        wire::branch_name(&request.from),
        matches!(request.at, None | Some(WireAt::AtHead(_))),
    );
    let created = create_branch(controller, owner.map(|it| it.name), request).await?;
    let source = || {
        let state = controller.raft.applied();
        let (id, tenant) = state.find_tenant(&created.tenant_name)?;
        Some((id, *tenant.branches.get(&from.ok()?)?))
    };
    let mut warnings = Vec::new();
    if let Some((tenant, source)) = source() {
        warnings.extend(super::exposure::warning(controller, tenant, source).await);
        if is_at_head {
            warnings.extend(crate::work::followers::freshness::warning(controller, source).await);
        }
    }
    Ok(crate::base::notices::respond(created, warnings))
}
