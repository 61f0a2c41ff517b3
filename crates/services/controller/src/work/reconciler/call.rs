//! One planned call, carried out over gRPC. Each is idempotent on its node.

use std::time::Duration;

use lakebed_controller_core::steps::Failure;
use lakebed_placement::plan::{Action, PlacedShard, Purge, TimelineSpec};
use lakebed_placement::recovery::relocation::wal_epoch;
use lakebed_placement::{Call, Command, Intent, NodeRole};
use lakebed_proto::metadata::BLOCKING_BRANCH;
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{convert, epoch, fence, v1};
use lakebed_types::fence::FencingToken;
use lakebed_types::{TenantId, TimelineId};

use super::role_text;
use crate::base::controller::Controller;
use crate::base::nodes::{NodeError, Nodes, PEER_PATIENCE};
use crate::base::raft_node::ProposeError;
use crate::base::wire;

/// How long a safekeeper may take: it creates or removes a few files.
const SAFEKEEPER_PATIENCE: Duration = Duration::from_secs(15);

/// How long a pageserver may take: it may read object storage, and waits until a parent has ingested a branch point.
const PAGESERVER_PATIENCE: Duration = Duration::from_secs(90);

/// Why a step was not done, or not certainly.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The node.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The log.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// Nobody can tell where a new member begins.
    #[error("the timeline is stopped on every safekeeper that has it")]
    AllStopped,
    /// No data may depend on a key that a recovery would not find.
    #[error("the tenant's key is not in object storage yet")]
    KeyNotStored,
    /// A recovery could still bring back what the step deletes.
    #[error("the deletion is not in a backup of the controllers' state yet")]
    NotBackedUp,
    /// No failure: it was begun and goes on at the node, which is asked again. The text is the same each time, so that it is
    /// logged once.
    #[error("it is under way")]
    UnderWay(Progress),
}

impl Failure for CallError {
    fn may_still_arrive(&self) -> bool {
        matches!(self, CallError::Node(cause) if cause.may_still_arrive())
    }

    fn issued_token(&self) -> Option<FencingToken> {
        match self {
            CallError::Node(NodeError::Answered { status, .. }) => fence::issued(status),
            _ => None,
        }
    }
}

/// How far something that goes on at a node is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Progress {
    /// How much is done.
    pub done: u64,
    /// How much is known to be concerned.
    pub known: u64,
    /// What is counted.
    pub of: &'static str,
}

impl std::fmt::Display for Progress {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} of {} {}", self.done, self.known, self.of)
    }
}

fn shard_ref(tenant: TenantId, shard: PlacedShard) -> Option<v1::ShardRef> {
    Some(convert::shard_ref(tenant, shard.shard))
}

fn spec(timeline: &TimelineSpec) -> v1::PageserverTimeline {
    v1::PageserverTimeline {
        timeline: timeline.timeline.0.to_vec().into(),
        parent: timeline.parent.map(|id| id.0.to_vec()).unwrap_or_default().into(),
        branch_lsn: timeline.parent.map_or(0, |_| timeline.start_lsn.0),
        safekeepers: timeline.safekeepers.clone(),
        cluster: Some(wire::cluster_to_wire(timeline.cluster)),
        horizon_lsn: timeline.kept.horizon.0,
        branches_below: timeline
            .kept
            .branches
            .iter()
            .map(|branch| branch.0.to_vec().into())
            .collect(),
        images: Some(convert::image_bounds_to_wire(timeline.images)),
    }
}

