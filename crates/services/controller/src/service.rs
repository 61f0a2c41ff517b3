//! The gRPC service: each call checks its message, proposes or looks, and waits for the effect where it promises one.

mod agents;
mod audit;
mod branches;
mod deletion;
mod encryption;
mod endpoints;
mod inventory;
mod lake;
mod lists;
mod members;
mod nodes;
mod restore;
mod safekeepers;
mod shards;
mod sizes;
mod status;
mod tenants;
mod tokens;
mod workers;

use std::sync::Arc;

use futures::future::BoxFuture;
use lakebed_control_client::controller::Client;
use lakebed_page_client::configuration::Stored;
use lakebed_placement::{Command, Outcome, State};
use lakebed_proto::v1;
use tonic::{Request, Response, Status};

use crate::access::{MADE, caller};
use crate::server::{Controller, PROPOSE_TIMEOUT};
use crate::wire;

/// The longest lease.
const MAX_LEASE_MS: u32 = 3_600_000;

/// The service of one controller.
pub(crate) struct Service(Arc<Controller>, tokens::Signing);

impl Service {
    pub(crate) fn new(controller: Arc<Controller>) -> Service {
        Service(controller, tokens::Signing::default())
    }

    async fn propose(&self, command: impl Into<Command>) -> Result<Outcome, Status> {
        self.0.active().await?;
        let proposed = self.0.raft.propose(command.into(), PROPOSE_TIMEOUT).await;
        proposed.map_err(wire::not_proposed)
    }

    /// As [`propose`](Self::propose), and waits for the backup, so that what a user is told survives the controllers.
    async fn commit(&self, command: impl Into<Command>) -> Result<Outcome, Status> {
        let outcome = self.propose(command).await?;
        self.0.backed_up().await;
        Ok(outcome)
    }

    /// Looks at a state that is as new as any answer given before.
    async fn look<T>(&self, look: impl FnOnce(&State) -> Result<T, Status>) -> Result<T, Status> {
        self.0.read_barrier().await?;
        look(&self.0.raft.state())
    }
}

type Answer<T> = Result<Response<T>, Status>;

/// Implements RPCs by the inherent method of the same name, or the one named after `=`.
macro_rules! delegate {
    ($($rpc:ident($request:ident) -> $response:ident $(= $method:ident)?;)*) => {$(
        fn $rpc<'a: 'b, 'b>(&'a self, request: Request<v1::$request>) -> BoxFuture<'b, Answer<v1::$response>> {
            // Under the trait's lifetime bounds, the compiler would prove `Send` anew for every RPC, which is slow.
            fn start(service: &Service, request: v1::$request) -> BoxFuture<'_, Answer<v1::$response>> {
                Box::pin(async move { delegate!(@method $($method)? $rpc)(service, request).await.map(Response::new) })
            }
            start(self, request.into_inner())
        }
    )*};
    (@method $method:ident $($rpc:ident)?) => { Service::$method };
}

