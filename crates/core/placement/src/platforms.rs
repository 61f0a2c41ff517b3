//! What branches need of their hosts, as their agents last reported it.
//!
//! The rows only guide placement and warnings. A compute checks the branch's own record, so a missing or stale row is safe.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::index::{Draft, Scope};
use crate::{Outcome, Rejection, State};

const MAX_COMPONENTS: usize = 64;
const MAX_TEXT_BYTES: usize = 80;

/// What the data of one timeline depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Needs {
    /// Of Postgres.
    pub major: u32,
    /// The version of each component, such as ICU.
    pub components: BTreeMap<String, String>,
    /// The components that have changed without a complete rebuild.
    pub suspect: BTreeSet<String>,
}

impl Needs {
    /// Leaves out what exceeds the size of a row.
    pub fn new(major: u32, components: BTreeMap<String, String>, suspect: Vec<String>) -> Needs {
        let fits = |text: &String| text.len() <= MAX_TEXT_BYTES;
        let components = components
            .into_iter()
            .filter(|(name, version)| fits(name) && fits(version));
        Needs {
            major,
            components: components.take(MAX_COMPONENTS).collect(),
            suspect: suspect.into_iter().filter(fits).take(MAX_COMPONENTS).collect(),
        }
    }
}

/// At most one row for each timeline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platforms(BTreeMap<TimelineId, (TenantId, Needs)>);

impl Platforms {
    /// The row of a timeline.
    pub fn get(&self, timeline: TimelineId) -> Option<&Needs> {
        self.0.get(&timeline).map(|(_, needs)| needs)
    }

    /// All rows.
    pub fn iter(&self) -> impl Iterator<Item = ((TenantId, TimelineId), &Needs)> {
        self.0.iter().map(|(id, (tenant, needs))| ((*tenant, *id), needs))
    }

    pub(crate) fn apply(
        &mut self,
        state: &mut Draft<'_>,
        (tenant, timeline): (TenantId, TimelineId),
        needs: Needs,
    ) -> Result<Outcome, Rejection> {
        state.timeline_mut(tenant, timeline)?;
        if self.get(timeline) == Some(&needs) {
            return Ok(Outcome::Unchanged);
        }
        self.0.insert(timeline, (tenant, needs));
        Ok(Outcome::Applied)
    }

    pub(crate) fn settle(&mut self, state: &State, scope: &Scope) {
        scope.retain_timelines(&mut self.0, |id, (tenant, _)| {
            state.timeline(*tenant, *id).is_some()
        });
    }

    pub(crate) fn absorb(&mut self, other: Platforms) {
        self.0.extend(other.0);
    }
}
