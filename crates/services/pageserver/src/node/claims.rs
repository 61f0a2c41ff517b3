//! Claims timelines when they are first used, and reopens those that a former owner has changed meanwhile.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use futures::{StreamExt, TryStreamExt};
use lakebed_fair::Request;
use lakebed_transport::Backoff;
use lakebed_types::Lsn;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::attach::Begin;
use super::pending::OPEN_TIMEOUT;
use super::{Attached, Node, NodeError};
use crate::clock::sleep_until;
use crate::storage::manifest::ManifestError;
use crate::timeline::claim::ClaimState;
use crate::timeline::{Timeline, TimelineError};

/// Delay after a failure, at first and at most.
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// Concurrent claims when a whole shard is fenced.
const CLAIMS_AT_ONCE: usize = 16;
/// An unclaimed timeline keeps archived WAL from expiring for at most this long.
const WAL_HOLD: Duration = Duration::from_secs(3600);
/// A request looks its timeline up at most this often.
const LOOKUPS: usize = 4;

/// Looks a timeline up for a request, and fences the former owners of it and its ancestors.
pub(super) async fn admit<F>(lookup: impl Fn() -> F) -> Result<Arc<Timeline>, NodeError>
where
    F: Future<Output = Result<Arc<Timeline>, NodeError>>,
{
    let mut timeline = lookup().await?;
    for _ in 0..LOOKUPS {
        if timeline.claim().is_admitted() {
            return Ok(timeline);
        }
        let lineage: Vec<_> = timeline.ancestors().chain([timeline.clone()]).collect();
        lineage.iter().for_each(|member| member.claim().note_use());
        let fenced = join_all(lineage.iter().cloned().map(fence)).await;
        let is_outdated = |member: &Arc<Timeline>| member.claim().state() == ClaimState::Outdated;
        if !lineage.iter().any(is_outdated) {
            fenced.into_iter().collect::<Result<(), _>>()?;
            timeline.claim().admit();
            return Ok(timeline);
        }
        if tokio::time::timeout(OPEN_TIMEOUT, timeline.claim().closed())
            .await
            .is_err()
        {
            break;
        }
        timeline = lookup().await?;
    }
    Err(NodeError::Opening(timeline.identity.timeline))
}

async fn fence(timeline: Arc<Timeline>) -> Result<(), TimelineError> {
    match timeline.claim().state() {
        ClaimState::Unfenced | ClaimState::Outdated => timeline.ensure_claimed().await,
        ClaimState::Exclusive | ClaimState::Claimed => Ok(()),
    }
}

/// Returns once no former owner can change these timelines. Fails if one has to be reopened first.
pub(super) async fn fence_all(node: &Node, timelines: &[Attached]) -> Result<(), NodeError> {
    let unfenced = timelines.iter().filter(|timeline| timeline.is_unfenced());
    let claims: Vec<_> = unfenced
        .map(async |timeline| Ok(fence(node.open_attached(timeline).await?).await?))
        .collect();
    let claims = futures::stream::iter(claims).buffer_unordered(CLAIMS_AT_ONCE);
    claims.try_collect().await
}

/// The task of an unclaimed timeline. Boxed, because reopening starts it again.
pub(super) fn run(
    node: Arc<Node>,
    timeline: Arc<Timeline>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    if holds_wal(&timeline) {
        timeline
            .chores()
            .claim_at
            .get_or_insert(Instant::now() + WAL_HOLD);
    }
    Box::pin(async move {
        stop.run_until_cancelled(claim_when_wanted(&node, &timeline))
            .await;
        if timeline.claim().state() == ClaimState::Outdated && !stop.is_cancelled() {
            let identity = &timeline.identity;
            tracing::info!(timeline = %identity.timeline, shard = %identity.shard, "a former owner has stored a newer manifest; reopening the timeline");
            node.spawn(reopen(node.clone(), Attached::Open(timeline)));
        }
    })
}

fn holds_wal(timeline: &Timeline) -> bool {
    let segment = |lsn: Lsn| {
        lsn.0
            .checked_div(timeline.identity.cluster.wal_segment_bytes.into())
    };
    let held = timeline.claim().held_wal();
    held.is_some_and(|from| segment(from) < segment(timeline.disk_consistent()))
}

async fn claim_when_wanted(node: &Node, timeline: &Timeline) {
    let claim_at = timeline.chores().claim_at;
    let hold_ends = async {
        sleep_until(claim_at).await;
        node.sweeps.acquire(Request::new(timeline.identity.owner())).await
    };
    let mut turn = tokio::select! {
        () = timeline.claim().wanted() => None,
        turn = hold_ends => Some(turn),
    };
    let mut backoff = Backoff::new(RETRY.0, RETRY.1);
    while let Err(error) = timeline.ensure_claimed().await {
        drop(turn.take());
        let is_final = matches!(
            error,
            TimelineError::Deleted(_) | TimelineError::Manifest(ManifestError::Superseded { .. })
        );
        if is_final || !timeline.claim().is_pending() {
            return;
        }
        tracing::warn!(timeline = %timeline.identity.timeline, %error, "could not claim the timeline; retrying");
        tokio::time::sleep(backoff.next_delay()).await;
    }
    timeline.announce_claim();
}

/// Replaces a timeline, and the descendants that read through it. For them, this is the same as a restart.
/// Boxed, because it starts the tasks that call it.
pub(super) fn reopen(node: Arc<Node>, outdated: Attached) -> BoxFuture<'static, ()> {
    Box::pin(reopen_from_storage(node, outdated))
}

async fn reopen_from_storage(node: Arc<Node>, outdated: Attached) {
    let (identity, table) = (outdated.identity().clone(), &node.table);
    let key = (identity.tenant, identity.shard);
    let mut turn = table.turn(key).await;
    let Some((mut attachment, open)) = table.take_with_descendants(&outdated) else {
        return;
    };
    drop(outdated);
    for running in open {
        running.timeline.mark_outdated().await;
        running.stop.cancel();
        running.timeline.claim().close();
    }
    let mut backoff = Backoff::new(RETRY.0, RETRY.1);
    loop {
        let expected = table.pending().remove_on_drop(key, &node.shutdown);
        let Err(error) = node.attach_now(attachment.clone(), Begin::WhatIsStored).await else {
            return;
        };
        drop((expected, turn));
        // The controller believes that they are open, so it would not attach them again.
        tracing::warn!(timeline = %identity.timeline, %error, "could not reopen the timeline; retrying");
        tokio::time::sleep(backoff.next_delay()).await;
        turn = table.turn(key).await;
        let specs = std::mem::take(&mut attachment.timelines).into_iter();
        let left = specs.filter_map(|spec| table.unopened(key, spec.timeline));
        attachment.timelines = left.map(|(_, spec)| spec).collect();
        if attachment.timelines.is_empty() || table.held_at(key) != Some(attachment.generation) {
            return;
        }
        table.pending().insert(attachment.clone());
    }
}
