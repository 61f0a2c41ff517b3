//! Carries out what the core [plans](plan) for followers, one piece of work at a time for each.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use lakebed_controller_core::followers::{Work, plan};
use lakebed_placement::followers::{Edit, Follower};
use lakebed_placement::operation::Kind;
use lakebed_placement::operation::follow::{Follow, Goal};
use lakebed_types::Lsn;
use tokio::time::sleep;
use tonic::{Code, Status};

use crate::base::branch_point::At;
use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::base::mask_keys::Owner;
use crate::base::{Result, wire};
use crate::work::followers::{self, sources, steps};
use crate::work::restore::{keep_as, replacement};
use crate::work::{BranchPoints, operations};

const RETRY: Duration = Duration::from_secs(3);

pub(super) async fn run(controller: Arc<Controller>) {
    let (mut tasks, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
    let mut ticks = tokio::time::interval(super::TICK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(key) = tasks.next() => drop(busy.remove(&key)),
            () = controller.follower_news.notified() => ticks.reset_immediately(),
            _ = ticks.tick() => followers::decide(&controller, |core, state, tables| {
                controller.password_keys.prune(tables.followers());
                let planned = plan(core, state, tables, unix_micros()).into_iter().map(|(row, work)| (row, Some(work)));
                let keys = tables.followers().all().filter(|row| {
                    sources::needs_maintenance(&controller, &Owner::of(state, row.branch.tenant), row)
                });
                for (row, work) in planned.chain(keys.map(|row| (row, None))) {
                    if busy.insert((row.id, work.is_some())) {
                        tasks.push(attempt(&controller, row.clone(), work));
                    }
                }
            }),
        }
    }
}

/// Without `work`, it maintains the password's key. That runs beside other work, because a key service can hang.
async fn attempt(controller: &Controller, row: Follower, work: Option<Work>) -> (u64, bool) {
    let key = (row.id, work.is_some());
    let result = match work {
        Some(work) => Box::pin(carry_out(controller, &row, work)).await,
        None => sources::maintain(controller, &row).await,
    };
    // A stale change is simply planned again.
    let failure = result.err().filter(|status| status.code() != Code::Aborted);
    controller.core().feeds.finished(row.id, failure.as_ref());
    if let Some(status) = failure {
        tracing::warn!(tenant = %row.tenant_name, branch = %row.branch.name, error = status.message(), "work for a follower failed; retrying");
        sleep(RETRY).await;
    }
    key
}

async fn carry_out(controller: &Controller, row: &Follower, work: Work) -> Result<()> {
    let goal = match work {
        Work::Propose(change) => {
            followers::propose(controller, change).await?;
            steps::announce(controller, row).await;
            return Ok(());
        }
        Work::CleanUp => return steps::clean_up(controller, row).await,
        Work::MarkConsistent(copy) => {
            let lineage = controller.raft.state().lineage(row.branch.tenant, copy);
            let head = BranchPoints::of(controller)
                .find_in_copy(&lineage, row.branch.tenant, copy, At::Head)
                .await?;
            return followers::propose(controller, row.edit(Edit::Consistent(copy, head.lsn))).await;
        }
        Work::Switch(copy) => Goal::Refresh(copy, keep_as(&controller.raft.applied(), &row.branch, "")?),
        Work::Rewind(fork) => match rewind(controller, row, fork).await {
            Err(status)
                if matches!(
                    status.code(),
                    Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition
                ) =>
            {
                let reason = format!(
                    "the source's history forks at {fork}, to which the branch cannot be rewound: {}",
                    status.message()
                );
                return followers::propose(controller, row.edit(Edit::Break(wire::bounded(&reason)))).await;
            }
            goal => goal?,
        },
        work => return Err(Status::internal(format!("no code carries out {work:?}"))),
    };
    let expires = matches!(goal, Goal::Refresh(..)) && row.is_routine && row.options.every_seconds > 0;
    let mut follow = Follow::new(row.id, goal);
    follow.witness = Some(row.epoch);
    let mut operation = operations::new(row.branch.clone(), Kind::Follow(follow), None)?;
    operation.keep_for_seconds = expires.then_some(row.options.every_seconds);
    operations::run(controller, &row.branch.tenant.to_string(), None, async {
        Ok(operation)
    })
    .await
    .map(drop)
}

async fn rewind(controller: &Controller, row: &Follower, fork: Lsn) -> Result<Goal> {
    let branch = &row.branch;
    let head = operations::upgrade::head(controller, branch).await;
    let head = head.map_err(|status| Status::unavailable(status.message()))?.lsn;
    let new = replacement(controller, branch, (branch.timeline, At::Lsn(fork)), "").await?;
    let state = controller.raft.state();
    let parent = state.timeline(branch.tenant, new.parent);
    // A demoted branch gets a new timeline even if its source has all its WAL.
    let is_just_demoted = row.demoted_lsn.is_valid() && row.rewinds == 0;
    if parent.is_none_or(|parent| parent.is_retained()) {
        Err(Status::out_of_range("that state was purged"))
    } else if new.lsn >= head && !is_just_demoted {
        // The next feed would ask for the same rewind, forever.
        Err(Status::out_of_range("it ends there already"))
    } else {
        Ok(Goal::Rewind(new))
    }
}
