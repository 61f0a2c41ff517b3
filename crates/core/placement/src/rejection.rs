//! Why a command is refused.

use std::collections::BTreeSet;

use lakebed_types::{Generation, Lsn, NodeId, ShardIndex, TimelineId};

use crate::endpoint::EndpointName;
use crate::lake::LakeRejection;
use crate::name::Name;
use crate::state::{NodeRole, TenantState, TimelineState};

/// Why a command was refused. The state is as before, and a repeat gives the same answer until something else changes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// There is no such tenant.
    #[error("there is no tenant '{0}'")]
    NoTenant(String),
    /// There is no such branch.
    #[error("tenant '{tenant}' has no branch '{branch}'")]
    NoBranch {
        /// The tenant's name.
        tenant: Name,
        /// The branch.
        branch: String,
    },
    /// There is no such timeline.
    #[error("there is no timeline {0}")]
    NoTimeline(TimelineId),
    /// There is no such shard.
    #[error("the tenant has no shard {0}")]
    NoShard(ShardIndex),
    /// Another split is under way.
    #[error(
        "the tenant is being split into {0} shards: wait for the split to finish, or abort it with `lakebed tenant \
         split NAME --abort`"
    )]
    SplitUnderWay(usize),
    /// Pages of a shard could go to more than the new ones that are a part of it.
    #[error(
        "the tenant has {now} shards; the new count must be a larger multiple of {now}, up to {}, and {wanted} is not",
        lakebed_types::ShardCount::MAX
    )]
    NoMultiple {
        /// Shards that it has.
        now: usize,
        /// Shards that were asked for.
        wanted: usize,
    },
    /// Shards of that count are being deleted.
    #[error("data from an earlier split into {0} shards is still being deleted; try again in a moment")]
    StillDropping(usize),
    /// A placement names a node that is not registered in that role.
    #[error("node {node} is not registered as a {}", role_name(*.role))]
    NoNode {
        /// The node.
        node: NodeId,
        /// The role it should have.
        role: NodeRole,
    },
    /// Something new would be placed on a safekeeper that is being emptied.
    #[error(
        "safekeeper {0} is being decommissioned and accepts no new timelines; `lakebed safekeeper decommission {0} \
         --undo` reverses that"
    )]
    Draining(NodeId),
    /// A safekeeper that was given up for good is to be used again.
    #[error(
        "safekeeper {0} was decommissioned as lost and cannot rejoin: start a new one, with a new id on an empty \
         data directory"
    )]
    Lost(NodeId),
    /// A node changed its role.
    #[error("node id {node} belongs to the {} at {address}; give this node another id", role_name(*.role))]
    NodeIdTaken {
        /// The id.
        node: NodeId,
        /// Role of its owner.
        role: NodeRole,
        /// Address of its owner.
        address: String,
    },
    /// A safekeeper came back with another data directory.
    #[error(
        "safekeeper {0} registered with another data directory, so it lacks the WAL it had acknowledged; start it \
         on its former directory, or as a new safekeeper with a new id"
    )]
    SafekeeperLostItsDisk(NodeId),
    /// A tenant of that name exists.
    #[error("tenant '{0}' already exists")]
    TenantExists(Name),
    /// A branch of that name exists.
    #[error("branch '{0}' already exists")]
    BranchExists(Name),
    /// An id that was drawn is in use.
    #[error("the id drawn for a new object is already in use; try again")]
    IdTaken,
    /// The tenant is not in the state that this needs.
    #[error("tenant '{name}' is {state:?}")]
    TenantIs {
        /// The tenant's name.
        name: Name,
        /// Its state.
        state: TenantState,
    },
    /// The timeline is not in the state that this needs.
    #[error("timeline {timeline} is {state:?}")]
    TimelineIs {
        /// The timeline.
        timeline: TimelineId,
        /// Its state.
        state: TimelineState,
    },
    /// The branch has children.
    #[error(
        "branch '{branch}' cannot be deleted while other branches start from it: {}; `lakebed branch detach CHILD` makes \
         such a branch independent of it, and `lakebed branch delete {branch} --keep-children` deletes it without a copy",
        .children.join(", ")
    )]
    HasChildren {
        /// The branch.
        branch: Name,
        /// Names of its children.
        children: Vec<String>,
    },
    /// The last branch goes only with its tenant.
    #[error("'{0}' is the only branch of its tenant: delete the tenant instead")]
    LastBranch(Name),
    /// A timeline with a parent was reported as detached, and nobody asked for that.
    #[error("timeline {0} is not being detached")]
    NotDetaching(TimelineId),
    /// A branch point before the start of the parent's own WAL.
    #[error("{lsn} is before {start}, where the parent starts")]
    BeforeParent {
        /// The branch point.
        lsn: Lsn,
        /// The parent's start.
        start: Lsn,
    },
    /// A branch point in history that is given up.
    #[error("{lsn} is older than the retained history of this branch, which begins at {horizon}")]
    NotKept {
        /// The branch point.
        lsn: Lsn,
        /// Where history begins.
        horizon: Lsn,
    },
    /// A branch is there longer.
    #[error("timeline {0} has not expired")]
    NotExpired(TimelineId),
    /// The branch has another timeline than was meant.
    #[error("branch '{0}' was restored or reset concurrently; check its state and try again")]
    OtherTimeline(Name),
    /// A branch point inside a base backup, where pages are of different moments.
    #[error(
        "{lsn} is before {consistent}, the end of the base backup that this branch was made of: there is no consistent \
         state before it"
    )]
    NotConsistent {
        /// The branch point.
        lsn: Lsn,
        /// The first LSN that will do.
        consistent: Lsn,
    },
    /// The import was finished with other values, or what it made was deleted since.
    #[error(
        "the import of tenant '{0}' was already finished with other values, or its first branch was deleted since"
    )]
    ImportDiffers(Name),
    /// Not everything has been removed yet.
    #[error("other objects still depend on it")]
    NotEmpty,
    /// A change of safekeepers is under way, or another one was begun since.
    #[error("the membership change to generation {0} is in progress: finish or abort that change first")]
    ChangeUnderWay(Generation),
    /// A command about a generation that is no longer, or not yet, the present one.
    #[error("the current safekeeper membership is generation {0}")]
    OtherGeneration(Generation),
    /// Somebody catches up in order to join.
    #[error("safekeepers {} are catching up as learners: finish or abort that change first", numbers(.0))]
    Joining(BTreeSet<NodeId>),
    /// The attempt to let somebody join is over, or another one was begun since.
    #[error("this attempt to add safekeepers has ended or was superseded")]
    OtherAttempt,
    /// The time of an attempt is not over.
    #[error("the learners' catch-up timeout has not expired")]
    TimeLeft,
    /// A former member still has the timeline.
    #[error("safekeeper {0} has not yet deleted its old copy of this timeline")]
    StillLeaving(NodeId),
    /// Somebody else holds the lease.
    #[error("'{name}' is held by '{holder}'")]
    LeaseHeld {
        /// What is leased.
        name: Name,
        /// By whom.
        holder: String,
    },
    /// The state still has the format of the previous release.
    #[error("this needs every node to run the new release; `lakebed status` lists those that do not yet")]
    UpgradeIncomplete,
    /// There is no such node.
    #[error("there is no safekeeper or pageserver {0}")]
    UnknownNode(NodeId),
    /// A shard would be placed on a pageserver that is being drained.
    #[error(
        "pageserver {0} is being drained and accepts no shards; `lakebed node drain {0} --undo` reverses that"
    )]
    DrainingPageserver(NodeId),
    /// The tenant is protected from deletion.
    #[error("tenant '{0}' is protected from deletion; `lakebed tenant protect {0} --off` allows it")]
    TenantProtected(Name),
    /// The branch is protected from deletion.
    #[error(
        "branch '{tenant}/{branch}' is protected from deletion; `lakebed branch protect {tenant}/{branch} --off` allows it"
    )]
    BranchProtected {
        /// The tenant's name.
        tenant: Name,
        /// The branch.
        branch: Name,
    },
    /// Nothing of that name is in its grace period.
    #[error(
        "no deleted {what} '{name}' can be restored; `lakebed {what} list --deleted` shows those that can"
    )]
    NotRestorable {
        /// `tenant` or `branch`.
        what: &'static str,
        /// Its name or ID.
        name: String,
    },
    /// The parent of a branch is deleted.
    #[error("the parent branch '{0}' is deleted; undelete it first")]
    ParentDeleted(Name),
    /// There is no such endpoint.
    #[error("there is no endpoint '{0}'; `lakebed endpoint list` shows the names")]
    NoEndpoint(EndpointName),
    /// The name of an endpoint is taken.
    #[error("endpoint '{0}' already exists")]
    EndpointExists(EndpointName),
    /// A branch would get a second primary endpoint.
    #[error(
        "branch '{branch}' already has the primary endpoint '{endpoint}'; change or delete that, or add a replica"
    )]
    HasPrimary {
        /// The branch.
        branch: Name,
        /// Its primary.
        endpoint: EndpointName,
    },
    /// The options of an endpoint were changed by another request.
    #[error("endpoint '{0}' was changed by another request; try again")]
    EndpointChanged(EndpointName),
    /// A tenant would get a second key.
    #[error("tenant '{0}' is already encrypted under another key; `lakebed tenant rotate-key` changes it")]
    Encrypted(Name),
    /// A tenant has no key.
    #[error("tenant '{0}' is not encrypted; `lakebed tenant encrypt` encrypts it")]
    NotEncrypted(Name),
    /// Two rotations overlapped.
    #[error("the key was rotated by another request; try again")]
    KeyChanged,
    /// A change of lake jobs is refused.
    #[error("{0}")]
    Lake(LakeRejection),
    /// A value outside its range.
    #[error("{0}")]
    Invalid(&'static str),
}

