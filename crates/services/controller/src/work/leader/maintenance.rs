//! Acts as the proposer of a branch without a compute: to complete a change of its safekeepers, or to establish its last
//! commits after its compute has crashed.
//!
//! That would fence a compute that has yet to connect to the safekeepers. So it starts only on a timeline that has been quiet, and
//! stops before a compute's request is answered.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use lakebed_control_client::Named;
use lakebed_controller_core::writers::QUIET;
use lakebed_placement::index::Agenda;
use lakebed_placement::{State, Timeline, TimelineState};
use lakebed_types::{Lsn, TenantId, Term, TimelineId};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::base::controller::Controller;
use crate::base::environment::{self, Proposer};
use crate::base::in_use::Members;
use crate::lock;

/// Proposers at a time. Each has a thread.
const MAX_RUNNING: usize = 16;

const LOOK: Duration = Duration::from_millis(200);

/// A proposer that has not finished its change by then makes room for others, and is started again.
const TURN: Duration = Duration::from_secs(600);

/// How long an election, and telling the safekeepers its result, may take.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);

type Name = (TenantId, TimelineId);

/// Notes a compute's request, and stops the maintenance of its timeline.
pub(crate) fn yield_to_compute(controller: &Controller, timeline: TimelineId) {
    controller.core().writers.saw(timeline);
    if let Some(claim) = lock(&controller.maintenance.0).remove(&timeline) {
        claim.cancel();
    }
}

fn claim(controller: &Controller, timeline: TimelineId) -> Option<CancellationToken> {
    let mut claims = lock(&controller.maintenance.0);
    claims.retain(|_, claim| !claim.is_cancelled());
    let is_free = controller.core().writers.is_quiet(timeline) && !claims.contains_key(&timeline);
    is_free.then(|| claims.entry(timeline).or_default().clone())
}

fn find(state: &State, (tenant, timeline): Name) -> Option<&Timeline> {
    state
        .timeline(tenant, timeline)
        .filter(|found| found.state == TimelineState::Active)
}

pub(super) async fn run(controller: Arc<Controller>) {
    let (mut applied, mut tasks, mut running) = (controller.raft.status(), JoinSet::new(), BTreeSet::new());
    let mut agenda = Agenda::default();
    loop {
        applied.mark_unchanged();
        let changing: Vec<(Name, bool)> = {
            let state = controller.raft.applied();
            let tenants = agenda.select(state.parts(), |_, it| {
                it.timelines.values().any(Timeline::is_changing)
            });
            let all = tenants
                .iter()
                .flat_map(|(tenant, it)| it.timelines.iter().map(|(id, found)| (*tenant, *id, found)));
            let changing =
                all.filter(|(_, _, found)| found.state == TimelineState::Active && found.is_changing());
            let is_there = |node| !controller.condition(node).is_down();
            changing
                .map(|(tenant, id, found)| ((tenant, id), found.safekeepers.is_quorum(is_there)))
                .collect()
        };
        for &(name, has_quorum) in &changing {
            let has_compute = controller.core().writers.was_seen(name.1, QUIET);
            if has_quorum && !has_compute && running.len() < MAX_RUNNING && running.insert(name) {
                let controller = controller.clone();
                tasks.spawn(async move {
                    if let Err(error) = complete_change(&controller, name).await {
                        tracing::debug!(timeline = %name.1, error = format!("{error:#}"), "a membership change is not complete yet");
                        sleep(QUIET).await;
                    }
                    name
                });
            }
        }
        sleep(LOOK).await;
        while let Some(finished) = tasks.try_join_next() {
            running.remove(&finished.expect("maintenance does not panic"));
        }
        if changing.is_empty() && running.is_empty() && applied.changed().await.is_err() {
            return;
        }
    }
}

