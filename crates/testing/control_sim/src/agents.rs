//! Agents, their computes, and the clients that wake them.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_controller_core::endpoints::{self, Claim, Step};
use lakebed_placement::endpoint::{EndpointChange, Located, Mode};
use lakebed_placement::replicated::TableChange;
use lakebed_placement::takeovers::TakeoverChange;
use lakebed_placement::{Name, State};
use lakebed_proto::resources::Resources;
use lakebed_proto::v1;
use lakebed_types::{NodeId, Term, TimelineId};
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

use crate::Mutant;
use crate::leader::{Leader, TIMEOUTS};
use crate::log::Log;
use crate::network::{Link, Message, Network};
use crate::rules::{Checked, Rule};
use crate::starts::{Permit, Starts};

pub const AGENTS: [NodeId; 3] = [NodeId(21), NodeId(22), NodeId(23)];
pub const CAPACITY: Resources = Resources::new(4000, 4 << 30);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Compute {
    name: String,
    id: u64,
    timeline: TimelineId,
    writes: bool,
}

impl Compute {
    fn of(found: Located<'_>) -> Compute {
        Compute {
            name: found.name.to_string(),
            id: found.endpoint.id,
            timeline: found.timeline.0,
            writes: found.endpoint.mode == Mode::Primary,
        }
    }
}

/// An agent and the number of its start.
pub type Process = (NodeId, u64);

#[derive(Clone, Debug)]
pub enum Exchange {
    Heartbeat {
        running: BTreeSet<Compute>,
        stopping: bool,
    },
    Orders {
        stop: BTreeSet<Compute>,
        start: Vec<String>,
    },
    Claim(String),
    Grant(Compute, Option<Permit>),
}

pub struct Agents {
    running: BTreeMap<Process, BTreeSet<Compute>>,
    starts: u64,
    pub primaries: Starts,
    /// The term of each timeline's last writer.
    terms: BTreeMap<TimelineId, u64>,
    /// The compute by hand began before the leader read the term that limits a takeover.
    precedes_limit: bool,
    /// What each agent reports. It has [`CAPACITY`].
    pub reported_capacity: Resources,
    /// A timeline with a compute that no agent started.
    pub by_hand: Option<TimelineId>,
    /// The endpoint for which a client is waiting.
    pub waking: Option<String>,
    /// Including those of deleted endpoints.
    names: BTreeSet<String>,
}

pub fn name(agent: NodeId) -> Name {
    format!("a{agent}").parse().expect("a name")
}

fn ask(process: Process, request: Exchange, log: &Log, network: &mut Network) {
    for _ in 0..network.copies() {
        network.send(
            Link::From(process.0),
            Message::Agent(process, request.clone()),
            log.now,
        );
    }
}

/// The heartbeat of an agent that runs these endpoints.
pub fn heartbeat(process: u64, running: impl Iterator<Item = String>) -> v1::RegisterAgentRequest {
    let status = v1::EndpointStatus {
        state: v1::EndpointState::Running.into(),
        ..Default::default()
    };
    v1::RegisterAgentRequest {
        agent: Some(v1::AgentInfo {
            max_computes: 50,
            ..Default::default()
        }),
        process,
        endpoints: running
            .map(|name| v1::EndpointReport {
                name,
                status: Some(status.clone()),
            })
            .collect(),
        ..Default::default()
    }
}

impl Agents {
    pub fn new() -> Agents {
        Agents {
            running: AGENTS.map(|agent| ((agent, 0), BTreeSet::new())).into(),
            starts: 0,
            primaries: Starts::default(),
            terms: BTreeMap::new(),
            precedes_limit: false,
            reported_capacity: CAPACITY,
            by_hand: None,
            waking: None,
            names: BTreeSet::new(),
        }
    }

    /// Stops or kills an agent. The last one always returns.
    pub fn restart(&mut self, agent: NodeId, random: &mut StdRng, log: &Log, network: &mut Network) {
        for (process, running) in self.running.extract_if(.., |process, _| process.0 == agent) {
            if random.random() {
                ask(
                    process,
                    Exchange::Heartbeat {
                        running,
                        stopping: true,
                    },
                    log,
                    network,
                );
            }
        }
        if self.running.is_empty() || random.random() {
            self.starts += 1;
            self.running.insert((agent, self.starts), BTreeSet::new());
        }
    }

