//! Keeps the [permits](lakebed_placement::limits) in step with the computes, and says how much of each limit is used.

use std::collections::BTreeMap;

use lakebed_placement::endpoint::EndpointName;
use lakebed_placement::endpoint::{Located, Mode};
use lakebed_placement::limits::{LimitChange, count_branches, endpoints_of};
use lakebed_placement::replicated::Tables;
use lakebed_placement::{Name, State};
use lakebed_proto::v1::{self, EndpointState, LimitKind};
use lakebed_types::{TenantId, TimelineId};

use crate::Leader;

/// The most uses and endpoints that are listed for a tenant.
const MAX_LISTED: usize = 100;

/// What agents last reported, by endpoint.
#[derive(Default)]
pub(crate) struct Sizes {
    /// Of the last round, without database sizes.
    running: BTreeMap<String, Vec<v1::LimitUse>>,
    /// These outlast the compute.
    databases: BTreeMap<String, (TimelineId, v1::LimitUse)>,
    /// How many of them were left when those of deleted endpoints were last forgotten.
    kept: usize,
}

/// Why a tenant's permits are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Occasion {
    /// Only what heartbeats suggest is checked.
    Periodic,
    /// A start has found no room, and a compute may just have stopped.
    WaitingStart,
    /// Computes had no limit until now, so a start that needed no permit may be under way.
    NewLimit,
    /// A user asks for the tenant's usage, and a compute may just have stopped.
    Listing,
}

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
    occasion: Occasion,
}

impl Doubt {
    /// Whether the agent's response, requested after this doubt arose, confirms the change.
    pub fn is_confirmed_by(&self, response: &v1::LimitInspection) -> bool {
        match self.change {
            LimitChange::Count(_) if self.occasion == Occasion::NewLimit => {
                !response.stopped.contains(&self.endpoint)
            }
            LimitChange::Count(_) => response.running.contains(&self.endpoint),
            _ => response.stopped.contains(&self.endpoint),
        }
    }
}

/// The endpoints of a tenant's branches that `select` accepts, given their agent and name.
fn endpoints(state: &State, id: TenantId, select: impl Fn(Option<&Name>, &str) -> bool) -> Vec<EndpointName> {
    let tenant = state.tenants.get(&id).into_iter();
    tenant
        .flat_map(|tenant| tenant.timelines.values())
        .filter(|timeline| timeline.deleted.is_none())
        .flat_map(|timeline| &timeline.endpoints)
        .filter(|(name, it)| select(it.agent.as_ref(), name.as_str()))
        .map(|(name, _)| name.clone())
        .collect()
}

/// The tenant's endpoints that are known to be running, starting or failing over.
pub fn active(Leader { agents, .. }: &Leader, state: &State, id: TenantId) -> Vec<EndpointName> {
    endpoints(state, id, |agent, name| {
        agents.is_orphan(name) || agent.is_some_and(|agent| agents.is_active(agent, name))
    })
}

/// The addresses of the agents that run an endpoint with a limit on a size.
pub fn measuring_agents(
    Leader { agents, index, .. }: &Leader,
    state: &State,
    tables: &Tables,
) -> Vec<String> {
    let is_limited = |name: &String| {
        index.find(state, name).is_ok_and(|found| {
            tables.limits().of(found.tenant.0).database_bytes > 0
                || tables.policies().of(found).local_disk_bytes > 0
        })
    };
    let names = agents.peers.iter().map(|(agent, _)| agent);
    names
        .filter(|agent| agents.active(agent).any(is_limited))
        .filter_map(|agent| agents.address(agent).map(str::to_owned))
        .collect()
}

/// The permits that may be missing or unused.
/// An endpoint keeps its permit while it is between two agents, or an operation has stopped it.
pub fn doubts(
    core: &Leader,
    state: &State,
    tables: &Tables,
    tenant: TenantId,
    occasion: Occasion,
) -> Vec<Doubt> {
    let Some(permits) = tables.limits().permits_of(tenant) else {
        return Vec::new();
    };
    let agents = &core.agents;
    let running = endpoints(state, tenant, |agent, name| match occasion {
        Occasion::NewLimit => agent.is_some_and(|agent| agents.address(agent).is_some()),
        _ => agents.status(agent, name).state() == EndpointState::Running,
    });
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
                    || occasion != Occasion::Periodic && address.is_some() && permit.generation == generation;
                (may_be_stopped && !is_resuming)
                    .then(|| LimitChange::Release(name.clone(), *permit, generation))?
            }
        };
        Some(Doubt {
            tenant,
            endpoint: name.to_string(),
            agent: address.map(str::to_owned),
            change,
            occasion,
        })
    };
    permits.keys().chain(uncounted).filter_map(doubt).collect()
}

