//! Replaces a compute while the gateways keep its sessions. [`lakebed_placement::restart`] makes the decisions.

mod checks;
pub(super) mod rollback;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use futures::future::join_all;
use lakebed_pghost::programs::version_of;
use lakebed_pghost::supervision::Revert;
use lakebed_pghost::{requirements, settings};
use lakebed_placement::restart::{Findings, Restart, Step};
use lakebed_proto::metadata::REQUEST_ID;
use lakebed_proto::resources::is_minimum;
use lakebed_proto::round::{EXAMINE_TIME, HOLD_TIME, Handover, Kind};
use lakebed_proto::v1;
use lakebed_proto::v1::agent_message::Message as Order;
use lakebed_proto::v1::compute_restarts_server::ComputeRestarts;
use lakebed_types::{Lsn, PgVersion};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Request, Response, Status};

use self::checks::Pending;
use self::rollback::Rollback;
use super::idle::MAX_REASONS;
use super::run::Run;
use super::service::Service;
use super::suspend::Link;
use super::{Agent, Slot, detached};
use crate::computes::{Common, Wanted};
use crate::lock;

/// How long the controllers may take to reassign an endpoint, before this agent starts it again.
const REASSIGN_TIME: Duration = Duration::from_secs(15);
/// Allowance for a gateway's answer to arrive.
const TRANSIT_TIME: Duration = Duration::from_secs(2);
/// How long the backend of a client that has left may take to exit, before it counts as a direct connection.
const EXIT_TIME: Duration = Duration::from_millis(200);
/// How long a start waits for the controllers to have a leader.
const ELECTION_TIME: Duration = Duration::from_secs(60);
const START_RETRY: Duration = Duration::from_millis(200);
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
const EXPIRED: &str = "the sessions of a gateway that could hold them no longer";
const UNCLEAN: &str = "all sessions, because the compute did not stop cleanly or cannot confirm it";

/// What a handover leaves for the endpoint's next start.
#[derive(Default)]
pub(super) struct Succession {
    /// The compute was started by hand, and so is its successor.
    pub by_hand: Option<Wanted>,
    /// The generation that is about to be reassigned, and since when.
    leaving: Option<(u64, Instant)>,
    /// The options of the previous compute, after the new ones have failed.
    fallback: Option<v1::EndpointOptions>,
    rollback: Option<Rollback>,
}

impl Succession {
    /// The endpoint with the options for its next compute.
    pub fn to_start(&self, mut endpoint: v1::EndpointInfo) -> v1::EndpointInfo {
        if let (Some(options), Some(previous)) = (&mut endpoint.options, &self.fallback) {
            options.settings.retain(|name, _| is_minimum(name));
            options.settings.extend(previous.settings.clone());
            // The next heartbeat applies the stored limits, if that is safe.
            (options.memory_bytes, options.cpu_millis) = (previous.memory_bytes, previous.cpu_millis);
        }
        endpoint
    }

    /// Whether the controllers may still be reassigning the endpoint.
    pub fn is_leaving(&self) -> bool {
        self.leaving
            .is_some_and(|(_, since)| since.elapsed() < REASSIGN_TIME)
    }

    /// The parked sessions would otherwise wake the endpoint on the agent that it is leaving.
    pub fn admit(&self, endpoint: &v1::EndpointInfo) -> Result<(), Status> {
        match self.leaving {
            Some((generation, _)) if generation == endpoint.generation && self.is_leaving() => Err(
                Status::failed_precondition(format!("endpoint {} is moving to another agent", endpoint.name)),
            ),
            _ => Ok(()),
        }
    }
}

/// One survey or hold of all gateways.
struct Round {
    id: u64,
    links: Vec<Link>,
    /// What a stop interrupts although it is no blocker.
    interrupted: Vec<String>,
}

