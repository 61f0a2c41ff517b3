//! Evicts [kept files](crate::computes::kept) when their space is needed, and deletes those that the controllers rule out.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use lakebed_proto::{convert, v1};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::Agent;
use super::run::Run;
use crate::computes::lost_writes;

const EVICTION_INTERVAL: Duration = Duration::from_secs(1);
const REVIEW_INTERVAL: Duration = Duration::from_secs(3);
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
            let is_needed = review(agent, false).await;
            let runs = agent
                .slots()
                .into_iter()
                .filter_map(|(_, slot)| slot.run().filter(|_| is_needed));
            let requests: Vec<_> = runs.map(cache_bytes).collect();
            let caches = futures::future::join_all(requests).await;
            largest_cache.store(caches.into_iter().flatten().max().unwrap_or(0), Relaxed);
            sleep(REVIEW_INTERVAL).await;
        }
    };
    tokio::join!(evictions, reviews, lost_writes::watch(&agent.computes));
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

async fn cache_bytes(run: Arc<Run>) -> Option<u64> {
    let (_, body) = run.process.admin_get("/v1/status", STATUS_TIMEOUT).await.ok()?;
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
