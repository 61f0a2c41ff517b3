//! Followers: branches whose only writer is an outside Postgres server.
//!
//! A row reserves its timeline for the feed of one *epoch*. Epochs come from one counter, and each has its own range of the
//! safekeepers' terms, so an election in a later epoch fences all earlier feeds.

mod copies;
mod table;

use lakebed_types::{Generation, Lsn, NodeId, TimelineId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

use crate::lake::MaskKey;
use crate::records::BranchRef;
use crate::records::lake::WrappedMaskKey;
use crate::{ClusterIdentity, Command, Name, State};
pub use table::{Followers, STALE};

/// The key of one password. It is wrapped like a mask key, if the controllers or the tenant have a key for that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PasswordKey {
    /// There is none.
    Plain(MaskKey),
    /// There is one.
    Wrapped(WrappedMaskKey),
}

/// The server that a branch follows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Source {
    /// Without a password.
    pub url: String,
    /// A key, and the password in Base64 as encrypted with it.
    pub password: Option<(PasswordKey, String)>,
    /// PEM.
    pub root_certificate: String,
}

/// How a source is followed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FeedOptions {
    /// By subscriptions instead of WAL.
    pub logical: bool,
    /// Between scheduled refreshes; 0 for none.
    pub every_seconds: u64,
    /// The slot may fill the source's disk.
    pub allow_unlimited_retention: bool,
    /// The slot on the source.
    pub slot: String,
    /// The superuser as which agents log in to the branch.
    pub admin_role: String,
    /// Of a logical follower; empty for all.
    pub databases: Vec<String>,
    /// Of a physical copy, per second; 0 for no limit.
    pub max_rate_kib: u32,
    /// Of a logical follower. It needs [`SCOPE_FORMAT`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<Scope>,
}

/// The format of the entry that creates a follower with a [`Scope`], and of the state from then on.
pub const SCOPE_FORMAT: u32 = 10;

/// What a logical follower takes of each database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Scope {
    /// With all their objects.
    pub omitted_schemas: Vec<String>,
    /// With the objects that depend on them.
    pub omitted_extensions: Vec<String>,
    /// Empty if the follower creates its own.
    pub publication: String,
}

impl FeedOptions {
    /// Whether nothing arrives between two copies.
    pub fn only_copies(&self) -> bool {
        self.logical && self.every_seconds > 0
    }
}

/// Where a follower is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Stage {
    /// Its first copy is incomplete.
    Copying,
    /// The feed writes to the branch.
    Following,
    /// The feed writes to a new copy.
    Refreshing,
    /// The branch has its own primary, and the old source is watched.
    Promoted,
    /// The row remains until the slot is dropped.
    Deleting,
}

/// A row of the table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Follower {
    /// Random.
    pub id: u64,
    /// The branch, with its last name.
    pub branch: BranchRef,
    /// The row may outlive its tenant.
    pub tenant_name: Name,
    /// See the type.
    pub source: Source,
    /// See the type.
    pub options: FeedOptions,
    /// See the type.
    pub stage: Stage,
    /// Only a feed of this epoch may write.
    pub epoch: u64,
    /// The only agent that is given this epoch.
    pub agent: Option<Name>,
    /// Why no feed runs until a refresh or an update.
    pub broken: Option<String>,
    /// The timeline of an incomplete copy.
    pub copy: Option<TimelineId>,
    /// The refresh is a scheduled one of a sound branch, whose previous state may expire.
    pub is_routine: bool,
    /// The source has no slot of it.
    pub is_cleaned_up: bool,
    /// The number of complete copies.
    pub copies: u64,
    /// The number of rewinds.
    pub rewinds: u64,
    /// When the last copy was ordered, in microseconds since 1970.
    pub ordered_unix_micros: i64,
    /// When the last copy was complete.
    pub copied_unix_micros: i64,
    /// The state before the last rewind or refresh.
    pub backup: Option<TimelineId>,
    /// The head of the branch at its promotion.
    pub promoted_lsn: Lsn,
    /// The source's LSN then.
    pub end_lsn: Lsn,
    /// All commits of the branch's own primary end at or before this.
    pub demoted_lsn: Lsn,
    /// The source has written since the promotion.
    pub source_wrote_again: bool,
}