    /// A client connects, an endpoint is suspended, or somebody starts a compute by hand.
    pub fn use_endpoint(&mut self, state: &State, random: &mut StdRng) {
        let Some(compute) = state.endpoints().choose(random).map(Compute::of) else {
            return;
        };
        match random.random_range(0..10) {
            0 => {
                self.by_hand = Some(compute.timeline).filter(|id| !self.has_writer(*id));
                *self.terms.entry(compute.timeline).or_default() += u64::from(self.by_hand.is_some());
                self.precedes_limit = false;
            }
            1..4 => self
                .running
                .values_mut()
                .for_each(|own| own.retain(|other| *other != compute)),
            4..7 => self.waking = Some(compute.name.clone()),
            _ => self.waking = self.names.iter().choose(random).cloned(),
        }
        self.names.insert(compute.name);
    }

    /// The minimums of the endpoints that an agent runs never exceed its capacity.
    pub fn check_minimums(&self, state: &State) -> Checked {
        for process in self.running.keys() {
            let own = state
                .endpoints()
                .filter(|found| self.owner(*found) == Some(*process) && self.runs(*found));
            let sum = own
                .map(endpoints::minimum)
                .fold(Resources::NONE, |sum, one| sum.combine(one, u64::saturating_add));
            if !sum.fits(CAPACITY) {
                return Rule::MinimumsFitAgents
                    .broken(format!("agent {} is overcommitted with {sum}", process.0));
            }
        }
        Ok(())
    }

    #[cfg(test)]
    pub fn stop(&mut self, endpoint: &str) {
        self.running
            .values_mut()
            .for_each(|own| own.retain(|compute| compute.name != endpoint));
    }

    fn term(&self, timeline: TimelineId) -> Term {
        Term(self.terms.get(&timeline).copied().unwrap_or(0))
    }

    fn has_writer(&self, timeline: TimelineId) -> bool {
        let mut computes = self.running.values().flatten();
        self.by_hand == Some(timeline) || computes.any(|other| other.writes && other.timeline == timeline)
    }

    /// Sends heartbeats, and acts as the waiting client's gateway.
    pub fn second(&mut self, leader: &mut Leader, log: &Log, network: &mut Network) -> Checked {
        for ((agent, _), own) in &mut self.running {
            if leader.is_active(log) && network.is_up(Link::From(*agent), log.now) {
                own.retain(|compute| !compute.writes || self.primaries.confirm(compute.timeline, log));
            }
        }
        self.primaries.check(log)?;
        for (process, running) in self.running.clone() {
            ask(
                process,
                Exchange::Heartbeat {
                    running,
                    stopping: false,
                },
                log,
                network,
            );
        }
        for pending in log
            .state
            .0
            .tables()
            .takeovers()
            .pending()
            .filter(|_| leader.is_active(log))
        {
            self.precedes_limit |= self.by_hand == Some(pending.timeline);
            let limit = TakeoverChange::Limit(pending, self.term(pending.timeline));
            network.deliver(
                Message::Entry(log.tables(TableChange::Takeover(limit)).into()),
                log.now,
            );
        }
        let Some(wanted) = self.waking.as_ref().filter(|_| leader.is_active(log)) else {
            return Ok(());
        };
        let found = leader.core.index.find(&log.state, wanted).ok();
        if found.map(Compute::of) != log.state.find_endpoint(wanted).map(Compute::of) {
            return Rule::IndexMatchesState.broken(format!("the index is wrong about endpoint {wanted}"));
        }
        let Some(found) = found.filter(|found| !self.runs(*found)) else {
            self.waking = None;
            return Ok(());
        };
        match (endpoints::place(&mut leader.core, found), self.owner(found)) {
            (Ok(Step::Assign(_)), Some(_)) if log.now < leader.active_since + TIMEOUTS.down => {
                return Rule::AgentsGetTheirTimeout.broken(format!(
                    "endpoint {wanted} is taken from an agent that could not be heard yet"
                ));
            }
            (Ok(Step::Assign(change)), _) => network.deliver(Message::Request((*change).into()), log.now),
            (Ok(Step::Done), Some(process)) => ask(process, Exchange::Claim(wanted.clone()), log, network),
            _ => {}
        }
        Ok(())
    }

    pub fn owner(&self, found: Located<'_>) -> Option<Process> {
        let mut processes = self.running.keys().copied();
        processes.find(|process| found.endpoint.agent == Some(name(process.0)))
    }

    pub fn runs(&self, found: Located<'_>) -> bool {
        self.owner(found)
            .is_some_and(|process| self.running[&process].contains(&Compute::of(found)))
    }

