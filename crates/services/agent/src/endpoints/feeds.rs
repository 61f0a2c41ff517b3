//! Runs the feeds of followers that the controllers assign to this agent: one task for each follower and epoch.
//!
//! Feeds continue while no controller responds. One whose epoch has ended meanwhile is refused by the safekeepers.

mod directory;
mod lag;
pub(super) mod logical;
mod physical;
pub(crate) mod promotion;
mod steps;
mod tasks;
mod worker;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lakebed_control_client::controller::{connect_any, told};
use lakebed_proto::v1::feed_steps_server::FeedSteps;
use lakebed_proto::v1::feeds_client::FeedsClient;
use lakebed_proto::v1::follower_finding::Severity;
use lakebed_proto::v1::follower_tasks_client::FollowerTasksClient;
use lakebed_proto::v1::{self, FeedStep};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::Agent;
use crate::computes::Common;
use crate::lock;

const SYNC_INTERVAL: Duration = Duration::from_secs(1);
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// For the requests that begin and finish a copy.
const COPY_TIMEOUT: Duration = Duration::from_secs(120);
/// After this many copies that have read data and failed, the follower is broken.
const MAX_FAILED_COPIES: u32 = 3;

/// The task of one follower and epoch.
#[derive(Clone)]
struct Running {
    orders: watch::Sender<v1::Feed>,
    report: watch::Receiver<v1::FeedReport>,
    source: watch::Receiver<physical::SourceState>,
    stop: CancellationToken,
    ended: CancellationToken,
    lag: Arc<Mutex<lag::Lag>>,
    /// The timeline of the copy that it has begun.
    copy: Option<v1::TimelineRef>,
}

/// See the module header.
#[derive(Default)]
pub(super) struct Feeds {
    controllers: Vec<String>,
    client: Mutex<Option<Channel>>,
    /// By follower and epoch.
    running: Mutex<BTreeMap<(u64, u64), Running>>,
    /// A report that the controllers act on has changed.
    news: Notify,
    logical: logical::Running,
}

impl Feeds {
    pub fn new(common: &Common) -> Feeds {
        Feeds {
            controllers: common.controller.split(',').map(str::to_owned).collect(),
            ..Feeds::default()
        }
    }

