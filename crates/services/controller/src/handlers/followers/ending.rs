//! The requests that end or interrupt the following.

use std::time::Duration;

use lakebed_controller_core::inheritance::primary_of;
use lakebed_placement::followers::{Edit, Stage};
use lakebed_placement::operation::follow::{Follow, Goal};
use lakebed_proto::v1;
use tonic::Status;

use super::{Response, commit, describe, find, find_in_turn, respond, run};
use crate::base::controller::Controller;
use crate::work::followers::steps::{self, CutOver, warning};

/// How long a deletion waits for the slot to be dropped.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn pause(controller: &Controller, request: v1::FollowerRef) -> Response {
    let row = find_in_turn(controller, &request.tenant, &request.branch).await?;
    if !row.is_reserved() || !row.options.logical || row.options.only_copies() {
        return Err(Status::failed_precondition(
            "only a logical follower with subscriptions can be paused; no other makes a migration fail",
        ));
    }
    commit(controller, row.id, |_| Edit::Break("it is paused".to_owned())).await?;
    let row = crate::work::followers::get(controller, row.id)?;
    if row.broken.is_none() {
        return Err(Status::aborted("the follower was refreshed meanwhile"));
    }
    steps::clean_up(controller, &row).await.map_err(|status| {
        let cause = status.message();
        Status::failed_precondition(format!(
            "the follower is paused, but its publications and slots may remain; repeat the command: {cause}"
        ))
    })?;
    respond(controller, row.id, Vec::new())
}

pub async fn drop_way_back(controller: &Controller, request: v1::FollowerRef) -> Response {
    let row = find(controller, &request.tenant, &request.branch).await?;
    super::check_idle(controller, &row)?;
    let primary = primary_of(&controller.raft.state(), row.branch.tenant, row.branch.timeline);
    let Some((endpoint, _)) = primary.filter(|_| row.promoted_lsn.is_valid()) else {
        return Err(Status::failed_precondition(
            "only a promoted branch with an endpoint has a way back",
        ));
    };
    let closed = steps::cut_over(controller, &row, &endpoint, CutOver::CloseWayBack)
        .await
        .map_err(|status| {
            Status::new(
                status.code(),
                format!(
                    "cannot drop the way back, which the old source must no longer use: {}",
                    status.message()
                ),
            )
        })?;
    respond(controller, row.id, closed.findings)
}

pub async fn delete(controller: &Controller, request: v1::DeleteFollowerRequest) -> Response {
    let row = find_in_turn(controller, &request.tenant, &request.branch).await?;
    let is_live = row.is_live(&controller.raft.state());
    match row.stage {
        Stage::Following | Stage::Refreshing if is_live => {
            drop(run(controller, &row.branch, Follow::new(row.id, Goal::Unfollow)).await?)
        }
        Stage::Copying | Stage::Promoted => commit(controller, row.id, |_| Edit::Delete).await?,
        _ => {}
    }
    // The leader's task drops the slot, and keeps trying.
    let is_done = || {
        controller
            .raft
            .tables()
            .followers()
            .get(row.id)
            .is_none_or(|now| now.is_cleaned_up)
    };
    let cause = || {
        describe(controller, row.id)
            .map(|info| info.error)
            .unwrap_or_default()
    };
    // An old source is expected to be stopped. One that is merely unreachable may go on writing WAL.
    let gives_up =
        |cause: &str| request.force || row.promoted_lsn.is_valid() && cause.contains("Connection refused");
    let deadline = tokio::time::Instant::now() + CLEAN_UP_TIMEOUT;
    while !is_done() && tokio::time::Instant::now() < deadline && (!gives_up(&cause()) || cause().is_empty())
    {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    if is_done() {
        return Ok(Default::default());
    }
    let cause = Some(cause())
        .filter(|cause| !cause.is_empty())
        .unwrap_or_else(|| "it does not respond".to_owned());
    let problem = format!(
        "the branch no longer follows, but slot {} may remain on the source ({cause})",
        row.options.slot
    );
    if !gives_up(&cause) {
        return Err(Status::failed_precondition(format!(
            "{problem}; the controller keeps trying to drop it, and --force gives up"
        )));
    }
    commit(controller, row.id, |_| Edit::CleanedUp).await?;
    respond(
        controller,
        row.id,
        vec![warning(
            "slot",
            format!("{problem}; drop it there with pg_drop_replication_slot"),
        )],
    )
}
