//! The table of access rules. Controllers may make every call.

use lakebed_auth::Role::{
    self, Admin, Agent, Compute, Gateway, Lake, Pageserver, Replica, Safekeeper, TenantAdmin, Viewer,
};
use lakebed_types::{TenantId, TimelineId};
use prost::Message;
use tonic::Status;

use super::details::{Shown, control, key, options, settings, token_id};
use super::{Audit, Call, Rule, Subject};
use crate::{convert, v1};

/// May change the cluster.
pub const ADMINS: &[Role] = &[Admin];
/// May change a tenant's branches, endpoints and settings.
pub const MANAGERS: &[Role] = &[Admin, TenantAdmin];
/// May read metadata.
pub const VIEWERS: &[Role] = &[Admin, TenantAdmin, Viewer];
/// May read a timeline's pages and WAL.
pub const READERS: &[Role] = &[Admin, Compute, Replica];
/// May write a timeline's WAL and files.
pub const WRITERS: &[Role] = &[Admin, Compute];
/// May reach computes through their agents.
pub const TUNNELS: &[Role] = &[Gateway];

const CONTROLLERS: &[Role] = &[];
const BRANCH_USERS: &[Role] = &[Admin, TenantAdmin, Viewer, Compute, Replica];
const NODES: &[Role] = &[Safekeeper, Pageserver, Agent, Gateway, Lake];
const EVERYBODY: &[Role] = &[
    Admin,
    TenantAdmin,
    Viewer,
    Compute,
    Replica,
    Safekeeper,
    Pageserver,
    Agent,
    Gateway,
    Lake,
];

/// `rule!(ROLES, AUDIT, |request: Type| SUBJECT, FIELDS)`. Only the listed fields reach the audit log.
macro_rules! rule {
    ($roles:expr) => {
        Rule { roles: $roles, audit: Audit::Never, read: None }
    };
    ($roles:expr, $audit:ident, |$request:ident: $type:ident| $call:expr $(, $field:ident)*) => {
        Rule {
            roles: $roles,
            audit: Audit::$audit,
            read: Some(|bytes| {
                let $request = v1::$type::decode(bytes).map_err(|error| Status::invalid_argument(error.to_string()))?;
                let _ = &$request;
                let call: Call = $call;
                let details = [$($request.$field.shown().map(|value| format!("{}={value}", stringify!($field))),)* Some(call.details)];
                let details: Vec<String> = details.into_iter().flatten().collect();
                Ok(Call { details: details.join(" ").trim_end().to_owned(), ..call })
            }),
        }
    };
}

/// The rule for a path such as `/lakebed.v1.Controller/GetTenant`.
pub fn rule(path: &str) -> Option<Rule> {
    match path.strip_prefix("/lakebed.v1.")?.split_once('/')? {
        ("Controller", method) => cluster_calls(method)
            .or_else(|| tenant_calls(method))
            .or_else(|| lake_calls(method))
            .or_else(|| node_calls(method)),
        ("Safekeeper", method) => safekeeper_calls(method),
        ("Pageserver", method) => pageserver_calls(method),
        ("StandbyFeedback", "ReportXmin") => Some(rule!(READERS, Never, |r: ReportXminRequest| timeline(
            &r.timeline
        ))),
        ("StandbyFeedback", "CollectXmins") => {
            Some(rule!(WRITERS, Never, |r: CollectXminsRequest| timeline(
                &r.timeline
            )))
        }
        ("Agent", "Attach" | "GetVerifier") => Some(rule!(TUNNELS)),
        ("Agent", "Control" | "InspectCompute") | ("Raft", "Deliver") => Some(rule!(CONTROLLERS)),
        ("EndpointPasswords", "SavePasswords" | "ApplyPasswords") => Some(rule!(CONTROLLERS)),
        // `lakebed recover` delivers keys.
        ("TenantKeys", "SetTenantKeys") => Some(rule!(ADMINS)),
        ("TenantKeys", "TryTenantKey") => Some(rule!(CONTROLLERS)),
        ("TenantKeys", "GetKeyCondition") => Some(rule!(READERS, Never, |r: GetKeyConditionRequest| tenant(
            &r.tenant
        ))),
        ("Supervisor", "StartCompute" | "StopCompute" | "ListComputes") => Some(rule!(ADMINS)),
        _ => None,
    }
}

