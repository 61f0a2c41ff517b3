//! The agents, the computes that each runs, and those that it should start.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_placement::Name;
use lakebed_placement::liveness::{Heartbeat, Timeouts};
use lakebed_proto::reason::Reason;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1::{self, EndpointState};
use tonic::Status;

use crate::balance::{self, hosts::Hosts};
use crate::drain::Drains;
use crate::overload::{EXCUSED_TIMEOUTS, Signs};
use crate::peers::{MEMORY, Peers};

const MAX_AGENTS: usize = 10_000;
/// A claim counts as a running compute until a heartbeat must have reported it.
const CLAIM_TIME: Duration = Duration::from_secs(3);
/// How long an endpoint whose agent was lost waits to be started elsewhere. After that, a connection starts it.
const RESTART_TIME: Duration = Duration::from_secs(300);
/// How long an agent is avoided for an endpoint that its host could not start.
const FAILURE_MEMORY: Duration = Duration::from_secs(600);
/// The causes of other hosts' failures must fit a header together.
const MAX_CAUSE_BYTES: usize = 1200;
const MAX_CAUSES: usize = 3;

pub(crate) struct Agent {
    info: v1::AgentInfo,
    pub(crate) process: u64,
    /// By endpoint; suspended ones are absent.
    reports: BTreeMap<String, v1::EndpointStatus>,
    /// The reported endpoints whose failure may be due to the host.
    failed_on_host: BTreeSet<String>,
    /// The endpoints whose computes run or are about to, with their minimums.
    active: BTreeMap<String, Resources>,
    claims: BTreeMap<String, (Duration, Resources)>,
    /// The endpoints for which it stands by, with their minimums. These reservations yield to any start that needs the room.
    standbys: BTreeMap<String, Resources>,
    capacity: Resources,
    /// The endpoints that were active when it fell silent, or whose start its last heartbeat may have missed.
    stranded: BTreeSet<String>,
    /// The endpoints whose computes have confirmed their assignment since its last heartbeat, or shortly before: one can arrive twice.
    confirmed: BTreeMap<String, Duration>,
    /// The endpoints that are being moved from it without a takeover, with their generations.
    leaving: BTreeMap<String, (u64, Duration)>,
    overload: Signs,
}

impl Agent {
    /// The minimums of the standbys that have not become active.
    fn waiting(&self) -> impl Iterator<Item = &Resources> {
        self.standbys
            .iter()
            .filter_map(|(name, minimum)| (!self.active.contains_key(name)).then_some(minimum))
    }

    /// The minimums of the other active endpoints.
    fn others(&self, endpoint: &str) -> impl Iterator<Item = &Resources> {
        self.active
            .iter()
            .filter_map(move |(name, minimum)| (name != endpoint).then_some(minimum))
    }

    /// The minimums of the standbys that would have to yield to the endpoint. Among standbys, the later names yield first.
    fn rivals(&self, endpoint: &str) -> impl Iterator<Item = &Resources> {
        let is_standby = self.standbys.contains_key(endpoint);
        self.standbys.iter().filter_map(move |(name, minimum)| {
            (!self.active.contains_key(name) && (!is_standby || name.as_str() < endpoint)).then_some(minimum)
        })
    }

    /// What the other active endpoints leave.
    fn room_for(&self, endpoint: &str) -> Resources {
        self.capacity
            .combine(sum(self.others(endpoint)), u64::saturating_sub)
    }

    /// What the standbys leave of that.
    fn spare_for(&self, endpoint: &str) -> Resources {
        self.room_for(endpoint)
            .combine(sum(self.rivals(endpoint)), u64::saturating_sub)
    }

    fn has_place(&self, endpoint: &str, standbys: usize) -> bool {
        self.active.contains_key(endpoint) || self.active.len() + standbys < self.info.max_computes as usize
    }

    /// Concurrent decisions on one endpoint share its reservation.
    fn can_take(&self, endpoint: &str, minimum: Resources) -> bool {
        self.has_place(endpoint, 0) && minimum.fits(self.room_for(endpoint))
    }