    /// Delivers an answer to its agent, or a request to `leader`.
    pub fn deliver(
        &mut self,
        process: Process,
        exchange: Exchange,
        leader: &mut Leader,
        log: &mut Log,
        network: &mut Network,
    ) -> Checked {
        let own = self.running.get_mut(&process);
        let lacks = |own: &BTreeSet<Compute>, name: &str| own.iter().all(|other| other.name != name);
        match (exchange, own) {
            (Exchange::Orders { stop, start }, Some(own)) => {
                own.retain(|compute| !stop.contains(compute));
                for name in start.into_iter().filter(|name| lacks(own, name)) {
                    ask(process, Exchange::Claim(name), log, network);
                }
            }
            (Exchange::Grant(compute, permit), Some(own)) if lacks(own, &compute.name) => {
                log.record(&compute, &process);
                *self.terms.entry(compute.timeline).or_default() += u64::from(compute.writes);
                if let Some(permit) = permit {
                    self.primaries.elected(permit, self.term(compute.timeline));
                }
                let is_fenced =
                    |other: &Compute| compute.writes && other.writes && other.timeline == compute.timeline;
                self.running
                    .values_mut()
                    .for_each(|own| own.retain(|other| !is_fenced(other)));
                self.running.entry(process).or_default().insert(compute);
                self.check_minimums(&log.state)?;
            }
            (request, _) if leader.is_active(log) => {
                if let Some(answer) = self.answer(process, request, leader, log, network)? {
                    network.send(Link::To(process.0), Message::Agent(process, answer), log.now);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn answer(
        &self,
        process: Process,
        request: Exchange,
        leader: &mut Leader,
        log: &Log,
        network: &mut Network,
    ) -> Checked<Option<Exchange>> {
        let (core, state, agent) = (
            &mut leader.core,
            leader.deposed.as_ref().unwrap_or(&log.state),
            name(process.0),
        );
        match request {
            Exchange::Heartbeat {
                mut running,
                stopping,
            } => {
                let mut request = heartbeat(process.1, running.iter().map(|compute| compute.name.clone()));
                request.agent.get_or_insert_default().address = process.0.to_string();
                request.stopping = stopping;
                let orders = endpoints::heartbeat(core, state, &agent, request).expect("a valid heartbeat");
                core.agents.set_capacity(&agent, self.reported_capacity);
                for found in orders.keep {
                    running.remove(&Compute::of(found));
                }
                let mut own = log
                    .state
                    .endpoints()
                    .filter(|found| found.endpoint.agent.as_ref() == Some(&agent));
                if !running.is_empty() && own.any(|found| running.contains(&Compute::of(found))) {
                    return Rule::AgentsKeepOwnComputes
                        .broken(format!("agent {agent} is told to stop its own compute"));
                }
                if stopping {
                    network.deliver(
                        Message::Request(EndpointChange::Unassign { agent }.into()),
                        log.now,
                    );
                }
                Ok(Some(Exchange::Orders {
                    stop: running,
                    start: orders.start,
                }))
            }
            Exchange::Claim(name) => {
                let Ok(found) = core.index.find(state, &name) else {
                    return Ok(None);
                };
                let compute = Compute::of(found);
                match endpoints::redirect(core, found, &agent) {
                    Step::Done => {}
                    Step::Assign(change) => {
                        network.deliver(Message::Request((*change).into()), log.now);
                        return Ok(None);
                    }
                    _ => return Ok(None),
                }
                let takeovers = state.0.tables().takeovers();
                let is_granted =
                    match endpoints::claim(&mut core.agents, found, &agent, false, log.unix_micros()) {
                        Ok(Claim::IfUnused) => {
                            // The mutant's safekeepers report no writer.
                            !self.has_writer(compute.timeline)
                                || takeovers.may_fence(compute.timeline, self.term(compute.timeline))
                                || log.mutant == Some(Mutant::StartIgnoresWriter)
                        }
                        claim => matches!(claim, Ok(Claim::Granted)),
                    };
                let fences = is_granted && compute.writes && self.by_hand == Some(compute.timeline);
                if fences
                    && !self.precedes_limit
                    && takeovers
                        .pending()
                        .all(|pending| pending.timeline != compute.timeline)
                    && found
                        .endpoint
                        .taken_over_unix_micros
                        .is_none_or(|at| log.unix_micros() - at > 60_000_000)
                {
                    return Rule::OnlyTakeoverFences.broken(format!(
                        "endpoint {name} fences a compute that was started by hand"
                    ));
                }
                Ok(is_granted.then_some(Exchange::Grant(compute, Permit::of(found, log))))
            }
            _ => Ok(None),
        }
    }

    /// Whether no client waits, every always-on endpoint runs, and every compute is where the state says.
    pub fn have_settled(&self, state: &State) -> bool {
        self.waking.is_none()
            && state
                .endpoints()
                .all(|found| !found.endpoint.is_always_on() || self.runs(found))
            && state.endpoints().filter(|found| self.runs(*found)).count()
                == self.running.values().flatten().count()
    }
}