fn cluster_calls(method: &str) -> Option<Rule> {
    Some(match method {
        "GetStatus" => rule!(
            &[Admin, TenantAdmin, Viewer, Safekeeper],
            Never,
            |r: GetControllerStatusRequest| visible()
        ),
        "GetMember" => rule!(EVERYBODY, Never, |r: GetMemberRequest| visible()),
        "DrainSafekeeper" => rule!(
            ADMINS,
            Before,
            |r: DrainSafekeeperRequest| cluster(),
            node_id,
            draining,
            lost
        ),
        "DrainNode" => rule!(ADMINS, Before, |r: DrainNodeRequest| cluster(), node_id, draining),
        "DecommissionNode" => rule!(
            ADMINS,
            Before,
            |r: DecommissionNodeRequest| cluster(),
            node_id,
            lost
        ),
        "Rebalance" => rule!(
            &[Admin, Viewer],
            Before,
            |r: RebalanceRequest| cluster().only_if(!r.dry_run, ADMINS),
            dry_run
        ),
        "RemoveController" => rule!(ADMINS, After, |r: RemoveControllerRequest| cluster(), node_id),
        "Recover" => rule!(ADMINS, After, |r: RecoverRequest| cluster(), state),
        "CreateToken" => rule!(
            ADMINS,
            Before,
            |r: CreateTokenRequest| named(&r.tenant, ""),
            name,
            role,
            tenant,
            branch,
            ttl_seconds
        ),
        "ListTokens" => rule!(ADMINS),
        "RevokeToken" => rule!(ADMINS, Before, |r: RevokeTokenRequest| cluster()
            .with(token_id(&r.id))),
        "RotateTokenKey" => rule!(ADMINS, Before, |r: RotateTokenKeyRequest| cluster(), revoke),
        "ListAudit" => rule!(VIEWERS, Never, |r: ListAuditRequest| listed(&r.tenant), tenant),
        _ => return None,
    })
}

