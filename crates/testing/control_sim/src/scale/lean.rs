//! Nodes and agents that accept everything, and whose cost for a call does not depend on the size of the cluster.
//!
//! They know no timelines: each ends at the same LSN and has no writer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{BoxFuture, join};
use lakebed_controller::simulation::Proposer;
use lakebed_placement::entry::LogEntry;
use lakebed_placement::index::Index;
use lakebed_placement::replicated::Replicated;
use lakebed_placement::takeovers::Assignment;
use lakebed_placement::{Outcome, Rejection};
use lakebed_proto::metadata::{ASSIGNMENT, FENCING_TOKEN};
use lakebed_proto::{convert, v1};
use lakebed_types::{Lsn, NodeId, ShardIdentity, TenantId};
use prost::Message;
use tokio::time::sleep;
use tonic::{Request, Status};

use super::cost::Cost;
use crate::agents::{self, AGENTS, CAPACITY};
use crate::grpc::{self, Call, Pending, Reply, reply};
use crate::site::{self, Site, site, wait};
use crate::{group, network, nodes, sickness, timelines};

pub const POSTGRES_MAJOR: u32 = 17;
/// As within a region. The usual random delays would blur the counts.
const ROUND_TRIP: Duration = Duration::from_millis(1);
const RETRY: Duration = Duration::from_millis(200);
const STORE_TIME: Duration = Duration::from_millis(20);

#[derive(Default)]
pub struct Lean {
    /// Of the log's state, which applies entries as a follower does.
    index: Index,
    /// The generation of each pageserver's shards.
    shards: BTreeMap<NodeId, BTreeMap<(TenantId, ShardIdentity), u64>>,
    /// Each pageserver's responses to `ListShards` and `ListShardLoads`, until its shards change.
    lists: BTreeMap<NodeId, [Vec<u8>; 2]>,
    running: BTreeMap<NodeId, BTreeSet<String>>,
    pub(super) traffic: Cost,
    /// The readings at the reconciler's last call, and at the last request for a horizon.
    pub(super) reconciled: Cost,
    pub(super) surveyed: Cost,
}

impl Site {
    pub(super) fn lean(&mut self) -> &mut Lean {
        self.lean.as_mut().expect("lean models")
    }

    pub(super) fn install(&mut self, state: Replicated) {
        self.lean().index.replace(state.state());
        self.log.state.0 = state;
    }

    pub fn append_unchecked(&mut self, entry: &LogEntry) -> Result<Outcome, Rejection> {
        self.group.leader().log.apply(entry);
        let (mut state, mut tables) = std::mem::take(&mut self.log.state.0).into_parts();
        let outcome = tables.apply_indexed(&mut state, &mut self.lean().index, entry);
        self.log.state.0 = Replicated::new(state, tables);
        outcome
    }
}

/// Runs a scenario with these models, and without the checks, which scan the whole state.
pub(super) fn simulate<T>(seed: u64, scenario: impl Future<Output = T>) -> T {
    let mut result = None;
    let run = async {
        site(|s| s.lean = Some(Lean::default()));
        result = Some(scenario.await);
    };
    let trace = std::env::var_os("LAKEBED_CONTROL_TRACE").is_some();
    site::simulate(seed, None, trace, Box::pin(run)).expect("no rule is checked");
    result.expect("the scenario has ended")
}

/// Starts every process.
pub(super) fn form() {
    group::start();
    site(|s| {
        s.bucket.delay(STORE_TIME);
        s.elect(Duration::ZERO);
        for node in nodes::all() {
            s.nodes.start(node);
            tokio::spawn(nodes::send_heartbeats(node));
        }
    });
    for agent in AGENTS {
        tokio::spawn(async move {
            loop {
                let _ = join(send_heartbeat(agent), wait(1)).await;
            }
        });
    }
    sickness::start();
}

