//! Gives computes their limits on database size and local disk, and tells the controllers what they use.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use lakebed_proto::v1::compute_limits_server::ComputeLimits;
use lakebed_proto::v1::token_tasks_server::TokenTasks;
use lakebed_proto::v1::{self, EndpointMode, LimitKind};
use serde_json::{Value, json};
use tonic::{Request, Response, Status};

use super::run::Run;
use super::service::Service;
use super::suspend::Cause;
use super::{Agent, detached};
use crate::lock;

const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);
/// Requests before a start fails.
const ATTEMPTS: u32 = 3;
/// From this share of a limit on, the endpoint has a notice.
const NOTICE_PERCENT: u64 = 80;
/// The key in a compute's response, and the name for people.
const KINDS: [(LimitKind, &str, &str); 2] = [
    (LimitKind::DatabaseSize, "database_size", "database size"),
    (LimitKind::LocalDisk, "local_disk", "local disk"),
];

/// A compute's last response. `None` while it is known to have no limit.
#[derive(Default)]
pub(super) struct Usage(Mutex<Option<Result<Value, String>>>);

impl Usage {
    /// The used and allowed bytes.
    fn get(&self, key: &str) -> Option<(u64, u64)> {
        let response = lock(&self.0);
        let usage = &response.as_ref()?.as_ref().ok()?[key];
        usage["used_bytes"].as_u64().zip(usage["allowed_bytes"].as_u64())
    }

    fn failure(&self) -> Option<String> {
        let response = lock(&self.0);
        let error = response.as_ref()?.as_ref().err()?;
        Some(format!("cannot give the compute its limits: {error}"))
    }

    pub fn notices(&self) -> Vec<String> {
        if let Some(failure) = self.failure() {
            return vec![failure];
        }
        let notice = |(_, key, name)| {
            let (used, allowed) = self.get(key)?;
            let percent = used.saturating_mul(100).checked_div(allowed)?;
            (percent >= NOTICE_PERCENT)
                .then(|| format!("it uses {percent}% of its {name} limit; see `lakebed tenant limits`"))
        };
        KINDS.into_iter().filter_map(notice).collect()
    }
}

/// Sets the limits before gateways admit clients, and follows their changes. After an error, the compute must not serve.
pub(super) async fn enforce(run: &Arc<Run>) -> Result<(), Status> {
    let (mut changes, run) = (run.policy.subscribe(), run.clone());
    for attempt in 1.. {
        send(&run).await;
        match run.limits.failure() {
            None => break,
            Some(failure) if attempt == ATTEMPTS => return Err(Status::aborted(failure)),
            Some(_) => tokio::time::sleep(INTERVAL).await,
        }
    }
    tokio::spawn(run.over.clone().run_until_cancelled_owned(async move {
        loop {
            let _ = tokio::time::timeout(INTERVAL, changes.changed()).await;
            send(&run).await;
        }
    }));
    Ok(())
}

async fn send(run: &Run) {
    let policy = run.policy();
    let database_bytes = match run.endpoint().mode() {
        EndpointMode::Primary => policy.database_bytes,
        _ => 0,
    };
    let is_unlimited = database_bytes == 0 && policy.local_disk_bytes == 0;
    if is_unlimited && lock(&run.limits.0).is_none() {
        return;
    }
    let response = async {
        let limits = json!({ "database_bytes": database_bytes, "local_disk_bytes": policy.local_disk_bytes });
        let (access, address) = (&run.process.access, run.process.info().admin);
        let (status, body) = access
            .admin_request(&address, "/v1/limits", Some(limits), TIMEOUT)
            .await?;
        anyhow::ensure!(status.is_success(), "it returned {status}");
        Ok(serde_json::from_slice(&body)?)
    };
    let response = response.await.map_err(|error| format!("{error:#}"));
    *lock(&run.limits.0) = (!is_unlimited || response.is_err()).then_some(response);
}

/// Returns the endpoint that has stopped.
async fn yield_compute(agent: &Agent, names: Vec<String>) -> Option<String> {
    let candidate = |name: String| {
        let slot = agent.known(&name)?;
        let run = lock(&slot.state).run.clone()?;
        // A repeated request waits for the stop that the first has begun.
        Some(((!run.process.is_stopping(), run.last_activity()?), name, slot))
    };
    let mut candidates = Vec::from_iter(names.into_iter().filter_map(candidate));
    candidates.sort_by_key(|(order, ..)| *order);
    for (_, name, slot) in candidates {
        let _changing = slot.changing.lock().await;
        let Some(run) = slot.run() else {
            return Some(name);
        };
        // The first look spares the clients of a busy compute the gateways' examination.
        if run.last_activity().is_some()
            && run.observe().await.is_ok_and(|seen| seen.uses().is_empty())
            && agent.suspend(&slot, &run, Cause::Yield).await.is_ok()
        {
            return Some(name);
        }
    }
    None
}

#[tonic::async_trait]
impl TokenTasks for Service {
    async fn confirm_revocations(
        &self,
        request: Request<v1::RevocationSupport>,
    ) -> Result<Response<v1::RevocationSupport>, Status> {
        Ok(Response::new(request.into_inner()))
    }

    async fn yield_compute(
        &self,
        request: Request<v1::YieldComputeRequest>,
    ) -> Result<Response<v1::YieldedCompute>, Status> {
        let (agent, names) = (self.0.clone(), request.into_inner().endpoints);
        let stopped = detached(async move { Ok(yield_compute(&agent, names).await) });
        let mut response = v1::YieldedCompute::default();
        response.endpoint = stopped.await?.unwrap_or_default();
        Ok(Response::new(response))
    }
}

#[tonic::async_trait]
impl ComputeLimits for Service {
    async fn inspect_limits(
        &self,
        request: Request<v1::InspectLimitsRequest>,
    ) -> Result<Response<v1::LimitInspection>, Status> {
        let mut seen = v1::LimitInspection::default();
        for name in request.into_inner().endpoints {
            let slot = self.0.known(&name).unwrap_or_default();
            // A start holds this lock from before its claim. A crashed compute stays in the slot until its restart takes the lock.
            let Ok(_changing) = slot.changing.try_lock() else {
                continue;
            };
            match lock(&slot.state).run {
                Some(_) => seen.running.push(name),
                None => seen.stopped.push(name),
            }
        }
        for (name, slot) in self.0.slots() {
            for (kind, key, _) in KINDS {
                if let Some(usage) = slot.run().and_then(|run| run.limits.get(key)) {
                    let mut report = v1::LimitUse::default();
                    (report.kind, report.endpoint) = (kind.into(), name.clone());
                    (report.used, report.allowed) = usage;
                    seen.uses.push(report);
                }
            }
        }
        Ok(Response::new(seen))
    }
}
