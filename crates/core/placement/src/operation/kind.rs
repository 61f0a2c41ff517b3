//! The kinds of operation: their arguments, and the phases through which each passes.

use std::collections::BTreeSet;

use lakebed_types::{Lsn, NodeId, TimelineId};
use serde::{Deserialize, Serialize};

use super::follow::Follow;
use super::{Phase, handover};
use crate::Name;
use crate::records::names::BranchUpdate;

/// What an operation does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[non_exhaustive]
pub enum Kind {
    /// Continues the branch from a point in its past.
    Restore(Replacement),
    /// Continues the branch from the head of another.
    Reset(Replacement),
    /// Renames the branch, and makes the other changes of the same request.
    Rename(BranchUpdate),
    /// Runs `pg_upgrade` on the branch.
    Upgrade(Upgrade),
    /// Gives the branch's name and endpoints to a descendant that has all its WAL.
    Switch {
        /// That descendant.
        to: TimelineId,
        /// The name of the previous state.
        keep_as: Name,
    },
    /// Replaces the compute of an endpoint.
    Handover(handover::Handover),
    /// Changes the writer or the timeline of a follower.
    Follow(Follow),
    /// Activates a tenant's first branch, or finishes a restore or rename of which an earlier leader recorded only the activation.
    Activation,
    /// Restarts the primary so that it adopts an agent's platform.
    Adoption(Adoption),
}

impl Kind {
    /// Its name for people and in JSON.
    pub fn name(&self) -> &'static str {
        match self {
            Kind::Restore(_) => "restore",
            Kind::Reset(_) => "reset",
            Kind::Rename(_) => "rename",
            Kind::Upgrade(_) => "upgrade",
            Kind::Switch { .. } => "switch",
            Kind::Handover(_) => "handover",
            Kind::Follow(own) => own.goal.name(),
            Kind::Activation => "activation",
            Kind::Adoption(_) => "adoption",
        }
    }

    /// The phases of an operation that succeeds. Those with nothing to do may be skipped.
    #[rustfmt::skip]
    pub fn phases(&self) -> &'static [Phase] {
        use Phase::*;
        match self {
            Kind::Restore(_) | Kind::Reset(_) => &[
                Pausing, Stopping, Fencing, Preparing, Changing, Inheriting, Creating, Activating, CopyingPasswords, Discarding, Starting,
            ],
            Kind::Rename(_) => &[Pausing, Stopping, Preparing, Changing, Activating, Starting],
            Kind::Upgrade(upgrade) if upgrade.check => &[Rehearsing],
            Kind::Upgrade(upgrade) if upgrade.name.is_some() => &[Upgrading, Starting, Analyzing],
            Kind::Upgrade(_) => &[Rehearsing, Pausing, Stopping, Fencing, Upgrading, Preparing, Changing, Inheriting, Starting, Analyzing],
            Kind::Switch { .. } => &[Pausing, Stopping, Fencing, Preparing, Changing, Inheriting, Starting],
            Kind::Handover(_) => handover::PHASES,
            Kind::Follow(own) => own.goal.phases(),
            Kind::Activation => &[Creating, Activating, Starting],
            Kind::Adoption(_) => &[Moving, Resuming],
        }
    }

    /// Whether it leaves its branch and that branch's computes alone.
    pub fn only_reads(&self) -> bool {
        self.upgrade()
            .is_some_and(|upgrade| upgrade.check || upgrade.name.is_some())
    }

    /// Whether all other changes must wait for it. A restore or reset interrupts an adoption instead, whose rebuild can take hours.
    pub fn is_exclusive(&self) -> bool {
        !self.only_reads() && self.adoption().is_none()
    }

    /// The first controller format that has it.
    pub fn format(&self) -> u32 {
        self.adoption().map_or(crate::replicated::TABLE_FORMAT, |_| 10)
    }

    /// The arguments of an adoption.
    pub fn adoption(&self) -> Option<&Adoption> {
        match self {
            Kind::Adoption(own) => Some(own),
            _ => None,
        }
    }

    /// The arguments of a restore or reset.
    pub fn replacement(&self) -> Option<&Replacement> {
        match self {
            Kind::Restore(replacement) | Kind::Reset(replacement) => Some(replacement),
            _ => None,
        }
    }

    /// The arguments and progress of an operation on a follower.
    pub fn follow(&self) -> Option<&Follow> {
        match self {
            Kind::Follow(own) => Some(own),
            _ => None,
        }
    }

    /// As [`follow`](Self::follow).
    pub fn follow_mut(&mut self) -> Option<&mut Follow> {
        match self {
            Kind::Follow(own) => Some(own),
            _ => None,
        }
    }

    /// The arguments and progress of an upgrade.
    pub fn upgrade(&self) -> Option<&Upgrade> {
        match self {
            Kind::Upgrade(upgrade) => Some(upgrade),
            _ => None,
        }
    }
}

