//! A change of a branch that takes several steps, as one replicated record.
//!
//! The record says what was asked for and how far it has come. Its [`Phase`] also keeps computes from starting and writers
//! from resolving the branch, so that protection moves to a new leader with it. `lakebed_controller_core` has the steps.

pub mod follow;
pub mod handover;
mod kind;
mod table;

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use lakebed_types::{Lsn, TimelineId};
use serde::{Deserialize, Serialize};

use crate::records::BranchRef;
use crate::{Name, RequestTag};
pub use kind::{Adoption, Kind, Replacement, Upgrade};
pub use table::{Effect, MAX_RUNNING, OperationChange, Operations};

/// Limits on a record's text, which a tenant's code can influence.
const MAX_LINE_BYTES: usize = 2 << 10;
const MAX_LIST_BYTES: usize = 32 << 10;
const MAX_LINES: usize = 64;
const MAX_FAILURE_BYTES: usize = 8 << 10;
const OMITTED: &str = "further lines are omitted";

/// Random, and written as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OperationId(pub u64);

impl fmt::Display for OperationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for OperationId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<OperationId, ParseIntError> {
        u64::from_str_radix(text, 16).map(OperationId)
    }
}

/// What an operation does next. It passes through some of these, in this order, and never returns to one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Phase {
    /// Tries `pg_upgrade` or a start while the branch runs.
    Rehearsing,
    /// Waits until all changes of a source have reached its follower.
    Draining,
    /// Notes whether the primary runs. The branch is held from here to the change.
    Pausing,
    /// Stops the computes.
    Stopping,
    /// Makes sure that no writer remains. The branch is sealed from here to the change.
    Fencing,
    /// Runs `pg_upgrade` and imports its result.
    Upgrading,
    /// Reads what the change needs from the stopped branch.
    Preparing,
    /// Changes the branch.
    Changing,
    /// Gives the endpoints their settings.
    Inheriting,
    /// Waits until the nodes have the new timeline.
    Creating,
    /// Ends the branch's isolation.
    Activating,
    /// Copies passwords from the previous state.
    CopyingPasswords,
    /// Deletes the previous state.
    Discarding,
    /// Parks the sessions of a handover, and stops their compute.
    Replacing,
    /// Assigns the endpoint to another agent.
    Moving,
    /// Starts the new compute of a handover or adoption.
    Resuming,
    /// Stops the endpoint on the agent that has failed to start it.
    Recalling,
    /// Assigns the endpoint to its previous agent.
    Returning,
    /// Starts it there with the new options.
    Retrying,
    /// Stores the previous options.
    Reverting,
    /// Starts the endpoint with them.
    Restarting,
    /// Removes what a failed operation has made.
    Undoing,
    /// Starts the primary again.
    Starting,
    /// Prepares the way back from a promotion.
    Opening,
    /// Collects planner statistics.
    Analyzing,
    /// Nothing.
    Ended,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// How the primary ran before the operation stopped it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Primary {
    /// It did not.
    #[default]
    Suspended,
    /// A connection would wake it again.
    Running,
    /// It was started by hand, on a port of its own.
    Pinned,
}

/// Why a step failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Failure {
    /// A gRPC status code.
    pub code: i32,
    /// For people.
    pub message: String,
}

impl Failure {
    /// Shortens a long message.
    pub fn new(code: i32, message: &str) -> Failure {
        let message = prefix(message, MAX_FAILURE_BYTES).to_owned();
        Failure { code, message }
    }
}

/// One request to change a branch, and its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Operation {
    /// Unique in the cluster.
    pub id: OperationId,
    /// How often it has been stored. A change applies only to the revision that it was derived from.
    pub revision: u64,
    /// Identifies repetitions of the request.
    pub request: Option<RequestTag>,
    /// The branch as the request found it.
    pub branch: BranchRef,
    /// What was asked for.
    pub kind: Kind,
    /// What it does next.
    pub phase: Phase,
    /// The Raft term in which it began.
    pub term: u64,
    /// When it began, in microseconds since 1970.
    pub began_unix_micros: i64,
    /// When it entered its phase.
    pub phase_unix_micros: i64,
    /// A stuck operation on the same branch, which ends when this one makes its change.
    pub supersedes: Option<OperationId>,
    /// The timeline of the resulting branch, once that is known.
    pub target: Option<TimelineId>,
    /// The end of the sealed timeline's WAL.
    pub head: Option<Lsn>,
    /// The change is made, and can no longer be undone.
    pub is_changed: bool,
    /// What to start again.
    pub primary: Primary,
    /// The target is activated under this name.
    pub activate_as: Option<Name>,
    /// The target gets the passwords of the previous state.
    pub keeps_passwords: bool,
    /// The previous state is not protected, and expires this long after the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_for_seconds: Option<u64>,
    /// Warnings for the user.
    pub notices: Vec<String>,
    /// Why the last attempt at this phase failed. It is tried again.
    pub obstacle: Option<Failure>,
    /// Why the operation has failed. It may still be undoing its work.
    pub failure: Option<Failure>,
}

