//! Format 9: the value that the controllers replicate is the released [`State`] and typed [`Tables`] beside it.
//!
//! `State` can get no further field, so every new kind of record is a table. Until the first [`TableChange`], the value is stored
//! exactly as its state is. From then on it is `[9, {"state": …, "tables": …}]`, which earlier releases refuse by its number.

use lakebed_types::{TenantId, TimelineId};
use serde::de::{Error as _, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Name;
use crate::ancestry::{Ancestry, AncestryChange};
use crate::endpoint::EndpointName;
use crate::entry::LogEntry;
use crate::expiry::{Expiries, ExpiryChange};
use crate::exposure::{EXPOSURE_FORMAT, Exposure, Exposures};
use crate::followers::{Edit, FollowerChange, Followers, SCOPE_FORMAT};
use crate::history::{Events, History, Pending};
use crate::index::{Draft, Index, Scope};
use crate::limits::TOO_MANY_COMPUTES;
use crate::limits::{LimitChange, TenantLimits};
use crate::operation::{Effect, OperationChange, Operations};
use crate::owners::{self, Owners, Terms};
use crate::platforms::{Needs, Platforms};
use crate::policies::{Policies, PolicyChange};
use crate::records::succession::NewBranch;
use crate::renewals::{RenewalChange, Renewals};
use crate::state::{DecodeError, stored_format};
use crate::takeovers::{TakeoverChange, Takeovers};
use crate::{Change, Command, Outcome, Rejection, State, compat};

/// The format of a state that has tables, and of a [`TableChange`].
pub const TABLE_FORMAT: u32 = 9;

/// A command of format 9. The first one raises the format for good, even if it is rejected, because it stays in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TableChange {
    /// Only raises the format.
    Begin,
    /// Stores the next revision of an operation.
    Operation(Box<OperationChange>),
    /// Records a takeover of an endpoint.
    Takeover(TakeoverChange),
    /// Deletes, purges or detaches a timeline that may have descendants.
    Ancestry(TenantId, TimelineId, AncestryChange),
    /// Takes a step in the expiry of a branch.
    Expiry(TenantId, TimelineId, ExpiryChange),
    /// Creates a branch whose source is not its parent.
    Branch(Box<NewBranch>),
    /// Changes a tenant's limits, or which computes count towards them.
    Limits(TenantId, LimitChange),
    /// Sets the policy of an endpoint.
    Policy(Box<PolicyChange>),
    /// Adds or changes a follower.
    Follower(FollowerChange),
    /// Schedules or renews a masked copy.
    Renewal(Box<RenewalChange>),
    /// Records what a timeline needs of its hosts.
    Platform(TenantId, TimelineId, Needs),
    /// Makes the token with this ID one of an owner's, and replaces that owner's terms.
    Owner(TenantId, Name, String, Terms),
    /// Brings back a past state, whatever the tenant's limit on branches.
    PastLimit(Box<Recall>),
    /// Chooses the agent that stands by for a timeline's primary.
    Standby(TimelineId, Option<Name>),
    /// Only raises the format to that which maintains [exposures](crate::exposure).
    TrackExposure,
    /// Only raises the format to that which admits Postgres 19, and no node that lacks it.
    AdmitPostgres19,
}

/// How a past state becomes a branch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Recall {
    /// One is created, for an endpoint at a fixed time.
    Branch(Box<NewBranch>),
    /// A deleted one gets this name.
    Undelete(TenantId, TimelineId, Name),
}

impl TableChange {
    /// The format that every controller must read before it is proposed.
    pub fn format(&self) -> u32 {
        match self {
            TableChange::TrackExposure | TableChange::Limits(_, LimitChange::Size(_)) => EXPOSURE_FORMAT,
            TableChange::Policy(change) if change.needs_format_11() => EXPOSURE_FORMAT,
            TableChange::AdmitPostgres19 => crate::versions::POSTGRES_19_FORMAT,
            TableChange::Owner(..)
            | TableChange::PastLimit(_)
            | TableChange::Standby(..)
            | TableChange::Limits(_, LimitChange::LocalDisk(_)) => 10,
            TableChange::Branch(new) if new.owner.is_some() => 10,
            TableChange::Policy(change) if change.has_standby() => 10,
            TableChange::Follower(FollowerChange::Create(row, _)) if row.options.scope.is_some() => {
                SCOPE_FORMAT
            }
            TableChange::Operation(change) => change.operation.kind.format(),
            _ => TABLE_FORMAT,
        }
    }
}

