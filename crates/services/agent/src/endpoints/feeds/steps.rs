//! The agent's steps of a physical follower's operations. The controllers decide their order.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use lakebed_proto::v1::follower_finding::Severity;
use lakebed_proto::v1::{self, FeedStep};
use lakebed_types::Lsn;
use tokio::sync::Semaphore;
use tokio_postgres::types::Type;
use tonic::Status;

use super::physical::SourceState;
use super::worker;
use crate::endpoints::Agent;

/// Steps that have a worker process at a time.
static WORKERS: Semaphore = Semaphore::const_new(8);
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the other region may take to catch up before a demotion.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(50);

const SLOT_START: &str =
    "select coalesce(min(restart_lsn), '0/0')::text from pg_replication_slots where slot_name = $1";
const FLUSHED: &str = "select pg_current_wal_flush_lsn()::text";
/// What the slowest physical feed has confirmed, or the fastest standby if none has a feed's default name.
const CONFIRMED: &str = "select coalesce(min(coalesce(flush_lsn, '0/0')) filter (where application_name = 'lakebed'), max(flush_lsn), '0/0')::text
    from pg_stat_replication join pg_replication_slots on active_pid = pid where slot_type = 'physical'";

fn finding(severity: Severity, check: &str, message: String, fix: &str) -> v1::FeedStepResponse {
    v1::FeedStepResponse {
        findings: vec![super::finding(severity, check, message, fix)],
        ..Default::default()
    }
}

fn unavailable(error: anyhow::Error) -> Status {
    Status::unavailable(format!("{error:#}"))
}

pub(super) async fn run(
    agent: &Arc<Agent>,
    feed: &v1::Feed,
    request: &v1::FeedStepRequest,
) -> Result<v1::FeedStepResponse, Status> {
    match request.step() {
        FeedStep::Check | FeedStep::CleanUp => Ok(in_worker(agent, request)
            .await
            .unwrap_or_else(|error| finding(Severity::Error, "source", format!("{error:#}"), ""))),
        FeedStep::CheckPromotion => Ok(in_worker(agent, request).await.unwrap_or_else(|error| {
            let message =
                format!("the source cannot be checked now, so this list may be out of date: {error:#}");
            let mut response = finding(Severity::Warning, "source", message, "");
if request.lsn != 0 {
let message = format!("Lakebed takes --lsn on trust, because it cannot ask the source: if {} is not from the source's latest demotion, commits that have not arrived are missing", Lsn(request.lsn));
let fix = "compare it with `demoted at` in `lakebed follow show` in the other region";
                response.findings.push(super::finding(Severity::Warning, "end", message, fix));
}
            if let Some(running) = agent.feeds.find(feed) {
                response
                    .findings
                    .extend_from_slice(&running.source.borrow().findings);
            }
            response
        })),
        FeedStep::AwaitEnd => await_end(agent, feed, request).await,
        FeedStep::Open => open(agent, feed, request).await.map_err(unavailable),
        FeedStep::HandOver => hand_over(agent, feed, request).await.map_err(unavailable),
        FeedStep::FindEnd => in_worker(agent, request).await.map_err(unavailable),
        _ => Err(Status::unimplemented("this agent does not know the step")),
    }
}

async fn in_worker(agent: &Agent, request: &v1::FeedStepRequest) -> anyhow::Result<v1::FeedStepResponse> {
    let _permit = WORKERS.acquire().await?;
    let last = worker::run(agent, request.clone(), &agent.stopping, |_| {}).await?;
    last.response.clone().ok_or_else(|| worker::failure(&last))
}

async fn await_end(
    agent: &Agent,
    feed: &v1::Feed,
    request: &v1::FeedStepRequest,
) -> Result<v1::FeedStepResponse, Status> {
    let absent = || Status::unavailable(format!("the feed does not run on agent {}", agent.info.name));
    let (mut running, received) = (agent.feeds.find(feed).ok_or_else(absent)?, Instant::now());
    loop {
        if let Some(response) = proof_of_end(&running.source.borrow_and_update(), request, received) {
            return Ok(response);
        }
        if request.force {
            let progress = running.report.borrow().progress.clone().unwrap_or_default();
            return Ok(known_loss(&progress));
        }
        running.source.changed().await.map_err(|_| absent())?;
    }
}

/// The source's last LSN, or a refusal. `None` while the source may still stop.
fn proof_of_end(
    source: &SourceState,
    request: &v1::FeedStepRequest,
    received: Instant,
) -> Option<v1::FeedStepResponse> {
    let proved = |lsn| v1::FeedStepResponse {
        lsn,
        schema_lsn: source.schema_lsn,
        ..Default::default()
    };
    let refused = |message: &str, fix| {
        (!request.force).then(|| finding(Severity::Error, "end", message.to_owned(), fix))
    };
    match source.stopped {
        _ if request.lsn != 0 => (source.committed >= request.lsn).then(|| proved(request.lsn)),
        _ if source.is_lakebed => refused(
            "the source is a Lakebed endpoint, which any connection can wake after a stop",
            "run `lakebed follow demote` in its region, and pass the LSN that it prints with --lsn",
        ),
        Some((_, at)) if at + Duration::from_millis(request.request_age_ms) < received => refused(
            "the source stopped before the promotion was requested, and may have run unseen since",
            "start it, promote again, and stop it when asked; or use --force",
        ),
        stopped => stopped.map(|(lsn, _)| proved(lsn)),
    }
}

