//! Describes tenants, branches and endpoints, from the state and from what the leader has heard. Changes nothing.

use lakebed_control_client::controller::Client;
use lakebed_controller_core::balance::shard_loads::ShardLoads;
use lakebed_controller_core::progress::{Progress, progress};
use lakebed_controller_core::status::nodes::NodeReports;
use lakebed_controller_core::{drain, tenants};
use lakebed_lake_spec::State as JobState;
use lakebed_page_client::configuration::Stored;
use lakebed_placement::endpoint::Located;
use lakebed_placement::lake::Job;
use lakebed_placement::records::BranchRef;
use lakebed_placement::{Conditions, Rejection, State, Tenant, TimelineState};
use lakebed_proto::v1::{self, EndpointState};
use lakebed_types::{NodeId, TenantId, TimelineId};
use tonic::Status;

use super::Log;
use crate::base::controller::Controller;
use crate::base::controller::creations::Creations;
use crate::base::environment::unix_micros;
use crate::base::raft_node::Applied;
use crate::base::{Result, wire};

#[derive(Clone, Copy)]
pub(crate) struct Views<'a>(&'a Controller);

impl<'a> Views<'a> {
    pub fn of(controller: &'a Controller) -> Self {
        Views(controller)
    }

    /// The seconds between the renewals of a masked copy.
    pub fn job_interval(self, job: u64) -> Option<u32> {
        self.0
            .raft
            .tables()
            .renewals()
            .get(job)
            .map(|row| row.every_seconds)
    }

