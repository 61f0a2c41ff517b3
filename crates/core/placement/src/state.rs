//! What the controllers remember: nodes, tenants, branches, timelines, placement and leases.
//!
//! A state is only ever changed by [`State::apply`](crate::apply). It is stored as JSON inside a raft snapshot, with
//! [`FORMAT`] in front: a controller refuses a newer one with a clear error instead of misreading it.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{
    Generation, ImageBounds, Lsn, NodeId, PgVersion, ShardCount, ShardIdentity, ShardIndex, TenantId,
    TimelineId,
};
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::encryption::Encryption;
use crate::endpoint::{Endpoint, EndpointName};
use crate::name::Name;
use crate::recovery::{aftermath, relocation};
use crate::replicated::Replicated;
use crate::retention::{Horizon, Retention};

/// Version of the stored form of [`State`] and of commands. A member that does not know a new one stops, and does not guess.
/// 2: [`Command::TimelineReady`](crate::Command::TimelineReady) names safekeepers, and tenants have bounds of images.
/// 3: safekeepers may be lost, and [`Command::ShardDropped`](crate::Command::ShardDropped) names a generation.
/// 4: [`State::cluster`] and everything that needs it: zones, members, deletions that can be undone, endpoints.
/// 5: generations that name an epoch, and the leases of [`aftermath`]. Only a recovery introduces them.
/// 6: [`TenantUpdate`](crate::entry::TenantUpdate), only in the log.
/// 7: [branches of another Postgres version](crate::versions). A state has it only while one exists.
/// 8: [records](crate::records) and permanent drains. A state keeps it from their first use.
/// 9: [tables](crate::replicated) beside the state, also kept from their first use.
/// 10: a follower's [scope](crate::followers::Scope) or an [adoption](crate::operation::Adoption), likewise.
/// 11: the [exposure](crate::exposure) of timelines to branch tokens, likewise.
/// 12: clusters of Postgres 19, likewise. A build without that feature does not read it.
pub const FORMAT: u32 = match PgVersion::NEWEST.major() {
    ..=18 => crate::exposure::EXPOSURE_FORMAT,
    _ => crate::versions::POSTGRES_19_FORMAT,
};
/// The format of a recovered cluster.
pub(crate) const RECOVERY_FORMAT: u32 = 5;
/// The format of an initialized cluster until it is recovered.
pub(crate) const CLUSTER_FORMAT: u32 = 4;
/// The format that is written until [`Command::Initialize`](crate::Command::Initialize), so that an upgrade can be rolled back.
pub const BASE_FORMAT: u32 = 3;

/// What the control plane knows, apart from its [tables](crate::replicated).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The highest time that a command carried, in microseconds since 1970. Leases expire by it.
    pub clock_unix_micros: i64,
    /// Registered safekeepers and pageservers.
    pub nodes: BTreeMap<NodeId, Node>,
    /// Tenants by id; names are unique among them.
    pub tenants: BTreeMap<TenantId, Tenant>,
    /// Names that somebody holds for a limited time.
    pub leases: BTreeMap<Name, Lease>,
    /// Absent while the state has [`BASE_FORMAT`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Cluster>,
}

/// Fields of format 4 are left out while unset, so that a state of [`BASE_FORMAT`] is written as it always was.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A registered daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// What it does.
    pub role: NodeRole,
    /// `host:port` of its gRPC service. Empty: another node has registered there since, or it is lost.
    pub address: String,
    /// Safekeeper: drawn once, when its data directory was made; another one means that its WAL is lost.
    /// Pageserver: drawn at each start; another one fences what the former process still does.
    pub incarnation: u64,
    /// Nothing new is placed on it.
    #[serde(default)]
    pub draining: bool,
    /// Safekeeper: it is gone for good, and must not come back under this id. It has no address, and is draining.
    #[serde(default)]
    pub lost: bool,
    /// Its failure domain; empty if it has none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub zone: String,
    /// The controllers move everything off it. It is draining too.
    #[serde(default, skip_serializing_if = "is_default")]
    pub evacuation: Option<Evacuation>,
}

/// Why a node is being emptied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Evacuation {
    /// It stays registered.
    Drain,
    /// It is forgotten once it is empty and has stopped.
    Decommission,
}

