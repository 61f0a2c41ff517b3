//! The rows, and the rules for changing them. Every rule that safety needs is checked here, as the entry is applied.

use std::collections::BTreeMap;

use lakebed_types::TimelineId;
use serde::{Deserialize, Serialize};

use super::{Edit, Follower, FollowerChange, PasswordKey, Stage, copies};
use crate::entry::LogEntry;
use crate::index::Draft;
use crate::operation::{Kind, Operations};
use crate::replicated::TableChange;
use crate::{Command, Outcome, Rejection, State, TimelineState};

/// The rejection of a change that was derived from an earlier state.
pub const STALE: Rejection = Rejection::Invalid("the follower has changed meanwhile; try again");
/// Their list fits in one message.
const MAX_FOLLOWERS: usize = 512;
/// More epochs than the lost controllers can have begun after their last backup.
const RECOVERY_EPOCHS: u64 = 1 << 16;

/// The table of followers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Followers {
    last_epoch: u64,
    rows: BTreeMap<u64, Follower>,
}

impl Followers {
    /// An empty table.
    pub const NONE: &Followers = &Followers {
        last_epoch: 0,
        rows: BTreeMap::new(),
    };

    /// All rows.
    pub fn all(&self) -> impl Iterator<Item = &Follower> {
        self.rows.values()
    }

    /// A row by its ID.
    pub fn get(&self, id: u64) -> Option<&Follower> {
        self.rows.get(&id)
    }

    /// The highest epoch in use.
    pub fn last_epoch(&self) -> u64 {
        self.last_epoch
    }

    /// The follower whose feed alone may write to a timeline.
    pub fn reserving(&self, timeline: TimelineId) -> Option<&Follower> {
        self.all()
            .find(|row| row.is_reserved() && (row.branch.timeline == timeline || row.copy == Some(timeline)))
    }

    /// Whether a timeline is a copy that must not be read yet.
    pub fn is_incomplete(&self, timeline: TimelineId) -> bool {
        self.reserving(timeline)
            .is_some_and(|row| row.stage == Stage::Copying || row.copy == Some(timeline))
    }

    /// Refuses the entries of other features that would change a follower's timelines.
    pub(crate) fn permits(&self, entry: &LogEntry) -> Result<(), Rejection> {
        let interferes = match entry {
            LogEntry::Command(stamped) => match stamped.command {
                Command::FinishImport { tenant, .. } => self
                    .all()
                    .any(|row| row.branch.tenant == tenant && row.is_copying()),
                _ => false,
            },
            LogEntry::Tables {
                change: TableChange::Operation(change),
                ..
            } => {
                let new = &change.operation;
                let is_harmless =
                    !new.kind.is_exclusive() || matches!(new.kind, Kind::Follow(_) | Kind::Handover(_));
                let mut timelines = new.target.into_iter().chain([new.branch.timeline]);
                new.revision == 0 && !is_harmless && timelines.any(|id| self.reserving(id).is_some())
            }
            _ => false,
        };
        match interferes {
            true => Err(Rejection::Invalid(
                "the branch follows another server; do this on a child, or first run `lakebed follow promote` or `lakebed follow delete`",
            )),
            false => Ok(()),
        }
    }

    pub(crate) fn apply(
        &mut self,
        state: &mut Draft<'_>,
        operations: &Operations,
        change: FollowerChange,
    ) -> Result<Outcome, Rejection> {
        let is_sealed = |timeline| operations.running().any(|own| own.seals(timeline));
        let row = match change {
            FollowerChange::Create(row, create) => {
                self.check_room(&row)?;
                state.execute(*create)?;
                Follower {
                    ordered_unix_micros: state.clock_unix_micros,
                    ..*row
                }
            }
            FollowerChange::Demote(row) => {
                let timeline = row.branch.timeline;
                self.check_room(&row)?;
                if !is_sealed(timeline) || self.reserving(timeline).is_some() {
                    return Err(STALE);
                }
                copies::change_role(state, &row.branch, false)?;
                self.rows
                    .retain(|_, old| old.branch.timeline != timeline || old.stage != Stage::Promoted);
                Follower {
                    stage: Stage::Following,
                    ordered_unix_micros: state.clock_unix_micros,
                    ..*row
                }
            }
            FollowerChange::Fence(timeline, epoch) => {
                if !is_sealed(timeline) || epoch <= self.last_epoch {
                    return Err(STALE);
                }
                self.last_epoch = epoch;
                for row in self
                    .rows
                    .values_mut()
                    .filter(|row| row.branch.timeline == timeline)
                {
                    (row.epoch, row.agent) = (epoch, None);
                }
                return Ok(Outcome::Applied);
            }
            FollowerChange::Edit { id, epoch, edit } => {
                let known = self
                    .get(id)
                    .filter(|row| row.epoch == epoch && allows(operations, row, &edit));
                let mut row = known.ok_or(STALE)?.clone();
                edit_row(state, &mut row, *edit, &mut self.last_epoch)?;
                row
            }
        };
        self.rows.insert(row.id, row);
        Ok(Outcome::Applied)
    }

