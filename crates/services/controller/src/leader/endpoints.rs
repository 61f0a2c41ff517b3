//! Gives endpoints to agents: on demand, and at once for those that are always on or have lost their agent while running.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use lakebed_placement::endpoint::{EndpointChange, Located};
use lakebed_placement::{Change, Name, Outcome, State};
use lakebed_proto::v1;
use lakebed_types::TimelineId;
use tonic::{Code, Status};

use crate::hosts::{Hosts, Presence};
use crate::lock;
use crate::nodes::Nodes;
use crate::server::Controller;
use crate::wire::endpoints as wire;

const TICK: Duration = Duration::from_millis(250);
/// Pause while a new leader waits for the first heartbeats.
const POLL: Duration = Duration::from_millis(20);

/// The leader's volatile knowledge of endpoints.
pub(crate) struct Endpoints {
    origin: Instant,
    timeout: Duration,
    hosts: Mutex<Hosts>,
    /// What each agent is told to start.
    due: Mutex<BTreeMap<Name, Vec<String>>>,
    /// Timelines that are being restored, and by how many requests.
    held: Mutex<BTreeMap<TimelineId, usize>>,
    /// New timelines whose handover a request is carrying out.
    attended: Mutex<BTreeMap<TimelineId, usize>>,
    /// Connections to agents.
    pub connections: Nodes,
}

/// Keeps a timeline held or attended until it is dropped.
pub(crate) struct Hold<'a>(&'a Mutex<BTreeMap<TimelineId, usize>>, TimelineId);

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        lock(self.0).retain(|timeline, count| {
            *count -= usize::from(*timeline == self.1);
            *count > 0
        });
    }
}

impl Endpoints {
    pub fn new(timeout: Duration) -> Endpoints {
        Endpoints {
            origin: Instant::now(),
            timeout,
            hosts: Mutex::new(Hosts::new(timeout, Duration::ZERO)),
            due: Mutex::default(),
            held: Mutex::default(),
            attended: Mutex::default(),
            connections: Nodes::default(),
        }
    }

    /// Forgets everything, when this member starts to lead.
    pub fn reset(&self) {
        *lock(&self.hosts) = Hosts::new(self.timeout, self.origin.elapsed());
        lock(&self.due).clear();
    }

    /// The hosts and the time on their clock.
    pub fn hosts(&self) -> (MutexGuard<'_, Hosts>, Duration) {
        let mut hosts = lock(&self.hosts);
        let now = self.origin.elapsed();
        hosts.tick(now);
        (hosts, now)
    }

    pub fn due(&self, agent: &Name) -> Vec<String> {
        lock(&self.due).get(agent).cloned().unwrap_or_default()
    }

    /// Forgets that an endpoint was to be restarted.
    pub fn settle(&self, endpoint: &str) {
        self.hosts().0.settle(endpoint);
        lock(&self.due)
            .values_mut()
            .for_each(|names| names.retain(|name| name != endpoint));
    }

    /// Keeps computes from starting on a timeline.
    pub fn hold(&self, timeline: TimelineId) -> Hold<'_> {
        *lock(&self.held).entry(timeline).or_default() += 1;
        Hold(&self.held, timeline)
    }

    /// Leaves a handover to the caller, whose client is to get the notices.
    pub fn attend(&self, timeline: TimelineId) -> Hold<'_> {
        *lock(&self.attended).entry(timeline).or_default() += 1;
        Hold(&self.attended, timeline)
    }

    pub fn is_attended(&self, timeline: TimelineId) -> bool {
        lock(&self.attended).contains_key(&timeline)
    }

    pub fn is_held(&self, timeline: TimelineId) -> bool {
        lock(&self.held).contains_key(&timeline)
    }

    /// An endpoint with its agent's address, its last reported status and a gateway.
    pub fn describe(&self, found: Located<'_>) -> v1::EndpointInfo {
        let (hosts, now) = self.hosts();
        let agent = found.endpoint.agent.as_ref();
        v1::EndpointInfo {
            agent_address: agent
                .filter(|agent| hosts.presence(agent, now) == Presence::Alive)
                .and_then(|agent| hosts.address(agent))
                .unwrap_or_default()
                .to_owned(),
            status: Some(hosts.status(agent, found.name.as_str(), now)),
            gateway: hosts.gateways().into_iter().next(),
            ..wire::info(found, found.tenant.1.name_of(found.timeline.0))
        }
    }

    fn next_step(&self, found: Located<'_>) -> Result<Step, Status> {
        let (mut hosts, now) = self.hosts();
        let (name, owner) = (found.name.as_str(), found.endpoint.agent.as_ref());
        let may_run = owner.is_some_and(|agent| hosts.may_run(agent, name));
        match owner.map(|agent| (agent, hosts.presence(agent, now))) {
            Some((agent, Presence::Alive)) if may_run || hosts.has_room(agent) => return Ok(Step::Done),
            Some((_, Presence::Unknown)) => return Ok(Step::Wait),
            _ => {}
        }
        let others = found
            .timeline
            .1
            .endpoints
            .iter()
            .filter(|(other, _)| *other != found.name);
        let siblings: Vec<&Name> = others
            .filter_map(|(_, endpoint)| endpoint.agent.as_ref())
            .collect();
        match hosts.choose(&siblings, now) {
            Some(agent) => {
                hosts.expect(&agent, name, now);
                let (name, generation) = (found.name.clone(), found.endpoint.generation);
                Ok(Step::Assign(Box::new(EndpointChange::Assign {
                    name,
                    generation,
                    agent,
                    take_over: may_run,
                })))
            }
            None if hosts.is_new(now) => Ok(Step::Wait),
            None => Err(Status::unavailable(
                match hosts.agents(now).iter().any(|agent| agent.alive) {
                    true => format!(
                        "no agent has room for endpoint {name}: start another agent, or raise `max_computes`"
                    ),
                    false => format!(
                        "no agent is running to start endpoint {name}: start one with `lakebed agent`"
                    ),
                },
            )),
        }
    }
}