    /// Whether it can take the endpoint and keep its standbys.
    fn has_spare(&self, endpoint: &str, minimum: Resources) -> bool {
        self.has_place(endpoint, self.rivals(endpoint).count()) && minimum.fits(self.spare_for(endpoint))
    }
}

fn sum<'a>(minimums: impl Iterator<Item = &'a Resources>) -> Resources {
    minimums.fold(Resources::NONE, |sum, own| sum.combine(*own, u64::saturating_add))
}

/// The agents by name.
pub struct Agents {
    pub(crate) peers: Peers<Name, Agent>,
    /// Endpoints that were running when their agent was lost, and since when.
    orphans: BTreeMap<String, Duration>,
    /// By endpoint: the agents whose hosts could not start it, when each last said so, and why.
    pub(crate) host_failures: BTreeMap<String, BTreeMap<Name, (Duration, String)>>,
    /// By endpoint: the agent that last reported a hang, and when. It outlasts a move.
    pub(crate) hangs: BTreeMap<String, (Name, Duration)>,
    /// What each agent is told to start.
    pub(crate) due: BTreeMap<Name, Vec<String>>,
    /// Why endpoints that have a minimum and should run have no agent.
    pub(crate) unplaced: Vec<String>,
    pub(crate) drains: Drains,
    pub(crate) loads: Hosts,
    pub(crate) sizes: balance::sizes::Sizes,
    pub(crate) platforms: crate::platforms::Knowledge,
}

impl Agents {
    pub(crate) fn new(timeouts: Timeouts) -> Agents {
        Agents {
            peers: Peers::new(timeouts),
            orphans: BTreeMap::new(),
            host_failures: BTreeMap::new(),
            hangs: BTreeMap::new(),
            due: BTreeMap::new(),
            unplaced: Vec::new(),
            drains: Drains::default(),
            loads: Hosts::new(balance::interval(timeouts)),
            sizes: Default::default(),
            platforms: Default::default(),
        }
    }

    /// Forgets what has expired, and returns the endpoints that have lost their agent while they ran.
    pub(crate) fn orphans(&mut self) -> BTreeSet<String> {
        let names = self.peers.iter().map(|(name, _)| name);
        let dead: Vec<Name> = names
            .filter(|name| self.peers.alive(name).is_none())
            .cloned()
            .collect();
        dead.iter().for_each(|name| self.orphan_all(name));
        self.peers.forget_silent(MEMORY);
        self.orphans
            .retain(|_, since| self.peers.now() - *since < RESTART_TIME);
        // All together, or a failure that every host shares would move the endpoint whenever one is forgotten.
        self.host_failures.retain(|_, agents| {
            agents
                .values()
                .any(|(at, _)| self.peers.now() - *at < FAILURE_MEMORY)
        });
        self.hangs
            .retain(|_, (_, at)| self.peers.now() - *at < FAILURE_MEMORY);
        self.orphans.keys().cloned().collect()
    }

    fn orphan_all(&mut self, name: &Name) {
        let now = self.peers.now();
        if let Some(agent) = self.peers.get_mut(name) {
            self.orphans
                .extend(agent.active.keys().map(|name| (name.clone(), now)));
            agent.stranded.extend(agent.active.keys().cloned());
            (agent.reports, agent.failed_on_host, agent.active, agent.claims) = Default::default();
        }
    }

