//! Takes the steps of every running operation.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use lakebed_controller_core::operations::{self as core, Action, Report, Step};
use lakebed_placement::operation::{Operation, OperationId};
use lakebed_placement::records::BranchRef;
use lakebed_proto::v1::BranchState;
use lakebed_types::TimelineId;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::journal::Journal;
use super::{computes, decide, follow, get, handover, isolation, passwords, upgrade};
use crate::base::controller::{Controller, PROPOSE_TIMEOUT};
use crate::base::raft_node::ProposeError;
use crate::base::{Result, wire};
use crate::work::Views;
use crate::work::leader::maintenance::fence;

const POLL: Duration = Duration::from_millis(100);

/// An undeleted branch may bring back what an earlier leader left unfinished.
const ADOPTION_INTERVAL: Duration = Duration::from_secs(1);

/// Nodes that take longer to create a timeline are reported as an obstacle.
const SLOW_CREATION: Duration = Duration::from_secs(5);

/// Runs while this member manages the cluster.
pub(crate) async fn run(controller: Arc<Controller>) {
    let journal = Journal::of(&controller);
    // The driver may have been restarted within its term.
    if controller.operations(|view| view.running().next().is_some()) {
        flush(&controller).await;
    }
    let (mut drivers, mut driven) = (FuturesUnordered::new(), BTreeSet::new());
    let (mut ticks, mut scanned) = (tokio::time::interval(ADOPTION_INTERVAL), None);
    loop {
        let new = || {
            controller.operations(|view| {
                view.running()
                    .map(|found| found.id)
                    .find(|id| !driven.contains(id))
            })
        };
        tokio::select! {
            Some(id) = drivers.next() => drop(driven.remove(&id)),
            Some(id) = journal.wait_for(new) => {
                driven.insert(id);
                drivers.push(drive(journal, id));
            }
            _ = ticks.tick() => {
                let applied = controller.raft_status().applied;
                if scanned.replace(applied) != Some(applied) {
                    journal.adopt();
                }
            }
        }
    }
}

/// Waits until a proposal that had no answer is applied or lost.
async fn flush(controller: &Controller) {
    while controller.raft.flush(PROPOSE_TIMEOUT).await.is_err() {
        sleep(POLL).await;
    }
}

async fn drive(journal: Journal<'_>, id: OperationId) -> OperationId {
    let (controller, mut pause) = (journal.controller, computes::Pause::default());
    while let Some((operation, step)) = decide(controller, |context| {
        let operation = context.view.get(id).filter(|found| found.is_running())?;
        Some((operation.clone(), core::next(context, operation)))
    }) {
        let proposed = match step {
            Step::Store(change) => journal.store(*change).await.map(drop),
            Step::Propose(effect) => journal.propose(*effect).await.map(drop),
            Step::Act(action) => {
                let has_left = || {
                    controller
                        .operations(|view| view.get(id).is_none_or(|now| now.phase != operation.phase))
                        .then_some(())
                };
                let result = tokio::select! {
                    result = Box::pin(act(journal, &operation, action, &mut pause)) => result,
                    Some(()) = journal.wait_for(has_left) => continue,
                };
                conclude(journal, &operation, |context, now| {
                    Some(core::after(context, now, result.clone()))
                })
                .await;
                continue;
            }
            _ => {
                controller.waiters.attempted(id);
                sleep(operation.obstacle.as_ref().map_or(POLL, |_| ADOPTION_INTERVAL)).await;
                continue;
            }
        };
        let Err(error) = proposed else { continue };
        let status = wire::not_proposed(error.clone());
        match error {
            ProposeError::Rejected(rejection) => {
                conclude(journal, &operation, |context, now| {
                    core::rejected(context, now, &rejection, &status)
                })
                .await;
            }
            ProposeError::Unstorable(_) => {
                conclude(journal, &operation, |context, now| {
                    Some(core::after(context, now, Err(status.clone())))
                })
                .await;
            }
            _ => drop(tokio::join!(flush(controller), sleep(POLL))),
        }
    }
    if let Ok(ended) = get(controller, id) {
        let (branch, kind, has_failed) = (&ended.branch, ended.kind.name(), ended.failure.is_some());
        tracing::info!(%id, kind, tenant = %branch.tenant, branch = %branch.name, has_failed, "operation ended");
    }
    id
}

