//! The options of endpoints that the released [`Options`](crate::endpoint::Options) lacks.
//!
//! Released commands move, rename and delete endpoints without knowing this table, so rows follow their endpoints after each entry.
//! An ID alone does not identify an endpoint: after a restore, the primary of the previous state can have the same one.

mod readers;

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::Name;
use crate::endpoint::{EndpointChange, EndpointName, Located, MAX_PER_BRANCH, Mode};
use crate::index::{Draft, Scope};
use crate::state::is_default;
use crate::{Outcome, Rejection, State};
use readers::Group;
pub use readers::with_access_of;

const MAX_READERS: u32 = 16;

/// An endpoint's further options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Policy {
    /// After this long, a hung compute is replaced. `None` for the default, 0 for never.
    pub hang_timeout_ms: Option<u64>,
    /// Postgres settings are derived from the endpoint's limits.
    pub sized: bool,
    /// It may be moved off an overloaded host.
    pub auto_move: bool,
    /// Limit on its compute's local files; 0 for none.
    pub local_disk_bytes: u64,
    /// The number of replicas behind the read-only name of a primary.
    pub readers: u32,
    /// A reader that is further behind gets no new sessions. `None` for the default, 0 for no limit.
    pub max_lag_ms: Option<u64>,
    /// Another agent is ready to take over a primary. It needs format 10.
    #[serde(skip_serializing_if = "is_default")]
    pub standby: bool,
    /// Its reservation follows the demand, from its minimums to its limits. It needs format 11, like the next.
    #[serde(skip_serializing_if = "is_default")]
    pub autosize: bool,
    /// The minutes after midnight UTC at which automatic handovers become allowed, and cease to be.
    #[serde(skip_serializing_if = "is_default")]
    pub maintenance_window: Option<[u32; 2]>,
}

impl Policy {
    /// Whether its maintenance window is open.
    pub fn permits_handover(&self, unix_micros: i64) -> bool {
        let now = (unix_micros / 60_000_000).rem_euclid(24 * 60) as u32;
        self.maintenance_window.is_none_or(|[from, to]| match from < to {
            true => (from..to).contains(&now),
            false => !(to..from).contains(&now),
        })
    }
}

/// A size, or a range of them. Each has thousandths of a processor and bytes of memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SizeRange {
    /// The minimums, if it is a range.
    pub bottom: Option<[u64; 2]>,
    /// The limits.
    pub top: [u64; 2],
}

impl SizeRange {
    /// From its fields.
    pub fn new(bottom: Option<[u64; 2]>, top: [u64; 2]) -> SizeRange {
        SizeRange { bottom, top }
    }
}

/// Creates or configures an endpoint, and sets its policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyChange {
    endpoint: EndpointChange,
    /// The endpoint's ID and policy as the proposer read them.
    before: Option<(u64, Policy)>,
    policy: Policy,
}

impl PolicyChange {
    /// `endpoint` is a `Create` or a `Configure`. The latter is rejected if the endpoint's ID and policy differ from `before`.
    pub fn new(endpoint: EndpointChange, before: Option<(u64, Policy)>, policy: Policy) -> PolicyChange {
        PolicyChange {
            endpoint,
            before,
            policy,
        }
    }

    /// Whether it creates an endpoint or further readers.
    pub fn adds_endpoints(&self) -> bool {
        matches!(self.endpoint, EndpointChange::Create { .. })
            || self
                .before
                .is_some_and(|(_, before)| before.readers < self.policy.readers)
    }

    pub(crate) fn has_standby(&self) -> bool {
        self.policy.standby || self.before.is_some_and(|(_, before)| before.standby)
    }

    pub(crate) fn needs_format_11(&self) -> bool {
        let needs = |policy: &Policy| policy.autosize || policy.maintenance_window.is_some();
        needs(&self.policy) || self.before.is_some_and(|(_, before)| needs(&before))
    }

