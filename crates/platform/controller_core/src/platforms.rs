//! Which agents suit a branch's collations, architecture and extensions.
//!
//! This knowledge may be stale, and only a compute's start is decisive. So an endpoint that no agent seems to suit is still
//! tried, but a running one is never stopped for an agent that seems not to.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use lakebed_placement::endpoint::{EndpointChange, Located, Mode};
use lakebed_placement::platforms::{Needs, Platforms};
use lakebed_placement::recovery::aftermath;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Name, State};
use lakebed_proto::{convert, v1};
use lakebed_types::{TenantId, TimelineId};
use tonic::Status;

use crate::Leader;
use crate::agents::Agents;
use crate::endpoints::reserve_room;

/// An adoption keeps its endpoint on its agent for this long after the last report.
const PIN_TIME: Duration = Duration::from_secs(10);
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
const MAX_ANCESTORS: usize = 16;
const MAX_LISTED_AGENTS: usize = 16;
/// The version of a component that a host does not have.
const ABSENT: &str = "none";
/// Only a writer needs this component, and agents of 0.4.0 do not report it.
const COLUMN_VERSIONS: &str = "column versions";
/// Every new tenant needs these, so they alone are worth no row while all agents have them.
const COMMON: [&str; 2] = ["architecture", "C.UTF-8"];

/// The components of each major version of Postgres.
type Host = BTreeMap<u32, BTreeMap<String, String>>;

/// What the agents have reported.
#[derive(Default)]
pub(crate) struct Knowledge {
    hosts: BTreeMap<Name, Host>,
    /// The minor release of each major version. It does not decide where a branch can run.
    minors: BTreeMap<Name, BTreeMap<u32, u32>>,
    pub(crate) agents_differ: bool,
    /// With the LSN of a fixed endpoint, whose past may have had another platform.
    needs: BTreeMap<(TenantId, TimelineId, Option<u64>), Arc<Needs>>,
    /// By endpoint: the agent whose platform it is adopting, and when that was last heard.
    pins: BTreeMap<String, (Name, Duration)>,
    swept: Option<Duration>,
    /// The recoveries and the revision when the stored rows were last read.
    read: Option<((u64, usize), u64)>,
}

fn key(found: Located<'_>) -> (TenantId, TimelineId, Option<u64>) {
    let lsn = match found.endpoint.mode {
        Mode::Fixed(lsn) => Some(lsn.0),
        _ => None,
    };
    (found.tenant.0, found.timeline.0, lsn)
}

fn writes(found: Located<'_>) -> bool {
    found.endpoint.mode == Mode::Primary
}

const EARLIER_RELEASE: &str =
    "its Postgres is from before November 2026, and the branch may have later composite types";

/// The first component that a host lacks.
fn lack(host: &Host, needs: &Needs, writes: bool) -> Option<String> {
    let Some(has) = host.get(&needs.major) else {
        return Some(format!("it does not have Postgres {}", needs.major));
    };
    let (name, needed) = needs
        .components
        .iter()
        .filter(|(name, _)| *name != COLUMN_VERSIONS || writes && has.contains_key(*name))
        .find(|(name, needed)| has.get(*name).map_or(ABSENT, String::as_str) != *needed)?;
    Some(match has.get(name) {
        _ if name == COLUMN_VERSIONS => EARLIER_RELEASE.to_owned(),
        Some(version) => format!("the branch needs {name} {needed}, and the agent has {version}"),
        None => format!("it lacks the {name}"),
    })
}

impl Knowledge {
    fn own(&self, found: Located<'_>) -> Option<&Needs> {
        self.needs.get(&key(found)).map(Arc::as_ref)
    }

    /// A branch that has not reported yet probably needs what its ancestors do.
    fn likely(&self, found: Located<'_>) -> Option<&Needs> {
        let (tenant, timelines) = (found.tenant.0, &found.tenant.1.timelines);
        let lineage = std::iter::successors(Some(found.timeline.0), |id| timelines.get(id)?.parent);
        self.own(found).or_else(|| {
            lineage
                .take(MAX_ANCESTORS)
                .find_map(|id| self.needs.get(&(tenant, id, None)).map(Arc::as_ref))
        })
    }

    /// Whether an agent is known to suit an endpoint.
    pub(crate) fn suits(&self, agent: &Name, found: Located<'_>) -> bool {
        self.hosts
            .get(agent)
            .zip(self.own(found))
            .is_some_and(|(host, needs)| lack(host, needs, writes(found)).is_none())
    }

    /// Why an agent is known not to suit an endpoint.
    pub(crate) fn objection(&self, agent: &Name, found: Located<'_>) -> Option<String> {
        lack(self.hosts.get(agent)?, self.own(found)?, writes(found))
    }
}

