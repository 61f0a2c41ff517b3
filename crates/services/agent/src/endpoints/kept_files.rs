//! Evicts [kept files](crate::computes::kept) when their space is needed, and deletes those files and server logs that
//! the controllers rule out.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use lakebed_pghost::supervision::{PROGRESS_PATH, Progress};
use lakebed_proto::{convert, v1};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::Agent;
use super::run::Run;
use crate::computes::lost_writes;
use crate::lock;

const EVICTION_INTERVAL: Duration = Duration::from_secs(1);
const REVIEW_INTERVAL: Duration = Duration::from_secs(3);
/// Between two searches for differing pages, or for logs to delete.
const AUDIT_INTERVAL: Duration = Duration::from_secs(10);
/// How long a difference is reported after its compute has stopped.
const DIFFERENCE_KEPT: Duration = Duration::from_secs(86_400);
const LOGS_PER_REQUEST: usize = 1024;
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Never returns. The loops are separate so that eviction waits for no peer.
pub(super) async fn maintain(agent: &Agent) {
    let largest_cache = AtomicU64::new(0);
    let evictions = async {
        loop {
            let (kept, cache) = (agent.computes.kept.clone(), largest_cache.load(Relaxed));
            let _ = spawn_blocking(move || kept.evict(cache)).await;
            sleep(EVICTION_INTERVAL).await;
        }
    };
    let reviews = async {
        loop {
            let is_needed = review(agent, false).await || !agent.standbys.holders().is_empty();
            let runs = agent
                .slots()
                .into_iter()
                .filter_map(|(_, slot)| slot.run().filter(|_| is_needed));
            let requests: Vec<_> = runs.map(|run| cache_bytes(run, STATUS_TIMEOUT)).collect();
            let caches = futures::future::join_all(requests).await;
            largest_cache.store(caches.into_iter().flatten().max().unwrap_or(0), Relaxed);
            sleep(REVIEW_INTERVAL).await;
        }
    };
    tokio::join!(
        evictions,
        reviews,
        lost_writes::watch(&agent.computes),
        watch_samples(agent),
        purge_logs(agent)
    );
}

async fn watch_samples(agent: &Agent) {
    loop {
        sleep(AUDIT_INTERVAL).await;
        for (name, slot) in agent.slots() {
            if let Some(run) = slot.run()
                && let Ok((_, body)) = run.process.admin_get(PROGRESS_PATH, STATUS_TIMEOUT).await
                && serde_json::from_slice(&body).is_ok_and(|it: Progress| it.differing_pages > 0)
            {
                lock(&agent.computes.differing).insert(name, Instant::now());
            }
        }
        lock(&agent.computes.differing).retain(|_, seen| seen.elapsed() < DIFFERENCE_KEPT);
    }
}

pub(super) fn problem(agent: &Agent) -> Option<String> {
    let differing = lock(&agent.computes.differing);
    let names = Vec::from_iter(differing.keys().map(String::as_str).take(10)).join(", ");
    let advice = "dump the data before the compute stops, and see docs/operate/kept-files.md";
    (!names.is_empty()).then(|| format!("kept pages of endpoint {names} differ from the tier's; {advice}"))
}

/// A log is listed before the controllers are queried, so its endpoint cannot be too new for them.
async fn purge_logs(agent: &Agent) {
    let mut pending = Vec::new();
    loop {
        sleep(AUDIT_INTERVAL).await;
        let purge = async {
            let logs = agent.computes.server_logs.clone();
            if pending.is_empty() {
                let logs = logs.clone();
                pending = spawn_blocking(move || logs.list()).await??;
            }
            let mut request = v1::KeptTimelines::default();
            request.logs = pending.split_off(pending.len().saturating_sub(LOGS_PER_REQUEST));
            // The heartbeat reports controllers that do not respond.
            if !request.logs.is_empty()
                && let Ok(response) = agent.controllers.check_kept_files(&request).await
            {
                let all = move || Vec::from_iter(response.purged_logs.iter().map(|log| logs.purge(log)));
                spawn_blocking(all)
                    .await?
                    .into_iter()
                    .collect::<Result<(), _>>()?;
            }
            anyhow::Ok(())
        };
        if let Err(error) = purge.await {
            tracing::warn!(%error, "cannot delete the logs of purged branches");
        }
    }
}

/// Deletes what may not stay while no agent runs.
pub(super) async fn finish(agent: &Agent) {
    review(agent, true).await;
    let kept = agent.computes.kept.clone();
    let _ = spawn_blocking(move || {
        kept.evict(0);
        kept.finish_deleting();
    })
    .await;
}

pub(super) async fn cache_bytes(run: Arc<Run>, limit: Duration) -> Option<u64> {
    let (_, body) = run.process.admin_get("/v1/status", limit).await.ok()?;
    serde_json::from_slice::<serde_json::Value>(&body).ok()?["local_cache"]["bytes"].as_u64()
}

/// Returns whether there were any files.
async fn review(agent: &Agent, is_stopping: bool) -> bool {
    let kept = agent.computes.kept.clone();
    // The list is locked during renames, and this task also sends the heartbeats.
    let timelines = spawn_blocking(move || kept.timelines()).await.unwrap_or_default();
    if timelines.is_empty() {
        return false;
    }
    let kept = agent.computes.kept.clone();
    let mut request = v1::KeptTimelines::default();
    request.agent.clone_from(&agent.info.name);
    request
        .timelines
        .extend(timelines.iter().map(|ids| convert::timeline_ref(ids.0, ids.1)));
    // Without a response the files expire.
    let response = agent
        .controllers
        .check_kept_files(&request)
        .await
        .unwrap_or_default();
    let _ = spawn_blocking(move || {
        let verdicts = response
            .verdicts
            .into_iter()
            .map(|number| number.try_into().unwrap_or_default());
        kept.review(timelines.into_iter().zip(verdicts), is_stopping);
    })
    .await;
    true
}
