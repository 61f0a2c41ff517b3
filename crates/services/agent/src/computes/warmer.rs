//! A standby's warmer, as a child process. It runs in the directory and under the user ID of the primary that may replace it.
//!
//! That primary's start does not wait for it: the agent signals the warmer, and the primary collects its files.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lakebed_proto::convert;
use lakebed_proto::v1::{self, StandbyState};
use lakebed_scratch::kept::WARMER_PATH;
use serde::Deserialize;
use tokio::task::block_in_place;
use tokio_util::sync::CancellationToken;

use super::kept::Timeline;
use super::users::Lease;
use super::{Access, Computes, GIVE_UP_ROOT, Key, files, holder_of};
use crate::child::Recipe;
use crate::endpoints::credentials;
use crate::lock;
use crate::target::Target;

const INTERVAL: Duration = Duration::from_millis(500);
/// A warmer that does not respond or stop for this long is killed.
const TIMEOUT: Duration = Duration::from_secs(20);
/// After this long, its last report no longer holds.
const STALE: Duration = Duration::from_secs(3);
/// Otherwise its memory would grow with the number of processors.
const SMALL_PROCESS: [(&str, &str); 2] = [
    ("TOKIO_WORKER_THREADS", "1"),
    ("_RJEM_MALLOC_CONF", "narenas:1,thp:never,dirty_decay_ms:1000"),
];

#[derive(Debug)]
pub(super) struct Warmer {
    holder: String,
    lease: Option<Lease>,
    pub stop: CancellationToken,
}

#[derive(Deserialize)]
struct Report {
    warm: bool,
    cached_bytes: u64,
    /// Hot pages that it has no room for.
    #[serde(default)]
    omitted_bytes: u64,
    lag_bytes: u64,
}

impl Computes {
    /// Stops the warmer in a compute's directory. Returns whether that leaves files for `holder`, and the user ID that they share.
    /// The caller holds the entry's `changing`.
    pub(super) async fn take_over(&self, key: &Key, holder: &str) -> (bool, Option<Lease>) {
        let stop = |warmer: &mut Warmer| {
            let was_running = !warmer.stop.is_cancelled();
            warmer.stop.cancel();
            (warmer.holder == holder, was_running, warmer.lease.take())
        };
        let stopped = lock(&self.entries)
            .get_mut(key)
            .and_then(|entry| entry.warmer.as_mut())
            .map(stop);
        match stopped {
            Some((true, was_running, lease)) => return (was_running, lease),
            Some((false, _, Some(lease))) => lease.release().await,
            _ => {}
        }
        (false, None)
    }

    /// Runs an endpoint's warmer until `cancel`, a takeover or a failure, and deletes what it leaves. Returns at once if the directory
    /// is in use. Must be polled to its end.
    pub async fn warm(
        &self,
        endpoint: &v1::EndpointInfo,
        local_disk_bytes: &AtomicU64,
        cancel: &CancellationToken,
        report: impl Fn(v1::StandbyStatus),
    ) -> anyhow::Result<()> {
        let (key, timeline) = (Key::of(endpoint), convert::timeline(endpoint.timeline.as_ref())?);
        let (directory, stop) = (self.directory(&key), cancel.child_token());
        // While this reference exists, a sweep spares the entry and its directory.
        let changing = lock(&self.entries)
            .entry(key.clone())
            .or_default()
            .changing
            .clone();
        let one = changing.lock().await;
        let has_warmer = lock(&self.entries)[&key].warmer.is_some();
        if has_warmer || self.has(&key) || stop.is_cancelled() {
            return Ok(());
        }
        self.check_warming()?;
        // Before the lease, which may empty the directory.
        block_in_place(|| self.server_logs.try_copy(&directory, true))
            .context("cannot copy the log of Postgres")?;
        let holder = holder_of(endpoint);
        let lease = self
            .lease(&directory, &holder)
            .await
            .map_err(|status| anyhow::anyhow!("{}", status.message()))?;
        block_in_place(|| {
            files::discard_standby(&directory);
            self.kept.discard_one(timeline, "a standby replaces them");
        });
        let access = Access {
            directory,
            port: 0,
            owner: lease.as_ref().map_or(self.shared_owner, Lease::owner),
            is_isolated: lease.is_some(),
        };
        let recipe = self.warmer_recipe(endpoint, &access, lease.as_ref());
        let set = |warmer| lock(&self.entries).entry(key.clone()).or_default().warmer = warmer;
        set(Some(Warmer {
            holder,
            lease,
            stop: stop.clone(),
        }));
        drop(one);

        let run = async {
            let mut running = recipe.start_unless(&stop, None).await?;
            let admin = running.ready.admin.clone();
            let result = tokio::select! {
                () = stop.cancelled() => Ok(()),
                ended = running.ended() => bail!("the warmer exited ({ended})"),
                failed = self.poll_warmer(timeline, local_disk_bytes, &access, &admin, &report) => failed.map(drop),
            };
            running.stop(TIMEOUT).await;
            result
        };
        let result = run
            .await
            .or_else(|error| if stop.is_cancelled() { Ok(()) } else { Err(error) });
        stop.cancel();
        // A primary that takes over holds the lock until it has started.
        let _one = changing.lock().await;
        block_in_place(|| files::discard_standby(&access.directory));
        self.kept.forget_standby(timeline);
        set(None);
        result
    }