    fn check_room(&self, new: &Follower) -> Result<(), Rejection> {
        if self.rows.contains_key(&new.id) {
            Err(Rejection::IdTaken)
        } else if self.rows.len() >= MAX_FOLLOWERS {
            Err(Rejection::Invalid("a cluster has at most 512 followers"))
        } else {
            Ok(())
        }
    }

    /// Follows renames and deletions. A deleted branch stays reserved, because its feed was not fenced.
    pub(crate) fn settle(&mut self, state: &State) {
        for row in self.rows.values_mut().filter(|row| row.stage != Stage::Deleting) {
            let tenant = state.tenants.get(&row.branch.tenant);
            if let Some(tenant) = tenant {
                let branch = &mut row.branch;
                row.tenant_name.clone_from(&tenant.name);
                match tenant.branches.get(&branch.name) {
                    Some(id) if *id == branch.timeline => {}
                    Some(id)
                        if row.stage == Stage::Promoted && state.backup_of(branch.timeline) == Some(*id) =>
                    {
                        branch.timeline = *id
                    }
                    _ => branch.name = tenant.name_of(branch.timeline).unwrap_or(&branch.name).clone(),
                }
            }
            let timeline = tenant.and_then(|tenant| tenant.timelines.get(&row.branch.timeline));
            if timeline.is_none_or(|found| found.state == TimelineState::Deleting || found.is_retained()) {
                row.stage = Stage::Deleting;
                end_epoch(row, &mut self.last_epoch);
            } else if row.broken.is_none()
                && !(row.is_live(state) && state.is_live(row.branch.tenant, row.written()))
            {
                row.broken = Some("the branch or its new copy was deleted".to_owned());
                end_epoch(row, &mut self.last_epoch);
            }
        }
        self.rows
            .retain(|_, row| !(row.stage == Stage::Deleting && row.is_cleaned_up));
    }

    /// Adapts a backup. A tenant that the recovery leaves out looks purged, and must keep its slot.
    pub(crate) fn recovered(&mut self) {
        self.last_epoch = self.last_epoch.saturating_add(RECOVERY_EPOCHS);
        self.rows.retain(|_, row| row.stage != Stage::Deleting);
        for row in self.rows.values_mut() {
            end_epoch(row, &mut self.last_epoch);
            if row.options.logical && row.stage == Stage::Following {
                row.broken = Some("the cluster was recovered from a backup, so the source's slot may be ahead of the branch".to_owned());
            }
        }
    }

    pub(crate) fn absorb(&mut self, other: Followers) {
        self.last_epoch = self.last_epoch.max(other.last_epoch);
        self.rows.extend(other.rows);
    }
}

fn end_epoch(row: &mut Follower, last_epoch: &mut u64) {
    *last_epoch = last_epoch.saturating_add(1);
    (row.epoch, row.agent) = (*last_epoch, None);
}