fn tenant_calls(method: &str) -> Option<Rule> {
    Some(match method {
        "CreateTenant" => rule!(
            ADMINS,
            Before,
            |r: CreateTenantRequest| named(&r.name, "").with(key(&r.encryption_key)),
            name,
            branch,
            shards,
            safekeepers,
            retention
        ),
        "FinishImport" => rule!(
            ADMINS,
            Before,
            |r: FinishImportRequest| named(&r.tenant, ""),
            tenant
        ),
        "AcquireLease" | "ReleaseLease" => rule!(ADMINS),
        "DeleteTenant" => rule!(
            ADMINS,
            Before,
            |r: DeleteTenantRequest| named(&r.tenant, ""),
            tenant,
            purge
        ),
        "UndeleteTenant" => rule!(
            ADMINS,
            Before,
            |r: UndeleteTenantRequest| named(&r.tenant, ""),
            tenant,
            name
        ),
        "ProtectTenant" => rule!(
            ADMINS,
            Before,
            |r: ProtectTenantRequest| named(&r.tenant, ""),
            tenant,
            protected
        ),
        // A key's URI makes the nodes read a file or use their own credentials.
        "EncryptTenant" => rule!(
            ADMINS,
            Before,
            |r: EncryptTenantRequest| named(&r.tenant, "").with(key(&r.key)),
            tenant
        ),
        "RotateTenantKey" => rule!(
            ADMINS,
            Before,
            |r: RotateTenantKeyRequest| named(&r.tenant, "").with(key(&r.key)),
            tenant
        ),
        "SetImageBounds" => rule!(
            ADMINS,
            Before,
            |r: SetImageBoundsRequest| named(&r.tenant, ""),
            tenant,
            images
        ),
        "SetSecondaries" => rule!(
            ADMINS,
            Before,
            |r: SetTenantSecondariesRequest| named(&r.tenant, ""),
            tenant,
            secondaries
        ),
        "SplitTenant" => rule!(
            ADMINS,
            Before,
            |r: SplitTenantRequest| named(&r.tenant, ""),
            tenant,
            shards
        ),
        "AbortSplit" => rule!(
            ADMINS,
            Before,
            |r: AbortSplitRequest| named(&r.tenant, ""),
            tenant
        ),
        "MoveShard" => rule!(
            ADMINS,
            Before,
            |r: MoveShardRequest| named(&r.tenant, ""),
            tenant,
            shard,
            node_id
        ),
        "ChangeSafekeepers" => rule!(
            ADMINS,
            Before,
            |r: ChangeSafekeepersRequest| named(&r.tenant, ""),
            tenant,
            branch,
            safekeepers,
            replace
        ),
        "AbortSafekeeperChange" => rule!(
            ADMINS,
            Before,
            |r: AbortSafekeeperChangeRequest| named(&r.tenant, ""),
            tenant,
            branch
        ),

        "SetRetention" => rule!(
            MANAGERS,
            Before,
            |r: SetRetentionRequest| named(&r.tenant, ""),
            tenant,
            retention
        ),
        "CreateBranch" => rule!(
            MANAGERS,
            Before,
            |r: CreateBranchRequest| named(&r.tenant, ""),
            tenant,
            name,
            from,
            at,
            ttl_seconds
        ),
        "RestoreBranch" => rule!(
            MANAGERS,
            Before,
            |r: RestoreBranchRequest| named(&r.tenant, ""),
            tenant,
            branch,
            at,
            keep_as
        ),
        "ResetBranch" => rule!(
            MANAGERS,
            Before,
            |r: ResetBranchRequest| named(&r.tenant, ""),
            tenant,
            branch,
            from,
            keep_as
        ),
        "DetachBranch" => rule!(
            MANAGERS,
            Before,
            |r: DetachBranchRequest| named(&r.tenant, ""),
            tenant,
            branch
        ),
        "DeleteBranch" => rule!(
            MANAGERS,
            Before,
            |r: DeleteBranchRequest| named(&r.tenant, ""),
            tenant,
            name,
            purge
        ),
        "UndeleteBranch" => rule!(
            MANAGERS,
            Before,
            |r: UndeleteBranchRequest| named(&r.tenant, ""),
            tenant,
            branch,
            name
        ),
        "ProtectBranch" => rule!(
            MANAGERS,
            Before,
            |r: ProtectBranchRequest| named(&r.tenant, ""),
            tenant,
            branch,
            protected
        ),
        "ChangeSettings" => rule!(
            MANAGERS,
            Before,
            |r: ChangeSettingsRequest| named(&r.tenant, "").with(settings(&r)),
            tenant,
            branch,
            isolated
        ),
        "CreateEndpoint" => rule!(
            MANAGERS,
            Before,
            |r: CreateEndpointRequest| named(&r.tenant, "").with(format!(
                "replica={} {}",
                r.mode > v1::EndpointMode::Primary as i32,
                options(&r.options)
            )),
            tenant,
            branch,
            name,
            at
        ),
        "UpdateEndpoint" => rule!(
            MANAGERS,
            Before,
            |r: UpdateEndpointRequest| endpoint(&r.name).with(options(&r.change)),
            name
        ),
        "DeleteEndpoint" => rule!(MANAGERS, Before, |r: EndpointRef| endpoint(&r.name), name),
        "ControlEndpoint" => rule!(
            MANAGERS,
            Before,
            |r: ControlRequest| endpoint(&r.endpoint).with(control(&r)),
            endpoint
        ),

        "ListTenants" => rule!(VIEWERS, Never, |r: ListTenantsRequest| visible()),
        "GetTenant" => rule!(VIEWERS, Never, |r: GetTenantRequest| named(&r.tenant, ""), tenant),
        "ListBranches" => rule!(
            VIEWERS,
            Never,
            |r: ListBranchesRequest| named(&r.tenant, ""),
            tenant
        ),
        "GetSafekeepers" => rule!(
            VIEWERS,
            Never,
            |r: GetSafekeepersRequest| named(&r.tenant, ""),
            tenant,
            branch
        ),
        "ListEndpoints" => rule!(
            VIEWERS,
            Never,
            |r: ListEndpointsRequest| listed(&r.tenant),
            tenant
        ),
        "GetEndpoint" => rule!(VIEWERS, Never, |r: EndpointRef| endpoint(&r.name), name),
        "ResolveBranch" => rule!(
            BRANCH_USERS,
            Never,
            |r: ResolveBranchRequest| named(&r.tenant, &r.branch),
            tenant,
            branch
        ),
        _ => return None,
    })
}

