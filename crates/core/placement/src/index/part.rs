//! Which timelines of a tenant have changed, and a short log of that.

use std::collections::{BTreeSet, VecDeque};

use lakebed_types::{TenantId, TimelineId};

use crate::{State, Tenant, Timeline};

/// A reader that is further behind takes all tenants as changed throughout.
const MAX_RECENT: usize = 256;

/// All, or only these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Changed<T = TenantId> {
    All,
    Only(BTreeSet<T>),
}

impl<T> Default for Changed<T> {
    fn default() -> Self {
        Changed::Only(BTreeSet::new())
    }
}

impl<T: Ord> Changed<T> {
    pub fn add(&mut self, more: Self) {
        match (self, more) {
            (Changed::Only(own), Changed::Only(more)) => own.extend(more),
            (own, _) => *own = Changed::All,
        }
    }

    pub fn extend(&mut self, more: impl IntoIterator<Item = T>) {
        if let Changed::Only(own) = self {
            own.extend(more);
        }
    }

    pub fn contains(&self, one: &T) -> bool {
        match self {
            Changed::All => true,
            Changed::Only(own) => own.contains(one),
        }
    }
}

/// Some timelines of a tenant. `All` also covers the tenant's own fields, such as its shards.
pub(crate) type Part = Changed<TimelineId>;

impl Part {
    /// Those that exist, in the order of their IDs.
    pub fn of<'a>(&self, tenant: &'a Tenant) -> Vec<(TimelineId, &'a Timeline)> {
        match self {
            Changed::All => tenant.timelines.iter().map(|(id, it)| (*id, it)).collect(),
            Changed::Only(ids) => {
                let found = ids.iter().map(|id| Some((*id, tenant.timelines.get(id)?)));
                found.flatten().collect()
            }
        }
    }
}

impl State {
    /// What [`State::endpoints_of`] has of these timelines.
    pub(super) fn endpoints_of_part(&self, id: TenantId, part: &Part) -> Vec<crate::endpoint::Located<'_>> {
        match part {
            Changed::All => self.endpoints_of(id).collect(),
            Changed::Only(ids) => {
                let live = ids.iter().filter(|timeline| self.is_live(id, **timeline));
                live.flat_map(|timeline| self.timeline_endpoints(id, *timeline))
                    .collect()
            }
        }
    }
}

/// The last changes, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recent {
    changes: VecDeque<(TenantId, Part)>,
    /// How many came before these.
    forgotten: u64,
}

impl Recent {
    pub(super) fn push(&mut self, id: TenantId, part: Part) {
        self.changes.push_back((id, part));
        if self.changes.len() > MAX_RECENT {
            self.changes.pop_front();
            self.forgotten += 1;
        }
    }

    /// The changes after the first `seen`, which then counts them too. None if some are forgotten.
    pub fn take(&self, seen: &mut u64) -> Option<impl Iterator<Item = &(TenantId, Part)> + use<'_>> {
        let before = std::mem::replace(seen, self.forgotten + self.changes.len() as u64);
        let known = usize::try_from(before.checked_sub(self.forgotten)?).ok()?;
        Some(self.changes.iter().skip(known))
    }
}