    /// Records a heartbeat that reports only the agent's own endpoints, which have these `minimums`.
    pub(crate) fn record(
        &mut self,
        name: &Name,
        request: v1::RegisterAgentRequest,
        reasons: &BTreeMap<String, Reason>,
        minimums: &BTreeMap<&str, Resources>,
    ) -> Result<(), Status> {
        self.peers.check_room(name, MAX_AGENTS, "agents")?;
        let (info, mut claims) = (request.agent.unwrap_or_default(), BTreeMap::new());
        let mut overload = Signs::default();
        match self.peers.get(name) {
            Some(known) if known.process == request.process => {
                (claims, overload) = (known.claims.clone(), known.overload.clone());
                overload.heard(self.peers.silence(name), self.peers.now());
            }
            Some(known) if known.info.address != info.address && self.peers.is_fresh(name) => {
                return Err(Status::already_exists(format!(
                    "an agent named {name} is already running at {}; give each agent its own `name`",
                    known.info.address
                )));
            }
            _ => self.orphan_all(name),
        }
        claims.retain(|_, (at, _)| self.peers.now() - *at < CLAIM_TIME);
        let confirmed = self
            .peers
            .get(name)
            .map(|known| known.confirmed.clone())
            .unwrap_or_default();
        let mut agent = Agent {
            info,
            process: request.process,
            reports: BTreeMap::new(),
            failed_on_host: BTreeSet::new(),
            active: claims
                .iter()
                .map(|(name, (_, minimum))| (name.clone(), *minimum))
                .collect(),
            capacity: self
                .peers
                .get(name)
                .map_or(Resources::NONE, |known| known.capacity),
            claims,
            overload,
            // This heartbeat may have been sent before those starts.
            stranded: confirmed.keys().cloned().collect(),
            confirmed,
            standbys: self
                .peers
                .get(name)
                .map(|it| it.standbys.clone())
                .unwrap_or_default(),
            leaving: self
                .peers
                .get(name)
                .map(|it| it.leaving.clone())
                .unwrap_or_default(),
        };
        agent
            .confirmed
            .retain(|_, at| self.peers.now() - *at < CLAIM_TIME);
        // A proposal is over long before that.
        agent
            .leaving
            .retain(|_, (_, at)| self.peers.now() - *at < Duration::from_secs(60));
        let own = name;
        for v1::EndpointReport { name, status } in request.endpoints {
            let status = status.unwrap_or_default();
            let is_host_failure = reasons.get(&name).is_some_and(|reason| reason.may_be_host());
            self.orphans.remove(&name);
            if reasons.get(&name) == Some(&Reason::ComputeHung) {
                self.hangs.insert(name.clone(), (own.clone(), self.peers.now()));
            } else if !is_host_failure && self.hangs.get(&name).is_some_and(|(agent, _)| agent == own) {
                self.hangs.remove(&name);
            }
            if status.state() == EndpointState::Running {
                self.host_failures.remove(&name);
                agent.overload.runs(&name);
            } else if is_host_failure {
                agent.failed_on_host.insert(name.clone());
                // It ends with the server's log.
                let start = status.message.len().saturating_sub(MAX_CAUSE_BYTES);
                let cause = status.message[status.message.floor_char_boundary(start)..].to_owned();
                self.host_failures
                    .entry(name.clone())
                    .or_default()
                    .insert(own.clone(), (self.peers.now(), cause));
            }
            let [stored, claimed] = [minimums.get(name.as_str()), agent.active.get(&name)]
                .map(|minimum| minimum.copied().unwrap_or_default());
            match status.state() {
                // An agent reports the last failure until its next attempt has begun.
                EndpointState::Failed if claimed != Resources::NONE && !is_host_failure => None,
                EndpointState::Failed => agent.active.remove(&name),
                _ => agent
                    .active
                    .insert(name.clone(), stored.combine(claimed, u64::max)),
            };
            agent.reports.insert(name, status);
        }
        self.peers.record(name.clone(), agent, Heartbeat::default());
        if request.stopping {
            self.orphan_all(name);
            self.peers.remove(name);
        }
        Ok(())
    }

    /// The endpoints that an agent runs or is about to.
    pub(crate) fn active(&self, agent: &Name) -> impl Iterator<Item = &String> {
        self.peers
            .get(agent)
            .into_iter()
            .flat_map(|agent| agent.active.keys())
    }

