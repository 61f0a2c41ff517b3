//! Renaming a branch and changing its expiry. Computes find their branch by name, so a former name leads to it until another branch
//! takes that name.

use lakebed_types::{TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use super::{BranchRef, succession};
use crate::compat::FORMER_NAMES;
use crate::index::Draft;
use crate::{Name, Outcome, Rejection, State, Tenant, TimelineState};

/// Older ones are forgotten.
const MAX_FORMER_NAMES: usize = 8;
/// A hundred years, which keeps an expiry within RFC 3339.
pub const MAX_TTL_SECONDS: u64 = 3_153_600_000;

/// Newest first.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct FormerNames(Vec<Name>);

/// New properties of a branch. `None` keeps one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BranchUpdate {
    /// Its name.
    pub name: Option<Name>,
    /// It expires this long after the command, by the clock that an expiry is checked against. 0: never.
    pub ttl_seconds: Option<u64>,
    /// Whether deletion is refused.
    pub protected: Option<bool>,
}

impl BranchUpdate {
    /// Refuses what the command would refuse in this tenant.
    pub fn check(&self, tenant: &Tenant, timeline: TimelineId) -> Result<(), Rejection> {
        let state = tenant
            .timelines
            .get(&timeline)
            .ok_or(Rejection::NoTimeline(timeline))?
            .state;
        if state != TimelineState::Active {
            return Err(Rejection::TimelineIs { timeline, state });
        }
        if self.ttl_seconds > Some(MAX_TTL_SECONDS) {
            return Err(Rejection::Invalid("a branch's TTL must be at most 100 years"));
        }
        match &self.name {
            Some(name) if tenant.branches.contains_key(name) => Err(Rejection::BranchExists(name.clone())),
            _ => Ok(()),
        }
    }

    pub(super) fn apply(self, state: &mut Draft<'_>, branch: BranchRef) -> Result<Outcome, Rejection> {
        branch.check(state)?;
        let BranchRef {
            tenant,
            name,
            timeline,
        } = branch;
        state.check_complete(tenant)?;
        self.check(&state.tenants[&tenant], timeline)?;
        let now = state.clock_unix_micros;
        let found = state.timeline_mut(tenant, timeline)?;
        found.protected = self.protected.unwrap_or(found.protected);
        if let Some(seconds) = self.ttl_seconds {
            found.expires_unix_micros =
                (seconds != 0).then(|| now.saturating_add_unsigned(seconds * 1_000_000));
        }
        if let Some(new) = self.name {
            succession::before_rename(state, tenant, timeline, &new);
            state.branches_mut(tenant)?.remove(&name);
            state.give_name(tenant, new, timeline)?;
            let mut former = FORMER_NAMES.get(state, timeline).unwrap_or_default();
            former.0.insert(0, name);
            former.0.truncate(MAX_FORMER_NAMES);
            FORMER_NAMES.set(state, timeline, &former);
        }
        Ok(Outcome::Applied)
    }
}

impl State {
    /// The timeline of the branch that had this name before a rename. It may be deleted.
    pub fn formerly_named(&self, tenant: &Tenant, name: &Name) -> Option<TimelineId> {
        let had_it = |id: &TimelineId| {
            FORMER_NAMES
                .get(self, *id)
                .is_some_and(|FormerNames(names)| names.contains(name))
        };
        // Whichever are fewer: the tenant's timelines, or the renamed ones of all tenants.
        match FORMER_NAMES.keys(self).nth(tenant.timelines.len()) {
            Some(_) => tenant.timelines.keys().copied().find(had_it),
            None => FORMER_NAMES
                .keys(self)
                .filter(|id| tenant.timelines.contains_key(id))
                .find(had_it),
        }
    }
}

impl Draft<'_> {
    /// Names a timeline. The name never again leads to a branch that had it before.
    pub(crate) fn give_name(
        &mut self,
        tenant: TenantId,
        name: Name,
        timeline: TimelineId,
    ) -> Result<(), Rejection> {
        self.branches_mut(tenant)?.insert(name.clone(), timeline);
        if let Some(renamed) = self.formerly_named(&self.tenants[&tenant], &name) {
            let mut former = FORMER_NAMES.get(self, renamed).unwrap_or_default();
            former.0.retain(|other| *other != name);
            FORMER_NAMES.set(self, renamed, &former);
        }
        Ok(())
    }
}
