//! What the leader knows of agents and gateways from their heartbeats. It is kept in memory and starts empty with each leader.
//!
//! Times are arguments, measured from any fixed instant.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_placement::Name;
use lakebed_proto::v1::{self, EndpointState};
use tonic::Status;

const MAX_AGENTS: usize = 10_000;
/// A cancel key has 11 bits for the gateway.
const MAX_GATEWAY_ID: u32 = 2047;
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(15);
/// A dead agent is forgotten after this long.
const MEMORY: Duration = Duration::from_secs(3600);
/// A claim counts as a running compute until a heartbeat must have reported it.
const CLAIM_TIME: Duration = Duration::from_secs(3);
/// How long an endpoint whose agent was lost waits to be started elsewhere. After that, a connection starts it.
const RESTART_TIME: Duration = Duration::from_secs(300);
/// A gap between two ticks that means this process was stalled.
const STALL: Duration = Duration::from_secs(1);

/// Whether an agent can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    Alive,
    /// This leader has not listened long enough.
    Unknown,
    Dead,
}

struct Agent {
    info: v1::AgentInfo,
    process: u64,
    last: Duration,
    /// By endpoint; suspended ones are absent.
    reports: BTreeMap<String, v1::EndpointStatus>,
    claims: BTreeMap<String, Duration>,
}

impl Agent {
    /// Endpoints whose computes run or are about to.
    fn active(&self) -> impl Iterator<Item = &String> {
        let running = self
            .reports
            .iter()
            .filter(|(_, status)| status.state() != EndpointState::Failed);
        let claimed = self
            .claims
            .keys()
            .filter(|name| !self.reports.contains_key(*name));
        running.map(|(name, _)| name).chain(claimed)
    }

    fn has_room(&self) -> bool {
        self.active().count() < self.info.max_computes as usize
    }
}

pub(crate) struct Hosts {
    timeout: Duration,
    listening_since: Duration,
    last_tick: Duration,
    agents: BTreeMap<Name, Agent>,
    gateways: BTreeMap<u32, (Duration, v1::GatewayInfo)>,
    last_gateway: Option<Duration>,
    /// Endpoints that were running when their agent was lost, and since when.
    orphans: BTreeMap<String, Duration>,
}

impl Hosts {
    pub fn new(timeout: Duration, now: Duration) -> Hosts {
        Hosts {
            timeout,
            listening_since: now,
            last_tick: now,
            agents: BTreeMap::new(),
            gateways: BTreeMap::new(),
            last_gateway: None,
            orphans: BTreeMap::new(),
        }
    }

    /// To be called several times a second, and before any judgement. Silence during the leader's own stall does not count.
    pub fn tick(&mut self, now: Duration) {
        if now.saturating_sub(std::mem::replace(&mut self.last_tick, now)) > STALL {
            self.listening_since = now;
        }
    }

    /// Forgets what has expired, and returns the endpoints that have lost their agent while they ran.
    pub fn orphans(&mut self, now: Duration) -> Vec<String> {
        let silent_since = now.saturating_sub(self.timeout);
        for agent in self.agents.values_mut() {
            if agent.last.max(self.listening_since) < silent_since {
                self.orphans
                    .extend(agent.active().map(|name| (name.clone(), now)));
                (agent.reports, agent.claims) = Default::default();
            }
        }
        self.agents
            .retain(|_, agent| now.saturating_sub(agent.last) < MEMORY);
        self.gateways
            .retain(|_, (last, _)| now.saturating_sub(*last) < GATEWAY_TIMEOUT);
        self.orphans
            .retain(|_, since| now.saturating_sub(*since) < RESTART_TIME);
        self.orphans.keys().cloned().collect()
    }

    /// Records an agent's heartbeat.
    pub fn heard(
        &mut self,
        name: &Name,
        request: v1::RegisterAgentRequest,
        now: Duration,
    ) -> Result<(), Status> {
        let info = request.agent.unwrap_or_default();
        let mut claims = BTreeMap::new();
        match self.agents.get(name) {
            None if self.agents.len() >= MAX_AGENTS => {
                return Err(Status::resource_exhausted(format!(
                    "a cluster has at most {MAX_AGENTS} agents"
                )));
            }
            None => {}
            Some(known) if known.process == request.process => claims.clone_from(&known.claims),
            Some(known)
                if known.info.address != info.address
                    && now.saturating_sub(known.last) < self.timeout / 2 =>
            {
                return Err(Status::already_exists(format!(
                    "an agent named {name} is already running at {}; give each agent its own `name`",
                    known.info.address
                )));
            }
            Some(known) => self
                .orphans
                .extend(known.active().map(|name| (name.clone(), now))),
        }
        claims.retain(|_, at| now.saturating_sub(*at) < CLAIM_TIME);
        let reports = request
            .endpoints
            .into_iter()
            .map(|report| (report.name, report.status.unwrap_or_default()));
        let agent = Agent {
            info,
            process: request.process,
            last: now,
            reports: reports.collect(),
            claims,
        };
        if request.stopping {
            self.orphans
                .extend(agent.active().map(|name| (name.clone(), now)));
            self.agents.remove(name);
        } else {
            self.agents.insert(name.clone(), agent);
        }
        Ok(())
    }