    /// Whether an agent runs the endpoint or is about to.
    pub(crate) fn is_active(&self, agent: &Name, endpoint: &str) -> bool {
        self.peers
            .get(agent)
            .is_some_and(|known| known.active.contains_key(endpoint))
    }

    /// Records the capacity that came with an agent's heartbeat. Without one, it gets no endpoint that has a minimum.
    pub fn set_capacity(&mut self, agent: &Name, capacity: Resources) {
        if let Some(agent) = self.peers.get_mut(agent) {
            agent.capacity = capacity;
        }
    }

    pub(crate) fn capacity(&self, agent: &Name) -> Resources {
        self.peers
            .get(agent)
            .map_or(Resources::NONE, |known| known.capacity)
    }

    /// Those of an agent's active endpoints and its standbys.
    pub(crate) fn minimums(&self, agent: &Name) -> impl Iterator<Item = (&str, Resources)> {
        let all = self.peers.get(agent).into_iter().flat_map(|known| {
            let waiting = known
                .standbys
                .iter()
                .filter(|(name, _)| !known.active.contains_key(*name));
            known.active.iter().chain(waiting)
        });
        all.map(|(name, minimum)| (name.as_str(), *minimum))
    }

    /// An agent's capacity, and what is reserved there.
    pub(crate) fn usage(&self, agent: &Name) -> (Resources, Resources) {
        let sizes = Vec::from_iter(
            self.minimums(agent)
                .map(|(name, least)| self.size_on(agent, name, least)),
        );
        (self.capacity(agent), sum(sizes.iter()))
    }

    /// The largest minimum that an endpoint can have on an agent.
    pub(crate) fn room_for(&self, agent: &Name, endpoint: &str) -> Resources {
        self.peers
            .get(agent)
            .map_or(Resources::NONE, |known| known.room_for(endpoint))
    }

    /// How long this leader must wait before it reserves `minimum`: the starts that its predecessor granted may be unreported.
    pub fn reservation_delay(&self, minimum: Resources) -> Duration {
        match minimum == Resources::NONE {
            true => Duration::ZERO,
            false => CLAIM_TIME.saturating_sub(self.peers.now()),
        }
    }

    /// The minimums that are not met, and the hosts that no move can relieve.
    pub fn shortages(&self) -> impl Iterator<Item = v1::Problem> {
        let short = self
            .peers
            .iter()
            .filter(|(_, agent)| !sum(agent.active.values()).fits(agent.capacity));
        let short = short.map(|(name, agent)| v1::Problem {
            what: format!(
                "the endpoints on agent {name} have minimums of {}, but it has {}",
                sum(agent.active.values()),
                agent.capacity
            ),
            action: "lower a minimum, suspend an endpoint, or drain the agent".to_owned(),
        });
        let short = short.chain(self.loads.problems.iter().cloned());
        short.chain(self.unplaced.iter().map(|reason| v1::Problem {
            what: reason.clone(),
            action: String::new(),
        }))
    }

    /// Whether the agent's last heartbeat blames its host for the endpoint's failure, and it has not tried again since.
    pub(crate) fn cannot_start(&self, agent: &Name, endpoint: &str) -> bool {
        let agent = self
            .peers
            .get(agent)
            .filter(|agent| !agent.active.contains_key(endpoint));
        agent.is_some_and(|agent| agent.failed_on_host.contains(endpoint))
    }

    /// The `error` of a failed start on `agent`, with those of the other hosts that were tried.
    pub fn with_other_failures(&self, agent: &str, endpoint: &str, error: &str) -> String {
        let all = self.host_failures.get(endpoint).into_iter().flatten();
        let others = all.filter(|(other, _)| other.as_str() != agent).take(MAX_CAUSES);
        let others =
            String::from_iter(others.map(|(other, (_, cause))| format!("\non agent {other}: {cause}")));
        match others.is_empty() {
            true => error.to_owned(),
            false => format!("on agent {agent}: {error}{others}"),
        }
    }

