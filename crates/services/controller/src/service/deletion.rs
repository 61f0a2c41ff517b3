//! Deleting tenants and branches, undoing that, and refusing it.

use lakebed_placement::{Change, Command, Rejection, State, TenantState};
use lakebed_proto::v1;
use lakebed_types::{TenantId, TimelineId};
use tonic::{Code, Status};

use super::Service;
use crate::raft_node::unix_micros;
use crate::wire;

impl Service {
    /// When the grace period of a deletion ends; none if it is immediate.
    pub(super) fn purge_time(&self, state: &State, purge: bool) -> Option<i64> {
        let grace = self.0.config.delete_grace_s;
        (!purge && grace > 0 && state.cluster.is_some())
            .then(|| unix_micros().saturating_add(grace as i64 * 1_000_000))
    }

    pub(super) async fn delete_tenant(
        &self,
        request: v1::DeleteTenantRequest,
    ) -> Result<v1::DeleteTenantResponse, Status> {
        let decided = self.look(|state| {
            let (tenant, found) = match (
                wire::tenant(state, &request.tenant),
                state.find_deleted_tenant(&request.tenant),
            ) {
                (Err(status), Some(deleted)) if status.code() == Code::NotFound => deleted,
                (live, _) => live?,
            };
            let until = self
                .purge_time(state, request.purge)
                .filter(|_| found.state == TenantState::Active);
            Ok(match (found.purge_unix_micros, until) {
                (Some(purge_unix_micros), _) if request.purge => (
                    tenant,
                    Some(
                        Change::Purge {
                            tenant,
                            timeline: None,
                            purge_unix_micros,
                        }
                        .into(),
                    ),
                    None,
                ),
                (Some(until), _) => (tenant, None, Some(until)),
                (None, Some(purge_unix_micros)) => (
                    tenant,
                    Some(
                        Change::SoftDeleteTenant {
                            tenant,
                            purge_unix_micros,
                        }
                        .into(),
                    ),
                    until,
                ),
                (None, None) => (tenant, Some(Command::DeleteTenant { tenant }), None),
            })
        });
        let (tenant, command, until) = decided.await?;
        if let Some(command) = command {
            let endpoints = self.hosted_endpoints(&self.0.raft.state(), tenant, None);
            self.commit(command).await?;
            self.forget_endpoints(endpoints).await;
            tracing::info!(%tenant, restorable = until.is_some(), "tenant deleted");
        }
        Ok(v1::DeleteTenantResponse {
            purge_unix_micros: until.unwrap_or(0),
            tenant: tenant.0.to_vec().into(),
        })
    }