/// The heartbeats that found no leader. Agents repeat them after [`RETRY`].
pub(super) fn repeat_heartbeats() {
    for agent in AGENTS {
        tokio::spawn(async move {
            sleep(RETRY).await;
            let _ = send_heartbeat(agent).await;
        });
    }
}

/// An agent's call to the controllers.
async fn ask<T: Message>(call: Pending<T>) -> Result<T, Status> {
    sleep(ROUND_TRIP).await;
    let response = call.await?;
    site(|s| s.lean().traffic.sent_bytes += response.encoded_len() as f64);
    Ok(response)
}

async fn send_heartbeat(agent: NodeId) -> Result<(), Status> {
    let running = site(|s| s.lean().running.entry(agent).or_default().clone());
    let (mut report, name) = (
        agents::heartbeat(agent.0, running.into_iter()),
        agents::name(agent),
    );
    let info = report.agent.get_or_insert_default();
    (info.name, info.address) = (name.to_string(), network::address(agent));
    let mut request = Request::new(report);
    CAPACITY.write_capacity(request.metadata_mut());
    ask(rpc!(register_agent, request)).await?;
    let feeds = rpc!(sync_scoped_feeds, SyncFeedsRequest { agent: name.as_str() });
    ask(feeds).await.map(drop)
}

/// What a gateway and an agent ask of the controllers until a compute serves. Returns the agent and its grant.
pub(super) async fn wake(name: &str) -> Result<(NodeId, v1::EndpointInfo), Status> {
    let placed = ask(rpc!(resolve_endpoint, EndpointRef { name: name })).await?;
    let agent = network::node(&placed.agent_address).ok_or_else(|| Status::unavailable("it has no agent"))?;
    let claim = rpc!(
        claim_endpoint,
        ClaimEndpointRequest {
            name: name,
            agent: placed.agent
        }
    );
    let granted = ask(claim).await?;
    site(|s| s.lean().running.entry(agent).or_default().insert(name.to_owned()));
    // Before and after its election.
    for _ in 0..2 {
        let request = message!(ResolveBranchRequest {
            tenant: &granted.tenant_name,
            branch: &granted.branch
        });
        let assignment = Assignment::new(granted.id, granted.generation, &granted.agent);
        ask(rpc!(resolve_branch, grpc::with(ASSIGNMENT, assignment, request))).await?;
    }
    Ok((agent, granted))
}

/// Wakes an endpoint, reports what its branch needs of a host, and suspends it after a heartbeat.
pub(super) async fn visit(name: &str) {
    let (agent, granted) = wake(name).await.expect("a wake");
    let components = || [("ICU".to_owned(), "153.120".to_owned())];
    let report = rpc!(
        report_platform,
        PlatformReport {
            agent: granted.agent,
            hosts: [message!(PlatformOfHost {
                postgres_major: POSTGRES_MAJOR,
                components: components()
            })],
            needs: [message!(PlatformNeeds {
                endpoint: name,
                timeline: granted.timeline,
                postgres_major: POSTGRES_MAJOR,
                components: components(),
                generation: granted.generation
            })]
        }
    );
    ask(report).await.expect("a report");
    wait(1).await;
    site(|s| s.lean().running.entry(agent).or_default().remove(name));
}

/// A controller's call to a node or an agent.
pub async fn call(node: NodeId, call: Call) -> Result<Reply, Status> {
    sleep(ROUND_TRIP).await;
    site(|s| {
        let (method, now) = (call.method.as_str(), s.log.unix_micros());
        s.trace(format_args!("{method} on {node}: {} bytes", call.body.len()));
        let response = s.lean().execute(node, &call, now);
        let traffic = &mut s.lean().traffic;
        traffic.calls += 1.0;
        traffic.sent_bytes += call.body.len() as f64;
        traffic.received_bytes += response.as_ref().map_or(0, |it| it.body.len()) as f64;
        match method {
            "FindHorizon" => s.lean().surveyed = Cost::of_nodes(s),
            "AttachShard" | "CreateTimeline" | "ChangeMembership" => s.lean().reconciled = Cost::of_nodes(s),
            _ => {}
        }
        response
    })
}