impl Round {
    async fn run(run: &Run, kind: Kind, wait: Duration) -> (Round, Findings) {
        let (links, outdated): (Vec<_>, Vec<_>) = run
            .gateways
            .links()
            .into_iter()
            .partition(|link| link.can_hand_over);
        let mut round = Round {
            id: Handover::encode(kind, wait, run.gateways.next_round()),
            links,
            interrupted: Vec::new(),
        };
        let (mut findings, mut examined) = (Findings::default(), BTreeSet::new());
        if !outdated.is_empty() {
            findings
                .blockers
                .push("the sessions of a gateway that needs an upgrade".to_owned());
        }
        // Clients keep connecting during a survey, so it judges only the backends that are older.
        let older = match kind {
            Kind::Survey => Some(
                run.observe()
                    .await
                    .unwrap_or_default()
                    .clients()
                    .map(|client| client.pid)
                    .collect(),
            ),
            _ => None,
        };
        let limit = wait + EXAMINE_TIME + TRANSIT_TIME;
        for answer in join_all(round.links.iter().map(|link| link.ask(round.id, limit))).await {
            match answer {
                Ok(answer) => {
                    examined.extend(answer.backend_pids);
                    findings.blockers.extend(answer.blockers);
                }
                Err(doubt) => findings.doubts.push(doubt.to_owned()),
            }
        }
        // A gateway with a blocker has already released its clients.
        if findings.doubts.is_empty() && (kind != Kind::Hold || findings.blockers.is_empty()) {
            match round.direct_connections(run, examined, older).await {
                Ok(direct) => findings.blockers.extend(direct),
                Err(doubt) => findings.doubts.push(doubt),
            }
        }
        findings.doubts.extend(round.expiry());
        (round, findings)
    }

    async fn direct_connections(
        &mut self,
        run: &Run,
        examined: BTreeSet<u32>,
        among: Option<BTreeSet<u32>>,
    ) -> Result<Vec<String>, String> {
        let began = Instant::now();
        loop {
            let is_last = began.elapsed() >= EXIT_TIME;
            let mut seen = run.observe().await?;
            self.interrupted = abridge(seen.jobs());
            seen.backends
                .retain(|backend| among.as_ref().is_none_or(|among| among.contains(&backend.pid)));
            let direct = abridge(seen.unexamined(&examined));
            if direct.is_empty() || is_last {
                return Ok(direct);
            }
            sleep(EXIT_TIME / 20).await;
        }
    }

    fn expiry(&self) -> Option<String> {
        self.links
            .iter()
            .any(|link| link.has_objected(self.id))
            .then(|| EXPIRED.to_owned())
    }

    fn release(&self) {
        self.links
            .iter()
            .for_each(|link| link.send(Order::Resume(self.id)));
    }

    /// Returns what else the stop ends.
    async fn park(self) -> Vec<String> {
        self.links
            .iter()
            .for_each(|link| link.send(Order::Suspend(self.id)));
        let doubt = match timeout(HOLD_TIME, join_all(self.links.iter().map(Link::closed))).await {
            Ok(_) => self.expiry(),
            Err(_) => Some("the sessions of a gateway that does not respond".to_owned()),
        };
        self.interrupted.into_iter().chain(doubt).collect()
    }
}

fn abridge(mut all: impl Iterator<Item = String>) -> Vec<String> {
    let mut named: Vec<_> = all.by_ref().take(MAX_REASONS).collect();
    let more = all.count();
    named.extend((more > 0).then(|| format!("{more} more")));
    named
}

/// Stays the same through clean stops. A replica stores nothing, so only its crashes since it came to this agent are known.
pub(super) async fn last_crash(slot: &Slot, run: &Run) -> Option<AsciiMetadataValue> {
    let endpoint = run.endpoint();
    if endpoint.mode() != v1::EndpointMode::Primary {
        let (assignment, ticket) = lock(&slot.state).crashed?;
        return (assignment == (endpoint.id, endpoint.generation)).then(|| ticket.into());
    }
    let (body, ticket) = (
        run.process.admin_get("/v1/status", STATUS_TIMEOUT).await,
        run.awake.borrow().ticket,
    );
    let Some((_, body)) = body.ok().filter(|(status, _)| status.is_success()) else {
        // No other compute has this value, so sessions assume a crash.
        return Some(ticket.into());
    };
    let status: serde_json::Value = serde_json::from_slice(&body).ok()?;
    let lsn: Lsn = status["last_crash_lsn"].as_str()?.parse().ok()?;
    Some(lsn.0.into())
}