/// How well an agent suits an endpoint, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fit {
    Good,
    /// It differs from the agent of the replica's primary, or has reported nothing, like an earlier release.
    Doubtful,
    Bad,
    /// An agent with the same platform has failed the start.
    Refused,
}

pub(crate) fn fit(agents: &Agents, agent: &Name, found: Located<'_>) -> Fit {
    let known = &agents.platforms;
    let needs = known.likely(found);
    let Some(host) = known.hosts.get(agent) else {
        return if needs.is_some_and(is_particular) {
            Fit::Doubtful
        } else {
            Fit::Good
        };
    };
    if needs.is_some_and(|needs| lack(host, needs, writes(found)).is_some()) {
        let mut failed = agents
            .host_failures
            .get(found.name.as_str())
            .into_iter()
            .flat_map(BTreeMap::keys);
        return if failed.any(|other| known.hosts.get(other) == Some(host)) {
            Fit::Refused
        } else {
            Fit::Bad
        };
    }
    let timeline = found.timeline.1;
    let of_primary = || {
        known
            .hosts
            .get(timeline.endpoints.get(timeline.primary()?)?.agent.as_ref()?)
    };
    match found.endpoint.mode == Mode::Replica && of_primary().is_some_and(|other| other != host) {
        true => Fit::Doubtful,
        false => Fit::Good,
    }
}

/// Whether the agent may refuse an endpoint that has a new timeline. The past may have had another platform than is known.
pub fn may_refuse(agents: &Agents, agent: &Name, found: Located<'_>, is_past: bool) -> bool {
    fit(agents, agent, found) >= Fit::Bad
        || is_past && agents.platforms.likely(found).is_some_and(is_particular)
}

fn is_particular(needs: &Needs) -> bool {
    !needs.suspect.is_empty()
        || needs
            .components
            .keys()
            .any(|name| !COMMON.contains(&name.as_str()))
}

/// Whether the endpoint is adopting the platform of this live agent.
pub(crate) fn is_pinned(agents: &Agents, agent: &Name, found: Located<'_>) -> bool {
    let pin = agents.platforms.pins.get(found.name.as_str());
    pin.is_some_and(|(to, at)| to == agent && agents.peers.now() - *at < PIN_TIME)
        && agents.address(agent).is_some()
}

/// Takes an agent's report, and returns the rows to store.
pub fn report(
    core: &mut Leader,
    state: &State,
    stored: &Platforms,
    agent: &Name,
    report: v1::PlatformReport,
) -> Result<(v1::PlatformOrders, Vec<TableChange>), Status> {
    let Agents {
        peers,
        platforms: known,
        ..
    } = &mut core.agents;
    if peers.get(agent).is_none() {
        return Err(Status::failed_precondition(format!(
            "agent {agent} has not registered yet"
        )));
    }
    let now = peers.now();
    let is_due = known.swept.is_none_or(|at| now - at >= SWEEP_INTERVAL);
    if is_due {
        known.swept = Some(now);
        known.hosts.retain(|agent, _| peers.get(agent).is_some());
        known.minors.retain(|agent, _| peers.get(agent).is_some());
        known.pins.retain(|_, (_, at)| now - *at < PIN_TIME);
    }
    // This visits every row, so it waits for as many changes. A recovery may add rows at any time.
    let revision = state.version().map_or(0, |version| version.revision);
    let inputs = (state.epoch(), aftermath::left_out(state).count());
    if is_due
        && known
            .read
            .is_none_or(|(last, at)| last != inputs || revision >= at + known.needs.len() as u64 / 8)
    {
        known.read = Some((inputs, revision));
        for ((tenant, timeline), needs) in stored.shared() {
            known
                .needs
                .entry((tenant, timeline, None))
                .or_insert_with(|| needs.clone());
        }
        known.needs.retain(|(tenant, id, lsn), _| {
            let timeline = state.timeline(*tenant, *id);
            timeline.is_some_and(|timeline| {
                lsn.is_none_or(|lsn| {
                    timeline
                        .endpoints
                        .values()
                        .any(|endpoint| matches!(endpoint.mode, Mode::Fixed(at) if at.0 == lsn))
                })
            })
        });
    }
    let minors = report
        .hosts
        .iter()
        .map(|host| (host.postgres_major, host.postgres_minor));
    known.minors.insert(agent.clone(), minors.collect());
    let host: Host = report
        .hosts
        .into_iter()
        .map(|host| (host.postgres_major, host.components))
        .collect();
    if is_due || known.hosts.get(agent) != Some(&host) {
        known.hosts.insert(agent.clone(), host.clone());
        known.agents_differ = known.hosts.values().any(|other| *other != host);
    }
    known.pins.extend(
        report
            .adopting
            .into_iter()
            .map(|name| (name, (agent.clone(), now))),
    );
    let mut orders = v1::PlatformOrders::default();
    orders.agents_differ = known.agents_differ;
    let changes = report
        .needs
        .into_iter()
        .flat_map(|needs| learn(core, state, stored, needs));
    Ok((orders, changes.collect()))
}

