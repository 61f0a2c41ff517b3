//! Commands, and what becomes of them.

use std::collections::BTreeSet;

use lakebed_types::{Generation, ImageBounds, Lsn, NodeId, ShardIdentity, ShardIndex, TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::change::Change;
use crate::name::Name;
use crate::records::RECORD_FORMAT;
pub use crate::rejection::{Rejection, RejectionKind};
use crate::replicated::TABLE_FORMAT;
use crate::retention::{Horizon, Retention};
use crate::state::{
    BASE_FORMAT, CLUSTER_FORMAT, ClusterIdentity, DecodeError, NodeRole, RECOVERY_FORMAT, decode_versioned,
};
use crate::versions::BRANCH_VERSION_FORMAT;

/// A command with the time at which it was proposed: the only clock that the state machine knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamped {
    /// Microseconds since 1970 on the proposer's clock.
    pub at_unix_micros: i64,
    /// What to do.
    pub command: Command,
}

impl Stamped {
    /// The stored form.
    pub fn encode(&self) -> Result<Vec<u8>, serde_json::Error> {
        let format = match &self.command {
            // A member of an earlier release must stop here, and not reject what the others apply.
            Command::Change(Change::Recover { state }) => [
                RECOVERY_FORMAT,
                BRANCH_VERSION_FORMAT,
                RECORD_FORMAT,
                TABLE_FORMAT,
                crate::followers::SCOPE_FORMAT,
                crate::exposure::EXPOSURE_FORMAT,
                crate::versions::POSTGRES_19_FORMAT,
            ]
            .into_iter()
            .find(|format| state.starts_with(&format!("[{format},")))
            .unwrap_or(CLUSTER_FORMAT),
            Command::Initialize { .. } | Command::Change(_) => CLUSTER_FORMAT,
            _ => BASE_FORMAT,
        };
        serde_json::to_vec(&(format, self))
    }

    /// Reads the stored form.
    pub fn decode(bytes: &[u8]) -> Result<Stamped, DecodeError> {
        decode_versioned(bytes)
    }
}