/// Tries the binaries and settings of the next compute. Binaries that were replaced in place cannot be rolled back.
async fn check_successor(
    common: Common,
    run: &Run,
    options: v1::EndpointOptions,
    libraries: BTreeMap<String, String>,
) -> anyhow::Result<()> {
    let major = run.monitor.major_version(&options.admin_role).await?;
    let (version, process) = (PgVersion::try_from(major)?, run.process.clone());
    let owner = run.process.access.owner;
    let check = tokio::task::spawn_blocking(move || {
        let pg_bin = process.next_binaries(&common, version);
        let pg_bin = pg_bin.with_context(|| format!("Postgres {major} is no longer installed"))?;
        anyhow::ensure!(
            version_of(&pg_bin)? == version,
            "{} no longer has Postgres {major}",
            pg_bin.display()
        );
        // No rollback brings back a library that was uninstalled.
        let missing = || {
            requirements::refusal(
                owner,
                &pg_bin,
                &libraries,
                &["shared_preload_libraries".to_owned()],
            )
        };
        match settings::refusal_as(owner, &pg_bin, &options.settings.into_iter().collect()).or_else(missing) {
            Some(refusal) => anyhow::bail!("Postgres would not start: {refusal}"),
            None => Ok(()),
        }
    });
    timeout(CHECK_TIMEOUT, check)
        .await
        .context("the Postgres binaries do not respond")??
}

/// `None` if Postgres cannot be asked, which must not prevent a forced move.
async fn read_pending(common: &Common, run: &Run, endpoint: &v1::EndpointInfo) -> Option<Pending> {
    let mut options = common.settings.clone();
    options.extend(
        endpoint
            .options
            .iter()
            .flat_map(|options| &options.settings)
            .map(|(name, value)| format!("{name}={value}")),
    );
    let pending = Pending::read(run, &options).await;
    pending
        .inspect_err(|error| {
            tracing::warn!(
                endpoint = endpoint.name,
                "cannot check the configuration: {error:#}"
            )
        })
        .ok()
}

/// Stops a compute whose sessions are parked, and keeps what a rollback needs. The caller holds `slot.changing`.
async fn stop(agent: &Agent, slot: &Slot, run: &Run, pending: Option<Pending>) {
    let mut configuration = run.process.exit.keep_configuration();
    agent.stop_run(slot).await;
    let rollback = Rollback {
        stopped: Instant::now(),
        timeline: run.endpoint().timeline,
        admin_role: pending.as_ref().map(|_| run.options().admin_role),
        revert: configuration.try_recv().ok().map(|previous| {
            let mut revert = Revert::default();
            revert.previous = previous;
            revert
                .suspects
                .extend(pending.into_iter().flat_map(|pending| pending.suspects));
            revert
        }),
        size: run.process.size,
        is_first_start: false,
    };
    lock(&slot.state).succession.rollback = Some(rollback);
}

/// Does the slow work while the clients are still running.
async fn prepare(
    common: &Common,
    run: &Run,
    endpoint: &v1::EndpointInfo,
    is_move: bool,
    force: bool,
) -> anyhow::Result<()> {
    if !is_move {
        let pending = read_pending(common, run, endpoint).await;
        let libraries = pending.map(|pending| pending.libraries).unwrap_or_default();
        check_successor(
            common.clone(),
            run,
            endpoint.options.clone().unwrap_or_default(),
            libraries,
        )
        .await?;
        super::platform::check_successor(common, run).await?;
    }
    if let Some(pid) = super::hang::frozen_process(&run.process) {
        anyhow::ensure!(
            force,
            "process {pid} of its compute is frozen, which prevents a clean stop; resume it, or use --force, which acts as a crash"
        );
        return Ok(());
    }
    // It only shortens the stop.
    if let Err(error) = run.monitor.checkpoint(&run.options().admin_role).await {
        tracing::warn!(
            endpoint = endpoint.name,
            error = format!("{error:#}"),
            "the checkpoint before a handover failed"
        );
    }
    Ok(())
}

