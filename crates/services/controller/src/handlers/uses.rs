//! Requests that keep a branch from [expiring](lakebed_placement::expiry).

use lakebed_proto::v1;
use tonic::Status;

use crate::base::Result;
use crate::base::controller::Controller;
use crate::work::uses::note;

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
