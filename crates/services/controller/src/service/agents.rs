//! What agents and gateways ask of the controllers.

use std::collections::BTreeSet;

use lakebed_control_client::endpoint::BRANCH_NOT_READY;
use lakebed_placement::endpoint::{EndpointChange, Mode};
use lakebed_placement::{Name, TimelineState};
use lakebed_proto::v1;
use tonic::Status;

use super::Service;
use super::endpoints::handover;
use crate::handover::Handover;
use crate::in_use::Members;
use crate::raft_node::unix_micros;
use crate::wire::{self, endpoints};
use crate::{lock, roster};

/// For this long after a takeover, a start fences any other writer of the branch.
const FENCE_MICROS: i64 = 60_000_000;

impl Service {
    pub(super) async fn register_agent(
        &self,
        mut request: v1::RegisterAgentRequest,
    ) -> Result<v1::RegisterAgentResponse, Status> {
        let (vitals, received) = (request.vitals.take(), unix_micros());
        let info = request.agent.clone().unwrap_or_default();
        let name = wire::name(&info.name)?;
        wire::address(&info.address)?;
        wire::zone(&info.zone)?;
        if info.max_computes == 0 {
            return Err(Status::invalid_argument("max_computes must be at least 1"));
        }
        let reported: BTreeSet<String> = request
            .endpoints
            .iter()
            .map(|report| report.name.clone())
            .collect();
        // An answer from a deposed leader would stop computes.
        let own = self.look(|state| {
            let own = state.endpoints().take_while(|_| !reported.is_empty());
            let own = own.filter(|found| {
                found.endpoint.agent.as_ref() == Some(&name) && reported.contains(found.name.as_str())
            });
            Ok(own
                .map(|found| self.0.endpoints.describe(found))
                .collect::<Vec<_>>())
        });
        let (own, stopping) = (own.await?, request.stopping);
        request
            .endpoints
            .retain(|report| own.iter().any(|info| info.name == report.name));
        {
            let (mut hosts, now) = self.0.endpoints.hosts();
            if hosts.address(&name).is_none() && !stopping {
                tracing::info!(agent = %name, address = info.address, "agent registered");
            }
            // Before the heartbeat, which makes orphans of them if the agent is stopping.
            own.iter().for_each(|info| hosts.settle(&info.name));
            hosts.heard(&name, request, now)?;
        }
        lock(&self.0.roster).record(roster::name("agent", &name), vitals, received);
        if stopping {
            return self.agent_stopped(name).await;
        }
        Ok(v1::RegisterAgentResponse {
            endpoints: own,
            start: self.0.endpoints.due(&name),
            cluster: self
                .0
                .raft
                .state()
                .version()
                .map(|version| version.cluster.clone())
                .unwrap_or_default(),
        })
    }

    async fn agent_stopped(&self, agent: Name) -> Result<v1::RegisterAgentResponse, Status> {
        tracing::info!(%agent, "agent stopped");
        if self.0.raft.state().cluster.is_some() {
            self.propose(EndpointChange::Unassign { agent }).await?;
        }
        Ok(v1::RegisterAgentResponse::default())
    }

    pub(super) async fn claim_endpoint(
        &self,
        request: v1::ClaimEndpointRequest,
    ) -> Result<v1::EndpointInfo, Status> {
        let agent = wire::name(&request.agent)?;
        self.settle_settings(&request.name).await?;
        if request.running {
            self.assign_to(&request.name, &agent).await?;
        }
        let found = self.look(|state| {
            let found = endpoints::find(state, &request.name)?;
            if found.endpoint.agent.as_ref() != Some(&agent) {
                return Err(Status::failed_precondition(format!(
                    "endpoint {} is not assigned to agent {agent}",
                    found.name
                )));
            }
            if found.timeline.1.state != TimelineState::Active
                || self.0.endpoints.is_held(found.timeline.0)
                || handover::blocks_start(found)
            {
                return Err(Status::unavailable(format!(
                    "the branch of endpoint {} {BRANCH_NOT_READY}",
                    found.name
                )));
            }
            if Handover::is_unreadable(&found.endpoint.options(), found.timeline.0) {
                return Err(Status::data_loss(format!(
                    "cannot read the record of an unfinished reset or restore of endpoint {}: upgrade the \
                     controllers, or reset or restore the branch and set its passwords again",
                    found.name
                )));
            }
            let fences = found
                .endpoint
                .taken_over_unix_micros
                .is_some_and(|at| unix_micros() - at < FENCE_MICROS);
            let must_be_unused = found.endpoint.mode == Mode::Primary && !fences && !request.running;
            let members = must_be_unused.then(|| Members::of(state, found.tenant.0, found.timeline));
            let (mut hosts, now) = self.0.endpoints.hosts();
            hosts.expect(&agent, &request.name, now);
            drop(hosts);
            Ok((self.0.endpoints.describe(found), found.timeline.0, members))
        });
        let (info, timeline, members) = found.await?;
        self.0.endpoints.settle(&request.name);
        let Some(members) = members else { return Ok(info) };
        // Ends the leader's own maintenance, whose proposer would look like a compute.
        self.0.writers.saw(timeline);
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
        let private = self.look(|state| Ok(endpoints::find(state, name)?.endpoint.lake_job));
        if private.await?.is_some() {
            return Err(Status::not_found(format!(
                "endpoint '{name}' belongs to a masked copy that is not complete; see `lakebed lake list`"
            )));
        }
        self.0.place_endpoint(name).await
    }

    async fn assign_to(&self, name: &str, agent: &Name) -> Result<(), Status> {
        let change = self.look(|state| {
            let found = endpoints::find(state, name)?;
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
        lock(&self.0.roster).record(roster::name("gateway", &info.address), vitals, received);
        let (mut hosts, now) = self.0.endpoints.hosts();
        let id = hosts.heard_gateway(info, now)?;
        Ok(v1::RegisterGatewayResponse {
            id,
            gateways: hosts.gateways(),
        })
    }
}
