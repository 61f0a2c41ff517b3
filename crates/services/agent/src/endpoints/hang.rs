//! Kills a compute that hangs. It then restarts as after a crash, so a wrong verdict loses no commit.

mod detector;
mod probes;
mod threads;

use std::sync::Arc;
use std::time::{Duration, Instant};

use lakebed_proto::reason::Reason;
use prometheus_client::metrics::counter::Counter;
use tonic::{Code, Status};

use self::detector::{Detector, INTERVAL, Part, Verdict};
use self::probes::Probes;
use super::Slot;
use super::run::Run;
use crate::computes::{Process, as_user};
use crate::lock;
use crate::tasks::Task;

/// A hang is reported for this long, and a second one within it is blamed on the host.
const RECENT: Duration = Duration::from_secs(600);
const MAX_LOGGED_TASKS: usize = 64;

/// The hangs of one endpoint on this agent.
#[derive(Default)]
pub(super) struct Hangs {
    suspect: Option<Part>,
    last: Option<(Instant, Part)>,
    /// The compute that was killed, until the next start.
    killed: Option<Arc<Process>>,
}

impl Hangs {
    fn is_recent(&self) -> bool {
        self.last.is_some_and(|(at, _)| at.elapsed() < RECENT)
    }

    pub fn awaits_restart(&self) -> bool {
        self.killed.as_ref().is_some_and(|process| !process.is_stopping())
    }

    /// For the controllers.
    pub fn reason(&self) -> Option<Reason> {
        (self.suspect.is_some() || self.is_recent()).then_some(Reason::ComputeHung)
    }

    pub fn notices(&self) -> impl Iterator<Item = String> {
        let suspect = self
            .suspect
            .map(|part| format!("its compute seems to hang: {}", part.symptom()));
        let last = self.last.map(|(at, part)| {
            let minutes = at.elapsed().as_secs() / 60;
            format!(
                "a compute hung and was killed {minutes} min ago: {}",
                part.symptom()
            )
        });
        suspect.into_iter().chain(last)
    }
}

/// Watches a compute until it exits or is no longer the endpoint's.
pub(super) async fn watch(slot: Arc<Slot>, run: Arc<Run>, kills: Counter) {
    let process = &run.process;
    let Some(sidecar) = process.cgroup.roots().first().copied().and_then(Task::find) else {
        return;
    };
    let hung = run
        .over
        .run_until_cancelled(until_hung(&slot, &run, sidecar))
        .await;
    lock(&slot.state).hangs.suspect = None;
    let Some((part, timeout)) = hung else { return };
    let message = format!(
        "the compute hung and was killed: {} for {timeout:?}",
        part.symptom()
    );
    let waits = tokio::task::block_in_place(|| as_user(process.access.owner, || wait_states(sidecar)));
    tracing::error!(
        endpoint = run.endpoint().name,
        waits = waits.unwrap_or_default(),
        "{message}"
    );
    kills.inc();
    let hangs = &mut lock(&slot.state).hangs;
    let reason = match hangs.is_recent() {
        true => Reason::HostFailure,
        false => Reason::ComputeHung,
    };
    (hangs.last, hangs.killed) = (Some((Instant::now(), part)), Some(process.clone()));
    process.exit.kill(reason.error(message));
}

async fn until_hung(slot: &Slot, run: &Arc<Run>, sidecar: Task) -> (Part, Duration) {
    loop {
        // Also keeps the first probes from delaying a wake.
        tokio::time::sleep(INTERVAL / 2).await;
        let (mut probes, mut detector) = (Probes::new(run.clone(), sidecar), Detector::default());
        while let Some(timeout) = run.policy().hang_timeout() {
            let suspect = match detector.judge(probes.round().await, timeout) {
                Verdict::Healthy => None,
                Verdict::Suspect(part) => Some(part),
                Verdict::Hung(part) => return (part, timeout),
            };
            lock(&slot.state).hangs.suspect = suspect;
        }
        lock(&slot.state).hangs.suspect = None;
    }
}

/// The ID of a process of the compute that a signal or a debugger has stopped.
pub(super) fn frozen_process(process: &Process) -> Option<u32> {
    let sidecar = process.cgroup.roots().first().copied().and_then(Task::find)?;
    let all = tokio::task::block_in_place(|| sidecar.tree());
    all.into_iter().find(Task::is_stopped).map(|task| task.id)
}

/// Each thread's ID, state and wait channel. Those that do not just sleep come first.
fn wait_states(sidecar: Task) -> String {
    let mut tasks: Vec<_> = sidecar.tree().iter().flat_map(Task::threads).collect();
    tasks.sort_by_key(|task| task.state == 'S');
    Vec::from_iter(tasks.iter().take(MAX_LOGGED_TASKS).map(Task::to_string)).join(", ")
}

/// Prepares the start that follows a kill. Fails if the host is blamed and the controllers move the endpoint. The caller holds
/// `slot.changing`.
pub(super) async fn before_start(slot: &Slot) -> Result<(), Status> {
    let killed = lock(&slot.state).hangs.killed.take();
    let Some(killed) = killed.filter(|process| !process.is_stopping()) else {
        return Ok(());
    };
    if killed.is_pinned() {
        lock(&slot.state).succession.by_hand = Some(killed.wanted());
    } else if killed.reason() == Reason::HostFailure {
        let status = |code| Reason::HostFailure.status(code, killed.info().message);
        lock(&slot.state).failure = Some((Instant::now(), status(Code::Aborted)));
        if slot.is_moved().await {
            return Err(status(Code::FailedPrecondition));
        }
        lock(&slot.state).failure = None;
    }
    Ok(())
}
