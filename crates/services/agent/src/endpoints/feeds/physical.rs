//! A physical feed: one worker takes the copy, and the next streams WAL or watches the old source.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lakebed_control_client::controller::told;
use lakebed_feed_job::JobStatus;
use lakebed_proto::v1::{self, FeedTask};
use lakebed_transport::Backoff;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::worker;
use crate::endpoints::Agent;

/// The first and the longest pause after a failed worker.
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// Each copy costs the source a checkpoint and a read of its files.
const COPY_RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));

/// What a promotion needs to know of the source.
#[derive(Clone, Default)]
pub(super) struct SourceState {
    /// Its WAL up to here is on a quorum.
    pub committed: u64,
    /// The end of its WAL at a clean shutdown, and when that was reported.
    pub stopped: Option<(u64, Instant)>,
    pub is_lakebed: bool,
    /// See [`JobStatus::schema_lsn`].
    pub schema_lsn: u64,
    /// What would not carry over, as last seen.
    pub findings: Vec<v1::FollowerFinding>,
}

pub(super) struct Feed {
    pub agent: Arc<Agent>,
    pub orders: watch::Receiver<v1::Feed>,
    pub report: watch::Sender<v1::FeedReport>,
    pub source: watch::Sender<SourceState>,
    pub stop: CancellationToken,
}

impl Feed {
    /// Runs until it is stopped, or has reported that it cannot continue.
    pub async fn run(self) {
        let (mut retry, mut copy_retry) = (
            Backoff::new(RETRY.0, RETRY.1),
            Backoff::new(COPY_RETRY.0, COPY_RETRY.1),
        );
        let (mut copied, mut failed_copies) = (None, 0);
        while !self.stop.is_cancelled() {
            let mut feed = self.orders.borrow().clone();
            if feed.task() == FeedTask::Copy && copied.is_some() {
                feed.set_task(FeedTask::Follow);
                (feed.branch, feed.ancestors) = (copied.clone(), Vec::new());
            }
            let (error, pause) = if feed.task() == FeedTask::Copy {
                match self.stop.run_until_cancelled(self.copy(feed)).await {
                    Some(Err(error)) => {
                        self.report.send_modify(|report| {
                            let read =
                                std::mem::take(&mut report.progress.get_or_insert_default().copied_bytes);
                            failed_copies += u32::from(read > 0);
                            if failed_copies >= super::MAX_FAILED_COPIES {
                                report.broken = format!("{failed_copies} copies have failed: {error:#}");
                            }
                        });
                        (error, copy_retry.next_delay())
                    }
                    result => {
                        copied = result.and_then(Result::ok);
                        continue;
                    }
                }
            } else {
                let ended = self.work(feed, copied.as_ref()).await;
                (
                    ended.map_or_else(|error| error, |last| worker::failure(&last)),
                    retry.next_delay(),
                )
            };
            // Nobody would notice now that the source has started again.
            self.source.send_modify(|source| source.stopped = None);
            let report = self.report.borrow().clone();
            if self.stop.is_cancelled() || report.fork_lsn != 0 || !report.broken.is_empty() {
                return;
            }
            self.show_error(format!("{error:#}"));
            self.stop.run_until_cancelled(tokio::time::sleep(pause)).await;
        }
    }

    fn show_error(&self, error: String) {
        tracing::warn!(
            follower = self.orders.borrow().id,
            error,
            "a feed failed; retrying"
        );
        self.report
            .send_modify(|report| report.progress.get_or_insert_default().error = error);
    }

    async fn copy(&self, mut feed: v1::Feed) -> anyhow::Result<v1::BranchInfo> {
        let (feeds, reference) = (&self.agent.feeds, super::reference(&feed));
        feed.branch = Some(feeds.begin_copy(reference).await?);
        let last = self.work(feed.clone(), None).await?;
        let request = v1::FinishFeedCopyRequest {
            feed: Some(reference),
            branch: feed.branch,
            imported: Some(last.imported.ok_or_else(|| worker::failure(&last))?),
        };
        loop {
            let request = request.clone();
            match feeds
                .call(super::COPY_TIMEOUT, async |mut client| {
                    client.finish_feed_copy(request).await
                })
                .await
            {
                // An outage of the controllers must not cost the copy.
                Err(status)
                    if matches!(
                        status.code(),
                        Code::Unavailable | Code::DeadlineExceeded | Code::Unknown | Code::Cancelled
                    ) =>
                {
                    self.show_error(told(status).to_string());
                    tokio::time::sleep(COPY_RETRY.0).await;
                }
                finished => return finished.map_err(told),
            }
        }
    }

    /// Runs one worker, and publishes its reports.
    async fn work(&self, feed: v1::Feed, copied: Option<&v1::BranchInfo>) -> anyhow::Result<JobStatus> {
        let request = v1::FeedStepRequest {
            feed: Some(feed),
            ..Default::default()
        };
        worker::run(&self.agent, request, &self.stop, |status| {
            self.publish(status, copied)
        })
        .await
    }

    fn publish(&self, status: &JobStatus, copied: Option<&v1::BranchInfo>) {
        let mut report = status.report.clone().unwrap_or_default();
        let progress = report.progress.get_or_insert_default();
        let committed = progress.committed_lsn;
        if let Some(branch) = copied {
            let bytes = self
                .report
                .borrow()
                .progress
                .as_ref()
                .map_or(0, |earlier| earlier.copied_bytes);
            (progress.copied_bytes, progress.total_bytes) = (bytes, bytes);
            if committed >= branch.consistent_lsn.max(branch.start_lsn) {
                report.ready = branch.timeline.clone().unwrap_or_default().timeline;
            }
        }
        self.source.send_modify(|source| {
            let known = source.stopped.filter(|(lsn, _)| *lsn == status.stopped_lsn);
            source.stopped =
                known.or_else(|| (status.stopped_lsn != 0).then(|| (status.stopped_lsn, Instant::now())));
            (source.committed, source.schema_lsn) = (committed, status.schema_lsn);
            source.is_lakebed |= status.source_is_lakebed;
            if !status.promotion.is_empty() {
                source.findings.clone_from(&status.promotion);
            }
        });
        self.report.send_replace(report);
    }
}
