//! An agent's physical feed. It runs on while no controller responds.

use std::time::Duration;

use futures::FutureExt;
use lakebed_proposer::epoch;
use lakebed_proto::v1;
use lakebed_types::{Lsn, NodeId, TimelineId};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Request, Status};

use crate::site::{Site, site, wait};
use crate::timelines::{self, Writer};
use crate::{Mutant, agents, grpc, network, pageserver};

const PAUSE: Duration = Duration::from_millis(250);

pub struct Feed {
    report: v1::FeedReport,
    timeline: Option<TimelineId>,
    _task: AbortOnDropHandle<()>,
}

/// Reports to the controllers, and starts or stops the feed as they say.
pub async fn sync(agent: NodeId) -> Result<(), Status> {
    if !site(|s| s.source.is_followed) {
        return Ok(());
    }
    let reports = site(|s| Vec::from_iter(s.agents.get(agent).feed.as_ref().map(|it| it.report.clone())));
    let written = site(|s| s.agents.get(agent).feed.as_ref()?.timeline);
    let request = rpc!(
        sync_scoped_feeds,
        SyncFeedsRequest {
            agent: agents::name(agent).as_str(),
            reports: reports
        }
    );
    let order = network::from(agent, request)
        .await?
        .feeds
        .pop()
        .filter(|it| it.task() != v1::FeedTask::Watch);
    site(|s| {
        let own = &mut s.agents.get(agent).feed;
        // A late request has replaced its copy.
        let copy = order
            .as_ref()
            .filter(|it| it.task() == v1::FeedTask::Copy)
            .and_then(|it| it.branch.as_ref());
        own.take_if(|it| {
            it.timeline == written
                && written
                    .zip(copy)
                    .is_some_and(|(own, copy)| own != grpc::named(&copy.timeline))
        });
        if order.as_ref().map(|it| (it.id, it.epoch))
            != own.as_ref().map(|it| (it.report.id, it.report.epoch))
        {
            *own = order.map(|order| Feed {
                report: message!(FeedReport {
                    id: order.id,
                    epoch: order.epoch
                }),
                timeline: None,
                _task: AbortOnDropHandle::new(tokio::spawn(run(agent, order))),
            });
        }
    });
    Ok(())
}

pub async fn step(agent: NodeId, request: v1::FeedStepRequest) -> Result<v1::FeedStepResponse, Status> {
    // No feed obeys a stop, so only a fence ends its writes.
    while request.step() == v1::FeedStep::AwaitEnd && !request.force {
        let proof = site(|s| {
            let own = s
                .agents
                .get(agent)
                .feed
                .as_ref()
                .filter(|it| Some(it.report.epoch) == request.feed.as_ref().map(|it| it.epoch));
            own.map(|own| own.timeline).map(|timeline| proof(s, timeline?))
        });
        if let Some(end) = proof.ok_or_else(|| Status::unavailable("the feed does not run here"))? {
            return Ok(message!(FeedStepResponse { lsn: end.0 }));
        }
        sleep(PAUSE).await;
    }
    Ok(Default::default())
}

/// The source's end, if the feed has seen it. That need not be on the quorum yet: the controller checks for itself.
fn proof(s: &mut Site, timeline: TimelineId) -> Option<Lsn> {
    let own = &s.timelines[timeline].rows;
    let end = timelines::lsn(match s.is(Mutant::SilenceIsProof) {
        true => own.len(),
        false => (s.source.is_stopped && s.source.rows.starts_with(own)).then_some(s.source.rows.len())?,
    });
    s.source.proofs.insert(end, s.source.rows.clone());
    Some(end)
}

fn feed(s: &mut Site, agent: NodeId) -> &mut Feed {
    s.agents.get(agent).feed.as_mut().expect("it owns this task")
}

async fn run(agent: NodeId, order: v1::Feed) {
    let mut branch = order
        .branch
        .clone()
        .filter(|_| order.task() != v1::FeedTask::Copy);
    let timeline = loop {
        match branch {
            Some(branch) => break grpc::named(&branch.timeline),
            None => {
                branch = wait(1)
                    .then(|()| {
                        copy(
                            agent,
                            v1::FeedRef {
                                id: order.id,
                                epoch: order.epoch,
                            },
                        )
                    })
                    .await
                    .ok()
            }
        }
    };
    let last = site(|s| {
        feed(s, agent).timeline = Some(timeline);
        if s.is(Mutant::FeedLeavesItsEpoch) {
            u64::MAX
        } else {
            epoch::ceiling(order.epoch).0
        }
    });
    loop {
        match timelines::elect(timeline, epoch::floor(order.epoch).0 + 1..=last).await {
            Ok(writer) => {
                while site(|s| stream(s, agent, &writer)) {
                    sleep(site(|s| if super::fault(s, 30) { s.up_to(8000) } else { PAUSE })).await;
                }
            }
            Err(status) if status.code() == Code::Aborted => site(|s| s.note("fenced feed")),
            Err(_) => {}
        }
        sleep(PAUSE).await;
    }
}

async fn copy(agent: NodeId, feed: v1::FeedRef) -> Result<v1::BranchInfo, Status> {
    let new = network::from(agent, rpc!(begin_feed_copy, Request::new(feed))).await?;
    let rows = site(|s| s.source.rows.clone());
    let imported = pageserver::import(&new, timelines::lsn(rows.len()), 15).await?;
    site(|s| s.timelines.imports.insert(grpc::named(&new.timeline), rows));
    network::from(
        agent,
        rpc!(
            finish_feed_copy,
            FinishFeedCopyRequest {
                feed: feed,
                branch: new,
                imported: imported
            }
        ),
    )
    .await
}

/// Takes one step. Returns false if the feed has lost its quorum.
fn stream(s: &mut Site, agent: NodeId, writer: &Writer) -> bool {
    let own = &s.timelines[writer.timeline].rows;
    let common = own
        .iter()
        .zip(&s.source.rows)
        .take_while(|(own, other)| own == other)
        .count();
    if s.timelines.has_fenced(writer) {
        return false;
    } else if common < own.len() {
        feed(s, agent).report.fork_lsn = timelines::lsn(common).0;
    } else if super::fault(s, 400) {
        feed(s, agent).report.broken = "the slot was invalidated".to_owned();
    } else {
        feed(s, agent).report.ready = writer.timeline.0.to_vec().into();
        if let Some(&next) = s.source.rows.get(common) {
            if s.is(Mutant::FeedConfirmsEarly) {
                s.source.confirmed.extend(&s.source.rows[common..]);
            }
            return !super::fault(s, 10) && super::commit(s, writer.timeline, next, true);
        }
    }
    true
}