    /// Replaces only the policy.
    pub fn of(found: Located<'_>, policy: Policy) -> PolicyChange {
        let options = Box::new(found.endpoint.options());
        let endpoint = EndpointChange::Configure {
            name: found.name.clone(),
            before: options.clone(),
            options,
        };
        PolicyChange::new(endpoint, None, policy)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Row {
    tenant: TenantId,
    id: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    policy: Policy,
    #[serde(default, skip_serializing_if = "is_default")]
    is_reader: bool,
    /// Of a primary with readers, unless its branch is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    group: Option<Box<Group>>,
    /// The agent that stands by.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    standby: Option<Name>,
}

impl Row {
    fn new(tenant: TenantId, id: u64) -> Row {
        Row {
            tenant,
            id,
            policy: Policy::default(),
            is_reader: false,
            group: None,
            standby: None,
        }
    }
}

type BranchRows = BTreeMap<EndpointName, Row>;

/// The table. It has a row for each reader, and for each endpoint whose policy is not the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "BTreeMap<TimelineId, BranchRows>")]
pub struct Policies(
    BTreeMap<TimelineId, BranchRows>,
    /// The few timelines that have readers or want a standby. It is not stored.
    BTreeSet<TimelineId>,
);

fn is_notable(rows: &BranchRows) -> bool {
    rows.values().any(|row| row.group.is_some() || row.policy.standby)
}

impl From<BTreeMap<TimelineId, BranchRows>> for Policies {
    fn from(table: BTreeMap<TimelineId, BranchRows>) -> Policies {
        let notable = table.iter().filter(|(_, rows)| is_notable(rows));
        let notable = notable.map(|(id, _)| *id).collect();
        Policies(table, notable)
    }
}

impl Serialize for Policies {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl Policies {
    fn notable(&self) -> impl Iterator<Item = (&TimelineId, &BranchRows)> {
        self.1.iter().filter_map(|id| self.0.get_key_value(id))
    }

    fn row(&self, found: Located<'_>) -> Option<&Row> {
        let row = self.0.get(&found.timeline.0)?.get(found.name);
        row.filter(|row| row.id == found.endpoint.id)
    }

    /// An endpoint's policy.
    pub fn of(&self, found: Located<'_>) -> Policy {
        self.row(found).map(|row| row.policy).unwrap_or_default()
    }

    /// The agent that stands by for a timeline's primary.
    pub fn standby(&self, timeline: TimelineId) -> Option<&Name> {
        self.0
            .get(&timeline)?
            .values()
            .find_map(|row| row.standby.as_ref())
    }

    /// The timelines whose primary wants a standby.
    pub fn wanting_standby(&self) -> impl Iterator<Item = (TenantId, TimelineId)> {
        self.notable().filter_map(|(timeline, rows)| {
            let row = rows.values().find(|row| row.policy.standby)?;
            Some((row.tenant, *timeline))
        })
    }

    pub(crate) fn place_standby(&mut self, timeline: TimelineId, agent: Option<Name>) -> Outcome {
        let mut rows = self
            .0
            .get_mut(&timeline)
            .into_iter()
            .flat_map(BTreeMap::values_mut);
        let Some(row) = rows.find(|row| row.policy.standby && row.standby != agent) else {
            return Outcome::Unchanged;
        };
        row.standby = agent;
        Outcome::Applied
    }

    /// The primary, if this endpoint is one of its readers.
    pub fn reader_of<'a>(&self, found: Located<'a>) -> Option<&'a EndpointName> {
        self.row(found).filter(|row| row.is_reader)?;
        found.timeline.1.primary()
    }

    /// The names and IDs of a branch's readers.
    pub fn readers(&self, timeline: TimelineId) -> impl Iterator<Item = (&EndpointName, u64)> {
        let rows = self.0.get(&timeline).into_iter().flatten();
        rows.filter(|(_, row)| row.is_reader)
            .map(|(name, row)| (name, row.id))
    }

    /// The name under which gateways offer the readers of a primary. No endpoint has it.
    pub fn read_only_name(&self, primary: Located<'_>) -> Option<&EndpointName> {
        Some(&self.row(primary)?.group.as_ref()?.name)
    }

    /// The primary that has this read-only name.
    pub fn primary_of(&self, read_only_name: &str) -> Option<&EndpointName> {
        let mut rows = self.notable().flat_map(|(_, rows)| rows);
        rows.find_map(|(name, row)| (row.group.as_ref()?.name.as_str() == read_only_name).then_some(name))
    }

    /// Refuses to give a read-only name to a new endpoint.
    pub(crate) fn permits(&self, change: &EndpointChange) -> Result<(), Rejection> {
        match change {
            EndpointChange::Create { name: Some(name), .. } if self.primary_of(name.as_str()).is_some() => {
                Err(Rejection::EndpointExists(name.clone()))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn apply(
        &mut self,
        state: &mut Draft<'_>,
        change: PolicyChange,
    ) -> Result<Outcome, Rejection> {
        let PolicyChange {
            endpoint,
            before,
            policy,
        } = change;
        self.permits(&endpoint)?;
        let (tenant, timeline, id, mode, added) = match &endpoint {
            EndpointChange::Create {
                tenant,
                timeline,
                id,
                mode,
                ..
            } => (*tenant, *timeline, *id, *mode, 1),
            EndpointChange::Configure { name, .. } => {
                let found = state.find_endpoint(name.as_str());
                let found = found.ok_or_else(|| Rejection::NoEndpoint(name.clone()))?;
                if before.is_some_and(|before| before != (found.endpoint.id, self.of(found))) {
                    return Err(Rejection::EndpointChanged(name.clone()));
                }
                (
                    found.tenant.0,
                    found.timeline.0,
                    found.endpoint.id,
                    found.endpoint.mode,
                    0,
                )
            }
            _ => {
                return Err(Rejection::Invalid(
                    "a policy is set when an endpoint is created or configured",
                ));
            }
        };
        if mode != Mode::Primary && (policy.readers > 0 || policy.max_lag_ms.is_some()) {
            return Err(Rejection::Invalid(
                "readers and their maximum lag are options of a branch's primary endpoint",
            ));
        }
        if mode != Mode::Primary && policy.standby {
            return Err(Rejection::Invalid(
                "only a branch's primary endpoint can have a standby",
            ));
        }
        if policy.readers > 0 {
            state.check_complete(tenant)?;
            let all = state.timeline_mut(tenant, timeline)?.endpoints.len() + added + policy.readers as usize;
            if policy.readers > MAX_READERS || all > MAX_PER_BRANCH + self.readers(timeline).count() {
                return Err(Rejection::Invalid(
                    "a branch has at most 16 readers, and 32 endpoints in all",
                ));
            }
        }
        let name = match &endpoint {
            EndpointChange::Configure { name, .. } | EndpointChange::Create { name: Some(name), .. } => {
                Some(name.clone())
            }
            _ => None,
        };
        state.change_endpoint(endpoint)?;
        if let Some(name) = name.or_else(|| name_of(state, tenant, timeline, id)) {
            let row = self.0.entry(timeline).or_default().entry(name);
            let row = row.or_insert_with(|| Row::new(tenant, id));
            row.policy = policy;
            row.standby.take_if(|_| !policy.standby);
        }
        Ok(Outcome::Applied)
    }

    /// Runs after each change of the state. Only branches with readers can get further changes.
    pub(crate) fn maintain(&mut self, state: &mut Draft<'_>) {
        let scope = state.scope();
        self.follow_endpoints(state, &scope);
        readers::maintain(self, state, &scope);
        scope.retain_timelines(&mut self.0, |timeline, rows| {
            rows.retain(|_, row| row.is_reader || !is_default(&row.policy));
            self.1.extend(is_notable(rows).then_some(*timeline));
            !rows.is_empty()
        });
        self.1.retain(|id| self.0.get(id).is_some_and(is_notable));
    }

    fn follow_endpoints(&mut self, state: &Draft<'_>, scope: &Scope) {
        let mut strays = Vec::new();
        for timeline in scope.timelines(&self.0) {
            let rows = self.0.entry(timeline).or_default();
            let gone = rows.extract_if(.., |name, row| {
                let endpoint = state
                    .timeline(row.tenant, timeline)
                    .and_then(|it| it.endpoints.get(name));
                endpoint.is_none_or(|endpoint| endpoint.id != row.id)
            });
            strays.extend(gone.map(|(name, row)| (timeline, name, row)));
        }
        for (timeline, name, row) in strays {
            let place = match state.find_endpoint(name.as_str()) {
                // A restore or switch has moved it.
                Some(found) if (found.tenant.0, found.endpoint.id) == (row.tenant, row.id) => {
                    Some((found.timeline.0, name))
                }
                // It was undeleted after another endpoint had taken its name.
                Some(_) => name_of(state, row.tenant, timeline, row.id).map(|name| (timeline, name)),
                None => None,
            };
            if let Some((timeline, name)) = place {
                self.0.entry(timeline).or_default().entry(name).or_insert(row);
            }
        }
    }

    /// Removes the rows of tenants that `state` does not have.
    pub(crate) fn settle(&mut self, state: &State, scope: &Scope) {
        scope.retain_timelines(&mut self.0, |_, rows| {
            rows.values().any(|row| state.tenants.contains_key(&row.tenant))
        });
    }

    /// The read-only names of `other` are chosen again, because they may have been taken meanwhile.
    pub(crate) fn absorb(&mut self, mut other: Policies) {
        for row in other.0.values_mut().flat_map(BTreeMap::values_mut) {
            row.group = None;
        }
        self.0.extend(other.0);
    }
}

fn name_of(state: &State, tenant: TenantId, timeline: TimelineId, id: u64) -> Option<EndpointName> {
    let mut endpoints = state.timeline(tenant, timeline)?.endpoints.iter();
    endpoints.find_map(|(name, endpoint)| (endpoint.id == id).then(|| name.clone()))
}

#[cfg(test)]
mod tests;