    /// Counts an endpoint as running on an agent that is about to start it.
    pub fn expect(&mut self, agent: &Name, endpoint: &str, now: Duration) {
        if let Some(agent) = self.agents.get_mut(agent) {
            agent.claims.insert(endpoint.to_owned(), now);
        }
    }

    /// An endpoint need not be restarted any more.
    pub fn settle(&mut self, endpoint: &str) {
        self.orphans.remove(endpoint);
    }

    pub fn presence(&self, agent: &Name, now: Duration) -> Presence {
        let last = self.agents.get(agent).map(|agent| agent.last);
        match last.map_or(self.listening_since, |last| last.max(self.listening_since)) {
            since if now.saturating_sub(since) > self.timeout => Presence::Dead,
            _ if last.is_some() => Presence::Alive,
            _ => Presence::Unknown,
        }
    }

    /// Whether agents may exist that this leader has yet to hear from.
    pub fn is_new(&self, now: Duration) -> bool {
        now.saturating_sub(self.listening_since) < self.timeout / 2
    }

    pub fn address(&self, agent: &Name) -> Option<&str> {
        Some(&self.agents.get(agent)?.info.address)
    }

    /// False only if the agent is known not to run the endpoint.
    pub fn may_run(&self, agent: &Name, endpoint: &str) -> bool {
        let known = self.agents.get(agent);
        self.orphans.contains_key(endpoint)
            || known.is_none_or(|agent| agent.active().any(|name| name == endpoint))
    }

    /// Whether an agent can start one more compute.
    pub fn has_room(&self, agent: &Name) -> bool {
        self.agents.get(agent).is_some_and(Agent::has_room)
    }

    /// The least loaded agent with room, if possible none of `siblings` and outside their zones.
    pub fn choose(&self, siblings: &[&Name], now: Duration) -> Option<Name> {
        let zones: Vec<&str> = siblings
            .iter()
            .filter_map(|name| Some(self.agents.get(*name)?.info.zone.as_str()))
            .collect();
        let usable = self
            .agents
            .iter()
            .filter(|(_, agent)| now.saturating_sub(agent.last) < self.timeout / 2 && agent.has_room());
        let best = usable.min_by_key(|(name, agent)| {
            let load = agent.active().count() * 1_000_000 / agent.info.max_computes as usize;
            (
                siblings.contains(name),
                zones.contains(&agent.info.zone.as_str()),
                load,
            )
        });
        best.map(|(name, _)| name.clone())
    }

    /// An endpoint's status as of its agent's last heartbeat.
    pub fn status(&self, agent: Option<&Name>, endpoint: &str, now: Duration) -> v1::EndpointStatus {
        let suspended = v1::EndpointStatus {
            state: EndpointState::Suspended.into(),
            ..Default::default()
        };
        let Some(name) = agent else { return suspended };
        match self.agents.get(name) {
            Some(agent) if self.presence(name, now) == Presence::Alive => {
                agent.reports.get(endpoint).cloned().unwrap_or(suspended)
            }
            Some(_) if !self.may_run(name, endpoint) => suspended,
            _ => v1::EndpointStatus {
                message: format!("agent {name} does not respond"),
                ..Default::default()
            },
        }
    }

    pub fn agents(&self, now: Duration) -> Vec<v1::AgentInfo> {
        let describe = |(name, agent): (&Name, &Agent)| v1::AgentInfo {
            alive: self.presence(name, now) == Presence::Alive,
            running: agent
                .reports
                .values()
                .filter(|status| status.state() == EndpointState::Running)
                .count() as u32,
            ..agent.info.clone()
        };
        self.agents.iter().map(describe).collect()
    }

    /// Records a gateway's heartbeat and returns its ID.
    pub fn heard_gateway(&mut self, mut info: v1::GatewayInfo, now: Duration) -> Result<u32, Status> {
        let is_free = |id: &u32| (1..=MAX_GATEWAY_ID).contains(id) && !self.gateways.contains_key(id);
        let own = self
            .gateways
            .iter()
            .find(|(_, (_, known))| known.address == info.address)
            .map(|(id, _)| *id);
        // Starting from the address makes it unlikely to hand out the ID of a gateway that has yet to reach a new leader.
        let first = crc32c::crc32c(info.address.as_bytes()) % MAX_GATEWAY_ID;
        let others = (0..MAX_GATEWAY_ID).map(|step| (first + step) % MAX_GATEWAY_ID + 1);
        let id = own.or_else(|| [info.id].into_iter().chain(others).find(is_free));
        info.id = id.ok_or_else(|| {
            Status::resource_exhausted(format!("a cluster has at most {MAX_GATEWAY_ID} gateways"))
        })?;
        let id = info.id;
        self.gateways.insert(id, (now, info));
        self.last_gateway = Some(now);
        Ok(id)
    }