/// The new timeline of a restore or reset, and what becomes of the previous one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Replacement {
    /// Its ID.
    pub timeline: TimelineId,
    /// Its parent.
    pub parent: TimelineId,
    /// The branch point.
    pub lsn: Lsn,
    /// Start of the record that ends there.
    pub last_record: Lsn,
    /// Its safekeepers.
    pub safekeepers: BTreeSet<NodeId>,
    /// The name of the previous state.
    pub keep_as: Name,
    /// The primary inherits the settings that it lacks from this timeline's.
    pub settings_from: TimelineId,
    /// The previous state is deleted.
    pub discard: bool,
    /// The time that was asked for, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of_unix_micros: Option<i64>,
}

impl Replacement {
    /// One that inherits nothing and keeps the previous state.
    pub fn new(
        timeline: TimelineId,
        (parent, lsn, last_record): (TimelineId, Lsn, Lsn),
        safekeepers: BTreeSet<NodeId>,
        keep_as: Name,
    ) -> Replacement {
        Replacement {
            timeline,
            parent,
            lsn,
            last_record,
            safekeepers,
            keep_as,
            settings_from: timeline,
            discard: false,
            as_of_unix_micros: None,
        }
    }
}

/// A major-version upgrade.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Upgrade {
    /// The major version of the branch.
    pub from_version: u32,
    /// The one to reach.
    pub version: u32,
    /// The new branch. Without one, the branch itself is switched.
    pub name: Option<Name>,
    /// The name of a switched branch's previous state; by default, one with the time of the switch.
    pub keep_as: Option<Name>,
    /// It is only rehearsed.
    pub check: bool,
    /// The indexes that the new version would misread are named, but not rebuilt.
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    pub no_reindex: bool,
    /// The new binaries, if the request names them.
    pub pg_bin: String,
    /// For each run of `pg_upgrade`; 0 for the default.
    pub timeout_seconds: u32,
    /// The agent that runs it.
    pub agent: String,
    /// What it has begun so far, for people.
    pub steps: Vec<String>,
    /// Why the result must not be started while it is isolated.
    pub stays_stopped: Option<String>,
    /// When the rehearsal ended, in microseconds since 1970.
    pub rehearsed_unix_micros: i64,
    /// How long a switch kept the endpoints stopped.
    pub downtime_ms: u64,
    /// The size of the relation files that are not shared with the parent.
    pub new_bytes: u64,
}

impl Upgrade {
    /// Notes that a step has begun.
    pub fn step(&mut self, text: &str) {
        super::append(&mut self.steps, text);
    }
}

/// The adoption of a platform.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Adoption {
    /// The primary's name.
    pub endpoint: String,
    /// The agent that has the platform.
    pub agent: Name,
    /// The affected indexes are only marked.
    pub no_rebuild: bool,
    /// How often the agent has accepted the order.
    pub orders: u32,
    /// When the present obstacle appeared, in microseconds since 1970.
    pub blocked_unix_micros: i64,
}

impl Adoption {
    /// See the fields.
    pub fn new(endpoint: String, agent: Name, no_rebuild: bool) -> Adoption {
        Adoption {
            endpoint,
            agent,
            no_rebuild,
            orders: 0,
            blocked_unix_micros: 0,
        }
    }
}
