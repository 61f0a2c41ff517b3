//! Keeps a scheduler's plan equal to [`due`](super::due), and plans only the tenants for which something has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_types::{NodeId, TenantId};

use super::{Scheduler, Step, due_in, remaining};
use crate::index::{Agenda, Index};
use crate::{Condition, Conditions, Observed, State};

/// Planning blocks the log, so a new leader plans this many tenants at a time.
const BATCH: usize = 32;

/// What one scheduler has been told.
#[derive(Debug, Default)]
pub struct Plans {
    agenda: Agenda,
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
        let nodes = state.nodes.keys().copied();
        let gone = nodes
            .filter(|node| conditions.of(*node) == Condition::Gone)
            .collect();
        if std::mem::replace(&mut self.gone, gone) != self.gone {
            state.tenants.keys().for_each(|id| self.agenda.add(*id));
        }
        for id in [&mut observed.news, &mut scheduler.ended]
            .into_iter()
            .flat_map(std::mem::take)
        {
            self.agenda.add(id);
        }
        let tenants = self.agenda.take(index, unix_micros, BATCH);
        observed.prune_tenants(state, index, &tenants);
        for id in tenants {
            let tenant = state.tenants.get_key_value(&id).into_iter();
            let (planned, deadline) = due_in(state, tenant, (observed, conditions), unix_micros);
            scheduler.replace(Some(id), planned, now);
            deadline.inspect(|at| self.agenda.add_at(id, *at));
            match state.timelines_of(id).filter(|(_, it)| it.is_changing()).count() {
                0 => self.changing.remove(&id),
                count => self.changing.insert(id, count),
            };
        }
        let started = scheduler.start_due(now, |id| self.agenda.is_due(id));
        (
            started,
            self.agenda.next(index).map(|at| remaining(at, unix_micros)),
        )
    }

    /// How many timelines are changing their safekeepers.
    pub fn changing(&self) -> usize {
        self.changing.values().sum()
    }
}
