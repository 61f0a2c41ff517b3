//! Keeps a warmer running for each endpoint that has its standby here, or is about to move here.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lakebed_proto::resources::Resources;
use lakebed_proto::v1::{self, StandbyState};
use lakebed_scratch::kept::SAVE_LIST_PATH;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status};

use super::run::Run;
use super::service::Service;
use super::{Agent, FAILURE_PAUSE, credentials, kept_files};
use crate::cgroup::Limits;
use crate::computes::Key;
use crate::lock;

/// Without a call for this long, the controllers may have chosen another agent.
const EXPIRY: Duration = Duration::from_secs(60);
/// So many such periods may pass while the controllers are unreachable. A failover is likeliest when they return.
const OUTAGE_PERIODS: u32 = 60;
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);
/// Between two checks whether the endpoint's compute has left this agent.
const RETRY: Duration = Duration::from_millis(250);
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Standbys {
    listed: Mutex<BTreeMap<String, Arc<Standby>>>,
    called: Notify,
    tasks: TaskTracker,
}

struct Standby {
    endpoint: v1::EndpointInfo,
    /// Its primary is about to start here, so it is too late for a new warmer.
    is_assigned: AtomicBool,
    /// The endpoint's limit, or the maximum.
    local_disk_bytes: AtomicU64,
    status: Mutex<v1::StandbyStatus>,
    cancel: CancellationToken,
}

impl Standbys {
    /// The names of their credentials.
    pub fn holders(&self) -> Vec<String> {
        lock(&self.listed)
            .keys()
            .map(|name| credentials::of_standby(name))
            .collect()
    }

    /// The minimum of each endpoint.
    pub fn minimums(&self) -> BTreeMap<String, Resources> {
        let minimum =
            |standby: &Standby| Limits::of(&standby.endpoint.options.clone().unwrap_or_default()).minimum;
        lock(&self.listed)
            .iter()
            .map(|(name, standby)| (name.clone(), minimum(standby)))
            .collect()
    }

    /// Never returns.
    pub async fn expire(&self, has_controllers: impl Fn() -> bool) {
        let mut periods = 0;
        loop {
            let had_controllers = has_controllers();
            periods = timeout(EXPIRY, self.called.notified())
                .await
                .map_or(periods + 1, |()| 0);
            if periods > 0 && had_controllers && has_controllers() || periods >= OUTAGE_PERIODS {
                std::mem::take(&mut *lock(&self.listed))
                    .values()
                    .for_each(|standby| standby.cancel.cancel());
            }
        }
    }

    /// Waits until the warmers of a stopping agent have exited, and their files are discarded.
    pub async fn finish(&self) {
        self.tasks.close();
        let _ = timeout(FINISH_TIMEOUT, self.tasks.wait()).await;
    }
}

fn status(state: StandbyState, message: String) -> v1::StandbyStatus {
    let mut status = v1::StandbyStatus::default();
    status.set_state(state);
    status.message = message;
    status
}

