//! What follows a branch when a restore, reset or switch gives it a new timeline.
//!
//! A timeline's parent is where its pages are. Its source is the branch that it was created from, whichever timeline that has now.

use lakebed_types::{TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use super::BranchRef;
use super::snapshots::Snapshot;
use crate::compat::{BACKUP_OF, FORMER_NAMES, SCHEDULE, SNAPSHOT, SOURCE};
use crate::endpoint::{Mode, Options};
use crate::index::Draft;
use crate::operation::{Kind, Operation};
use crate::{Change, Command, Name, Outcome, Rejection, State};

/// The branch that a branch was created from, or last reset to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Source {
    /// It is the tenant's first, or detached.
    Nothing,
    /// The present timeline of that branch.
    Branch(TimelineId),
    /// It is a major-version upgrade of this timeline.
    Upgrade(TimelineId),
    /// It starts in this timeline, which is or may be a backup.
    Uncertain(TimelineId),
}

/// Marks a previous state with the present timeline of its branch.
#[derive(Serialize, Deserialize)]
pub(crate) struct BackupOf(TimelineId);

/// Creates a branch at a point that is not in its source's present timeline, or one that has an owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NewBranch {
    /// A [`Command::CreateBranch`], with or without a request ID.
    pub create: Command,
    /// The branch that the request named.
    pub source: BranchRef,
    /// It gets no default endpoint.
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    pub omits_endpoint: bool,
    /// See [`owners`](crate::owners). It needs format 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Name>,
}

impl NewBranch {
    /// See the type.
    pub fn new(create: Command, source: BranchRef) -> NewBranch {
        NewBranch {
            create,
            source,
            omits_endpoint: false,
            owner: None,
        }
    }

    pub(crate) fn apply(
        self,
        state: &mut Draft<'_>,
        execute: impl FnOnce(&mut Draft<'_>, Command, TimelineId, Option<i64>) -> Result<Outcome, Rejection>,
    ) -> Result<Outcome, Rejection> {
        let untagged = match &self.create {
            Command::Change(Change::Tagged { command, .. }) => command,
            command => command,
        };
        let (tenant, timeline, expires) = match *untagged {
            Command::CreateBranch {
                tenant,
                timeline,
                expires_unix_micros,
                ..
            } if tenant == self.source.tenant => (tenant, timeline, expires_unix_micros),
            _ => {
                return Err(Rejection::Invalid(
                    "only a new branch of the same tenant has a source",
                ));
            }
        };
        self.source.check(state)?;
        if execute(state, self.create, timeline, expires)? == Outcome::Unchanged {
            return Ok(Outcome::Unchanged);
        }
        let from = self.source.timeline;
        let source = state
            .backup_of(from)
            .map_or(Source::Branch(from), |_| Source::Uncertain(from));
        SOURCE.set(state, timeline, &source);
        let rules = state.access_rules(tenant, from);
        let endpoints = &mut state.timeline_mut(tenant, timeline)?.endpoints;
        if self.omits_endpoint {
            endpoints.clear();
        }
        if let Some(primary) = endpoints
            .values_mut()
            .find(|endpoint| endpoint.mode == Mode::Primary)
        {
            primary.options = (rules != Options::default()).then(|| Box::new(rules));
        }
        Ok(Outcome::Applied)
    }
}

/// Sets the expiries in the entry that makes a stored operation's change. The released commands cannot do that, because earlier
/// releases replay them.
pub(crate) fn set_expiries(state: &mut Draft<'_>, operation: &Operation) {
    let (tenant, now) = (operation.branch.tenant, state.clock_unix_micros);
    let Ok(previous) = state.timeline_mut(tenant, operation.branch.timeline) else {
        return;
    };
    let expires = previous.expires_unix_micros;
    if let Some(seconds) = operation.keep_for_seconds {
        previous.expires_unix_micros = Some(now.saturating_add_unsigned(seconds.saturating_mul(1_000_000)));
        previous.protected = false;
    }
    if let Kind::Restore(new) = &operation.kind
        && let Ok(restored) = state.timeline_mut(tenant, new.timeline)
    {
        // As after an undeletion, the recovered data must not expire at once.
        restored.expires_unix_micros = expires.filter(|at| *at > now);
    }
}

fn source(state: &State, id: TenantId, timeline: TimelineId) -> Source {
    let found = state.timeline(id, timeline);
    let Some((found, parent)) = found.and_then(|found| Some((found, found.parent?))) else {
        return Source::Nothing;
    };
    if let Some(recorded) = SOURCE.get(state, timeline) {
        return recorded;
    }
    if state.cluster_of(id, timeline) != state.cluster_of(id, parent) {
        return Source::Upgrade(parent);
    }
    // Before format 8 a restore left no reliable trace, but it took the name away.
    let is_recorded = state
        .records_since()
        .is_some_and(|since| since <= found.created_unix_micros);
    match state.backup_of(parent).is_none() && (is_recorded || state.is_main(id, parent)) {
        true => Source::Branch(parent),
        false => Source::Uncertain(parent),
    }
}

fn timelines(state: &State, tenant: TenantId) -> Vec<TimelineId> {
    state.timelines_of(tenant).map(|(id, _)| *id).collect()
}

/// Records `to` as the source of the branches whose source is `from`.
fn redirect(state: &mut Draft<'_>, tenant: TenantId, from: TimelineId, to: TimelineId) {
    for id in timelines(state, tenant) {
        if source(state, tenant, id) == Source::Branch(from) {
            SOURCE.set(state, id, &Source::Branch(to));
        }
    }
}

/// Records the sources of a timeline's children, which may depend on its name. A backup that takes its branch's place is no
/// longer one.
pub(super) fn before_rename(state: &mut Draft<'_>, tenant: TenantId, timeline: TimelineId, name: &Name) {
    let found = &state.tenants[&tenant];
    let is_promoted = state.backup_of(timeline).is_some_and(|branch| {
        found.name_of(branch).is_none() || state.formerly_named(found, name) == Some(branch)
    });
    let children: Vec<_> = found
        .children(timeline)
        .map(|(id, _)| (id, source(state, tenant, id)))
        .collect();
    for (id, source) in children {
        SOURCE.set(state, id, &source);
    }
    if is_promoted {
        BACKUP_OF.remove(state, timeline);
    }
}

impl State {
    /// Whether this is the timeline of `main`, whose children need no record of their source.
    pub fn is_main(&self, tenant: TenantId, timeline: TimelineId) -> bool {
        let main = || self.tenants.get(&tenant)?.branches.get(&"main".parse().ok()?);
        main() == Some(&timeline)
    }

