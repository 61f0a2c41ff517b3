//! The steps of the controllers' operations, for a logical follower.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use lakebed_logical::way_back;
use lakebed_proto::v1::follower_finding::Severity;
use lakebed_proto::v1::{self, FeedStep, FeedStepResponse};
use lakebed_types::Lsn;
use tokio::sync::oneshot;
use tonic::Status;

use super::task::{Handle, Question};
use super::{ADMIN_ROLE, Order, destination, to_wire};
use crate::endpoints::Agent;
use crate::endpoints::feeds::finding;
use crate::lock;

/// A promotion must not hang on a source that is down.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(15);
/// Below the controllers' limit on a step.
const REHEARSAL_TIMEOUT: Duration = Duration::from_secs(45);
const FEED_TIMEOUT: Duration = Duration::from_secs(10);
const SEQUENCE_ADVICE: &str = "without the source, sequences that belong to no column may repeat values; `lakebed endpoint show` names them";

async fn in_time<T>(limit: Duration, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::time::timeout(limit, work).await.context("timed out")?
}

async fn ask(handle: Option<Handle>, question: Question) -> anyhow::Result<FeedStepResponse> {
    let (handle, (reply, response)) = (
        handle.context("the feed does not run on this agent")?,
        oneshot::channel(),
    );
    let _ = handle.requests.send((question, reply)).await;
    response
        .await
        .ok()
        .with_context(|| match progress(&handle).error.as_str() {
            "" => "the feed was interrupted".to_owned(),
            error => format!("the feed was interrupted: {error}"),
        })
}

/// After a refresh, the next feed takes a moment to begin.
async fn await_feed(agent: &Agent, feed: &v1::Feed) -> Option<Handle> {
    let began = Instant::now();
    loop {
        let epochs = (feed.id, feed.epoch)..=(feed.id, u64::MAX);
        let found = lock(&agent.feeds.logical.0)
            .range(epochs)
            .next_back()
            .map(|(_, handle)| handle.clone());
        if found.is_some() || began.elapsed() > FEED_TIMEOUT {
            return found;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn progress(handle: &Handle) -> v1::FeedProgress {
    handle.report.borrow().progress.clone().unwrap_or_default()
}

pub(in crate::endpoints::feeds) async fn step(
    agent: &Arc<Agent>,
    request: v1::FeedStepRequest,
    scope: v1::FollowerScope,
) -> Result<FeedStepResponse, Status> {
    let feed = request.feed.clone().unwrap_or_default();
    let order =
        Order::new(agent, &feed, scope).map_err(|error| Status::invalid_argument(format!("{error:#}")))?;
    let handle = lock(&agent.feeds.logical.0).get(&(feed.id, feed.epoch)).cloned();
    let unavailable = |error: anyhow::Error| Status::unavailable(format!("{error:#}"));
    let mut response = FeedStepResponse::default();
    let with_way_back = !request.way_back_slot.is_empty();
    match request.step() {
        FeedStep::Check => {
            let survey = Box::pin(order.check(agent)).await;
            (response.findings, response.data_bytes, response.admin_role) =
                (to_wire(survey.findings), survey.bytes, ADMIN_ROLE.to_owned());
            if feed
                .options
                .is_some_and(|options| !["", ADMIN_ROLE].contains(&options.admin_role.as_str()))
            {
                response.findings.push(finding(
                    Severity::Error,
                    "admin_role",
                    "the superuser of a logical copy is postgres",
                    "omit --admin-role",
                ));
            }
        }
        FeedStep::CheckPromotion => {
            let handle = if request.force {
                handle
            } else {
                await_feed(agent, &feed).await
            };
            let limit = if request.force {
                SOURCE_TIMEOUT
            } else {
                REHEARSAL_TIMEOUT
            };
            response.findings = match in_time(limit, ask(handle, Question::Obstacles { with_way_back })).await
            {
                Ok(obstacles) => obstacles.findings,
                Err(error) => vec![finding(
                    Severity::Error,
                    "source",
                    format!(
                        "cannot compare the branch with its source, or rehearse the promotion: {error:#}"
                    ),
                    "try again once `lakebed follow show` has no problem; if the source is lost, use --force",
                )],
            };
        }
        FeedStep::Compare => {
            response = ask(handle, Question::Differences(Instant::now()))
                .await
                .map_err(unavailable)?
        }
        FeedStep::CopySequences => response = ask(handle, Question::Sequences).await.map_err(unavailable)?,
        FeedStep::AwaitEnd if request.force => {
            let known = handle.as_ref().map(progress).unwrap_or_default();
            response.lsn = known.committed_lsn;
            let message = match known.committed_lsn {
                0 => "it is not known which commits of the source the branch lacks".to_owned(),
                lsn => format!(
                    "the branch has the source's commits up to {}; the source was last seen at {}",
                    Lsn(lsn),
                    Lsn(known.source_lsn)
                ),
            };
            response
                .findings
                .push(finding(Severity::Warning, "loss", message, SEQUENCE_ADVICE));
        }
        FeedStep::AwaitEnd => {
            response = ask(handle, Question::End { with_way_back })
                .await
                .map_err(unavailable)?;
        }
        FeedStep::Open => {
            response.findings = Box::pin(open(agent, &order, &feed, &request))
                .await
                .map_err(unavailable)?
        }
        FeedStep::CleanUp => lakebed_logical::release(&order.source, feed.id, feed.epoch)
            .await
            .map_err(unavailable)?,
        other => {
            return Err(Status::failed_precondition(format!(
                "a logical follower has no step {}",
                other.as_str_name()
            )));
        }
    }
    if request.force {
        let errors = response
            .findings
            .iter_mut()
            .filter(|finding| finding.severity() == Severity::Error);
        errors.for_each(|finding| finding.set_severity(Severity::Warning));
    }
    Ok(response)
}

/// Frees the old source of its slots, unless they hold commits that the branch lacks.
async fn open(
    agent: &Arc<Agent>,
    order: &Order,
    feed: &v1::Feed,
    request: &v1::FeedStepRequest,
) -> anyhow::Result<Vec<v1::FollowerFinding>> {
    let release = async {
        let late = lakebed_logical::changes_after(&order.source, feed.id, Lsn(feed.end_lsn)).await?;
        if late.is_empty() {
            lakebed_logical::release(&order.source, feed.id, feed.epoch).await?;
        }
        Ok(to_wire(late))
    };
    let mut findings = in_time(SOURCE_TIMEOUT, release).await.unwrap_or_else(|error| {
        vec![finding(
            Severity::Warning,
            "slots",
            format!(
                "the slots on the source may remain, and may hold commits that the branch lacks: {error:#}"
            ),
            "compare the data, then drop them with `lakebed follow delete`",
        )]
    });
    if !request.way_back_slot.is_empty() {
        let name = &feed.endpoint.as_ref().context("the branch has no endpoint")?.name;
        let primary = agent.wake(name, |run| destination(&run.process.access)).await?;
        findings.extend(to_wire(
            way_back::instructions(&primary, &request.way_back_url).await?,
        ));
    }
    Ok(findings)
}