    /// Those of an endpoint's options and limits that need an agent newer than 0.2.0.
    pub fn agent_options(self, endpoint: &str) -> Vec<&'static str> {
        let state = self.0.raft.state();
        let Ok(found) = self.0.find_endpoint(&state, endpoint) else {
            return Vec::new();
        };
        super::endpoints::agent_options(&self.0.raft.tables(), found)
    }

    pub fn conditions(self, state: &State) -> Conditions {
        self.0.conditions(state)
    }

    pub fn shard_loads(self) -> std::sync::Arc<ShardLoads> {
        self.0.shard_loads()
    }

    pub fn node_reports(self, state: &State) -> NodeReports {
        NodeReports::new(&self.0.core().nodes, state, self.0.config.timeouts())
    }

    pub async fn check_silent(self, node: NodeId) -> Result<()> {
        self.0.active().await?;
        self.0.decide(|core, state| core.nodes.check_silent(state, node))
    }

    pub fn check_shard_target(self, node: NodeId) -> Result<()> {
        tenants::check_shard_target(&self.0.core(), node)
    }

    pub fn is_up(self, node: NodeId) -> bool {
        self.0.is_up(node)
    }

    pub fn find_endpoint<'s>(self, state: &'s State, name: &str) -> Result<Located<'s>> {
        self.0.find_endpoint(state, name)
    }

    pub fn describe(self, found: Located<'_>) -> v1::EndpointInfo {
        self.0.describe(found)
    }

    pub async fn stored_configuration(self, tenant: &str, branch: &str) -> Result<Stored> {
        let own = self
            .0
            .peers
            .connections
            .channel(&self.0.own_address().to_string())
            .await;
        let own = Client::new(own.map_err(|error| Status::unavailable(error.to_string()))?);
        Stored::read(own, tenant, branch).await
    }

    /// Waits until a timeline that was just recorded can be used.
    pub async fn active_branch(self, id: TenantId, timeline: TimelineId) -> Result<v1::BranchInfo> {
        let name = self
            .0
            .raft
            .state()
            .tenants
            .get(&id)
            .and_then(|tenant| tenant.name_of(timeline).cloned());
        let what = name.map_or_else(
            || format!("timeline {timeline}"),
            |name| format!("branch '{name}'"),
        );
        let look = |state: &Applied<'_>, _: &_| {
            let gone = || Status::not_found(format!("{what} was deleted meanwhile"));
            let tenant = state.tenants.get(&id).ok_or_else(gone)?;
            let found = tenant
                .timelines
                .get(&timeline)
                .filter(|found| found.deleted.is_none())
                .ok_or_else(gone)?;
            match found.state {
                TimelineState::Importing | TimelineState::Creating => Ok(None),
                TimelineState::Active => Ok(Some(
                    Log::of(self.0)
                        .with_history(state, wire::branch_info(state, (id, tenant), (timeline, found))),
                )),
                TimelineState::Deleting => Err(gone()),
            }
        };
        let wait = async {
            let mut queue = Creations::of(self.0, id);
            loop {
                match self.0.wait_until(&what, look).await {
                    Err(status) if status.code() == tonic::Code::DeadlineExceeded && queue.are_moving() => {}
                    result => return result,
                }
            }
        };
        // A recovery completes a branch that was only recorded, so the backup need not wait for the nodes.
        tokio::join!(self.0.backed_up(), wait).1
    }

    pub async fn timeline_info(self, tenant: TenantId, timeline: TimelineId) -> Result<v1::BranchInfo> {
        Log::of(self.0)
            .look(|state| {
                let found = state
                    .tenants
                    .get(&tenant)
                    .and_then(|found| Some((found, found.timelines.get(&timeline)?)));
                let (found, known) = found.ok_or_else(|| wire::rejected(&Rejection::NoTimeline(timeline)))?;
                Ok(Log::of(self.0).with_history(
                    state,
                    wire::branch_info(state, (tenant, found), (timeline, known)),
                ))
            })
            .await
    }

    pub async fn endpoint_info(self, name: &str) -> Result<v1::EndpointInfo> {
        Log::of(self.0)
            .look(|state| Ok(self.0.describe(self.0.find_endpoint(state, name)?)))
            .await
    }

    pub fn is_suspended(self, found: &Located<'_>) -> bool {
        let agent = found.endpoint.agent.as_ref();
        let status = self.0.core().agents.status(agent, found.name.as_str());
        status.state() == EndpointState::Suspended
    }

    /// The endpoints of a tenant or one of its timelines that agents may be running.
    pub fn hosted_endpoints(
        self,
        state: &State,
        tenant: TenantId,
        timeline: Option<TimelineId>,
    ) -> Vec<v1::EndpointInfo> {
        let own = state.endpoints_of(tenant).filter(|found| {
            timeline.is_none_or(|id| id == found.timeline.0) && found.endpoint.agent.is_some()
        });
        own.map(|found| self.0.describe(found)).collect()
    }

    pub async fn list_agents(self, _: v1::ListAgentsRequest) -> Result<v1::ListAgentsResponse> {
        let agents = Log::of(self.0)
            .look(|state| Ok(drain::list(&mut self.0.core(), state)))
            .await?;
        Ok(v1::ListAgentsResponse { agents })
    }

    pub fn job_progress(self, state: &State, job: &Job) -> Progress {
        let mut progress = progress(&self.0.core().workers, state, job, unix_micros());
        if progress.report_age.is_none()
            && !job.deleting
            && state.halt(job).is_none()
            && let Some(Err(error)) = self.0.mask_keys.of_job(state, job)
        {
            (progress.status.state, progress.status.error) = (JobState::Failed, Some(error));
        }
        progress
    }

    /// A tenant, with which of its shards are attached.
    pub fn tenant_info(self, state: &State, id: TenantId, tenant: &Tenant) -> v1::TenantInfo {
        let (mut info, observed) = (wire::tenant_info(state, id, tenant), self.0.observed.borrow());
        for (location, (shard, placed)) in info.shards.iter_mut().zip(tenant.shards_in_force()) {
            location.attached =
                observed.is_attached(id, shard, &placed) && !self.0.condition(placed.node).is_down();
        }
        drop(observed);
        info.encryption = self.0.encryption_info(state, id, tenant);
        info
    }

    pub async fn branch_ref(self, tenant: &str, branch: &str) -> Result<BranchRef> {
        let name = wire::name(branch)?;
        Log::of(self.0)
            .look(|state| {
                let (tenant, found) = wire::tenant(state, tenant)?;
                let timeline = wire::branch(found, &name)?.0;
                Ok(BranchRef {
                    tenant,
                    name,
                    timeline,
                })
            })
            .await
    }

    pub async fn get_tenant(self, name_or_id: &str) -> Result<v1::TenantInfo> {
        let info = Log::of(self.0).look(|state| {
            let (id, tenant) = wire::tenant(state, name_or_id)?;
            Ok(self.tenant_info(state, id, tenant))
        });
        info.await
    }
}