/// Parks the sessions, unless the result is a retry or a refusal. The caller holds `slot.changing`.
async fn attempt(run: &Run, restart: &mut Restart, hold: Kind, began: Instant) -> Step {
    let mut kind = Kind::Survey;
    loop {
        let (round, findings) = Round::run(run, kind, restart.wait()).await;
        match restart.next(began.elapsed(), findings) {
            Step::Hold => kind = hold,
            Step::Stop(ended) => return Step::Stop([ended, round.park().await].concat()),
            step => {
                round.release();
                return step;
            }
        }
    }
}

/// Returns why the compute failed to start. The controller repeats a start that fails for another reason.
async fn start(agent: &Arc<Agent>, name: &str, slot: &Arc<Slot>) -> Option<String> {
    let began = Instant::now();
    loop {
        let status = agent.ensure_running(name, slot, None).await.err()?;
        match status.code() {
            Code::Aborted => return Some(status.message().to_owned()),
            Code::Unavailable if began.elapsed() < ELECTION_TIME => sleep(START_RETRY).await,
            _ => return None,
        }
    }
}

async fn replace(
    agent: Arc<Agent>,
    slot: Arc<Slot>,
    request: v1::HandOverRequest,
    abandoned: CancellationToken,
) -> Result<v1::ComputeReplacement, Status> {
    let (name, is_move) = (&request.endpoint, !request.to_agent.is_empty());
    let refuse = |why: &str| Status::failed_precondition(format!("cannot hand over endpoint {name}: {why}"));
    let mut restart =
        Restart::new(request.force, request.wait_ms, request.timeout_ms).map_err(Status::invalid_argument)?;
    let hold = if request.force { Kind::Force } else { Kind::Hold };
    let endpoint = agent.controllers.resolve(name).await?;
    if let Some(run) = slot.run() {
        prepare(&agent.computes.common, &run, &endpoint, is_move, request.force)
            .await
            .map_err(|error| refuse(&format!("{error:#}")))?;
    }
    let (began, mut replacement) = (Instant::now(), v1::ComputeReplacement::default());
    let (mut crash_before, mut is_unclean, mut sized) = (None, false, None);
    let _changing = loop {
        let changing = slot.changing.lock().await;
        if abandoned.is_cancelled() {
            return Err(refuse("its request has ended"));
        }
        let Some(run) = slot.run() else { break changing };
        let by_hand = run.process.is_pinned().then(|| run.process.wanted());
        if is_move && by_hand.is_some() {
            return Err(refuse(
                "a compute of `lakebed up` or `lakebed compute start` cannot move",
            ));
        }
        let pending = read_pending(&agent.computes.common, &run, &endpoint).await;
        if let Some(pending) = &pending
            && let Some(refusal) = pending.refusal(&run, request.force, is_move).await
        {
            return Err(refuse(&refusal));
        }
        if !is_move {
            crash_before = last_crash(&slot, &run).await;
        }
        match attempt(&run, &mut restart, hold, began).await {
            Step::Stop(ended) => {
                tracing::info!(endpoint = name, ?ended, "sessions parked for a handover");
                (replacement.ended, replacement.previous) = (ended, Some(run.process.options.clone()));
                if !is_move && run.policy().autosize {
                    run.process.cgroup.leave_to_successor();
                    sized = Some(run.clone());
                }
                stop(&agent, &slot, &run, pending).await;
                is_unclean = run.process.info().state() == v1::ComputeState::Failed;
                lock(&slot.state).succession.by_hand = by_hand;
                break changing;
            }
            Step::Retry(delay) => {
                drop(changing);
                sleep(delay).await;
            }
            Step::Refuse(blockers) => {
                return Err(refuse(&format!(
                    "it is blocked by {}; --force ends only these sessions",
                    blockers.join(", ")
                )));
            }
            Step::Hold => unreachable!("an attempt ends after its hold"),
        }
    };
    if is_move {
        lock(&slot.state).succession.leaving = Some((endpoint.generation, Instant::now()));
    } else if let Some(previous) = &replacement.previous {
        replacement.failure = start_or_fall_back(&agent, name, &slot, previous).await;
        match (sized, slot.run()) {
            (Some(last), Some(next)) => super::sizing::inherit(&last, &next),
            (Some(last), None) => last.process.cgroup.take_back(),
            (None, _) => {}
        }
        if let Some(next) = slot.run() {
            is_unclean |= last_crash(&slot, &next).await != crash_before;
        }
    }
    // A moved replica has lost nothing, and its sessions had left before the stop.
    if is_unclean && (!is_move || endpoint.mode() == v1::EndpointMode::Primary) {
        replacement.ended.push(UNCLEAN.to_owned());
    }
    Ok(replacement)
}

