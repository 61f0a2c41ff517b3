//! The commands of format 4.

use std::collections::BTreeSet;

use lakebed_types::{Generation, NodeId, ShardIdentity, ShardIndex, TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::access::{AuditChange, TokenChange};
use crate::cluster::Member;
use crate::command::Command;
use crate::encryption::EncryptionChange;
use crate::endpoint::EndpointChange;
use crate::lake::LakeChange;
use crate::name::Name;
use crate::state::{Evacuation, RequestTag};

/// A command that needs an initialized cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Records the object store in which the state is backed up.
    SetStore {
        /// Its address.
        store: String,
    },
    /// Records or forgets a controller.
    SetController {
        /// Its ID.
        id: u64,
        /// None forgets it.
        member: Option<Member>,
    },
    /// Replaces the data by a recovered state. The Raft group and its members stay.
    Recover {
        /// The encoded state, of a later epoch; or see [`Change::recover_tenants`].
        state: String,
    },
    /// Raises every shard's generation above any that a lost tail of the log can have issued.
    SkipGenerations,
    /// Records a node's zone.
    SetZone {
        /// The node.
        node: NodeId,
        /// Empty for none.
        zone: String,
    },
    /// Starts or stops emptying a node.
    Evacuate {
        /// The node.
        node: NodeId,
        /// None stops it.
        evacuation: Option<Evacuation>,
    },
    /// Forgets a decommissioned node that holds nothing.
    RemoveNode {
        /// The node.
        node: NodeId,
    },
    /// Starts or ends a rebalance. Starting one unpins all tenants.
    SetRebalancing {
        /// Whether it is in progress.
        rebalancing: bool,
    },
    /// Sets whether a tenant's shards have secondaries.
    SetSecondaries {
        /// The tenant.
        tenant: TenantId,
        /// Whether they do.
        wanted: bool,
    },
    /// Moves shards. A move whose shard has changed since it was planned is skipped.
    MoveShards {
        /// The moves.
        moves: Vec<ShardMove>,
    },
    /// Assigns secondaries.
    PlaceSecondaries {
        /// Tenant, shard and pageserver; none removes the secondary.
        secondaries: Vec<(TenantId, ShardIndex, Option<NodeId>)>,
    },
    /// As [`Command::LetJoin`], decided by the controllers: it does not pin the timeline.
    ReplaceSafekeeper {
        /// The tenant.
        tenant: TenantId,
        /// The timeline.
        timeline: TimelineId,
        /// The generation that the change starts from.
        generation: Generation,
        /// The set that is to follow.
        safekeepers: BTreeSet<NodeId>,
    },
    /// Sets whether a tenant or branch may be deleted.
    Protect {
        /// The tenant.
        tenant: TenantId,
        /// None means the tenant itself.
        branch: Option<Name>,
        /// Whether deletion is refused.
        protected: bool,
    },
    /// Deletes a tenant but keeps its data for a grace period.
    SoftDeleteTenant {
        /// The tenant.
        tenant: TenantId,
        /// End of the grace period.
        purge_unix_micros: i64,
    },
    /// Deletes a branch but keeps its data for a grace period.
    SoftDeleteBranch {
        /// The tenant.
        tenant: TenantId,
        /// Its timeline.
        timeline: TimelineId,
        /// End of the grace period.
        purge_unix_micros: i64,
    },
    /// Restores a tenant in its grace period.
    UndeleteTenant {
        /// The tenant.
        tenant: TenantId,
        /// Its name from now on.
        name: Name,
    },
    /// Restores a branch in its grace period.
    UndeleteBranch {
        /// The tenant.
        tenant: TenantId,
        /// Its timeline.
        timeline: TimelineId,
        /// Its name from now on.
        name: Name,
    },
    /// Ends the grace period of a deleted tenant or branch.
    Purge {
        /// The tenant.
        tenant: TenantId,
        /// None means the tenant itself.
        timeline: Option<TimelineId>,
        /// The end that the proposer saw, so that a restore and a new deletion in between void this command.
        purge_unix_micros: i64,
    },
    /// Changes keys or tokens.
    Token(TokenChange),
    /// Changes the audit log.
    Audit(AuditChange),
    /// Changes endpoints.
    Endpoint(EndpointChange),
    /// Changes lake jobs.
    Lake(LakeChange),
    /// Changes the encryption of a tenant.
    Encryption(EncryptionChange),
    /// Resets a branch to a position of another.
    ResetBranch {
        /// A [`Command::RestoreBranch`].
        restore: Box<Command>,
        /// Delete the previous state, unless it is protected or has children.
        discard: bool,
        /// End of the grace period of that deletion; none for no grace period.
        purge_unix_micros: Option<i64>,
    },
    /// A [`Command::CreateBranch`] or [`Command::RestoreBranch`] that takes effect once for its tag.
    Tagged {
        /// The client's ID for it.
        tag: RequestTag,
        /// The command.
        command: Box<Command>,
    },
}

/// A new owner for a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShardMove {
    /// The tenant.
    pub tenant: TenantId,
    /// The shard: in force, of a split, or being deleted.
    pub shard: ShardIdentity,
    /// Its owner when the move was planned.
    pub from: NodeId,
    /// The new owner.
    pub to: NodeId,
}

impl From<Change> for Command {
    fn from(change: Change) -> Command {
        Command::Change(change)
    }
}