/// One field for each table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Rows {
    operations: Operations,
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    history: Events,
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    takeovers: Takeovers,
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    policies: Policies,
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    ancestry: Ancestry,
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    expiries: Expiries,
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    limits: TenantLimits,
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    followers: Followers,
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    renewals: Renewals,
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    platforms: Platforms,
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    owners: Owners,
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    exposures: Exposures,
}

impl Rows {
    /// Removes the rows of tenants that `state` does not have.
    fn settle(&mut self, state: &State, scope: &Scope) {
        let Rows {
            history,
            operations,
            limits,
            ancestry,
            policies,
            expiries,
            takeovers,
            platforms,
            renewals,
            followers,
            owners,
            exposures,
        } = self;
        exposures.settle(state, scope);
        history.settle(state, scope);
        owners.settle(state, scope);
        limits.settle(state, scope, owners);
        followers.settle(state);
        renewals.settle(state);
        platforms.settle(state, scope);
        operations.settle(state);
        takeovers.settle(state, scope);
        policies.settle(state, scope);
        ancestry.settle(state, scope);
        expiries.settle(state, operations);
    }

    /// Adapts rows that come from a backup.
    fn recovered(&mut self) {
        let Rows {
            history: _,
            operations,
            limits,
            ancestry,
            policies: _,
            expiries,
            takeovers: _,
            platforms: _,
            renewals: _,
            followers,
            owners: _,
            exposures: _,
        } = self;
        operations.recovered();
        limits.recovered();
        followers.recovered();
        ancestry.recovered();
        *expiries = Expiries::default();
    }

    /// Adds the rows of other tenants.
    fn absorb(
        &mut self,
        Rows {
            history,
            operations,
            limits,
            ancestry,
            policies,
            expiries: _,
            takeovers,
            platforms,
            renewals,
            followers,
            owners,
            exposures,
        }: Rows,
    ) {
        self.exposures.absorb(exposures);
        self.owners.absorb(owners);
        self.followers.absorb(followers);
        self.renewals.absorb(renewals);
        self.ancestry.absorb(ancestry);
        self.takeovers.absorb(takeovers);
        self.policies.absorb(policies);
        self.platforms.absorb(platforms);
        self.history.absorb(history);
        self.limits.absorb(limits);
        self.operations.absorb(operations);
    }
}

/// The replicated records that are not in [`State`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tables {
    /// 0 until there are tables. It never falls.
    format: u32,
    rows: Rows,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Stored<S, T> {
    state: S,
    tables: T,
}

impl Tables {
    /// Whether the state has format 9, which implies format 8. Until then the tables are empty.
    pub fn is_enabled(&self) -> bool {
        self.format >= TABLE_FORMAT
    }

    /// The running and recent operations.
    pub fn operations(&self) -> &Operations {
        &self.rows.operations
    }

    /// The past of the branch that has this timeline.
    pub fn history(&self, state: &State, tenant: TenantId, timeline: TimelineId) -> History {
        History::of(state, self, tenant, timeline, true)
    }

    /// [`History::since`], cheap enough for every branch of a list.
    pub fn history_since(&self, state: &State, tenant: TenantId, timeline: TimelineId) -> Option<i64> {
        History::of(state, self, tenant, timeline, false).since()
    }

    pub(crate) fn events(&self) -> &Events {
        &self.rows.history
    }

    /// What is known about deleted and detached ancestors.
    pub fn ancestry(&self) -> &Ancestry {
        &self.rows.ancestry
    }

    /// What branches need of their hosts.
    pub fn platforms(&self) -> &Platforms {
        &self.rows.platforms
    }

    /// The branches that outside servers write.
    pub fn followers(&self) -> &Followers {
        &self.rows.followers
    }

