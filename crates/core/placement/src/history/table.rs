//! The table of restores, resets and switches. A row is written by the log entry that makes the change.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{Lsn, TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::compat::SOURCE;
use crate::entry::{LogEntry, UpgradeStep};
use crate::index::Scope;
use crate::operation::Kind;
use crate::operation::follow::Goal;
use crate::replicated::TableChange;
use crate::{Change, Command, Name, State, Tenant, Timeline};

/// The most purged timelines of a tenant whose rows are kept, as links to older timelines that still exist.
pub(super) const MAX_PURGED: usize = 256;
/// The most rows of one timeline. Only switches add further ones.
const MAX_PER_TIMELINE: usize = 8;

/// What gave a branch another timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Cause {
    /// A restore to a time, LSN or snapshot.
    Restore,
    /// A reset to the head of another branch.
    Reset,
    /// A switch to another major version.
    Upgrade,
    /// A switch to a descendant or a follower's new copy, of the same version.
    Switch,
    /// The timeline is older than the table, and may have replaced another.
    Unrecorded,
}

impl Cause {
    /// Its name for people and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Cause::Restore => "restore",
            Cause::Reset => "reset",
            Cause::Upgrade => "upgrade",
            Cause::Switch => "switch",
            Cause::Unrecorded => "unrecorded",
        }
    }

    pub(super) fn creates_timeline(self) -> bool {
        !matches!(self, Cause::Upgrade | Cause::Switch)
    }
}

/// A timeline began to serve a branch in place of another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Event {
    /// Orders a tenant's events, whatever the clocks did.
    pub(super) number: u64,
    /// When, by the leader's clock. The branch's computes were stopped then.
    pub unix_micros: i64,
    /// How far the clock of the branch's primary was ahead then; 0 if they were synchronised.
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    pub(super) clock_skew_micros: i64,
    /// Why.
    pub cause: Cause,
    /// The timeline until then. None only for [`Cause::Unrecorded`].
    pub previous: Option<TimelineId>,
    /// Where the new timeline starts.
    pub lsn: Lsn,
    /// Its major version.
    pub postgres_major: u32,
    /// The time that a restore asked for.
    pub as_of_unix_micros: Option<i64>,
    /// The branch or snapshot whose head was taken, as it was named then.
    pub source: Option<Name>,
}

/// The events of each timeline, oldest first.
type TenantEvents = BTreeMap<TimelineId, Vec<Event>>;

/// A timeline without a row was created as a new branch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Events(BTreeMap<TenantId, TenantEvents>);

/// What an entry may mean for the table. It is noted before the entry is applied.
pub(crate) enum Pending {
    /// The branch may leave `previous`.
    Replacement {
        tenant: TenantId,
        name: Name,
        previous: TimelineId,
        cause: Cause,
        unix_micros: i64,
        clock_skew_micros: i64,
        as_of_unix_micros: Option<i64>,
    },
    /// A timeline may be removed.
    Removal(TenantId),
}

impl Pending {
    pub fn of(state: &State, entry: &LogEntry) -> Option<Pending> {
        let mut clock_skew_micros = 0;
        // The entry's own time is used: the state's clock never recovers from a leader that was far ahead.
        let (unix_micros, (tenant, name, cause), as_of_unix_micros) = match entry {
            LogEntry::Command(stamped) => match &stamped.command {
                Command::TimelineDeleted { tenant, .. } => return Some(Pending::Removal(*tenant)),
                command => (
                    stamped.at_unix_micros,
                    replaced_by(command, Cause::Restore)?,
                    None,
                ),
            },
            LogEntry::Upgrade {
                at_unix_micros,
                tenant,
                step: UpgradeStep::Switch { name, .. },
                ..
            } => (*at_unix_micros, (*tenant, name, Cause::Switch), None),
            LogEntry::Tables {
                at_unix_micros,
                change: TableChange::Operation(change),
            } => {
                let (cause, as_of) = match &change.operation.kind {
                    Kind::Restore(new) => (Cause::Restore, new.as_of_unix_micros),
                    Kind::Reset(_) => (Cause::Reset, None),
                    Kind::Upgrade(_) | Kind::Switch { .. } => (Cause::Switch, None),
                    Kind::Follow(own) if matches!(own.goal, Goal::Rewind(_)) => (Cause::Restore, None),
                    Kind::Follow(_) => (Cause::Switch, None),
                    Kind::Rename(_) | Kind::Handover(_) | Kind::Activation | Kind::Adoption(_) => {
                        return None;
                    }
                };
                clock_skew_micros = change.clock_skew_micros;
                let branch = &change.operation.branch;
                (*at_unix_micros, (branch.tenant, &branch.name, cause), as_of)
            }
            _ => return None,
        };
        Some(Pending::Replacement {
            tenant,
            name: name.clone(),
            previous: *state.tenants.get(&tenant)?.branches.get(name)?,
            cause,
            unix_micros,
            clock_skew_micros,
            as_of_unix_micros,
        })
    }
}

fn replaced_by(command: &Command, cause: Cause) -> Option<(TenantId, &Name, Cause)> {
    match command {
        Command::RestoreBranch { tenant, name, .. } => Some((*tenant, name, cause)),
        Command::Change(Change::Tagged { command, .. }) => replaced_by(command, cause),
        Command::Change(Change::ResetBranch { restore, .. }) => replaced_by(restore, Cause::Reset),
        _ => None,
    }
}

impl Events {
    /// The first rows for a state that had no tables.
    pub fn inferred(state: &State) -> Events {
        let mut events = Events::default();
        for (tenant, id, timeline) in state.timelines_with_ids() {
            if let Some(event) = infer(state, tenant, id, timeline) {
                events.0.entry(tenant).or_default().insert(id, vec![event]);
            }
        }
        events
    }

