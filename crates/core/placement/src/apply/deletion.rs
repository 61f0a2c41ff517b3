//! Deletion with a grace period, and protection from it.
//!
//! A deleted tenant or branch loses only its name; the nodes keep it as before. Before format 9, the ancestors of a live
//! branch are live, so what these commands do about [deleted ancestors](crate::ancestry) changes no earlier log.

use lakebed_types::{TenantId, TimelineId};

use super::Applied;
use crate::ancestry::Ancestry;
use crate::command::{Outcome, Rejection};
use crate::index::Draft;
use crate::name::Name;
use crate::state::{DeletedBranch, Tenant, TenantState, TimelineState};

impl Draft<'_> {
    pub(super) fn soft_delete_tenant(&mut self, id: TenantId, purge_unix_micros: i64) -> Applied {
        let tenant = self.tenant_mut(id)?;
        // An unfinished import has nothing to restore.
        if tenant.state != TenantState::Active {
            return self.delete_tenant(id);
        }
        if tenant.purge_unix_micros.is_some() {
            return Ok(Outcome::Unchanged);
        }
        check_unprotected(tenant)?;
        tenant.purge_unix_micros = Some(purge_unix_micros);
        Ok(Outcome::Applied)
    }

    pub(crate) fn soft_delete_branch(
        &mut self,
        id: TenantId,
        timeline: TimelineId,
        purge_unix_micros: i64,
    ) -> Applied {
        // An unfinished import has nothing to restore.
        if super::upgrade::abort(self, id, timeline)? == Outcome::Applied {
            return Ok(Outcome::Applied);
        }
        let tenant = self.tenant_mut(id)?;
        let name = tenant
            .name_of(timeline)
            .ok_or(Rejection::NoTimeline(timeline))?
            .clone();
        check_deletable(tenant, timeline, &name)?;
        remove_name(tenant, &name, purge_unix_micros);
        Ok(Outcome::Applied)
    }

    pub(super) fn undelete_tenant(&mut self, id: TenantId, name: Name) -> Applied {
        if !self.tenant_mut(id)?.is_restorable() {
            return Err(Rejection::NotRestorable {
                what: "tenant",
                name: id.to_string(),
            });
        }
        crate::recovery::aftermath::check_name(self, &name)?;
        if self.find_tenant(name.as_str()).is_some() {
            return Err(Rejection::TenantExists(name));
        }
        let tenant = self.tenant_mut(id)?;
        (tenant.name, tenant.purge_unix_micros) = (name, None);
        self.rename_displaced_endpoints(id, None);
        Ok(Outcome::Applied)
    }

    pub(super) fn undelete_branch(&mut self, id: TenantId, timeline: TimelineId, name: Name) -> Applied {
        let now = self.clock_unix_micros;
        let tenant = self.tenant_mut(id)?;
        if !tenant.deleted_branches().any(|(deleted, _)| deleted == timeline) {
            return Err(Rejection::NotRestorable {
                what: "branch",
                name: timeline.to_string(),
            });
        }
        if tenant.branches.contains_key(&name) {
            return Err(Rejection::BranchExists(name));
        }
        if let Some(parent) = tenant.timelines.get(&timeline).and_then(|found| found.parent)
            && let Some((_, deleted)) = tenant.deleted_branches().find(|(id, _)| *id == parent)
            && !Ancestry::default().needed(tenant).contains(&parent)
        {
            return Err(Rejection::ParentDeleted(deleted.name.clone()));
        }
        self.give_name(id, name, timeline)?;
        let restored = self.timeline_mut(id, timeline)?;
        restored.deleted = None;
        // It would otherwise expire again at once.
        restored.expires_unix_micros.take_if(|expires| *expires <= now);
        self.rename_displaced_endpoints(id, Some(timeline));
        Ok(Outcome::Applied)
    }

    pub(super) fn purge(
        &mut self,
        id: TenantId,
        timeline: Option<TimelineId>,
        seen_unix_micros: i64,
    ) -> Applied {
        let tenant = self.tenant_mut(id)?;
        match timeline {
            None if tenant.purge_unix_micros == Some(seen_unix_micros) => self.delete_tenant(id),
            None => Ok(Outcome::Unchanged),
            Some(timeline) => {
                self.purge_branch((id, timeline), seen_unix_micros, &Ancestry::default(), false)
            }
        }
    }

    /// Ends a grace period, or deletes a retained timeline that has no child left.
    pub(crate) fn purge_branch(
        &mut self,
        (id, timeline): (TenantId, TimelineId),
        seen_unix_micros: i64,
        ancestry: &Ancestry,
        keep_children: bool,
    ) -> Applied {
        self.tenant_mut(id)?;
        let tenant = &self.tenants[&id];
        let is_due = tenant.timelines.get(&timeline).is_some_and(|found| {
            found
                .deleted
                .as_ref()
                .is_some_and(|deleted| deleted.purge_unix_micros == seen_unix_micros)
                && (found.is_restorable()
                    || found.is_retained()
                        && !ancestry.last_branch_points(self, tenant).contains_key(&timeline))
        });
        if is_due {
            purge_or_retain(self.tenant_mut(id)?, timeline, ancestry, keep_children);
        }
        Ok(super::changed(is_due))
    }
}

