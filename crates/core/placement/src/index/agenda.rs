//! The tenants that one loop has to look at: those that have changed since it last did, and those that it has put off.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lakebed_types::TenantId;

use super::Index;
use crate::{State, Tenant};

/// A new one begins with every tenant. Times are on any one clock.
#[derive(Debug, Default)]
pub struct Agenda {
    /// The serial number of the last change that it has taken.
    seen: u64,
    /// The tenants that are due. Each keeps its turn when it changes again, so none starves.
    line: VecDeque<TenantId>,
    in_line: BTreeSet<TenantId>,
    /// Those that are due later.
    times: BTreeMap<TenantId, i64>,
    queue: BTreeSet<(i64, TenantId)>,
}

impl Agenda {
    /// Takes the first `limit` tenants that have changed or are due. Some may have been purged.
    pub fn take(&mut self, index: &Index, now: i64, limit: usize) -> BTreeSet<TenantId> {
        let changes = index
            .changes
            .range(std::mem::replace(&mut self.seen, index.serial) + 1..);
        changes.for_each(|(_, id)| self.add(*id));
        while let Some(&(at, id)) = self.queue.first().filter(|(at, _)| *at <= now) {
            self.queue.remove(&(at, id));
            self.times.remove(&id);
            self.add(id);
        }
        let taken = BTreeSet::from_iter(self.line.drain(..limit.min(self.line.len())));
        for id in &taken {
            self.in_line.remove(id);
            self.times.remove(id).map(|at| self.queue.remove(&(at, *id)));
        }
        taken
    }

    /// Makes a tenant due at this time at the latest.
    pub fn add_at(&mut self, id: TenantId, at: i64) {
        let time = self.times.entry(id).or_insert(at);
        self.queue.remove(&(*time, id));
        *time = at.min(*time);
        self.queue.insert((*time, id));
    }

    /// Makes a tenant due at once.
    pub fn add(&mut self, id: TenantId) {
        if self.in_line.insert(id) {
            self.line.push_back(id);
        }
    }

    /// Whether the last [`take`](Self::take) has left this tenant waiting.
    pub fn is_due(&self, id: TenantId) -> bool {
        self.in_line.contains(&id)
    }

    /// When the next tenant is due. A change is due at once.
    pub fn next(&self, index: &Index) -> Option<i64> {
        match self.line.is_empty() && self.seen == index.serial {
            true => self.queue.first().map(|(at, _)| *at),
            false => Some(i64::MIN),
        }
    }

    /// The tenants that have a property, which must depend on nothing but the tenant, its records and its rows.
    pub fn select<'a>(
        &mut self,
        (state, index): (&'a State, &Index),
        mut has_it: impl FnMut(TenantId, &Tenant) -> bool,
    ) -> Vec<(TenantId, &'a Tenant)> {
        let taken = self.take(index, i64::MIN, usize::MAX).into_iter();
        let found = taken.filter_map(|id| Some((id, state.tenants.get(&id)?)));
        let selected = Vec::from_iter(found.filter(|(id, tenant)| has_it(*id, tenant)));
        selected.iter().for_each(|(id, _)| self.add(*id));
        selected
    }
}