    pub fn of(&self, tenant: TenantId, timeline: TimelineId) -> &[Event] {
        let found = self.0.get(&tenant).and_then(|rows| rows.get(&timeline));
        found.map_or(&[], Vec::as_slice)
    }

    /// Records what an applied entry has done. `None` if that was nothing.
    pub fn record(&mut self, state: &State, pending: Pending) -> Option<()> {
        match pending {
            Pending::Removal(tenant) => prune(self.0.get_mut(&tenant)?, state.tenants.get(&tenant)?),
            Pending::Replacement {
                tenant,
                name,
                previous,
                cause,
                unix_micros,
                clock_skew_micros,
                as_of_unix_micros,
            } => {
                let owner = state.tenants.get(&tenant)?;
                let id = *owner.branches.get(&name).filter(|id| **id != previous)?;
                let timeline = owner.timelines.get(&id)?;
                let source = timeline.parent.filter(|_| cause == Cause::Reset);
                let postgres_major = major(state, tenant, id);
                let cause = match cause {
                    Cause::Switch if postgres_major != major(state, tenant, previous) => Cause::Upgrade,
                    _ if source
                        .and_then(|id| state.snapshot(id))
                        .is_some_and(|snapshot| snapshot.of == id) =>
                    {
                        Cause::Restore
                    }
                    other => other,
                };
                let rows = self.0.entry(tenant).or_default();
                let last = rows.values().flatten().map(|event| event.number).max();
                let own = rows.entry(id).or_default();
                own.push(Event {
                    number: last.unwrap_or(0).saturating_add(1),
                    unix_micros,
                    clock_skew_micros,
                    cause,
                    previous: Some(previous),
                    lsn: timeline.start_lsn,
                    postgres_major,
                    as_of_unix_micros,
                    source: source.and_then(|id| owner.name_of(id)).cloned(),
                });
                if own.len() > MAX_PER_TIMELINE {
                    // The two oldest become one that makes their time unknown.
                    let number = own.remove(0).number;
                    (own[0].number, own[0].cause, own[0].previous) = (number, Cause::Unrecorded, None);
                }
            }
        }
        Some(())
    }

    /// Forgets the rows of purged tenants.
    pub fn settle(&mut self, state: &State, scope: &Scope) {
        scope.retain_tenants(&mut self.0, |tenant, rows| {
            !rows.is_empty() && state.tenants.contains_key(tenant)
        });
    }

    pub fn absorb(&mut self, other: Events) {
        self.0.extend(other.0);
    }
}

/// Keeps the rows of a removed timeline only while they lead to one that exists. Without them, earlier times count as purged.
fn prune(rows: &mut TenantEvents, tenant: &Tenant) {
    let exists = |id: &TimelineId| tenant.timelines.contains_key(id);
    let removed = rows.iter().filter(|(id, _)| !exists(id));
    let mut links: Vec<_> = removed
        .flat_map(|(id, events)| {
            events
                .iter()
                .filter_map(|event| Some((event.number, event.unix_micros, *id, event.previous?)))
        })
        .collect();
    links.sort_unstable();
    let mut needed = BTreeSet::new();
    for (_, _, id, previous) in links.drain(links.len().saturating_sub(MAX_PURGED)..) {
        if exists(&previous) || needed.contains(&previous) {
            needed.insert(id);
        }
    }
    rows.retain(|id, _| exists(id) || needed.contains(id));
}

fn major(state: &State, tenant: TenantId, timeline: TimelineId) -> u32 {
    let cluster = state.cluster_of(tenant, timeline);
    cluster.map_or(0, |cluster| cluster.postgres_major.major())
}

/// The event with which a timeline began, judged by the traces that formats before 9 leave. None if it began as a new branch.
pub(super) fn infer(state: &State, tenant: TenantId, id: TimelineId, timeline: &Timeline) -> Option<Event> {
    let previous = timeline.request.as_ref().and_then(|tag| tag.replaced);
    if previous.is_none() && is_new_branch(state, tenant, id, timeline) {
        return None;
    }
    Some(Event {
        number: 0,
        clock_skew_micros: 0,
        unix_micros: timeline.created_unix_micros,
        cause: previous.map_or(Cause::Unrecorded, |_| Cause::Restore),
        previous,
        lsn: timeline.start_lsn,
        postgres_major: major(state, tenant, id),
        as_of_unix_micros: None,
        source: None,
    })
}

fn is_new_branch(state: &State, tenant: TenantId, id: TimelineId, timeline: &Timeline) -> bool {
    // Without a parent, earlier times are refused anyway. An upgrade continues its parent, whether or not it was switched to.
    if timeline.parent.is_none()
        || state.snapshot(id).is_some()
        || state.branch_lsn(id, timeline) < timeline.start_lsn
    {
        return true;
    }
    // A replacement takes over the primary endpoint, whose ID is derived from the timeline that it was made for.
    let primary = timeline.primary().and_then(|name| timeline.endpoints.get(name));
    let has_own_primary = state.backup_of(id).is_none()
        && primary.is_some_and(|primary| id.0.starts_with(&primary.id.to_be_bytes()));
    match state.records_since() {
        // Format 8 records the source of every replacement.
        Some(since) if since <= timeline.created_unix_micros => {
            has_own_primary || SOURCE.get(state, id).is_none()
        }
        _ => (has_own_primary || state.cluster.is_none()) && state.reset_source(tenant, id).is_ok(),
    }
}
