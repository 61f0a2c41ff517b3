//! Has agents take the steps that need a connection to a source or a compute.

use std::time::Duration;

use lakebed_controller_core::followers::{info, step_agents};
use lakebed_placement::Name;
use lakebed_placement::endpoint::EndpointName;
use lakebed_placement::followers::{Edit, Follower};
use lakebed_proto::v1::feed_steps_client::FeedStepsClient;
use lakebed_proto::v1::feed_tasks_client::FeedTasksClient;
use lakebed_proto::v1::{self, FeedStep, follower_finding::Severity};
use tokio::time::{Instant, sleep};
use tonic::{Code, Response, Status};

use crate::base::controller::Controller;
pub(crate) use crate::base::wire::followers::warning;
use crate::base::{AgentCalls, Result};

/// For a step that does not wait for a person.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The slot that a promotion creates, and from which a demoted branch reads.
pub(crate) const WAY_BACK_SLOT: &str = "lakebed_way_back";

/// An agent that has just started, or has a new leader, asks for feeds within this time.
const FIRST_POLL: Duration = Duration::from_secs(4);

pub(crate) fn request(step: FeedStep, feed: v1::Feed) -> v1::FeedStepRequest {
    v1::FeedStepRequest {
        step: step.into(),
        feed: Some(feed),
        ..Default::default()
    }
}

pub(crate) async fn run_on(
    controller: &Controller,
    agent: Option<&Name>,
    request: v1::FeedStepRequest,
    limit: Duration,
) -> Result<v1::FeedStepResponse> {
    let row = super::get(controller, request.feed.as_ref().map_or(0, |feed| feed.id));
    let scope = row.ok().and_then(|row| info::scope(&row.options));
    run_scoped(controller, agent, request, scope, limit).await
}

async fn run_scoped(
    controller: &Controller,
    agent: Option<&Name>,
    request: v1::FeedStepRequest,
    scope: Option<v1::FollowerScope>,
    limit: Duration,
) -> Result<v1::FeedStepResponse> {
    let agent = agent.ok_or_else(|| Status::unavailable("no agent runs the feed"))?;
    let address = || controller.core().agents.address(agent).map(str::to_owned);
    let lost = || Status::unavailable(format!("agent {agent} sends no heartbeats"));
    let host = v1::EndpointInfo {
        agent: agent.to_string(),
        agent_address: address().ok_or_else(lost)?,
        ..Default::default()
    };
    let call = async |channel| {
        if scope.is_none() {
            return FeedStepsClient::new(channel).run_feed_step(request).await;
        }
        let mut scoped = v1::ScopedStepRequest::default();
        (scoped.step, scoped.scope) = (Some(request), scope);
        FeedTasksClient::new(channel)
            .run_scoped_step(scoped)
            .await
            .map_err(|status| match status.code() {
                Code::Unimplemented => Status::failed_precondition(
                    "it is too old to omit objects or use a publication; upgrade it",
                ),
                _ => status,
            })
    };
    let silence = async {
        while address().is_some() {
            sleep(Duration::from_millis(250)).await;
        }
    };
    tokio::select! {
        result = AgentCalls::of(controller).call(&host, limit, call) => result,
        () = silence => Err(lost()),
    }
}

/// Work on the compute of an endpoint.
pub(crate) enum CutOver {
    Try { way_back: bool },
    EndLockouts { access: Vec<String> },
    CloseWayBack,
}

pub(crate) async fn cut_over(
    controller: &Controller,
    row: &Follower,
    endpoint: &EndpointName,
    work: CutOver,
) -> Result<v1::CutOverResponse> {
    let mut request = v1::CutOverRequest::default();
    (request.feed, request.endpoint) = (Some(super::feed(controller, row).await?), endpoint.to_string());
    let call = async |channel| {
        let mut client = FeedTasksClient::new(channel);
        let result = match work {
            CutOver::Try { way_back } => {
                request.way_back = way_back;
                client.try_cut_over(request).await
            }
            CutOver::EndLockouts { access } => {
                request.access = access;
                client.end_lockouts(request).await
            }
            CutOver::CloseWayBack => return client.close_way_back(request).await,
        };
        if !result
            .as_ref()
            .is_err_and(|status| status.code() == Code::Unimplemented)
        {
            return result;
        }
        let mut untested = v1::CutOverResponse::default();
        untested.findings.push(warning(
            "agent",
            "the agent is too old to test pg_hba.conf, or to undo lockouts".to_owned(),
        ));
        Ok(Response::new(untested))
    };
    let host = controller.place_endpoint(endpoint.as_str()).await?;
    AgentCalls::of(controller).call(&host, TIMEOUT, call).await
}

