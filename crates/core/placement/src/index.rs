//! What follows from the state and is kept current entry by entry, so that a command costs what it changes.
//!
//! ```text
//!  entry ─► draft ─► changed tenants ─► Index: names, IDs, and the order of changes ─► an Agenda for each loop
//! ```
//!
//! The unit of change is the tenant. Nothing here is stored, and the functions that take only a [`State`] give the same results.

mod agenda;
mod draft;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lakebed_types::{TenantId, TimelineId};

use crate::endpoint::{EndpointName, Located};
use crate::{Name, State, StateVersion, Tenant};
pub use agenda::Agenda;
pub(crate) use draft::{Changed, Draft, Leases, Scope};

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
    always_on: BTreeMap<TenantId, Vec<EndpointName>>,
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
    /// The tenants whose rows in the tables may have yet to follow the state.
    unsettled: Changed,
}

const FIRST: [u8; 16] = [0; 16];

/// What only the first has, and what only the second has.
fn differences<T: Ord + Copy>(
    old: impl Iterator<Item = T> + Clone,
    new: impl Iterator<Item = T> + Clone,
) -> [Vec<T>; 2] {
    if old.clone().eq(new.clone()) {
        return Default::default();
    }
    let (old, new) = (BTreeSet::from_iter(old), BTreeSet::from_iter(new));
    [old.difference(&new), new.difference(&old)].map(|rest| rest.copied().collect())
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
        self.follow(state, Changed::All);
    }

    pub(crate) fn follow(&mut self, state: &State, changed: Changed) {
        let tenants = match &changed {
            Changed::All => self.keys.keys().chain(state.tenants.keys()).copied().collect(),
            Changed::Only(tenants) => tenants.clone(),
        };
        tenants.into_iter().for_each(|id| self.refresh(state, id));
        // A revision has settled the rows of earlier changes, but its readers come after that.
        if !self.is_current(state) {
            (self.lookups.version, self.unsettled) = (state.version().cloned(), Changed::default());
        }
        self.unsettled.add(changed);
    }

    fn refresh(&mut self, state: &State, id: TenantId) {
        let (tenant, lookups) = (state.tenants.get(&id), &mut self.lookups);
        let mut keys = match self.keys.remove(&id) {
            None if tenant.is_none() => return,
            keys => keys.unwrap_or_default(),
        };
        keys.name.take().map(|name| lookups.tenants.remove(&(name, id)));
        keys.name = tenant.map(|tenant| tenant.name.clone());
        lookups.tenants.extend(keys.name.clone().map(|name| (name, id)));

        let timelines = Vec::from_iter(state.timelines_of(id).map(|(id, _)| *id));
        let [gone, new] = differences(keys.timelines.iter(), timelines.iter());
        for timeline in gone {
            lookups.timelines.remove(timeline);
        }
        lookups
            .timelines
            .extend(new.into_iter().map(|timeline| (*timeline, id)));
        keys.timelines = timelines;

        let found = Vec::from_iter(state.endpoints_of(id));
        let old = keys.endpoints.iter().map(|(timeline, name)| (*timeline, name));
        let [gone, new] = differences(old, found.iter().map(|it| (it.timeline.0, it.name)))
            .map(|keys| Vec::from_iter(keys.into_iter().map(|(timeline, name)| (timeline, name.clone()))));
        keys.endpoints.retain(|key| gone.binary_search(key).is_err());
        keys.endpoints.extend(new.iter().cloned());
        if !new.is_empty() {
            keys.endpoints.sort();
        }
        for (timeline, name) in gone {
            lookups.endpoints.remove(&(name, id, timeline));
        }
        lookups
            .endpoints
            .extend(new.into_iter().map(|(timeline, name)| (name, id, timeline)));
        let always_on = found.iter().filter(|it| it.endpoint.is_always_on());
        match Vec::from_iter(always_on.map(|it| it.name.clone())) {
            names if names.is_empty() => lookups.always_on.remove(&id),
            names => lookups.always_on.insert(id, names),
        };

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
        let last = [u8::MAX; 16];
        let start = name.map_or(Unbounded, |name| {
            Excluded((name, TenantId(last), TimelineId(last)))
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