/// One change of the control plane, with every choice already made.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// A daemon started, or its address changed.
    RegisterNode {
        /// Its id.
        node: NodeId,
        /// What it does.
        role: NodeRole,
        /// `host:port` of its gRPC service.
        address: String,
        /// See [`Node::incarnation`](crate::Node::incarnation).
        incarnation: u64,
    },
    /// A safekeeper is to be emptied, or no longer: nothing new is placed on it meanwhile. What it keeps stays until it
    /// is moved.
    DrainSafekeeper {
        /// Which.
        node: NodeId,
        /// Whether it is to be emptied.
        draining: bool,
        /// It is gone for good: nobody waits for it to delete what it kept, and it cannot come back.
        #[serde(default)]
        lost: bool,
    },
    /// A tenant whose first branch is to be imported.
    CreateTenant {
        /// A fresh id.
        tenant: TenantId,
        /// Its name.
        name: Name,
        /// Name of its first branch.
        branch: Name,
        /// A fresh id for the first timeline.
        timeline: TimelineId,
        /// Pageserver of each shard.
        shards: Vec<NodeId>,
        /// Safekeepers of the first timeline.
        safekeepers: BTreeSet<NodeId>,
        /// How long history is kept.
        #[serde(default)]
        retention: Retention,
    },
    /// Changes how long a tenant's history is kept. What was given up does not come back.
    SetRetention {
        /// The tenant.
        tenant: TenantId,
        /// The new window.
        retention: Retention,
    },
    /// Changes when pages of a tenant get images.
    SetImageBounds {
        /// The tenant.
        tenant: TenantId,
        /// The new bounds.
        images: ImageBounds,
    },
    /// History of a timeline before this is given up, but for the branch points in it.
    RaiseHorizon {
        /// The tenant.
        tenant: TenantId,
        /// The timeline.
        timeline: TimelineId,
        /// Where history begins from now on.
        horizon: Horizon,
    },
    /// Every shard has the images of the first timeline.
    FinishImport {
        /// The tenant.
        tenant: TenantId,
        /// Where WAL starts.
        start_lsn: Lsn,
        /// Start of the record that ends there.
        start_last_record: Lsn,
        /// The imported cluster.
        cluster: ClusterIdentity,
        /// First LSN that may be read, when that is after the start; invalid otherwise.
        #[serde(default)]
        consistent_lsn: Lsn,
    },
    /// A branch at a record boundary of its parent.
    CreateBranch {
        /// The tenant.
        tenant: TenantId,
        /// A name that no branch of the tenant has.
        name: Name,
        /// A fresh id.
        timeline: TimelineId,
        /// Where it branches from.
        parent: TimelineId,
        /// The boundary.
        lsn: Lsn,
        /// Start of the record that ends there.
        last_record: Lsn,
        /// Who keeps it; none, in older commands: those of the parent.
        #[serde(default)]
        safekeepers: Option<BTreeSet<NodeId>>,
        /// When it may be deleted without being asked for.
        #[serde(default)]
        expires_unix_micros: Option<i64>,
    },
    /// A branch goes on from an earlier position, on a new timeline; its timeline until now gets another name.
    RestoreBranch {
        /// The tenant.
        tenant: TenantId,
        /// The branch.
        name: Name,
        /// The timeline that it has, so that a repeat is known as one.
        of: TimelineId,
        /// Name for that timeline, which no branch of the tenant has.
        keep_as: Name,
        /// A fresh id.
        timeline: TimelineId,
        /// Where the branch goes on from.
        parent: TimelineId,
        /// A boundary there.
        lsn: Lsn,
        /// Start of the record that ends there.
        last_record: Lsn,
        /// Who keeps the new timeline; none, in older commands: those of the parent.
        #[serde(default)]
        safekeepers: Option<BTreeSet<NodeId>>,
    },
    /// Gives up a branch whose time is over and that has no children. Without effect before that.
    ExpireBranch {
        /// The tenant.
        tenant: TenantId,
        /// The timeline.
        timeline: TimelineId,
    },
    /// Begins a change in which somebody joins: who does gets the WAL first, without counting.
    LetJoin {
        /// The tenant.
        tenant: TenantId,
        /// The timeline.
        timeline: TimelineId,
        /// The generation that the change starts from.
        generation: Generation,
        /// The set that is to follow.
        safekeepers: BTreeSet<NodeId>,
        /// See [`Joining::within_bytes`](crate::Joining::within_bytes).
        within_bytes: u64,
        /// See [`Joining::until_unix_micros`](crate::Joining::until_unix_micros).
        until_unix_micros: i64,
    },
    /// A proposer reports that those who join have caught up: from now on both sets must agree.
    CaughtUp {
        /// The tenant.
        tenant: TenantId,
        /// The timeline.
        timeline: TimelineId,
        /// Which attempt.
        attempt: u64,
    },
    /// The time of an attempt is over. Without effect before that.
    JoinTimedOut {
        /// The tenant.
        tenant: TenantId,
        /// The timeline.
        timeline: TimelineId,
        /// Which attempt.
        attempt: u64,
    },
    /// Begins a change in which nobody has to catch up first: from now on both sets must agree.
    ChangeSafekeepers {
        /// The tenant.
        tenant: TenantId,
        /// The timeline.
        timeline: TimelineId,
        /// The generation that the change starts from, so that a repeat is known as one.
        generation: Generation,
        /// The set that is to follow.
        safekeepers: BTreeSet<NodeId>,
    },
    /// A proposer reports that a quorum of every set has adopted this generation and holds everything committed.
    /// A joint one is followed by the new set alone; after that one, those who left delete the timeline.
    SafekeepersSettled {
        /// The tenant.
        tenant: TenantId,
        /// The timeline.
        timeline: TimelineId,
        /// What settled.
        generation: Generation,
    },
    /// Gives up a change whose new set does not stand alone yet.
    AbortSafekeeperChange {
        /// The tenant.
        tenant: TenantId,
        /// The timeline.
        timeline: TimelineId,
        /// The joint generation; while somebody catches up, the present one.
        generation: Generation,
    },
    /// A safekeeper that left confirmed that it has deleted the timeline.
    LeftSafekeeper {
        /// The tenant.
        tenant: TenantId,
        /// The timeline.
        timeline: TimelineId,
        /// Who confirmed.
        node: NodeId,
    },
    /// A safekeeper confirmed that it has the timeline, which others use already.
    CreatedOnSafekeeper {
        /// The tenant.
        tenant: TenantId,
        /// The timeline.
        timeline: TimelineId,
        /// Who confirmed.
        node: NodeId,
    },
    /// A quorum of safekeepers and every shard have the timeline.
    TimelineReady {
        /// The tenant.
        tenant: TenantId,
        /// The timeline.
        timeline: TimelineId,
        /// Safekeepers that confirmed that they have it.
        #[serde(default)]
        created_on: BTreeSet<NodeId>,
    },
    /// A branch is to have what it reads from its parent as its own, and then no parent any more.
    DetachBranch {
        /// The tenant.
        tenant: TenantId,
        /// The branch.
        name: Name,
    },
    /// Every shard has what a timeline that is being detached read from its parent, and the parent's shards have forgotten
    /// it.
    BranchDetached {
        /// The tenant.
        tenant: TenantId,
        /// The timeline.
        timeline: TimelineId,
    },
    /// Gives up a branch without children that is not the last one of its tenant.
    DeleteBranch {
        /// The tenant.
        tenant: TenantId,
        /// The branch.
        name: Name,
    },
    /// No node has the timeline any more.
    TimelineDeleted {
        /// The tenant.
        tenant: TenantId,
        /// The timeline.
        timeline: TimelineId,
    },
    /// Gives up a tenant with all its branches.
    DeleteTenant {
        /// The tenant.
        tenant: TenantId,
    },
    /// The tenant has no timeline any more.
    TenantDeleted {
        /// The tenant.
        tenant: TenantId,
    },
    /// Another pageserver becomes the owner of a shard, at the next generation.
    MoveShard {
        /// The tenant.
        tenant: TenantId,
        /// The shard.
        shard: ShardIndex,
        /// The new owner.
        to: NodeId,
    },
    /// The tenant is to have more shards, on these pageservers: a multiple of those that it has.
    SplitShards {
        /// The tenant.
        tenant: TenantId,
        /// Pageserver of each.
        shards: Vec<NodeId>,
    },
    /// The new shards have taken over, by these owners.
    SplitFinished {
        /// The tenant.
        tenant: TenantId,
        /// Generation at which the old shard 0 was retired.
        retired: Generation,
        /// Generations of the new ones.
        shards: Vec<Generation>,
    },
    /// The tenant keeps the shards that it has.
    AbortSplit {
        /// The tenant.
        tenant: TenantId,
    },
    /// A former shard has been deleted.
    ShardDropped {
        /// The tenant.
        tenant: TenantId,
        /// The shard.
        shard: ShardIdentity,
        /// At which generation; no other shard of its identity may have that one. Commands of format 2 do not say.
        #[serde(default)]
        generation: Generation,
    },
    /// Takes or extends a lease.
    AcquireLease {
        /// What is leased.
        name: Name,
        /// Who takes it.
        holder: String,
        /// For how long from the command's time on.
        micros: u32,
    },
    /// Gives a lease back before it ends.
    ReleaseLease {
        /// What was leased.
        name: Name,
        /// Who held it.
        holder: String,
    },
    /// Gives the cluster its identity and raises the state to format 4, once every node can work with that.
    Initialize {
        /// A fresh ID.
        cluster: String,
    },
    /// A command of format 4. It must not be proposed before [`Command::Initialize`] is applied.
    Change(Change),
}

/// A command that was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The state changed.
    Applied,
    /// The state was already so: a repeated command.
    Unchanged,
}
