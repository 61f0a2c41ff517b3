//! Whether the head of a follower is fit to be branched or copied.

use std::time::Duration;

use lakebed_controller_core::followers::info;
use lakebed_controller_core::workers::Workers;
use lakebed_placement::followers::{Follower, Stage};
use lakebed_placement::lake::Job;
use lakebed_proto::v1::{self, FeedStep};
use lakebed_types::{Lsn, TimelineId};

use super::steps;
use crate::base::Result;
use crate::base::controller::Controller;

/// A user waits for the branch.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(10);

fn reserving(controller: &Controller, timeline: TimelineId) -> Option<Follower> {
    controller.raft.tables().followers().reserving(timeline).cloned()
}

/// Has the feed take a step, if it runs subscriptions.
async fn ask(
    controller: &Controller,
    row: &Follower,
    step: FeedStep,
    limit: Duration,
) -> Option<Result<v1::FeedStepResponse>> {
    if !row.options.logical
        || row.options.only_copies()
        || row.stage != Stage::Following
        || row.broken.is_some()
    {
        return None;
    }
    let asked = async {
        let request = steps::request(step, super::feed(controller, row).await?);
        steps::run_on(controller, row.agent.as_ref(), request, limit).await
    };
    Some(Box::pin(asked).await)
}

/// A warning if the timeline is a follower that may lack changes. A logical one compares its schema with the source's now.
pub(crate) async fn warning(controller: &Controller, timeline: TimelineId) -> Option<String> {
    let row = reserving(controller, timeline)?;
    let compared = match ask(controller, &row, FeedStep::Compare, COMPARISON_TIMEOUT).await {
        Some(Ok(response)) => response
            .findings
            .first()
            .map(|it| it.message.replace(char::is_control, " ")),
        Some(Err(status)) => Some(format!(
            "their schemas cannot be compared now: {}",
            status.message()
        )),
        None => None,
    };
    let shown: crate::base::wire::followers::Follower = super::decide(controller, |core, state, tables| {
        info::describe(&core.feeds, state, tables, &row)
    })
    .into();
    let problem = compared
        .or(shown.problems.into_iter().next().map(|it| it.message))
        .or_else(|| row.is_copying().then(|| "a new copy is being taken".to_owned()))?;
    let since = shown
        .current_as_of
        .map(|time| format!(" since {time}"))
        .unwrap_or_default();
    Some(format!(
        "{}/{} may lack changes of its source{since}: {problem}",
        shown.tenant, shown.branch
    ))
}

/// Builds the summary of a copy, which warns if its source may have been a follower of unknown freshness.
pub(crate) fn summarize<T>(controller: &Controller, job: &Job, build: impl FnOnce(&Workers, &Job) -> T) -> T {
    // By tenant, because the follower may have been refreshed or promoted since the copy began.
    let tables = controller.raft.tables();
    let has_follower = tables
        .followers()
        .all()
        .any(|row| row.branch.tenant == job.tenant);
    let mut core = controller.core();
    if has_follower {
        core.workers.warn_if_source_unchecked(job.claim());
    }
    build(&core.workers, job)
}

/// For a logical follower, a new LSN at which no sequence lags behind the rows. Without one, a masked copy repairs them or refuses.
pub(crate) async fn lsn_with_sequences(controller: &Controller, timeline: TimelineId) -> Option<Lsn> {
    let row = reserving(controller, timeline)?;
    let response = ask(controller, &row, FeedStep::CopySequences, 3 * COMPARISON_TIMEOUT).await?;
    Some(Lsn(response.ok()?.lsn))
}
