//! Agents and their computes.

mod calls;
pub mod starts;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use lakebed_placement::Name;
use lakebed_placement::endpoint::Located;
use lakebed_placement::entry::LogEntry;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::takeovers::TakeoverChange;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1::{self, EndpointState};
use lakebed_types::{NodeId, TimelineId};
use rand::Rng;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

use crate::followers::feeds::Feed;
use crate::grpc::{Call, Pending, Reply};
use crate::log::{self, Contents, Log};
use crate::rules::Rule;
use crate::site::{Site, site, wait};
use crate::timelines::Writer;
use crate::{followers, network};

pub const AGENTS: [NodeId; 3] = [NodeId(21), NodeId(22), NodeId(23)];
pub const CAPACITY: Resources = Resources::new(4000, 4 << 30);

#[derive(Debug)]
pub struct Compute {
    /// As at its claim.
    pub endpoint: v1::EndpointInfo,
    /// Likewise.
    pub policy: v1::EndpointPolicy,
    pub timeline: TimelineId,
    pub settings: BTreeMap<String, String>,
    pub writer: Option<Writer>,
    /// It was started with `lakebed compute start`.
    pub is_pinned: bool,
    pub since: Duration,
}

/// One endpoint on one agent.
#[derive(Default)]
pub struct Slot {
    pub compute: Option<Compute>,
    /// Held to start or stop the compute.
    changing: Arc<tokio::sync::Mutex<()>>,
    is_starting: bool,
    is_paused: bool,
    /// Of the last start, with its time.
    failure: Option<(String, Duration)>,
    /// The request ID and the result of the last handover.
    replaced: Option<(String, v1::ComputeReplacement)>,
    /// A move has stopped the compute of this generation, which must not start before this time.
    leaving: (u64, Duration),
    /// When the rebuild of the last adoption ends.
    pub adopted: Option<Duration>,
}

impl Slot {
    fn status(&self) -> v1::EndpointStatus {
        let state = match (&self.compute, &self.failure) {
            (Some(_), _) => EndpointState::Running,
            _ if self.is_starting => EndpointState::Starting,
            (_, Some(_)) => EndpointState::Failed,
            _ => EndpointState::Suspended,
        };
        message!(EndpointStatus {
            state: state,
            message: self.failure.clone().unwrap_or_default().0
        })
    }
}

#[derive(Default)]
pub struct Agent {
    process: u64,
    pub slots: BTreeMap<String, Slot>,
    pub feed: Option<Feed>,
    /// The endpoints that it keeps warm.
    pub warmed: BTreeSet<String>,
    /// The places that it does not report.
    pub withheld: u32,
    /// Why no compute starts on its host.
    pub defect: Option<&'static str>,
    /// How many rounds of heartbeat and feeds it has finished or given up.
    pub rounds: u64,
    killed: CancellationToken,
}

#[derive(Default)]
pub struct Agents {
    pub running: BTreeMap<NodeId, Agent>,
    pub restarted: BTreeSet<NodeId>,
    /// Each has [`CAPACITY`], whatever it reports.
    pub claimed_capacity: Option<Resources>,
    /// Of each, unless it is the usual.
    pub max_computes: Option<u32>,
    /// A check of settings notices the [defect](Agent::defect) of a host.
    pub checks_find_defects: bool,
    /// The agents whose processors are saturated.
    pub busy: BTreeSet<NodeId>,
    /// The endpoints that have sessions.
    pub in_use: BTreeSet<String>,
    /// They are of a release that does not remove a token's passwords.
    pub are_outdated: bool,
    /// The size of every compute's cache, and when the warmers are done.
    pub cached_bytes: u64,
    pub warm_at: Duration,
    /// The generation that the last takeover of each endpoint began.
    pub takeovers: BTreeMap<(TimelineId, String, u64), u64>,
    /// When each timeline's takeover last got its limit.
    limited: BTreeMap<TimelineId, Duration>,
}

pub fn name(agent: NodeId) -> Name {
    format!("a{agent}").parse().expect("a name")
}

