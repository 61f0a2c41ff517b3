//! Tries a follower on a child branch, which exists only meanwhile.

use std::time::Duration;

use lakebed_controller_core::followers::rehearsal::Rehearsal;
use lakebed_controller_core::inheritance::primary_of;
use lakebed_placement::endpoint::EndpointName;
use lakebed_placement::followers::Follower;
use lakebed_proto::v1::{self, FeedStep};
use lakebed_types::Lsn;
use tonic::{Code, Status};

use super::steps::{self, CutOver};
use crate::base::controller::Controller;
use crate::base::{AgentCalls, Result, wire};
use crate::work::branches::create_branch;
use crate::work::deletion::delete;
use crate::work::operations::computes;
use crate::work::{Log, Views};

/// Also the TTL of the child.
const TIMEOUT: Duration = Duration::from_secs(600);

const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts Postgres on the child `rehearsal-ID`. With `way_back`, it also tries a promotion that has one or not.
pub(crate) async fn run(
    controller: &Controller,
    row: &Follower,
    id: &str,
    way_back: Option<bool>,
) -> Result<(Vec<v1::FollowerFinding>, Rehearsal)> {
    let (tenant, name) = (row.branch.tenant.to_string(), format!("rehearsal-{id}"));
    let request = v1::CreateBranchRequest {
        tenant: tenant.clone(),
        name: name.clone(),
        from: row.branch.name.to_string(),
        ttl_seconds: TIMEOUT.as_secs(),
        ..Default::default()
    };
    let lsn = Lsn(create_branch(controller, None, request).await?.start_lsn);
    let child = Views::of(controller).branch_ref(&tenant, &name).await?;
    let primary = primary_of(&controller.raft.state(), child.tenant, child.timeline);
    let (endpoint, _) = primary.ok_or_else(|| Status::aborted("the branch of the rehearsal was deleted"))?;
    let tried = async {
        computes::start(controller, &endpoint, TIMEOUT).await?;
        let survey = read_survey(controller, &endpoint).await.unwrap_or_default();
        let response = match way_back {
            Some(way_back) => steps::cut_over(controller, row, &endpoint, CutOver::Try { way_back }).await?,
            None => Default::default(),
        };
        let mut rehearsal = Rehearsal::new(row.branch.timeline, lsn, survey);
        rehearsal.access = response.access;
        Ok((response.findings, rehearsal))
    };
    let result = tried.await.map_err(|status: Status| {
        let cause = status.message();
        Status::new(
            status.code(),
            format!("a trial start on a child branch failed, so leave the source running: {cause}"),
        )
    });
    // A compute whose timeline is purged first takes a whole lease to stop.
    let _ = computes::stop_readers(controller, &child).await;
    end(controller, row, id).await?;
    result
}

async fn read_survey(controller: &Controller, endpoint: &EndpointName) -> Result<String> {
    let endpoint = Views::of(controller).endpoint_info(endpoint.as_str()).await?;
    let agent = wire::name(&endpoint.agent)?;
    let feed = v1::Feed {
        endpoint: Some(endpoint),
        ..Default::default()
    };
    let request = steps::request(FeedStep::ReadSurvey, feed);
    Ok(steps::run_on(controller, Some(&agent), request, SURVEY_TIMEOUT)
        .await?
        .survey)
}

/// Deletes the child, if it exists.
pub(crate) async fn end(controller: &Controller, row: &Follower, id: &str) -> Result<()> {
    let request = v1::DeleteBranchRequest {
        tenant: row.branch.tenant.to_string(),
        name: format!("rehearsal-{id}"),
        purge: true,
        ..Default::default()
    };
    let (log, views, calls) = (
        Log::of(controller),
        Views::of(controller),
        AgentCalls::of(controller),
    );
    match delete(log, views, calls, &controller.config, request, false).await {
        Err(status) if status.code() != Code::NotFound => Err(status),
        _ => Ok(()),
    }
}
