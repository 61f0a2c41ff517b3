//! Finding tenants and timelines, and refusing those in the wrong state.

use lakebed_types::{TenantId, TimelineId};

use crate::{Rejection, State, Tenant, TenantState, Timeline, TimelineState};

impl State {
    /// A tenant, unless it was deleted with a grace period.
    pub fn live_tenant(&self, id: TenantId) -> Option<&Tenant> {
        self.tenants.get(&id).filter(|it| it.purge_unix_micros.is_none())
    }

    /// The tenants, except those that were deleted with a grace period.
    pub fn live_tenants(&self) -> impl Iterator<Item = (&TenantId, &Tenant)> {
        let all = self.tenants.iter();
        all.filter(|(_, tenant)| tenant.purge_unix_micros.is_none())
    }

    /// The tenants that the nodes serve, including those in a grace period.
    pub fn active_tenants(&self) -> impl Iterator<Item = (&TenantId, &Tenant)> {
        let all = self.tenants.iter();
        all.filter(|(_, tenant)| tenant.state == TenantState::Active)
    }

    /// A timeline in any state.
    pub fn timeline(&self, tenant: TenantId, id: TimelineId) -> Option<&Timeline> {
        self.tenants.get(&tenant)?.timelines.get(&id)
    }

    /// The timelines of all tenants.
    pub fn timelines(&self) -> impl Iterator<Item = &Timeline> {
        self.tenants.values().flat_map(|tenant| tenant.timelines.values())
    }

    /// The timelines of all tenants, in the order of their IDs.
    pub fn timelines_with_ids(&self) -> impl Iterator<Item = (TenantId, TimelineId, &Timeline)> {
        let all = self.tenants.iter();
        all.flat_map(|(&tenant, found)| found.timelines.iter().map(move |(&id, it)| (tenant, id, it)))
    }

    /// The timelines of a tenant; none if it does not exist.
    pub fn timelines_of(&self, tenant: TenantId) -> impl Iterator<Item = (&TimelineId, &Timeline)> {
        self.tenants.get(&tenant).into_iter().flat_map(|it| &it.timelines)
    }

    /// Whether neither a timeline's branch nor its tenant is deleted.
    pub(crate) fn is_live(&self, tenant: TenantId, id: TimelineId) -> bool {
        let found = self.live_tenant(tenant).and_then(|it| it.timelines.get(&id));
        found.is_some_and(|found| found.deleted.is_none() && found.state != TimelineState::Deleting)
    }
}

impl Tenant {
    /// Refuses it in any other state.
    pub(crate) fn require(&self, wanted: TenantState) -> Result<(), Rejection> {
        if self.state == wanted {
            return Ok(());
        }
        let (name, state) = (self.name.clone(), self.state);
        Err(Rejection::TenantIs { name, state })
    }
}

impl Timeline {
    /// Refuses it in any other state. `timeline` is its ID.
    pub(crate) fn require(&self, timeline: TimelineId, wanted: TimelineState) -> Result<(), Rejection> {
        match self.state {
            state if state == wanted => Ok(()),
            state => Err(Rejection::TimelineIs { timeline, state }),
        }
    }
}
