//! What agents and gateways ask of the controllers.

use lakebed_control_client::endpoint::BRANCH_NOT_READY;
use lakebed_controller_core::endpoints::{self, Claim, Step};
use lakebed_controller_core::roster;
use lakebed_placement::Name;
use lakebed_placement::endpoint::EndpointChange;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1;
use tonic::Status;

use super::Service;
use crate::in_use::Members;
use crate::leader::maintenance::yield_to_compute;
use crate::raft_node::unix_micros;
use crate::wire;

/// Keeps a response below the limit on messages.
const MAX_RELEASED: usize = 8192;

impl Service {
    pub(super) async fn register_agent(
        &self,
        (mut request, capacity): (v1::RegisterAgentRequest, Resources),
    ) -> Result<v1::RegisterAgentResponse, Status> {
        let (vitals, received) = (request.vitals.take(), unix_micros());
        let info = request.agent.clone().unwrap_or_default();
        let name = wire::name(&info.name)?;
        wire::address(&info.address)?;
        wire::zone(&info.zone)?;
        if info.max_computes == 0 {
            return Err(Status::invalid_argument("max_computes must be at least 1"));
        }
        let stopping = request.stopping;
        let response = self.look(|state| {
            let mut core = self.0.core();
            if core.agents.address(&name).is_none() && !stopping {
                tracing::info!(agent = %name, address = info.address, "agent registered");
            }
            let orders = endpoints::heartbeat(&mut core, state, &name, request)?;
            core.agents.set_capacity(&name, capacity);
            core.roster.record(roster::name("agent", &name), vitals, received);
            drop(core);
            Ok(v1::RegisterAgentResponse {
                endpoints: orders.keep.iter().map(|found| self.0.describe(*found)).collect(),
                start: orders.start,
                cluster: state.version().map(|own| own.cluster.clone()).unwrap_or_default(),
            })
        });
        match response.await? {
            _ if stopping => self.agent_stopped(name).await,
            response => Ok(response),
        }
    }

    /// The response lists the endpoints that the agent had, which it notes in their logs.
    async fn agent_stopped(&self, agent: Name) -> Result<v1::RegisterAgentResponse, Status> {
        tracing::info!(%agent, "agent stopped");
        let released = self.look(|state| {
            let own = state
                .endpoints()
                .filter(|found| found.endpoint.agent.as_ref() == Some(&agent));
            let brief = |found| v1::EndpointInfo {
                options: None,
                status: None,
                gateway: None,
                ..self.0.describe(found)
            };
            Ok(own.take(MAX_RELEASED).map(brief).collect())
        });
        let endpoints = released.await?;
        if self.0.raft.state().cluster.is_some() {
            self.propose(EndpointChange::Unassign { agent }).await?;
        }
        Ok(v1::RegisterAgentResponse {
            endpoints,
            ..Default::default()
        })
    }

    pub(super) async fn claim_endpoint(
        &self,
        request: v1::ClaimEndpointRequest,
    ) -> Result<v1::EndpointInfo, Status> {
        let agent = wire::name(&request.agent)?;
        self.settle_settings(&request.name).await?;
        self.settle_activation_of(&request.name).await;
        if request.running {
            self.assign_to(&request.name, &agent).await?;
        } else {
            self.leave_draining(&request.name, &agent).await?;
        }
        let found = self.look(|state| {
            let found = self.0.find_endpoint(state, &request.name)?;
            let is_held = self.0.endpoints.is_held(found.timeline.0)
                || crate::activation::due(found.tenant.1, found.timeline.0).is_some();
            let claim = endpoints::claim(&mut self.0.core().agents, found, &agent, is_held, unix_micros())?;
            if claim == Claim::NotReady {
                return Err(Status::unavailable(format!(
                    "the branch of endpoint {} {BRANCH_NOT_READY}",
                    found.name
                )));
            }
            let must_be_unused = claim == Claim::IfUnused && !request.running;
            let members = must_be_unused.then(|| Members::of(state, found.tenant.0, found.timeline));
            Ok((self.0.describe(found), found.timeline.0, members))
        });
        let (info, timeline, members) = found.await?;
        let Some(members) = members else { return Ok(info) };
        // Ends the leader's own maintenance, whose proposer would look like a compute.
        yield_to_compute(&self.0, timeline);
        match members.have_writer(&self.0.nodes).await {
            Some(false) => Ok(info),
            Some(true) => Err(Status::aborted(format!(
                "branch {} is in use by a compute or wal-client that no agent started; stop that, or connect to it directly",
                info.branch
            ))),
            None => Err(Status::unavailable(format!(
                "too few safekeepers of branch {} respond; see `lakebed status`",
                info.branch
            ))),
        }
    }

    /// For gateways, which do not reach the endpoints of a masked copy.
    pub(super) async fn resolve_endpoint(&self, name: &str) -> Result<v1::EndpointInfo, Status> {
        let private = self.look(|state| Ok(self.0.find_endpoint(state, name)?.endpoint.lake_job));
        if private.await?.is_some() {
            return Err(Status::not_found(format!(
                "endpoint '{name}' belongs to a masked copy that is not complete; see `lakebed lake list`"
            )));
        }
        self.0.place_endpoint(name).await
    }

    /// Reassigns an endpoint that a draining agent wants to start. Its claim then fails, and gateways resolve the name again.
    async fn leave_draining(&self, name: &str, agent: &Name) -> Result<(), Status> {
        let step = self.0.decide(|core, state| {
            let found = core.index.find(state, name).ok()?;
            Some(endpoints::redirect(core, found, agent))
        });
        match step {
            Some(Step::Assign(change)) => self.0.assign_endpoint(*change).await,
            Some(Step::Wait) => Err(Status::unavailable(format!(
                "agent {agent} is draining, and the other agents have not reported yet; try again"
            ))),
            _ => Ok(()),
        }
    }

    async fn assign_to(&self, name: &str, agent: &Name) -> Result<(), Status> {
        let change = self.look(|state| {
            let found = self.0.find_endpoint(state, name)?;
            Ok(
                (found.endpoint.agent.as_ref() != Some(agent)).then(|| EndpointChange::Assign {
                    name: found.name.clone(),
                    generation: found.endpoint.generation,
                    agent: agent.clone(),
                    take_over: false,
                }),
            )
        });
        if let Some(change) = change.await? {
            self.propose(change).await?;
        }
        Ok(())
    }

    pub(super) async fn register_gateway(
        &self,
        mut info: v1::GatewayInfo,
    ) -> Result<v1::RegisterGatewayResponse, Status> {
        wire::address(&info.address)?;
        wire::address(&info.public_address)?;
        if !info.domain.is_empty() {
            wire::address(&format!("{}:1", info.domain))?;
        }
        wire::zone(&info.zone)?;
        let (vitals, received) = (info.vitals.take(), unix_micros());
        self.0.active().await?;
        let mut core = self.0.core();
        core.roster
            .record(roster::name("gateway", &info.address), vitals, received);
        let id = core.gateways.heartbeat(info)?;
        Ok(v1::RegisterGatewayResponse {
            id,
            gateways: core.gateways.list().cloned().collect(),
        })
    }
}
