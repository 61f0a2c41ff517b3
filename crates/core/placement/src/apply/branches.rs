//! Branches and their timelines: creation, progress, deletion.

use std::collections::BTreeSet;

use lakebed_types::{Lsn, NodeId, TenantId, TimelineId};

use super::{Applied, MAX_SAFEKEEPERS, changed, deletion, importing_root};
use crate::command::{Outcome, Rejection};
use crate::index::Draft;
use crate::name::Name;
use crate::state::*;

impl Draft<'_> {
    pub(super) fn create_branch(
        &mut self,
        id: TenantId,
        name: Name,
        timeline: TimelineId,
        from: (TimelineId, Lsn, Lsn),
        (safekeepers, expires_unix_micros): (Option<BTreeSet<NodeId>>, Option<i64>),
    ) -> Applied {
        if self.tenant(id)?.branches.contains_key(&name) {
            return Err(Rejection::BranchExists(name));
        }
        let mut child = self.new_child(id, timeline, from, safekeepers)?;
        child.expires_unix_micros = expires_unix_micros;
        self.add_timeline(id, timeline, child)?;
        self.give_name(id, name, timeline)?;
        self.inherit_origin(timeline, from.0, from.1);
        self.add_default_endpoints(Some((id, timeline)), self.endpoint_donor(id, from.0));
        Ok(Outcome::Applied)
    }

    pub(super) fn restore_branch(
        &mut self,
        id: TenantId,
        (name, of, keep_as): (Name, TimelineId, Name),
        timeline: TimelineId,
        from: (TimelineId, Lsn, Lsn),
        safekeepers: Option<BTreeSet<NodeId>>,
    ) -> Applied {
        let tenant = self.tenant(id)?;
        if named(tenant, &name)? != of {
            return Err(Rejection::OtherTimeline(name));
        }
        if tenant.branches.contains_key(&keep_as) {
            return Err(Rejection::BranchExists(keep_as));
        }
        self.check_writable(of)?;
        let mut child = self.new_child(id, timeline, from, safekeepers)?;
        // Protection follows the name.
        child.protected = self.timeline_mut(id, of)?.protected;
        self.add_timeline(id, timeline, child)?;
        self.record_succession(id, of, timeline);
        self.give_name(id, name, timeline)?;
        self.give_name(id, keep_as, of)?;
        self.inherit_origin(timeline, from.0, from.1);
        self.move_jobs(of, timeline)?;
        self.move_endpoints(id, of, timeline)
    }

    /// A timeline that branches from another, which is checked to be possible.
    pub(crate) fn new_child(
        &mut self,
        id: TenantId,
        timeline: TimelineId,
        (parent_id, lsn, last_record): (TimelineId, Lsn, Lsn),
        safekeepers: Option<BTreeSet<NodeId>>,
    ) -> Result<Timeline, Rejection> {
        self.check_complete(id)?;
        let taken = self.has_timeline(timeline);
        if let Some(safekeepers) = &safekeepers {
            if safekeepers.is_empty() || safekeepers.len() > MAX_SAFEKEEPERS {
                return Err(Rejection::Invalid("a timeline needs 1 to 9 safekeepers"));
            }
            self.all_registered(safekeepers, NodeRole::Safekeeper)?;
            self.none_draining(safekeepers)?;
        }
        let now = self.clock_unix_micros;
        let tenant = self.tenant(id)?;
        tenant.require(TenantState::Active)?;
        if taken {
            return Err(Rejection::IdTaken);
        }
        let parent = tenant
            .timelines
            .get(&parent_id)
            .ok_or(Rejection::NoTimeline(parent_id))?;
        parent.require(parent_id, TimelineState::Active)?;
        if parent.is_retained() {
            return Err(Rejection::Invalid(
                "the branch that held this state has been purged",
            ));
        }
        if let Some(deleted) = &parent.deleted {
            return Err(Rejection::ParentDeleted(deleted.name.clone()));
        }
        if lsn < parent.start_lsn {
            return Err(Rejection::BeforeParent {
                lsn,
                start: parent.start_lsn,
            });
        }
        if lsn < parent.consistent_lsn {
            return Err(Rejection::NotConsistent {
                lsn,
                consistent: parent.consistent_lsn,
            });
        }
        if lsn < parent.horizon.lsn {
            return Err(Rejection::NotKept {
                lsn,
                horizon: parent.horizon.lsn,
            });
        }
        if !last_record.is_valid() || last_record >= lsn {
            return Err(Rejection::Invalid(
                "the last record must start before the branch point",
            ));
        }
        let safekeepers = safekeepers.unwrap_or_else(|| parent.safekeepers.to_stay().clone());
        Ok(Timeline {
            state: TimelineState::Creating,
            parent: Some(parent_id),
            start_lsn: lsn,
            start_last_record: last_record,
            ..importing_root(safekeepers, now)
        })
    }

    pub(super) fn created_on(&mut self, id: TenantId, timeline: TimelineId, node: NodeId) -> Applied {
        let timeline = self.timeline_mut(id, timeline)?;
        if !timeline.keepers().contains(&node) {
            return Err(Rejection::NoNode {
                node,
                role: NodeRole::Safekeeper,
            });
        }
        Ok(changed(timeline.created_on.insert(node)))
    }

    pub(super) fn timeline_ready(
        &mut self,
        id: TenantId,
        timeline_id: TimelineId,
        created_on: &BTreeSet<NodeId>,
    ) -> Applied {
        let timeline = self.timeline_mut(id, timeline_id)?;
        if timeline.state == TimelineState::Active {
            return Ok(Outcome::Unchanged);
        }
        timeline.require(timeline_id, TimelineState::Creating)?;
        let created_on = &timeline.created_on | &(created_on & &timeline.keepers());
        if !timeline.safekeepers.is_quorum(|node| created_on.contains(&node)) {
            return Err(Rejection::Invalid(
                "the timeline is not on a quorum of its safekeepers",
            ));
        }
        timeline.created_on = created_on;
        timeline.state = TimelineState::Active;
        if self.tenant(id)?.state == TenantState::Importing {
            self.tenant_mut(id)?.state = TenantState::Active;
        }
        Ok(Outcome::Applied)
    }

    pub(super) fn detach_branch(&mut self, id: TenantId, name: &Name) -> Applied {
        let tenant = self.tenant(id)?;
        let timeline_id = named(tenant, name)?;
        self.check_writable(timeline_id)?;
        let timeline = self.timeline_mut(id, timeline_id)?;
        timeline.require(timeline_id, TimelineState::Active)?;
        if timeline.parent.is_none() {
            return Ok(Outcome::Unchanged);
        }
        let before = std::mem::replace(&mut timeline.detaching, true);
        Ok(changed(!before))
    }

    pub(super) fn branch_detached(&mut self, id: TenantId, timeline_id: TimelineId) -> Applied {
        let timeline = self.timeline_mut(id, timeline_id)?;
        // Its parent waits for it to be deleted, which happens at the nodes in that order.
        if timeline.state == TimelineState::Deleting {
            return Err(Rejection::TimelineIs {
                timeline: timeline_id,
                state: timeline.state,
            });
        }
        if timeline.parent.is_none() {
            return Ok(Outcome::Unchanged);
        }
        if !timeline.detaching {
            return Err(Rejection::NotDetaching(timeline_id));
        }
        timeline.parent = None;
        timeline.detaching = false;
        Ok(Outcome::Applied)
    }

    pub(crate) fn delete_branch(&mut self, id: TenantId, name: &Name) -> Applied {
        let tenant = self.tenant_mut(id)?;
        let timeline_id = named(tenant, name)?;
        deletion::check_deletable(tenant, timeline_id, name)?;
        tenant.branches.remove(name);
        deletion::purge_subtree(tenant, timeline_id);
        Ok(Outcome::Applied)
    }

    pub(super) fn timeline_deleted(&mut self, id: TenantId, timeline_id: TimelineId) -> Applied {
        let tenant = self.tenant_mut(id)?;
        let Some(timeline) = tenant.timelines.get(&timeline_id) else {
            return Ok(Outcome::Unchanged);
        };
        timeline.require(timeline_id, TimelineState::Deleting)?;
        if tenant.children(timeline_id).next().is_some() {
            return Err(Rejection::NotEmpty);
        }
        tenant.timelines.remove(&timeline_id);
        crate::compat::forget_timeline(self, timeline_id);
        Ok(Outcome::Applied)
    }
}

/// The timeline of a branch.
pub(crate) fn named(tenant: &Tenant, name: &Name) -> Result<TimelineId, Rejection> {
    let found = tenant.branches.get(name).copied();
    found.ok_or_else(|| Rejection::NoBranch {
        tenant: tenant.name.clone(),
        branch: name.to_string(),
    })
}
