//! What branches need of their hosts, as their agents last reported it.
//!
//! The rows only guide placement and warnings. A compute checks the branch's own record, so a missing or stale row is safe.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lakebed_types::{TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::index::{Draft, Scope};
use crate::{Outcome, Rejection, State};

const MAX_COMPONENTS: usize = 64;
const MAX_TEXT_BYTES: usize = 80;
/// A new row is compared with this many others. IDs are random, so the first rows have the common values.
const SAMPLE: usize = 16;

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

/// At most one row for each timeline. Most have equal needs, which they share in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "BTreeMap<TimelineId, (TenantId, Needs)>")]
pub struct Platforms(BTreeMap<TimelineId, (TenantId, Arc<Needs>)>);

impl From<BTreeMap<TimelineId, (TenantId, Needs)>> for Platforms {
    fn from(rows: BTreeMap<TimelineId, (TenantId, Needs)>) -> Platforms {
        let mut table = Platforms::default();
        for (timeline, (tenant, needs)) in rows {
            table.0.insert(timeline, (tenant, table.share(needs)));
        }
        table
    }
}

impl Platforms {
    /// The row of a timeline.
    pub fn get(&self, timeline: TimelineId) -> Option<&Needs> {
        self.0.get(&timeline).map(|(_, needs)| &**needs)
    }

    /// All rows.
    pub fn iter(&self) -> impl Iterator<Item = ((TenantId, TimelineId), &Needs)> {
        self.shared().map(|(key, needs)| (key, &**needs))
    }

    /// As [`iter`](Self::iter), for a caller that keeps them.
    pub fn shared(&self) -> impl Iterator<Item = ((TenantId, TimelineId), &Arc<Needs>)> {
        self.0.iter().map(|(id, (tenant, needs))| ((*tenant, *id), needs))
    }

    /// Returns these needs, in the memory of an equal row if it finds one.
    pub fn share(&self, needs: Needs) -> Arc<Needs> {
        let equal = self.0.values().take(SAMPLE).find(|(_, known)| **known == needs);
        equal.map_or_else(|| Arc::new(needs), |(_, known)| known.clone())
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
        self.0.insert(timeline, (tenant, self.share(needs)));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_rows_share_their_memory_and_keep_their_stored_form() {
        let row = |number: u8| {
            let needs = Needs::new(15 + u32::from(number % 2), BTreeMap::new(), Vec::new());
            (TimelineId([number; 16]), (TenantId([1; 16]), needs))
        };
        let stored = serde_json::to_string(&BTreeMap::from_iter((0..100).map(row))).unwrap();
        let table: Platforms = serde_json::from_str(&stored).unwrap();
        let copies = BTreeSet::from_iter(table.shared().map(|(_, needs)| Arc::as_ptr(needs)));
        assert_eq!(copies.len(), 2);
        assert_eq!(serde_json::to_string(&table).unwrap(), stored);
    }
}
