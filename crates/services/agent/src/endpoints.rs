//! The agent: it runs the endpoints that the controllers assign to it.
//!
//! A gateway's first connection wakes an endpoint, after the controllers have confirmed that it is this agent's. From then on
//! a task watches it (`run`), and suspends it with the consent of the gateways (`suspend`).

mod branch_login;
mod controllers;
pub(crate) mod credentials;
mod departure;
pub(crate) mod feeds;
mod hang;
mod heartbeat;
mod idle;
mod kept_files;
mod lake;
mod limits;
mod load;
mod logs;
mod monitor;
mod monitoring;
mod passwords;
mod pins;
mod platform;
pub(crate) mod policies;
mod pool;
mod readers;
mod restart;
mod run;
mod samples;
mod service;
mod sessions;
mod settings;
mod sizing;
mod standbys;
mod supervisor;
mod suspend;
mod tunnel;
mod upgrades;
mod usage;
mod workers;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use lakebed_proto::reason::Reason;
use lakebed_proto::v1::{self, ComputeState, EndpointState};
use lakebed_transport::Backoff;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::computes::{Common, Computes, Key, Process, Wanted};
use crate::config::IsolationConfig;
use crate::lock;
use crate::target::Target;
use controllers::Controllers;
use monitor::Roles;
use run::Run;

/// Part of the error of a start that an unfinished reset or restore prevents.
pub const PASSWORDS_HINT: &str = "cannot carry passwords over from the branch's previous state; another reset or restore goes on without them";
/// How long a wake waits for another writer of the branch to go, such as a compute that is still stopping.
const IN_USE_TIME: Duration = Duration::from_secs(5);
/// A compute that fails sooner after its start counts as failing repeatedly.
const STEADY: Duration = Duration::from_secs(60);
/// After this many such failures, only a connection starts the compute again.
const MAX_QUICK_FAILURES: u32 = 3;
/// Pause before an endpoint that is always on is started again after a failure.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);
/// One heartbeat reports a failed start, and a later one learns that the endpoint has moved.
const MOVE_TIME: Duration = Duration::from_millis(3500);
/// A suspended endpoint is forgotten after this long, and a failed one is no longer reported as failed.
const SLOT_MEMORY: Duration = Duration::from_secs(7 * 86_400);

/// One endpoint on this agent.
#[derive(Default)]
struct Slot {
    /// Held to start, suspend or attach to the compute.
    changing: tokio::sync::Mutex<()>,
    /// The request ID and the result of the last handover. Held during one, and taken before `changing`.
    replaced: tokio::sync::Mutex<Option<(Vec<u8>, v1::ComputeReplacement)>>,
    state: Mutex<SlotState>,
}

#[derive(Default)]
struct SlotState {
    run: Option<Arc<Run>>,
    starting: bool,
    failure: Option<(Instant, Status)>,
    quick_failures: u32,
    starts: u64,
    /// The verifiers at the last suspension, with the endpoint's ID and generation then.
    snapshot: Option<((u64, u64), Roles)>,
    changed: Option<Instant>,
    passwords: passwords::Handover,
    platform: platform::Knowledge,
    succession: restart::Succession,
    /// The last handover undid changes of the configuration files.
    has_reverted_files: bool,
    hangs: hang::Hangs,
    /// The ticket of the last compute that failed, with the endpoint's ID and generation then.
    crashed: Option<((u64, u64), u64)>,
    /// A compute that was started by hand is stopped while its branch is replaced. The next start takes its place.
    paused: Option<Wanted>,
}

impl Slot {
    /// Its compute, unless that has exited.
    fn run(&self) -> Option<Arc<Run>> {
        lock(&self.state)
            .run
            .clone()
            .filter(|run| !run.process.ended.is_cancelled())
    }