    /// An operator asks for a start, perhaps after repairing a host that had failed it.
    pub fn try_hosts_again(&mut self, endpoint: &str, owner: &str) {
        if let Some(failed) = self.host_failures.get_mut(endpoint) {
            failed.retain(|agent, _| agent.as_str() == owner);
        }
    }

    /// Has the new agent of an endpoint start it, if it was moved while this one was running or starting it.
    pub(crate) fn moved_from(&mut self, agent: &Name, endpoint: &str) {
        if self
            .peers
            .get(agent)
            .is_some_and(|known| known.active.contains_key(endpoint))
            || self.cannot_start(agent, endpoint)
        {
            self.orphans.insert(endpoint.to_owned(), self.peers.now());
        }
    }

    /// Counts an endpoint as running on an agent that is about to start it.
    pub(crate) fn expect(&mut self, agent: &Name, endpoint: &str, minimum: Resources) {
        let now = self.peers.now();
        if let Some(agent) = self.peers.get_mut(agent) {
            agent.leaving.remove(endpoint);
            let reserved = agent.active.entry(endpoint.to_owned()).or_default();
            *reserved = reserved.combine(minimum, u64::max);
            // A higher minimum may be reserved but not stored yet.
            let claim = agent.claims.entry(endpoint.to_owned()).or_default();
            *claim = (now, claim.1.combine(minimum, u64::max));
        }
    }

    pub(crate) fn forget_standbys(&mut self) {
        self.peers.values_mut().for_each(|agent| agent.standbys.clear());
    }

    /// Reserves room for an endpoint, and makes the agent the first choice for its next move.
    pub(crate) fn stand_by(&mut self, agent: &Name, endpoint: &str, minimum: Resources) {
        if let Some(agent) = self.peers.get_mut(agent) {
            agent.standbys.insert(endpoint.to_owned(), minimum);
        }
    }

    pub(crate) fn standby_room(&self, agent: &Name, endpoint: &str) -> Option<Resources> {
        self.peers.get(agent)?.standbys.get(endpoint).copied()
    }

    /// Whether an agent has room for the endpoint, apart from its standbys.
    pub(crate) fn can_take(&self, agent: &Name, endpoint: &str, minimum: Resources) -> bool {
        self.peers
            .get(agent)
            .is_some_and(|known| known.can_take(endpoint, minimum))
    }

    /// Whether an agent can have the endpoint without displacing a standby.
    pub(crate) fn has_spare(&self, agent: &Name, endpoint: &str, minimum: Resources) -> bool {
        self.peers
            .get(agent)
            .is_some_and(|known| known.has_spare(endpoint, minimum))
    }

    /// Whether the room of the endpoint's standby is needed for a start.
    pub(crate) fn is_displaced(&self, agent: &Name, endpoint: &str, minimum: Resources) -> bool {
        self.peers
            .get(agent)
            .is_some_and(|known| !known.active.contains_key(endpoint) && !known.has_spare(endpoint, minimum))
    }

    /// Whether a minimum fits only once standbys have left. If so, it is reserved, which makes them leave.
    pub(crate) fn displace(&mut self, agent: &Name, endpoint: &str, minimum: Resources) -> bool {
        let must_wait = self.peers.get(agent).is_some_and(|known| {
            minimum.fits(known.room_for(endpoint))
                && !minimum.fits(known.spare_for(endpoint))
                && !known.standbys.get(endpoint).is_some_and(|own| minimum.fits(*own))
        });
        if must_wait {
            self.expect(agent, endpoint, minimum);
        }
        must_wait
    }

    /// An agent is starting the endpoint, which thus needs no restart.
    pub(crate) fn claimed(&mut self, agent: &Name, endpoint: &str, minimum: Resources) {
        if let Some(agent) = self.peers.get_mut(agent) {
            agent.overload.claims(endpoint);
        }
        self.expect(agent, endpoint, minimum);
        self.cancel_restart(agent.as_str(), endpoint);
    }