impl Operation {
    /// A record in its first phase that has yet to be stored.
    pub fn new(id: OperationId, branch: BranchRef, kind: Kind, term: u64) -> Operation {
        Operation {
            id,
            revision: 0,
            request: None,
            phase: kind.phases()[0],
            term,
            began_unix_micros: 0,
            phase_unix_micros: 0,
            supersedes: None,
            target: match &kind {
                Kind::Restore(new) | Kind::Reset(new) => Some(new.timeline),
                Kind::Rename(_) | Kind::Activation => Some(branch.timeline),
                Kind::Switch { to, .. } => Some(*to),
                Kind::Follow(own) => own.goal.target().or(Some(branch.timeline)),
                Kind::Upgrade(_) | Kind::Handover(_) | Kind::Adoption(_) => None,
            },
            head: None,
            is_changed: false,
            primary: Primary::Suspended,
            activate_as: None,
            keeps_passwords: kind.replacement().is_some(),
            keep_for_seconds: None,
            notices: Vec::new(),
            obstacle: None,
            failure: None,
            branch,
            kind,
        }
    }

    /// Adds a notice, unless it is there already.
    pub fn notice(&mut self, text: &str) {
        if !self.notices.contains(&line(text)) {
            append(&mut self.notices, text);
        }
    }

    /// Whether it has yet to end.
    pub fn is_running(&self) -> bool {
        self.phase != Phase::Ended
    }

    /// Whether it can be given up without a trace on the branch.
    pub fn is_cancellable(&self) -> bool {
        self.phase < Phase::Changing || self.phase == Phase::Replacing
    }

    /// Whether this is the timeline that it changes, or the one that results.
    pub fn concerns(&self, timeline: TimelineId) -> bool {
        self.branch.timeline == timeline || self.target == Some(timeline)
    }

    /// One that is stuck after its change releases the previous state, to which its user may want to return.
    fn occupies(&self, timeline: TimelineId) -> bool {
        match self.target.filter(|_| self.is_stuck()) {
            Some(target) => target == timeline,
            None => self.concerns(timeline),
        }
    }

    /// Whether it has made its change, and cannot do the rest at present.
    pub fn is_stuck(&self) -> bool {
        self.is_changed && self.obstacle.is_some()
    }

    /// Whether the two may not run at the same time.
    pub fn excludes(&self, other: &Operation) -> bool {
        let is_exclusive = |own: &Operation| own.phase < Phase::Analyzing && own.kind.is_exclusive();
        let overlaps = [other.branch.timeline]
            .into_iter()
            .chain(other.target)
            .any(|id| self.occupies(id) && other.occupies(id));
        match (&self.kind, &other.kind) {
            (Kind::Handover(own), Kind::Handover(other)) => own.endpoint == other.endpoint,
            (Kind::Adoption(_), Kind::Adoption(_)) => overlaps,
            (Kind::Adoption(_), kind) | (kind, Kind::Adoption(_)) => {
                overlaps && kind.replacement().is_none() && (is_exclusive(self) || is_exclusive(other))
            }
            _ => overlaps && is_exclusive(self) && is_exclusive(other),
        }
    }

    /// Whether no compute of this mode may start on the timeline. A primary's agent copies passwords by itself.
    pub fn holds(&self, timeline: TimelineId, is_primary: bool) -> bool {
        let is_changing =
            (Phase::Pausing..=Phase::Inheriting).contains(&self.phase) && !self.kind.only_reads();
        (is_changing && self.occupies(timeline))
            || self.owes_activation(timeline)
            || (!is_primary && self.owes_passwords(timeline))
    }

    /// Whether no writer may resolve the timeline, because its head must stay final.
    pub fn seals(&self, timeline: TimelineId) -> bool {
        self.branch.timeline == timeline
            && self.kind.phases().contains(&Phase::Fencing)
            && (Phase::Fencing..=Phase::Changing).contains(&self.phase)
    }

    /// Whether no feed of its follower may run.
    pub fn stops_feed(&self) -> bool {
        self.kind.follow().is_some() && (Phase::Pausing..=Phase::Creating).contains(&self.phase)
    }

    /// Whether the timeline has yet to be activated.
    pub fn owes_activation(&self, timeline: TimelineId) -> bool {
        self.target == Some(timeline) && self.activate_as.is_some() && self.phase <= Phase::Activating
    }

    /// Whether the timeline has yet to get the passwords of the previous state.
    pub fn owes_passwords(&self, timeline: TimelineId) -> bool {
        self.target == Some(timeline) && self.keeps_passwords && self.phase <= Phase::CopyingPasswords
    }
}

fn prefix(text: &str, bytes: usize) -> &str {
    (0..=bytes.min(text.len()))
        .rev()
        .find_map(|end| text.get(..end))
        .unwrap_or_default()
}

fn line(text: &str) -> String {
    prefix(text, MAX_LINE_BYTES).replace(char::is_control, " ")
}

fn append(lines: &mut Vec<String>, text: &str) {
    if lines.len() < MAX_LINES && lines.iter().map(String::len).sum::<usize>() < MAX_LIST_BYTES {
        lines.push(line(text));
    } else if lines.last().is_some_and(|last| last != OMITTED) {
        lines.push(OMITTED.to_owned());
    }
}

#[cfg(test)]
mod tests;