    /// The masked copies that have a schedule.
    pub fn renewals(&self) -> &Renewals {
        &self.rows.renewals
    }

    /// The limits of tenants.
    pub fn limits(&self) -> &TenantLimits {
        &self.rows.limits
    }

    /// The holders of branch tokens.
    pub fn owners(&self) -> &Owners {
        &self.rows.owners
    }

    /// Whether a timeline is a token's, or has data of one that was.
    pub fn exposure(&self, state: &State, tenant: TenantId, timeline: TimelineId) -> Option<Exposure> {
        let others = (&self.rows.owners, &self.rows.ancestry);
        self.rows.exposures.of(state, others, tenant, timeline)
    }

    /// Refuses a start that would exceed the limit on computes of a tenant or an owner.
    pub fn admit(&self, state: &State, tenant: TenantId, name: &EndpointName) -> Result<(), Rejection> {
        match self.limits().permits_of(tenant) {
            Some(permits) if !self.owners().admit(state, tenant, permits, name) => {
                Err(owners::TOO_MANY_COMPUTES)
            }
            _ if self.limits().admits(state, self.operations(), tenant, name) => Ok(()),
            _ => Err(TOO_MANY_COMPUTES),
        }
    }

    /// The further options of endpoints, and their readers.
    pub fn policies(&self) -> &Policies {
        &self.rows.policies
    }

    /// The announced expiries.
    pub fn expiries(&self) -> &Expiries {
        &self.rows.expiries
    }

    /// The writers that endpoints may fence.
    pub fn takeovers(&self) -> &Takeovers {
        &self.rows.takeovers
    }

    /// [`Replicated::format`], for a caller that keeps the state separately.
    pub fn format(&self, state: &State) -> u32 {
        if self.is_enabled() {
            self.format
        } else {
            state.format()
        }
    }

    /// [`Replicated::encode`], for a caller that keeps the state separately.
    pub fn encode(&self, state: &State) -> Result<Vec<u8>, serde_json::Error> {
        self.encode_beside(state.format(), state).map(String::into_bytes)
    }

    /// [`Replicated::apply`], for a caller that keeps the state separately.
    pub fn apply(&mut self, state: &mut State, entry: &LogEntry) -> Result<Outcome, Rejection> {
        self.apply_to(&mut Draft::new(state, None), entry)
    }

    /// As [`apply`](Self::apply), but visits only the tenants that change. `index` must be of `state`, and follows it.
    pub fn apply_indexed(
        &mut self,
        state: &mut State,
        index: &mut Index,
        entry: &LogEntry,
    ) -> Result<Outcome, Rejection> {
        let mut draft = Draft::new(state, Some(index));
        let outcome = self.apply_to(&mut draft, entry);
        let changed = draft.finish();
        index.follow(state, changed);
        outcome
    }

    fn apply_to(&mut self, state: &mut Draft<'_>, entry: &LogEntry) -> Result<Outcome, Rejection> {
        if let Some(Command::Change(Change::Endpoint(change))) = command_of(entry) {
            self.rows.policies.permits(change)?;
        }
        let version = |state: &State| state.version().map(|it| (it.epoch, it.revision));
        let before = version(state);
        let outcome = self.apply_with_ancestors(state, entry);
        if version(state) != before {
            self.rows.policies.maintain(state);
        }
        outcome
    }

    fn apply_with_ancestors(
        &mut self,
        state: &mut Draft<'_>,
        entry: &LogEntry,
    ) -> Result<Outcome, Rejection> {
        let command = command_of(entry).filter(|_| self.is_enabled());
        let Some((tenant, parent)) =
            command.and_then(|command| self.rows.ancestry.deleted_parent(state, command))
        else {
            return self.apply_entry(state, entry);
        };
        // A branch may start in a deleted timeline from this format on. The released commands must go on refusing that.
        let deleted = state.timeline_mut(tenant, parent)?.deleted.take();
        let outcome = self.apply_entry(state, entry);
        state.timeline_mut(tenant, parent)?.deleted = deleted;
        outcome
    }

