//! The limits of tenants. The log enforces those on counts, so concurrent requests and successive leaders cannot exceed them.
//!
//! An endpoint needs a [`Permit`] to start if its tenant limits computes. The permit stays with the endpoint when that moves.
//! Every start renews it, which voids a release that was decided before the start.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::endpoint::EndpointName;
use crate::entry::{LogEntry, UpgradeStep};
use crate::index::Scope;
use crate::operation::{Kind, Operation, Operations, Phase};
use crate::owners::Owners;
use crate::policies::SizeRange;
use crate::state::is_default;
use crate::{Change, Command, Outcome, Rejection, State, Tenant};

/// Refuses a further branch.
pub const TOO_MANY_BRANCHES: Rejection = Rejection::Invalid(
    "the tenant has reached its limit on branches; delete one, or raise the limit with `lakebed tenant limits TENANT --branches N`. \
     `lakebed psql --at`, `restore` and `branch undelete` work at any limit",
);
/// Refuses a further compute.
pub const TOO_MANY_COMPUTES: Rejection = Rejection::Invalid(
    "the tenant has reached its limit on running computes; suspend an endpoint, or raise the limit with `lakebed tenant limits \
     TENANT --computes N`",
);

/// The limits of one tenant. 0 is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Limits {
    /// On the relations of each branch. Its compute enforces this one.
    pub database_bytes: u64,
    /// See [`count_branches`].
    pub branches: u64,
    /// On endpoints that run.
    pub computes: u64,
    /// On the local files of a new branch whose parent has no such limit. It needs format 10.
    #[serde(default, skip_serializing_if = "is_default")]
    pub local_disk_bytes: u64,
    /// Of a new endpoint that is given no limits. It needs format 11.
    #[serde(default, skip_serializing_if = "is_default")]
    pub size: Option<SizeRange>,
}

/// Counts an endpoint as running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Permit {
    /// The state's revision at the last start.
    pub revision: u64,
    /// The endpoint's generation then.
    pub generation: u64,
}