enum Step {
    /// It has a usable agent.
    Done,
    /// For the first heartbeats, which takes at most the node timeout.
    Wait,
    Assign(Box<EndpointChange>),
}

impl Controller {
    /// An endpoint with a live agent, which it is given if necessary.
    pub(crate) async fn place_endpoint(&self, name: &str) -> Result<v1::EndpointInfo, Status> {
        loop {
            let step = {
                let state = self.raft.state();
                let found = wire::find(&state, name)?;
                match self.endpoints.next_step(found)? {
                    Step::Done => return Ok(self.endpoints.describe(found)),
                    step => step,
                }
            };
            match step {
                Step::Assign(change) => self.assign_endpoint(*change).await?,
                _ => tokio::time::sleep(POLL).await,
            }
            self.active().await?;
        }
    }

    async fn assign_endpoint(&self, change: EndpointChange) -> Result<(), Status> {
        let outcome = self.change(Change::Endpoint(change.clone())).await?;
        if let (
            Outcome::Applied,
            EndpointChange::Assign {
                name,
                agent,
                take_over,
                ..
            },
        ) = (outcome, change)
        {
            tracing::info!(endpoint = %name, %agent, take_over, "endpoint assigned");
        }
        Ok(())
    }
}

fn always_on(state: &State) -> BTreeSet<String> {
    let endpoints = state.endpoints().filter(|found| found.endpoint.is_always_on());
    endpoints.map(|found| found.name.to_string()).collect()
}

/// Runs while this member manages the cluster.
pub(crate) async fn run(controller: Arc<Controller>) {
    let endpoints = &controller.endpoints;
    let (mut version, mut permanent) = (None, BTreeSet::new());
    loop {
        let (mut due, mut changes) = (BTreeMap::<Name, Vec<String>>::new(), Vec::new());
        {
            let state = controller.raft.state();
            if state.version() != version.as_ref() {
                (version, permanent) = (state.version().cloned(), always_on(&state));
            }
            let (mut hosts, now) = endpoints.hosts();
            let mut wanted: BTreeSet<String> = hosts.orphans(now).into_iter().collect();
            let agents = hosts.agents(now);
            drop(hosts);
            endpoints
                .connections
                .keep(&agents.iter().map(|agent| agent.address.as_str()).collect());
            wanted.extend(permanent.iter().cloned());
            let count = wanted.len();
            for found in state
                .endpoints()
                .take_while(|_| count > 0)
                .filter(|found| wanted.contains(found.name.as_str()))
            {
                match (endpoints.next_step(found), &found.endpoint.agent) {
                    (Ok(Step::Done), Some(agent)) => {
                        due.entry(agent.clone()).or_default().push(found.name.to_string())
                    }
                    (Ok(Step::Assign(change)), _) => changes.push(*change),
                    _ => {}
                }
            }
        }
        *lock(&endpoints.due) = due;
        let assigned = changes
            .into_iter()
            .map(|change| controller.assign_endpoint(change));
        // The hosts' clock must go on ticking, and the next round repeats what did not get through.
        let results = tokio::time::timeout(TICK * 2, futures::future::join_all(assigned)).await;
        for status in results
            .into_iter()
            .flatten()
            .filter_map(Result::err)
            .filter(|status| status.code() != Code::NotFound)
        {
            tracing::warn!(error = status.message(), "cannot assign an endpoint; retrying");
        }
        tokio::time::sleep(TICK).await;
    }
}
