//! The running and recent operations, and the log entry that changes one.

use std::collections::BTreeMap;

use lakebed_types::{TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use super::{Failure, Kind, Operation, OperationId, Phase};
use crate::entry::{LogEntry, UpgradeStep};
use crate::followers::FollowerChange;
use crate::index::Draft;
use crate::records::RecordChange;
use crate::replicated::TableChange;
use crate::{Command, Outcome, Rejection, Stamped, State};

/// The most operations of one tenant that run at a time.
pub const MAX_RUNNING: usize = 256;
/// The most ended operations that are remembered. Every backup of the state has them.
pub(super) const MAX_RECENT: usize = 256;
const RECENT_MICROS: i64 = 7 * 86_400 * 1_000_000;
/// The gRPC status code.
const ABORTED: i32 = 10;

/// A change of the [`State`] that an operation makes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Effect {
    /// As [`LogEntry::Command`].
    Command(Box<Command>),
    /// As [`LogEntry::Upgrade`].
    Upgrade(TenantId, TimelineId, UpgradeStep),
    /// As [`LogEntry::Records`].
    Records(Box<RecordChange>),
    /// As [`TableChange::Follower`].
    Follower(FollowerChange),
}

impl Effect {
    /// The effect of a command.
    pub fn of(command: impl Into<Command>) -> Effect {
        Effect::Command(Box::new(command.into()))
    }

    /// The entry that has only this effect.
    pub fn into_entry(self, at_unix_micros: i64) -> LogEntry {
        match self {
            Effect::Command(command) => LogEntry::Command(Box::new(Stamped {
                at_unix_micros,
                command: *command,
            })),
            Effect::Upgrade(tenant, timeline, step) => LogEntry::Upgrade {
                at_unix_micros,
                tenant,
                timeline,
                step,
            },
            Effect::Follower(change) => LogEntry::Tables {
                at_unix_micros,
                change: TableChange::Follower(change),
            },
            Effect::Records(change) => LogEntry::Records {
                at_unix_micros,
                change: *change,
            },
        }
    }
}

/// Stores a new operation or the next revision of one, together with an effect: both happen or neither does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct OperationChange {
    /// The record, with the revision that it replaces.
    pub operation: Operation,
    /// What else changes.
    pub effect: Option<Effect>,
    /// How far the clock of the branch's primary is ahead of the leader's, for its [history](crate::history).
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    pub clock_skew_micros: i64,
}

impl OperationChange {
    /// See the type.
    pub fn new(operation: Operation, effect: Option<Effect>) -> OperationChange {
        OperationChange {
            operation,
            effect,
            clock_skew_micros: 0,
        }
    }
}

/// The table of operations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operations {
    /// In the order in which they began.
    running: Vec<Operation>,
    /// In the order in which they ended.
    recent: Vec<Operation>,
}

impl Operations {
    /// Those that have not ended.
    pub fn running(&self) -> impl Iterator<Item = &Operation> + Clone {
        self.running.iter()
    }

    /// The running ones, and then the recent ones from the last to end.
    pub fn all(&self) -> impl Iterator<Item = &Operation> + Clone {
        self.running.iter().chain(self.recent.iter().rev())
    }

    /// A running or recent operation.
    pub fn get(&self, id: OperationId) -> Option<&Operation> {
        self.all().find(|found| found.id == id)
    }

    /// The running operation on a follower.
    pub fn of_follower(&self, id: u64) -> Option<&Operation> {
        self.running()
            .find(|found| found.kind.follow().is_some_and(|own| own.follower == id))
    }

    /// The operation that answers a request with this ID. One that was undone does not, so that the request can be retried.
    pub fn requested(&self, tenant: TenantId, request: &str) -> Option<&Operation> {
        self.all().find(|found| {
            found.branch.tenant == tenant
                && found.request.as_ref().is_some_and(|tag| tag.id == request)
                && (found.is_running() || found.is_changed || found.failure.is_none())
        })
    }

    /// A running operation that keeps a new one from beginning.
    pub fn conflict(&self, new: &Operation) -> Option<&Operation> {
        self.running()
            .find(|other| other.excludes(new) && !(other.is_changed && new.supersedes == Some(other.id)))
    }

    /// Whether the record is the next revision of a running operation, or is new and may begin.
    pub fn accepts(&self, operation: &Operation) -> bool {
        let tenant = operation.branch.tenant;
        match self.get(operation.id) {
            Some(known) => {
                known.is_running() && known.revision == operation.revision && known.phase <= operation.phase
            }
            None => {
                operation.revision == 0
                    && self.conflict(operation).is_none()
                    && operation
                        .request
                        .as_ref()
                        .is_none_or(|tag| self.requested(tenant, &tag.id).is_none())
            }
        }
    }

