//! When the metrics need a new survey of a tenant. One that does not change is never listed again.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_types::TenantId;

const MIN_INTERVAL: Duration = Duration::from_secs(300);

/// With this, a tenant of any size costs at most a request a minute.
const INTERVAL_FOR_A_PAGE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    Survey,
    /// Nothing has changed, but the last survey was incomplete or began too early. Repeat it once all shards respond.
    Retry,
}

/// When each tenant was last surveyed, and its version before that.
#[derive(Default)]
pub(crate) struct Schedule(BTreeMap<TenantId, (Duration, u64)>);

impl Schedule {
    /// `version` changes with the tenant's objects and branches. The last survey took `further_pages`, and may have gaps.
    pub fn need(
        &self,
        tenant: TenantId,
        version: u64,
        (further_pages, has_gaps): (u32, bool),
        now: Duration,
    ) -> Option<Need> {
        match self.0.get(&tenant) {
            Some((at, _)) if now < *at + MIN_INTERVAL + INTERVAL_FOR_A_PAGE * further_pages => None,
            Some((_, known)) if *known == version => has_gaps.then_some(Need::Retry),
            _ => Some(Need::Survey),
        }
    }

    pub fn last(&self, tenant: TenantId) -> Option<Duration> {
        self.0.get(&tenant).map(|(at, _)| *at)
    }

    pub fn record(&mut self, tenant: TenantId, version: u64, now: Duration) {
        self.0.insert(tenant, (now, version));
    }

    pub fn retain(&mut self, exists: impl Fn(&TenantId) -> bool) {
        self.0.retain(|tenant, _| exists(tenant));
    }
}