/// What a node does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeRole {
    /// A Paxos acceptor of WAL.
    Safekeeper,
    /// An owner of shards.
    Pageserver,
}

/// One customer's Postgres clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenant {
    /// Unique among tenants.
    pub name: Name,
    /// Where it is in its life.
    pub state: TenantState,
    /// The cluster that it was created from, known once the import is finished. For a branch, see [`State::cluster_of`].
    pub cluster: Option<ClusterIdentity>,
    /// Owner of each shard, by shard index. Never empty, at most [`ShardCount::MAX`].
    pub shards: Vec<ShardPlacement>,
    /// Shards that are being made to take the place of [`shards`](Self::shards), by index; their number is a multiple of
    /// that. Empty: none.
    #[serde(default)]
    pub split: Vec<ShardPlacement>,
    /// Shards that are to be deleted: others have taken their place, or a split was called off.
    #[serde(default)]
    pub former: Vec<FormerShard>,
    /// The highest generation of splits that were called off, and of shards that were deleted: none is used again.
    #[serde(default)]
    pub split_generation: Generation,
    /// Branch names. A timeline that is being deleted has none.
    pub branches: BTreeMap<Name, TimelineId>,
    /// Timelines by id.
    pub timelines: BTreeMap<TimelineId, Timeline>,
    /// How long history is kept. What was stored before there was this field keeps all.
    #[serde(default)]
    pub retention: Retention,
    /// When its pages get images.
    #[serde(default)]
    pub images: ImageBounds,
    /// Deletion is refused.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protected: bool,
    /// It is deleted and its name is free, but it can be restored until this time, in microseconds since 1970.
    #[serde(default, skip_serializing_if = "is_default")]
    pub purge_unix_micros: Option<i64>,
    /// An operator has moved a shard, so only failures and drains move its shards automatically.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pinned: bool,
    /// The pageservers that keep the hot layers of its shards. None: the tenant wants no secondaries.
    #[serde(default, skip_serializing_if = "is_default")]
    pub secondaries: Option<BTreeMap<ShardIndex, NodeId>>,
    /// None: its data is stored as plaintext.
    #[serde(default, skip_serializing_if = "is_default")]
    pub encryption: Option<Encryption>,
}

/// Life of a tenant, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TenantState {
    /// A client is to send the output of `initdb` to the shards.
    Importing,
    /// Its first branch can be used.
    Active,
    /// Its timelines are being removed from the nodes.
    Deleting,
}

/// Which Postgres cluster the WAL belongs to; it never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterIdentity {
    /// From the control file.
    pub system_identifier: u64,
    /// The major version.
    pub postgres_major: PgVersion,
    /// A power of two, 1 MiB to 1 GiB.
    pub wal_segment_bytes: u32,
    /// Its pages carry checksums. What was stored before there was this field is of clusters without.
    #[serde(default)]
    pub data_checksums: bool,
}

/// Who owns a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardPlacement {
    /// A pageserver.
    pub node: NodeId,
    /// Rises with every change of owner and with every restart of it.
    pub generation: Generation,
}

/// A shard that is to be deleted, with its last owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerShard {
    /// Which.
    pub shard: ShardIdentity,
    /// Who had it.
    pub placement: ShardPlacement,
}

