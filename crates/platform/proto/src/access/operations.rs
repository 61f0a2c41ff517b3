//! Every operation of the controller, declared once.
//!
//! ```text
//! Method(Request) -> Response { FORWARDING, ROLES, AUDIT, |request| SUBJECT, AUDITED FIELDS }
//! ```
//!
//! See [`Forwarding`](super::Forwarding), [`Audit`](super::Audit) and [`Subject`](super::Subject). An entry that ends
//! after its roles is about the whole cluster and is not audited. The table generates [`Rpc`](super::Rpc) with its
//! rules, and the controller's gRPC services, so an RPC without an entry does not compile.

/// Passes the table to the macro `$generate`.
#[doc(hidden)]
#[macro_export]
macro_rules! controller_operations { ($generate:ident) => { $generate! {
    Controller {
        // The cluster, tokens and the audit log.
        GetStatus(GetControllerStatusRequest) -> ControllerStatus
            { ResendOrLocal, &[Admin, TenantAdmin, Viewer, Safekeeper], Never, |r| visible() }
        GetMember(GetMemberRequest) -> MemberInfo { Local, EVERYBODY, Never, |r| visible() }
        DrainSafekeeper(DrainSafekeeperRequest) -> DrainSafekeeperResponse
            { Once, ADMINS, Before, |r| cluster(), node_id, draining, lost }
        DrainNode(DrainNodeRequest) -> RegisteredNode
            { Once, ADMINS, Before, |r| cluster(), node_id, draining }
        DecommissionNode(DecommissionNodeRequest) -> RegisteredNode
            { Once, ADMINS, Before, |r| cluster(), node_id, lost }
        Rebalance(RebalanceRequest) -> RebalanceResponse
            { Once, &[Admin, Viewer], Before, |r| cluster().only_if(!r.dry_run, ADMINS), dry_run }
        RemoveController(RemoveControllerRequest) -> RemoveControllerResponse
            { Resend, ADMINS, After, |r| cluster(), node_id }
        Recover(RecoverRequest) -> RecoverResponse { Once, ADMINS, After, |r| cluster(), state }
        CreateToken(CreateTokenRequest) -> CreatedToken
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), name, role, tenant, branch, ttl_seconds }
        ListTokens(ListTokensRequest) -> ListTokensResponse { Resend, ADMINS }
        RevokeToken(RevokeTokenRequest) -> TokenInfo
            { Once, ADMINS, Before, |r| cluster().with(token_id(&r.id)) }
        RotateTokenKey(RotateTokenKeyRequest) -> RotateTokenKeyResponse
            { Once, ADMINS, Before, |r| cluster(), revoke }
        ListAudit(ListAuditRequest) -> ListAuditResponse
            { Resend, VIEWERS, Never, |r| listed(&r.tenant), tenant }

        // Changes to tenants that need an admin.
        CreateTenant(CreateTenantRequest) -> CreateTenantResponse
            { Once, ADMINS, Before, |r| named(&r.name, "").with(key(&r.encryption_key)), name, branch, shards,
              safekeepers, retention }
        FinishImport(FinishImportRequest) -> TenantInfo
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant }
        AcquireLease(AcquireLeaseRequest) -> AcquireLeaseResponse { Once, ADMINS }
        ReleaseLease(ReleaseLeaseRequest) -> ReleaseLeaseResponse { Once, ADMINS }
        DeleteTenant(DeleteTenantRequest) -> DeleteTenantResponse
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, purge }
        UndeleteTenant(UndeleteTenantRequest) -> TenantInfo
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, name }
        ProtectTenant(ProtectTenantRequest) -> TenantInfo
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, protected }
        // A key's URI makes the nodes read a file or use their own credentials.
        EncryptTenant(EncryptTenantRequest) -> TenantInfo
            { Once, ADMINS, Before, |r| named(&r.tenant, "").with(key(&r.key)), tenant }
        RotateTenantKey(RotateTenantKeyRequest) -> TenantInfo
            { Once, ADMINS, Before, |r| named(&r.tenant, "").with(key(&r.key)), tenant }
        SetImageBounds(SetImageBoundsRequest) -> TenantInfo
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, images }
        SetSecondaries(SetTenantSecondariesRequest) -> TenantInfo
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, secondaries }
        SplitTenant(SplitTenantRequest) -> TenantInfo
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, shards }
        AbortSplit(AbortSplitRequest) -> TenantInfo
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant }
        MoveShard(MoveShardRequest) -> TenantInfo
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, shard, node_id }
        ChangeSafekeepers(ChangeSafekeepersRequest) -> SafekeepersInfo
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, branch, safekeepers, replace }
        AbortSafekeeperChange(AbortSafekeeperChangeRequest) -> SafekeepersInfo
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, branch }

        // Changes that a tenant's admin may make.
        SetRetention(SetRetentionRequest) -> TenantInfo
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, retention }
        CreateBranch(CreateBranchRequest) -> BranchInfo
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, name, from, at, ttl_seconds }
        RestoreBranch(RestoreBranchRequest) -> RestoreBranchResponse
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, branch, at, keep_as }
        ResetBranch(ResetBranchRequest) -> RestoreBranchResponse
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, branch, from, keep_as }
        DetachBranch(DetachBranchRequest) -> BranchInfo
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, branch }
        DeleteBranch(DeleteBranchRequest) -> DeleteBranchResponse
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, name, purge }
        UndeleteBranch(UndeleteBranchRequest) -> BranchInfo
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, branch, name }
        ProtectBranch(ProtectBranchRequest) -> BranchInfo
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, branch, protected }
        ChangeSettings(ChangeSettingsRequest) -> ChangeSettingsResponse
            { Once, MANAGERS, Before, |r| named(&r.tenant, "").with(settings(&r)), tenant, branch, isolated }
        CreateEndpoint(CreateEndpointRequest) -> EndpointInfo
            { Once, MANAGERS, Before, |r| named(&r.tenant, "").with(new_endpoint(&r)), tenant, branch, name,
              at }
        UpdateEndpoint(UpdateEndpointRequest) -> EndpointInfo
            { Once, MANAGERS, Before, |r| endpoint(&r.name).with(options(&r.change)), name }
        DeleteEndpoint(EndpointRef) -> DeleteEndpointResponse
            { Once, MANAGERS, Before, |r| endpoint(&r.name), name }
        ControlEndpoint(ControlRequest) -> EndpointInfo
            { Once, MANAGERS, Before, |r| endpoint(&r.endpoint).with(control(&r)), endpoint }

        // Reads of tenants.
        ListTenants(ListTenantsRequest) -> ListTenantsResponse { Resend, VIEWERS, Never, |r| visible() }
        GetTenant(GetTenantRequest) -> TenantInfo
            { Resend, VIEWERS, Never, |r| named(&r.tenant, ""), tenant }
        ListBranches(ListBranchesRequest) -> ListBranchesResponse
            { Resend, VIEWERS, Never, |r| named(&r.tenant, ""), tenant }
        GetSafekeepers(GetSafekeepersRequest) -> SafekeepersInfo
            { Resend, VIEWERS, Never, |r| named(&r.tenant, ""), tenant, branch }
        ListEndpoints(ListEndpointsRequest) -> ListEndpointsResponse
            { Resend, VIEWERS, Never, |r| listed(&r.tenant), tenant }
        GetEndpoint(EndpointRef) -> EndpointInfo { Resend, VIEWERS, Never, |r| endpoint(&r.name), name }
        ResolveBranch(ResolveBranchRequest) -> BranchInfo
            { Resend, &[Admin, TenantAdmin, Viewer, Compute, Replica, Pageserver], Never, |r| named(&r.tenant, &r.branch), tenant, branch }

        // Lake jobs.
        // A location makes a worker use its own files and credentials.
        CreateLakeJob(CreateLakeJobRequest) -> CreateLakeJobResponse
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), name, tenant, branch }
        ControlLakeJob(ControlLakeJobRequest) -> LakeJobInfo
            { Once, MANAGERS, Before, |r| job(&r.name).with(format!("action={:?}", r.action())), name }
        DeleteLakeJob(DeleteLakeJobRequest) -> DeleteLakeJobResponse
            { Once, MANAGERS, Before, |r| job(&r.name), name, force }
        GetLakeJob(LakeJobRef) -> LakeJobInfo { Resend, VIEWERS, Never, |r| job(&r.name), name }
        ListLakeJobs(ListLakeJobsRequest) -> ListLakeJobsResponse
            { Resend, VIEWERS, Never, |r| listed(&r.tenant), tenant }
        RegisterLakeWorker(RegisterLakeWorkerRequest) -> RegisterLakeWorkerResponse { Resend, &[Lake] }
        ResolveLakeEndpoint(ResolveLakeEndpointRequest) -> EndpointInfo { Resend, &[Lake] }
        AdvanceLakeCopy(AdvanceLakeCopyRequest) -> AdvanceLakeCopyResponse { Once, &[Lake] }

        // Calls of nodes and computes.
        RegisterNode(RegisterNodeRequest) -> RegisterNodeResponse
            { Resend, &[Safekeeper, Pageserver], Never, |r| cluster()
              .only_if(r.role() == v1::NodeRole::Safekeeper, &[Safekeeper])
              .only_if(r.role() == v1::NodeRole::Pageserver, &[Pageserver]), node_id }
        ReportSettled(ReportSettledRequest) -> ReportSettledResponse
            { Resend, WRITERS, Never, |r| timeline(&r.timeline) }
        ReportCaughtUp(ReportCaughtUpRequest) -> ReportCaughtUpResponse
            { Resend, WRITERS, Never, |r| timeline(&r.timeline) }
        RegisterAgent(RegisterAgentRequest) -> RegisterAgentResponse { Resend, &[Agent] }
        ClaimEndpoint(ClaimEndpointRequest) -> EndpointInfo { Resend, &[Agent] }
        GetComputeToken(GetComputeTokenRequest) -> ComputeToken { Resend, &[Agent] }
        ResolveEndpoint(EndpointRef) -> EndpointInfo { Resend, &[Agent, Gateway] }
        RegisterGateway(GatewayInfo) -> RegisterGatewayResponse { Resend, &[Gateway] }
        GetTrust(GetTrustRequest) -> Trust { Resend, NODES }
        AddController(AddControllerRequest) -> AddControllerResponse
            { Once, CONTROLLERS, After, |r| cluster(), node_id, address }
        RecordAudit(AuditRecord) -> RecordAuditResponse { Resend, CONTROLLERS }
    }
    BranchImports {
        BeginBranchImport(BeginBranchImportRequest) -> BranchInfo
            { Once, &[Admin, Agent], Before, |r| named(&r.tenant, ""), tenant, name, parent }
        FinishBranchImport(FinishBranchImportRequest) -> BranchInfo
            { Resend, &[Admin, Agent], Before, |r| named(&r.tenant, ""), tenant, ttl_seconds }
        AbortBranchImport(AbortBranchImportRequest) -> AbortBranchImportResponse
            { Resend, &[Admin, Agent], Before, |r| named(&r.tenant, ""), tenant }
        SwitchBranch(SwitchBranchRequest) -> RestoreBranchResponse
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, branch, to, keep_as }
    }
    Branches {
        UpdateBranch(UpdateBranchRequest) -> BranchInfo
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, branch, name, ttl_seconds, protected }
        ListBranchTree(ListBranchesRequest) -> BranchTree
            { Resend, VIEWERS, Never, |r| named(&r.tenant, ""), tenant }
        CreateSnapshot(CreateSnapshotRequest) -> SnapshotInfo
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, branch, name }
        ListSnapshots(ListSnapshotsRequest) -> ListSnapshotsResponse
            { Resend, VIEWERS, Never, |r| named(&r.tenant, ""), tenant }
        DeleteSnapshot(DeleteSnapshotRequest) -> DeleteBranchResponse
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, name }
        RestoreSnapshot(RestoreSnapshotRequest) -> RestoreBranchResponse
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, name, keep_as }
        GetSnapshotSchedule(GetSnapshotScheduleRequest) -> SnapshotSchedule
            { Resend, VIEWERS, Never, |r| named(&r.tenant, ""), tenant, branch }
        SetSnapshotSchedule(SetSnapshotScheduleRequest) -> SnapshotSchedule
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, branch, daily, weekly, monthly }
    }
    EndpointPolicies {
        CreateEndpointWithPolicy(CreateEndpointWithPolicyRequest) -> EndpointInfo
            { Once, MANAGERS, Before, |r| named(r.endpoint.as_ref().map_or("", |it| &it.tenant), ""), endpoint, policy }
        UpdateEndpointWithPolicy(UpdateEndpointWithPolicyRequest) -> EndpointInfo
            { Once, MANAGERS, Before, |r| endpoint(&r.name).with(options(&r.change)), name, policy }
        ListEndpointPolicies(ListEndpointPoliciesRequest) -> EndpointPolicyList
            { Resend, &[Admin, TenantAdmin, Viewer, Agent], Never, |r| visible() }
        ResolveReaders(EndpointRef) -> ReaderGroup { Resend, &[Gateway] }
    }
    EndpointRestarts {
        HandOverEndpoint(HandOverRequest) -> HandOverResponse
            { Once, MANAGERS, Before, |r| endpoint(&r.endpoint).only_if(!r.to_agent.is_empty(), ADMINS), endpoint,
              to_agent, force }
    }
    AgentPlacement {
        DrainAgent(DrainAgentRequest) -> AgentLoad
            { Once, ADMINS, Before, |r| cluster(), name, draining, force }
        ListAgents(ListAgentsRequest) -> ListAgentsResponse { Resend, &[Admin, Viewer] }
    }
    Platforms {
        ReportPlatform(PlatformReport) -> PlatformOrders { Resend, &[Agent] }
        ListPlatforms(ListPlatformsRequest) -> PlatformList { Resend, &[Admin, Viewer] }
        AdoptPlatform(AdoptPlatformRequest) -> PlatformAdoption
            { Once, MANAGERS, Before, |r| endpoint(&r.endpoint).only_if(!r.to_agent.is_empty(), ADMINS), endpoint,
              to_agent, check, no_rebuild }
        GetPlatformAdoption(PlatformAdoptionRef) -> PlatformAdoption
            { Resend, MANAGERS, Never, |r| endpoint(&r.endpoint), endpoint }
    }
    BranchUpgrades {
        // A directory makes an agent run the programs in it.
        UpgradeBranch(UpgradeBranchRequest) -> BranchUpgrade
            { Once, MANAGERS, Before, |r| named(&r.tenant, "").only_if(!r.pg_bin.is_empty(), ADMINS), tenant, branch,
              version, name, in_place, keep_as, check, pg_bin }
        GetBranchUpgrade(BranchUpgradeRef) -> BranchUpgrade
            { Resend, MANAGERS, Never, |r| named(&r.tenant, ""), tenant }
        AbortBranchUpgrade(BranchUpgradeRef) -> BranchUpgrade
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, id }
    }
    BranchOperations {
        ListOperations(ListOperationsRequest) -> OperationList
            { Resend, VIEWERS, Never, |r| listed(&r.tenant), tenant }
        GetOperation(OperationRef) -> OperationInfo { Resend, VIEWERS, Never, |r| listed(&r.tenant), tenant }
        ReplaceBranch(ReplaceBranchRequest) -> RestoreBranchResponse
            { Once, MANAGERS, Before, |r| named(&r.tenant, "")
                .only_if(matches!(r.change, Some(v1::replace_branch_request::Change::Switch(_))), ADMINS),
              tenant, change, keep_for_seconds }
        UpgradeAndSwitch(UpgradeAndSwitchRequest) -> BranchUpgrade
            { Once, MANAGERS, Before, |r| named(&r.tenant, "")
                .only_if(r.upgrade.as_ref().is_some_and(|upgrade| !upgrade.pg_bin.is_empty()), ADMINS),
              tenant, upgrade, keep_for_seconds, no_reindex }
        CancelOperation(OperationRef) -> OperationInfo
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, id }
    }
    BranchLifetimes {
        DeleteBranchKeepingChildren(DeleteBranchRequest) -> DeleteBranchResponse
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, name, purge }
        ReportParkedSessions(ParkedSessions) -> ReportParkedSessionsResponse { Resend, &[Gateway] }
    }
    BranchHistories {
        ResolveTime(ResolveTimeRequest) -> ResolvedTime
            { Resend, BRANCH_USERS, Never, |r| named(&r.tenant, &r.branch), tenant, branch }
        GetBranchHistory(GetBranchHistoryRequest) -> BranchHistory
            { Resend, VIEWERS, Never, |r| named(&r.tenant, ""), tenant, branch }
    }
    Followers {
        // Agents connect to a source, and change it.
        CreateFollower(CreateFollowerRequest) -> FollowerResponse
            { Once, ADMINS, Before, |r| named(r.tenant.as_ref().map_or("", |it| &it.name), ""), tenant, check }
        UpdateFollower(UpdateFollowerRequest) -> FollowerResponse
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, branch, every_seconds }
        PromoteFollower(PromoteFollowerRequest) -> FollowerResponse
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, branch, check, force, lsn }
        DemoteBranch(DemoteBranchRequest) -> FollowerResponse
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, branch, force }
        RefreshFollower(FollowerRef) -> FollowerResponse
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, branch }
        DeleteFollower(DeleteFollowerRequest) -> FollowerResponse
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, branch, force }
        GetFollower(FollowerRef) -> FollowerInfo { Resend, VIEWERS, Never, |r| named(&r.tenant, ""), tenant, branch }
        ListFollowers(ListFollowersRequest) -> FollowerList { Resend, VIEWERS, Never, |r| listed(&r.tenant), tenant }
    }
    Feeds {
        SyncFeeds(SyncFeedsRequest) -> FeedList { Resend, &[Agent] }
        BeginFeedCopy(FeedRef) -> BranchInfo { Once, &[Agent] }
        FinishFeedCopy(FinishFeedCopyRequest) -> BranchInfo { Resend, &[Agent] }
        GetFeedToken(FeedRef) -> FeedToken { Resend, &[Agent] }
        FindFeeds(ListFollowersRequest) -> FeedList { Resend, &[Agent] }
    }
    FollowerTasks {
        CreateScopedFollower(ScopedFollowerRequest) -> FollowerResponse
            { Once, ADMINS, Before, |r| named(r.follower.as_ref().and_then(|it| it.tenant.as_ref()).map_or("", |it| &it.name), ""), follower, scope }
        TryFollower(FollowerRef) -> FollowerResponse { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, branch }
        PauseFollower(FollowerRef) -> FollowerResponse { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, branch }
        DropWayBack(FollowerRef) -> FollowerResponse { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, branch }
        SetAccessRules(AccessRulesRequest) -> ChangeSettingsResponse
            { Once, MANAGERS, Before, |r| named(&r.tenant, ""), tenant, branch }
        SyncScopedFeeds(SyncFeedsRequest) -> ScopedFeedList { Resend, &[Agent] }
    }
    Accounting {
        ListUsage(ListUsageRequest) -> UsageList { Resend, VIEWERS, Never, |r| listed(&r.tenant), tenant }
    }
    LakeErasure {
        EraseLakeJob(LakeJobRef) -> LakeJobInfo { Once, MANAGERS, Before, |r| job(&r.name), name }
        DeleteMaskKey(DeleteMaskKeyRequest) -> DeleteMaskKeyResponse
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant }
    }
    UnknownTimelines {
        DiscardWal(DiscardWalRequest) -> DiscardWalResponse
            { Once, ADMINS, Before, |r| cluster(), tenant_id, timeline_id }
    }
    NodeHealth {
        ReportHealth(HealthReport) -> HealthOrders
            { Resend, &[Safekeeper, Pageserver, Agent, Gateway], Never, |r| cluster()
              .only_if(r.role == "safekeeper", &[Safekeeper]).only_if(r.role == "pageserver", &[Pageserver])
              .only_if(r.role == "agent", &[Agent]).only_if(r.role == "gateway", &[Gateway]) }
    }
    TenantLimits {
        ListLimits(ListLimitsRequest) -> LimitList { Resend, VIEWERS, Never, |r| listed(&r.tenant), tenant }
        SetLimits(SetLimitsRequest) -> LimitsOfTenant
            { Once, ADMINS, Before, |r| named(&r.tenant, ""), tenant, database_bytes, branches, computes, local_disk_bytes, size }
    }
    TenantSettings {
        UpdateTenant(UpdateTenantRequest) -> TenantInfo
            { Once, MANAGERS, Before, |r| named(&r.tenant, "")
              .only_if(r.image_deltas.or(r.image_bytes).is_some() || r.protected.or(r.secondaries).is_some(), ADMINS),
              tenant, window_seconds, window_bytes, image_deltas, image_bytes, protected, secondaries }
    }
    EndpointSessions {
        // Not for viewers, as Postgres hides the addresses of other roles' clients.
        ListSessions(SessionQuery) -> SessionList { Resend, MANAGERS, Never, |r| endpoint(&r.endpoint), endpoint }
    }
    AgentDepartures {
        AnnounceDeparture(Departure) -> DepartureProgress { Resend, &[Agent] }
    }
    BranchTokens {
        CreateBranchToken(CreateBranchTokenRequest) -> CreatedToken {
            Once, ADMINS, Before, |r| named(&r.tenant, ""), name, tenant, parent, ttl_seconds, login, branch_ttl_seconds, branches, computes
        }
        GetBranchLogin(EndpointRef) -> BranchLogin { Resend, MANAGERS, Before, |r| endpoint(&r.name), name }
    }
    KeptFiles {
        CheckKeptFiles(KeptTimelines) -> KeptVerdicts { Resend, &[Agent] }
    }
    EndpointLogs {
        // Not for viewers: a log has statements and their values.
        ReadEndpointLog(EndpointLogRequest) -> LogPage
            { Resend, MANAGERS, Never, |r| endpoint(&r.endpoint), endpoint }
    }
}}}
