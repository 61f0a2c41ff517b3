//! The Postgres cluster of each timeline. A major-version upgrade starts a new one, which its descendants inherit.
//!
//! ```text
//! parent   ───────● branch LSN
//! upgrade         └ ─ ─ gap ─ ─ ● start LSN ───────►
//! ```
//!
//! `pg_upgrade` wrote the WAL of the gap, and nothing stores it. A timeline whose cluster may differ from
//! [`Tenant::cluster`](crate::Tenant::cluster) has an origin. That is stored as a permanent lease with a reserved name, because
//! the released [`Timeline`] can get no further field.

use std::collections::BTreeMap;

use lakebed_types::{Lsn, TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::state::Lease;
use crate::{ClusterIdentity, Name, State, Tenant, Timeline};

/// The format of a state that has origins, and of the log entries that create them.
pub const BRANCH_VERSION_FORMAT: u32 = 7;
/// Followed by a timeline's ID; the holder is its [`Origin`] as JSON.
const PREFIX: &str = "lakebed.origin.";

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub cluster: ClusterIdentity,
    pub branch_lsn: Lsn,
}

pub(crate) fn lease_name(timeline: TimelineId) -> Name {
    format!("{PREFIX}{timeline}")
        .parse()
        .expect("reserved names are valid")
}

/// Whether this lease stores the origin of a timeline.
pub fn is_origin(name: &Name) -> bool {
    name.as_str().starts_with(PREFIX)
}

impl State {
    /// The cluster that writes a timeline's WAL. `None` until the tenant is imported.
    pub fn cluster_of(&self, tenant: TenantId, timeline: TimelineId) -> Option<ClusterIdentity> {
        let own = self.origin(timeline).map(|origin| origin.cluster);
        own.or_else(|| self.tenants.get(&tenant)?.cluster)
    }

    /// The last LSN that a timeline shares with its parent. Only for an upgrade is it before [`Timeline::start_lsn`].
    pub fn branch_lsn(&self, id: TimelineId, timeline: &Timeline) -> Lsn {
        self.origin(id)
            .map_or(timeline.start_lsn, |origin| origin.branch_lsn)
    }

    /// The ends of the gap in a timeline's history that contains `lsn`.
    pub fn gap_around(&self, tenant: &Tenant, timeline: TimelineId, lsn: Lsn) -> Option<(Lsn, Lsn)> {
        crate::branch_point::family(tenant, timeline)
            .filter(|(_, member)| member.parent.is_some())
            .map(|(id, member)| (self.branch_lsn(id, member), member.start_lsn))
            .find(|(from, to)| *from < lsn && lsn < *to)
    }

    /// Whether any timeline is, or descends from, an upgrade.
    pub fn has_branch_versions(&self) -> bool {
        self.leases.keys().any(is_origin)
    }

    fn origin(&self, timeline: TimelineId) -> Option<Origin> {
        // The planner asks for every timeline.
        if self.leases.is_empty() {
            return None;
        }
        serde_json::from_str(&self.leases.get(&lease_name(timeline))?.holder).ok()
    }

    pub(crate) fn set_origin(&mut self, timeline: TimelineId, origin: Origin) {
        let lease = Lease {
            holder: serde_json::to_string(&origin).expect("an origin is plain data"),
            expires_unix_micros: i64::MAX,
        };
        self.leases.insert(lease_name(timeline), lease);
    }

    pub(crate) fn inherit_origin(&mut self, child: TimelineId, parent: TimelineId, branch_lsn: Lsn) {
        if let Some(origin) = self.origin(parent) {
            self.set_origin(child, Origin { branch_lsn, ..origin });
        }
    }

    /// Makes the origins those that `source` has for the timelines of this state.
    pub(crate) fn take_origins(&mut self, source: &BTreeMap<Name, Lease>) {
        self.leases.retain(|name, _| !is_origin(name));
        let timelines = self.tenants.values().flat_map(|tenant| tenant.timelines.keys());
        let found = timelines.filter_map(|id| source.get_key_value(&lease_name(*id)));
        self.leases
            .extend(found.map(|(name, lease)| (name.clone(), lease.clone())));
    }
}