    fn apply_entry(&mut self, state: &mut Draft<'_>, entry: &LogEntry) -> Result<Outcome, Rejection> {
        self.rows.followers.permits(entry)?;
        self.rows.limits.permits(state, &self.rows.operations, entry)?;
        let pending = Pending::of(state, entry);
        let outcome = match entry {
            LogEntry::Tables {
                at_unix_micros,
                change,
            } => self.change(state, *at_unix_micros, change.clone())?,
            _ => {
                self.rows.operations.permits(entry)?;
                if let LogEntry::Command(stamped) = entry
                    && let Command::Change(Change::Recover { state: encoded }) = &stamped.command
                    && state.cluster.is_some()
                {
                    let recover = |state: &mut Draft<'_>| crate::apply::recovery::apply(state, self, encoded);
                    state.transition(stamped.at_unix_micros, true, recover)?
                } else {
                    entry.apply_to(state)?
                }
            }
        };
        if outcome == Outcome::Applied {
            if let Some(pending) = pending.filter(|_| self.is_enabled()) {
                self.rows.history.record(state, pending);
            }
            if let Some(Command::Change(Change::Token(_))) = command_of(entry) {
                self.rows
                    .owners
                    .with_lost_tokens(state)
                    .into_iter()
                    .for_each(|id| state.touch(id));
            }
            let scope = state.scope();
            if self.format >= EXPOSURE_FORMAT {
                let others = (&self.rows.owners, &self.rows.ancestry);
                self.rows.exposures.record(state, &scope, others);
            }
            self.rows.settle(state, &scope);
        }
        Ok(outcome)
    }

    fn change(
        &mut self,
        state: &mut Draft<'_>,
        at_unix_micros: i64,
        change: TableChange,
    ) -> Result<Outcome, Rejection> {
        // This comes first, so that the change's effect on the state maintains the records of format 8.
        let enabled = state.transition(at_unix_micros, true, |state| match state.cluster {
            Some(_) => Ok(self.enable(state, change.format())),
            None => Err(Rejection::UpgradeIncomplete),
        })?;
        // These change a tenant's rows, and perhaps nothing else of it.
        match &change {
            TableChange::Owner(tenant, ..) | TableChange::Limits(tenant, _) => state.touch(*tenant),
            TableChange::Operation(change) => state.touch(change.operation.branch.tenant),
            _ => {}
        }
        match change {
            TableChange::Begin | TableChange::TrackExposure | TableChange::AdmitPostgres19 => Ok(enabled),
            TableChange::Branch(new) => self.add_branch(state, at_unix_micros, *new),
            TableChange::PastLimit(recall) => {
                let limits = std::mem::take(&mut self.rows.limits);
                let outcome = match *recall {
                    Recall::Branch(new) => self.add_branch(state, at_unix_micros, *new),
                    Recall::Undelete(tenant, timeline, name) => {
                        let undelete = Change::UndeleteBranch {
                            tenant,
                            timeline,
                            name,
                        };
                        self.apply_to(state, &Effect::of(undelete).into_entry(at_unix_micros))
                    }
                };
                self.rows.limits = limits;
                outcome
            }
            TableChange::Owner(tenant, owner, id, terms) => state.transition(at_unix_micros, true, |state| {
                let outcome = self.rows.owners.add_token(state, tenant, owner, id, terms)?;
                self.rows.limits.count_for_owners(tenant);
                Ok(outcome)
            }),
            TableChange::Standby(timeline, agent) => state.transition(at_unix_micros, true, |_| {
                Ok(self.rows.policies.place_standby(timeline, agent))
            }),
            TableChange::Ancestry(tenant, timeline, change) => {
                state.transition(at_unix_micros, true, |state| {
                    let rows = &mut self.rows;
                    rows.ancestry
                        .apply(state, &rows.operations, (tenant, timeline), change)
                })
            }
            TableChange::Expiry(tenant, timeline, change) => {
                state.transition(at_unix_micros, true, |state| {
                    let others = (&self.rows.operations, &self.rows.ancestry);
                    self.rows
                        .expiries
                        .apply(state, others, (tenant, timeline), change)
                })
            }
            TableChange::Platform(tenant, timeline, needs) => {
                state.transition(at_unix_micros, true, |state| {
                    self.rows.platforms.apply(state, (tenant, timeline), needs)
                })
            }
            TableChange::Limits(tenant, change) => state.transition(at_unix_micros, true, |state| {
                if let LimitChange::Admit(name) = &change {
                    self.admit(state, tenant, name)?;
                }
                self.rows
                    .limits
                    .apply(state, &self.rows.operations, tenant, change)
            }),
            TableChange::Policy(change) => state.transition(at_unix_micros, true, |state| {
                self.rows.policies.apply(state, *change)
            }),
            TableChange::Takeover(change) => state.transition(at_unix_micros, true, |state| {
                self.rows.takeovers.apply(state, change)
            }),
            TableChange::Renewal(change) => state.transition(at_unix_micros, true, |state| {
                self.rows.renewals.apply(state, *change)
            }),
            TableChange::Follower(change) => state.transition(at_unix_micros, true, |state| {
                self.rows.followers.apply(state, &self.rows.operations, change)
            }),
            TableChange::Operation(mut change) => state.transition(at_unix_micros, true, |state| {
                if self.rows.operations.accepts(&change.operation)
                    && let Some(Effect::Follower(effect)) =
                        change.effect.take_if(|it| matches!(it, Effect::Follower(_)))
                {
                    self.rows.followers.apply(state, &self.rows.operations, effect)?;
                }
                let id = change.operation.id;
                let was_changed = self.rows.operations.get(id).is_some_and(|it| it.is_changed);
                let outcome = self.rows.operations.apply(state, *change)?;
                if let Some(stored) = self.rows.operations.get(id).filter(|_| !was_changed) {
                    self.rows.owners.follow(state, stored);
                }
                Ok(outcome)
            }),
        }
    }