/// Takes what an endpoint's agent has found, and returns the rows to store.
pub fn learn(
    core: &mut Leader,
    state: &State,
    stored: &Platforms,
    reported: v1::PlatformNeeds,
) -> Vec<TableChange> {
    let (Ok(found), known) = (
        core.index.find(state, &reported.endpoint),
        &mut core.agents.platforms,
    ) else {
        return Vec::new();
    };
    let (tenant, timeline, lsn) = key(found);
    // A former agent or a replica may be behind, but is better than nothing.
    let is_current = reported.generation == found.endpoint.generation && found.endpoint.mode != Mode::Replica;
    if convert::timeline(reported.timeline.as_ref()).ok() != Some((tenant, timeline))
        || !is_current && known.own(found).is_some()
    {
        return Vec::new();
    }
    let needs = stored.share(Needs::new(
        reported.postgres_major,
        reported.components,
        reported.suspect,
    ));
    let before = known.needs.insert(key(found), needs.clone());
    if lsn.is_some() {
        return Vec::new();
    }
    let mut rows = Vec::new();
    // The existing children do not move with their parent.
    if let Some(before) = before.filter(|before| has_moved(before, &needs)) {
        for (child, _) in found.tenant.1.children(timeline) {
            if has_major(state, (tenant, child), &before)
                && let Entry::Vacant(entry) = known.needs.entry((tenant, child, None))
            {
                rows.push((child, entry.insert(before.clone()).clone()));
            }
        }
    }
    rows.push((timeline, needs));
    rows.retain(|(id, needs)| match stored.get(*id) {
        Some(row) => *row != **needs,
        None => is_particular(needs) || known.hosts.values().any(|host| lack(host, needs, true).is_some()),
    });
    rows.into_iter()
        .map(|(id, needs)| TableChange::Platform(tenant, id, Arc::unwrap_or_clone(needs)))
        .collect()
}

fn has_moved(before: &Needs, after: &Needs) -> bool {
    before.suspect != after.suspect
        || before
            .components
            .iter()
            .any(|(name, version)| after.components.get(name) != Some(version))
}

/// An upgraded branch inherits nothing from its parent.
fn has_major(state: &State, (tenant, timeline): (TenantId, TimelineId), needs: &Needs) -> bool {
    state
        .cluster_of(tenant, timeline)
        .is_some_and(|cluster| cluster.postgres_major.major() == needs.major)
}

/// Refuses an adoption that would stop a primary for an agent that cannot start it, whatever is rebuilt.
pub fn check_adoptable(agents: &Agents, found: Located<'_>, to: &Name) -> Result<(), Status> {
    let lacks = |(host, needs): (&Host, &Needs)| {
        let has = host.get(&needs.major).and_then(|has| has.get(COLUMN_VERSIONS));
        has.zip(needs.components.get(COLUMN_VERSIONS))
            .is_some_and(|(has, needed)| has != needed)
    };
    let known = &agents.platforms;
    match known.hosts.get(to).zip(known.own(found)).is_some_and(lacks) {
        true => Err(Status::failed_precondition(format!(
            "agent {to} cannot run endpoint {}: {EARLIER_RELEASE}",
            found.name
        ))),
        false => Ok(()),
    }
}

/// Keeps a primary on the agent whose platform it is to adopt, and returns the assignment that takes it there.
pub fn adopt(agents: &mut Agents, found: Located<'_>, to: &Name) -> Result<Option<EndpointChange>, Status> {
    let (name, owner) = (found.name.as_str(), found.endpoint.agent.as_ref());
    let is_move = owner != Some(to);
    if is_move {
        if owner.is_some_and(|owner| agents.peers.is_awaited(owner)) {
            return Err(Status::unavailable(
                "the new leader has not heard from all agents yet",
            ));
        }
        reserve_room(agents, found, to)?;
        owner.inspect(|owner| agents.leave(owner, name, found.endpoint.generation));
    }
    agents
        .platforms
        .pins
        .insert(name.to_owned(), (to.clone(), agents.peers.now()));
    Ok(is_move.then(|| EndpointChange::Assign {
        name: found.name.clone(),
        generation: found.endpoint.generation,
        agent: to.clone(),
        // A live agent stops its compute cleanly after its next heartbeat.
        take_over: owner
            .is_some_and(|owner| agents.address(owner).is_none() && agents.needs_fencing(owner, name)),
    }))
}