    /// Whether there is no gateway, although there was one within [`MEMORY`].
    pub fn lost_gateways(&self, now: Duration) -> bool {
        self.gateways.is_empty()
            && self
                .last_gateway
                .is_some_and(|last| now.saturating_sub(last) < MEMORY)
    }

    /// The endpoints that live agents report as failed, with the reasons.
    pub fn failed(&self, now: Duration) -> impl Iterator<Item = (&String, &String)> {
        let agents = self.agents.iter();
        agents
            .filter(move |(name, _)| self.presence(name, now) == Presence::Alive)
            .flat_map(|(_, agent)| &agent.reports)
            .filter(|(_, status)| status.state() == EndpointState::Failed)
            .map(|(name, status)| (name, &status.message))
    }

    /// The gateways by address, so that connection strings name the same one each time.
    pub fn gateways(&self) -> Vec<v1::GatewayInfo> {
        let mut all: Vec<_> = self.gateways.values().map(|(_, info)| info.clone()).collect();
        all.sort_by(|a, b| a.address.cmp(&b.address));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn the_loss_of_the_last_gateway_and_failed_endpoints_are_noticed() {
        let mut hosts = Hosts::new(at(5), at(0));
        assert!(!hosts.lost_gateways(at(0)), "a cluster may have none");
        hosts.heard_gateway(v1::GatewayInfo::default(), at(0)).unwrap();
        assert!(!hosts.lost_gateways(at(1)));
        hosts.gateways.clear();
        assert!(hosts.lost_gateways(at(20)) && !hosts.lost_gateways(at(3600)));

        beat(&mut hosts, "a", 1, &["e", "f"], 1).unwrap();
        let reports = &mut hosts.agents.get_mut(&name("a")).unwrap().reports;
        reports.get_mut("f").unwrap().set_state(EndpointState::Failed);
        let failed: Vec<_> = hosts.failed(at(1)).map(|(name, _)| name.as_str()).collect();
        assert_eq!(failed, ["f"]);
    }

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    fn beat(hosts: &mut Hosts, agent: &str, process: u64, running: &[&str], now: u64) -> Result<(), Status> {
        let status = Some(v1::EndpointStatus {
            state: EndpointState::Running.into(),
            ..Default::default()
        });
        let request = v1::RegisterAgentRequest {
            agent: Some(v1::AgentInfo {
                address: format!("{agent}:{process}"),
                max_computes: 2,
                ..Default::default()
            }),
            process,
            endpoints: running
                .iter()
                .map(|name| v1::EndpointReport {
                    name: (*name).to_owned(),
                    status: status.clone(),
                })
                .collect(),
            stopping: false,
            vitals: None,
        };
        hosts.heard(&name(agent), request, at(now))
    }

    #[test]
    fn only_what_ran_on_a_silent_agent_is_restarted_and_fenced() {
        let mut hosts = Hosts::new(at(5), at(0));
        assert_eq!(hosts.presence(&name("a"), at(1)), Presence::Unknown);
        beat(&mut hosts, "a", 1, &["main"], 1).unwrap();
        hosts.expect(&name("a"), "waking", at(1));
        assert!(hosts.orphans(at(6)).is_empty());
        assert_eq!(hosts.orphans(at(7)), ["main", "waking"]);
        assert_eq!(hosts.presence(&name("a"), at(7)), Presence::Dead);
        assert!(hosts.may_run(&name("a"), "main") && !hosts.may_run(&name("a"), "idle"));
        assert!(hosts.may_run(&name("never-heard"), "idle"));
        assert_eq!(hosts.choose(&[], at(7)), None);
    }

    #[test]
    fn a_stalled_leader_loses_no_agent() {
        let mut hosts = Hosts::new(at(5), at(0));
        beat(&mut hosts, "a", 1, &["main"], 1).unwrap();
        hosts.tick(at(60));
        assert!(hosts.orphans(at(60)).is_empty());
        assert_eq!(hosts.presence(&name("a"), at(60)), Presence::Alive);
    }

    #[test]
    fn a_name_belongs_to_one_process_at_a_time() {
        let mut hosts = Hosts::new(at(5), at(0));
        beat(&mut hosts, "a", 1, &["main"], 1).unwrap();
        assert!(beat(&mut hosts, "a", 2, &[], 2).is_err());
        beat(&mut hosts, "a", 2, &[], 4).unwrap();
        assert_eq!(hosts.orphans(at(4)), ["main"]);
    }

    #[test]
    fn computes_go_to_the_emptiest_agent_away_from_their_siblings() {
        let mut hosts = Hosts::new(at(5), at(0));
        for (agent, running) in [("a", &["1", "2"][..]), ("b", &["3"]), ("c", &[])] {
            beat(&mut hosts, agent, 1, running, 1).unwrap();
        }
        assert_eq!(hosts.choose(&[], at(1)), Some(name("c")));
        assert_eq!(hosts.choose(&[&name("c")], at(1)), Some(name("b")));
    }
}
