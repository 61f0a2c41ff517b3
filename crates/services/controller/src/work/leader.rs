//! The background work of the member that leads.
//!
//! A new leader first checks that its state is current, against the newest [`backup`] and the nodes' heartbeats. Only then
//! does it manage the cluster: the reconciler, [`repair`], [`residents`], [`maintenance`], [`endpoints`], [`lake`], [`keys`] and [`history`] run until it loses
//! the leadership or learns that it is outdated.

mod ancestors;
pub(crate) mod audit_archive;
pub(crate) mod backup;
mod deletions;
pub(crate) mod drain;
pub(crate) mod endpoints;
mod followers;
mod health;
mod history;
pub(crate) mod keys;
mod lake;
pub(crate) mod limits;
pub(crate) mod look_back;
pub(crate) mod maintenance;
mod members;
pub(crate) mod pressure;
mod repair;
mod residents;
mod set_aside;
mod shard_loads;
mod standby;
mod takeovers;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use lakebed_controller_core::standing::Standing;
use lakebed_placement::{Change, Command, Conditions, Observed, Outcome};
use tokio::task::JoinSet;
use tonic::Status;

use crate::base::controller::work::{BackupStatus, Waiting};
use crate::base::controller::{Controller, PROPOSE_TIMEOUT};
use crate::base::raft_node::log_file::truncation_marker;
use crate::base::wire;
use crate::work::reconciler;
use crate::{lock, random};

/// How often the core is asked what the passage of time requires.
const TICK: Duration = Duration::from_millis(250);

/// Work of the service that runs while this member manages the cluster.
type Task = fn(Arc<Controller>) -> BoxFuture<'static, ()>;

/// Runs until the controller stops.
pub(crate) async fn run(controller: Arc<Controller>, task: Task) {
    let (mut status, ending) = (controller.raft.status(), &controller.ending);
    let (mut checks, mut work) = (JoinSet::new(), JoinSet::new());
    loop {
        let elected = async {
            status
                .wait_for(|status| status.in_charge)
                .await
                .map(|status| status.term)
        };
        let Some(Ok(term)) = ending.run_until_cancelled(elected).await else {
            return;
        };
        controller.replace_core();
        controller.core().standbys.had_no_timeout = controller.raft.had_no_timeout(term);
        controller.standing.send_replace(Standing::Checking);
        controller.metrics.in_charge.set(1);
        checks.spawn(backup::run(controller.clone()));
        checks.spawn(members::run(controller.clone()));
        tokio::select! {
            () = lead(&controller, task, &mut work) => {}
            _ = async { status.wait_for(|status| !status.in_charge || status.term != term).await.is_ok() } => {}
            () = ending.cancelled() => {}
        }
        controller.standing.send_replace(Standing::Follower);
        checks.shutdown().await;
        stop(&controller, &mut work).await;
        controller.replace_core();
        controller.backup.send_replace(BackupStatus::default());
        controller.conditions.send_replace(Conditions::default());
        controller.metrics.rest();
    }
}

async fn stop(controller: &Controller, work: &mut JoinSet<()>) {
    work.shutdown().await;
    controller.observed.send_replace(Observed::default());
    *lock(&controller.waiting) = Waiting::default();
}

/// Keeps the standing and the conditions current, and the work running while the standing allows it.
async fn lead(controller: &Arc<Controller>, task: Task, work: &mut JoinSet<()>) {
    let (mut applied, mut backup) = (controller.raft.status(), controller.backup.subscribe());
    let mut is_log_whole = false;
    loop {
        if let Err(status) = prepare(controller, &mut is_log_whole).await {
            tracing::warn!(
                error = status.message(),
                "cannot prepare the controllers' state; retrying"
            );
            tokio::time::sleep(TICK).await;
            continue;
        }
        let conditions = controller.conditions(&controller.raft.state());
        publish(controller, conditions);
        let standing = controller.judge();
        // A task ends only by a panic.
        if controller.core().is_work_outdated(&standing) || work.try_join_next().is_some() {
            stop(controller, work).await;
            if controller.core().restart_work(&standing) {
                work.spawn(reconciler::run(controller.clone()));
                work.spawn(repair::run(controller.clone()));
                work.spawn(health::probe(controller.clone()));
                work.spawn(health::assess(controller.clone()));
                work.spawn(residents::run(controller.clone()));
                work.spawn(maintenance::run(controller.clone()));
                work.spawn(endpoints::run(controller.clone()));
                work.spawn(task(controller.clone()));
                work.spawn(lake::run(controller.clone()));
                work.spawn(limits::run(controller.clone()));
                work.spawn(followers::run(controller.clone()));
                work.spawn(history::run(controller.clone()));
                work.spawn(ancestors::run(controller.clone()));
                work.spawn(set_aside::run(controller.clone()));
                work.spawn(takeovers::run(controller.clone()));
                work.spawn(audit_archive::run(controller.clone()));
                work.spawn(crate::work::accounting::metrics::run(controller.clone()));
                work.spawn(keys::run(controller.clone()));
                work.spawn(standby::run(controller.clone()));
            }
        }
        if matches!(standing, Standing::NeedsRecovery(_)) && controller.needs_recovery().is_none() {
            controller.publish_standing(Standing::Checking);
            if controller.confirm_leadership().await.is_err() {
                tokio::time::sleep(TICK).await;
                continue;
            }
        }
        controller.publish_standing(standing);
        tokio::select! {
            Ok(()) = applied.changed() => {}
            Ok(()) = backup.changed() => {}
            () = tokio::time::sleep(TICK) => {}
        }
    }
}

