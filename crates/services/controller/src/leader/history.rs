//! The task that lets history go: it moves the horizon of each timeline behind its tenant's window, deletes branches
//! whose time is over, and purges what was deleted once its grace period has ended.
//!
//! ```text
//!  window, this clock ─► shard 0: the last commit before the window ─► RaiseHorizon (raft) ─► planner: shards are told
//! ```
//!
//! Where the horizon may be is asked of the pageserver that has the index of commit times, which uses the earlier of its own
//! clock and this one. This one does not run faster than the monotonic clock since the task began to be in charge, so a step of
//! the system's clock gives up nothing by itself. That pageserver's clock must find a branch's time over, too, before it is
//! deleted. Nothing waits for this task: while no controller is there, history is kept.
//!
//! An idle timeline costs nothing here: once its horizon has reached its last commit, it is not looked at until a compute starts.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::StreamExt;
use lakebed_placement::recovery::aftermath;
use lakebed_placement::{Change, Command, Horizon, Retention, State, Tenant, TenantState, TimelineState};
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::{convert, v1};
use lakebed_types::{Lsn, TenantId, TimelineId};

use crate::in_use::Members;
use crate::nodes::NodeError;
use crate::raft_node::unix_micros;
use crate::server::{Controller, PROPOSE_TIMEOUT};

/// Pause between two looks at what is due.
const LOOK: Duration = Duration::from_secs(1);
/// Timelines that are asked about at a time.
const AT_A_TIME: usize = 8;
/// How long a pageserver may take.
const PATIENCE: Duration = Duration::from_secs(10);
/// A new leader purges nothing for this long.
const PURGE_DELAY: Duration = Duration::from_secs(3);
/// Time for the last WAL of a compute to be ingested.
const INGEST_TIME: Duration = Duration::from_secs(60);
/// A horizon follows its window in so many steps: each is an entry in the log.
const STEPS: u64 = 128;
const SHORTEST_STEP: Duration = Duration::from_secs(1);
const LONGEST_STEP: Duration = Duration::from_secs(3600);
/// Of a window in bytes alone.
const STEP_BY_BYTES: Duration = Duration::from_secs(60);

/// How often a horizon is looked at.
fn step(retention: &Retention) -> Duration {
    let by_time = retention
        .seconds
        .map(|seconds| Duration::from_secs(seconds / STEPS));
    let by_bytes = retention.bytes.map(|_| STEP_BY_BYTES);
    let step = by_time.into_iter().chain(by_bytes).min().unwrap_or(LONGEST_STEP);
    step.clamp(SHORTEST_STEP, LONGEST_STEP)
}

/// The system's clock, without its steps ahead.
pub(super) struct Clock {
    began: Instant,
    began_unix_micros: i64,
}

impl Clock {
    pub(super) fn new() -> Clock {
        Clock {
            began: Instant::now(),
            began_unix_micros: unix_micros(),
        }
    }

    pub(super) fn now(&self) -> i64 {
        self.at(self.began.elapsed(), unix_micros())
    }

    fn at(&self, elapsed: Duration, system_unix_micros: i64) -> i64 {
        let elapsed = i64::try_from(elapsed.as_micros()).unwrap_or(i64::MAX);
        system_unix_micros.min(self.began_unix_micros.saturating_add(elapsed))
    }
}

/// A timeline whose horizon is to be looked at.
struct Due {
    tenant: TenantId,
    timeline: TimelineId,
    /// Of shard 0.
    address: String,
    retention: Retention,
    /// Where it is, or the start.
    known: Lsn,
}

/// The last look at a timeline's horizon.
struct Look {
    at: Instant,
    /// It had reached the last commit.
    at_end: bool,
}