fn head() -> Lsn {
    timelines::lsn(1)
}

impl Lean {
    fn execute(&mut self, node: NodeId, call: &Call, now: i64) -> Result<Reply, Status> {
        match call.method.as_str() {
            "GetTimelineStatus" => reply(message!(SafekeeperTimelineStatus {
                term: 1_u64,
                history: [v1::TermStart {
                    term: 1,
                    start_lsn: timelines::lsn(0).0
                }],
                flush_lsn: head().0,
                commit_lsn: head().0,
                backup_lsn: head().0,
            })),
            "FindBoundary" => reply(v1::FindBoundaryResponse {
                boundary_lsn: head().0,
                last_record_start: head().0 - 1,
            }),
            method @ ("AttachShard" | "ReleaseShard") => {
                // They begin with the same fields.
                let request: v1::ReleaseShardRequest = call.message();
                let shard = convert::shard(request.shard.as_ref()).expect("a shard");
                let held = self.shards.entry(node).or_default();
                let is_changed = match method {
                    "AttachShard" => held.insert(shard, request.generation) != Some(request.generation),
                    _ => held.remove(&shard).is_some(),
                };
                self.lists.retain(|of, _| *of != node || !is_changed);
                reply(())
            }
            method @ ("ListShards" | "ListShardLoads") => {
                let held = self.shards.entry(node).or_default();
                let lists = self.lists.entry(node).or_insert_with(|| lists(held));
                Ok(Reply {
                    body: lists[usize::from(method == "ListShardLoads")].clone(),
                    ..Reply::default()
                })
            }
            "FindHorizon" => reply(message!(FindHorizonResponse {
                now_unix_micros: now,
                at_end: true
            })),
            "GetConfiguration" => {
                let mut response = reply(message!(BranchConfiguration { branched: true }))?;
                response.metadata.insert(FENCING_TOKEN, 0_u64.into());
                Ok(response)
            }
            "TrimTimeline" => reply(message!(TrimTimelineResponse { trimmed: true })),
            "Control" => reply(message!(EndpointStatus {
                state: v1::EndpointState::Suspended
            })),
            "PauseCompute" => Ok(Reply::default()),
            "SavePasswords" => reply(v1::SavePasswordsResponse { roles: 1 }),
            "InspectLimits" => {
                let (running, mut found) = (
                    self.running.entry(node).or_default(),
                    v1::LimitInspection::default(),
                );
                let asked = call.message::<v1::InspectLimitsRequest>().endpoints;
                (found.running, found.stopped) = asked.into_iter().partition(|it| running.contains(it));
                reply(found)
            }
            "GetHostLoad" => reply(message!(HostLoad {
                cpu_millis: CAPACITY.cpu_millis,
                memory_bytes: CAPACITY.memory_bytes
            })),
            "Probe" => Err(Status::unimplemented("")),
            _ => reply(()),
        }
    }
}

fn lists(held: &BTreeMap<(TenantId, ShardIdentity), u64>) -> [Vec<u8>; 2] {
    let (mut shards, mut loads) = (v1::ListShardsResponse::default(), v1::ShardLoadList::default());
    for (&(tenant, shard), &generation) in held {
        shards.shards.push(message!(HeldShard {
            shard: convert::shard_ref(tenant, shard),
            generation: generation
        }));
        loads.shards.push(message!(ShardLoad {
            shard: convert::shard_ref(tenant, shard),
            layer_bytes: 1_u64 << 30
        }));
    }
    [reply(shards), reply(loads)].map(|it| it.expect("a reply").body)
}

/// The leader's proposer, which wins at once.
pub struct Unopposed;

impl Proposer for Unopposed {
    fn start_lsn(&self) -> Lsn {
        head()
    }

    fn told(&self) -> BoxFuture<'_, ()> {
        Box::pin(sleep(ROUND_TRIP))
    }

    fn has_lost(&self) -> bool {
        false
    }
}