/// As [`start`]. The controller reverts the stored options, but the sessions must not depend on its survival.
async fn start_or_fall_back(
    agent: &Arc<Agent>,
    name: &str,
    slot: &Arc<Slot>,
    previous: &v1::EndpointOptions,
) -> Option<String> {
    let mark = |is_first_start| {
        let mut state = lock(&slot.state);
        state.has_reverted_files = false;
        if let Some(rollback) = &mut state.succession.rollback {
            rollback.is_first_start = is_first_start;
        }
    };
    mark(true);
    let failure = start(agent, name, slot).await;
    mark(false);
    let failure = failure?;
    lock(&slot.state).succession.fallback = Some(previous.clone());
    start(agent, name, slot).await;
    let mut state = lock(&slot.state);
    state.succession.fallback = None;
    Some(match state.has_reverted_files {
        true => format!(
            "`lakebed endpoint show {name}` lists the changes of its configuration that were undone; {failure}"
        ),
        false => failure,
    })
}

/// Starts the compute again if its move does not happen. The record of a cancelled move may end before the compute has stopped,
/// and lacks the previous options.
async fn resume_unless_moved(
    agent: Arc<Agent>,
    name: String,
    slot: Arc<Slot>,
    previous: v1::EndpointOptions,
) {
    let leaving = || lock(&slot.state).succession.leaving;
    let Some(own @ (generation, _)) = leaving() else {
        return;
    };
    sleep(REASSIGN_TIME).await;
    let endpoint = agent.controllers.resolve(&name).await;
    if endpoint.is_ok_and(|now| now.generation == generation) {
        let _changing = slot.changing.lock().await;
        // Any start, stop or further attempt since then has changed this.
        if leaving() == Some(own) {
            start_or_fall_back(&agent, &name, &slot, &previous).await;
        }
    }
}

/// A new leader repeats a request whose reply was lost, and needs the previous options for a rollback.
async fn replace_once(
    agent: Arc<Agent>,
    request: Request<v1::HandOverRequest>,
    abandoned: CancellationToken,
) -> Result<v1::ComputeReplacement, Status> {
    let (metadata, _, request) = request.into_parts();
    let id = metadata.get(REQUEST_ID).map(|id| id.as_bytes().to_vec());
    let slot = agent.slot(&request.endpoint);
    let mut last = slot.replaced.lock().await;
    let mut result = match last.clone().filter(|(known, _)| Some(known) == id.as_ref()) {
        Some((_, earlier)) if request.to_agent.is_empty() => return Ok(earlier),
        // A move stops the compute again, because its sessions may have woken it since.
        earlier => earlier.unwrap_or_default().1,
    };
    let moving = (!request.to_agent.is_empty()).then(|| request.endpoint.clone());
    let new = replace(agent.clone(), slot.clone(), request, abandoned).await?;
    (result.previous, result.failure) = (result.previous.or(new.previous), new.failure);
    result.ended.extend(new.ended);
    if let Some((name, previous)) = moving.zip(result.previous.clone()) {
        tokio::spawn(resume_unless_moved(agent, name, slot.clone(), previous));
    }
    // A late request of an earlier handover finds the compute stopped, and must not displace this one's options.
    if result.previous.is_some() {
        *last = id.map(|id| (id, result.clone()));
    }
    Ok(result)
}

#[tonic::async_trait]
impl ComputeRestarts for Service {
    async fn replace_compute(
        &self,
        request: Request<v1::HandOverRequest>,
    ) -> Result<Response<v1::ComputeReplacement>, Status> {
        // No attempt begins after a disconnect: the handover is cancelled, or the next leader asks again.
        let abandoned = CancellationToken::new();
        let _connected = abandoned.clone().drop_guard();
        detached(replace_once(self.0.clone(), request, abandoned))
            .await
            .map(Response::new)
    }
}