/// Whether an agent is known to lack the major version of a timeline, or something else that it needs.
pub(crate) fn cannot_run(
    agents: &Agents,
    agent: &Name,
    state: &State,
    (tenant, timeline): (TenantId, TimelineId),
) -> bool {
    let known = &agents.platforms;
    let Some(host) = known.hosts.get(agent) else {
        return false;
    };
    match known.needs.get(&(tenant, timeline, None)) {
        Some(needs) => lack(host, needs, true).is_some(),
        None => state
            .cluster_of(tenant, timeline)
            .is_some_and(|cluster| !host.contains_key(&cluster.postgres_major.major())),
    }
}

/// Whether two agents have reported different platforms.
pub fn differ(agents: &Agents, one: &Name, other: &Name) -> bool {
    let hosts = &agents.platforms.hosts;
    hosts
        .get(one)
        .zip(hosts.get(other))
        .is_some_and(|(one, other)| one != other)
}

/// The platforms of all live agents, or of one.
pub fn hosts(agents: &Agents, only: Option<&Name>) -> Vec<v1::PlatformOfHost> {
    let mut all = Vec::new();
    for (agent, host) in &agents.platforms.hosts {
        if agents.address(agent).is_some() && only.is_none_or(|only| only == agent) {
            all.extend(host.iter().map(|(major, components)| {
                let mut host = v1::PlatformOfHost::default();
                (host.agent, host.postgres_major, host.components) =
                    (agent.to_string(), *major, components.clone());
                let minor = agents
                    .platforms
                    .minors
                    .get(agent)
                    .and_then(|minors| minors.get(major));
                host.postgres_minor = minor.copied().unwrap_or(0);
                host
            }));
        }
    }
    all
}

/// Whether [`describe`] has something to say. A following replica needs what its primary does.
pub fn is_listed(agents: &Agents, state: &State, found: Located<'_>) -> bool {
    found.endpoint.mode != Mode::Replica
        && agents
            .platforms
            .likely(found)
            .is_some_and(|needs| has_major(state, (found.tenant.0, found.timeline.0), needs))
}

/// What an endpoint needs, and the agents that have it and are not draining.
pub fn describe(agents: &Agents, found: Located<'_>) -> v1::PlatformNeeds {
    let needs = agents.platforms.likely(found).cloned().unwrap_or_default();
    let suitable = agents.platforms.hosts.iter().filter(|(agent, host)| {
        agents.address(agent).is_some()
            && !agents.drains.contains(agent)
            && lack(host, &needs, writes(found)).is_none()
    });
    let mut described = v1::PlatformNeeds::default();
    described.suitable_agents = suitable
        .take(MAX_LISTED_AGENTS)
        .map(|(agent, _)| agent.to_string())
        .collect();
    described.endpoint = found.name.to_string();
    described.timeline = Some(convert::timeline_ref(found.tenant.0, found.timeline.0));
    (described.postgres_major, described.components) = (needs.major, needs.components);
    described.suspect = needs.suspect.into_iter().collect();
    described
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::check_arrival;

    #[test]
    fn column_versions_count_only_for_writers_on_agents_that_report_them() {
        let with = |version: &str| BTreeMap::from([(COLUMN_VERSIONS.to_owned(), version.to_owned())]);
        let needs = Needs::new(15, with("installed"), Vec::new());
        let lacks = |has, writes| lack(&[(15, has)].into(), &needs, writes).is_some();
        assert!(lacks(with(ABSENT), true));
        assert!(
            !lacks(with(ABSENT), false) && !lacks(with("installed"), true) && !lacks(BTreeMap::new(), true)
        );
    }

    #[test]
    fn a_start_by_hand_takes_no_endpoint_to_an_agent_that_does_not_suit_it() {
        let state = State::decode(include_bytes!(
            "../../../../tests/fixtures/controller-state-7.json"
        ))
        .unwrap();
        let (found, other) = (state.endpoints().next().unwrap(), "a2".parse::<Name>().unwrap());
        let mut endpoint = found.endpoint.clone();
        endpoint.agent = "a1".parse().ok();
        let found = Located {
            endpoint: &endpoint,
            ..found
        };
        let mut agents = Agents::new(crate::peers::testing::TIMEOUTS);
        agents
            .platforms
            .needs
            .insert(key(found), Needs::new(17, BTreeMap::new(), Vec::new()).into());
        for (major, is_refused) in [(15, true), (17, false)] {
            agents
                .platforms
                .hosts
                .insert(other.clone(), [(major, BTreeMap::new())].into());
            let arrival = check_arrival(&agents, found, &other, false);
            assert_eq!(
                arrival.is_err_and(|status| status.message().contains("does not have Postgres 17")),
                is_refused
            );
        }
    }
}