/// A history of WAL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    /// Where it is in its life.
    pub state: TimelineState,
    /// The timeline it branches from, at [`State::branch_lsn`]. None: the tenant's first one, or detached.
    pub parent: Option<TimelineId>,
    /// Shards copy what it reads from its parent. Once all have it, it has no parent any more.
    #[serde(default)]
    pub detaching: bool,
    /// Where its own WAL starts, always a record boundary; while importing, the branch point or invalid.
    pub start_lsn: Lsn,
    /// Start of the record that ends at `start_lsn`: the `xl_prev` of the first record.
    pub start_last_record: Lsn,
    /// First LSN at which it may be read or branched, when that is after `start_lsn`: the end of the base backup of a
    /// running server that it was made of. Invalid otherwise.
    #[serde(default)]
    pub consistent_lsn: Lsn,
    /// Who must agree on its WAL.
    pub safekeepers: SafekeeperSet,
    /// Safekeepers that confirmed its creation. Never asked again: one that lost its disk must not come back empty.
    pub created_on: BTreeSet<NodeId>,
    /// The generation of the safekeepers that is known to be in force; invalid until the first change of them.
    #[serde(default)]
    pub settled_generation: Generation,
    /// Former members, and those of changes that were given up. Once the present generation has settled they are told
    /// to delete the timeline; until they confirmed it they cannot come back, which they may only do empty.
    #[serde(default)]
    pub leaving: BTreeSet<NodeId>,
    /// Who is to join, and has not caught up yet: the change has not begun.
    #[serde(default)]
    pub joining: Option<Joining>,
    /// Number of the last attempt to let somebody join; 0 before the first.
    #[serde(default)]
    pub attempts: u64,
    /// The attempt that was given up because its time was over, until another is made. For people.
    #[serde(default)]
    pub timed_out: Option<Joining>,
    /// When it was created, in microseconds since 1970.
    pub created_unix_micros: i64,
    /// Below this LSN nothing of its own history is promised but branch points that there are. Invalid: all is kept.
    #[serde(default)]
    pub horizon: Horizon,
    /// When it may be deleted without being asked for, in microseconds since 1970.
    #[serde(default)]
    pub expires_unix_micros: Option<i64>,
    /// Deletion and expiry are refused.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protected: bool,
    /// Its branch is deleted, but the nodes keep it so that it can be restored, or [for its descendants](Self::is_retained).
    #[serde(default, skip_serializing_if = "is_default")]
    pub deleted: Option<DeletedBranch>,
    /// An operator has chosen its safekeepers, so only failures and drains change them automatically.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pinned: bool,
    /// Identifies retries of the request that created it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub request: Option<RequestTag>,
    /// Its endpoints.
    #[serde(default, skip_serializing_if = "is_default")]
    pub endpoints: BTreeMap<EndpointName, Endpoint>,
}

/// A deleted branch whose timeline the nodes keep.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedBranch {
    /// The name that it had.
    pub name: Name,
    /// When the grace period ends, in microseconds since 1970. 0: the branch is purged.
    pub purge_unix_micros: i64,
}

/// A client's ID for a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestTag {
    /// Chosen by the client.
    pub id: String,
    /// Checksum of the arguments, to detect an ID that is reused for another request.
    pub arguments: u32,
    /// For a restore, the timeline that the branch had before.
    pub replaced: Option<TimelineId>,
}

/// A change of safekeepers that waits until those who join have caught up. They are *learners* meanwhile: they get the WAL
/// and count for nothing, so no commit waits for them, and no generation is needed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joining {
    /// Rises with every attempt, so that what is reported of an earlier one is known as such.
    pub attempt: u64,
    /// The set that is to follow.
    pub safekeepers: BTreeSet<NodeId>,
    /// A learner has caught up when it lacks at most this of what is committed, in bytes.
    pub within_bytes: u64,
    /// When the attempt is given up, on [`State::clock_unix_micros`].
    pub until_unix_micros: i64,
}

/// Generation of the safekeepers of a timeline that never changed.
const FIRST_GENERATION: Generation = Generation(1);

impl Timeline {
    /// Whether its branch is deleted and can still be undeleted.
    pub fn is_restorable(&self) -> bool {
        self.state != TimelineState::Deleting && self.deleted.is_some() && !self.is_retained()
    }

    /// Whether its branch is purged, and it [stays only for its descendants](crate::ancestry).
    pub fn is_retained(&self) -> bool {
        self.state != TimelineState::Deleting
            && self
                .deleted
                .as_ref()
                .is_some_and(|deleted| deleted.purge_unix_micros == 0)
    }

    /// Whether the present generation of its safekeepers is known to be in force: a quorum of every set has it. The
    /// first one is from the beginning.
    pub fn has_settled(&self) -> bool {
        let generation = self.safekeepers.generation;
        generation == FIRST_GENERATION || self.settled_generation == generation
    }

    /// Who is to join and does not count yet.
    pub fn learners(&self) -> BTreeSet<NodeId> {
        let joining = self.joining.as_ref();
        joining.map_or_else(BTreeSet::new, |joining| {
            &joining.safekeepers - &self.safekeepers.members()
        })
    }

    /// Whether a change of its safekeepers is in progress, which needs a proposer to finish.
    pub fn is_changing(&self) -> bool {
        self.joining.is_some() || self.safekeepers.next.is_some() || !self.has_settled()
    }