    /// The endpoint is to stay down, although it may have been running when its agent was lost.
    pub fn cancel_restart(&mut self, agent: &str, endpoint: &str) {
        self.orphans.remove(endpoint);
        if let Some(due) = agent.parse::<Name>().ok().and_then(|it| self.due.get_mut(&it)) {
            due.retain(|name| name != endpoint);
        }
    }

    /// The endpoint's compute may serve. Its claim may have expired, and its agent may freeze before reporting it.
    pub fn confirmed(&mut self, agent: &Name, endpoint: &str) {
        let now = self.peers.now();
        if let Some(agent) = self.peers.get_mut(agent) {
            agent.confirmed.insert(endpoint.to_owned(), now);
        }
    }

    pub(crate) fn takes_over(&mut self, agent: &Name, endpoint: &str) {
        let now = self.peers.now();
        if let Some(agent) = self.peers.get_mut(agent) {
            agent.overload.takes_over(endpoint, now);
        }
    }

    /// Whether a silent agent may only be [overloaded](crate::overload), and keeps the endpoint's compute for now.
    pub(crate) fn is_excused(&self, agent: &Name, endpoint: &str) -> bool {
        self.peers.silence(agent) < EXCUSED_TIMEOUTS * self.peers.timeout()
            && self.needs_fencing(agent, endpoint)
            && self
                .peers
                .get(agent)
                .is_some_and(|it| it.overload.excuse(endpoint))
    }

    /// Notes a move that will not fence the agent's compute.
    pub(crate) fn leave(&mut self, agent: &Name, endpoint: &str, generation: u64) {
        let now = self.peers.now();
        if let Some(agent) = self.peers.get_mut(agent) {
            agent.leaving.insert(endpoint.to_owned(), (generation, now));
        }
    }

    pub(crate) fn leaving(&self, agent: &Name, endpoint: &str) -> Option<u64> {
        Some(self.peers.get(agent)?.leaving.get(endpoint)?.0)
    }

    /// Whether agents may exist that this leader has yet to hear from.
    pub fn is_new(&self) -> bool {
        self.peers.is_new()
    }

    /// The address of an agent that is alive.
    pub fn address(&self, agent: &Name) -> Option<&str> {
        Some(&self.peers.alive(agent)?.info.address)
    }

    /// Whether the endpoint has lost its agent while it ran, and is to be started again.
    pub fn is_orphan(&self, endpoint: &str) -> bool {
        self.orphans.contains_key(endpoint)
    }

    /// False only if the agent is known not to run the endpoint.
    pub(crate) fn may_run(&self, agent: &Name, endpoint: &str) -> bool {
        self.orphans.contains_key(endpoint)
            || self
                .peers
                .get(agent)
                .is_none_or(|agent| agent.active.contains_key(endpoint))
    }

    /// Whether the endpoint's next agent may meet this one's compute, however long this one has been silent.
    pub(crate) fn needs_fencing(&self, agent: &Name, endpoint: &str) -> bool {
        self.may_run(agent, endpoint)
            || self.peers.get(agent).is_some_and(|agent| {
                agent.stranded.contains(endpoint) || agent.confirmed.contains_key(endpoint)
            })
    }

    /// Whether an agent is alive, and runs the endpoint or has spare room for it.
    pub(crate) fn can_serve(&self, agent: &Name, endpoint: &str, minimum: Resources) -> bool {
        self.peers.alive(agent).is_some_and(|known| {
            known.active.contains_key(endpoint)
                || known.has_spare(endpoint, minimum)
                || minimum.fits(known.room_for(endpoint)) && self.may_run(agent, endpoint)
        })
    }

    /// The agents that were recently chosen for an endpoint, or have claimed it.
    pub(crate) fn expecting(&self, endpoint: &str) -> impl Iterator<Item = &Name> {
        let all = self.peers.iter();
        all.filter_map(move |(name, agent)| agent.claims.contains_key(endpoint).then_some(name))
    }