    /// One attempt at one controller.
    pub async fn call<T, F>(
        &self,
        timeout: Duration,
        request: impl FnOnce(FeedsClient<Channel>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_on(timeout, |channel| request(FeedsClient::new(channel)))
            .await
    }

    async fn call_on<T, F>(&self, timeout: Duration, request: impl FnOnce(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let attempt = async {
            let client = self
                .connect()
                .await
                .map_err(|error| Status::unavailable(format!("{error:#}")))?;
            request(client).await.map(Response::into_inner)
        };
        let result = tokio::time::timeout(timeout, attempt).await;
        let result = result.unwrap_or_else(|_| {
            Err(Status::unavailable(format!(
                "no controller answered within {timeout:?}"
            )))
        });
        if result
            .as_ref()
            .is_err_and(|status| status.code() != Code::Unimplemented)
        {
            *lock(&self.client) = None;
        }
        result
    }

    async fn begin_copy(&self, feed: v1::FeedRef) -> anyhow::Result<v1::BranchInfo> {
        let note = |copy| {
            lock(&self.running)
                .get_mut(&(feed.id, feed.epoch))
                .map(|running| running.copy = copy)
        };
        note(None);
        let begun = self.call(COPY_TIMEOUT, async |mut client| {
            client.begin_feed_copy(feed).await
        });
        let branch = begun.await.map_err(told)?;
        note(branch.timeline.clone());
        Ok(branch)
    }

    /// Waits until a leader confirms that the epoch is current, or refuses.
    async fn check_epoch(&self, feed: v1::FeedRef) -> anyhow::Result<()> {
        loop {
            // Only the feed of the current epoch gets a token.
            match self
                .call(SYNC_TIMEOUT, async |mut client| client.get_feed_token(feed).await)
                .await
            {
                Ok(_) => return Ok(()),
                Err(status) if status.code() == Code::Aborted => return Err(told(status)),
                Err(_) => tokio::time::sleep(SYNC_INTERVAL).await,
            }
        }
    }

    async fn connect(&self) -> anyhow::Result<Channel> {
        if let Some(client) = lock(&self.client).clone() {
            return Ok(client);
        }
        let (address, _) = connect_any(&self.controllers).await?;
        let client = lakebed_proto::connect(&address).await?;
        Ok(lock(&self.client).insert(client).clone())
    }

    pub async fn stop_all(&self) {
        self.stop(|_| true).await;
    }

    /// Stops the feeds of these followers and epochs, and waits for them.
    async fn stop(&self, is_meant: impl Fn((u64, u64)) -> bool) {
        let mut meant = lock(&self.running).clone();
        meant.retain(|key, _| is_meant(*key));
        meant.values().for_each(|feed| feed.stop.cancel());
        for feed in meant.into_values() {
            feed.ended.cancelled().await;
        }
    }

    fn find(&self, feed: &v1::Feed) -> Option<Running> {
        lock(&self.running).get(&(feed.id, feed.epoch)).cloned()
    }

    fn reports(&self) -> Vec<v1::FeedReport> {
        let report = |(&(id, epoch), feed): (&(u64, u64), &Running)| {
            let mut report = v1::FeedReport {
                id,
                epoch,
                ..feed.report.borrow().clone()
            };
            if let Some(progress) = &mut report.progress {
                lock(&feed.lag).judge(progress, std::time::Instant::now());
            }
            report
        };
        lock(&self.running).iter().map(report).collect()
    }
}

/// Exchanges reports for assignments. Never returns.
pub(super) async fn supervise(agent: &Arc<Agent>) {
    directory::remove_leftovers(agent);
    while !agent.stopping.is_cancelled() {
        let request = v1::SyncFeedsRequest {
            agent: agent.info.name.clone(),
            reports: agent.feeds.reports(),
        };
        let copies = Vec::from_iter(
            lock(&agent.feeds.running)
                .values()
                .filter_map(|feed| feed.copy.clone()),
        );
        // The heartbeat reports controllers that do not respond.
        if let Ok(list) = agent
            .feeds
            .call_on(SYNC_TIMEOUT, |channel| sync(channel, request))
            .await
        {
            reconcile(agent, list, &copies);
        }
        let _ = tokio::time::timeout(SYNC_INTERVAL, agent.feeds.news.notified()).await;
    }
    std::future::pending().await
}

async fn sync(
    channel: Channel,
    request: v1::SyncFeedsRequest,
) -> Result<Response<v1::ScopedFeedList>, Status> {
    match FollowerTasksClient::new(channel.clone())
        .sync_scoped_feeds(request.clone())
        .await
    {
        // Controllers of release 0.3.0.
        Err(status) if status.code() == Code::Unimplemented => {
            let mut list = v1::ScopedFeedList::default();
            list.feeds = FeedsClient::new(channel)
                .sync_feeds(request)
                .await?
                .into_inner()
                .feeds;
            Ok(Response::new(list))
        }
        result => result,
    }
}

/// `copies` had begun before the list was requested.
fn reconcile(agent: &Arc<Agent>, mut list: v1::ScopedFeedList, copies: &[v1::TimelineRef]) {
    let assigned: BTreeMap<_, _> = list
        .feeds
        .into_iter()
        .map(|feed| ((feed.id, feed.epoch), feed))
        .collect();
    let mut running = lock(&agent.feeds.running);
    running.retain(|key, feed| {
        let copy = feed.copy.as_ref().filter(|copy| copies.contains(copy));
        if assigned.get(key).is_none_or(|order| is_replaced(copy, order)) {
            feed.stop.cancel();
        }
        !feed.ended.is_cancelled()
    });
    for (key, feed) in assigned {
        match running.get(&key) {
            Some(known) if *known.orders.borrow() == feed => {}
            Some(known) => drop(known.orders.send_replace(feed)),
            None => drop(running.insert(
                key,
                start(
                    agent.clone(),
                    feed,
                    list.scopes.remove(&key.0).unwrap_or_default(),
                ),
            )),
        }
    }
}

/// A request to begin a copy can arrive after its repetition. The feed must then start over.
fn is_replaced(copy: Option<&v1::TimelineRef>, order: &v1::Feed) -> bool {
    let ordered = order.branch.as_ref().and_then(|branch| branch.timeline.as_ref());
    order.task() == v1::FeedTask::Copy && copy.zip(ordered).is_some_and(|(own, ordered)| own != ordered)
}

fn reference(feed: &v1::Feed) -> v1::FeedRef {
    v1::FeedRef {
        id: feed.id,
        epoch: feed.epoch,
    }
}

fn finding(severity: Severity, check: &str, message: impl Into<String>, fix: &str) -> v1::FollowerFinding {
    v1::FollowerFinding {
        severity: severity.into(),
        check: check.to_owned(),
        message: message.into(),
        fix: fix.to_owned(),
    }
}

fn is_logical(feed: &v1::Feed) -> bool {
    feed.options.as_ref().is_some_and(|options| options.logical)
}

fn start(agent: Arc<Agent>, feed: v1::Feed, scope: v1::FollowerScope) -> Running {
    let (id, epoch, logical) = (feed.id, feed.epoch, is_logical(&feed));
    tracing::info!(follower = id, epoch, task = ?feed.task(), "starting a feed");
    let (report, source) = (watch::Sender::default(), watch::Sender::default());
    let running = Running {
        orders: watch::Sender::new(feed),
        report: report.subscribe(),
        source: source.subscribe(),
        stop: agent.stopping.child_token(),
        ended: CancellationToken::new(),
        lag: Arc::default(),
        copy: None,
    };
    let (orders, stop, ended) = (
        running.orders.subscribe(),
        running.stop.clone(),
        running.ended.clone().drop_guard(),
    );
    tokio::spawn(announce(agent.clone(), report.subscribe()));
    tokio::spawn(async move {
        let _ended = ended;
        agent.feeds.stop(|other| other.0 == id && other.1 < epoch).await;
        match logical {
            true => logical::run(agent, scope, orders, report, stop.clone()).await,
            false => {
                physical::Feed {
                    agent,
                    orders,
                    report,
                    source,
                    stop: stop.clone(),
                }
                .run()
                .await
            }
        }
        // Its last report stands until the controllers act on it.
        stop.cancelled().await;
    });
    running
}

/// Sends a feed's results to the controllers without waiting for the next interval.
async fn announce(agent: Arc<Agent>, mut report: watch::Receiver<v1::FeedReport>) {
    let mut known = v1::FeedReport::default();
    while report.changed().await.is_ok() {
        let results = v1::FeedReport {
            progress: None,
            ..report.borrow_and_update().clone()
        };
        if results != known {
            known = results;
            agent.feeds.news.notify_one();
        }
    }
}

pub(super) struct Steps(pub Arc<Agent>);

#[tonic::async_trait]
impl FeedSteps for Steps {
    async fn run_feed_step(
        &self,
        request: Request<v1::FeedStepRequest>,
    ) -> Result<Response<v1::FeedStepResponse>, Status> {
        self.run(request.into_inner(), Default::default()).await
    }
}

impl Steps {
    async fn run(
        &self,
        request: v1::FeedStepRequest,
        scope: v1::FollowerScope,
    ) -> Result<Response<v1::FeedStepResponse>, Status> {
        let agent = &self.0;
        let feed = request
            .feed
            .clone()
            .ok_or_else(|| Status::invalid_argument("the step names no feed"))?;
        let is_drained = |running: &Running| running.source.borrow().stopped.is_some();
        if let (FeedStep::Stop, Some(drained)) = (request.step(), agent.feeds.find(&feed).filter(is_drained))
        {
            // All its WAL is on a quorum, and a fence follows. Its exit may wait a heartbeat for the slowest safekeeper.
            drained.stop.cancel();
        } else if matches!(request.step(), FeedStep::Stop | FeedStep::CleanUp) {
            agent
                .feeds
                .stop(|(id, epoch)| id == feed.id && epoch <= feed.epoch)
                .await;
        }
        let response = match request.step() {
            FeedStep::Stop => v1::FeedStepResponse::default(),
            FeedStep::Sync => {
                agent.feeds.news.notify_one();
                v1::FeedStepResponse::default()
            }
            FeedStep::ReadSurvey => promotion::read_survey(agent, &feed.endpoint.unwrap_or_default())?,
            _ if is_logical(&feed) => logical::step(agent, request, scope).await?,
            _ => steps::run(agent, &feed, &request).await?,
        };
        Ok(Response::new(response))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_copy_on_another_timeline_is_replaced() {
        let [own, other] = [1, 2].map(|id| v1::TimelineRef {
            timeline: vec![id; 16].into(),
            ..Default::default()
        });
        let mut order = v1::Feed::default();
        order.branch.get_or_insert_default().timeline = Some(other.clone());
        for (task, expected) in [(v1::FeedTask::Copy, true), (v1::FeedTask::Follow, false)] {
            order.set_task(task);
            assert_eq!(
                [Some(&own), Some(&other), None].map(|copy| is_replaced(copy, &order)),
                [expected, false, false]
            );
        }
    }
}
