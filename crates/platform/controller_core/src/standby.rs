//! The agents that stand by for primaries, and the early failover of those primaries and their tenants' shards.
//!
//! Missing heartbeats alone prove little, because a process may be waiting for a frozen controller. So the leader also probes it,
//! and takes a primary over only if a quorum of safekeepers misses its compute too. A wrong verdict ends sessions, but loses no
//! commit: terms and generations fence as in any failover.

mod evidence;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_placement::endpoint::{EndpointChange, Located};
use lakebed_placement::repair::relieve;
use lakebed_placement::replicated::{TableChange, Tables};
use lakebed_placement::{Change, Command, Condition, Name, State};
use lakebed_proto::v1::{self, EndpointState, StandbyState};
use lakebed_types::{NodeId, TenantId};

use crate::Leader;
use crate::endpoints::{self, Step, minimum};
use crate::health::Fitness;
use crate::peers::Peers;
use crate::platforms::{differ, fit};
use evidence::Evidence;

/// How long every witness must have heard nothing.
pub const SILENCE: Duration = Duration::from_millis(1500);

/// The same for a process that a new leader has never heard from. The others' heartbeats were waiting for the election, so they
/// arrive at once.
const AFTER_ELECTION: Duration = Duration::from_millis(150);

/// In each round, which also keeps them apart from then on.
const MAX_CHECKS: usize = 8;

#[derive(Clone, Copy)]
struct Probed {
    /// When it last responded, or else was first probed.
    since: Duration,
    has_responded: bool,
}

/// What the leader has heard.
#[derive(Default)]
pub struct Standbys {
    /// Whether this leader was elected at once, by a transfer or as the only voter. No heartbeat was waiting then.
    pub had_no_timeout: bool,
    /// The tenants whose primary this leader has taken from an agent that it never heard from.
    lost_in_election: BTreeSet<TenantId>,
    /// By address.
    probed: BTreeMap<String, Probed>,
    /// By endpoint.
    statuses: BTreeMap<String, v1::StandbyStatus>,
    /// Likewise.
    evidence: BTreeMap<String, Evidence>,
    tenants: BTreeSet<TenantId>,
}

impl Standbys {
    /// The standby of every endpoint that wants one.
    pub fn all(&self) -> &BTreeMap<String, v1::StandbyStatus> {
        &self.statuses
    }

    /// Takes an agent's report on an endpoint.
    pub fn record(&mut self, endpoint: &str, status: v1::StandbyStatus) {
        if let Some(known) = self.evidence.get_mut(endpoint) {
            known.record(status);
        }
    }

    /// Takes the result of one of [`Round::checks`]: why the host would fail a start, or an empty text.
    pub fn record_check(&mut self, endpoint: &str, agent: &Name, refusal: String) {
        if let Some(known) = self.evidence.get_mut(endpoint) {
            known.record_check(agent.as_str(), refusal);
        }
    }