/// Begins a branch's grace period.
pub(crate) fn remove_name(tenant: &mut Tenant, name: &Name, purge_unix_micros: i64) {
    if let Some((name, id)) = tenant.branches.remove_entry(name)
        && let Some(timeline) = tenant.timelines.get_mut(&id)
    {
        timeline.request = None;
        timeline.deleted = Some(DeletedBranch {
            name,
            purge_unix_micros,
        });
    }
}

/// Purges a deleted branch. Its timeline stays if a live branch descends from it, or with `keep_children` a deleted one.
pub(crate) fn purge_or_retain(tenant: &mut Tenant, id: TimelineId, ancestry: &Ancestry, keep_children: bool) {
    let stays = match keep_children {
        true => tenant.timelines.iter().any(|(child, found)| {
            found.state != TimelineState::Deleting && ancestry.parent(*child, found) == Some(id)
        }),
        false => ancestry.needed(tenant).contains(&id),
    };
    if !stays {
        purge_subtree(tenant, id);
    } else if let Some(timeline) = tenant.timelines.get_mut(&id)
        && let Some(deleted) = &mut timeline.deleted
    {
        deleted.purge_unix_micros = 0;
        timeline.endpoints.clear();
    }
}

/// Refuses if the tenant or any of its branches is protected.
pub(super) fn check_unprotected(tenant: &Tenant) -> Result<(), Rejection> {
    if tenant.protected {
        return Err(Rejection::TenantProtected(tenant.name.clone()));
    }
    tenant
        .branches
        .iter()
        .try_for_each(|(name, timeline)| check_branch_unprotected(tenant, *timeline, name))
}

fn check_branch_unprotected(tenant: &Tenant, timeline: TimelineId, name: &Name) -> Result<(), Rejection> {
    if tenant
        .timelines
        .get(&timeline)
        .is_some_and(|found| found.protected)
    {
        return Err(Rejection::BranchProtected {
            tenant: tenant.name.clone(),
            branch: name.clone(),
        });
    }
    Ok(())
}

/// Refuses a branch that is protected, has live descendants or is the tenant's last.
pub(super) fn check_deletable(tenant: &Tenant, timeline: TimelineId, name: &Name) -> Result<(), Rejection> {
    check_deletable_with(
        tenant,
        timeline,
        name,
        Ancestry::default()
            .live_children(tenant, timeline)
            .map(|(name, _)| name),
    )
}

/// As [`check_deletable`], where only these children count.
pub(crate) fn check_deletable_with<'a>(
    tenant: &Tenant,
    timeline: TimelineId,
    name: &Name,
    children: impl Iterator<Item = &'a Name>,
) -> Result<(), Rejection> {
    check_branch_unprotected(tenant, timeline, name)?;
    let children: Vec<String> = children.map(Name::to_string).collect();
    if !children.is_empty() {
        return Err(Rejection::HasChildren {
            branch: name.clone(),
            children,
        });
    }
    // Nothing could be made in a tenant without any.
    if tenant.branches.len() <= 1 {
        return Err(Rejection::LastBranch(name.clone()));
    }
    Ok(())
}