    /// After a failed start: waits for the controllers to try another agent, so that clients need not see the error.
    async fn is_moved(&self) -> bool {
        let moved = async {
            while lock(&self.state).failure.is_some() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let is_moved = tokio::time::timeout(MOVE_TIME, moved).await.is_ok();
        // The wakes that have arrived meanwhile share this failure.
        if let Some((at, _)) = &mut lock(&self.state).failure {
            *at = Instant::now();
        }
        is_moved
    }

    fn status(&self) -> v1::EndpointStatus {
        self.report().0
    }

    /// Its status, with the reason if that is a failure or a hang.
    fn report(&self) -> (v1::EndpointStatus, Option<Reason>) {
        let (run, state) = (self.run(), lock(&self.state));
        let of = |state: EndpointState| v1::EndpointStatus {
            state: state.into(),
            ..Default::default()
        };
        let mut status = match (run, &state.failure) {
            (Some(run), _) => run.status(),
            _ if state.starting => of(EndpointState::Starting),
            (None, Some((_, failure))) => v1::EndpointStatus {
                message: failure.message().to_owned(),
                ..of(EndpointState::Failed)
            },
            (None, None) => of(EndpointState::Suspended),
        };
        status.notices.extend(state.passwords.notice.clone());
        if state.platform.is_adopting() {
            status
                .notices
                .push("its branch is adopting this agent's platform".to_owned());
        }
        status.notices.extend(state.hangs.notices());
        status.starts = state.starts;
        let failure = state
            .failure
            .as_ref()
            .filter(|_| status.state() == EndpointState::Failed);
        let reason = failure.map(|(_, failure)| Reason::of(failure));
        (status, reason.or(state.hangs.reason()))
    }
}

#[derive(Default)]
struct Metrics {
    starts: Counter,
    failures: Counter,
    hangs: Counter,
    suspensions: Counter,
    running: Gauge,
}

/// See the module header.
pub struct Agent {
    info: v1::AgentInfo,
    computes: Computes,
    controllers: Controllers,
    feeds: feeds::Feeds,
    standbys: standbys::Standbys,
    sizing: sizing::Host,
    slots: Mutex<BTreeMap<String, Arc<Slot>>>,
    metrics: Metrics,
    /// Requests an early heartbeat after a start or suspension. The stop within a restart must not, or it would lose its reservation.
    status_changed: tokio::sync::Notify,
    /// Why the last heartbeat failed.
    trouble: Mutex<Option<String>>,
    /// Random; tells this process from another of the same name.
    process: u64,
    /// No compute is started any more.
    stopping: CancellationToken,
    /// All computes have stopped.
    stopped: CancellationToken,
}

impl Agent {
    /// An agent that runs nothing and has not registered yet.
    ///
    /// # Errors
    /// The user of Postgres does not exist, or scratch files cannot be encrypted as requested.
    pub fn new(info: v1::AgentInfo, common: Common) -> anyhow::Result<Arc<Agent>> {
        Agent::with_isolation(info, common, None)
    }

    /// As [`Agent::new`]. With `isolation`, which needs installed credentials, each compute has its own user ID and no TCP port.
    ///
    /// # Errors
    /// Also if this host cannot use those IDs.
    pub fn with_isolation(
        info: v1::AgentInfo,
        common: Common,
        isolation: Option<&IsolationConfig>,
    ) -> anyhow::Result<Arc<Agent>> {
        if common.encrypt_scratch {
            lakebed_scratch::check_encryption(&common.directory)?;
        }
        let addresses = common.controller.split(',').map(str::to_owned).collect();
        let feeds = feeds::Feeds::new(&common);
        let computes = Computes::new(common, info.max_computes, isolation)?;
        Ok(Arc::new(Agent {
            controllers: Controllers::new(
                addresses,
                computes.policies.clone(),
                computes.first_starts.clone(),
            ),
            feeds,
            computes,
            info,
            standbys: Default::default(),
            sizing: sizing::Host::new()?,
            slots: Mutex::default(),
            metrics: Metrics::default(),
            status_changed: Default::default(),
            trouble: Mutex::new(Some("it has not registered with the controllers yet".to_owned())),
            process: lakebed_control_client::random::number()?,
            stopping: CancellationToken::new(),
            stopped: CancellationToken::new(),
        }))
    }

    /// Sets the budget for the files that are kept for stopped computes. 0 keeps none.
    pub fn limit_kept_files(&self, bytes: u64) {
        self.computes.kept.configure(bytes);
    }

    /// Adds its counters to a registry.
    pub fn register_metrics(&self, registry: &mut Registry) {
        let (metrics, registry) = (&self.metrics, registry.sub_registry_with_prefix("lakebed_agent"));
        self.computes.kept.register(registry);
        self.sizing.register(registry);
        registry.register("starts", "Computes started for endpoints", metrics.starts.clone());
        registry.register(
            "failures",
            "Computes of endpoints that failed to start or exited by themselves",
            metrics.failures.clone(),
        );
        registry.register(
            "hangs",
            "Computes that were killed because they hung",
            metrics.hangs.clone(),
        );
        registry.register("suspensions", "Endpoints suspended", metrics.suspensions.clone());
        registry.register(
            "running_endpoints",
            "Endpoints whose computes are running",
            metrics.running.clone(),
        );
    }

