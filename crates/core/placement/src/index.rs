//! What follows from the state and is kept current entry by entry, so that a command costs what it changes.
//!
//! ```text
//!  entry ─► draft ─► changed timelines ─► Index: names, IDs, and the order of changes ─► an Agenda for each loop
//! ```
//!
//! Agendas hear of tenants; the lookups and the reconciler also of their timelines. Nothing here is stored, and the functions
//! that take only a [`State`] give the same results.

mod agenda;
mod draft;
mod part;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lakebed_types::{TenantId, TimelineId};

use crate::endpoint::{EndpointName, Located};
use crate::{Name, State, StateVersion, Tenant};
pub use agenda::Agenda;
pub(crate) use draft::{Draft, Leases, Scope};
use part::Recent;
pub(crate) use part::{Changed, Part};

/// Agendas hear of this many purged tenants, which only lets their loops free memory.
const MAX_PURGED: usize = 4096;

/// The keys under which a tenant is indexed.
#[derive(Clone, Debug, Default)]
struct Keys {
    serial: u64,
    name: Option<Name>,
    timelines: Vec<TimelineId>,
    endpoints: Vec<(TimelineId, EndpointName)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Lookups {
    version: Option<StateVersion>,
    /// Deleted tenants can share a name.
    tenants: BTreeSet<(Name, TenantId)>,
    timelines: BTreeMap<TimelineId, TenantId>,
    /// An earlier release could repeat a name. Commands take the first by ID.
    endpoints: BTreeSet<(EndpointName, TenantId, TimelineId)>,
    always_on: BTreeMap<(TenantId, TimelineId), Vec<EndpointName>>,
}

/// The index of one state. Change that only with [`Tables::apply_indexed`](crate::replicated::Tables::apply_indexed).
#[derive(Clone, Debug, Default)]
pub struct Index {
    lookups: Lookups,
    keys: BTreeMap<TenantId, Keys>,
    /// Each tenant, by the serial number of its last change.
    changes: BTreeMap<u64, TenantId>,
    serial: u64,
    purged: VecDeque<u64>,
    pub(crate) recent: Recent,
    /// The tenants whose rows in the tables may have yet to follow the state.
    unsettled: Changed,
}

const FIRST: [u8; 16] = [0; 16];
const LAST: [u8; 16] = [u8::MAX; 16];

/// Replaces the keys of a part in a sorted list by `now`, which is sorted too. Returns those that are gone, and the new ones.
fn replace<T: Ord + Clone>(keys: &mut Vec<T>, is_in_part: impl Fn(&T) -> bool, now: Vec<T>) -> [Vec<T>; 2] {
    let old = Vec::from_iter(keys.iter().filter(|key| is_in_part(key)));
    if old.iter().copied().eq(&now) {
        return Default::default();
    }
    let gone = old.iter().filter(|key| now.binary_search(key).is_err());
    let gone = Vec::from_iter(gone.copied().cloned());
    let new = Vec::from_iter(now.into_iter().filter(|key| old.binary_search(&key).is_err()));
    keys.retain(|key| gone.binary_search(key).is_err());
    keys.reserve_exact(new.len());
    keys.extend(new.iter().cloned());
    keys.sort();
    [gone, new]
}

impl Index {
    /// Indexes a state.
    pub fn of(state: &State) -> Index {
        let mut index = Index::default();
        index.replace(state);
        index
    }

    /// Follows a snapshot. For agendas, every tenant has changed.
    pub fn replace(&mut self, state: &State) {
        self.follow(state, None);
    }

    /// Without `parts`, everything has changed.
    pub(crate) fn follow(&mut self, state: &State, parts: Option<BTreeMap<TenantId, Part>>) {
        let changed = parts.as_ref().map_or(Changed::All, |parts| {
            Changed::Only(parts.keys().copied().collect())
        });
        let all = || {
            let ids = self.keys.keys().chain(state.tenants.keys());
            ids.map(|id| (*id, Part::All)).collect()
        };
        for (id, part) in parts.unwrap_or_else(all) {
            self.refresh(state, id, &part);
            self.recent.push(id, part);
        }
        // A revision has settled the rows of earlier changes, but its readers come after that.
        if !self.is_current(state) {
            (self.lookups.version, self.unsettled) = (state.version().cloned(), Changed::default());
        }
        self.unsettled.add(changed);
    }