    fn add_branch(
        &mut self,
        state: &mut Draft<'_>,
        at_unix_micros: i64,
        mut new: NewBranch,
    ) -> Result<Outcome, Rejection> {
        let (tenant, source, owner) = (new.source.tenant, new.source.timeline, new.owner.take());
        new.apply(state, |state, create, timeline, expires| {
            if let Some(owner) = &owner {
                self.rows
                    .owners
                    .check_room(state, (tenant, source), owner, (at_unix_micros, expires))?;
            }
            let outcome = self.apply_to(state, &Effect::of(create).into_entry(at_unix_micros))?;
            if let (Some(owner), Outcome::Applied) = (&owner, outcome) {
                self.rows.owners.add_timeline(tenant, owner, timeline);
            }
            Ok(outcome)
        })
    }

    fn enable(&mut self, state: &mut Draft<'_>, format: u32) -> Outcome {
        if !self.is_enabled() {
            self.rows.history = Events::inferred(state);
        }
        let outcome = state.begin_records();
        let format = format.max(self.format);
        match std::mem::replace(&mut self.format, format) == format {
            true => outcome,
            false => {
                state.touch_all();
                Outcome::Applied
            }
        }
    }

    /// What a recovery installs of these backed-up tables, along with the tenants of `part`.
    pub(crate) fn recovered_with(mut self, part: &State) -> Tables {
        if self.is_enabled() {
            self.rows.settle(part, &Scope::default());
            self.rows.recovered();
        } else {
            self.rows.history = Events::inferred(part);
        }
        self
    }

    /// Replaces all rows by recovered ones. The format never falls.
    pub(crate) fn replace(&mut self, state: &mut Draft<'_>, recovered: Tables) {
        if self.is_enabled() || recovered.is_enabled() {
            self.enable(state, recovered.format);
            self.rows = recovered.rows;
        }
    }

    /// Adds the rows of tenants that an earlier recovery left out.
    pub(crate) fn absorb(&mut self, state: &mut Draft<'_>, recovered: Tables) {
        if self.is_enabled() || recovered.is_enabled() {
            self.enable(state, recovered.format);
            self.rows.absorb(recovered.rows);
        }
    }