/// Runs while this member manages the cluster.
pub(super) async fn run(controller: Arc<Controller>) {
    let (clock, mut looked) = (Clock::new(), BTreeMap::new());
    // The state is scanned only when it or the computes have changed, or something has become due.
    let (mut scanned, mut next) = (None, Instant::now());
    loop {
        tokio::time::sleep(LOOK).await;
        // The recovered state may lack an undelete, a protection or a longer retention period.
        if aftermath::held_until(&controller.raft.state(), clock.now()).is_some() {
            continue;
        }
        let inputs = Some((
            controller.raft.status().borrow().applied,
            controller.writers.arrivals(),
        ));
        if inputs == scanned && Instant::now() < next {
            continue;
        }
        (scanned, next) = (inputs, Instant::now() + LONGEST_STEP);
        let (now, away) = (clock.now(), Away::default());
        let due = due(&controller, &mut looked, &mut next);
        let raises: Vec<_> = due
            .into_iter()
            .map(|due| raise(&controller, due, now, &away))
            .collect();
        let mut raised = futures::stream::iter(raises).buffer_unordered(AT_A_TIME);
        while let Some((timeline, at_end)) = raised.next().await {
            looked.entry(timeline).and_modify(|look| look.at_end = at_end);
        }
        expire(&controller, now, &away).await;
        // By then every running node has had its chance to object to an outdated state.
        if clock.began.elapsed() >= PURGE_DELAY {
            purge(&controller, now, &away).await;
        }
        if let Some(deadline) = next_deadline(&controller.raft.state()) {
            let left = Duration::from_micros(deadline.saturating_sub(clock.now()).max(0).unsigned_abs());
            next = next.min(Instant::now() + left.min(LONGEST_STEP));
        }
    }
}

/// When the next branch expires or grace period ends.
fn next_deadline(state: &State) -> Option<i64> {
    let of_tenant = |tenant: &Tenant| {
        let active = tenant
            .timelines
            .iter()
            .filter(|(_, timeline)| timeline.state == TimelineState::Active && !timeline.protected);
        let expiring = active.filter(|(_, timeline)| timeline.deleted.is_none() && tenant.branches.len() > 1);
        let expiries = expiring.filter_map(|(_, timeline)| timeline.expires_unix_micros);
        let purges = tenant
            .deleted_branches()
            .map(|(_, deleted)| deleted.purge_unix_micros);
        tenant.purge_unix_micros.or_else(|| expiries.chain(purges).min())
    };
    state
        .tenants
        .values()
        .filter(|tenant| tenant.state == TenantState::Active)
        .filter_map(of_tenant)
        .min()
}

/// Pageservers that did not answer in this round. They are not asked again in it: many branches may be on a machine that is gone,
/// and those of the others would wait for each of them.
#[derive(Default)]
struct Away(Mutex<HashSet<String>>);