fn lake_calls(method: &str) -> Option<Rule> {
    Some(match method {
        // A location makes a worker use its own files and credentials.
        "CreateLakeJob" => rule!(
            ADMINS,
            Before,
            |r: CreateLakeJobRequest| named(&r.tenant, ""),
            name,
            tenant,
            branch
        ),
        "ControlLakeJob" => rule!(
            MANAGERS,
            Before,
            |r: ControlLakeJobRequest| job(&r.name).with(format!("action={:?}", r.action())),
            name
        ),
        "DeleteLakeJob" => rule!(
            MANAGERS,
            Before,
            |r: DeleteLakeJobRequest| job(&r.name),
            name,
            force
        ),
        "GetLakeJob" => rule!(VIEWERS, Never, |r: LakeJobRef| job(&r.name), name),
        "ListLakeJobs" => rule!(VIEWERS, Never, |r: ListLakeJobsRequest| listed(&r.tenant), tenant),
        "RegisterLakeWorker" | "ResolveLakeEndpoint" | "AdvanceLakeCopy" => rule!(&[Lake]),
        _ => return None,
    })
}

fn node_calls(method: &str) -> Option<Rule> {
    Some(match method {
        "RegisterNode" => rule!(
            &[Safekeeper, Pageserver],
            Never,
            |r: RegisterNodeRequest| cluster()
                .only_if(r.role() == v1::NodeRole::Safekeeper, &[Safekeeper])
                .only_if(r.role() == v1::NodeRole::Pageserver, &[Pageserver]),
            node_id
        ),
        "ReportSettled" => rule!(WRITERS, Never, |r: ReportSettledRequest| timeline(&r.timeline)),
        "ReportCaughtUp" => rule!(WRITERS, Never, |r: ReportCaughtUpRequest| timeline(&r.timeline)),
        "RegisterAgent" | "ClaimEndpoint" | "GetComputeToken" => rule!(&[Agent]),
        "ResolveEndpoint" => rule!(&[Agent, Gateway]),
        "RegisterGateway" => rule!(&[Gateway]),
        "GetTrust" => rule!(NODES),
        "AddController" => rule!(
            CONTROLLERS,
            After,
            |r: AddControllerRequest| cluster(),
            node_id,
            address
        ),
        "RecordAudit" => rule!(CONTROLLERS),
        _ => return None,
    })
}

fn safekeeper_calls(method: &str) -> Option<Rule> {
    const WAL_READERS: &[Role] = &[Admin, Compute, Replica, Safekeeper];
    Some(match method {
        // `lakebed recover` creates timelines.
        "CreateTimeline" => rule!(ADMINS),
        "ChangeMembership" | "DeleteTimeline" | "GiveUpTimeline" => rule!(CONTROLLERS),
        "GetTimelineStatus" => rule!(
            &[Admin, Compute, Replica, Safekeeper, Pageserver],
            Never,
            |r: TimelineRef| timeline(&Some(r.clone()))
        ),
        "ReadWal" => rule!(WAL_READERS, Never, |r: ReadWalRequest| timeline(&r.timeline)),
        "FollowWal" => rule!(READERS, Never, |r: FollowWalRequest| timeline(&r.timeline)),
        "FindBoundary" => rule!(READERS, Never, |r: FindBoundaryRequest| timeline(&r.timeline)),
        "FeedShard" | "WatchTimelines" => rule!(&[Pageserver]),
        _ => return None,
    })
}