    /// Every safekeeper that is to have it: members and learners.
    pub fn keepers(&self) -> BTreeSet<NodeId> {
        &self.safekeepers.members() | &self.learners()
    }
}

/// Life of a timeline, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TimelineState {
    /// Its first images are being sent.
    Importing,
    /// Safekeepers and shards are being told about it.
    Creating,
    /// Can be used.
    Active,
    /// Being removed from the nodes; its name is free already.
    Deleting,
}

/// The safekeepers that must agree; with `next`, both sets must.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SafekeeperSet {
    /// Rises with every change.
    pub generation: Generation,
    /// The set in force.
    pub current: BTreeSet<NodeId>,
    /// The set that is to follow, while a change is under way.
    pub next: Option<BTreeSet<NodeId>>,
}

impl SafekeeperSet {
    /// Whether the nodes for which `agrees` holds are a majority of every set. An empty set has no majority.
    pub fn is_quorum(&self, agrees: impl Fn(NodeId) -> bool) -> bool {
        let majority = |set: &BTreeSet<NodeId>| set.iter().filter(|n| agrees(**n)).count() * 2 > set.len();
        majority(&self.current) && self.next.as_ref().is_none_or(majority)
    }

    /// Half-way through a change the set that is to follow, else the one in force.
    pub fn to_stay(&self) -> &BTreeSet<NodeId> {
        self.next.as_ref().unwrap_or(&self.current)
    }

    /// The nodes of both sets, each once.
    pub fn members(&self) -> BTreeSet<NodeId> {
        self.current
            .iter()
            .chain(self.next.iter().flatten())
            .copied()
            .collect()
    }
}

/// A name that somebody holds for a limited time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Who holds it: any text that the holder can repeat.
    pub holder: String,
    /// When it is free again, on [`State::clock_unix_micros`].
    pub expires_unix_micros: i64,
}

pub(crate) fn identified(
    shards: &[ShardPlacement],
) -> impl Iterator<Item = (ShardIdentity, ShardPlacement)> + '_ {
    let count = u8::try_from(shards.len()).ok().and_then(ShardCount::new);
    let identified = move |(index, placed): (ShardIndex, &ShardPlacement)| {
        let shard = count.and_then(|count| ShardIdentity::new(index, count));
        shard.map(|shard| (shard, *placed))
    };
    (0..).zip(shards).filter_map(identified)
}

impl Tenant {
    /// Whether one of its timelines is being filled. That would have to start over if a shard moved.
    pub fn has_import(&self) -> bool {
        self.state == TenantState::Importing
            || self
                .timelines
                .values()
                .any(|it| it.state == TimelineState::Importing)
    }

    /// Number of shards.
    pub fn shard_count(&self) -> Option<ShardCount> {
        u8::try_from(self.shards.len()).ok().and_then(ShardCount::new)
    }