/// Stores the result of a step, unless the operation has left its phase. Pauses if the step has to be repeated.
async fn conclude(
    journal: Journal<'_>,
    operation: &Operation,
    result: impl Fn(core::Context<'_>, &Operation) -> Option<Operation>,
) {
    let (controller, id) = (journal.controller, operation.id);
    let edit = |context: core::Context<'_>, now: &Operation| {
        Ok((now.phase == operation.phase)
            .then(|| result(context, now))
            .flatten())
    };
    while journal.revise(id, edit).await.is_err() && get(controller, id).is_ok() {
        sleep(POLL).await;
    }
    let Ok(now) = get(controller, id) else { return };
    let Some(obstacle) = &now.obstacle else { return };
    if now.obstacle != operation.obstacle {
        tracing::warn!(%id, phase = %now.phase, error = obstacle.message, "an operation cannot continue; retrying");
    }
    controller.waiters.attempted(id);
    let is_due = || {
        let has_news = decide(controller, |context| {
            context.view.get(id) != Some(&now) || core::interruption(context, &now).is_some()
        });
        (has_news || controller.waiters.want_attempt(id)).then_some(())
    };
    let _ = tokio::join!(
        timeout(core::retry_pause(&now), journal.wait_for(is_due)),
        sleep(POLL)
    );
}

async fn act(
    journal: Journal<'_>,
    operation: &Operation,
    action: Action,
    pause: &mut computes::Pause,
) -> Result<Report> {
    let (controller, branch) = (journal.controller, &operation.branch);
    match action {
        Action::Pause => {
            return computes::pause(controller, branch, pause)
                .await
                .map(Report::Primary);
        }
        Action::Stop => computes::stop(controller, branch, operation.primary).await?,
        Action::Fence => {
            let fenced = fence(controller, (branch.tenant, branch.timeline), None).await;
            fenced.map_err(|error| Status::unavailable(format!("cannot fence the branch: {error:#}")))?;
        }
        Action::Upgrade { import_as, timeout } => {
            return upgrade::run(journal, operation, import_as, timeout).await;
        }
        Action::Place(endpoint) => drop(controller.place_endpoint(endpoint.as_str()).await?),
        Action::KeepIsolation(name) => return isolation::keep(journal, branch, &name).await,
        Action::PrepareSwitch(target) => return upgrade::prepare_switch(journal, operation, target).await,
        Action::AwaitTimeline(target) => await_timeline(controller, branch, target).await?,
        Action::Activate(target, name) => isolation::activate(journal, branch.tenant, target, &name).await?,
        Action::CopyPasswords(endpoint) => {
            return passwords::copy(controller, operation, &endpoint)
                .await
                .map(Report::Notices);
        }
        Action::Start(endpoint, limit) => computes::start(controller, &endpoint, limit).await?,
        Action::Analyze(endpoint, limit) => upgrade::analyze(controller, &endpoint, limit).await?,
        Action::Follow(call) => return follow::act(journal, operation, call).await,
        Action::Adopt(own) => return super::adoption::act(controller, operation, &own).await,
        Action::Handover(call) => return handover::act(controller, call).await,
        action => return Err(Status::internal(format!("no code carries out {action:?}"))),
    }
    Ok(Report::Done)
}

async fn await_timeline(controller: &Controller, branch: &BranchRef, target: TimelineId) -> Result<()> {
    let views = Views::of(controller);
    if let Ok(result) = timeout(SLOW_CREATION, views.active_branch(branch.tenant, target)).await {
        return result.map(drop);
    }
    // Only the backup of the state may be slow, and later steps wait for that.
    if views.timeline_info(branch.tenant, target).await?.state() == BranchState::Active {
        return Ok(());
    }
    Err(Status::deadline_exceeded(format!(
        "branch '{}' is recorded but not ready, because a pageserver or a quorum of safekeepers has yet to create it; \
         work continues in the background, see `lakebed status`",
        branch.name
    )))
}