fn pageserver_calls(method: &str) -> Option<Rule> {
    Some(match method {
        "AttachShard" | "SetSecondaryShards" | "CreateTimeline" | "DeleteTimeline" | "DetachTimeline"
        | "FillShard" | "RetireShard" | "TakeOverShard" | "DropShard" | "FindHorizon" | "GetSizes" => {
            rule!(CONTROLLERS)
        }
        // For `lakebed draw layers`.
        "InspectShard" => rule!(MANAGERS, Never, |r: InspectShardRequest| shard(
            &r.shard,
            &r.timeline
        )),
        // For `lakebed recover` and `lakebed tenant import`.
        "ListShards" | "ReleaseShard" => rule!(ADMINS),
        // A lake worker imports the new tenant of a masked copy.
        "ImportTimeline" => rule!(&[Admin, Lake]),
        "ExplainPage" => rule!(MANAGERS, Never, |r: ExplainPageRequest| shard(
            &r.shard,
            &r.timeline
        )),
        "GetRelation" => rule!(READERS, Never, |r: GetRelationRequest| timeline(&r.timeline)),
        "ListRelations" => rule!(READERS, Never, |r: ListRelationsRequest| timeline(&r.timeline)),
        "GetLsnByTime" => rule!(READERS, Never, |r: GetLsnByTimeRequest| timeline(&r.timeline)),
        "LeaseHistory" => rule!(READERS, Never, |r: LeaseHistoryRequest| shard(
            &r.shard,
            &r.timeline
        )),
        // A term fences the computes of earlier terms.
        "Basebackup" => rule!(READERS, Never, |r: BasebackupRequest| timeline(&r.timeline)
            .only_if(r.term != 0, WRITERS)),
        "GetConfiguration" => rule!(
            &[Admin, TenantAdmin, Compute, Replica],
            Never,
            |r: GetConfigurationRequest| timeline(&r.timeline)
        ),
        "PutFile" => rule!(WRITERS, Never, |r: PutFileRequest| timeline(&r.timeline)),
        // People use the controller's ChangeSettings, which is audited.
        "ChangeConfiguration" => rule!(&[Compute], Never, |r: ChangeConfigurationRequest| timeline(
            &r.timeline
        )),
        _ => return None,
    })
}

impl Call {
    fn only_if(self, applies: bool, roles: &'static [Role]) -> Call {
        Call {
            roles: applies.then_some(roles).or(self.roles),
            ..self
        }
    }

    fn with(self, details: String) -> Call {
        Call { details, ..self }
    }
}

fn about(subject: Subject) -> Call {
    Call {
        subject,
        ..Call::default()
    }
}

fn cluster() -> Call {
    about(Subject::Cluster)
}

fn visible() -> Call {
    about(Subject::Visible)
}

fn named(tenant: &str, branch: &str) -> Call {
    about(Subject::Named(tenant.to_owned(), branch.to_owned()))
}

fn listed(tenant: &str) -> Call {
    if tenant.is_empty() {
        visible()
    } else {
        named(tenant, "")
    }
}

fn endpoint(name: &str) -> Call {
    about(Subject::Endpoint(name.to_owned()))
}

fn job(name: &str) -> Call {
    about(Subject::Job(name.to_owned()))
}

/// An invalid reference is within nobody's scope.
fn timeline(wire: &Option<v1::TimelineRef>) -> Call {
    convert::timeline(wire.as_ref()).map_or_else(
        |_| cluster(),
        |(tenant, timeline)| about(Subject::Timeline(tenant, timeline)),
    )
}

fn tenant(id: &[u8]) -> Call {
    TenantId::from_slice(id).map_or_else(|_| cluster(), |tenant| about(Subject::Shared(tenant)))
}

fn shard(wire: &Option<v1::ShardRef>, timeline: &[u8]) -> Call {
    let tenant = wire
        .as_ref()
        .and_then(|shard| TenantId::from_slice(&shard.tenant).ok());
    let both = tenant.zip(TimelineId::from_slice(timeline).ok());
    both.map_or_else(cluster, |(tenant, timeline)| {
        about(Subject::Timeline(tenant, timeline))
    })
}