/// The heartbeat of an agent that runs these endpoints.
pub fn heartbeat(process: u64, running: impl Iterator<Item = String>) -> v1::RegisterAgentRequest {
    let report = |name| v1::EndpointReport {
        name,
        status: Some(message!(EndpointStatus {
            state: EndpointState::Running
        })),
    };
    message!(RegisterAgentRequest {
        agent: message!(AgentInfo {
            max_computes: 500_u32
        }),
        process: process,
        endpoints: Vec::from_iter(running.map(report)),
    })
}

impl Agents {
    /// For the tasks of a running agent.
    pub fn get(&mut self, agent: NodeId) -> &mut Agent {
        self.running.get_mut(&agent).expect("a running agent")
    }

    pub fn slot(&mut self, agent: NodeId, name: &str) -> &mut Slot {
        self.get(agent).slots.entry(name.to_owned()).or_default()
    }

    pub fn computes(&self) -> impl Iterator<Item = &Compute> {
        self.running
            .values()
            .flat_map(|agent| agent.slots.values())
            .filter_map(|slot| slot.compute.as_ref())
    }

    /// The endpoint's agent, if that runs it.
    pub fn host(&self, found: Located<'_>) -> Option<NodeId> {
        let id = NodeId(found.endpoint.agent.as_ref()?.as_str()[1..].parse().ok()?);
        let compute = self
            .running
            .get(&id)?
            .slots
            .get(found.name.as_str())?
            .compute
            .as_ref()?;
        ((compute.endpoint.id, compute.timeline) == (found.endpoint.id, found.timeline.0)).then_some(id)
    }

    pub fn note_takeover(&mut self, log: &Log, entry: &LogEntry) {
        match log::table_change(entry) {
            Some(TableChange::Takeover(TakeoverChange::Begin { name, .. })) => {
                let found = log.state.find_endpoint(name.as_str());
                self.takeovers.extend(found.map(|it| {
                    (
                        (it.timeline.0, name.to_string(), it.endpoint.id),
                        it.endpoint.generation,
                    )
                }));
            }
            Some(TableChange::Takeover(TakeoverChange::Limit(pending, _))) => {
                self.limited.extend([(pending.timeline, log.now)])
            }
            _ => {}
        }
    }

    /// Whether every always-on endpoint runs unless a limit prevents it, and every compute is where the state says.
    pub fn have_settled(&self, state: &Contents) -> bool {
        let is_due = |it: &Located<'_>| {
            it.endpoint.is_always_on() && state.0.tables().limits().permits_of(it.tenant.0).is_none()
        };
        state.endpoints().filter(is_due).all(|it| self.host(it).is_some())
            && state.endpoints().filter_map(|it| self.host(it)).count() == self.computes().count()
    }

    pub fn report(&self, id: NodeId, stopping: bool) -> Pending<v1::RegisterAgentResponse> {
        let agent = &self.running[&id];
        let mut report = heartbeat(agent.process, std::iter::empty());
        let info = report.agent.get_or_insert_default();
        (info.name, info.address, report.stopping) = (name(id).to_string(), network::address(id), stopping);
        info.max_computes = self.max_computes.unwrap_or(info.max_computes) - agent.withheld;
        for (name, slot) in &agent.slots {
            let status = Some(slot.status()).filter(|it| it.state() != EndpointState::Suspended);
            report
                .endpoints
                .extend(status.is_some().then(|| v1::EndpointReport {
                    name: name.clone(),
                    status,
                }));
        }
        let mut request = Request::new(report);
        self.claimed_capacity
            .unwrap_or(CAPACITY)
            .write_capacity(request.metadata_mut());
        rpc!(register_agent, request)
    }
}

/// Runs work of an agent's present process. `None` if there is none, or it ends first.
pub async fn run<T>(agent: NodeId, work: BoxFuture<'_, T>) -> Option<T> {
    let killed = site(|s| Some(s.agents.running.get(&agent)?.killed.clone()))?;
    tokio::select! {
        biased;
        () = killed.cancelled() => None,
        result = work => Some(result),
    }
}