async fn complete_change(controller: &Controller, name: Name) -> anyhow::Result<()> {
    let is_changing = || find(&controller.raft.state(), name).is_some_and(Timeline::is_changing);
    let work = async |proposer: Box<dyn Proposer>| {
        while is_changing() && !proposer.has_lost() {
            sleep(LOOK).await;
        }
    };
    timeout(TURN, as_proposer(controller, name, work)).await?
}

/// Makes the safekeepers learn of commits that a crashed compute did not live to report.
///
/// # Errors
/// A compute is running or starting, or there is no quorum.
pub(crate) async fn recover_commits(controller: &Controller, name: Name) -> anyhow::Result<()> {
    let recover = as_proposer(controller, name, async |proposer: Box<dyn Proposer>| {
        proposer.told().await
    });
    timeout(RECOVERY_TIMEOUT, recover).await?
}

/// As [`win_term`], and tells the safekeepers the commit LSN. Returns the end of the WAL.
pub(crate) async fn fence(controller: &Controller, name: Name, floor: Option<Term>) -> anyhow::Result<Lsn> {
    let proposer = win_term(controller, name, floor).await?;
    // A branch point checks for itself that all commits are known.
    let _ = timeout(RECOVERY_TIMEOUT, proposer.told()).await;
    Ok(proposer.start_lsn())
}

/// As [`fence`], but tells the safekeepers in the background, until a later writer is elected.
pub(crate) async fn fence_quickly(controller: &Controller, name: Name, floor: Term) -> anyhow::Result<Lsn> {
    let proposer = win_term(controller, name, Some(floor)).await?;
    let head = proposer.start_lsn();
    tokio::spawn(async move { timeout(RECOVERY_TIMEOUT, proposer.told()).await });
    Ok(head)
}

/// Wins a term, so that no compute that has started can commit any more, even one that is frozen or cut off.
/// With a `floor`, it stands only for the next term. The end of the WAL is then final.
async fn win_term(
    controller: &Controller,
    name: Name,
    floor: Option<Term>,
) -> anyhow::Result<Box<dyn Proposer>> {
    // Other maintenance would compete for the term.
    yield_to_compute(controller, name.1);
    timeout(
        RECOVERY_TIMEOUT * if floor.is_some() { 1 } else { 4 },
        elect(controller, name, floor),
    )
    .await?
}

async fn elect(
    controller: &Controller,
    (tenant, timeline): Name,
    floor: Option<Term>,
) -> anyhow::Result<Box<dyn Proposer>> {
    let named = Named {
        controllers: vec![controller.own_address().to_string()],
        tenant: tenant.to_string(),
        name: timeline.to_string(),
    };
    environment::current().elect(named, floor).await
}

/// Runs `work` as the timeline's proposer, unless a compute has it or asks for it meanwhile.
async fn as_proposer<F: Future<Output = ()>>(
    controller: &Controller,
    name: Name,
    work: impl FnOnce(Box<dyn Proposer>) -> F,
) -> anyhow::Result<()> {
    let ensure_unused = || async {
        let members = {
            let state = controller.raft.state();
            Members::of(
                &state,
                name.0,
                (name.1, find(&state, name).context("the branch is not active")?),
            )
        };
        anyhow::ensure!(
            !members
                .have_proposer(&controller.nodes)
                .await
                .map_err(|reasons| anyhow!(reasons))?,
            "a compute is connected"
        );
        Ok(())
    };
    ensure_unused().await?;
    let deadline = Instant::now() + 2 * QUIET;
    let claim = loop {
        match claim(controller, name.1) {
            Some(claim) => break claim,
            None if Instant::now() < deadline => sleep(LOOK).await,
            None => anyhow::bail!("a compute is starting"),
        }
    };
    let _release = claim.clone().drop_guard();
    let maintain = async {
        ensure_unused().await?;
        work(elect(controller, name, None).await?).await;
        Ok(())
    };
    claim
        .run_until_cancelled(maintain)
        .await
        .context("a compute is starting")?
}