#[tonic::async_trait]
impl v1::standbys_server::Standbys for Service {
    async fn keep_warm(
        &self,
        request: Request<v1::KeepWarmRequest>,
    ) -> Result<Response<v1::StandbyList>, Status> {
        let (agent, mut response) = (&self.0, v1::StandbyList::default());
        let request = request.into_inner();
        let wanted = BTreeMap::from_iter(
            request
                .endpoints
                .into_iter()
                .map(|endpoint| (endpoint.name.clone(), endpoint)),
        );
        let identity =
            |endpoint: &v1::EndpointInfo| (endpoint.id, endpoint.timeline.clone(), Key::of(endpoint));
        agent.standbys.called.notify_one();
        let mut listed = lock(&agent.standbys.listed);
        listed
            .extract_if(.., |name, standby| {
                wanted.get(name).map(identity) != Some(identity(&standby.endpoint))
            })
            .for_each(|(_, standby)| standby.cancel.cancel());
        for (name, endpoint) in wanted {
            let is_assigned = endpoint.agent == agent.info.name;
            let local_disk_bytes = request.local_disk_bytes.get(&name).copied().unwrap_or(u64::MAX);
            let standby = listed.entry(name.clone()).or_insert_with(|| {
                let standby = Arc::new(Standby {
                    endpoint,
                    is_assigned: is_assigned.into(),
                    local_disk_bytes: local_disk_bytes.into(),
                    status: status(StandbyState::Warming, String::new()).into(),
                    cancel: agent.stopping.child_token(),
                });
                agent
                    .standbys
                    .tasks
                    .spawn(supervise(agent.clone(), standby.clone()));
                standby
            });
            standby.is_assigned.store(is_assigned, Relaxed);
            standby.local_disk_bytes.store(local_disk_bytes, Relaxed);
            response.standbys.insert(name, lock(&standby.status).clone());
        }
        Ok(Response::new(response))
    }

    async fn save_hot_pages(
        &self,
        request: Request<v1::SaveHotPagesRequest>,
    ) -> Result<Response<v1::HotPages>, Status> {
        let (request, mut response) = (request.into_inner(), v1::HotPages::default());
        if let Some(run) = self.0.run_of(&request.endpoint)
            // A cache without a limit is not measured.
            && let bytes = kept_files::cache_bytes(run.clone(), STATUS_TIMEOUT).await.unwrap_or(u64::MAX)
            && bytes >= request.min_bytes
        {
            save_list(&run).await;
            response.cached_bytes = bytes;
        }
        Ok(Response::new(response))
    }
}

async fn supervise(agent: Arc<Agent>, standby: Arc<Standby>) {
    let (endpoint, cancel) = (&standby.endpoint, &standby.cancel);
    let report = |new: v1::StandbyStatus| {
        let mut status = lock(&standby.status);
        // A warmer that fails at every start stays failed in between.
        if status.state() != StandbyState::Failed
            || new.state() != StandbyState::Warming
            || new.cached_bytes > 0
        {
            *status = new;
        }
    };
    while !cancel.is_cancelled() {
        let run = async {
            if standby.is_assigned.load(Relaxed) || agent.computes.has(&Key::of(endpoint)) {
                return Ok(());
            }
            let written = agent
                .write_credentials(&credentials::of_standby(&endpoint.name))
                .await;
            written.map_err(|status| format!("cannot get a token: {}", status.message()))?;
            agent
                .computes
                .warm(endpoint, &standby.local_disk_bytes, cancel, report)
                .await
                .map_err(|error| format!("{error:#}"))
        };
        let (state, message, pause) = match run.await {
            Ok(()) => (StandbyState::Warming, String::new(), RETRY),
            Err(error) => {
                if lock(&standby.status).message != error {
                    tracing::warn!(
                        endpoint = endpoint.name,
                        error,
                        "the standby has failed; retrying"
                    );
                }
                (StandbyState::Failed, error, FAILURE_PAUSE)
            }
        };
        report(status(state, message));
        cancel.run_until_cancelled(sleep(pause)).await;
    }
}

/// Has a primary with a standby save the list that its warmer reads. Never returns.
pub(super) async fn save_lists(run: Arc<Run>) {
    let mut policy = run.policy.subscribe();
    // A new compute has nothing to add yet.
    let mut is_due = !run.policy().standby;
    while policy.wait_for(|policy| policy.standby).await.is_ok() {
        if std::mem::replace(&mut is_due, true) {
            save_list(&run).await;
        }
        let _ = timeout(SAVE_INTERVAL, policy.changed()).await;
    }
}

async fn save_list(run: &Run) {
    let (access, admin) = (&run.process.access, run.process.info().admin);
    // The compute logs a failure.
    let _ = access
        .admin_request(&admin, SAVE_LIST_PATH, Some(().into()), SAVE_INTERVAL)
        .await;
}
