//! Keeps a scheduler's plan equal to [`due`](super::due), and plans only the timelines for which something has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_types::{NodeId, TenantId};

use super::{Scheduler, Step, possible, remaining};
use crate::index::{Agenda, Index, Part};
use crate::plan::{plan_tenant, timed_out_in};
use crate::{Condition, Conditions, Intent, Observed, State};

/// Planning blocks the log, so a new leader plans this many tenants at a time.
const BATCH: usize = 32;

/// What one scheduler has been told.
#[derive(Debug, Default)]
pub struct Plans {
    agenda: Agenda,
    /// What each tenant's next plan visits: what its last one left unfinished, and what has changed since.
    parts: BTreeMap<TenantId, Part>,
    /// How many of the index's changes are in `parts`.
    seen: u64,
    /// The nodes that get no calls.
    gone: BTreeSet<NodeId>,
    changing: BTreeMap<TenantId, usize>,
}

impl Plans {
    /// Plans some tenants. Returns the steps that start, and how soon to call again: at once while the plan is incomplete.
    pub fn update<E>(
        &mut self,
        scheduler: &mut Scheduler<E>,
        (state, index): (&State, &Index),
        (observed, conditions): (&mut Observed, &Conditions),
        (unix_micros, now): (i64, Duration),
    ) -> (Vec<Step>, Option<Duration>) {
        std::mem::take(&mut scheduler.ended)
            .into_iter()
            .for_each(|id| self.agenda.add(id));
        self.catch_up((state, index), (observed, conditions));
        let tenants = self.agenda.take(index, unix_micros, BATCH).into_iter();
        let parts = tenants.map(|id| (id, self.parts.remove(&id).unwrap_or_default()));
        let parts = BTreeMap::from_iter(parts);
        observed.prune_tenants(state, index, &parts);
        for (id, part) in parts {
            let planned = self.plan(state, observed, (id, &part), unix_micros);
            scheduler.replace(Some(id), possible(planned, conditions), now);
        }
        let started = scheduler.start_due(now, |id| self.agenda.is_due(id));
        (
            started,
            self.agenda.next(index).map(|at| remaining(at, unix_micros)),
        )
    }

    /// Notes what has changed since the last update.
    fn catch_up(
        &mut self,
        (state, index): (&State, &Index),
        (observed, conditions): (&mut Observed, &Conditions),
    ) {
        let nodes = state.nodes.keys().copied();
        let gone = nodes
            .filter(|node| conditions.of(*node) == Condition::Gone)
            .collect();
        if std::mem::replace(&mut self.gone, gone) != self.gone {
            state.tenants.keys().for_each(|id| self.agenda.add(*id));
        }
        let changes = match index.recent.take(&mut self.seen) {
            Some(changes) => Vec::from_iter(changes.cloned()),
            None => state.tenants.keys().map(|id| (*id, Part::All)).collect(),
        };
        observed.news.keys().for_each(|id| self.agenda.add(*id));
        for (id, part) in changes.into_iter().chain(std::mem::take(&mut observed.news)) {
            if state.tenants.contains_key(&id) {
                self.parts.entry(id).or_default().add(part);
            }
        }
    }

    /// A tenant's steps, and those that time has made due.
    fn plan(
        &mut self,
        state: &State,
        observed: &Observed,
        (id, part): (TenantId, &Part),
        unix_micros: i64,
    ) -> [Vec<Intent>; 2] {
        self.changing.remove(&id);
        let Some(tenant) = state.tenants.get(&id) else {
            return Default::default();
        };
        let (planned, unfinished) = plan_tenant(state, observed, (id, tenant), part);
        let timelines = unfinished.of(tenant);
        let (expired, deadline) = timed_out_in(
            timelines.iter().map(|&(timeline, it)| (id, timeline, it)),
            unix_micros,
        );
        deadline.inspect(|at| self.agenda.add_at(id, *at));
        let changing = timelines.iter().filter(|(_, it)| it.is_changing()).count();
        self.changing.extend((changing > 0).then_some((id, changing)));
        if unfinished != Part::default() {
            self.parts.insert(id, unfinished);
        }
        [planned, expired]
    }

    /// How many timelines are changing their safekeepers.
    pub fn changing(&self) -> usize {
        self.changing.values().sum()
    }
}

#[cfg(test)]
mod tests;