fn publish(controller: &Controller, conditions: Conditions) {
    controller.conditions.send_if_modified(|known| {
        for (node, condition) in &conditions.0 {
            match (known.of(*node).is_down(), condition.is_down()) {
                (false, true) => tracing::warn!(%node, "node is down: it sends no heartbeats"),
                (true, false) => tracing::info!(%node, "node is up again"),
                _ => {}
            }
        }
        let down = conditions
            .0
            .values()
            .filter(|condition| condition.is_down())
            .count();
        controller.metrics.nodes_down.set(down as i64);
        std::mem::replace(known, conditions) != *known
    });
}

/// The commands that precede all other work.
async fn prepare(controller: &Controller, is_log_whole: &mut bool) -> Result<(), Status> {
    let is_new = controller.raft.state().nodes.is_empty();
    let is_current = matches!(controller.judge(), Standing::Active(_));
    if is_new || is_current {
        controller.finish_upgrade().await?;
    }
    if !*is_log_whole && is_current && controller.raft.state().cluster.is_some() {
        let marker = truncation_marker(&controller.config.data_dir.join("raft/log"));
        if marker.exists() {
            controller.change(Change::SkipGenerations).await?;
            std::fs::remove_file(&marker)
                .map_err(|error| Status::internal(format!("{}: {error}", marker.display())))?;
        }
        *is_log_whole = true;
    }
    Ok(())
}

impl Controller {
    /// The standing of a leader, by what it knows now.
    pub(crate) fn judge(&self) -> Standing {
        let backup = self.backup.borrow().clone();
        self.decide(|core, state| {
            // A recovery may have replaced that state.
            let objection = backup.objection.filter(|(_, epoch)| *epoch == state.epoch());
            core.judge(
                state,
                objection.map(|(reason, _)| reason),
                backup.store.as_deref(),
                backup.checked,
            )
        })
    }

    fn publish_standing(&self, standing: Standing) {
        self.metrics
            .needs_recovery
            .set(matches!(standing, Standing::NeedsRecovery(_)).into());
        self.standing.send_if_modified(|known| {
            if let (Standing::NeedsRecovery(reason), false) =
                (&standing, matches!(known, Standing::NeedsRecovery(_)))
            {
                tracing::error!("{reason}");
            }
            std::mem::replace(known, standing) != *known
        });
    }

    /// Raises the state to the newest format once every node runs this release.
    pub(crate) async fn finish_upgrade(&self) -> Result<(), Status> {
        let is_due =
            self.decide(|core, state| state.cluster.is_none() && core.nodes.not_upgraded(state).is_empty());
        if is_due { self.initialize().await } else { Ok(()) }
    }

    pub(crate) async fn initialize(&self) -> Result<(), Status> {
        let id = random::id().map_err(|error| Status::internal(error.to_string()))?;
        let cluster = format!("{:032x}", u128::from_be_bytes(id));
        let outcome = self
            .raft
            .propose(
                Command::Initialize {
                    cluster: cluster.clone(),
                },
                PROPOSE_TIMEOUT,
            )
            .await;
        if outcome.map_err(wire::not_proposed)? == Outcome::Applied {
            tracing::info!(
                cluster,
                "cluster initialized; earlier releases can no longer open the controllers' directories"
            );
        }
        Ok(())
    }
}
