//! Requests that keep a branch from [expiring](lakebed_placement::expiry).

use lakebed_controller_core::expiry::note_use;
use lakebed_placement::expiry::ExpiryChange;
use lakebed_placement::replicated::TableChange;
use lakebed_proto::{convert, v1};
use tonic::Status;

use super::{Log, Result};
use crate::controller::Controller;

/// Notes a use, and cancels an announced expiry. Returns false if the branch has expired first.
pub async fn note(controller: &Controller, timeline: Option<&v1::TimelineRef>) -> Result<bool> {
    let (tenant, id) =
        convert::timeline(timeline).map_err(|error| Status::invalid_argument(error.to_string()))?;
    // Under one lock of the state, so that a later announcement follows the note.
    let look = || {
        let state = controller.raft.state();
        let found = state
            .timeline(tenant, id)
            .filter(|found| found.deleted.is_none())?;
        if found.expires_unix_micros.is_some() {
            note_use(&mut controller.core(), id);
        }
        Some(controller.raft.tables().expiries().announcement(id).is_some())
    };
    match look() {
        Some(true) => {
            Log::of(controller)
                .propose_table(TableChange::Expiry(tenant, id, ExpiryChange::Cancel))
                .await?;
            Ok(look().is_some())
        }
        is_announced => Ok(is_announced.is_some()),
    }
}

/// As [`note`], for a start that has just found its branch.
pub async fn admit(controller: &Controller, timeline: Option<&v1::TimelineRef>) -> Result<()> {
    match note(controller, timeline).await? {
        true => Ok(()),
        false => Err(Status::unavailable("the branch has just expired or been deleted")),
    }
}

/// As [`resolve_branch`](super::branches::resolve_branch). A writer uses the branch, and so does a caller that `reads_data`.
pub async fn resolve_branch(
    controller: &Controller,
    request: v1::ResolveBranchRequest,
    reads_data: bool,
) -> Result<v1::BranchInfo> {
    let writes = !request.read_only;
    let branch = super::branches::resolve_branch(controller, request).await?;
    if writes {
        admit(controller, branch.timeline.as_ref()).await?;
    } else if reads_data {
        // It may read a deleted timeline by its ID.
        note(controller, branch.timeline.as_ref()).await?;
    }
    Ok(branch)
}

pub async fn report_parked_sessions(
    controller: &Controller,
    report: v1::ParkedSessions,
) -> Result<v1::ReportParkedSessionsResponse> {
    controller.active().await?;
    for timeline in &report.timelines {
        note(controller, Some(timeline)).await?;
    }
    Ok(Default::default())
}