/// Has the nodes delete a timeline and its descendants, which cannot be read without it.
pub(crate) fn purge_subtree(tenant: &mut Tenant, root: TimelineId) {
    let mut pending = vec![root];
    while let Some(id) = pending.pop() {
        let live = tenant
            .children(id)
            .filter(|(_, child)| child.state != TimelineState::Deleting);
        pending.extend(live.map(|(child, _)| child));
        tenant.branches.retain(|_, named| *named != id);
        if let Some(timeline) = tenant.timelines.get_mut(&id) {
            timeline.state = TimelineState::Deleting;
            timeline.request = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::State;
    use crate::change::Change;
    use crate::command::Command;
    use crate::fixture::*;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    /// main (1), dev (2) and dev's child fix (3).
    fn family() -> State {
        let mut state = initialized(active());
        for (name, timeline, parent) in [("dev", 2, 1), ("fix", 3, 2)] {
            apply(&mut state, branch(name, timeline, parent, 1500)).unwrap();
            make_ready(&mut state, timeline);
        }
        state
    }

    fn delete(timeline: u8, purge_unix_micros: i64) -> Command {
        Change::SoftDeleteBranch {
            tenant: tenant_id(1),
            timeline: timeline_id(timeline),
            purge_unix_micros,
        }
        .into()
    }

    fn undelete(timeline: u8, to: &str) -> Command {
        Change::UndeleteBranch {
            tenant: tenant_id(1),
            timeline: timeline_id(timeline),
            name: name(to),
        }
        .into()
    }

    fn purge(timeline: Option<u8>, purge_unix_micros: i64) -> Command {
        Change::Purge {
            tenant: tenant_id(1),
            timeline: timeline.map(timeline_id),
            purge_unix_micros,
        }
        .into()
    }

    #[test]
    fn a_deleted_branch_frees_its_name_and_comes_back_after_its_parent() {
        let mut state = family();
        assert!(matches!(
            apply(&mut state, delete(2, 50)),
            Err(Rejection::HasChildren { .. })
        ));
        apply(&mut state, delete(3, 50)).unwrap();
        apply(&mut state, delete(2, 60)).unwrap();
        assert_eq!(
            apply(&mut state, branch("x", 9, 2, 1600)),
            Err(Rejection::ParentDeleted(name("dev")))
        );
        apply(&mut state, branch("dev", 4, 1, 1500)).unwrap();
        assert_eq!(
            apply(&mut state, undelete(3, "fix")),
            Err(Rejection::ParentDeleted(name("dev")))
        );
        assert_eq!(
            apply(&mut state, undelete(2, "dev")),
            Err(Rejection::BranchExists(name("dev")))
        );
        apply(&mut state, undelete(2, "old-dev")).unwrap();
        apply(&mut state, undelete(3, "fix")).unwrap();
        assert_eq!(state.tenants[&tenant_id(1)].branches.len(), 4);
        // A purge that was planned before the restore does nothing, even after a second deletion.
        apply(&mut state, delete(3, 70)).unwrap();
        assert_eq!(apply(&mut state, purge(Some(3), 50)), Ok(Outcome::Unchanged));
    }

    #[test]
    fn a_purge_takes_the_deleted_descendants_and_cannot_be_undone() {
        let mut state = family();
        apply(&mut state, delete(3, 50)).unwrap();
        apply(&mut state, delete(2, 60)).unwrap();
        assert_eq!(apply(&mut state, purge(Some(2), 60)), Ok(Outcome::Applied));
        for timeline in [2, 3] {
            assert_eq!(
                state.tenants[&tenant_id(1)].timelines[&timeline_id(timeline)].state,
                TimelineState::Deleting
            );
            assert!(matches!(
                apply(&mut state, undelete(timeline, "x")),
                Err(Rejection::NotRestorable { .. })
            ));
        }
    }

    #[test]
    fn protection_refuses_every_kind_of_deletion() {
        let tenant = tenant_id(1);
        let tenant_deletions = [
            Command::DeleteTenant { tenant },
            Change::SoftDeleteTenant {
                tenant,
                purge_unix_micros: 5,
            }
            .into(),
        ];
        let branch_deletions = [
            Command::DeleteBranch {
                tenant,
                name: name("fix"),
            },
            delete(3, 5),
        ];
        let protected = |branch: Option<&str>| {
            let mut state = family();
            apply(
                &mut state,
                Change::Protect {
                    tenant,
                    branch: branch.map(name),
                    protected: true,
                }
                .into(),
            )
            .unwrap();
            state
        };
        for deletion in tenant_deletions.clone() {
            assert_eq!(
                apply(&mut protected(None), deletion),
                Err(Rejection::TenantProtected(name("acme")))
            );
        }
        for deletion in tenant_deletions.into_iter().chain(branch_deletions) {
            assert!(matches!(
                apply(&mut protected(Some("fix")), deletion),
                Err(Rejection::BranchProtected { .. })
            ));
        }
    }

    #[test]
    fn a_deleted_tenant_frees_its_name_until_it_is_restored_or_purged() {
        let (mut state, tenant) = (family(), tenant_id(1));
        apply(
            &mut state,
            Change::SoftDeleteTenant {
                tenant,
                purge_unix_micros: 50,
            }
            .into(),
        )
        .unwrap();
        assert!(state.find_tenant("acme").is_none());
        create_tenant(&mut state, 7, "acme", &[11], &[1]);
        let undelete = |to| {
            Change::UndeleteTenant {
                tenant,
                name: name(to),
            }
            .into()
        };
        assert_eq!(
            apply(&mut state, undelete("acme")),
            Err(Rejection::TenantExists(name("acme")))
        );
        let mut purged = state.clone();
        apply(&mut purged, purge(None, 50)).unwrap();
        assert!(matches!(
            apply(&mut purged, undelete("old")),
            Err(Rejection::NotRestorable { .. })
        ));
        assert_eq!(purged.find_tenant("acme").unwrap().0, tenant_id(7));
        apply(&mut state, undelete("old")).unwrap();
        assert_eq!(apply(&mut state, purge(None, 50)), Ok(Outcome::Unchanged));
        assert_eq!(state.find_tenant("old").unwrap().1.branches.len(), 3);
    }

    #[test]
    fn nothing_of_format_4_is_written_before_the_cluster_is_initialized() {
        let mut state = active();
        assert_eq!(apply(&mut state, delete(1, 5)), Err(Rejection::UpgradeIncomplete));
        apply(
            &mut state,
            Command::MoveShard {
                tenant: tenant_id(1),
                shard: 0,
                to: lakebed_types::NodeId(12),
            },
        )
        .unwrap();
        let text = String::from_utf8(state.encode().unwrap()).unwrap();
        assert!(text.starts_with("[3,") && !text.contains("pinned"), "{text}");
        assert!(initialized(state).encode().unwrap().starts_with(b"[4,"));
    }
}
