//! More shards for a tenant, and other owners for the ones that it has.

use lakebed_controller_core::health::{Finding, Process};
use lakebed_placement::{Command, Condition, Outcome, choose};
use lakebed_proto::v1;
use lakebed_types::{NodeId, ShardCount};
use tonic::Status;

use super::{Log, Result, Views};
use crate::controller::Controller;
use crate::wire;

pub async fn split_tenant(
    log: Log<'_>,
    views: Views<'_>,
    request: v1::SplitTenantRequest,
) -> Result<v1::TenantInfo> {
    let tenant = log.tenant_id(&request.tenant).await?;
    let wanted = u8::try_from(request.shards).ok().and_then(ShardCount::new);
    let wanted = wanted.ok_or_else(|| {
        Status::invalid_argument(format!("{} shards: a tenant has 1 to 128", request.shards))
    })?;
    let chosen = log.look(|state| {
        choose::live_shards(state, &views.conditions(state), wanted, Some(tenant)).map_err(wire::cannot_place)
    });
    let shards = chosen.await?;
    if log.commit(Command::SplitShards { tenant, shards }).await? == Outcome::Applied {
        tracing::info!(%tenant, shards = wanted.get(), "tenant is being split into more shards");
    }
    views.get_tenant(&request.tenant).await
}

pub async fn abort_split(
    log: Log<'_>,
    views: Views<'_>,
    request: v1::AbortSplitRequest,
) -> Result<v1::TenantInfo> {
    let tenant = log.tenant_id(&request.tenant).await?;
    if log.commit(Command::AbortSplit { tenant }).await? == Outcome::Applied {
        tracing::info!(%tenant, "shard split aborted");
    }
    views.get_tenant(&request.tenant).await
}

pub async fn move_shard(controller: &Controller, request: v1::MoveShardRequest) -> Result<v1::TenantInfo> {
    let log = Log::of(controller);
    let tenant = log.tenant_id(&request.tenant).await?;
    let shard = u8::try_from(request.shard);
    let shard =
        shard.map_err(|_| Status::invalid_argument(format!("there is no shard {}", request.shard)))?;
    let to = NodeId(request.node_id);
    let report = controller.core().nodes.report(to).cloned();
    if let (Condition::Impaired, Some(report)) = (controller.condition(to), report) {
        let problem = if report.problem.is_empty() {
            "its last health check failed"
        } else {
            &report.problem
        };
        let core = controller.core();
        return Err(Status::failed_precondition(format!(
            "pageserver {to} cannot take a shard: {}",
            core.health
                .finding(&Process::Pageserver(to))
                .map_or(problem, Finding::detail)
        )));
    }
    if log.commit(Command::MoveShard { tenant, shard, to }).await? == Outcome::Applied {
        tracing::info!(%tenant, shard, %to, "shard assigned to a pageserver");
    }
    Views::of(controller).get_tenant(&request.tenant).await
}
