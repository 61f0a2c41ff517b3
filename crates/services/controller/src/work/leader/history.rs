//! Advances retention horizons, deletes expired branches, and purges what has reached the end of its grace period.
//!
//! Shard 0 has the index of commit times, and uses the earlier of its own clock and the leader's. The leader's never runs faster
//! than its monotonic clock. One clock that jumps ahead thus gives up nothing. While no controller runs, history is kept.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::StreamExt;
use lakebed_controller_core::expiry::{self, Due};
use lakebed_controller_core::horizons::Horizons;
use lakebed_placement::index::Agenda;
use lakebed_placement::recovery::aftermath;
use lakebed_placement::{Command, Horizon, Retention, Tenant, TimelineState};
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::{convert, v1};
use lakebed_types::{Lsn, TenantId, TimelineId};
use tokio::time::Instant;

use super::deletions;
use crate::base::controller::{Controller, PROPOSE_TIMEOUT};
use crate::base::environment::unix_micros;
use crate::base::nodes::NodeError;
use crate::lock;

const INTERVAL: Duration = Duration::from_secs(1);

/// Timelines that are asked about at a time.
const AT_A_TIME: usize = 8;

/// A new leader checks every horizon once, for this many tenants a round.
const TENANTS_A_ROUND: usize = 128;
const PAGESERVER_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Runs while this member manages the cluster.
pub(super) async fn run(controller: Arc<Controller>) {
    let (clock, mut horizons) = (Clock::new(), Horizons::default());
    let mut agenda = Agenda::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        // The recovered state may lack an undelete, a protection or a longer retention period.
        if aftermath::held_until(&controller.raft.state(), clock.now()).is_some() {
            continue;
        }
        let tables = controller.raft.tables();
        expiry::forget(&mut controller.core(), &tables);
        drop(tables);
        let round = Round {
            controller: &controller,
            now_unix_micros: clock.now(),
            silent: Mutex::default(),
        };
        let Work {
            excess,
            raises,
            deletions: due,
        } = round.plan(&mut agenda, &mut horizons, clock.began.elapsed());
        for due in excess {
            // No clock decides these.
            if let Err(error) = deletions::advance(&controller, &due, async { Ok(()) }).await {
                tracing::debug!(?due, %error, "a purge has to wait");
            }
        }
        let raises: Vec<_> = raises
            .into_iter()
            .map(|(tenant, timeline)| round.raise(tenant, timeline))
            .collect();
        let mut raised = futures::stream::iter(raises).buffer_unordered(AT_A_TIME);
        while let Some(result) = raised.next().await {
            match result {
                Ok(at_end) => at_end
                    .into_iter()
                    .for_each(|timeline| horizons.reached_end(timeline)),
                Err(error) => tracing::debug!(%error, "could not advance a retention horizon"),
            }
        }
        for due in due {
            let confirm = async {
                let found = round.find(due.tenant, None, Retention::default()).await?;
                ensure!(
                    due.unix_micros <= found.now_unix_micros,
                    "it is not due by the pageserver's clock"
                );
                Ok(())
            };
            if let Err(error) = deletions::advance(&controller, &due, confirm).await {
                tracing::debug!(?due, %error, "a deletion has to wait");
            }
        }
    }
}

#[derive(Default)]
struct Work {
    /// Purges that keep tokens within their allowance.
    excess: Vec<Due>,
    raises: Vec<(TenantId, TimelineId)>,
    deletions: Vec<Due>,
}

/// One pass over what is due.
struct Round<'a> {
    controller: &'a Controller,
    now_unix_micros: i64,
    /// Pageservers that did not answer. Asking them again would delay the branches of all others.
    silent: Mutex<HashSet<String>>,
}

