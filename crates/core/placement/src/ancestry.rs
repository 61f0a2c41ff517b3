//! Deleted branches that have descendants, and the depth of repeated restores.
//!
//! A deleted branch is whole during its grace period. If a live branch descends from it then, its timeline is
//! [retained](Timeline::is_retained): readable up to its last branch point, and trimmed after that. New children cannot start later,
//! so that limit never rises.
//!
//! Each restore makes a branch the child of its backup. To limit that chain, some backups are detached. The table remembers their
//! parents, which stay for the branch's history. No page is read through such a link, so no live data depends on the table.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{Lsn, TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::apply::deletion;
use crate::index::{Draft, Scope};
use crate::operation::Operations;
use crate::state::is_default;
use crate::{Change, Command, Name, Outcome, Rejection, State, Tenant, Timeline, TimelineState};

/// A backup that reads through this many backups of the same branch is detached.
pub const MAX_NESTED_BACKUPS: usize = 16;

/// A change of one timeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AncestryChange {
    /// Deletes its branch.
    Delete {
        /// The name by which the request found it.
        name: Name,
        /// The end of the grace period, if there is one.
        purge_unix_micros: Option<i64>,
        /// Whether it may have children and snapshots.
        keep_children: bool,
    },
    /// As [`Change::Purge`], with the end of the grace period that the leader has seen.
    Purge(i64),
    /// As `Purge`, but its deleted children keep their grace periods.
    PurgeKeepingChildren(i64),
    /// Detaches a backup, and remembers its parent.
    Flatten,
    /// The shards have removed what follows an LSN.
    Trimmed {
        /// That LSN.
        lsn: Lsn,
        /// The number of those shards.
        shards: usize,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Row {
    #[serde(default, skip_serializing_if = "is_default")]
    former_parent: Option<TimelineId>,
    #[serde(default, skip_serializing_if = "is_default")]
    trimmed: Option<Lsn>,
}

/// At most one row for each timeline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ancestry(BTreeMap<TimelineId, (TenantId, Row)>);

impl Ancestry {
    /// The timeline that has this one's earlier history.
    pub fn parent(&self, id: TimelineId, timeline: &Timeline) -> Option<TimelineId> {
        timeline.parent.or_else(|| self.0.get(&id)?.1.former_parent)
    }

    /// As [`State::lineage`], as if no backup had been detached automatically.
    pub fn lineage(&self, state: &State, id: TenantId, timeline: TimelineId) -> State {
        let mut lineage = state.lineage(id, timeline);
        if let Some((tenant, copy)) = state.tenants.get(&id).zip(lineage.tenants.get_mut(&id)) {
            for member in self.ancestors(tenant, timeline).chain([timeline]) {
                if let Some(found) = tenant.timelines.get(&member) {
                    copy.timelines
                        .entry(member)
                        .or_insert_with(|| found.clone())
                        .parent = self.parent(member, found);
                }
            }
        }
        crate::compat::copy_timeline_records(&mut lineage, state);
        lineage
    }

    /// Nearest first.
    pub(crate) fn ancestors(&self, tenant: &Tenant, id: TimelineId) -> impl Iterator<Item = TimelineId> {
        let parent = |id: &TimelineId| self.parent(*id, tenant.timelines.get(id)?);
        std::iter::successors(parent(&id), parent).take(tenant.timelines.len())
    }

    /// The timelines from which a live branch or snapshot descends.
    pub fn needed(&self, tenant: &Tenant) -> BTreeSet<TimelineId> {
        let mut needed = BTreeSet::new();
        for live in tenant.branches.values() {
            for ancestor in self.ancestors(tenant, *live) {
                if !needed.insert(ancestor) {
                    break;
                }
            }
        }
        needed
    }

    /// The branches and snapshots whose nearest live ancestor is this timeline.
    pub(crate) fn live_children<'a>(
        &self,
        tenant: &'a Tenant,
        id: TimelineId,
    ) -> impl Iterator<Item = (&'a Name, &'a TimelineId)> {
        let live: BTreeSet<_> = tenant.branches.values().collect();
        tenant.branches.iter().filter(move |(_, child)| {
            self.ancestors(tenant, **child).find(|found| live.contains(found)) == Some(id)
        })
    }

    /// The last branch point of each timeline that has children, including deleted ones that the nodes keep.
    pub fn last_branch_points(&self, state: &State, tenant: &Tenant) -> BTreeMap<TimelineId, Lsn> {
        let mut points = BTreeMap::new();
        for (id, child) in &tenant.timelines {
            if let Some(parent) = self
                .parent(*id, child)
                .filter(|_| child.state != TimelineState::Deleting)
            {
                let last = points.entry(parent).or_default();
                *last = state.branch_lsn(*id, child).max(*last);
            }
        }
        points
    }

    /// The last LSN of a timeline that may be read: [`Lsn::MAX`] unless it is retained.
    pub fn readable_until(&self, state: &State, tenant: &Tenant, id: TimelineId) -> Lsn {
        match tenant.timelines.get(&id).is_some_and(Timeline::is_retained) {
            true => self
                .last_branch_points(state, tenant)
                .remove(&id)
                .unwrap_or_default(),
            false => Lsn::MAX,
        }
    }

    /// The retained timelines whose shards may have page versions after the last readable LSN, with that LSN.
    pub fn untrimmed(&self, state: &State) -> Vec<(TenantId, TimelineId, Lsn)> {
        let all = state.tenants.iter();
        all.flat_map(|(id, found)| self.untrimmed_of(state, *id, found))
            .collect()
    }

    /// Those of one tenant.
    pub fn untrimmed_of(
        &self,
        state: &State,
        tenant: TenantId,
        found: &Tenant,
    ) -> Vec<(TenantId, TimelineId, Lsn)> {
        let mut untrimmed = Vec::new();
        if found.timelines.values().any(Timeline::is_retained) {
            for (id, lsn) in self.last_branch_points(state, found) {
                let trimmed = self.0.get(&id).and_then(|(_, row)| row.trimmed);
                if found.timelines.get(&id).is_some_and(Timeline::is_retained) && trimmed != Some(lsn) {
                    untrimmed.push((tenant, id, lsn));
                }
            }
        }
        untrimmed
    }

    /// The backups to detach. Only those of the same branch count, so that the restores of a parent do not make each of its
    /// children a full copy. Of a long chain, only the newest is chosen.
    pub fn too_deep(&self, state: &State, tenant: &Tenant) -> BTreeSet<TimelineId> {
        if tenant.timelines.len() <= MAX_NESTED_BACKUPS {
            return BTreeSet::new();
        }
        // Only a parent can be part of a chain, and most timelines are none.
        let parents = BTreeSet::from_iter(tenant.timelines.values().filter_map(|it| it.parent));
        let backups: BTreeMap<_, _> = parents
            .iter()
            .filter_map(|id| Some((*id, state.backup_of(*id)?)))
            .collect();
        let parent = |id: &TimelineId| tenant.timelines.get(id).filter(|found| !found.detaching)?.parent;
        let newest = |branch: &TimelineId| {
            let chain = std::iter::successors(parent(branch), parent).take(tenant.timelines.len());
            let mut own = chain.filter(|id| backups.get(id) == Some(branch));
            own.next().filter(|_| own.nth(MAX_NESTED_BACKUPS - 1).is_some())
        };
        let restored: BTreeSet<_> = backups.values().collect();
        tenant
            .branches
            .values()
            .filter(|id| restored.contains(id))
            .filter_map(newest)
            .collect()
    }

    pub(crate) fn apply(
        &mut self,
        state: &mut Draft<'_>,
        operations: &Operations,
        (id, timeline): (TenantId, TimelineId),
        change: AncestryChange,
    ) -> Result<Outcome, Rejection> {
        match change {
            AncestryChange::Delete {
                name,
                purge_unix_micros,
                keep_children,
            } => {
                if crate::apply::named(state.tenant_mut(id)?, &name)? != timeline {
                    return Err(Rejection::OtherTimeline(name));
                }
                let tenant = &state.tenants[&id];
                // After a restore, a branch's snapshots start in its backup, but are not the backup's.
                let blocks = |child| {
                    !keep_children
                        && state
                            .snapshot(child)
                            .is_none_or(|snapshot| snapshot.of == timeline)
                };
                let children: Vec<_> = self.live_children(tenant, timeline).collect();
                let blockers = children
                    .iter()
                    .filter(|(_, child)| blocks(**child))
                    .map(|(name, _)| *name);
                deletion::check_deletable_with(tenant, timeline, &name, blockers)?;
                if !children.is_empty()
                    && operations
                        .running()
                        .any(|it| it.concerns(timeline) && it.kind.adoption().is_none())
                {
                    return Err(Rejection::Invalid(
                        "an operation is using this branch; see `lakebed operation list`, and try again",
                    ));
                }
                let tenant = state.tenant_mut(id)?;
                deletion::remove_name(tenant, &name, purge_unix_micros.unwrap_or_default());
                if purge_unix_micros.is_none() {
                    deletion::purge_or_retain(tenant, timeline, self, keep_children);
                }
            }
            AncestryChange::Purge(seen) => return state.purge_branch((id, timeline), seen, self, false),
            AncestryChange::PurgeKeepingChildren(seen) => {
                return state.purge_branch((id, timeline), seen, self, true);
            }
            AncestryChange::Flatten => {
                let found = state.timeline_mut(id, timeline)?;
                if found.state != TimelineState::Active || found.parent.is_none() || found.detaching {
                    return Ok(Outcome::Unchanged);
                }
                found.detaching = true;
                self.row(id, timeline).former_parent = found.parent;
            }
            AncestryChange::Trimmed { lsn, shards } => {
                // The shards of a split may have copied the layers before they were trimmed.
                let tenant = state.tenant_mut(id)?;
                if tenant.shards.len() != shards || !tenant.split.is_empty() {
                    return Ok(Outcome::Unchanged);
                }
                self.row(id, timeline).trimmed = Some(lsn);
            }
        }
        Ok(Outcome::Applied)
    }

    fn row(&mut self, tenant: TenantId, timeline: TimelineId) -> &mut Row {
        &mut self.0.entry(timeline).or_insert((tenant, Row::default())).1
    }

    /// The deleted timeline in which `command` starts a branch, if it is readable there.
    pub(crate) fn deleted_parent(&self, state: &State, command: &Command) -> Option<(TenantId, TimelineId)> {
        match command {
            Command::CreateBranch {
                tenant, parent, lsn, ..
            }
            | Command::RestoreBranch {
                tenant, parent, lsn, ..
            } => {
                let found = state.tenants.get(tenant)?;
                found.timelines.get(parent)?.deleted.as_ref()?;
                (*lsn <= self.readable_until(state, found, *parent)).then_some((*tenant, *parent))
            }
            Command::Change(
                Change::Tagged { command, .. } | Change::ResetBranch { restore: command, .. },
            ) => self.deleted_parent(state, command),
            _ => None,
        }
    }

    /// Forgets purged timelines, and the former parents whose share of the history has expired.
    pub(crate) fn settle(&mut self, state: &State, scope: &Scope) {
        scope.retain_timelines(&mut self.0, |id, (tenant, row)| {
            let find = |id| {
                let found = state.timeline(*tenant, id)?;
                (found.state != TimelineState::Deleting).then_some(found)
            };
            let Some(own) = find(*id) else { return false };
            row.former_parent.take_if(|parent| {
                own.horizon.lsn > own.start_lsn
                    || find(*parent).is_none_or(|parent| parent.horizon.lsn > state.branch_lsn(*id, own))
            });
            !is_default(row)
        });
    }

    /// A recovery may return to a manifest from before a trim.
    pub(crate) fn recovered(&mut self) {
        self.0.values_mut().for_each(|(_, row)| row.trimmed = None);
    }

    pub(crate) fn absorb(&mut self, other: Ancestry) {
        self.0.extend(other.0);
    }
}

#[cfg(test)]
mod tests;