/// A change of one tenant's row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum LimitChange {
    /// Changes the [`Limits`] that are given. What exceeds a new limit stays.
    Set {
        /// See [`Limits`].
        database_bytes: Option<u64>,
        /// See [`Limits`].
        branches: Option<u64>,
        /// See [`Limits`].
        computes: Option<u64>,
        /// The endpoints that get a permit if computes had no limit.
        running: Vec<EndpointName>,
    },
    /// Grants or renews a permit for a start.
    Admit(EndpointName),
    /// Grants a permit, even above the limit, to an endpoint that already runs or is exempt.
    Count(EndpointName),
    /// Takes back this permit of an endpoint that was found stopped in this generation.
    Release(EndpointName, Permit, u64),
    /// Changes [`Limits::local_disk_bytes`].
    LocalDisk(u64),
    /// Changes [`Limits::size`].
    Size(Option<SizeRange>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Row {
    limits: Limits,
    permits: BTreeMap<EndpointName, Permit>,
    /// One of the tenant's [`Owners`] limits its computes.
    #[serde(default, skip_serializing_if = "is_default")]
    counts_for_owners: bool,
}

impl Row {
    fn counts_computes(&self) -> bool {
        self.limits.computes > 0 || self.counts_for_owners
    }
}

/// A row for each tenant that has a limit, with at most one permit for each endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantLimits(BTreeMap<TenantId, Row>);

/// The branches that count: all that are neither deleted nor snapshots.
pub fn count_branches(state: &State, tenant: &Tenant) -> u64 {
    let timelines = tenant.branches.values();
    timelines.filter(|id| state.snapshot(**id).is_none()).count() as u64
}

/// The endpoints of a tenant's branches, with their timelines and generations.
pub fn endpoints_of(tenant: &Tenant) -> impl Iterator<Item = (&EndpointName, TimelineId, u64)> {
    let live = tenant
        .branches
        .values()
        .filter(|_| tenant.purge_unix_micros.is_none());
    live.filter_map(|id| tenant.timelines.get_key_value(id))
        .flat_map(|(id, timeline)| {
            let endpoints = timeline.endpoints.iter();
            endpoints.map(move |(name, endpoint)| (name, *id, endpoint.generation))
        })
}

/// A follower's promotion is rehearsed on a child that expires.
fn rehearses(operation: &Operation, parent: Option<TimelineId>, expiry: Option<i64>) -> bool {
    operation.kind.follow().is_some()
        && operation.phase == Phase::Rehearsing
        && parent == Some(operation.branch.timeline)
        && expiry.is_some()
}

/// Whether an operation may have to start the endpoint. That of a handover has a permit if it was running.
fn is_needed(operations: &Operations, tenant: &Tenant, id: TimelineId, name: &EndpointName) -> bool {
    let timeline = tenant
        .timelines
        .get(&id)
        .filter(|found| found.primary() == Some(name));
    timeline.is_some_and(|timeline| {
        operations.running().any(|operation| {
            operation.concerns(id) && !matches!(operation.kind, Kind::Handover(_) | Kind::Adoption(_))
                || rehearses(operation, timeline.parent, timeline.expires_unix_micros)
        })
    })
}

/// The tenant to which a user's command adds a branch. A restore or reset is never refused for its previous state.
fn adds_branch(state: &State, operations: &Operations, command: &Command) -> Option<TenantId> {
    match command {
        Command::Change(Change::Tagged { tag, command }) => {
            let id = adds_branch(state, operations, command)?;
            state.tenants.get(&id)?.requested(&tag.id).is_none().then_some(id)
        }
        Command::CreateBranch {
            tenant,
            name,
            parent,
            expires_unix_micros,
            ..
        } => {
            let is_rehearsal = operations
                .running()
                .any(|it| rehearses(it, Some(*parent), *expires_unix_micros));
            (!is_rehearsal && !state.tenants.get(tenant)?.branches.contains_key(name)).then_some(*tenant)
        }
        Command::Change(Change::UndeleteBranch { tenant, timeline, .. }) => {
            state.snapshot(*timeline).is_none().then_some(*tenant)
        }
        _ => None,
    }
}

impl TenantLimits {
    /// The limits of a tenant.
    pub fn of(&self, tenant: TenantId) -> Limits {
        self.0.get(&tenant).map(|row| row.limits).unwrap_or_default()
    }

    /// The tenants that have a limit.
    pub fn tenants(&self) -> impl Iterator<Item = TenantId> {
        self.0.keys().copied()
    }

    /// The tenants that have a permit.
    pub fn with_permits(&self) -> impl Iterator<Item = TenantId> {
        let rows = self.0.iter().filter(|(_, row)| !row.permits.is_empty());
        rows.map(|(id, _)| *id)
    }

    /// The permits of a tenant that limits computes.
    pub fn permits_of(&self, tenant: TenantId) -> Option<&BTreeMap<EndpointName, Permit>> {
        let row = self.0.get(&tenant).filter(|row| row.counts_computes());
        row.map(|row| &row.permits)
    }

    /// Whether the tenant's own limit allows a start.
    pub fn admits(&self, state: &State, operations: &Operations, id: TenantId, name: &EndpointName) -> bool {
        let (Some(permits), Some(tenant)) = (self.permits_of(id), state.tenants.get(&id)) else {
            return true;
        };
        permits.contains_key(name)
            || !(1..=permits.len() as u64).contains(&self.of(id).computes)
            || endpoints_of(tenant)
                .any(|(own, timeline, _)| own == name && is_needed(operations, tenant, timeline, name))
    }

    /// Whether a tenant has reached its limit on branches.
    pub fn is_full(&self, state: &State, id: TenantId) -> bool {
        let (limit, tenant) = (self.of(id).branches, state.tenants.get(&id));
        limit > 0 && tenant.is_some_and(|tenant| count_branches(state, tenant) >= limit)
    }

    /// Refuses an entry that would exceed the limit on branches.
    pub(crate) fn permits(
        &self,
        state: &State,
        operations: &Operations,
        entry: &LogEntry,
    ) -> Result<(), Rejection> {
        let growing = match entry {
            _ if self.0.is_empty() => None,
            LogEntry::Command(stamped) => adds_branch(state, operations, &stamped.command),
            LogEntry::Upgrade {
                tenant,
                step: UpgradeStep::Begin { parent, .. },
                ..
            } => {
                let is_switched = operations.running().any(|operation| operation.seals(*parent));
                (!is_switched).then_some(*tenant)
            }
            _ => None,
        };
        match growing.is_some_and(|id| self.is_full(state, id)) {
            true => Err(TOO_MANY_BRANCHES),
            false => Ok(()),
        }
    }

    pub(crate) fn apply(
        &mut self,
        state: &State,
        operations: &Operations,
        id: TenantId,
        change: LimitChange,
    ) -> Result<Outcome, Rejection> {
        let tenant = state
            .tenants
            .get(&id)
            .ok_or_else(|| Rejection::NoTenant(id.to_string()))?;
        let revision = state.version().map_or(0, |version| version.revision);
        let find = |name: &EndpointName| {
            let found = endpoints_of(tenant).find(|(own, ..)| *own == name);
            let found = found.map(|(_, timeline, generation)| (timeline, Permit { revision, generation }));
            found.ok_or_else(|| Rejection::NoEndpoint(name.clone()))
        };
        let before = self.0.get(&id).cloned().unwrap_or_default();
        let mut row = before.clone();
        match change {
            LimitChange::Set {
                database_bytes,
                branches,
                computes,
                running,
            } => {
                row.limits = Limits {
                    database_bytes: database_bytes.unwrap_or(row.limits.database_bytes),
                    branches: branches.unwrap_or(row.limits.branches),
                    computes: computes.unwrap_or(row.limits.computes),
                    ..row.limits
                };
                if !before.counts_computes() {
                    let counted = running
                        .iter()
                        .filter_map(|name| Some((name.clone(), find(name).ok()?.1)));
                    row.permits = counted.collect();
                }
            }
            LimitChange::LocalDisk(bytes) => row.limits.local_disk_bytes = bytes,
            LimitChange::Size(size) => row.limits.size = size,
            LimitChange::Admit(name) | LimitChange::Count(name) => {
                let (_, permit) = find(&name)?;
                row.permits.insert(name, permit);
            }
            LimitChange::Release(name, permit, generation) => {
                let (timeline, now) = find(&name)?;
                let is_paused = operations.running().any(|operation| operation.concerns(timeline));
                if row.permits.get(&name) == Some(&permit) && now.generation == generation && !is_paused {
                    row.permits.remove(&name);
                }
            }
        }
        if !row.counts_computes() {
            row.permits.clear();
        }
        if row == before {
            return Ok(Outcome::Unchanged);
        }
        match row == Row::default() {
            true => self.0.remove(&id),
            false => self.0.insert(id, row),
        };
        Ok(Outcome::Applied)
    }

    /// [`settle`](Self::settle) undoes it when no owner has a limit.
    pub(crate) fn count_for_owners(&mut self, tenant: TenantId) {
        self.0.entry(tenant).or_default().counts_for_owners = true;
    }

    pub(crate) fn settle(&mut self, state: &State, scope: &Scope, owners: &Owners) {
        scope.retain_tenants(&mut self.0, |id, row| {
            let Some(tenant) = state.tenants.get(id) else {
                return false;
            };
            row.counts_for_owners = owners.limit_computes(*id);
            if !row.counts_computes() {
                row.permits.clear();
            }
            if !row.permits.is_empty() {
                let names: BTreeSet<_> = endpoints_of(tenant).map(|(name, ..)| name).collect();
                row.permits.retain(|name, _| names.contains(name));
            }
            !is_default(row)
        });
    }

    /// The computes that have survived are counted again.
    pub(crate) fn recovered(&mut self) {
        self.0.values_mut().for_each(|row| row.permits.clear());
    }

    pub(crate) fn absorb(&mut self, other: TenantLimits) {
        self.0.extend(other.0);
    }
}