    pub(super) async fn delete_branch(
        &self,
        request: v1::DeleteBranchRequest,
    ) -> Result<v1::DeleteBranchResponse, Status> {
        if request.name.parse::<TimelineId>().is_err() {
            wire::name(&request.name)?;
        }
        let decided = self.look(|state| {
            let (tenant, found) = wire::tenant(state, &request.tenant)?;
            let deleted = found.find_deleted_branch(&request.name).filter(|_| request.purge);
            // No default here: what is deleted has to be named.
            let (timeline, known) = match (
                wire::name(&request.name).and_then(|name| wire::branch(found, &name)),
                deleted,
            ) {
                (Err(_), Some(deleted)) => (deleted, &found.timelines[&deleted]),
                (live, _) => live?,
            };
            if !request.timeline.is_empty() && request.timeline != timeline.0[..] {
                return Err(Status::failed_precondition(format!(
                    "branch '{}' now has another timeline, {timeline}; nothing was deleted",
                    request.name
                )));
            }
            let is_unfinished = known.state == lakebed_placement::TimelineState::Importing;
            let until = self.purge_time(state, request.purge || is_unfinished);
            let command = match (&known.deleted, until) {
                (Some(deleted), _) => Change::Purge {
                    tenant,
                    timeline: Some(timeline),
                    purge_unix_micros: deleted.purge_unix_micros,
                }
                .into(),
                (None, Some(purge_unix_micros)) => Change::SoftDeleteBranch {
                    tenant,
                    timeline,
                    purge_unix_micros,
                }
                .into(),
                (None, None) => Command::DeleteBranch {
                    tenant,
                    name: wire::name(&request.name)?,
                },
            };
            Ok((
                command,
                until,
                self.hosted_endpoints(state, tenant, Some(timeline)),
            ))
        });
        let (command, until, endpoints) = decided.await?;
        self.commit(command).await?;
        self.forget_endpoints(endpoints).await;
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

    pub(super) async fn undelete_tenant(
        &self,
        request: v1::UndeleteTenantRequest,
    ) -> Result<v1::TenantInfo, Status> {
        let found = self.look(|state| {
            let (id, tenant) = state
                .find_deleted_tenant(&request.tenant)
                .ok_or_else(|| not_restorable("tenant", &request.tenant))?;
            Ok((
                id,
                if request.name.is_empty() {
                    tenant.name.clone()
                } else {
                    wire::name(&request.name)?
                },
            ))
        });
        let (tenant, name) = found.await?;
        self.commit(Change::UndeleteTenant { tenant, name })
            .await
            .map_err(with_rename_hint)?;
        tracing::info!(%tenant, "tenant undeleted");
        self.info(&tenant.to_string()).await
    }

    pub(super) async fn undelete_branch(
        &self,
        request: v1::UndeleteBranchRequest,
    ) -> Result<v1::BranchInfo, Status> {
        let found = self.look(|state| {
            let (id, tenant) = wire::tenant(state, &request.tenant)?;
            let wanted = tenant.find_deleted_branch(&request.branch);
            let found = tenant
                .deleted_branches()
                .find(|(timeline, _)| Some(*timeline) == wanted);
            let (timeline, deleted) = found.ok_or_else(|| not_restorable("branch", &request.branch))?;
            Ok((
                id,
                timeline,
                if request.name.is_empty() {
                    deleted.name.clone()
                } else {
                    wire::name(&request.name)?
                },
            ))
        });
        let (tenant, timeline, name) = found.await?;
        self.commit(Change::UndeleteBranch {
            tenant,
            timeline,
            name,
        })
        .await
        .map_err(with_rename_hint)?;
        tracing::info!(%tenant, %timeline, "branch undeleted");
        self.timeline_info(tenant, timeline).await
    }

    pub(super) async fn protect_tenant(
        &self,
        request: v1::ProtectTenantRequest,
    ) -> Result<v1::TenantInfo, Status> {
        let protect = |tenant| {
            Change::Protect {
                tenant,
                branch: None,
                protected: request.protected,
            }
            .into()
        };
        self.set(&request.tenant, protect).await
    }

    pub(super) async fn protect_branch(
        &self,
        request: v1::ProtectBranchRequest,
    ) -> Result<v1::BranchInfo, Status> {
        let name = wire::name(&request.branch)?;
        let found = self.look(|state| {
            let (id, tenant) = wire::tenant(state, &request.tenant)?;
            Ok((id, wire::branch(tenant, &name)?.0))
        });
        let (tenant, timeline) = found.await?;
        self.commit(Change::Protect {
            tenant,
            branch: Some(name),
            protected: request.protected,
        })
        .await?;
        self.timeline_info(tenant, timeline).await
    }

    pub(super) async fn timeline_info(
        &self,
        tenant: TenantId,
        timeline: TimelineId,
    ) -> Result<v1::BranchInfo, Status> {
        self.look(|state| {
            let found = state
                .tenants
                .get(&tenant)
                .and_then(|found| Some((found, found.timelines.get(&timeline)?)));
            let (found, known) = found.ok_or_else(|| wire::rejected(&Rejection::NoTimeline(timeline)))?;
            Ok(wire::branch_info(state, (tenant, found), (timeline, known)))
        })
        .await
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