impl Follower {
    /// A row that has yet to be stored.
    pub fn new(
        id: u64,
        tenant_name: Name,
        branch: BranchRef,
        source: Source,
        options: FeedOptions,
    ) -> Follower {
        Follower {
            id,
            branch,
            tenant_name,
            source,
            options,
            stage: Stage::Copying,
            epoch: 0,
            agent: None,
            broken: None,
            copy: None,
            is_routine: false,
            is_cleaned_up: false,
            copies: 0,
            rewinds: 0,
            ordered_unix_micros: 0,
            copied_unix_micros: 0,
            backup: None,
            promoted_lsn: Lsn::INVALID,
            end_lsn: Lsn::INVALID,
            demoted_lsn: Lsn::INVALID,
            source_wrote_again: false,
        }
    }

    /// Whether no primary may run on its branch.
    pub fn is_reserved(&self) -> bool {
        self.stage == Stage::Following || self.is_copying()
    }

    /// Whether its feed takes a copy.
    pub fn is_copying(&self) -> bool {
        matches!(self.stage, Stage::Copying | Stage::Refreshing)
    }

    /// The timeline to which its feed writes.
    pub fn written(&self) -> TimelineId {
        self.copy.unwrap_or(self.branch.timeline)
    }

    /// Whether neither its branch nor its tenant is deleted.
    pub fn is_live(&self, state: &State) -> bool {
        state.is_live(self.branch.tenant, self.branch.timeline)
    }

    /// A change that applies only while the row has its present epoch.
    pub fn edit(&self, edit: Edit) -> FollowerChange {
        FollowerChange::Edit {
            id: self.id,
            epoch: self.epoch,
            edit: Box::new(edit),
        }
    }
}

/// A change of the table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum FollowerChange {
    /// Adds a row, and creates its tenant with this command.
    Create(Box<Follower>, Box<Command>),
    /// Adds a row for a sealed branch, in place of that of its promotion.
    Demote(Box<Follower>),
    /// Takes an unused epoch for one election on a sealed timeline, and ends that of its feed.
    Fence(TimelineId, u64),
    /// Changes a row, or is rejected as [`STALE`].
    Edit {
        /// The row.
        id: u64,
        /// The epoch that the proposer saw.
        epoch: u64,
        /// The change.
        edit: Box<Edit>,
    },
}

/// A change of one row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Edit {
    /// Begins an epoch on this agent.
    Assign(Name),
    /// Sets the source and the seconds between refreshes, and restarts the feed.
    Update(Source, u64),
    /// Stores the same key of the password in a better wrapping.
    Rewrap(WrappedMaskKey),
    /// Stops the feed for this reason.
    Break(String),
    /// Orders a new copy.
    Refresh {
        /// The schedule asks for it.
        is_scheduled: bool,
    },
    /// Creates an empty root with these safekeepers, in place of an incomplete copy.
    BeginCopy(TimelineId, BTreeSet<NodeId>),
    /// Every shard has stored the copy's import.
    Imported {
        /// The copy.
        timeline: TimelineId,
        /// The imported cluster.
        cluster: ClusterIdentity,
        /// Where its WAL starts.
        start_lsn: Lsn,
        /// The start of the record that ends there.
        last_record: Lsn,
        /// The first LSN that can be read.
        consistent_lsn: Lsn,
        /// The number of those shards, and the generation of the first.
        shards: (u32, Generation),
    },
    /// A logical copy has all its rows from this LSN on.
    Consistent(TimelineId, Lsn),
    /// The first copy is complete.
    Ready(TimelineId),
    /// Gives a later copy the branch's name, and the previous state this one.
    Switch(TimelineId, Name),
    /// Applies a [`Command::RestoreBranch`].
    Rewind(Command),
    /// Ends the reservation.
    Promote {
        /// The end of the branch's WAL.
        head: Lsn,
        /// The source's LSN.
        end: Lsn,
    },
    /// The source has written since the promotion.
    SourceWroteAgain,
    /// Ends the following. An incomplete first copy takes its tenant along.
    Delete,
    /// The slot is dropped, or given up.
    CleanedUp,
}

#[cfg(test)]
mod tests;