    /// Why it cannot start computes; none while it can.
    pub fn trouble(&self) -> Option<String> {
        lock(&self.trouble).clone()
    }

    /// What `/healthz` reports: [`Agent::trouble`], a write that the disk has lost since the start, or wrong pages.
    pub fn problem(&self) -> Option<String> {
        self.trouble()
            .or_else(|| self.computes.lost_write.get().cloned())
            .or_else(|| kept_files::problem(self))
    }

    /// What `/v1/status` shows.
    pub fn status_json(&self) -> serde_json::Value {
        let describe = |(name, slot): (String, Arc<Slot>)| {
            let status = slot.status();
            let state = status
                .state()
                .as_str_name()
                .trim_start_matches("ENDPOINT_STATE_")
                .to_lowercase();
            serde_json::json!({ "name": name, "state": state, "starts": status.starts, "awake_because": status.awake_because, "message": status.message })
        };
        let endpoints: Vec<_> = self.slots().into_iter().map(describe).collect();
        serde_json::json!({ "role": "agent", "name": self.info.name, "problem": self.problem(), "endpoints": endpoints })
    }

    /// Has its running endpoints handed over to other agents, as far as that is possible within `limit`.
    pub async fn drain(&self, limit: Duration) {
        let is_active = |(_, slot): &(String, Arc<Slot>)| slot.run().is_some() || lock(&slot.state).starting;
        let running = || self.slots().into_iter().filter(is_active).count();
        let announce = |force| {
            self.controllers
                .announce_departure(&self.info.name, self.process, force)
        };
        tracing::info!(endpoints = running(), "draining before the stop");
        if !departure::drain(limit, running, announce).await {
            tracing::warn!(
                endpoints = running(),
                "cannot hand over all endpoints, so their sessions end"
            );
        }
    }

    /// Stops all computes, then tells the controllers, which start the endpoints that were running on other agents.
    pub async fn stop(&self) {
        self.stopping.cancel();
        let running = self.reports();
        let stop = async |(_, slot): (String, Arc<Slot>)| {
            let _changing = slot.changing.lock().await;
            self.stop_run(&slot).await;
        };
        futures::future::join_all(self.slots().into_iter().map(stop)).await;
        self.feeds.stop_all().await;
        self.standbys.finish().await;
        self.computes.stop_all().await;
        self.stopped.cancel();
        self.say_goodbye(running).await;
        kept_files::finish(self).await;
    }

    fn slots(&self) -> Vec<(String, Arc<Slot>)> {
        lock(&self.slots)
            .iter()
            .map(|(name, slot)| (name.clone(), slot.clone()))
            .collect()
    }

    fn known(&self, name: &str) -> Option<Arc<Slot>> {
        lock(&self.slots).get(name).cloned()
    }

    fn run_of(&self, name: &str) -> Option<Arc<Run>> {
        self.known(name)?.run()
    }

    fn slot(&self, name: &str) -> Arc<Slot> {
        lock(&self.slots).entry(name.to_owned()).or_default().clone()
    }

    /// Drops the slots that nobody uses and that hold nothing worth keeping.
    fn forget_slots(&self) {
        lock(&self.slots).retain(|_, slot| {
            let state = lock(&slot.state);
            Arc::strong_count(slot) > 1
                || state.run.is_some()
                || state.succession.is_leaving()
                || state.changed.is_some_and(|at| at.elapsed() < SLOT_MEMORY)
        });
    }

    /// Wakes an endpoint if necessary, and calls `then` while it cannot be suspended. Concurrent wakes share one start.
    async fn wake<T: Send + 'static>(
        self: &Arc<Self>,
        name: &str,
        then: impl FnOnce(Arc<Run>) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let (agent, name, asked) = (self.clone(), name.to_owned(), Instant::now());
        detached(async move {
            let slot = agent.slot(&name);
            let _changing = slot.changing.lock().await;
            if let Some((_, failure)) = lock(&slot.state).failure.clone().filter(|(at, _)| *at > asked) {
                return Err(failure);
            }
            Ok(then(agent.ensure_running(&name, &slot, None).await?))
        })
        .await
    }