    /// Shards in force, with their index.
    pub fn placed_shards(&self) -> impl Iterator<Item = (ShardIndex, ShardPlacement)> + '_ {
        (0..).zip(self.shards.iter().copied())
    }

    /// The shards in force.
    pub fn shards_in_force(&self) -> impl Iterator<Item = (ShardIdentity, ShardPlacement)> + '_ {
        identified(&self.shards)
    }

    /// The shards that are to take their place, if it is being split.
    pub fn shards_to_be(&self) -> impl Iterator<Item = (ShardIdentity, ShardPlacement)> + '_ {
        identified(&self.split)
    }

    /// The shard in force that another one is a part of.
    pub fn whole_of(&self, part: ShardIdentity) -> Option<(ShardIdentity, ShardPlacement)> {
        self.shards_in_force().find(|(whole, _)| part.is_part_of(*whole))
    }

    /// Timelines that branch from this one, also those being deleted.
    pub fn children(&self, parent: TimelineId) -> impl Iterator<Item = (TimelineId, &Timeline)> + '_ {
        let is_child = move |(_, t): &(&TimelineId, &Timeline)| t.parent == Some(parent);
        self.timelines.iter().filter(is_child).map(|(id, t)| (*id, t))
    }

    /// Every shard that has an owner: those in force, those of a split, and those that are being deleted.
    pub fn all_shards(&self) -> impl Iterator<Item = (ShardIdentity, ShardPlacement)> + '_ {
        let former = self.former.iter().map(|former| (former.shard, former.placement));
        self.shards_in_force().chain(self.shards_to_be()).chain(former)
    }

    /// The secondary of a shard in force.
    pub fn secondary(&self, index: ShardIndex) -> Option<NodeId> {
        self.secondaries.as_ref()?.get(&index).copied()
    }

    /// Whether it is deleted and can still be restored.
    pub fn is_restorable(&self) -> bool {
        self.purge_unix_micros.is_some() && self.state != TenantState::Deleting
    }

    /// The branches that are deleted and can still be restored.
    pub fn deleted_branches(&self) -> impl Iterator<Item = (TimelineId, &DeletedBranch)> + '_ {
        let kept = self
            .timelines
            .iter()
            .filter(|(_, timeline)| timeline.is_restorable());
        kept.filter_map(|(id, timeline)| Some((*id, timeline.deleted.as_ref()?)))
    }

    /// A restorable branch by timeline ID or former name. Of several with that name, the one deleted last.
    pub fn find_deleted_branch(&self, name_or_id: &str) -> Option<TimelineId> {
        let id = name_or_id.parse::<TimelineId>().ok();
        let found = self
            .deleted_branches()
            .filter(|(timeline, deleted)| Some(*timeline) == id || deleted.name.as_str() == name_or_id);
        found
            .max_by_key(|(_, deleted)| deleted.purge_unix_micros)
            .map(|(timeline, _)| timeline)
    }

    /// The timeline that a request with this ID created.
    pub fn requested(&self, id: &str) -> Option<(TimelineId, &RequestTag)> {
        let mut tagged = self
            .timelines
            .iter()
            .filter_map(|(timeline, found)| Some((*timeline, found.request.as_ref()?)));
        tagged.find(|(_, tag)| tag.id == id)
    }

    /// The name under which a timeline is known.
    pub fn name_of(&self, timeline: TimelineId) -> Option<&Name> {
        self.branches
            .iter()
            .find(|(_, id)| **id == timeline)
            .map(|(name, _)| name)
    }
}

impl State {
    /// Where a node is reached. None: it is not registered, it is lost, or another node has taken its address.
    pub fn address(&self, node: NodeId) -> Option<&str> {
        let known = self.nodes.get(&node)?;
        (!known.address.is_empty()).then_some(known.address.as_str())
    }