    fn check_warming(&self) -> anyhow::Result<()> {
        ensure!(
            !self.common.encrypt_scratch,
            "its agent encrypts scratch files, so a takeover starts cold"
        );
        if let Some(failure) = self.lost_write.get() {
            bail!("{failure}");
        }
        ensure!(
            self.kept.limit() > 0,
            "its agent keeps no files, so a takeover starts cold; see `kept_files_bytes`"
        );
        Ok(())
    }

    async fn poll_warmer(
        &self,
        timeline: Timeline,
        local_disk_bytes: &AtomicU64,
        access: &Access,
        admin: &str,
        report: &impl Fn(v1::StandbyStatus),
    ) -> anyhow::Result<Infallible> {
        let (client, mut status) = (access.admin_client(admin, TIMEOUT)?, v1::StandbyStatus::default());
        loop {
            self.check_warming()?;
            // The primary's cache gets no more than this either.
            let allowed = local_disk_bytes.load(Relaxed) / 2;
            let budget = self
                .kept
                .standby_budget(timeline, status.cached_bytes)
                .min(self.common.local_cache_bytes.unwrap_or(u64::MAX))
                .min(allowed);
            let mut request = pin!(client.request(WARMER_PATH, Some(budget.into())));
            let response = match tokio::time::timeout(STALE, &mut request).await {
                Ok(response) => response,
                Err(_) => {
                    status.set_state(StandbyState::Warming);
                    status.message = "the warmer is slow to respond".to_owned();
                    report(status.clone());
                    request.await
                }
            };
            if response.is_err() {
                // If it is exiting, its own error says more.
                tokio::time::sleep(INTERVAL).await;
            }
            let now: Report = serde_json::from_slice(&response.context("the warmer does not respond")?.1)?;
            let (state, message) = match now.warm {
                _ if budget == 0 => (
                    StandbyState::Failed,
                    "its agent's disk has no room for kept files".to_owned(),
                ),
                true if now.omitted_bytes > 0 && budget < allowed => (
                    StandbyState::Partial,
                    format!(
                        "its agent has no room for {} of {} MiB of hot pages; raise `kept_files_bytes` or `local_cache_bytes` there",
                        now.omitted_bytes.div_ceil(1 << 20),
                        (now.omitted_bytes + now.cached_bytes).div_ceil(1 << 20)
                    ),
                ),
                true => (StandbyState::Warm, String::new()),
                false => (StandbyState::Warming, String::new()),
            };
            status.set_state(state);
            (status.message, status.cached_bytes, status.lag_bytes) =
                (message, now.cached_bytes, now.lag_bytes);
            report(status.clone());
            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn warmer_recipe(&self, endpoint: &v1::EndpointInfo, access: &Access, lease: Option<&Lease>) -> Recipe {
        let target = Target::new(&endpoint.tenant_name, &endpoint.branch);
        let mut arguments = self.arguments(
            &target,
            &access.directory,
            Some(&credentials::of_standby(&endpoint.name)),
        );
        arguments.push("--standby".to_owned());
        let variables = SMALL_PROCESS.into_iter().chain([(GIVE_UP_ROOT, "1")]);
        Recipe {
            name: format!("the warmer of endpoint {}", endpoint.name),
            arguments,
            log: self
                .common
                .logs
                .join(format!("compute-{}+standby.log", target.file_name())),
            environment: variables
                .map(|(name, value)| (name, value.to_owned()))
                .chain(lease.map(Lease::variable))
                .collect(),
        }
    }
}