/// Whether an edit suits the row's stage and the operation on its branch.
fn allows(operations: &Operations, row: &Follower, edit: &Edit) -> bool {
    let operation = operations.of_follower(row.id);
    let is_stopped = operation.is_some_and(|own| own.stops_feed());
    let is_fenced = row.agent.is_none() && operation.is_some_and(|own| own.seals(row.branch.timeline));
    let is_fed = row.agent.is_some() && !is_stopped;
    match edit {
        Edit::Assign(_) => !is_stopped && row.broken.is_none() && row.stage != Stage::Deleting,
        Edit::Update(..) => operation.is_none(),
        Edit::Refresh { .. } => operation.is_none() && row.is_reserved(),
        Edit::Break(_) => !is_stopped && row.is_reserved(),
        Edit::BeginCopy(..) => is_fed && row.is_copying(),
        Edit::Imported { timeline, .. } | Edit::Consistent(timeline, _) => {
            is_fed && row.copy == Some(*timeline)
        }
        Edit::Ready(copy) => is_fed && row.stage == Stage::Copying && row.copy == Some(*copy),
        Edit::Switch(copy, _) => is_fenced && row.stage == Stage::Refreshing && row.copy == Some(*copy),
        Edit::Rewind(_) => is_fenced && row.stage == Stage::Following,
        Edit::Promote { .. } => is_fenced && matches!(row.stage, Stage::Following | Stage::Refreshing),
        Edit::Delete => {
            is_fenced || (operation.is_none() && !matches!(row.stage, Stage::Following | Stage::Refreshing))
        }
        Edit::SourceWroteAgain => row.stage == Stage::Promoted,
        Edit::CleanedUp => row.agent.is_none(),
        Edit::Rewrap(_) => true,
    }
}

fn edit_row(
    state: &mut Draft<'_>,
    row: &mut Follower,
    edit: Edit,
    last_epoch: &mut u64,
) -> Result<(), Rejection> {
    let now = state.clock_unix_micros;
    match edit {
        Edit::Assign(agent) => {
            end_epoch(row, last_epoch);
            (row.agent, row.is_cleaned_up) = (Some(agent), false);
        }
        Edit::Update(source, every_seconds) => {
            // Only a new copy mends subscriptions that have missed changes, or adds and removes them.
            let needs_copy = row.options.logical
                && (row.broken.is_some() || row.options.only_copies() != (every_seconds > 0));
            if needs_copy && row.stage == Stage::Following {
                (row.stage, row.is_routine, row.ordered_unix_micros) = (Stage::Refreshing, false, now);
            }
            copies::discard_refresh(state, row);
            (row.source, row.options.every_seconds, row.broken) = (source, every_seconds, None);
            end_epoch(row, last_epoch);
        }
        Edit::Rewrap(key) => row.source.password.as_mut().ok_or(STALE)?.0 = PasswordKey::Wrapped(key),
        Edit::Break(reason) => {
            copies::discard_refresh(state, row);
            row.broken = Some(reason);
            end_epoch(row, last_epoch);
        }
        Edit::Refresh { is_scheduled } => {
            copies::discard_refresh(state, row);
            if row.stage == Stage::Following {
                (row.stage, row.is_routine) = (
                    Stage::Refreshing,
                    is_scheduled && row.broken.is_none() && !row.demoted_lsn.is_valid(),
                );
            }
            (row.broken, row.ordered_unix_micros) = (None, now);
            end_epoch(row, last_epoch);
        }
        Edit::BeginCopy(timeline, safekeepers) => copies::begin(state, row, timeline, safekeepers)?,
        Edit::Imported {
            cluster,
            start_lsn,
            last_record,
            consistent_lsn,
            shards,
            ..
        } => {
            crate::fill::imported(
                state,
                (row.branch.tenant, row.written()),
                cluster,
                (start_lsn, last_record, consistent_lsn),
                shards,
            )?;
        }
        Edit::Consistent(copy, lsn) => state.timeline_mut(row.branch.tenant, copy)?.consistent_lsn = lsn,
        Edit::Ready(_) => copies::complete(state, row, None)?,
        Edit::Switch(_, keep_as) => copies::complete(state, row, Some(keep_as))?,
        Edit::Rewind(restore) => copies::rewind(state, row, restore)?,
        Edit::Promote { head, end } => {
            copies::change_role(state, &row.branch, true)?;
            copies::discard_refresh(state, row);
            (row.stage, row.broken, row.promoted_lsn, row.end_lsn) = (Stage::Promoted, None, head, end);
        }
        Edit::SourceWroteAgain => row.source_wrote_again = true,
        Edit::Delete => {
            if row.stage == Stage::Copying {
                state.execute(Command::DeleteTenant {
                    tenant: row.branch.tenant,
                })?;
            } else if row.is_reserved() {
                copies::change_role(state, &row.branch, true)?;
                copies::discard_refresh(state, row);
            }
            (row.stage, row.broken) = (Stage::Deleting, None);
            end_epoch(row, last_epoch);
        }
        Edit::CleanedUp => {
            copies::discard_refresh(state, row);
            row.is_cleaned_up = true;
        }
    }
    Ok(())
}