impl Round<'_> {
    /// Looks at the tenants that have changed, have a new compute, or have reached a deadline.
    fn plan(&self, agenda: &mut Agenda, horizons: &mut Horizons, active_for: Duration) -> Work {
        let (state, tables) = (self.controller.raft.applied(), self.controller.raft.tables());
        let (core, now, mut work) = (
            &mut *self.controller.core(),
            self.now_unix_micros,
            Work::default(),
        );
        horizons.forget(&mut core.writers, &state.index);
        let arrivals = core.writers.take_arrivals().into_iter();
        arrivals
            .filter_map(|id| state.index.tenant_of(id))
            .for_each(|id| agenda.add(id));
        let tenants = agenda.take(&state.index, now, TENANTS_A_ROUND);
        if !tenants.is_empty() {
            work.excess = core.leftovers.excess(&state, tables.owners(), &tenants, now);
        }
        work.excess.iter().for_each(|due| agenda.add_at(due.tenant, now));
        for tenant @ (&id, found) in tenants.iter().filter_map(|id| state.tenants.get_key_value(id)) {
            let (raises, pause) = horizons.due_in(found, &core.writers);
            work.raises
                .extend(raises.into_iter().map(|timeline| (id, timeline)));
            let (due, first) =
                expiry::permitted_in(&state, tables.ancestry(), [tenant].into_iter(), now, active_for);
            work.deletions.extend(due);
            // One that is overdue goes to the back of the queue.
            let times = pause
                .map(|it| now + it.as_micros() as i64)
                .into_iter()
                .chain(first);
            times.for_each(|at| agenda.add_at(id, at.max(now)));
        }
        work
    }

    /// Advances a horizon. Returns the timeline if that is now at the last commit.
    async fn raise(&self, tenant: TenantId, timeline: TimelineId) -> anyhow::Result<Option<TimelineId>> {
        let raft = &self.controller.raft;
        let known = raft.state().tenants.get(&tenant).and_then(|tenant| {
            let found = tenant.timelines.get(&timeline)?;
            Some((tenant.retention, found.horizon.lsn.max(found.start_lsn)))
        });
        let (retention, known) = known
            .filter(|(retention, _)| !retention.keeps_all())
            .context("the tenant has changed")?;
        let found = self.find(tenant, Some(timeline), retention).await?;
        let horizon = Horizon {
            lsn: Lsn(found.lsn),
            unix_micros: found.unix_micros,
        };
        if horizon.lsn > known {
            raft.propose(
                Command::RaiseHorizon {
                    tenant,
                    timeline,
                    horizon,
                },
                PROPOSE_TIMEOUT,
            )
            .await?;
            tracing::debug!(%tenant, %timeline, horizon = %horizon.lsn, "advanced the retention horizon");
        }
        Ok(found.at_end.then_some(timeline))
    }

    /// Asks shard 0 where the window of a timeline, or of any, begins, and what time it is by both clocks.
    async fn find(
        &self,
        tenant: TenantId,
        timeline: Option<TimelineId>,
        window: Retention,
    ) -> anyhow::Result<v1::FindHorizonResponse> {
        let locate = || {
            let state = self.controller.raft.state();
            let found = state.tenants.get(&tenant)?;
            let address = state.address(found.shards.first()?.node)?.to_owned();
            Some((
                address,
                timeline.or(found.branches.values().copied().find(|id| is_imported(found, id)))?,
            ))
        };
        let (address, timeline) = locate().context("shard 0 has no pageserver")?;
        ensure!(!lock(&self.silent).contains(&address), "{address} is unavailable");
        let request = v1::FindHorizonRequest {
            timeline: Some(convert::timeline_ref(tenant, timeline)),
            now_unix_micros: self.now_unix_micros,
            window_seconds: window.seconds,
            window_bytes: window.bytes,
        };
        let call = async |channel| PageserverClient::new(channel).find_horizon(request).await;
        let found = self
            .controller
            .nodes
            .call(&address, PAGESERVER_TIMEOUT, call)
            .await;
        if let Err(NodeError::Connect { .. } | NodeError::TimedOut { .. }) = &found {
            lock(&self.silent).insert(address);
        }
        Ok(found?)
    }
}

fn is_imported(tenant: &Tenant, timeline: &TimelineId) -> bool {
    tenant
        .timelines
        .get(timeline)
        .is_some_and(|found| found.state != TimelineState::Importing)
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
}
