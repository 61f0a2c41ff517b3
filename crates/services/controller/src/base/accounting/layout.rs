//! The part of the state that gives a tenant's objects their meaning.

use std::collections::BTreeMap;

use lakebed_placement::ancestry::Ancestry;
use lakebed_placement::recovery::relocation::{layer_epoch, wal_epoch};
use lakebed_placement::{State, Tenant, TimelineState};
use lakebed_storage_format::paths;
use lakebed_types::{Epoch, Lsn, TenantId, TimelineId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    Branch,
    Snapshot,
    Backup,
    /// In its grace period.
    Deleted,
    /// Purged, but retained for its descendants.
    Ancestor,
}

impl Kind {
    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Branch => "branch",
            Kind::Snapshot => "snapshot",
            Kind::Backup => "backup",
            Kind::Deleted => "deleted",
            Kind::Ancestor => "ancestor",
        }
    }

    pub fn is_live(self) -> bool {
        !matches!(self, Kind::Deleted | Kind::Ancestor)
    }
}

#[derive(Hash)]
pub(crate) struct Branch {
    pub name: String,
    pub kind: Kind,
    pub created: i64,
    pub parent: Option<(TimelineId, Lsn)>,
    /// False for a detached backup, whose parent stays only for the branch's history.
    pub reads_parent: bool,
    /// A live branch descends from it.
    pub is_needed: bool,
    pub wal_epoch: Epoch,
}

#[derive(Hash)]
pub(crate) struct Layout {
    pub tenant: TenantId,
    pub name: String,
    pub is_deleted: bool,
    pub layer_epoch: Epoch,
    /// The directories of the shards, by index.
    pub shards: Vec<String>,
    /// Those that a split is filling.
    pub future_shards: Vec<String>,
    pub branches: BTreeMap<TimelineId, Branch>,
    /// The branches that have replaced a root by a restore, reset or upgrade.
    pub root_successors: Vec<TimelineId>,
}

impl Layout {
    pub fn of(state: &State, ancestry: &Ancestry, id: TenantId, tenant: &Tenant) -> Layout {
        let names: BTreeMap<_, _> = tenant.branches.iter().map(|(name, id)| (*id, name)).collect();
        let (needed, mut branches) = (ancestry.needed(tenant), BTreeMap::new());
        for (&own, timeline) in tenant
            .timelines
            .iter()
            .filter(|(_, it)| it.state != TimelineState::Deleting)
        {
            let deleted = timeline.deleted.as_ref().map(|deleted| &deleted.name);
            let name = names.get(&own).copied().or(deleted);
            let branch = Branch {
                name: name.map_or_else(|| own.to_string(), ToString::to_string),
                kind: match deleted {
                    Some(_) if timeline.is_retained() => Kind::Ancestor,
                    Some(_) => Kind::Deleted,
                    None if state.snapshot(own).is_some() => Kind::Snapshot,
                    None if state.backup_of(own).is_some() => Kind::Backup,
                    None => Kind::Branch,
                },
                created: timeline.created_unix_micros,
                parent: ancestry
                    .parent(own, timeline)
                    .map(|parent| (parent, state.branch_lsn(own, timeline))),
                reads_parent: timeline.parent.is_some(),
                is_needed: needed.contains(&own),
                wal_epoch: wal_epoch(state, (id, own)).unwrap_or(Epoch::ORIGINAL),
            };
            branches.insert(own, branch);
        }
        Layout {
            tenant: id,
            name: tenant.name.to_string(),
            is_deleted: tenant.purge_unix_micros.is_some(),
            layer_epoch: layer_epoch(tenant),
            shards: tenant
                .shards_in_force()
                .map(|(shard, _)| paths::shard(id, shard))
                .collect(),
            future_shards: tenant
                .shards_to_be()
                .map(|(shard, _)| paths::shard(id, shard))
                .collect(),
            root_successors: branches
                .iter()
                .filter(|(_, branch)| branch.parent.is_none())
                .filter_map(|(id, _)| state.backup_of(*id))
                .collect(),
            branches,
        }
    }

    /// Whether all objects of a branch are deleted when its grace period ends.
    pub fn awaits_deletion(&self, branch: &Branch) -> bool {
        self.is_deleted || !branch.kind.is_live() && !branch.is_needed
    }
}
