//! More shards for a tenant, and other owners for the ones that it has.

use lakebed_controller_core::tenants::shard_count;
use lakebed_placement::{Command, Outcome, choose};
use lakebed_proto::v1;
use lakebed_types::NodeId;
use tonic::Status;

use crate::base::{Result, wire};
use crate::work::{Log, Views};

pub async fn split_tenant(
    log: Log<'_>,
    views: Views<'_>,
    request: v1::SplitTenantRequest,
) -> Result<v1::TenantInfo> {
    let tenant = log.tenant_id(&request.tenant).await?;
    let wanted = shard_count(request.shards)?;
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

pub async fn move_shard(
    log: Log<'_>,
    views: Views<'_>,
    request: v1::MoveShardRequest,
) -> Result<v1::TenantInfo> {
    let tenant = log.tenant_id(&request.tenant).await?;
    let shard = u8::try_from(request.shard);
    let shard =
        shard.map_err(|_| Status::invalid_argument(format!("there is no shard {}", request.shard)))?;
    let to = NodeId(request.node_id);
    views.check_shard_target(to)?;
    let importing = log
        .state()
        .tenants
        .get(&tenant)
        .filter(|it| it.has_import())
        .and_then(|it| Some(it.shards.get(usize::from(shard))?.node));
    if importing.is_some_and(|owner| owner != to && views.is_up(owner)) {
        return Err(Status::failed_precondition(
            "a move would abort the tenant's import, copy or upgrade; try again when that has ended",
        ));
    }
    if log.commit(Command::MoveShard { tenant, shard, to }).await? == Outcome::Applied {
        tracing::info!(%tenant, shard, %to, "shard assigned to a pageserver");
    }
    views.get_tenant(&request.tenant).await
}
