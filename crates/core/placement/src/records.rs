//! Format 8: what the released [`Timeline`](crate::Timeline) has no field for.
//!
//! [`compat`] stores these records, and newer kinds are [tables](crate::replicated). The first [`RecordChange`] raises the
//! state's format for good. Only from then on do the commands of earlier formats maintain records, so a controller of an earlier
//! release stops before its state could differ.

pub mod lake;
pub mod names;
pub mod snapshots;
pub mod succession;

use lakebed_types::{TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::compat::{self, SINCE};
use crate::index::Draft;
use crate::{Name, Outcome, Rejection, State, drains};
use names::BranchUpdate;
use snapshots::{Keep, NewSnapshot};

/// The format of a state that keeps records, and of a [`RecordChange`].
pub const RECORD_FORMAT: u32 = 8;

/// Whether this lease belongs to format 8.
pub fn is_record(name: &Name) -> bool {
    compat::is_record(name)
}

/// A branch as a request has found it. The change is refused if the name has moved since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BranchRef {
    /// Its tenant.
    pub tenant: TenantId,
    /// Its name.
    pub name: Name,
    /// Its timeline.
    pub timeline: TimelineId,
}

impl BranchRef {
    fn check(&self, state: &mut Draft<'_>) -> Result<(), Rejection> {
        match crate::apply::named(state.tenant(self.tenant)?, &self.name)? == self.timeline {
            true => Ok(()),
            false => Err(Rejection::OtherTimeline(self.name.clone())),
        }
    }
}

/// A command of format 8.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RecordChange {
    /// Only raises the format.
    Begin,
    /// Changes a lake job or a mask key.
    Lake(lake::LakeRecordChange),
    /// Starts or ends the drain of an agent.
    DrainAgent {
        /// The agent.
        agent: Name,
        /// Whether it is drained from now on.
        draining: bool,
        /// Sessions that block a move are ended.
        force: bool,
    },
    /// Changes a branch's name, expiry or protection.
    UpdateBranch(BranchRef, BranchUpdate),
    /// Changes a branch's snapshot schedule.
    Schedule(BranchRef, Keep),
    /// Takes a snapshot of a branch.
    Snapshot(BranchRef, NewSnapshot),
    /// Deletes a snapshot if it is still [surplus](State::surplus_snapshots).
    Prune {
        /// Its tenant.
        tenant: TenantId,
        /// The snapshot.
        timeline: TimelineId,
        /// The end of its grace period, if it gets one.
        purge_unix_micros: Option<i64>,
    },
}

impl RecordChange {
    pub(crate) fn apply(self, state: &mut Draft<'_>) -> Result<Outcome, Rejection> {
        if state.cluster.is_none() {
            return Err(Rejection::UpgradeIncomplete);
        }
        let outcome = match self {
            RecordChange::Begin => Outcome::Unchanged,
            RecordChange::Lake(change) => change.apply(state)?,
            RecordChange::DrainAgent {
                agent,
                draining,
                force,
            } => drains::set(state, &agent, draining, force),
            RecordChange::UpdateBranch(branch, update) => update.apply(state, branch)?,
            RecordChange::Schedule(branch, keep) => snapshots::schedule(state, &branch, keep)?,
            RecordChange::Snapshot(branch, new) => new.apply(state, &branch)?,
            RecordChange::Prune {
                tenant,
                timeline,
                purge_unix_micros,
            } => snapshots::prune(state, tenant, timeline, purge_unix_micros)?,
        };
        Ok(match state.begin_records() {
            Outcome::Applied => Outcome::Applied,
            Outcome::Unchanged => outcome,
        })
    }
}

impl State {
    /// When the state got format 8, in microseconds since 1970.
    pub fn records_since(&self) -> Option<i64> {
        SINCE.get(self, ())
    }
}

impl Draft<'_> {
    /// Raises the format to 8.
    pub(crate) fn begin_records(&mut self) -> Outcome {
        if self.records_since().is_some() {
            return Outcome::Unchanged;
        }
        let now = self.clock_unix_micros;
        self.touch_all();
        SINCE.set(self, (), &now);
        Outcome::Applied
    }
}

#[cfg(test)]
mod tests;