    /// Stores a record without any check.
    pub fn put(&mut self, mut operation: Operation, unix_micros: i64) {
        if operation.revision == 0 {
            operation.began_unix_micros = unix_micros;
        }
        if self
            .get(operation.id)
            .is_none_or(|known| known.phase != operation.phase)
        {
            operation.phase_unix_micros = unix_micros;
        }
        operation.revision = operation.revision.saturating_add(1);
        self.recent.retain(|ended| {
            ended.id != operation.id && unix_micros.saturating_sub(ended.phase_unix_micros) < RECENT_MICROS
        });
        if !operation.is_running() {
            self.running.retain(|known| known.id != operation.id);
            self.make_room();
            self.recent.push(operation);
        } else if let Some(known) = self.running.iter_mut().find(|known| known.id == operation.id) {
            *known = operation;
        } else {
            self.running.push(operation);
        }
    }

    /// Forgets the oldest record of the tenant with the most, so that a busy tenant does not displace the others'.
    fn make_room(&mut self) {
        if self.recent.len() < MAX_RECENT {
            return;
        }
        let mut counts = BTreeMap::<TenantId, usize>::new();
        for ended in &self.recent {
            *counts.entry(ended.branch.tenant).or_default() += 1;
        }
        let most = counts.values().max();
        let own = self
            .recent
            .iter()
            .enumerate()
            .filter(|(_, ended)| counts.get(&ended.branch.tenant) == most);
        // A drain that is blocked repeats its handovers.
        let is_routine =
            |ended: &Operation| matches!(ended.kind, Kind::Handover(_)) && ended.request.is_none();
        if let Some((oldest, _)) = own.min_by_key(|(_, ended)| !is_routine(ended)) {
            self.recent.remove(oldest);
        }
    }

    /// Nothing changes unless it [accepts](Self::accepts) the record.
    pub(crate) fn apply(
        &mut self,
        state: &mut Draft<'_>,
        change: OperationChange,
    ) -> Result<Outcome, Rejection> {
        if !self.accepts(&change.operation) {
            return Ok(Outcome::Unchanged);
        }
        if let Some(effect) = change.effect {
            effect.into_entry(state.clock_unix_micros).apply_to(state)?;
        }
        if change.operation.is_changed
            && self
                .get(change.operation.id)
                .is_some_and(|known| !known.is_changed)
        {
            crate::records::succession::set_expiries(state, &change.operation);
        }
        self.put(change.operation, state.clock_unix_micros);
        Ok(Outcome::Applied)
    }

    /// Refuses the expiry of a branch that only looks unused because an operation has stopped its computes.
    pub(crate) fn permits(&self, entry: &LogEntry) -> Result<(), Rejection> {
        if let LogEntry::Command(stamped) = entry
            && let Command::ExpireBranch { timeline, .. } = stamped.command
            && self.running().any(|operation| operation.concerns(timeline))
        {
            return Err(Rejection::NotExpired(timeline));
        }
        Ok(())
    }

    /// Forgets the operations of purged tenants.
    pub(crate) fn settle(&mut self, state: &State) {
        for list in [&mut self.running, &mut self.recent] {
            list.retain(|operation| state.tenants.contains_key(&operation.branch.tenant));
        }
    }

    /// Adds the running operations of tenants that a further recovery brings back.
    pub(crate) fn absorb(&mut self, mut other: Operations) {
        other.running.retain(|operation| self.get(operation.id).is_none());
        self.running.append(&mut other.running);
    }

    /// Ends the operations of a backup that had yet to make their change. They delete nothing: the lost controllers may have made
    /// it, and an upgrade's import then has commits.
    pub(crate) fn recovered(&mut self) {
        let unchanged: Vec<_> = self
            .running()
            .filter(|own| {
                own.phase <= Phase::Changing || matches!(own.kind, Kind::Handover(_) | Kind::Adoption(_))
            })
            .cloned()
            .collect();
        for mut operation in unchanged {
            let mut message =
                "the controllers were recovered from a backup that precedes the change".to_owned();
            if operation.kind.upgrade().is_some() && !operation.kind.only_reads() {
                message += &format!(
                    "; if it was made, branch 'upgrade-{}' has the later commits",
                    operation.id
                );
            }
            let at = operation.phase_unix_micros;
            (operation.phase, operation.obstacle) = (Phase::Ended, None);
            operation.failure = Some(Failure::new(ABORTED, &message));
            self.put(operation, at);
        }
    }
}