/// Deletes a timeline on a shard, with the unknown branches that block it.
async fn purge(
    controller: &Controller,
    call: &Call,
    shard: PlacedShard,
    timeline: TimelineId,
    token: FencingToken,
) -> Result<(), NodeError> {
    let mut purge = Purge::new(call.tenant, timeline);
    while let Some(target) = purge.target() {
        let request = v1::DeletePageserverTimelineRequest {
            shard: shard_ref(call.tenant, shard),
            generation: shard.generation.0,
            timeline: target.0.to_vec().into(),
        };
        let delete = async |channel| {
            PageserverClient::new(channel)
                .delete_timeline(fence::request(request, token))
                .await
        };
        match controller
            .nodes
            .call(&call.address, PAGESERVER_PATIENCE, delete)
            .await
        {
            Ok(_) => purge.deleted(),
            Err(error) => {
                let unknown =
                    blocking_branch(&error).filter(|child| purge.descend(&controller.raft.state(), *child));
                let child = unknown.ok_or(error)?;
                tracing::warn!(parent = %target, %child, "deleting an unknown branch of a purged parent");
            }
        }
    }
    Ok(())
}

fn blocking_branch(error: &NodeError) -> Option<TimelineId> {
    let NodeError::Answered { status, .. } = error else {
        return None;
    };
    status
        .metadata()
        .get(BLOCKING_BRANCH)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

/// Makes a call and waits for its answer: timelines for which it could not be done.
pub(super) async fn execute(
    controller: &Controller,
    call: &Call,
    token: FencingToken,
) -> Result<Vec<TimelineId>, CallError> {
    let mut not_opened = Vec::new();
    let (nodes, address, tenant) = (&controller.nodes, call.address.as_str(), call.tenant);
    let deletion = |timeline: TimelineId| {
        let request = v1::DeleteTimelineRequest {
            timeline: Some(convert::timeline_ref(tenant, timeline)),
            node_id: call.node.0,
        };
        let known = wal_epoch(&controller.raft.state(), (tenant, timeline));
        fence::request::<v1::DeleteTimelineRequest>(epoch::request(request, known.unwrap_or_default()), token)
    };
    match &call.action {
        Action::AttachShard { shard, timelines } => {
            let request = v1::AttachShardRequest {
                shard: shard_ref(tenant, *shard),
                generation: shard.generation.0,
                timelines: timelines.iter().map(spec).collect(),
            };
            let request = fence::request(request, token);
            let send = async |channel| PageserverClient::new(channel).attach_shard(request).await;
            let answer = nodes.call(address, PAGESERVER_PATIENCE, send).await?;
            let left = |spec: &&TimelineSpec| answer.not_opened.iter().any(|id| **id == spec.timeline.0);
            not_opened = timelines.iter().filter(left).map(|spec| spec.timeline).collect();
        }
        Action::CreateOnShard { shard, timeline } => {
            let request = v1::CreatePageserverTimelineRequest {
                shard: shard_ref(tenant, *shard),
                generation: shard.generation.0,
                timeline: Some(spec(timeline)),
            };
            let request = fence::request(request, token);
            let send = async |channel| PageserverClient::new(channel).create_timeline(request).await;
            nodes.call(address, PAGESERVER_PATIENCE, send).await?;
        }
        Action::DeleteOnShard { shard, timeline } => {
            purge(controller, call, *shard, *timeline, token).await?
        }
        Action::DetachOnShard { shard, timeline } => {
            let request = v1::DetachTimelineRequest {
                shard: shard_ref(tenant, *shard),
                generation: shard.generation.0,
                timeline: timeline.0.to_vec().into(),
            };
            let send = async |channel| PageserverClient::new(channel).detach_timeline(request).await;
            let answer = nodes.call(address, PAGESERVER_PATIENCE, send).await?;
            if !answer.detached {
                return Err(CallError::UnderWay(Progress {
                    done: answer.pages_done,
                    known: answer.pages_known,
                    of: "pages",
                }));
            }
        }
        Action::FillShard {
            shard,
            from,
            timelines,
        } => {
            let request = v1::FillShardRequest {
                shard: shard_ref(tenant, *shard),
                generation: shard.generation.0,
                from: Some(convert::shard_ref(tenant, *from)),
                timelines: timelines.iter().map(|id| id.0.to_vec().into()).collect(),
            };
            let send = async |channel| PageserverClient::new(channel).fill_shard(request).await;
            let answer = nodes.call(address, PAGESERVER_PATIENCE, send).await?;
            if !answer.filled {
                return Err(CallError::UnderWay(Progress {
                    done: answer.layers_done,
                    known: answer.layers_known,
                    of: "layers",
                }));
            }
        }
        Action::RetireShard { shard } => {
            let request = v1::RetireShardRequest {
                shard: shard_ref(tenant, *shard),
                generation: shard.generation.0,
            };
            let send = async |channel| PageserverClient::new(channel).retire_shard(request).await;
            nodes.call(address, PAGESERVER_PATIENCE, send).await?;
        }
        Action::TakeOverShard { shard, from } => {
            let request = v1::TakeOverShardRequest {
                shard: shard_ref(tenant, *shard),
                generation: shard.generation.0,
                from: Some(convert::shard_ref(tenant, *from)),
            };
            let send = async |channel| PageserverClient::new(channel).take_over_shard(request).await;
            nodes.call(address, PAGESERVER_PATIENCE, send).await?;
        }
        Action::DropShard { shard } => {
            let request = v1::DropShardRequest {
                shard: shard_ref(tenant, *shard),
                generation: shard.generation.0,
            };
            let send = async |channel| PageserverClient::new(channel).drop_shard(request).await;
            nodes.call(address, PAGESERVER_PATIENCE, send).await?;
        }
        Action::CreateOnSafekeeper {
            timeline,
            start_lsn,
            cluster,
            safekeepers,
            learner,
            peers,
        } => {
            let (begin_lsn, history) = where_to_join(nodes, tenant, *timeline, peers).await?;
            let request = v1::CreateSafekeeperTimelineRequest {
                timeline: Some(convert::timeline_ref(tenant, *timeline)),
                start_lsn: start_lsn.0,
                cluster: Some(wire::cluster_to_wire(*cluster)),
                membership: Some(wire::membership_to_wire(safekeepers)),
                begin_lsn,
                history,
                learner: *learner,
            };
            let request = fence::request(request, token);
            let send = async |channel| SafekeeperClient::new(channel).create_timeline(request).await;
            nodes.call(address, SAFEKEEPER_PATIENCE, send).await?;
        }
        Action::TellSafekeeper {
            timeline,
            safekeepers,
        } => {
            let request = v1::ChangeMembershipRequest {
                timeline: Some(convert::timeline_ref(tenant, *timeline)),
                membership: Some(wire::membership_to_wire(safekeepers)),
            };
            let send = async |channel| SafekeeperClient::new(channel).change_membership(request).await;
            nodes.call(address, SAFEKEEPER_PATIENCE, send).await?;
        }
        Action::DeleteOnSafekeeper { timeline } => {
            let request = deletion(*timeline);
            let send = async |channel| SafekeeperClient::new(channel).give_up_timeline(request).await;
            nodes.call(address, SAFEKEEPER_PATIENCE, send).await?;
        }
        Action::LeaveSafekeeper { timeline } => {
            let request = deletion(*timeline);
            let send = async |channel| SafekeeperClient::new(channel).delete_timeline(request).await;
            nodes.call(address, SAFEKEEPER_PATIENCE, send).await?;
        }
    }
    Ok(not_opened)
}

/// Where the WAL of one who joins a running timeline begins: at the highest `truncate` of those who have it, with the
/// terms that wrote what lies below. Every member has flushed that, every shard has it in layers, and object storage
/// has it too: what the one who joins would remove at once if it had it. A new timeline begins at its start, which is 0
/// here.
async fn where_to_join(
    nodes: &Nodes,
    tenant: TenantId,
    timeline: TimelineId,
    peers: &[String],
) -> Result<(u64, Vec<v1::TermStart>), CallError> {
    let of = convert::timeline_ref(tenant, timeline);
    let asked = peers
        .iter()
        .map(|it| nodes.timeline_status(it, PEER_PATIENCE, of.clone()));
    let said = futures::future::join_all(asked).await;
    let mut best: Option<v1::SafekeeperTimelineStatus> = None;
    let mut trouble = None;
    for answer in said {
        match answer {
            Ok(status) if !status.stopped_reason.is_empty() => {}
            Ok(status) => {
                if best
                    .as_ref()
                    .is_none_or(|best| best.truncate_lsn < status.truncate_lsn)
                {
                    best = Some(status);
                }
            }
            Err(error) => trouble = Some(error),
        }
    }
    match (best, trouble) {
        (Some(status), _) => Ok((status.truncate_lsn, status.history)),
        (None, None) if peers.is_empty() => Ok((0, Vec::new())),
        (None, None) => Err(CallError::AllStopped),
        (None, Some(error)) => Err(error.into()),
    }
}

/// A step in words, for logs and status.
pub(super) fn describe(intent: &Intent) -> String {
    let call = match intent {
        Intent::Call(call) => call,
        Intent::Propose(command) => return describe_command(command),
    };
    let (what, role) = match &call.action {
        Action::AttachShard { shard, .. } => {
            let text = format!("attach shard {} at generation {}", shard.shard, shard.generation);
            (text, NodeRole::Pageserver)
        }
        Action::CreateOnShard { shard, timeline } => {
            let text = format!("create timeline {} on shard {}", timeline.timeline, shard.shard);
            (text, NodeRole::Pageserver)
        }
        Action::DeleteOnShard { shard, timeline } => {
            let text = format!("delete timeline {timeline} on shard {}", shard.shard);
            (text, NodeRole::Pageserver)
        }
        Action::DetachOnShard { shard, timeline } => {
            let text = format!(
                "detach timeline {timeline} from its parent on shard {}",
                shard.shard
            );
            (text, NodeRole::Pageserver)
        }
        Action::FillShard { shard, from, .. } => {
            let text = format!("fill shard {} with copies of shard {from}", shard.shard);
            (text, NodeRole::Pageserver)
        }
        Action::RetireShard { shard } => {
            let text = format!("retire shard {}, which is split", shard.shard);
            (text, NodeRole::Pageserver)
        }
        Action::TakeOverShard { shard, from } => {
            let text = format!("have shard {} catch up with shard {from}", shard.shard);
            (text, NodeRole::Pageserver)
        }
        Action::DropShard { shard } => {
            let text = format!("delete former shard {}", shard.shard);
            (text, NodeRole::Pageserver)
        }
        Action::CreateOnSafekeeper {
            timeline, start_lsn, ..
        } => {
            let text = format!("create timeline {timeline} at {start_lsn}");
            (text, NodeRole::Safekeeper)
        }
        Action::TellSafekeeper {
            timeline,
            safekeepers,
        } => {
            let generation = safekeepers.generation;
            let text = format!("send the membership of timeline {timeline}, generation {generation}");
            (text, NodeRole::Safekeeper)
        }
        Action::DeleteOnSafekeeper { timeline } | Action::LeaveSafekeeper { timeline } => {
            (format!("delete timeline {timeline}"), NodeRole::Safekeeper)
        }
    };
    format!(
        "tenant {}: {what} on {} {}",
        call.tenant,
        role_text(role),
        call.node
    )
}

fn describe_command(command: &Command) -> String {
    match command {
        Command::TimelineReady { tenant, timeline, .. } => {
            format!("tenant {tenant}: record that timeline {timeline} is ready")
        }
        Command::BranchDetached { tenant, timeline } => {
            format!("tenant {tenant}: record that timeline {timeline} has no parent any more")
        }
        Command::SplitFinished { tenant, shards, .. } => {
            format!(
                "tenant {tenant}: record that its {} new shards have taken over",
                shards.len()
            )
        }
        Command::TimelineDeleted { tenant, timeline } => {
            format!("tenant {tenant}: record that timeline {timeline} is gone")
        }
        Command::TenantDeleted { tenant } => format!("tenant {tenant}: record that it is gone"),
        other => format!("record {other:?}"),
    }
}
