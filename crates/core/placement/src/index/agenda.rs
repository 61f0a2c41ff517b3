//! The tenants that one loop has to look at: those that have changed since it last did, and those that it has put off.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::TenantId;

use super::Index;
use crate::{State, Tenant};

/// A new one begins with every tenant. Times are on any one clock.
#[derive(Debug, Default)]
pub struct Agenda {
    /// The serial number of the last change that it has taken.
    seen: u64,
    times: BTreeMap<TenantId, i64>,
    queue: BTreeSet<(i64, TenantId)>,
}

impl Agenda {
    /// Takes at most `limit` tenants: first those that are due, then those that have changed. Some may have been purged.
    pub fn take(&mut self, index: &Index, now: i64, limit: usize) -> BTreeSet<TenantId> {
        let due = self.queue.iter().take_while(|(at, _)| *at <= now);
        let mut taken = BTreeSet::from_iter(due.take(limit).map(|(_, id)| *id));
        for (serial, id) in index.changes.range(self.seen + 1..).take(limit - taken.len()) {
            self.seen = *serial;
            taken.insert(*id);
        }
        for id in &taken {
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
        self.add_at(id, i64::MIN);
    }

    /// When the next tenant is due. A change is due at once.
    pub fn next(&self, index: &Index) -> Option<i64> {
        match index.changes.range(self.seen + 1..).next() {
            Some(_) => Some(i64::MIN),
            None => self.queue.first().map(|(at, _)| *at),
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
