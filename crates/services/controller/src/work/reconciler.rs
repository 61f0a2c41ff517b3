//! Drives the nodes toward what the state says.
//!
//! ```text
//!  state, observed ─► plan ─► due steps ─► tasks: call a node, propose what it confirmed ─► state, observed
//! ```
//!
//! The [scheduler](lakebed_placement::reconcile) makes the decisions. This module runs its steps and reports on them.

mod call;
pub(crate) mod keys;
mod label;
mod uploaded;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use lakebed_controller_core::steps::{self, Effects};
use lakebed_placement::plan::Action;
use lakebed_placement::reconcile::{Completion, Plans, Scheduler, Step, due};
use lakebed_placement::{Call, Command, Intent, NodeRole, Observed};
use lakebed_proto::v1;
use lakebed_types::TimelineId;
use lakebed_types::fence::FencingToken;
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;

use crate::base::controller::work::Waiting;
use crate::base::controller::{Controller, PROPOSE_TIMEOUT};
use crate::base::environment::{self, unix_micros};
use crate::lock;
pub(crate) use call::{CallError, Progress};

/// Steps that failed or are under way, as shown to people.
const MAX_WAITING_SHOWN: usize = 100;

const MAX_PROGRESS_SHOWN: usize = 1000;

const SLOW_PLAN: Duration = Duration::from_millis(2);

struct Reconciler {
    controller: Arc<Controller>,
    scheduler: Scheduler<CallError>,
    plans: Plans,
    running: JoinSet<(Step, Completion<CallError>)>,
    origin: Instant,
}

/// Runs while this member manages the cluster.
pub(crate) async fn run(controller: Arc<Controller>) {
    let mut reconciler = Reconciler {
        controller: controller.clone(),
        scheduler: Scheduler::default(),
        plans: Plans::default(),
        running: JoinSet::new(),
        origin: Instant::now(),
    };
    let (mut status, mut conditions) = (controller.raft.status(), controller.conditions.subscribe());
    loop {
        while let Some(finished) = reconciler.running.try_join_next() {
            reconciler.finish(finished);
        }
        status.mark_unchanged();
        let began = Instant::now();
        let pause = reconciler.start_steps();
        if pause == Some(Duration::ZERO) {
            tokio::task::yield_now().await;
            continue;
        }
        // Planning blocks the log. In a large tenant, a plan therefore lasts for as long as it took.
        if began.elapsed() > SLOW_PLAN && reconciler.continue_plan(began.elapsed()).await {
            continue;
        }
        tokio::select! {
            Ok(()) = status.changed() => {}
            Ok(()) = conditions.changed() => {}
            Some(finished) = reconciler.running.join_next() => reconciler.finish(finished),
            () = tokio::time::sleep(pause.unwrap_or(Duration::MAX)) => {}
        }
    }
}

impl Reconciler {
    /// Starts what is due, and returns how soon something else becomes due.
    fn start_steps(&mut self) -> Option<Duration> {
        let (started, deadline) = self.plan();
        let now = self.origin.elapsed();
        // The runtime begins with the task that it was given last, and that is to be the first step: shards, which take longest.
        for step in started.into_iter().rev() {
            self.spawn(step);
        }
        self.show_waiting();
        self.scheduler.next_retry(now).into_iter().chain(deadline).min()
    }

    fn spawn(&mut self, step: Step) {
        let controller = self.controller.clone();
        self.running.spawn(async move {
            let completion = steps::complete(&StepEffects(&controller), &step).await;
            (step, completion)
        });
    }

    /// Gathers results, and starts the steps that need no new plan. Returns whether any step has ended.
    async fn continue_plan(&mut self, duration: Duration) -> bool {
        let (end, mut has_results) = (Instant::now() + duration, false);
        loop {
            let finished = tokio::select! {
                biased;
                () = tokio::time::sleep_until(end) => return has_results,
                Some(finished) = self.running.join_next() => finished,
            };
            has_results = true;
            match finished {
                Ok((step, completion)) => {
                    self.report(&step.intent, &completion);
                    let now = self.origin.elapsed();
                    if let Some(next) = self.scheduler.finish_and_continue(step, completion, now) {
                        self.spawn(next);
                    }
                }
                Err(error) => self.finish(Err(error)),
            }
        }
    }

    fn plan(&mut self) -> (Vec<Step>, Option<Duration>) {
        let controller = &self.controller;
        let raft = controller.raft_status();
        controller.metrics.applied_index.set(gauge(raft.applied));
        controller.metrics.term.set(gauge(raft.term));
        let conditions = controller.conditions.borrow().clone();
        let state = controller.raft.applied();
        let addresses: BTreeSet<&str> = state.nodes.values().map(|node| node.address.as_str()).collect();
        controller.nodes.keep(&addresses);
        let now = (unix_micros(), self.origin.elapsed());
        let (mut started, mut pause) = (Vec::new(), None);
        // Nobody waits for something to be forgotten.
        controller.observed.send_if_modified(|observed| {
            (started, pause) =
                self.plans
                    .update(&mut self.scheduler, state.parts(), (observed, &conditions), now);
            false
        });
        if pause != Some(Duration::ZERO) {
            environment::current().audit(&|| {
                let mut observed = controller.observed.borrow().clone();
                observed.prune(&state);
                let full = BTreeSet::from_iter(due(&state, &observed, &conditions, now.0).0);
                let own = BTreeSet::from_iter(self.scheduler.planned().cloned());
                (own != full).then(|| format!("the plans differ in {:?}", &own ^ &full))
            });
        }
        let metrics = &controller.metrics;
        metrics.nodes.set(gauge(state.nodes.len()));
        metrics.tenants.set(gauge(state.tenants.len()));
        metrics.timelines.set(gauge(state.index.timelines()));
        metrics.safekeepers_changing.set(gauge(self.plans.changing()));
        (started, pause)
    }