    /// The present timeline of the branch whose previous state this is. That branch may be deleted.
    pub fn backup_of(&self, timeline: TimelineId) -> Option<TimelineId> {
        BACKUP_OF.get(self, timeline).map(|BackupOf(branch)| branch)
    }

    /// The timeline from whose endpoint a branch that is being created inherits.
    pub fn created_from(&self, tenant: TenantId, timeline: TimelineId) -> Option<TimelineId> {
        match source(self, tenant, timeline) {
            Source::Nothing => None,
            Source::Branch(id) | Source::Upgrade(id) | Source::Uncertain(id) => Some(id),
        }
    }

    /// The allowed networks and the admin role that a branch or snapshot passes on to new branches.
    pub fn access_rules(&self, tenant: TenantId, timeline: TimelineId) -> Options {
        self.endpoint_donor(tenant, timeline)
            .and_then(|donor| Some(self.timeline(tenant, donor)?.inherited_options()))
            .unwrap_or_default()
    }

    /// The timeline that a reset takes by default.
    ///
    /// # Errors
    /// There is none, or it is uncertain. The reason continues a sentence about the branch.
    pub fn reset_source(&self, tenant: TenantId, timeline: TimelineId) -> Result<TimelineId, String> {
        let found = self.tenants.get(&tenant).ok_or("has no tenant")?;
        let name = |id| found.name_of(id).map_or("(deleted)", Name::as_str);
        Err(match source(self, tenant, timeline) {
            Source::Branch(id) if found.timelines.get(&id).is_some_and(super::snapshots::is_live) => {
                return Ok(id);
            }
            Source::Branch(_) => "was created from a branch that is deleted".to_owned(),
            Source::Nothing => "has no parent".to_owned(),
            Source::Upgrade(id) => format!("is an upgrade of '{}'", name(id)),
            Source::Uncertain(id) => match self.backup_of(id) {
                Some(branch) => format!(
                    "descends from '{}', a previous state of '{}'",
                    name(id),
                    name(branch)
                ),
                None => format!(
                    "descends from '{}', which may be a state that was replaced before this release recorded that",
                    name(id)
                ),
            },
        })
    }
}

impl Draft<'_> {
    /// Records that a branch moves from `old` to `new`. Call it while `old` has the name.
    pub(crate) fn record_succession(&mut self, tenant: TenantId, old: TimelineId, new: TimelineId) {
        if self.records_since().is_none() {
            return;
        }
        let inherited = match source(self, tenant, old) {
            Source::Branch(own) if own == new => Source::Nothing,
            other => other,
        };
        redirect(self, tenant, old, new);
        SOURCE.set(self, new, &inherited);
        for id in timelines(self, tenant) {
            if id == old || self.backup_of(id) == Some(old) {
                BACKUP_OF.set(self, id, &BackupOf(new));
            }
            if let Some(snapshot) = self.snapshot(id).filter(|snapshot| snapshot.of == old) {
                SNAPSHOT.set(self, id, &Snapshot { of: new, ..snapshot });
            }
        }
        // A switch may promote a backup.
        BACKUP_OF.remove(self, new);
        if let Some(schedule) = SCHEDULE.take(self, old) {
            SCHEDULE.set(self, new, &schedule);
        }
        if let Some(names) = FORMER_NAMES.take(self, old) {
            FORMER_NAMES.set(self, new, &names);
        }
    }

    /// Makes `from` the source of a branch that was just reset, unless it is the branch's own past.
    pub(crate) fn record_reset(&mut self, timeline: TimelineId, from: TimelineId) {
        let owner = self
            .backup_of(from)
            .or(self.snapshot(from).map(|snapshot| snapshot.of));
        if self.records_since().is_some() && owner != Some(timeline) {
            SOURCE.set(self, timeline, &Source::Branch(from));
        }
    }
}