#[tonic::async_trait]
impl v1::controller_server::Controller for Service {
    delegate! {
        register_node(RegisterNodeRequest) -> RegisterNodeResponse;
        create_tenant(CreateTenantRequest) -> CreateTenantResponse;
        split_tenant(SplitTenantRequest) -> TenantInfo;
        abort_split(AbortSplitRequest) -> TenantInfo;
        move_shard(MoveShardRequest) -> TenantInfo;
        finish_import(FinishImportRequest) -> TenantInfo;
        set_retention(SetRetentionRequest) -> TenantInfo;
        set_image_bounds(SetImageBoundsRequest) -> TenantInfo;
        delete_tenant(DeleteTenantRequest) -> DeleteTenantResponse;
        resolve_branch(ResolveBranchRequest) -> BranchInfo;
        create_branch(CreateBranchRequest) -> BranchInfo;
        list_branches(ListBranchesRequest) -> ListBranchesResponse;
        delete_branch(DeleteBranchRequest) -> DeleteBranchResponse;
        change_safekeepers(ChangeSafekeepersRequest) -> SafekeepersInfo;
        abort_safekeeper_change(AbortSafekeeperChangeRequest) -> SafekeepersInfo;
        drain_safekeeper(DrainSafekeeperRequest) -> DrainSafekeeperResponse;
        undelete_tenant(UndeleteTenantRequest) -> TenantInfo;
        undelete_branch(UndeleteBranchRequest) -> BranchInfo;
        protect_tenant(ProtectTenantRequest) -> TenantInfo;
        protect_branch(ProtectBranchRequest) -> BranchInfo;
        drain_node(DrainNodeRequest) -> RegisteredNode;
        decommission_node(DecommissionNodeRequest) -> RegisteredNode;
        rebalance(RebalanceRequest) -> RebalanceResponse;
        set_secondaries(SetTenantSecondariesRequest) -> TenantInfo;
        encrypt_tenant(EncryptTenantRequest) -> TenantInfo;
        rotate_tenant_key(RotateTenantKeyRequest) -> TenantInfo;
        add_controller(AddControllerRequest) -> AddControllerResponse;
        remove_controller(RemoveControllerRequest) -> RemoveControllerResponse;
        recover(RecoverRequest) -> RecoverResponse;
        create_endpoint(CreateEndpointRequest) -> EndpointInfo;
        update_endpoint(UpdateEndpointRequest) -> EndpointInfo;
        control_endpoint(ControlRequest) -> EndpointInfo;
        register_agent(RegisterAgentRequest) -> RegisterAgentResponse;
        claim_endpoint(ClaimEndpointRequest) -> EndpointInfo;
        register_gateway(GatewayInfo) -> RegisterGatewayResponse;
        delete_lake_job(DeleteLakeJobRequest) -> DeleteLakeJobResponse = delete_job;
        register_lake_worker(RegisterLakeWorkerRequest) -> RegisterLakeWorkerResponse = register_worker;
        resolve_lake_endpoint(ResolveLakeEndpointRequest) -> EndpointInfo = resolve_job_endpoint;
    }

    async fn get_tenant(&self, request: Request<v1::GetTenantRequest>) -> Answer<v1::TenantInfo> {
        Ok(Response::new(self.info(&request.get_ref().tenant).await?))
    }

    async fn list_tenants(
        &self,
        request: Request<v1::ListTenantsRequest>,
    ) -> Answer<v1::ListTenantsResponse> {
        Ok(Response::new(
            self.list_tenants(&caller(&request)?.principal, request.into_inner())
                .await?,
        ))
    }

    async fn restore_branch(
        &self,
        request: Request<v1::RestoreBranchRequest>,
    ) -> Answer<v1::RestoreBranchResponse> {
        self.restore_branch(request.into_inner()).await
    }

    async fn detach_branch(&self, request: Request<v1::DetachBranchRequest>) -> Answer<v1::BranchInfo> {
        let request = request.into_inner();
        // No default here: what is changed has to be named.
        let name = wire::name(&request.branch)?;
        let tenant = self
            .look(|state| Ok(wire::tenant(state, &request.tenant)?.0))
            .await?;
        let command = Command::DetachBranch {
            tenant,
            name: name.clone(),
        };
        if self.commit(command).await? == Outcome::Applied {
            tracing::info!(%tenant, branch = %name, "branch is being detached from its parent");
        }
        let info = self.look(|state| {
            let tenant = wire::tenant(state, &request.tenant)?;
            Ok(wire::branch_info(state, tenant, wire::branch(tenant.1, &name)?))
        });
        Ok(Response::new(info.await?))
    }

    async fn acquire_lease(
        &self,
        request: Request<v1::AcquireLeaseRequest>,
    ) -> Answer<v1::AcquireLeaseResponse> {
        let request = request.into_inner();
        let name = wire::name(&request.name)?;
        if lakebed_placement::recovery::aftermath::is_reserved(&name) {
            return Err(Status::invalid_argument(format!("the name {name} is reserved")));
        }
        if !(1..=MAX_LEASE_MS).contains(&request.duration_ms) {
            return Err(Status::invalid_argument(format!(
                "duration_ms is {}; a lease lasts 1 to {MAX_LEASE_MS} milliseconds",
                request.duration_ms
            )));
        }
        self.propose(Command::AcquireLease {
            name,
            holder: request.holder,
            micros: request.duration_ms * 1000,
        })
        .await?;
        Ok(Response::new(v1::AcquireLeaseResponse {}))
    }