    fn is_silent<K: Ord + Clone, V>(&self, peers: &Peers<K, V>, key: &K) -> bool {
        let patience = match peers.get(key) {
            None if !self.had_no_timeout => AFTER_ELECTION,
            _ => SILENCE,
        };
        peers.silence(key) >= patience
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = v1::Problem> {
        let cold = self.statuses.iter().filter(|(_, it)| {
            matches!(
                it.state(),
                StandbyState::Unplaced | StandbyState::Failed | StandbyState::Partial
            )
        });
        cold.map(|(name, status)| v1::Problem {
            what: format!("endpoint {name} has no warm standby: {}", status.message),
            action: String::new(),
        })
    }
}

/// A status without figures.
pub fn status(state: StandbyState, agent: &str, message: &str) -> v1::StandbyStatus {
    let mut status = v1::StandbyStatus::default();
    (status.state, status.agent, status.message) = (state.into(), agent.to_owned(), message.to_owned());
    status
}

/// Notes the response to a probe.
pub fn responded(core: &mut Leader, address: &str) {
    if let Some(probed) = core.standbys.probed.get_mut(address) {
        (probed.since, probed.has_responded) = (core.agents.peers.now(), true);
    }
}

/// What to do now.
#[derive(Default)]
#[non_exhaustive]
pub struct Round {
    /// To be proposed.
    pub changes: Vec<TableChange>,
    /// The addresses to probe.
    pub probes: BTreeSet<String>,
    /// The endpoints that each agent is to keep warm.
    pub orders: BTreeMap<Name, BTreeSet<String>>,
    /// The endpoints whose settings are to be checked against the hosts of their standbys.
    pub checks: Vec<(String, Name)>,
    /// The endpoints whose safekeepers are to be asked, before a [`take_over`].
    pub suspects: Vec<String>,
    /// Whether shards wait for a round of repairs.
    pub needs_repair: bool,
    /// Whether that is new.
    pub has_lost_pageserver: bool,
}

/// To be called several times a second.
pub fn plan(core: &mut Leader, state: &State, tables: &Tables) -> Round {
    let always_on = core.index.always_on(state).into_iter();
    let all = Vec::from_iter(always_on.filter(|found| tables.policies().of(*found).standby));
    let stored = |found: Located<'_>| tables.policies().standby(found.timeline.0);
    core.agents.forget_standbys();
    for &found in &all {
        stored(found).inspect(|agent| core.agents.stand_by(agent, found.name.as_str(), minimum(found)));
    }
    let (nodes, standbys) = (&mut core.nodes, &core.standbys);
    for node in Vec::from_iter(
        nodes
            .unresponsive
            .extract_if(.., |node| !standbys.is_silent(&nodes.peers, node)),
    ) {
        // Otherwise its shards would return at once.
        nodes.peers.count_outage(&node);
    }
    // The other endpoints of a lost agent need room more than a new standby does.
    let agents = &core.agents.peers;
    let may_move = !all.is_empty() && !agents.is_losing_one(SILENCE);
    let is_new = agents.listening_for() < agents.timeout();
    core.standbys.tenants = all.iter().map(|found| found.tenant.0).collect();
    let (mut round, mut known) = (Round::default(), std::mem::take(&mut core.standbys.evidence));
    core.standbys.statuses.clear();
    round.orders = crate::warming::plan(core, state, tables);
    for found in all {
        let (name, owner, present) = (
            found.name.to_string(),
            found.endpoint.agent.as_ref(),
            stored(found),
        );
        let (mut evidence, now) = (known.remove(&name).unwrap_or_default(), core.agents.peers.now());
        evidence.follow(present, |it| Some(core.agents.peers.get(it)?.process), now);
        let is_displaced = present.is_some_and(|it| core.agents.is_displaced(it, &name, minimum(found)));
        let agent = choose(core, found, present.filter(|_| !is_displaced), &evidence);
        // A new leader cannot tell that it is losing an agent which it has never heard from.
        let is_failing_over = owner.is_some() && owner == present;
        if may_move && !(is_new && is_failing_over) && agent.as_ref() != present {
            round
                .changes
                .push(TableChange::Standby(found.timeline.0, agent.clone()));
            agent
                .as_ref()
                .inspect(|agent| core.agents.stand_by(agent, &name, minimum(found)));
        } else if is_displaced {
            round.changes.push(TableChange::Standby(found.timeline.0, None));
        }
        let current = match present {
            Some(agent) => {
                round
                    .orders
                    .entry(agent.clone())
                    .or_default()
                    .insert(name.clone());
                // The next standby is not chosen before the primary runs.
                if is_failing_over {
                    status(StandbyState::Warming, "", "the previous standby is taking over")
                } else {
                    if round.checks.len() < MAX_CHECKS
                        && core.agents.address(agent).is_some()
                        && evidence.begin_check(now)
                    {
                        round.checks.push((name.clone(), agent.clone()));
                    }
                    evidence.status(doubt(core, agent, found))
                }
            }
            // The choice is not logged yet.
            None if let Some(agent) = &agent => status(StandbyState::Warming, agent.as_str(), ""),
            None => status(
                StandbyState::Unplaced,
                "",
                "no other agent has room for it and suits it; start one",
            ),
        };
        core.standbys.statuses.insert(name.clone(), current);
        core.standbys.evidence.insert(name.clone(), evidence);
        let addresses = owner
            .into_iter()
            .chain(present)
            .filter_map(|it| core.agents.address(it));
        round.probes.extend(addresses.map(str::to_owned));
        round.suspects.extend(is_suspect(core, found).then_some(name));
        round.has_lost_pageserver |= check_pageservers(core, state, found);
        for node in found.tenant.1.shards.iter().map(|shard| shard.node) {
            round.probes.extend(state.address(node).map(str::to_owned));
            round.needs_repair |=
                core.nodes.unresponsive.contains(&node) && !core.nodes.condition(node).is_down();
        }
    }
    let first = Probed {
        since: core.agents.peers.now(),
        has_responded: false,
    };
    let probed = &mut core.standbys.probed;
    *probed = round
        .probes
        .iter()
        .map(|it| (it.clone(), probed.get(it).copied().unwrap_or(first)))
        .collect();
    round
}

/// Marks the unresponsive pageservers of the endpoint's tenant, and returns whether one is new. To be called after a [`take_over`].
pub fn check_pageservers(core: &mut Leader, state: &State, found: Located<'_>) -> bool {
    let is_primary_lost = core.standbys.lost_in_election.contains(&found.tenant.0);
    let mut is_new = false;
    for node in found.tenant.1.shards.iter().map(|shard| shard.node) {
        let address = state.address(node);
        if address.is_some_and(|it| is_unresponsive(core, node, it, is_primary_lost)) {
            is_new |= core.nodes.unresponsive.insert(node);
        }
    }
    is_new
}

/// A pageserver has no other witness, so a new leader hurries only once the primary is lost too.
fn is_unresponsive(core: &Leader, node: NodeId, address: &str, is_primary_lost: bool) -> bool {
    let is_unknown = core
        .standbys
        .probed
        .get(address)
        .is_some_and(|it| !it.has_responded);
    let patience = match core.nodes.peers.get(&node) {
        Some(_) => SILENCE,
        None if is_primary_lost && is_unknown => AFTER_ELECTION,
        None => SILENCE / 2,
    };
    core.standbys.is_silent(&core.nodes.peers, &node) && ignores_probes(core, address, patience)
}

fn ignores_probes(core: &Leader, address: &str, patience: Duration) -> bool {
    core.standbys
        .probed
        .get(address)
        .is_some_and(|it| core.agents.peers.now() - it.since >= patience)
}

/// A new leader has no address to probe, so it relies on the safekeepers.
fn is_suspect(core: &Leader, found: Located<'_>) -> bool {
    found.endpoint.agent.as_ref().is_some_and(|owner| {
        core.standbys.is_silent(&core.agents.peers, owner)
            && !core.agents.is_excused(owner, found.name.as_str())
            && core
                .agents
                .address(owner)
                .map_or(core.agents.peers.is_awaited(owner), |it| {
                    ignores_probes(core, it, SILENCE)
                })
    })
}

fn is_agent_unresponsive(core: &Leader, agent: &Name) -> bool {
    let address = core.agents.address(agent);
    core.agents.peers.silence(agent) >= SILENCE && address.is_none_or(|it| ignores_probes(core, it, SILENCE))
}

/// Why a standby is not called warm, whatever its agent has reported.
fn doubt(core: &Leader, agent: &Name, found: Located<'_>) -> Option<&'static str> {
    let differs = |owner| differ(&core.agents, owner, agent);
    if is_agent_unresponsive(core, agent) {
        Some("its agent does not respond")
    } else if found.endpoint.agent.as_ref().is_some_and(differs) && !core.agents.platforms.suits(agent, found)
    {
        Some("its host's platform differs from the primary's, and is not known to suit the branch")
    } else {
        None
    }
}

fn suits(core: &Leader, agent: &Name, found: Located<'_>) -> bool {
    found.endpoint.agent.as_ref() != Some(agent)
        && !core.agents.drains.contains(agent)
        && core.agents.address(agent).is_some()
        && core.agents.platforms.objection(agent, found).is_none()
        && endpoints::fitness(core, agent, found) < Fitness::Unfit
}

/// The best agent that could start the endpoint now: one of the lowest `blame`, in another zone if possible, and then the present
/// standby. `None` excludes an agent.
fn best<B: Ord>(core: &Leader, found: Located<'_>, blame: impl Fn(&Name) -> Option<B>) -> Option<Name> {
    let (agents, owner) = (&core.agents, found.endpoint.agent.as_ref()?);
    let is_usable = |agent: &Name| {
        let is_sound = agents.peers.silence(agent) < SILENCE
            && endpoints::fitness(core, agent, found) <= Fitness::Unknown;
        let stands_by = agents.standby_room(agent, found.name.as_str()).is_some();
        suits(core, agent, found)
            && (is_sound || stands_by && !is_agent_unresponsive(core, agent))
            && blame(agent).is_some()
    };
    let rank = |agent: &Name| {
        (
            !is_usable(agent),
            blame(agent),
            agents.shares_zone(agent, &[owner]),
            fit(agents, agent, found),
        )
    };
    agents
        .choose(&[], found.name.as_str(), minimum(found), rank)
        .filter(is_usable)
}

/// A standby stays where it is unless it must leave, keeps failing, or can leave the primary's zone. It displaces no other.
fn choose(core: &Leader, found: Located<'_>, present: Option<&Name>, evidence: &Evidence) -> Option<Name> {
    let (agents, owner, now) = (
        &core.agents,
        found.endpoint.agent.as_ref(),
        core.agents.peers.now(),
    );
    let is_near = |agent: &Name| agents.shares_zone(agent, owner.as_slice());
    // The start that follows a failover or move needs the standby's files.
    let is_running = agents.status(owner, found.name.as_str()).state() == EndpointState::Running;
    let other = || {
        best(core, found, |agent| {
            let has_spare = agents.has_spare(agent, found.name.as_str(), minimum(found));
            has_spare.then(|| evidence.has_failed_on(agent))
        })
    };
    let better = match present {
        Some(agent) if agents.peers.is_awaited(agent) || present == owner && !is_running => None,
        Some(agent) if suits(core, agent, found) => {
            let has_given_up = evidence.has_given_up(now);
            let next = (has_given_up || is_near(agent)).then(other).flatten();
            next.filter(|it| !evidence.has_failed_on(it) && (has_given_up || !is_near(it)))
        }
        _ => return other(),
    };
    better.or_else(|| present.cloned())
}

/// Moves an endpoint whose compute a quorum has missed for [`SILENCE`], unless its agent has reappeared.
pub fn take_over(core: &mut Leader, tables: &Tables, found: Located<'_>) -> Option<EndpointChange> {
    let standby = tables.policies().standby(found.timeline.0);
    standby.inspect(|agent| core.agents.stand_by(agent, found.name.as_str(), minimum(found)));
    // A new leader may have heard from a cold agent first.
    let is_awaited =
        |agent: &Name| core.agents.peers.is_awaited(agent) && core.agents.peers.silence(agent) < SILENCE;
    let (name, evidence) = (
        found.name.as_str(),
        core.standbys.evidence.get(found.name.as_str()),
    );
    let blame = |agent: &Name| {
        let has_failed = evidence.is_some_and(|it| it.blames(agent));
        let displaces = standby != Some(agent) && !core.agents.has_spare(agent, name, minimum(found));
        Some((has_failed, displaces))
    };
    let agent =
        best(core, found, blame).filter(|_| is_suspect(core, found) && !standby.is_some_and(is_awaited))?;
    let owner = found.endpoint.agent.as_ref();
    if owner.is_some_and(|it| core.agents.peers.is_awaited(it)) {
        core.standbys.lost_in_election.insert(found.tenant.0);
    }
    match endpoints::assign(&mut core.agents, found, agent, true) {
        Step::Assign(change) => Some(*change),
        _ => None,
    }
}

/// Moves the shards of tenants with a standby off the pageservers that are unresponsive, but not down yet.
pub(crate) fn fail_over(core: &Leader, state: &State) -> Vec<Command> {
    // The published ones may not show the first heartbeat of a secondary yet.
    let mut conditions = core.nodes.conditions(state);
    let lost = BTreeSet::from_iter(
        core.nodes
            .unresponsive
            .iter()
            .copied()
            .filter(|it| !conditions.of(*it).is_down() && core.standbys.is_silent(&core.nodes.peers, it)),
    );
    let mut spares = BTreeSet::new();
    for (node, condition) in &mut conditions.0 {
        // So nothing moves if most nodes have fallen silent.
        if core.standbys.is_silent(&core.nodes.peers, node) {
            *condition = Condition::Down;
        }
        spares.extend((*condition <= Condition::Up).then_some(*node));
    }
    // A new leader may have heard from a cold pageserver first.
    let is_awaited = |node| core.nodes.peers.is_awaited(&node) && core.nodes.silence(node) < SILENCE / 2;
    let mut commands = relieve(state, &conditions, &lost, &spares);
    commands.retain_mut(|command| {
        let Command::Change(Change::MoveShards { moves }) = command else {
            return false;
        };
        moves.retain(|it| {
            let tenant = &state.tenants[&it.tenant];
            core.standbys.tenants.contains(&it.tenant)
                && !tenant.has_import()
                && !tenant.secondary(it.shard.index()).is_some_and(is_awaited)
        });
        !moves.is_empty()
    });
    commands
}