    /// Stores `state` with the tables, or alone in `format` while there are none.
    pub(crate) fn encode_beside(
        &self,
        format: u32,
        state: &impl Serialize,
    ) -> Result<String, serde_json::Error> {
        let tables = &self.rows;
        match self.is_enabled() {
            true => serde_json::to_string(&(self.format, Stored { state, tables })),
            false => serde_json::to_string(&(format, state)),
        }
    }

    /// The inverse of [`encode_beside`](Self::encode_beside).
    pub(crate) fn decode_beside<S: for<'a> Deserialize<'a>>(
        bytes: &[u8],
    ) -> Result<(S, Tables), DecodeError> {
        if stored_format(bytes)? < TABLE_FORMAT {
            let (_, state): (u32, S) = serde_json::from_slice(bytes)?;
            return Ok((state, Tables::default()));
        }
        let (format, Stored { state, tables: rows }): (u32, Stored<S, Rows>) = serde_json::from_slice(bytes)?;
        let (_, untyped): (u32, Stored<IgnoredAny, Value>) = serde_json::from_slice(bytes)?;
        refuse_unknown_fields(&untyped.tables, &serde_json::to_vec(&rows)?)?;
        Ok((state, Tables { format, rows }))
    }
}

/// The command that an entry carries, alone or as the effect of an operation.
fn command_of(entry: &LogEntry) -> Option<&Command> {
    match entry {
        LogEntry::Command(stamped) => Some(&stamped.command),
        LogEntry::Tables {
            change: TableChange::Operation(change),
            ..
        } => match change.effect.as_ref()? {
            Effect::Command(command) => Some(command),
            Effect::Follower(FollowerChange::Edit { edit, .. }) => match &**edit {
                Edit::Rewind(restore) => Some(restore),
                _ => None,
            },
            _ => None,
        },
        _ => None,
    }
}

/// Fails if decoding has dropped a field of `stored`. Serde's attribute would miss those in the released types that a row contains.
pub(crate) fn refuse_unknown_fields(stored: &Value, reencoded: &[u8]) -> Result<(), serde_json::Error> {
    fn dropped<'a>(stored: &'a Value, kept: &Value) -> Option<&'a str> {
        match stored {
            Value::Object(fields) => fields.iter().find_map(|(name, value)| match kept.get(name) {
                Some(kept) => dropped(value, kept),
                None => Some(name.as_str()),
            }),
            Value::Array(items) => items
                .iter()
                .enumerate()
                .find_map(|(at, item)| dropped(item, &kept[at])),
            _ => None,
        }
    }
    match dropped(stored, &serde_json::from_slice(reencoded)?) {
        Some(name) => Err(serde_json::Error::custom(format!(
            "unknown table or field `{name}`"
        ))),
        None => Ok(()),
    }
}

/// Everything that a Raft snapshot or a backup holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replicated {
    state: State,
    tables: Tables,
}

impl From<State> for Replicated {
    fn from(state: State) -> Replicated {
        Replicated::new(state, Tables::default())
    }
}

impl Replicated {
    /// Joins the parts.
    pub fn new(state: State, tables: Tables) -> Replicated {
        Replicated { state, tables }
    }

    /// Separates the parts.
    pub fn into_parts(self) -> (State, Tables) {
        (self.state, self.tables)
    }

    /// The released part.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// The tables.
    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// The format in which it is stored, and which every controller must read.
    pub fn format(&self) -> u32 {
        self.tables.format(&self.state)
    }

    /// Applies an entry of any kind. See [`State::apply`].
    pub fn apply(&mut self, entry: &LogEntry) -> Result<Outcome, Rejection> {
        self.tables.apply(&mut self.state, entry)
    }

    /// The stored form.
    pub fn encode(&self) -> Result<Vec<u8>, serde_json::Error> {
        self.tables.encode(&self.state)
    }

    /// Reads the stored form of any format.
    ///
    /// # Errors
    /// The format is newer, or a record is corrupt, or a table or one of its fields is unknown.
    pub fn decode(bytes: &[u8]) -> Result<Replicated, DecodeError> {
        let (state, tables) = Tables::decode_beside(bytes)?;
        compat::check(&state).map_err(serde_json::Error::custom)?;
        Ok(Replicated { state, tables })
    }
}

#[cfg(test)]
mod tests;