    /// The caller holds `slot.changing`.
    async fn ensure_running(
        self: &Arc<Self>,
        name: &str,
        slot: &Arc<Slot>,
        by_hand: Option<Wanted>,
    ) -> Result<Arc<Run>, Status> {
        let stopping = || Status::failed_precondition(format!("agent {} is stopping", self.info.name));
        if self.stopping.is_cancelled() {
            return Err(stopping());
        }
        if let Some(run) = slot.run() {
            return Ok(run);
        }
        self.stop_run(slot).await;
        hang::before_start(slot).await?;
        let by_hand = by_hand.or_else(|| lock(&slot.state).succession.by_hand.clone());
        let by_hand = by_hand.or_else(|| lock(&slot.state).paused.clone());
        let may_move = by_hand.is_none() && !lock(&slot.state).platform.is_adopting();
        let started = async {
            let admission = async {
                let endpoint = self.claim(name).await?;
                lock(&slot.state).succession.admit(&endpoint)?;
                self.write_credentials(&endpoint.name).await.map(|()| endpoint)
            };
            let endpoint = self
                .stopping
                .run_until_cancelled(Box::pin(admission))
                .await
                .ok_or_else(stopping)??;
            lock(&slot.state).starting = true;
            let target = Target::new(&endpoint.tenant_name, &endpoint.branch);
            let start = async {
                let wanted = lock(&slot.state).succession.to_start(endpoint.clone());
                let mode = lock(&slot.state).platform.mode(&wanted);
                let start = |attempt| {
                    self.computes
                        .start_in(mode, &target, Some(&wanted), by_hand.clone(), attempt)
                };
                let process = Box::pin(restart::rollback::start(&self.computes, slot, &wanted, start)).await;
                platform::collect(slot, &wanted, &self.computes.directory(&Key::of(&wanted)));
                process.map_err(|status| match Reason::of(&status) {
                    // As after a refused claim, the caller resolves the endpoint again.
                    Reason::EndpointMoved => Status::failed_precondition(status.message()),
                    reason => reason.status(Code::Aborted, status.message()),
                })
            };
            let process = self.start_with_passwords(slot, &endpoint, start).await?;
            self.watch(slot, endpoint, process).await
        };
        let started = started.await;
        lock(&slot.state).starting = false;
        if let Some(status) = started
            .as_ref()
            .err()
            .filter(|status| status.code() == Code::Aborted)
        {
            tracing::warn!(
                endpoint = name,
                error = status.message(),
                "cannot start the endpoint"
            );
            self.metrics.failures.inc();
            let mut state = lock(&slot.state);
            (state.failure, state.changed) = (Some((Instant::now(), status.clone())), Some(Instant::now()));
        }
        match started {
            Err(status)
                if status.code() == Code::Aborted
                    && Reason::of(&status).may_be_host()
                    && may_move
                    && slot.is_moved().await =>
            {
                Err(Reason::of(&status).status(Code::FailedPrecondition, status.message()))
            }
            started => started,
        }
    }