    /// Whether an agent may be given an endpoint, if necessary in place of a standby.
    pub(crate) fn accepts(&self, agent: &Name, endpoint: &str, minimum: Resources) -> bool {
        self.can_take(agent, endpoint, minimum) && self.peers.is_fresh(agent) && !self.drains.contains(agent)
    }

    /// Of the agents that only their silence keeps from an endpoint, the one that was heard last.
    pub(crate) fn silent_with_room(&self, endpoint: &str, minimum: Resources) -> Option<&Name> {
        let silent = self.peers.iter().filter(|(name, agent)| {
            !self.peers.is_fresh(name) && agent.can_take(endpoint, minimum) && !self.drains.contains(name)
        });
        silent
            .map(|(name, _)| name)
            .min_by_key(|name| self.peers.silence(name))
    }

    /// Whether `agent` is in the zone of any of `others`.
    pub(crate) fn shares_zone(&self, agent: &Name, others: &[&Name]) -> bool {
        let zone = |name: &Name| self.peers.get(name).map(|known| &known.info.zone);
        others.iter().any(|other| zone(other) == zone(agent))
    }

    /// The least loaded of the agents with room that have the lowest `rank`, if possible none of `siblings` and outside their zones.
    pub(crate) fn choose<R: Ord>(
        &self,
        siblings: &[&Name],
        endpoint: &str,
        minimum: Resources,
        rank: impl Fn(&Name) -> R,
    ) -> Option<Name> {
        let all = self.peers.iter();
        let usable = all.filter(|(name, _)| self.accepts(name, endpoint, minimum));
        let best = usable.min_by_key(|(name, agent)| {
            let load =
                (agent.active.len() + agent.waiting().count()) * 1_000_000 / agent.info.max_computes as usize;
            (
                rank(name),
                !agent.standbys.contains_key(endpoint),
                !agent.has_spare(endpoint, minimum),
                siblings.contains(name),
                self.shares_zone(name, siblings),
                !self.has_headroom(name, endpoint, minimum),
                self.loads.is_under_pressure(name),
                load,
            )
        });
        best.map(|(name, _)| name.clone())
    }

    /// An endpoint's status as of its agent's last heartbeat.
    pub fn status(&self, agent: Option<&Name>, endpoint: &str) -> v1::EndpointStatus {
        let suspended = v1::EndpointStatus {
            state: EndpointState::Suspended.into(),
            ..Default::default()
        };
        let Some(name) = agent else { return suspended };
        match self.peers.alive(name) {
            Some(agent) => {
                let mut status = agent.reports.get(endpoint).cloned().unwrap_or(suspended);
                if status.state() == EndpointState::Failed {
                    status.message = self.with_other_failures(name.as_str(), endpoint, &status.message);
                }
                status
            }
            None if !self.may_run(name, endpoint) => suspended,
            None => v1::EndpointStatus {
                message: format!("agent {name} does not respond"),
                ..Default::default()
            },
        }
    }

    /// All agents, including those that died within the last hour.
    pub fn list(&self) -> Vec<v1::AgentInfo> {
        let is_running = |status: &&v1::EndpointStatus| status.state() == EndpointState::Running;
        let describe = |(name, agent): (&Name, &Agent)| v1::AgentInfo {
            alive: self.peers.alive(name).is_some(),
            running: agent.reports.values().filter(is_running).count() as u32,
            ..agent.info.clone()
        };
        self.peers.iter().map(describe).collect()
    }

    /// The endpoints that live agents report as failed, with the reasons.
    pub fn failed(&self) -> impl Iterator<Item = (&String, &String)> {
        let alive = self.peers.iter().filter_map(|(name, _)| self.peers.alive(name));
        alive
            .flat_map(|agent| &agent.reports)
            .filter(|(_, status)| status.state() == EndpointState::Failed)
            .map(|(name, status)| (name, &status.message))
    }
}

#[cfg(test)]
mod tests;