    /// Whether a node accepts nothing new.
    pub fn is_draining(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|known| known.draining)
    }

    /// Whether a safekeeper is gone for good.
    pub fn is_lost(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|known| known.lost)
    }

    /// Whether another node is registered at the address of this one.
    pub fn shares_address(&self, node: NodeId) -> bool {
        let address = self.address(node);
        let same =
            |(other, known): (&NodeId, &Node)| *other != node && Some(known.address.as_str()) == address;
        self.nodes.iter().any(same)
    }

    /// A tenant by name or ID. A deleted tenant has only its ID.
    pub fn find_tenant(&self, name_or_id: &str) -> Option<(TenantId, &Tenant)> {
        if let Ok(id) = name_or_id.parse::<TenantId>() {
            return self.tenants.get(&id).map(|tenant| (id, tenant));
        }
        let named = |(_, tenant): &(&TenantId, &Tenant)| {
            tenant.name.as_str() == name_or_id && tenant.purge_unix_micros.is_none()
        };
        self.tenants.iter().find(named).map(|(id, tenant)| (*id, tenant))
    }

    /// A restorable tenant by ID or former name. Of several with that name, the one deleted last.
    pub fn find_deleted_tenant(&self, name_or_id: &str) -> Option<(TenantId, &Tenant)> {
        let id = name_or_id.parse::<TenantId>().ok();
        let restorable = self.tenants.iter().filter(|(_, tenant)| tenant.is_restorable());
        let found =
            restorable.filter(|(known, tenant)| Some(**known) == id || tenant.name.as_str() == name_or_id);
        found
            .max_by_key(|(_, tenant)| tenant.purge_unix_micros)
            .map(|(id, tenant)| (*id, tenant))
    }

    /// The zone of a node; empty if it has none.
    pub fn zone(&self, node: NodeId) -> &str {
        self.nodes.get(&node).map_or("", |known| &known.zone)
    }

    /// Shards of each pageserver and timelines of each safekeeper, including those that it has yet to delete.
    pub fn loads(&self) -> BTreeMap<NodeId, usize> {
        self.loads_of(true)
    }

    pub(crate) fn loads_of(&self, with_timelines: bool) -> BTreeMap<NodeId, usize> {
        let mut loads: BTreeMap<NodeId, usize> = self.nodes.keys().map(|node| (*node, 0)).collect();
        for tenant in self.tenants.values() {
            let mut count = |node: &NodeId| *loads.entry(*node).or_default() += 1;
            tenant.all_shards().for_each(|(_, placed)| count(&placed.node));
            for timeline in tenant.timelines.values().take_while(|_| with_timelines) {
                // Few are changing, and the others need no allocation.
                match timeline.is_changing() || !timeline.leaving.is_empty() {
                    true => timeline.keepers().union(&timeline.leaving).for_each(&mut count),
                    false => timeline.safekeepers.current.iter().for_each(&mut count),
                }
            }
        }
        loads
    }

    /// A copy with the nodes, one timeline and its ancestors: all that a branch point depends on.
    pub fn lineage(&self, id: TenantId, timeline: TimelineId) -> State {
        let copy = |tenant: &Tenant| {
            let parent = |id: &TimelineId| tenant.timelines.get(id)?.parent;
            let line = std::iter::successors(Some(timeline), parent).take(tenant.timelines.len());
            Tenant {
                name: tenant.name.clone(),
                shards: tenant.shards.clone(),
                split: Vec::new(),
                former: Vec::new(),
                branches: BTreeMap::new(),
                timelines: line
                    .filter_map(|id| Some((id, tenant.timelines.get(&id)?.clone())))
                    .collect(),
                secondaries: None,
                encryption: None,
                ..*tenant
            }
        };
        let mut lineage = State {
            nodes: self.nodes.clone(),
            tenants: self
                .tenants
                .get(&id)
                .map(|tenant| (id, copy(tenant)))
                .into_iter()
                .collect(),
            ..State::default()
        };
        crate::compat::copy_timeline_records(&mut lineage, self);
        lineage
    }

    /// The format in which it is stored without tables. See [`Replicated::format`].
    pub fn format(&self) -> u32 {
        if self.cluster.is_none() {
            BASE_FORMAT
        } else if self.records_since().is_some() {
            crate::records::RECORD_FORMAT
        } else if self.has_branch_versions() {
            crate::versions::BRANCH_VERSION_FORMAT
        } else if relocation::uses_epochs(self) || self.leases.keys().any(aftermath::is_reserved) {
            RECOVERY_FORMAT
        } else {
            CLUSTER_FORMAT
        }
    }

    /// The stored form, without tables. Snapshots and backups need [`Replicated::encode`].
    pub fn encode(&self) -> Result<Vec<u8>, serde_json::Error> {
        serde_json::to_vec(&(self.format(), self))
    }

    /// Reads and checks the stored form as [`Replicated::decode`] does, and discards the tables.
    pub fn decode(bytes: &[u8]) -> Result<State, DecodeError> {
        Ok(Replicated::decode(bytes)?.into_parts().0)
    }
}

/// Stored bytes that this version cannot read.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// Written by a newer version.
    #[error(
        "format {0} is newer than {FORMAT}, the newest that this version of lakebed reads; run a newer version"
    )]
    Newer(u32),
    /// Not what [`State::encode`] or [`Stamped::encode`](crate::Stamped::encode) writes.
    #[error("stored control-plane data cannot be read: {0}")]
    Malformed(#[from] serde_json::Error),
}

/// The format of `[format, value]`, if this release reads it.
pub(crate) fn stored_format(bytes: &[u8]) -> Result<u32, DecodeError> {
    let (format, _): (u32, serde::de::IgnoredAny) = serde_json::from_slice(bytes)?;
    if format > FORMAT {
        return Err(DecodeError::Newer(format));
    }
    Ok(format)
}

/// Reads `[format, value]`, looking at the format before the value.
pub(crate) fn decode_versioned<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Result<T, DecodeError> {
    stored_format(bytes)?;
    let (_, value): (u32, T) = serde_json::from_slice(bytes)?;
    Ok(value)
}
