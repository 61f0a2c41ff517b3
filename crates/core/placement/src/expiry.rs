//! The expiry of a branch takes two log entries, so that the log orders it against every use.
//!
//! The leader *announces* it, looks for users, and then *completes* it. A start that finds an announcement cancels it before it
//! proceeds. Whichever of the last two entries is logged first wins, however long either was delayed.

use std::collections::BTreeMap;

use lakebed_types::{TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::ancestry::Ancestry;
use crate::apply::deletion;
use crate::index::Draft;
use crate::operation::Operations;
use crate::{Outcome, Rejection, State, TimelineState};

/// A step in the expiry of one branch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ExpiryChange {
    /// The branch is overdue and seems unused.
    Announce,
    /// It is in use.
    Cancel,
    /// Deletes it, if this announcement still stands.
    Complete {
        /// See [`Expiries::announcement`].
        announcement: u64,
        /// The end of its grace period.
        purge_unix_micros: i64,
    },
}

/// The announced expiries: at most one for each overdue branch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiries(BTreeMap<TimelineId, (TenantId, u64)>);

/// Whether the replicated state shows a use of the timeline: an operation, or a lake job that is to run.
pub fn has_work(state: &State, operations: &Operations, timeline: TimelineId) -> bool {
    operations.running().any(|operation| operation.concerns(timeline))
        || state
            .jobs()
            .any(|(_, job)| job.timeline == timeline && state.halt(job).is_none())
}

fn may_expire(state: &State, operations: &Operations, (tenant, id): (TenantId, TimelineId)) -> bool {
    let found = state.timeline(tenant, id);
    found.is_some_and(|found| {
        found.state == TimelineState::Active
            && found.deleted.is_none()
            && found
                .expires_unix_micros
                .is_some_and(|at| at <= state.clock_unix_micros)
    }) && !has_work(state, operations, id)
}

impl Expiries {
    /// The revision of the state at which this timeline's expiry was announced.
    pub fn announcement(&self, timeline: TimelineId) -> Option<u64> {
        self.0.get(&timeline).map(|(_, revision)| *revision)
    }

    pub(crate) fn apply(
        &mut self,
        state: &mut Draft<'_>,
        (operations, ancestry): (&Operations, &Ancestry),
        (id, timeline): (TenantId, TimelineId),
        change: ExpiryChange,
    ) -> Result<Outcome, Rejection> {
        let (standing, is_due) = (
            self.announcement(timeline),
            may_expire(state, operations, (id, timeline)),
        );
        match change {
            ExpiryChange::Announce if is_due && standing.is_none() => {
                let revision = state.version().ok_or(Rejection::UpgradeIncomplete)?.revision;
                self.0.insert(timeline, (id, revision));
            }
            ExpiryChange::Cancel if standing.is_some() => {
                self.0.remove(&timeline);
            }
            ExpiryChange::Complete {
                announcement,
                purge_unix_micros,
            } if is_due && standing == Some(announcement) => {
                let is_backup = state.backup_of(timeline).is_some();
                let tenant = state.tenant_mut(id)?;
                let name = tenant
                    .name_of(timeline)
                    .ok_or(Rejection::NoTimeline(timeline))?
                    .clone();
                let blockers = ancestry
                    .live_children(tenant, timeline)
                    .filter(|_| !is_backup)
                    .map(|(name, _)| name);
                deletion::check_deletable_with(tenant, timeline, &name, blockers)?;
                deletion::remove_name(tenant, &name, purge_unix_micros);
            }
            _ => return Ok(Outcome::Unchanged),
        }
        Ok(Outcome::Applied)
    }

    /// A deletion, a new TTL, an operation or a lake job cancels an announcement too.
    pub(crate) fn settle(&mut self, state: &State, operations: &Operations) {
        self.0
            .retain(|id, (tenant, _)| may_expire(state, operations, (*tenant, *id)));
    }
}