pub(crate) async fn run_anywhere(
    controller: &Controller,
    request: v1::FeedStepRequest,
) -> Result<v1::FeedStepResponse> {
    let agents = agents(controller, request.feed.as_ref().map_or(0, |feed| feed.id)).await?;
    run_on(controller, agents.first(), request, TIMEOUT).await
}

/// Checks a source on one platform after another, until it passes. Otherwise it returns the refusal with the fewest errors.
pub(crate) async fn check(
    controller: &Controller,
    feed: v1::Feed,
    scope: Option<v1::FollowerScope>,
) -> Result<v1::FeedStepResponse> {
    let errors = |response: &v1::FeedStepResponse| response.findings.iter().filter(|it| is_error(it)).count();
    let mut refusals = Vec::new();
    for agent in agents(controller, feed.id).await? {
        let response = run_scoped(
            controller,
            Some(&agent),
            request(FeedStep::Check, feed.clone()),
            scope.clone(),
            TIMEOUT,
        )
        .await?;
        if errors(&response) == 0 {
            controller.core().feeds.passed_check(feed.id, agent);
            return Ok(response);
        }
        refusals.push(response);
    }
    refusals
        .into_iter()
        .min_by_key(errors)
        .ok_or_else(|| Status::internal("no agent checked the source"))
}

/// Waits until [`step_agents`] finds some.
async fn agents(controller: &Controller, follower: u64) -> Result<Vec<Name>> {
    let deadline = Instant::now() + FIRST_POLL;
    while Instant::now() < deadline {
        let agents = super::decide(controller, |core, _, tables| {
            step_agents(core, tables.followers(), follower)
        });
        if !agents.is_empty() {
            return Ok(agents);
        }
        sleep(Duration::from_millis(50)).await;
    }
    Err(Status::unavailable(
        "no running agent supports followers; start one with `lakebed agent`, or upgrade it",
    ))
}

pub(crate) fn is_error(finding: &v1::FollowerFinding) -> bool {
    finding.severity() == Severity::Error
}

pub(crate) fn text(finding: &v1::FollowerFinding) -> String {
    match finding.fix.as_str() {
        "" => finding.message.clone(),
        fix => format!("{}: {fix}", finding.message),
    }
}

/// A step's findings as notices, unless it has refused.
pub(crate) fn notices(findings: &[v1::FollowerFinding]) -> Result<Vec<String>> {
    let errors: Vec<_> = findings.iter().filter(|it| is_error(it)).map(text).collect();
    match errors.is_empty() {
        true => Ok(findings.iter().map(text).collect()),
        false => Err(Status::failed_precondition(errors.join("; "))),
    }
}

/// Removes a follower's slot from its source.
pub(crate) async fn clean_up(controller: &Controller, row: &Follower) -> Result<()> {
    let feed = super::feed(controller, row).await?;
    for notice in notices(
        &run_anywhere(controller, request(FeedStep::CleanUp, feed))
            .await?
            .findings,
    )? {
        tracing::warn!(tenant = %row.tenant_name, branch = %row.branch.name, "{notice}");
    }
    super::propose(controller, row.edit(Edit::CleanedUp)).await
}

/// Tells the agent of an epoch that has begun since `before`. It would find out within a second anyway.
pub(crate) async fn announce(controller: &Controller, before: &Follower) {
    if let Ok(now) = super::get(controller, before.id)
        && now.epoch != before.epoch
    {
        let sync = request(FeedStep::Sync, Default::default());
        let _ = run_on(controller, now.agent.as_ref(), sync, Duration::from_secs(1)).await;
    }
}
