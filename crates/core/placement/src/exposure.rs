//! Which timelines have data that a branch token has written, and thus passwords that it may know.
//!
//! A timeline inherits that from its parent, so it follows the data through snapshots, children, resets, restores and upgrades. A row
//! keeps the fact where the ancestry would lose it: when a token loses a branch, or a timeline loses its parent.

use std::collections::BTreeMap;

use lakebed_types::{TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::ancestry::Ancestry;
use crate::index::Scope;
use crate::owners::Owners;
use crate::{Name, State};

/// The format from which the rows are maintained.
pub const EXPOSURE_FORMAT: u32 = 11;

/// A token's part in a timeline's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Exposure {
    /// The last [owner](crate::owners) in its ancestry.
    pub owner: Name,
    /// An admin has taken that data over, by protecting this timeline or one since the owner's.
    pub is_accepted: bool,
}

/// At most one row for each timeline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Exposures(BTreeMap<TenantId, BTreeMap<TimelineId, Exposure>>);

impl Exposures {
    pub fn of(
        &self,
        state: &State,
        (owners, ancestry): (&Owners, &Ancestry),
        tenant: TenantId,
        timeline: TimelineId,
    ) -> Option<Exposure> {
        let rows = self.0.get(&tenant);
        if rows.is_none() && !owners.has_any(tenant) {
            return None;
        }
        let found = state.tenants.get(&tenant)?;
        let mut is_accepted = false;
        for id in std::iter::once(timeline).chain(ancestry.ancestors(found, timeline)) {
            is_accepted |= found.timelines.get(&id).is_some_and(|it| it.protected);
            if let Some(row) = rows.and_then(|rows| rows.get(&id)) {
                let owner = row.owner.clone();
                is_accepted |= row.is_accepted;
                return Some(Exposure { owner, is_accepted });
            }
            if let Some((owner, _)) = owners.of(tenant, id) {
                let owner = owner.clone();
                return Some(Exposure { owner, is_accepted });
            }
        }
        None
    }

    /// To be called after each change, while `owners` still has the timelines that the change takes away.
    pub fn record(&mut self, state: &State, scope: &Scope, (owners, ancestry): (&Owners, &Ancestry)) {
        for tenant in scope.tenants(&state.tenants) {
            if !self.0.contains_key(&tenant) && !owners.has_any(tenant) {
                continue;
            }
            let taken = state.tenants[&tenant]
                .timelines
                .iter()
                .filter(|(_, it)| it.protected || it.detaching);
            for id in owners.timelines(tenant).chain(taken.map(|(id, _)| *id)) {
                if let Some(exposure) = self.of(state, (owners, ancestry), tenant, id) {
                    self.0.entry(tenant).or_default().insert(id, exposure);
                }
            }
        }
    }

    pub fn settle(&mut self, state: &State, scope: &Scope) {
        scope.retain_tenants(&mut self.0, |tenant, rows| {
            rows.retain(|id, _| state.timeline(*tenant, *id).is_some());
            !rows.is_empty()
        });
    }

    pub fn absorb(&mut self, other: Exposures) {
        self.0.extend(other.0);
    }
}