    fn refresh(&mut self, state: &State, id: TenantId, part: &Part) {
        let (tenant, lookups) = (state.tenants.get(&id), &mut self.lookups);
        let mut keys = match self.keys.remove(&id) {
            None if tenant.is_none() => return,
            keys => keys.unwrap_or_default(),
        };
        keys.name.take().map(|name| lookups.tenants.remove(&(name, id)));
        keys.name = tenant.map(|tenant| tenant.name.clone());
        lookups.tenants.extend(keys.name.clone().map(|name| (name, id)));

        let timelines = tenant.iter().flat_map(|it| part.of(it)).map(|(id, _)| id);
        let [gone, new] = replace(&mut keys.timelines, |id| part.contains(id), timelines.collect());
        for timeline in gone {
            lookups.timelines.remove(&timeline);
        }
        lookups
            .timelines
            .extend(new.into_iter().map(|timeline| (timeline, id)));

        let found = state.endpoints_of_part(id, part);
        let endpoints = found.iter().map(|it| (it.timeline.0, it.name.clone()));
        let [gone, new] = replace(
            &mut keys.endpoints,
            |key| part.contains(&key.0),
            endpoints.collect(),
        );
        for (timeline, name) in gone {
            lookups.endpoints.remove(&(name, id, timeline));
        }
        lookups
            .endpoints
            .extend(new.into_iter().map(|(timeline, name)| (name, id, timeline)));
        let own = (id, TimelineId(FIRST))..=(id, TimelineId(LAST));
        let outdated = lookups.always_on.extract_if(own, |key, _| part.contains(&key.1));
        outdated.for_each(drop);
        for it in found.iter().filter(|it| it.endpoint.is_always_on()) {
            let names = lookups.always_on.entry((id, it.timeline.0)).or_default();
            names.push(it.name.clone());
        }

        self.serial += 1;
        self.changes
            .remove(&std::mem::replace(&mut keys.serial, self.serial));
        self.changes.insert(self.serial, id);
        match tenant {
            Some(_) => drop(self.keys.insert(id, keys)),
            None => self.purged.push_back(self.serial),
        }
        if self.purged.len() > MAX_PURGED {
            self.purged.pop_front().map(|serial| self.changes.remove(&serial));
        }
    }

    /// Whether it is of this revision of the state.
    pub fn is_current(&self, state: &State) -> bool {
        self.lookups.version.as_ref() == state.version()
    }

    /// Whether both find the same things.
    pub fn agrees_with(&self, other: &Index) -> bool {
        self.lookups == other.lookups
    }

    /// The tenants that have or had a name, in the order of their IDs.
    pub fn namesakes<'a>(&self, state: &'a State, name: &str) -> Vec<(TenantId, &'a Tenant)> {
        let Ok(first) = name.parse().map(|name| (name, TenantId(FIRST))) else {
            return Vec::new();
        };
        let own = self.lookups.tenants.range(first..);
        own.take_while(|(other, _)| other.as_str() == name)
            .filter_map(|(_, id)| Some((*id, state.tenants.get(id)?)))
            .collect()
    }

    /// As [`State::find_tenant`].
    pub fn find_tenant<'a>(&self, state: &'a State, name_or_id: &str) -> Option<(TenantId, &'a Tenant)> {
        if name_or_id.parse::<TenantId>().is_ok() {
            return state.find_tenant(name_or_id);
        }
        let mut all = self.namesakes(state, name_or_id).into_iter();
        all.find(|(_, tenant)| tenant.purge_unix_micros.is_none())
    }

    /// As [`State::find_endpoint`]. What the state no longer has is left out.
    pub fn find_endpoint<'a>(&self, state: &'a State, name: &EndpointName) -> Option<Located<'a>> {
        let first = (name.clone(), TenantId(FIRST), TimelineId(FIRST));
        let own = self.lookups.endpoints.range(first..);
        own.take_while(|(other, ..)| other == name)
            .find_map(|key| locate(state, key))
    }

    /// The endpoints in the order of their names, after this one.
    pub fn endpoints_after<'a>(
        &'a self,
        state: &'a State,
        name: Option<EndpointName>,
    ) -> impl Iterator<Item = Located<'a>> {
        use std::ops::Bound::{Excluded, Unbounded};
        let start = name.map_or(Unbounded, |name| {
            Excluded((name, TenantId(LAST), TimelineId(LAST)))
        });
        let keys = self.lookups.endpoints.range((start, Unbounded));
        keys.filter_map(|key| locate(state, key))
    }

    /// The endpoints that are never suspended.
    pub fn always_on(&self) -> impl Iterator<Item = &EndpointName> {
        self.lookups.always_on.values().flatten()
    }

    /// The tenant that has a timeline.
    pub fn tenant_of(&self, timeline: TimelineId) -> Option<TenantId> {
        self.lookups.timelines.get(&timeline).copied()
    }

    /// How many timelines all tenants have.
    pub fn timelines(&self) -> usize {
        self.lookups.timelines.len()
    }
}

fn locate<'a>(
    state: &'a State,
    (name, tenant, timeline): &(EndpointName, TenantId, TimelineId),
) -> Option<Located<'a>> {
    let mut own = state.timeline_endpoints(*tenant, *timeline);
    own.find(|found| found.name == name && state.is_live(*tenant, *timeline))
}
