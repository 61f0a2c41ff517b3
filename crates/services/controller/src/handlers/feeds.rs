//! What the agents that run feeds ask of the controllers.

use std::time::Duration;

use futures::future::join_all;
use lakebed_auth::{Grant, Principal, Role};
use lakebed_controller_core::followers::{info, sync};
use lakebed_placement::branch_point::family;
use lakebed_placement::followers::{Edit, Follower, Stage};
use lakebed_placement::operation::follow::Goal;
use lakebed_proto::{convert, v1};
use lakebed_types::{Generation, Lsn, TimelineId};
use tonic::Status;

use super::tokens;
use crate::base::controller::Controller;
use crate::base::{Result, random_id, wire};
use crate::work::followers::{self, MAX_ANCESTORS};
use crate::work::{BranchPoints, Log, Views};

/// One tenant's key service must not stop an agent's other feeds.
const KEY_TIMEOUT: Duration = Duration::from_secs(2);

/// Omits those whose password cannot be read. The leader's task reports why.
async fn feeds(controller: &Controller, rows: Vec<Follower>) -> v1::FeedList {
    let all = rows
        .iter()
        .map(|row| tokio::time::timeout(KEY_TIMEOUT, followers::feed(controller, row)));
    v1::FeedList {
        feeds: join_all(all).await.into_iter().flatten().flatten().collect(),
    }
}

pub async fn sync_feeds(
    controller: &Controller,
    request: v1::SyncFeedsRequest,
    knows_scopes: bool,
) -> Result<v1::ScopedFeedList> {
    let agent = wire::name(&request.agent)?;
    controller.read_barrier().await?;
    let rows: Vec<_> = followers::decide(controller, |core, _, tables| {
        match knows_scopes {
            true => core.feeds.without_scopes.remove(&agent),
            false => core.feeds.without_scopes.insert(agent.clone()),
        };
        sync(core, tables, &agent, request.reports)
            .into_iter()
            .filter(|row| knows_scopes || row.options.scope.is_none())
            .cloned()
            .collect()
    });
    if rows.iter().any(Follower::is_copying) {
        controller.follower_news.notify_one();
    }
    let mut list = v1::ScopedFeedList::default();
    list.scopes = rows
        .iter()
        .filter_map(|row| Some((row.id, info::scope(&row.options)?)))
        .collect();
    list.feeds = feeds(controller, rows).await.feeds;
    Ok(list)
}

pub async fn find_feeds(controller: &Controller, request: v1::ListFollowersRequest) -> Result<v1::FeedList> {
    let tenant = Log::of(controller).tenant_id(&request.tenant).await?;
    let rows = controller
        .raft
        .tables()
        .followers()
        .all()
        .filter(|row| row.branch.tenant == tenant && row.options.logical)
        .cloned()
        .collect();
    Ok(feeds(controller, rows).await)
}

async fn current(controller: &Controller, feed: v1::FeedRef) -> Result<Follower> {
    controller.read_barrier().await?;
    let row = followers::get(controller, feed.id)?;
    match row.epoch == feed.epoch && row.agent.is_some() {
        true => Ok(row),
        false => Err(Status::aborted("the feed's epoch has ended")),
    }
}

pub async fn begin_copy(controller: &Controller, feed: v1::FeedRef) -> Result<v1::BranchInfo> {
    let row = current(controller, feed).await?;
    let id = row.branch.tenant;
    let attached = controller.wait_until("the follower's tenant", |state, observed| {
        let mut shards = wire::tenant(state, &id.to_string())?.1.shards_in_force();
        Ok(shards
            .all(|(shard, placed)| observed.is_attached(id, shard, &placed))
            .then_some(()))
    });
    attached.await?;
    let timeline = match (row.stage, row.copy) {
        (Stage::Copying, None) => row.branch.timeline,
        _ => TimelineId(random_id()?),
    };
    let safekeepers = BranchPoints::of(controller)
        .safekeepers(id, row.branch.timeline)
        .await?;
    followers::propose(controller, row.edit(Edit::BeginCopy(timeline, safekeepers))).await?;
    Views::of(controller).timeline_info(id, timeline).await
}

pub async fn finish_copy(
    controller: &Controller,
    request: v1::FinishFeedCopyRequest,
) -> Result<v1::BranchInfo> {
    let row = current(controller, request.feed.unwrap_or_default()).await?;
    let (branch, imported) = (
        request.branch.unwrap_or_default(),
        request.imported.unwrap_or_default(),
    );
    let (_, timeline) = convert::timeline(branch.timeline.as_ref())
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let log = Log::of(controller);
    let cluster = log.admit_cluster(imported.cluster.as_ref()).await?;
    let is_other = log
        .state()
        .cluster_of(row.branch.tenant, timeline)
        .is_some_and(|known| known != cluster);
    if is_other && !log.state().has_branch_versions() {
        log.check_branch_versions()?;
    }
    let edit = Edit::Imported {
        timeline,
        cluster,
        start_lsn: Lsn(imported.start_lsn),
        last_record: Lsn(imported.last_record_start),
        consistent_lsn: if imported.consistent_lsn > imported.start_lsn {
            Lsn(imported.consistent_lsn)
        } else {
            Lsn::INVALID
        },
        shards: (
            branch.shards.len() as u32,
            Generation(branch.shards.first().map_or(0, |shard| shard.generation)),
        ),
    };
    followers::propose(controller, row.edit(edit)).await?;
    Views::of(controller)
        .active_branch(row.branch.tenant, timeline)
        .await
}

pub async fn token(controller: &Controller, caller: &Principal, feed: v1::FeedRef) -> Result<v1::FeedToken> {
    let log = Log::of(controller);
    // A demotion reads the branch's WAL before its row is stored.
    let demoted = controller
        .raft
        .tables()
        .operations()
        .of_follower(feed.id)
        .and_then(|it| match &it.kind.follow()?.goal {
            Goal::Demote(row) => Some((**row).clone()),
            _ => None,
        });
    let row = match demoted {
        Some(row) => row,
        None => current(controller, feed).await?,
    };
    let grants = log.look(|state| {
        let (id, tenant) = wire::tenant(state, &row.branch.tenant.to_string())?;
        let grant = |(timeline, _)| Grant {
            role: if timeline == row.written() && row.is_reserved() && row.agent.is_some() {
                Role::Compute
            } else {
                Role::Replica
            },
            tenant: Some(id),
            branch: Some((
                timeline,
                tenant
                    .name_of(timeline)
                    .map(ToString::to_string)
                    .unwrap_or_default(),
            )),
        };
        Ok(family(tenant, row.written())
            .take(1 + MAX_ANCESTORS)
            .map(grant)
            .collect())
    });
    tokens::feed_token(log, &controller.signing, caller, grants.await?).await
}
