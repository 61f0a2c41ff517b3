//! The access rules. Those of the controller come from [`operations`](super::operations). Controllers may make every call.

use lakebed_auth::Role::{
    self, Admin, Agent, Compute, Gateway, Lake, Pageserver, Replica, Safekeeper, TenantAdmin, Viewer,
};
use lakebed_types::{TenantId, TimelineId};
use prost::Message;
use tonic::Status;

use super::details::{Shown, control, key, new_endpoint, options, settings, token_id};
use super::{Audit, Call, Forwarding, Rule, Subject};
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

macro_rules! define_rpc {
    ($($service:ident {$(
        $rpc:ident($request:ident) -> $response:ident
        { $forwarding:ident, $roles:expr $(, $audit:ident, |$r:ident| $call:expr $(, $field:ident)*)? }
    )*})*) => {
        /// An operation of the controller. `proto/controller.proto` describes each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        #[allow(missing_docs)]
        pub enum Rpc { $($($rpc,)*)* }

        impl Rpc {
            /// The operation at a path such as `/lakebed.v1.Controller/GetTenant`.
            pub fn from_path(path: &str) -> Option<Rpc> {
                match path.strip_prefix("/lakebed.v1.")?.split_once('/')? {
                    $($((stringify!($service), stringify!($rpc)) => Some(Rpc::$rpc),)*)*
                    _ => None,
                }
            }

            /// Who may call it, and what is audited.
            pub fn rule(self) -> Rule {
                match self {
                    $($(Rpc::$rpc => rule!($roles $(, $audit, |$r: $request| $call $(, $field)*)?),)*)*
                }
            }

            /// How a follower handles it.
            pub fn forwarding(self) -> Forwarding {
                match self { $($(Rpc::$rpc => Forwarding::$forwarding,)*)* }
            }
        }
    };
}

crate::controller_operations!(define_rpc);

/// The rule for a path such as `/lakebed.v1.Controller/GetTenant`.
pub fn rule(path: &str) -> Option<Rule> {
    match path.strip_prefix("/lakebed.v1.")?.split_once('/')? {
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
        ("ReaderProbes", "ProbeReader") => Some(rule!(TUNNELS)),
        ("FeedSteps", "RunFeedStep")
        | ("FeedTasks", "RunScopedStep" | "TryCutOver" | "EndLockouts" | "CloseWayBack") => {
            Some(rule!(CONTROLLERS))
        }
        ("Meters", "ReadMeter") | ("ShardInventories", "GetShardInventory") => Some(rule!(CONTROLLERS)),
        ("TimelineTrims", "TrimTimeline") | ("ReplayLimits", "LimitReplay") => Some(rule!(CONTROLLERS)),
        ("Agent", "Attach" | "GetVerifier") | ("PoolSlots", "SharePools") | ("PoolLogins", "CheckLogin") => {
            Some(rule!(TUNNELS))
        }
        ("Agent", "Control" | "InspectCompute") | ("Raft", "Deliver") => Some(rule!(CONTROLLERS)),
        ("ComputeRestarts", "ReplaceCompute") | ("ComputeLogs", "ReadComputeLog") => Some(rule!(CONTROLLERS)),
        ("BranchLogins", "PrepareLogin") | ("TokenTasks", "ConfirmRevocations" | "YieldCompute") => {
            Some(rule!(CONTROLLERS))
        }
        ("Standbys", "KeepWarm" | "SaveHotPages") | ("Witness", "GetWriterSilence") => {
            Some(rule!(CONTROLLERS))
        }
        ("ComputeLimits", "InspectLimits") => Some(rule!(CONTROLLERS)),
        ("ComputeSessions", "CollectSessions") => Some(rule!(CONTROLLERS)),
        ("ComputeSessions", "ReportSessions") => Some(rule!(TUNNELS)),
        ("ComputePlatforms", "RunPlatformStep") => Some(rule!(CONTROLLERS)),
        ("ComputeUsage", "GetUsage") | ("SettingChecks", "CheckSettings") => Some(rule!(CONTROLLERS)),
        ("EndpointPasswords", "SavePasswords" | "ApplyPasswords") => Some(rule!(CONTROLLERS)),
        ("SizeHistories", "GetSizeHistory") => Some(rule!(CONTROLLERS)),
        ("HostLoads", "GetHostLoad") | ("ShardLoads", "ListShardLoads") => Some(rule!(CONTROLLERS)),
        // `lakebed recover` delivers keys.
        ("TenantKeys", "SetTenantKeys") => Some(rule!(ADMINS)),
        ("TenantKeys", "TryTenantKey") => Some(rule!(CONTROLLERS)),
        ("TenantKeys", "GetKeyCondition") => Some(rule!(READERS, Never, |r: GetKeyConditionRequest| tenant(
            &r.tenant
        ))),
        ("UpgradeSteps", "FindBinaries" | "RunUpgrade" | "PauseCompute" | "AnalyzeMissing") => {
            Some(rule!(CONTROLLERS))
        }
        ("Supervisor", "StartCompute" | "StopCompute" | "ListComputes") => Some(rule!(ADMINS)),
        _ => Rpc::from_path(path).map(Rpc::rule),
    }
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
        // For `lakebed recover` and `lakebed tenant create`.
        "ListShards" | "ReleaseShard" => rule!(ADMINS),
        // A lake worker imports the new tenant of a masked copy, and an agent an upgraded branch.
        "ImportTimeline" => rule!(&[Admin, Lake, Agent]),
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