pub async fn execute(agent: NodeId, call: &Call) -> Option<Result<Reply, Status>> {
    run(agent, calls::execute(agent, call).boxed()).await
}

impl Site {
    pub fn start_agent(&mut self, id: NodeId) {
        self.agents.running.insert(
            id,
            Agent {
                process: self.random.random(),
                ..Agent::default()
            },
        );
        let rounds = async move {
            loop {
                let round = futures::future::join(send_heartbeat(id), followers::feeds::sync(id));
                let round =
                    timeout(Duration::from_secs(2), round).map(|_| site(|s| s.agents.get(id).rounds += 1));
                futures::future::join(round, wait(1)).await;
            }
        };
        tokio::spawn(run::<()>(id, rounds.boxed()));
    }

    /// Stops or kills an agent. The last one always returns.
    pub fn restart_agent(&mut self, id: NodeId) {
        self.log.record(&format_args!("Restart"), &id);
        self.disturb(Duration::ZERO);
        self.agents.restarted.insert(id);
        if self.agents.running.contains_key(&id) && self.one_in(2) {
            tokio::spawn(network::from(id, self.agents.report(id, true)));
        }
        self.agents
            .running
            .remove(&id)
            .inspect(|agent| agent.killed.cancel());
        if self.agents.running.is_empty() || self.one_in(2) {
            self.start_agent(id);
        }
    }

    /// Stops a compute. On an overloaded host, its connections close some time later.
    pub fn stop_compute(&mut self, agent: NodeId, name: &str) -> Option<Compute> {
        let slot = self.agents.slot(agent, name);
        slot.failure = None;
        let mut compute = slot.compute.take()?;
        self.trace(format_args!("{name} stops on {agent}"));
        if compute
            .writer
            .take()
            .is_some_and(|writer| !self.timelines.has_fenced(&writer))
        {
            self.timelines[compute.timeline].seen_until = self.log.now + self.slowness(agent);
        }
        Some(compute)
    }
}

async fn send_heartbeat(id: NodeId) -> Result<(), Status> {
    let (report, sent) = site(|s| {
        for slot in s.agents.get(id).slots.values_mut() {
            slot.compute.take_if(|it| {
                it.writer
                    .as_ref()
                    .is_some_and(|writer| s.timelines.has_fenced(writer))
            });
        }
        (s.agents.report(id, false), s.log.now)
    });
    let keeps = move |orders: &v1::RegisterAgentResponse, name: &str, compute: Option<&Compute>| {
        let kept = orders.endpoints.iter().find(|it| it.name == name);
        compute.map_or(
            kept.is_some(),
            |Compute {
                 endpoint: own, since, ..
             }| {
                *since >= sent || kept.is_some_and(|it| (it.id, &it.timeline) == (own.id, &own.timeline))
            },
        )
    };
    let checked = report.inspect_ok(move |orders| {
        site(|s| {
            let own = s
                .log
                .state
                .endpoints()
                .filter(|found| s.agents.host(*found) == Some(id));
            let lost = own
                .map(|it| it.name.as_str())
                .find(|it| !keeps(orders, it, s.agents.running[&id].slots[*it].compute.as_ref()));
            s.check(Rule::AgentsKeepOwnComputes.require(lost.is_none(), &(id, lost)));
        })
    });
    let orders = network::from(id, checked.boxed()).await?;
    site(|s| {
        let slots = s.agents.get(id).slots.iter();
        let lost = slots.filter(|(name, slot)| {
            (slot.compute.is_some() || slot.failure.as_ref().is_some_and(|(_, at)| *at < sent))
                && !keeps(&orders, name, slot.compute.as_ref())
        });
        for name in Vec::from_iter(lost.map(|(name, _)| name.clone())) {
            s.stop_compute(id, &name);
        }
        for name in orders.start {
            let slot = s.agents.slot(id, &name);
            if slot.compute.is_none() && slot.changing.try_lock().is_ok() {
                tokio::spawn(run(id, async move { starts::wake(id, &name).await }.boxed()));
            }
        }
    });
    Ok(())
}