    async fn release_lease(
        &self,
        request: Request<v1::ReleaseLeaseRequest>,
    ) -> Answer<v1::ReleaseLeaseResponse> {
        let request = request.into_inner();
        let name = wire::name(&request.name)?;
        self.propose(Command::ReleaseLease {
            name,
            holder: request.holder,
        })
        .await?;
        Ok(Response::new(v1::ReleaseLeaseResponse {}))
    }

    async fn get_safekeepers(
        &self,
        request: Request<v1::GetSafekeepersRequest>,
    ) -> Answer<v1::SafekeepersInfo> {
        let request = request.into_inner();
        let info = self.safekeepers((&request.tenant, &request.branch));
        Ok(Response::new(info.await?))
    }

    async fn report_settled(
        &self,
        request: Request<v1::ReportSettledRequest>,
    ) -> Answer<v1::ReportSettledResponse> {
        self.report_settled(request.into_inner()).await?;
        Ok(Response::new(v1::ReportSettledResponse {}))
    }

    async fn report_caught_up(
        &self,
        request: Request<v1::ReportCaughtUpRequest>,
    ) -> Answer<v1::ReportCaughtUpResponse> {
        self.report_caught_up(request.into_inner()).await?;
        Ok(Response::new(v1::ReportCaughtUpResponse {}))
    }

    async fn reset_branch(
        &self,
        request: Request<v1::ResetBranchRequest>,
    ) -> Answer<v1::RestoreBranchResponse> {
        self.reset_branch(request.into_inner()).await
    }

    async fn get_endpoint(&self, request: Request<v1::EndpointRef>) -> Answer<v1::EndpointInfo> {
        Ok(Response::new(self.get_endpoint(&request.get_ref().name).await?))
    }

    async fn list_endpoints(
        &self,
        request: Request<v1::ListEndpointsRequest>,
    ) -> Answer<v1::ListEndpointsResponse> {
        Ok(Response::new(
            self.list_endpoints(&caller(&request)?.principal, request.into_inner())
                .await?,
        ))
    }

    async fn delete_endpoint(&self, request: Request<v1::EndpointRef>) -> Answer<v1::DeleteEndpointResponse> {
        self.delete_endpoint(&request.get_ref().name).await?;
        Ok(Response::new(v1::DeleteEndpointResponse {}))
    }

    async fn resolve_endpoint(&self, request: Request<v1::EndpointRef>) -> Answer<v1::EndpointInfo> {
        Ok(Response::new(
            self.resolve_endpoint(&request.get_ref().name).await?,
        ))
    }

    async fn get_member(&self, request: Request<v1::GetMemberRequest>) -> Answer<v1::MemberInfo> {
        let sees_cluster = caller(&request).is_ok_and(|caller| caller.principal.sees(None));
        let raft = self.0.raft_status();
        Ok(Response::new(v1::MemberInfo {
            node_id: self.0.config.node_id,
            process: self.0.process,
            empty: raft.voters.is_empty(),
            leader_id: self.0.known_leader(),
            vitals: lakebed_admin::vitals::current().filter(|_| sees_cluster),
        }))
    }

    async fn get_status(
        &self,
        request: Request<v1::GetControllerStatusRequest>,
    ) -> Answer<v1::ControllerStatus> {
        let (reader, mut status) = (
            caller(&request)?.principal,
            self.status(request.get_ref().addresses_only),
        );
        if request.get_ref().inventory && reader.sees(None) && status.leader_id == status.node_id {
            self.hear_controllers(&status.controllers).await;
            status.inventory = self.inventory(&status);
        }
        Ok(Response::new(if reader.sees(None) {
            status
        } else {
            self.visible_status(&reader, status)
        }))
    }

    async fn change_settings(
        &self,
        request: Request<v1::ChangeSettingsRequest>,
    ) -> Answer<v1::ChangeSettingsResponse> {
        let request = request.into_inner();
        let own = self
            .0
            .peers
            .connections
            .channel(&self.0.own_address().to_string())
            .await;
        let own = Client::new(own.map_err(|error| Status::unavailable(error.to_string()))?);
        let stored = Stored::read(own, &request.tenant, &request.branch).await?;
        let changed_files = stored
            .change(&request.set, &request.unset, request.isolated)
            .await?;
        Ok(Response::new(v1::ChangeSettingsResponse {
            branch: stored.branch.name,
            changed_files,
        }))
    }

