//! The state while an entry is applied to it. It records which tenants may change, and which of their timelines.
//!
//! The methods here borrow one part. Any other mutable use counts as a change of everything, which is slow but never wrong.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

use lakebed_types::{TenantId, TimelineId};

use super::{Changed, Index, Part};
use crate::endpoint::Located;
use crate::state::Lease;
use crate::{Cluster, Name, Rejection, State, Tenant, Timeline};

pub(crate) struct Draft<'a> {
    state: &'a mut State,
    /// Of the state before the entry.
    index: Option<&'a Index>,
    /// None: everything.
    changed: Option<BTreeMap<TenantId, Part>>,
}

impl Deref for Draft<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        self.state
    }
}

impl DerefMut for Draft<'_> {
    fn deref_mut(&mut self) -> &mut State {
        self.touch_all();
        self.state
    }
}

/// What holds [records](crate::compat). Those of a timeline change only together with its tenant, and its origin only with itself.
pub(crate) trait Leases {
    fn leases_mut(&mut self) -> &mut BTreeMap<Name, Lease>;
}

impl Leases for State {
    fn leases_mut(&mut self) -> &mut BTreeMap<Name, Lease> {
        &mut self.leases
    }
}

impl Leases for Draft<'_> {
    fn leases_mut(&mut self) -> &mut BTreeMap<Name, Lease> {
        &mut self.state.leases
    }
}

impl<'a> Draft<'a> {
    /// Without an index, lookups scan the state.
    pub fn new(state: &'a mut State, index: Option<&'a Index>) -> Draft<'a> {
        Draft {
            state,
            index,
            changed: index.map(|_| BTreeMap::new()),
        }
    }

    /// What may have changed. A timeline's parent counts too, because it keeps the child's branch point.
    pub fn finish(mut self) -> Option<BTreeMap<TenantId, Part>> {
        for (id, part) in self.changed.iter_mut().flatten() {
            if let (Changed::Only(_), Some(tenant)) = (&part, self.state.tenants.get(id)) {
                part.extend(part.of(tenant).into_iter().filter_map(|(_, it)| it.parent));
            }
        }
        self.changed
    }

    /// For a change of a tenant's rows, records or branch names.
    pub fn touch(&mut self, id: TenantId) {
        self.touch_part(id, Part::default());
    }

    fn touch_part(&mut self, id: TenantId, part: Part) {
        if let Some(parts) = &mut self.changed {
            parts.entry(id).or_default().add(part);
        }
    }

    pub fn touch_all(&mut self) {
        self.changed = None;
    }

    pub fn get_mut(&mut self, id: TenantId) -> Option<&mut Tenant> {
        self.touch_part(id, Part::All);
        self.state.tenants.get_mut(&id)
    }

    pub fn tenant_mut(&mut self, id: TenantId) -> Result<&mut Tenant, Rejection> {
        self.lend(id, Part::All)
    }

    /// For reading. Its records and rows count as changed.
    pub fn tenant(&mut self, id: TenantId) -> Result<&Tenant, Rejection> {
        Ok(self.lend(id, Part::default())?)
    }

    pub fn branches_mut(&mut self, id: TenantId) -> Result<&mut BTreeMap<Name, TimelineId>, Rejection> {
        Ok(&mut self.lend(id, Part::default())?.branches)
    }

    pub fn timeline_mut(&mut self, id: TenantId, timeline: TimelineId) -> Result<&mut Timeline, Rejection> {
        // It may get another parent, or none.
        let parent = self.timeline(id, timeline).and_then(|it| it.parent);
        let tenant = self.lend(id, Part::Only(parent.into_iter().chain([timeline]).collect()))?;
        let found = tenant.timelines.get_mut(&timeline);
        found.ok_or(Rejection::NoTimeline(timeline))
    }

    /// The ID must be new.
    pub fn add_timeline(
        &mut self,
        id: TenantId,
        new: TimelineId,
        timeline: Timeline,
    ) -> Result<(), Rejection> {
        let tenant = self.lend(id, Part::Only([new].into()))?;
        tenant.timelines.insert(new, timeline);
        Ok(())
    }

    fn lend(&mut self, id: TenantId, part: Part) -> Result<&mut Tenant, Rejection> {
        self.touch_part(id, part);
        let found = self.state.tenants.get_mut(&id);
        found.ok_or_else(|| Rejection::NoTenant(id.to_string()))
    }

    /// Adds or removes a tenant.
    pub fn put(&mut self, id: TenantId, tenant: Option<Tenant>) {
        self.touch_part(id, Part::All);
        match tenant {
            Some(tenant) => self.state.tenants.insert(id, tenant),
            None => self.state.tenants.remove(&id),
        };
    }

    pub fn cluster_mut(&mut self) -> Option<&mut Cluster> {
        self.state.cluster.as_mut()
    }

    pub fn advance_clock(&mut self, unix_micros: i64) {
        self.state.clock_unix_micros = self.state.clock_unix_micros.max(unix_micros);
    }

    /// The index, and the tenants for which it is outdated.
    fn indexed(&self) -> Option<(&Index, impl Iterator<Item = TenantId>)> {
        Some((self.index?, self.changed.as_ref()?.keys().copied()))
    }

    pub fn find_tenant(&self, name: &str) -> Option<(TenantId, &Tenant)> {
        let usable = self
            .indexed()
            .and_then(|(index, mut changed)| changed.all(|id| self.has_its_name(index, id)).then_some(index));
        match usable {
            Some(index) => index.find_tenant(self, name),
            None => self.state.find_tenant(name),
        }
    }

    fn has_its_name(&self, index: &Index, id: TenantId) -> bool {
        let indexed = index.keys.get(&id).and_then(|keys| keys.name.as_ref());
        indexed == self.tenants.get(&id).map(|tenant| &tenant.name)
    }

    pub fn find_endpoint(&self, name: &str) -> Option<Located<'_>> {
        let Some((index, parts)) = self.index.zip(self.changed.as_ref()) else {
            return self.state.find_endpoint(name);
        };
        let own = parts
            .iter()
            .flat_map(|(id, part)| self.endpoints_of_part(*id, part));
        own.filter(|found| found.name.as_str() == name)
            .chain(index.find_endpoint(self, &name.parse().ok()?))
            .min_by_key(|found| (found.tenant.0, found.timeline.0))
    }

    pub fn has_timeline(&self, timeline: TimelineId) -> bool {
        let has_it = |id| self.timeline(id, timeline).is_some();
        match self.indexed() {
            Some((index, changed)) => changed.chain(index.tenant_of(timeline)).any(has_it),
            None => self.tenants.keys().copied().any(has_it),
        }
    }

    /// The rows that may have to follow the state now.
    pub fn scope(&self) -> Scope {
        let only = self.indexed().and_then(|(index, changed)| {
            let Changed::Only(earlier) = &index.unsettled else {
                return None;
            };
            let tenants = BTreeSet::from_iter(changed.chain(earlier.iter().copied()));
            let before = tenants.iter().filter_map(|id| index.keys.get(id));
            let parts = self.changed.iter().flatten();
            let now = parts.filter_map(|(id, part)| Some(part.of(self.tenants.get(id)?)));
            let timelines = before
                .flat_map(|keys| keys.timelines.iter().copied())
                .chain(now.flatten().map(|(id, _)| id));
            let timelines = timelines.collect();
            Some((tenants, timelines))
        });
        Scope(only)
    }
}