impl Away {
    fn addresses(&self) -> MutexGuard<'_, HashSet<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What was not looked at for a step. Lowers `next` to when more is due. What is deleted keeps all its history.
fn due(controller: &Controller, looked: &mut BTreeMap<TimelineId, Look>, next: &mut Instant) -> Vec<Due> {
    let (state, mut due, now) = (controller.raft.state(), Vec::new(), Instant::now());
    let there: BTreeSet<&TimelineId> = state
        .tenants
        .values()
        .flat_map(|tenant| tenant.timelines.keys())
        .collect();
    controller.writers.retain(|timeline| there.contains(timeline));
    for (&id, tenant) in state
        .tenants
        .iter()
        .filter(|(_, tenant)| tenant.purge_unix_micros.is_none())
    {
        let shard = tenant.shards.first();
        let address = shard.and_then(|shard| state.address(shard.node));
        let (Some(address), TenantState::Active, false) =
            (address, tenant.state, tenant.retention.keeps_all())
        else {
            continue;
        };
        let step = step(&tenant.retention);
        for (&timeline, found) in &tenant.timelines {
            let was_written = |look: &Look| {
                controller
                    .writers
                    .last_seen(timeline)
                    .is_some_and(|seen| seen + INGEST_TIME > look.at)
            };
            let look = looked.get(&timeline);
            if found.state != TimelineState::Active
                || found.deleted.is_some()
                || look.is_some_and(|look| look.at_end && !was_written(look))
            {
                continue;
            }
            if let Some(at) = look.map(|look| look.at + step).filter(|at| now < *at) {
                *next = at.min(*next);
                continue;
            }
            *next = (now + step).min(*next);
            looked.insert(
                timeline,
                Look {
                    at: now,
                    at_end: false,
                },
            );
            due.push(Due {
                tenant: id,
                timeline,
                address: address.to_owned(),
                retention: tenant.retention,
                known: found.horizon.lsn.max(found.start_lsn),
            });
        }
    }
    looked.retain(|timeline, _| there.contains(timeline));
    due
}

/// Raises the horizon of a timeline, if it may be. What does not work is tried again after the next step. Returns
/// whether the horizon is at the last commit.
async fn raise(controller: &Controller, due: Due, now_unix_micros: i64, away: &Away) -> (TimelineId, bool) {
    let Due {
        tenant,
        timeline,
        known,
        ..
    } = due;
    let place = (tenant, timeline, due.address.as_str());
    let (horizon, at_end) = match find(controller, place, due.retention, now_unix_micros, away).await {
        Ok(found) => (
            Horizon {
                lsn: Lsn(found.lsn),
                unix_micros: found.unix_micros,
            },
            found.at_end,
        ),
        Err(error) => {
            tracing::debug!(%tenant, %timeline, %error, "could not determine the retention horizon");
            return (timeline, false);
        }
    };
    if horizon.lsn <= known {
        return (timeline, at_end);
    }
    let command = Command::RaiseHorizon {
        tenant,
        timeline,
        horizon,
    };
    match controller.raft.propose(command, PROPOSE_TIMEOUT).await {
        Ok(_) => {
            tracing::debug!(%tenant, %timeline, horizon = %horizon.lsn, "advanced the retention horizon");
            (timeline, at_end)
        }
        Err(error) => {
            tracing::info!(%tenant, %timeline, %error, "could not advance the retention horizon");
            (timeline, false)
        }
    }
}

/// Asks shard 0 at this address where the window begins, and what time it is by both clocks.
async fn find(
    controller: &Controller,
    (tenant, timeline, address): (TenantId, TimelineId, &str),
    window: Retention,
    now_unix_micros: i64,
    away: &Away,
) -> Result<v1::FindHorizonResponse, String> {
    if away.addresses().contains(address) {
        return Err(format!("{address} is unavailable"));
    }
    let request = v1::FindHorizonRequest {
        timeline: Some(convert::timeline_ref(tenant, timeline)),
        now_unix_micros,
        window_seconds: window.seconds,
        window_bytes: window.bytes,
    };
    let found = controller.nodes.call(address, PATIENCE, async |channel| {
        PageserverClient::new(channel).find_horizon(request).await
    });
    let found = found.await;
    if let Err(NodeError::Connect { address, .. } | NodeError::TimedOut { address, .. }) = &found {
        away.addresses().insert(address.clone());
    }
    found.map_err(|error| error.to_string())
}

/// A branch whose time is over by this clock.
struct Over {
    tenant: TenantId,
    timeline: TimelineId,
    expires_unix_micros: i64,
    /// Of shard 0.
    address: String,
    members: Members,
}

impl Over {
    /// Whether it is by the pageserver's clock too, and nobody uses the branch.
    async fn may_go(
        &self,
        controller: &Controller,
        now_unix_micros: i64,
        away: &Away,
    ) -> Result<bool, String> {
        let place = (self.tenant, self.timeline, self.address.as_str());
        let found = find(controller, place, Retention::default(), now_unix_micros, away).await;
        let now = found?.now_unix_micros;
        Ok(self.expires_unix_micros <= now && !self.members.have_proposer(&controller.nodes).await?)
    }
}

/// Deletes branches whose time is over and that nobody uses.
async fn expire(controller: &Controller, now_unix_micros: i64, away: &Away) {
    let over: Vec<Over> = {
        let state = &controller.raft.state();
        let timelines = state.tenants.iter().flat_map(|(id, tenant)| {
            // The last branch stays: it is not even asked about.
            let alone = tenant.branches.len() <= 1 || tenant.purge_unix_micros.is_some();
            let live = |child: TimelineId| {
                let mut children = tenant.children(child);
                children.any(|(_, child)| child.state != TimelineState::Deleting && child.deleted.is_none())
            };
            let shard = tenant.shards.first();
            let node = shard.and_then(|shard| state.nodes.get(&shard.node));
            tenant.timelines.iter().filter_map(move |(timeline, found)| {
                let expires_unix_micros = found.expires_unix_micros.filter(|at| *at <= now_unix_micros)?;
                let is_kept = found.protected || found.deleted.is_some();
                if alone || is_kept || found.state != TimelineState::Active || live(*timeline) {
                    return None;
                }
                Some(Over {
                    tenant: *id,
                    timeline: *timeline,
                    expires_unix_micros,
                    address: node?.address.clone(),
                    members: Members::of(state, *id, (*timeline, found)),
                })
            })
        });
        timelines.collect()
    };
    for branch in over {
        let Over { tenant, timeline, .. } = branch;
        match branch.may_go(controller, now_unix_micros, away).await {
            Ok(true) => {}
            Ok(false) => continue,
            Err(reasons) => {
                tracing::debug!(%tenant, %timeline, reasons, "could not determine whether an expired branch can be deleted");
                continue;
            }
        }
        let command = Command::ExpireBranch { tenant, timeline };
        match controller.raft.propose(command, PROPOSE_TIMEOUT).await {
            Ok(_) => {
                tracing::info!(%tenant, %timeline, "deleting an expired branch");
                controller
                    .audit_own("ExpireBranch", &format!("timeline={timeline}"), Some(tenant))
                    .await;
            }
            Err(error) => {
                tracing::info!(%tenant, %timeline, %error, "could not delete an expired branch yet")
            }
        }
    }
}

/// Purges the tenants and branches whose grace period has ended, by this clock and by that of shard 0.
async fn purge(controller: &Controller, now_unix_micros: i64, away: &Away) {
    let mut over = Vec::new();
    {
        let state = controller.raft.state();
        for (&id, tenant) in state
            .tenants
            .iter()
            .filter(|(_, tenant)| tenant.state == TenantState::Active)
        {
            let address = tenant.shards.first().and_then(|shard| state.address(shard.node));
            let Some((address, witness)) = address.zip(tenant.branches.values().next()) else {
                continue;
            };
            // Children first: theirs may be the longer grace period.
            let is_leaf = |timeline| {
                tenant
                    .children(timeline)
                    .all(|(_, child)| child.state == TimelineState::Deleting)
            };
            let branches = tenant.deleted_branches().filter(|(timeline, deleted)| {
                deleted.purge_unix_micros <= now_unix_micros && is_leaf(*timeline)
            });
            let branches = branches.map(|(timeline, deleted)| (Some(timeline), deleted.purge_unix_micros));
            let whole = tenant
                .purge_unix_micros
                .filter(|at| *at <= now_unix_micros)
                .map(|at| (None, at));
            over.extend(
                branches
                    .chain(whole)
                    .map(|(timeline, at)| (id, timeline, at, *witness, address.to_owned())),
            );
        }
    }
    for (tenant, timeline, purge_unix_micros, witness, address) in over {
        let found = find(
            controller,
            (tenant, witness, &address),
            Retention::default(),
            now_unix_micros,
            away,
        )
        .await;
        if found.is_ok_and(|found| purge_unix_micros <= found.now_unix_micros) {
            let purged = controller
                .change(Change::Purge {
                    tenant,
                    timeline,
                    purge_unix_micros,
                })
                .await;
            if purged.is_ok() {
                let details = timeline
                    .map(|timeline| format!("timeline={timeline}"))
                    .unwrap_or_default();
                controller.audit_own("Purge", &details, Some(tenant)).await;
            }
            tracing::info!(%tenant, ?timeline, error = purged.err().map(|status| status.message().to_owned()), "the grace period has ended; purging");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_jumps_ahead_gives_up_nothing() {
        let clock = Clock {
            began: Instant::now(),
            began_unix_micros: 1_000_000,
        };
        let second = Duration::from_secs(1);
        // Elapsed seconds, the system's clock, what counts.
        let rows = [
            (1, 2_000_000, 2_000_000),
            (1, 900_000_000, 2_000_000),
            (5, 3_000_000, 3_000_000),
        ];
        for (elapsed, system, expected) in rows {
            assert_eq!(clock.at(second * elapsed, system), expected);
        }
    }

    #[test]
    fn a_horizon_follows_its_window_in_steps() {
        let of = |seconds, bytes| step(&Retention { seconds, bytes }).as_secs();
        assert_eq!(of(Some(3), None), 1);
        assert_eq!(of(Some(86_400), None), 675);
        assert_eq!(of(Some(u64::MAX), None), 3600);
        assert_eq!(of(Some(86_400), Some(1)), 60);
        assert_eq!(of(None, Some(1)), 60);
    }
}