/// The computes that may give way to a start on a token's branch, by the address of their agent. The agent with the oldest
/// start comes first. Only an agent can tell whether a compute has sessions.
pub fn rivals(core: &Leader, state: &State, tables: &Tables, starting: &str) -> Vec<(String, Vec<String>)> {
    let Ok(own) = core.index.find(state, starting) else {
        return Vec::new();
    };
    let Some(permits) = tables.limits().permits_of(own.tenant.0) else {
        return Vec::new();
    };
    let mut names = tables
        .owners()
        .rivals(state, (own.tenant.0, own.timeline.0), permits);
    names.sort_by_key(|name| permits.get(*name).map(|it| it.revision));
    let address = |name: &EndpointName| {
        let found = core.index.find(state, name.as_str()).ok()?;
        // Its permit would stay.
        let is_held = tables
            .operations()
            .running()
            .any(|it| it.concerns(found.timeline.0));
        core.agents
            .address(found.endpoint.agent.as_ref().filter(|_| !is_held)?)
    };
    let mut by_agent = Vec::<(String, Vec<String>)>::new();
    for (agent, name) in names
        .into_iter()
        .filter_map(|name| Some((address(name)?, name.to_string())))
    {
        match by_agent.iter_mut().find(|(known, _)| known == agent) {
            Some((_, names)) => names.push(name),
            None => by_agent.push((agent.to_owned(), vec![name])),
        }
    }
    by_agent
}

/// Takes the reports of all agents. The database size of an endpoint that has stopped is kept while its tenant has that limit.
pub fn record(
    Leader { sizes, index, .. }: &mut Leader,
    state: &State,
    tables: &Tables,
    reports: Vec<v1::LimitUse>,
) {
    let timeline = |name: &str| index.find(state, name).ok().map(|found| found.timeline.0);
    sizes.running.clear();
    for report in reports {
        let name = report.endpoint.clone();
        match timeline(&name) {
            Some(of) if report.kind() == LimitKind::DatabaseSize => {
                drop(sizes.databases.insert(name, (of, report)))
            }
            Some(_) => {
                let uses = sizes.running.entry(name).or_default();
                uses.retain(|it| it.kind != report.kind);
                uses.push(report);
            }
            None => {}
        }
    }
    if sizes.databases.len() > 2 * sizes.kept {
        sizes.databases.retain(|name, (of, _)| {
            index.find(state, name).is_ok_and(|found| {
                found.timeline.0 == *of && tables.limits().of(found.tenant.0).database_bytes > 0
            })
        });
        sizes.kept = sizes.databases.len();
    }
}

/// The tenants that may have [`doubts`] at a periodic check: those with a permit or an active endpoint.
pub fn in_use(core: &Leader, state: &State, tables: &Tables) -> std::collections::BTreeSet<TenantId> {
    let active = core
        .agents
        .peers
        .iter()
        .flat_map(|(agent, _)| core.agents.active(agent));
    let running = active.filter_map(|name| Some(core.index.find(state, name).ok()?.tenant.0));
    running.chain(tables.limits().with_permits()).collect()
}

/// The tenants that have a limit, or a running endpoint with one.
pub fn limited(core: &Leader, state: &State, tables: &Tables) -> std::collections::BTreeSet<TenantId> {
    let reported = core
        .sizes
        .running
        .keys()
        .filter_map(|name| Some(core.index.find(state, name).ok()?.tenant.0));
    let is_live = |id: &TenantId| state.live_tenant(*id).is_some();
    reported
        .chain(tables.limits().tenants())
        .filter(is_live)
        .collect()
}

/// Whether an endpoint starts at any limit on computes: a limit must not lock out production, hide the past or fail a masked copy.
pub fn is_exempt(found: Located<'_>) -> bool {
    found.timeline.1.protected
        || found.endpoint.lake_job.is_some()
        || matches!(found.endpoint.mode, Mode::Fixed(_))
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
    info.local_disk_bytes = limits.local_disk_bytes;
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
    for (name, timeline, _) in endpoints_of(tenant) {
        let database = core.sizes.databases.get(name.as_str());
        if let Some((_, mut size)) = database.filter(|(of, _)| *of == timeline).cloned() {
            size.allowed = limits.database_bytes;
            info.uses.push(size);
        }
        info.uses.extend(
            core.sizes
                .running
                .get(name.as_str())
                .into_iter()
                .flatten()
                .cloned(),
        );
    }
    info.uses.retain(|it| it.allowed > 0);
    info.uses.sort_by(|a, b| ratio(b).total_cmp(&ratio(a)));
    info.uses.truncate(MAX_LISTED);
    info
}
