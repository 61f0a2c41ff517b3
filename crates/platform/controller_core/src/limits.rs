//! Keeps the [permits](lakebed_placement::limits) in step with the computes, and says how much of each limit is used.

use std::collections::BTreeMap;

use lakebed_placement::State;
use lakebed_placement::endpoint::EndpointName;
use lakebed_placement::limits::{LimitChange, count_branches, endpoints_of};
use lakebed_placement::replicated::Tables;
use lakebed_proto::v1::{self, EndpointState, LimitKind};
use lakebed_types::{TenantId, TimelineId};

use crate::Leader;

/// The most uses and endpoints that are listed for a tenant.
const MAX_LISTED: usize = 100;

/// What agents last reported, by endpoint.
pub(crate) type Sizes = BTreeMap<String, (TimelineId, Vec<v1::LimitUse>)>;

/// A change of a permit that heartbeats suggest. They may be stale, so the endpoint's agent is asked first.
#[derive(Debug)]
#[non_exhaustive]
pub struct Doubt {
    /// The endpoint's tenant.
    pub tenant: TenantId,
    /// The endpoint.
    pub endpoint: String,
    /// The address of its agent. Without one, the change needs no confirmation.
    pub agent: Option<String>,
    /// What to propose.
    pub change: LimitChange,
}

impl Doubt {
    /// Whether the agent's response, requested after this doubt arose, confirms the change.
    pub fn is_confirmed_by(&self, response: &v1::LimitInspection) -> bool {
        match self.change {
            LimitChange::Count(_) => response.running.contains(&self.endpoint),
            _ => response.stopped.contains(&self.endpoint),
        }
    }
}

/// The tenant's endpoints that were last reported as running.
pub fn running(core: &Leader, state: &State, id: TenantId) -> Vec<EndpointName> {
    let timelines = state
        .tenants
        .get(&id)
        .into_iter()
        .flat_map(|tenant| tenant.timelines.values());
    let endpoints = timelines
        .filter(|timeline| timeline.deleted.is_none())
        .flat_map(|timeline| &timeline.endpoints);
    endpoints
        .filter(|(name, it)| {
            core.agents.status(it.agent.as_ref(), name.as_str()).state() == EndpointState::Running
        })
        .map(|(name, _)| name.clone())
        .collect()
}

/// The permits that may be missing or unused. If a start `is_waiting`, that includes those of computes that may just have stopped.
/// An endpoint keeps its permit while it is between two agents, or an operation has stopped it.
pub fn doubts(
    core: &Leader,
    state: &State,
    tables: &Tables,
    tenant: TenantId,
    is_waiting: bool,
) -> Vec<Doubt> {
    let Some(permits) = tables.limits().permits_of(tenant) else {
        return Vec::new();
    };
    let (agents, running) = (&core.agents, running(core, state, tenant));
    let uncounted = running.iter().filter(|name| !permits.contains_key(name));
    let doubt = |name: &EndpointName| {
        let found = core.index.find(state, name.as_str()).ok()?;
        let (owner, generation) = (found.endpoint.agent.as_ref(), found.endpoint.generation);
        let address = owner.and_then(|agent| agents.address(agent));
        let change = match permits.get(name) {
            None => LimitChange::Count(name.clone()),
            Some(permit) => {
                let is_resuming = agents.is_orphan(name.as_str())
                    || tables
                        .operations()
                        .running()
                        .any(|it| it.concerns(found.timeline.0));
                let may_be_stopped = owner.is_none_or(|agent| !agents.may_run(agent, name.as_str()))
                    || is_waiting && address.is_some() && permit.generation == generation;
                (may_be_stopped && !is_resuming)
                    .then(|| LimitChange::Release(name.clone(), *permit, generation))?
            }
        };
        Some(Doubt {
            tenant,
            endpoint: name.to_string(),
            agent: address.map(str::to_owned),
            change,
        })
    };
    permits.keys().chain(uncounted).filter_map(doubt).collect()
}

/// Takes the reports of all agents. The database size of an endpoint that has stopped is kept.
pub fn record(Leader { sizes, index, .. }: &mut Leader, state: &State, reports: Vec<v1::LimitUse>) {
    let timeline = |name: &str| index.find(state, name).ok().map(|found| found.timeline.0);
    sizes.retain(|name, (of, uses)| {
        uses.retain(|it| it.kind() == LimitKind::DatabaseSize);
        !uses.is_empty() && timeline(name) == Some(*of)
    });
    for report in reports {
        if let Some(of) = timeline(&report.endpoint) {
            let (_, uses) = sizes.entry(report.endpoint.clone()).or_insert((of, Vec::new()));
            uses.retain(|it| it.kind != report.kind);
            uses.push(report);
        }
    }
}

/// The tenants that have a limit, or a running endpoint with one.
pub fn limited(core: &Leader, state: &State, tables: &Tables) -> std::collections::BTreeSet<TenantId> {
    let reported = core
        .sizes
        .keys()
        .filter_map(|name| Some(core.index.find(state, name).ok()?.tenant.0));
    let is_live = |id: &TenantId| {
        state
            .tenants
            .get(id)
            .is_some_and(|it| it.purge_unix_micros.is_none())
    };
    reported
        .chain(tables.limits().tenants())
        .filter(is_live)
        .collect()
}

/// The used share of a limit.
pub fn ratio(of: &v1::LimitUse) -> f64 {
    of.used as f64 / of.allowed.max(1) as f64
}

/// A tenant's limits and their usage, the fullest first.
pub fn describe(core: &Leader, state: &State, tables: &Tables, id: TenantId) -> v1::LimitsOfTenant {
    let (limits, mut info) = (tables.limits().of(id), v1::LimitsOfTenant::default());
    let Some(tenant) = state.tenants.get(&id) else {
        return info;
    };
    let permits = tables
        .limits()
        .permits_of(id)
        .into_iter()
        .flat_map(BTreeMap::keys);
    info.tenant = tenant.name.to_string();
    (info.database_bytes, info.branches, info.computes) =
        (limits.database_bytes, limits.branches, limits.computes);
    info.running = permits
        .clone()
        .take(MAX_LISTED)
        .map(ToString::to_string)
        .collect();
    for (kind, used, allowed) in [
        (
            LimitKind::Branches,
            count_branches(state, tenant),
            limits.branches,
        ),
        (LimitKind::Computes, permits.count() as u64, limits.computes),
    ] {
        let mut count = v1::LimitUse::default();
        (count.kind, count.used, count.allowed) = (kind.into(), used, allowed);
        info.uses.push(count);
    }
    let reported = endpoints_of(tenant).filter_map(|(name, ..)| core.sizes.get(name.as_str()));
    for mut size in reported.flat_map(|(_, uses)| uses.clone()) {
        if size.kind() == LimitKind::DatabaseSize {
            size.allowed = limits.database_bytes;
        }
        info.uses.push(size);
    }
    info.uses.retain(|it| it.allowed > 0);
    info.uses.sort_by(|a, b| ratio(b).total_cmp(&ratio(a)));
    info.uses.truncate(MAX_LISTED);
    info
}