    fn finish(&mut self, finished: Result<(Step, Completion<CallError>), JoinError>) {
        match finished {
            Ok((step, completion)) => {
                self.report(&step.intent, &completion);
                self.scheduler.finish(step, completion, self.origin.elapsed());
            }
            Err(error) => {
                // A panic in a step. Which lane it held is not known, so all steps begin anew.
                tracing::error!(%error, "a step of the reconciler failed");
                (self.running, self.scheduler, self.plans) = Default::default();
            }
        }
    }

    fn report(&self, intent: &Intent, completion: &Completion<CallError>) {
        let metrics = &self.controller.metrics;
        let (Completion::Incomplete(reason) | Completion::Unanswered(reason)) = completion else {
            metrics.calls.inc();
            return;
        };
        let is_in_progress = matches!(reason, CallError::UnderWay(_));
        match is_in_progress {
            true => metrics.calls.inc(),
            false => metrics.call_failures.inc(),
        };
        let (step, error) = (call::describe(intent), reason.to_string());
        // Once per reason; the pauses in between are short.
        match self.scheduler.retries().get(intent) {
            Some(before) if before.reason.to_string() == error => {
                tracing::debug!(step, error, "still not done")
            }
            _ if is_in_progress => tracing::info!(step, "reconciler step is in progress on the node"),
            _ => tracing::warn!(step, error, "reconciler step failed; retrying"),
        }
    }

    fn show_waiting(&self) {
        let retries = self.scheduler.retries();
        self.controller.metrics.waiting.set(gauge(retries.len()));
        let lines = retries.iter().map(|(intent, retry)| {
            format!(
                "{}: {}",
                call::describe(intent),
                describe_retry(&retry.reason, retry.attempts)
            )
        });
        let progress = retries
            .iter()
            .filter_map(|(intent, retry)| match (intent, &retry.reason) {
                (Intent::Call(call), CallError::UnderWay(progress)) => Some(step_progress(call, progress)),
                _ => None,
            });
        *lock(&self.controller.waiting) = Waiting {
            lines: lines.take(MAX_WAITING_SHOWN).collect(),
            labels: retries.keys().take(MAX_WAITING_SHOWN).map(label::of).collect(),
            progress: progress.take(MAX_PROGRESS_SHOWN).collect(),
        };
    }
}

fn gauge(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

fn describe_retry(reason: &CallError, attempts: u32) -> String {
    match reason {
        CallError::UnderWay(progress) => format!("{reason} ({progress})"),
        _ => format!("{reason} (tried {attempts} times)"),
    }
}

fn step_progress(call: &Call, progress: &Progress) -> v1::StepProgress {
    let timeline = match &call.action {
        Action::DetachOnShard { timeline, .. } => timeline.0.to_vec(),
        _ => Vec::new(),
    };
    v1::StepProgress {
        tenant: call.tenant.0.to_vec().into(),
        timeline: timeline.into(),
        done: progress.done,
        total: progress.known,
        unit: progress.of.to_owned(),
    }
}

struct StepEffects<'a>(&'a Controller);

impl Effects for StepEffects<'_> {
    type Error = CallError;

    async fn await_backup(&self) -> Result<(), CallError> {
        let is_stored = self.0.is_irrevocable().await;
        is_stored.then_some(()).ok_or(CallError::NotBackedUp)
    }

    async fn prepare(&self, intent: &Intent) -> Result<(), CallError> {
        match intent {
            Intent::Propose(Command::TimelineReady { tenant, timeline, .. }) => {
                crate::base::inheritance::inherit_from_parent(self.0, *tenant, *timeline).await?
            }
            Intent::Propose(Command::BranchDetached { tenant, timeline }) => {
                uploaded::wait(self.0, *tenant, Some(*timeline)).await
            }
            Intent::Call(Call {
                tenant,
                action: Action::RetireShard { .. },
                ..
            }) => uploaded::wait(self.0, *tenant, None).await,
            _ => {}
        }

        match intent {
            Intent::Call(call) => keys::precede(self.0, call).await,
            Intent::Propose(_) => Ok(()),
        }
    }

    async fn call(&self, call: &Call, token: FencingToken) -> Result<Vec<TimelineId>, CallError> {
        let executed = call::execute(self.0, call, token).await;
        executed.inspect(|_| tracing::info!(step = call::describe(&Intent::Call(call.clone())), "done"))
    }

    async fn propose(&self, command: Command) -> Result<(), CallError> {
        Ok(self.0.raft.propose(command, PROPOSE_TIMEOUT).await.map(drop)?)
    }

    async fn leads(&self) -> bool {
        self.0.raft.read_barrier(PROPOSE_TIMEOUT).await.is_ok() && self.0.raft_status().in_charge
    }

    fn observe(&self, change: impl FnOnce(&mut Observed)) {
        self.0.observed.send_modify(change);
    }
}

/// What a node is called in texts for people.
fn role_text(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Safekeeper => "safekeeper",
        NodeRole::Pageserver => "pageserver",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_under_way_is_told_with_its_progress_and_reads_the_same_each_time() {
        let progress = |done| Progress {
            done,
            known: 10,
            of: "pages",
        };
        let error = |done| CallError::UnderWay(progress(done));
        // Otherwise each look would be logged.
        assert_eq!(error(3).to_string(), error(4).to_string());
        assert_eq!(describe_retry(&error(3), 7), "it is under way (3 of 10 pages)");
        let failed = CallError::AllStopped;
        assert_eq!(describe_retry(&failed, 7), format!("{failed} (tried 7 times)"));
    }
}
