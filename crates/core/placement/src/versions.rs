//! The Postgres cluster of each timeline. A major-version upgrade starts a new one, which its descendants inherit.
//!
//! ```text
//! parent   ───────● branch LSN
//! upgrade         └ ─ ─ gap ─ ─ ● start LSN ───────►
//! ```
//!
//! `pg_upgrade` wrote the WAL of the gap, and nothing stores it. A timeline whose cluster may differ from
//! [`Tenant::cluster`](crate::Tenant::cluster) has an origin.

use lakebed_types::{Lsn, TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::compat::{self, ORIGIN};
use crate::index::Draft;
use crate::{ClusterIdentity, Name, State, Tenant, Timeline};

/// The format of a state that has origins, and of the log entries that create them.
pub const BRANCH_VERSION_FORMAT: u32 = 7;
/// The format that a state must have before any entry names Postgres 19.
pub const POSTGRES_19_FORMAT: u32 = 12;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub cluster: ClusterIdentity,
    pub branch_lsn: Lsn,
}

/// Whether this lease stores the origin of a timeline.
pub fn is_origin(name: &Name) -> bool {
    compat::is_origin(name)
}

impl State {
    /// The cluster that writes a timeline's WAL. `None` until the tenant is imported.
    pub fn cluster_of(&self, tenant: TenantId, timeline: TimelineId) -> Option<ClusterIdentity> {
        let own = ORIGIN.get(self, timeline).map(|origin| origin.cluster);
        own.or_else(|| self.tenants.get(&tenant)?.cluster)
    }

    /// The last LSN that a timeline shares with its parent. Only for an upgrade is it before [`Timeline::start_lsn`].
    pub fn branch_lsn(&self, id: TimelineId, timeline: &Timeline) -> Lsn {
        ORIGIN
            .get(self, id)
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
        compat::has_origins(self)
    }
}

impl Draft<'_> {
    pub(crate) fn inherit_origin(&mut self, child: TimelineId, parent: TimelineId, branch_lsn: Lsn) {
        if let Some(origin) = ORIGIN.get(self, parent) {
            ORIGIN.set(self, child, &Origin { branch_lsn, ..origin });
        }
    }
}