    async fn create_lake_job(
        &self,
        request: Request<v1::CreateLakeJobRequest>,
    ) -> Answer<v1::CreateLakeJobResponse> {
        let (created, made) = self.create_job(&caller(&request)?, request.into_inner()).await?;
        let mut response = Response::new(created);
        // A header is ASCII.
        let ascii = |c: char| match c.is_ascii() {
            true => c.to_string(),
            false => c.escape_unicode().to_string(),
        };
        if let Ok(made) = crate::audit::bounded(&made)
            .chars()
            .map(ascii)
            .collect::<String>()
            .parse()
        {
            response.metadata_mut().insert(MADE, made);
        }
        Ok(response)
    }

    async fn get_lake_job(&self, request: Request<v1::LakeJobRef>) -> Answer<v1::LakeJobInfo> {
        let reader = caller(&request)?.principal;
        Ok(Response::new(
            self.get_job(&reader, &request.get_ref().name).await?,
        ))
    }

    async fn list_lake_jobs(
        &self,
        request: Request<v1::ListLakeJobsRequest>,
    ) -> Answer<v1::ListLakeJobsResponse> {
        let reader = caller(&request)?.principal;
        Ok(Response::new(
            self.list_jobs(&reader, request.into_inner()).await?,
        ))
    }

    async fn control_lake_job(&self, request: Request<v1::ControlLakeJobRequest>) -> Answer<v1::LakeJobInfo> {
        let caller = caller(&request)?.principal;
        Ok(Response::new(
            self.control_job(&caller, request.into_inner()).await?,
        ))
    }

    async fn advance_lake_copy(
        &self,
        request: Request<v1::AdvanceLakeCopyRequest>,
    ) -> Answer<v1::AdvanceLakeCopyResponse> {
        Ok(Response::new(
            self.advance_copy(&caller(&request)?, request.into_inner())
                .await?,
        ))
    }

    async fn create_token(&self, request: Request<v1::CreateTokenRequest>) -> Answer<v1::CreatedToken> {
        let created = self
            .create_token(&caller(&request)?.principal, request.into_inner())
            .await?;
        let made = created
            .info
            .as_ref()
            .and_then(|info| format!("id={}", info.id).parse().ok());
        let mut response = Response::new(created);
        if let Some(made) = made {
            response.metadata_mut().insert(MADE, made);
        }
        Ok(response)
    }

    async fn list_tokens(&self, _: Request<v1::ListTokensRequest>) -> Answer<v1::ListTokensResponse> {
        Ok(Response::new(v1::ListTokensResponse {
            tokens: self.list_tokens().await?,
        }))
    }

    async fn revoke_token(&self, request: Request<v1::RevokeTokenRequest>) -> Answer<v1::TokenInfo> {
        Ok(Response::new(self.revoke_token(request.into_inner().id).await?))
    }

    async fn rotate_token_key(
        &self,
        request: Request<v1::RotateTokenKeyRequest>,
    ) -> Answer<v1::RotateTokenKeyResponse> {
        Ok(Response::new(
            self.rotate_token_key(request.get_ref().revoke).await?,
        ))
    }

    async fn get_compute_token(
        &self,
        request: Request<v1::GetComputeTokenRequest>,
    ) -> Answer<v1::ComputeToken> {
        Ok(Response::new(
            self.compute_token(&caller(&request)?.principal, &request.get_ref().endpoint)
                .await?,
        ))
    }

    async fn get_trust(&self, request: Request<v1::GetTrustRequest>) -> Answer<v1::Trust> {
        self.0
            .credential_problems
            .note(&caller(&request)?, &request.get_ref().problem);
        Ok(Response::new(self.trust().await?))
    }

    async fn list_audit(&self, request: Request<v1::ListAuditRequest>) -> Answer<v1::ListAuditResponse> {
        Ok(Response::new(
            self.list_audit(&caller(&request)?.principal, request.into_inner())
                .await?,
        ))
    }

    async fn record_audit(&self, request: Request<v1::AuditRecord>) -> Answer<v1::RecordAuditResponse> {
        self.0.record(crate::audit::from_wire(request.get_ref())).await?;
        Ok(Response::new(v1::RecordAuditResponse {}))
    }
}