    async fn claim(&self, name: &str) -> Result<v1::EndpointInfo, Status> {
        let (deadline, mut backoff) = (
            Instant::now() + IN_USE_TIME,
            Backoff::new(Duration::from_millis(10), Duration::from_millis(250)),
        );
        loop {
            let status = match self.controllers.claim(name, &self.info.name, false).await {
                Err(status) if status.code() == Code::Aborted => status,
                claimed => return claimed,
            };
            // The writer may be a compute of this agent that was started by hand while no controller answered.
            let endpoint = self.controllers.resolve(name).await?;
            if self.computes.has(&Key::of(&endpoint)) {
                return Ok(endpoint);
            }
            if Instant::now() > deadline {
                return Err(status);
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Makes a compute that runs the endpoint's. The caller holds `slot.changing`.
    async fn watch(
        self: &Arc<Self>,
        slot: &Arc<Slot>,
        endpoint: v1::EndpointInfo,
        process: Arc<Process>,
    ) -> Result<Arc<Run>, Status> {
        tracing::info!(endpoint = endpoint.name, port = process.port, "endpoint started");
        let policy = self.computes.policies.of(&endpoint);
        let run = match Run::start(endpoint, policy, process.clone()).await {
            Ok(run) => run,
            Err(status) => {
                self.computes.stop(&process.key, Some(&process)).await;
                return Err(status);
            }
        };
        self.metrics.starts.inc();
        self.metrics.running.inc();
        let mut state = lock(&slot.state);
        (state.run, state.failure, state.snapshot) = (Some(run.clone()), None, None);
        state.starts += 1;
        state.paused = None;
        state.succession = restart::Succession::default();
        self.status_changed.notify_one();
        self.spawn_watcher(slot.clone(), run.clone());
        tokio::spawn(hang::watch(slot.clone(), run.clone(), self.metrics.hangs.clone()));
        Ok(run)
    }

    /// Not `async`, because the task may start the next compute, which leads back here.
    fn spawn_watcher(self: &Arc<Self>, slot: Arc<Slot>, run: Arc<Run>) {
        let agent = self.clone();
        tokio::spawn(async move {
            while run.wait_until_idle().await {
                let _changing = slot.changing.lock().await;
                if run.is_idle() {
                    let _ = agent.suspend(&slot, &run, suspend::Cause::Idle).await;
                }
            }
            agent.after_exit(&slot, &run).await;
        });
    }

    /// Cleans up after a compute that the agent did not stop, and starts the next if it crashed.
    async fn after_exit(self: &Arc<Self>, slot: &Arc<Slot>, run: &Arc<Run>) {
        let _changing = slot.changing.lock().await;
        if !lock(&slot.state)
            .run
            .as_ref()
            .is_some_and(|current| Arc::ptr_eq(current, run))
        {
            return;
        }
        self.detach_run(slot);
        let (info, name) = (run.process.info(), run.endpoint().name);
        if info.state() != ComputeState::Failed || run.process.is_stopping() {
            return;
        }
        tracing::warn!(
            endpoint = name,
            error = info.message,
            "the endpoint's compute exited"
        );
        self.metrics.failures.inc();
        if run.process.is_pinned() && run.process.reason() == Reason::KeyRevoked {
            self.restart_with_key(slot.clone(), run.clone());
        }
        let quick_failures = {
            let mut state = lock(&slot.state);
            state.failure = Some((
                run.started,
                run.process.reason().status(Code::Aborted, info.message),
            ));
            state.quick_failures = if run.started.elapsed() < STEADY {
                state.quick_failures + 1
            } else {
                0
            };
            state.quick_failures
        };
        let has_hung = lock(&slot.state).hangs.awaits_restart();
        if has_hung || quick_failures <= MAX_QUICK_FAILURES && !run.process.is_pinned() {
            let restarted = self.ensure_running(&name, slot, None).await;
            if restarted.is_err_and(|status| status.code() == Code::NotFound) {
                lock(&slot.state).failure = None;
                self.computes.stop(&run.process.key, Some(&run.process)).await;
            }
        }
    }

    /// Starts a compute that was started by hand again, on its port, once its tenant's key is granted again. It gives up if
    /// the compute is stopped by hand, or another one writes to the branch.
    fn restart_with_key(self: &Arc<Self>, slot: Arc<Slot>, run: Arc<Run>) {
        let (agent, name) = (self.clone(), run.endpoint().name);
        let wanted = move |process: &Process| Wanted {
            port: process.port,
            ..process.wanted()
        };
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(FAILURE_PAUSE).await;
                let _changing = slot.changing.lock().await;
                if agent.computes.was_stopped(&run.process.key) {
                    return;
                }
                match agent
                    .ensure_running(&name, &slot, Some(wanted(&run.process)))
                    .await
                {
                    Err(status)
                        if Reason::of(&status) == Reason::KeyRevoked
                            || status.code() == Code::Unavailable => {}
                    _ => return,
                }
            }
        });
    }

    /// Ends the gateways' streams, and leaves the compute as it is. The caller holds `slot.changing`.
    fn detach_run(&self, slot: &Slot) -> Option<Arc<Run>> {
        let run = lock(&slot.state).run.take()?;
        lock(&slot.state).changed = Some(Instant::now());
        if run.process.info().state() == ComputeState::Failed {
            let (endpoint, ticket) = (run.endpoint(), run.awake.borrow().ticket);
            lock(&slot.state).crashed = Some(((endpoint.id, endpoint.generation), ticket));
        }
        self.metrics.running.dec();
        run.end();
        Some(run)
    }

    /// Stops the compute, whatever its sessions do. The caller holds `slot.changing`.
    async fn stop_run(&self, slot: &Slot) {
        let Some(run) = lock(&slot.state).run.clone() else {
            return;
        };
        // Postgres goes first, so that clients get its own message.
        if !run.process.ended.is_cancelled() {
            self.computes.stop(&run.process.key, Some(&run.process)).await;
        }
        self.detach_run(slot);
    }
}

/// Runs to its end even if the caller goes away: a half-started compute would be nobody's.
async fn detached<T: Send + 'static>(
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<T, Status> {
    tokio::spawn(work)
        .await
        .map_err(|error| Status::internal(error.to_string()))?
}