/// Some tenants, with the timelines that they have or have just lost. By default, all.
#[derive(Default)]
pub(crate) struct Scope(Option<(BTreeSet<TenantId>, BTreeSet<TimelineId>)>);

fn keys<K: Ord + Copy, V>(only: Option<&BTreeSet<K>>, rows: &BTreeMap<K, V>) -> Vec<K> {
    match only {
        Some(only) if only.len() < rows.len() => only
            .iter()
            .filter(|key| rows.contains_key(key))
            .copied()
            .collect(),
        _ => rows
            .keys()
            .filter(|key| only.is_none_or(|only| only.contains(key)))
            .copied()
            .collect(),
    }
}

fn retain<K: Ord, V>(keys: Vec<K>, rows: &mut BTreeMap<K, V>, mut keep: impl FnMut(&K, &mut V) -> bool) {
    for key in keys {
        if rows.get_mut(&key).is_some_and(|row| !keep(&key, row)) {
            rows.remove(&key);
        }
    }
}

impl Scope {
    pub fn tenants<V>(&self, rows: &BTreeMap<TenantId, V>) -> Vec<TenantId> {
        keys(self.0.as_ref().map(|only| &only.0), rows)
    }

    pub fn timelines<V>(&self, rows: &BTreeMap<TimelineId, V>) -> Vec<TimelineId> {
        keys(self.0.as_ref().map(|only| &only.1), rows)
    }

    pub fn may_have_lost_tenants(&self, state: &State) -> bool {
        let is_lost = |id| !state.tenants.contains_key(id);
        self.0
            .as_ref()
            .is_none_or(|(tenants, _)| tenants.iter().any(is_lost))
    }

    pub fn retain_tenants<V>(
        &self,
        rows: &mut BTreeMap<TenantId, V>,
        keep: impl FnMut(&TenantId, &mut V) -> bool,
    ) {
        retain(self.tenants(rows), rows, keep);
    }

    pub fn retain_timelines<V>(
        &self,
        rows: &mut BTreeMap<TimelineId, V>,
        keep: impl FnMut(&TimelineId, &mut V) -> bool,
    ) {
        retain(self.timelines(rows), rows, keep);
    }
}