fn known_loss(progress: &v1::FeedProgress) -> v1::FeedStepResponse {
    let seen = match progress.contact_age_ms {
        Some(age) => format!(
            "the source was {} bytes ahead when it last responded, {} s ago",
            progress.source_lsn.saturating_sub(progress.committed_lsn),
            age / 1000
        ),
        None => "this feed has not reached the source".to_owned(),
    };
    let message = format!(
        "commits after {} may be missing: {seen}",
        Lsn(progress.committed_lsn)
    );
    v1::FeedStepResponse {
        lsn: progress.committed_lsn,
        ..finding(Severity::Warning, "end", message, "")
    }
}

/// Runs a query for an LSN on the branch's primary.
async fn query(
    agent: &Arc<Agent>,
    feed: &v1::Feed,
    sql: &'static str,
    argument: Option<&str>,
) -> anyhow::Result<Lsn> {
    let endpoint = feed.endpoint.as_ref().context("the branch has no endpoint")?;
    let run = agent.wake(&endpoint.name, |run| run).await?;
    let (role, argument) = (run.options().admin_role, argument.map(str::to_owned));
    run.monitor
        .request(&role, QUERY_TIMEOUT, async move |client| {
            let rows = match argument {
                Some(argument) => client.query_typed(sql, &[(&argument, Type::TEXT)]).await?,
                None => client.query_typed(sql, &[]).await?,
            };
            Ok(rows.first().context("no row")?.try_get::<_, &str>(0)?.parse()?)
        })
        .await
}

/// Checks the slot that the primary's first start has created for the old source.
async fn open(
    agent: &Arc<Agent>,
    feed: &v1::Feed,
    request: &v1::FeedStepRequest,
) -> anyhow::Result<v1::FeedStepResponse> {
    let slot = &request.way_back_slot;
    if slot.is_empty() {
        return Ok(v1::FeedStepResponse::default());
    }
    let from = query(agent, feed, SLOT_START, Some(slot)).await?;
    if !from.is_valid() {
        let message = format!("the slot {slot} could not be created, so the old source needs a new copy");
        return Ok(finding(
            Severity::Error,
            "way_back",
            message,
            "see the agent's log",
        ));
    }
    let cluster = feed
        .branch
        .as_ref()
        .and_then(|branch| branch.cluster)
        .unwrap_or_default();
    Ok(way_back(slot, from, Lsn(request.lsn), cluster.wal_segment_bytes))
}

/// A slot retains whole segments, from that of `from` on. The start's own checkpoints may have crossed into the next.
fn way_back(slot: &str, from: Lsn, promoted: Lsn, segment_bytes: u32) -> v1::FeedStepResponse {
    let (severity, message) = match from.0 - from.0 % u64::from(segment_bytes.max(1)) <= promoted.0 {
        true => (
            Severity::Note,
            format!("the slot {slot} retains WAL for the way back; drop it once you no longer need that"),
        ),
        false => (
            Severity::Error,
            format!(
                "the slot {slot} retains WAL only from {from}, so the old source may need a new copy; drop the slot once you no longer need it"
            ),
        ),
    };
    finding(
        severity,
        "way_back",
        message,
        &format!("SELECT pg_drop_replication_slot('{slot}');"),
    )
}

/// Waits until the other region has this primary's WAL, so that it can receive the rest during the stop.
async fn hand_over(
    agent: &Arc<Agent>,
    feed: &v1::Feed,
    request: &v1::FeedStepRequest,
) -> anyhow::Result<v1::FeedStepResponse> {
    if request.force || in_worker(agent, request).await.is_ok() {
        return Ok(v1::FeedStepResponse::default());
    }
    let (end, began) = (query(agent, feed, FLUSHED, None).await?, Instant::now());
    while query(agent, feed, CONFIRMED, None).await? < end {
        if began.elapsed() > HAND_OVER_TIMEOUT {
            let message = format!("no follower has confirmed this branch's WAL up to {end}");
            return Ok(finding(
                Severity::Error,
                "lag",
                message,
                "check `lakebed follow show` in the other region, or use --force",
            ));
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(v1::FeedStepResponse::default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_that_starts_after_the_promotions_segment_is_no_way_back() {
        let severity = |from| way_back("slot", Lsn(from), Lsn(1500), 1024).findings[0].severity();
        assert_eq!(
            [1000, 2040, 2048].map(severity),
            [Severity::Note, Severity::Note, Severity::Error]
        );
    }

    #[test]
    fn the_end_is_proved_by_a_stop_after_the_request_or_by_the_demoted_lsn() {
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        // The promotion is requested at second 5, and the step arrives at second 10.
        for (stopped, is_lakebed, lsn, expected) in [
            (None, false, 0, None),
            (Some(4), false, 0, Some((0, 1))),
            (Some(6), false, 0, Some((800, 0))),
            (Some(11), false, 0, Some((800, 0))),
            (Some(11), true, 0, Some((0, 1))),
            (None, true, 800, Some((800, 0))),
            (Some(11), true, 808, None),
        ] {
            let source = SourceState {
                committed: 800,
                stopped: stopped.map(|second| (800, at(second))),
                is_lakebed,
                ..Default::default()
            };
            let request = v1::FeedStepRequest {
                lsn,
                request_age_ms: 5000,
                ..Default::default()
            };
            let proof = proof_of_end(&source, &request, at(10))
                .map(|response| (response.lsn, response.findings.len()));
            assert_eq!(proof, expected, "{stopped:?} {is_lakebed} {lsn}");
        }
    }
}
