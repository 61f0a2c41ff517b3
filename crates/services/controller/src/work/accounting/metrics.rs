//! Keeps the usage metrics current while they are scraped. A scrape returns the last round's series, and never waits.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use lakebed_admin::metrics::Samples;
use tokio::time::Instant;
use tokio::time::{sleep, timeout};

use super::{DEFAULT_HOURS, meters, report, survey};
use crate::base::accounting::layout::Layout;
use crate::base::accounting::schedule::{Need, Schedule};
use crate::base::accounting::series;
use crate::base::controller::Controller;
use crate::lock;

/// The pause between rounds, and the time in which a round starts surveys.
const ROUND: Duration = Duration::from_secs(30);

/// Older series are not served.
const MAX_AGE: Duration = Duration::from_secs(900);

/// After a longer time without a round, a change may have left the period that is read from the meters.
const MAX_PAUSE: Duration = Duration::from_secs(DEFAULT_HOURS as u64 * 3600 / 2);

pub(crate) fn sample(controller: &Controller, samples: &mut Samples) {
    controller.accounting.scraped.notify_one();
    let last = lock(&controller.accounting.series);
    for series in last
        .iter()
        .filter(|(at, _)| at.elapsed() < MAX_AGE)
        .flat_map(|(_, all)| all)
    {
        let labels: Vec<_> = series
            .labels
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        samples.add(&series.name, &labels, series.value);
    }
}

/// Runs while this member manages the cluster.
pub(crate) async fn run(controller: Arc<Controller>) {
    let accounting = &controller.accounting;
    let mut rounds = Rounds {
        began: Instant::now(),
        last: Instant::now(),
        hasher: RandomState::new(),
        schedule: Schedule::default(),
    };
    loop {
        if timeout(2 * ROUND, accounting.scraped.notified()).await.is_ok() {
            rounds.run(&controller).await;
            sleep(ROUND).await;
        } else {
            meters::nodes(&controller);
        }
        let state = controller.raft.state();
        lock(&accounting.tenants).retain(|tenant, _| state.tenants.contains_key(tenant));
        rounds
            .schedule
            .retain(|tenant| state.tenants.contains_key(tenant));
    }
}

struct Rounds {
    began: Instant,
    last: Instant,
    hasher: RandomState,
    schedule: Schedule,
}

impl Rounds {
    async fn run(&mut self, controller: &Arc<Controller>) {
        if std::mem::replace(&mut self.last, Instant::now()).elapsed() > MAX_PAUSE {
            self.schedule = Schedule::default();
        }
        let activity = meters::read(controller, &[], DEFAULT_HOURS).await;
        let mut tenants: Vec<_> = controller.raft.state().tenants.keys().copied().collect();
        tenants.sort_by_key(|tenant| self.schedule.last(*tenant));
        let mut usages = Vec::new();
        for id in tenants {
            tokio::task::consume_budget().await;
            let layout = {
                let state = controller.raft.state();
                let Some(tenant) = state.tenants.get(&id) else {
                    continue;
                };
                Layout::of(&state, controller.raft.tables().ancestry(), id, tenant)
            };
            let (last, now) = (controller.accounting.survey(id), self.began.elapsed());
            let version = self.hasher.hash_one((&layout, activity.stamp(id)));
            // A survey that was reused may lack the change for which it was requested.
            let has_gaps =
                !last.gaps.is_empty() || last.began < self.schedule.last(id).map(|at| self.began + at);
            let need = self
                .schedule
                .need(id, version, (last.further_pages(), has_gaps), now);
            if let Some(need) = need.filter(|_| self.last.elapsed() < ROUND) {
                self.schedule.record(id, version, now);
                if need == Need::Survey
                    || survey::take_inventory(controller, id)
                        .await
                        .is_some_and(|(_, gaps)| gaps.is_empty())
                {
                    survey::refresh(controller, id).await;
                }
            }
            usages.push(report(&layout, &controller.accounting.survey(id), &activity));
        }
        let series = crate::base::environment::blocking(move || series::of(&usages)).await;
        *lock(&controller.accounting.series) = series.map(|series| (Instant::now(), series));
    }
}
