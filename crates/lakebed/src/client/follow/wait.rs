//! Waits for the work of a follower, which continues without the command.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use lakebed_control_client::operations;
use lakebed_proto::v1::follower_finding::Severity;
use lakebed_proto::v1::followers_client::FollowersClient;
use lakebed_proto::v1::{self, FollowerPhase, OperationState};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{reference, show};
use crate::cli::FollowerTarget;
use crate::client::{channel, told};
use crate::progress::Progress;

const POLL: Duration = Duration::from_millis(50);
/// How long the controllers may be unreachable, or a feed may fail without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection that survives the loss of a controller.
struct Poller<'a> {
    target: &'a FollowerTarget,
    channel: Channel,
}

impl Poller<'_> {
    async fn new(target: &FollowerTarget) -> anyhow::Result<Poller<'_>> {
        Ok(Poller {
            target,
            channel: channel(&target.client).await?,
        })
    }

    /// `None` if the subject does not exist.
    async fn read<T>(
        &mut self,
        call: impl AsyncFn(Channel) -> Result<T, Status>,
    ) -> anyhow::Result<Option<T>> {
        let began = Instant::now();
        loop {
            match call(self.channel.clone()).await {
                Ok(found) => return Ok(Some(found)),
                Err(status) if status.code() == Code::NotFound => return Ok(None),
                Err(status) if began.elapsed() > STALL_TIMEOUT => {
                    return Err(told(status)).context("the work continues; check `lakebed follow list`");
                }
                Err(_) => sleep(POLL).await,
            }
            if let Ok(other) = channel(&self.target.client).await {
                self.channel = other;
            }
        }
    }

    async fn follower(&mut self) -> anyhow::Result<Option<v1::FollowerInfo>> {
        let name = reference(self.target)?;
        let found = self.read(async |channel| FollowersClient::new(channel).get_follower(name.clone()).await);
        Ok(found.await?.map(tonic::Response::into_inner))
    }
}

/// Returns once the follower has completed this many copies.
pub async fn for_copy(target: &FollowerTarget, copies: u64) -> anyhow::Result<v1::FollowerInfo> {
    eprintln!("copying the source; that continues if this command ends");
    let (mut poller, progress) = (Poller::new(target).await?, Progress::begin("copying"));
    let (mut stalled, mut copied) = (Duration::ZERO, 0);
    loop {
        let now = poller
            .follower()
            .await?
            .filter(|now| now.phase() != FollowerPhase::Deleting);
        let now = now.context("the follower was deleted")?;
        if now.copies >= copies && now.operation.is_empty() {
            return Ok(now);
        }
        ensure!(
            now.phase() != FollowerPhase::Broken,
            "the copy has failed: {}",
            now.error
        );
        let feed = now.progress.unwrap_or_default();
        if now.error.is_empty() || feed.copied_bytes != copied {
            progress.set(
                format!(
                    "{} {}",
                    show::bar(feed.copied_bytes, feed.total_bytes),
                    feed.activity
                )
                .trim(),
            );
        } else {
            progress.set(format!("retrying: {}", now.error));
            stalled += POLL;
        }
        ensure!(
            stalled < STALL_TIMEOUT,
            "the copy keeps failing, and is retried until `lakebed follow delete {}`: {}",
            target.follower,
            now.error
        );
        copied = feed.copied_bytes;
        sleep(POLL).await;
    }
}

pub async fn for_deletion(target: &FollowerTarget) -> anyhow::Result<()> {
    let (mut poller, began) = (Poller::new(target).await?, Instant::now());
    let progress = Progress::begin("dropping the slot");
    while let Some(now) = poller.follower().await? {
        progress.set(&now.error);
        ensure!(
            began.elapsed() < STALL_TIMEOUT,
            "the slot is not dropped yet; that is retried unless you add --force: {}",
            now.error
        );
        sleep(POLL).await;
    }
    Ok(())
}

/// Follows the operation that `begun` names, and adds its notices to the findings. A signal cancels it.
pub async fn for_promotion(
    target: &FollowerTarget,
    begun: &mut v1::FollowerResponse,
    mut must_stop: bool,
    interrupted: &CancellationToken,
) -> anyhow::Result<v1::FollowerInfo> {
    let (mut poller, id) = (Poller::new(target).await?, &begun.operation);
    let (mut progress, mut is_cancelled) = (None, false);
    loop {
        if interrupted.is_cancelled() && !std::mem::replace(&mut is_cancelled, true) {
            let cancelled = operations::cancel(poller.channel.clone(), id).await.map_err(told);
            cancelled
                .with_context(|| format!("the promotion continues; see `lakebed operation show {id}`"))?;
        }
        // First, so that all warnings of the rehearsal precede "ready".
        let now = poller.follower().await?.context("the follower was deleted")?;
        let operation = poller
            .read(async |channel| operations::get(channel, id).await)
            .await?;
        let operation =
            operation.context("the promotion is no longer listed; check `lakebed follow list`")?;
        for notice in &operation.notices {
            if !begun.findings.iter().any(|shown| shown.message == *notice) {
                progress = None;
                eprintln!("warning: {notice}");
                begun.findings.push(v1::FollowerFinding {
                    severity: Severity::Warning.into(),
                    check: "promotion".to_owned(),
                    message: notice.clone(),
                    fix: String::new(),
                });
            }
        }
        match operation.state() {
            OperationState::Running => {}
            OperationState::Done => return poller.follower().await?.context("the follower was deleted"),
            _ => bail!(
                "the promotion of {} did not complete: {}",
                target.follower,
                operation.error
            ),
        }
        let is_logical = now.options.is_some_and(|options| options.logical);
        if now.awaits_source && std::mem::take(&mut must_stop) {
            progress = None;
            match is_logical {
                true => eprintln!(
                    "ready: stop all writes on the source now: end the applications' sessions, and make each database read-only"
                ),
                false => {
                    eprintln!("ready: stop the source now, with `pg_ctl stop -m fast` or its service manager")
                }
            }
        }
        let shown = progress.get_or_insert_with(|| Progress::begin("promoting"));
        let awaited = now
            .progress
            .filter(|_| is_logical && now.awaits_source)
            .unwrap_or_default()
            .activity;
        let texts = [operation.obstacle, awaited, now.waiting_for, operation.phase];
        shown.set(
            texts
                .into_iter()
                .find(|text| !text.is_empty())
                .unwrap_or_default(),
        );
        sleep(POLL).await;
    }
}