fn numbers(nodes: &BTreeSet<NodeId>) -> String {
    let texts: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    texts.join(", ")
}

fn role_name(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Safekeeper => "safekeeper",
        NodeRole::Pageserver => "pageserver",
    }
}

/// What a caller can do about a rejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectionKind {
    /// Name something that exists.
    NotFound,
    /// Choose another name.
    AlreadyExists,
    /// Change the state of something else first.
    Precondition,
    /// Correct the request.
    Invalid,
}

impl Rejection {
    /// What the caller can do about it.
    pub fn kind(&self) -> RejectionKind {
        use Rejection::*;
        match self {
            NoTenant(_)
            | NoBranch { .. }
            | NoTimeline(_)
            | NoEndpoint(_)
            | NoShard(_)
            | UnknownNode(_)
            | NotRestorable { .. }
            | Lake(LakeRejection::NoJob(_)) => RejectionKind::NotFound,
            Lake(
                LakeRejection::Exists(_) | LakeRejection::SameTarget { .. } | LakeRejection::TenantExists(_),
            ) => RejectionKind::AlreadyExists,
            TenantExists(_) | BranchExists(_) | EndpointExists(_) | HasPrimary { .. } | IdTaken => {
                RejectionKind::AlreadyExists
            }
            Invalid(_) | BeforeParent { .. } | NotKept { .. } | NoMultiple { .. } => RejectionKind::Invalid,
            NoNode { .. }
            | Draining(_)
            | EndpointChanged(_)
            | Encrypted(_)
            | NotEncrypted(_)
            | KeyChanged
            | Lake(_)
            | UpgradeIncomplete
            | DrainingPageserver(_)
            | TenantProtected(_)
            | BranchProtected { .. }
            | ParentDeleted(_)
            | Lost(_)
            | SplitUnderWay(_)
            | StillDropping(_)
            | NodeIdTaken { .. }
            | SafekeeperLostItsDisk(_)
            | TenantIs { .. }
            | TimelineIs { .. }
            | HasChildren { .. }
            | LastBranch(_)
            | NotDetaching(_)
            | NotConsistent { .. }
            | NotExpired(_)
            | OtherTimeline(_)
            | ImportDiffers(_)
            | NotEmpty
            | ChangeUnderWay(_)
            | OtherGeneration(_)
            | Joining(_)
            | OtherAttempt
            | TimeLeft
            | StillLeaving(_)
            | LeaseHeld { .. } => RejectionKind::Precondition,
        }
    }
}
