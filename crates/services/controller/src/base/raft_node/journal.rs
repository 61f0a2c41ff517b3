//! The state in stored form: the last snapshot, and the entries that were applied since. Backups are made of these bytes, which the
//! Raft log keeps in memory anyway. The snapshot also measures the state against its limit.

use bytes::Bytes;
use lakebed_placement::encryption::EncryptionChange;
use lakebed_placement::endpoint::EndpointChange;
use lakebed_placement::entry::{LogEntry, UpgradeStep};
use lakebed_placement::followers::FollowerChange;
use lakebed_placement::records::RecordChange;
use lakebed_placement::replicated::{Recall, TableChange};
use lakebed_placement::{Change, Command, State};

/// A smaller state costs little to store whole, so it keeps the backups that every release reads.
pub(crate) const LARGE_STATE_BYTES: usize = 256 << 10;

/// A state of this size gets no further branches.
pub(super) const MAX_STATE_BYTES: usize = 1536 << 20;

#[derive(Default)]
pub(crate) struct Journal {
    /// Differs for each snapshot.
    pub number: u64,
    /// None while the next snapshot is due.
    pub snapshot: Option<Bytes>,
    /// Rejected ones too, which move the clock.
    pub entries: Vec<Bytes>,
    /// Of the entries.
    pub bytes: usize,
    /// The bytes and the timelines of the last snapshot.
    measured: (usize, usize),
}

impl Journal {
    pub(super) fn restart(&mut self, state: &State, snapshot: Option<Bytes>) {
        *self = Journal {
            number: self.number + 1,
            measured: snapshot
                .as_ref()
                .map_or(self.measured, |it| (it.len(), timelines(state))),
            snapshot,
            ..Journal::default()
        };
    }

    pub(super) fn push(&mut self, state: &State, entry: &LogEntry, encoded: Bytes) {
        if needs_snapshot(entry) {
            self.restart(state, None);
        } else if self.snapshot.is_some() {
            self.bytes += encoded.len();
            self.entries.push(encoded);
        }
    }

    /// Whether an entry would enlarge a state of `limit` bytes. A deletion makes room at once, before the next snapshot shows it.
    pub fn exceeds(&self, limit: usize, state: &State, entry: &LogEntry) -> bool {
        let (bytes, then) = self.measured;
        bytes >= limit && grows(entry) && bytes.saturating_mul(timelines(state)) >= limit.saturating_mul(then)
    }
}

/// Whether earlier entries and snapshots must go: they have a secret that the state has dropped, or a recovery replaces them.
pub(super) fn needs_snapshot(entry: &LogEntry) -> bool {
    let is_recovery = |command: &Command| matches!(command, Command::Change(Change::Recover { .. }));
    entry.removes_secret() || matches!(entry, LogEntry::Command(it) if is_recovery(&it.command))
}

/// Whether the state may drop a tenant's keys, which the snapshot and thus the newest backup would keep.
pub(super) fn may_drop_keys(entry: &LogEntry) -> bool {
    matches!(entry, LogEntry::Command(it) if matches!(
        it.command,
        Command::TenantDeleted { .. } | Command::Change(Change::Encryption(EncryptionChange::Rotate { .. }))
    ))
}

/// The bytes of log that pay for the next snapshot. They shrink towards the limit, so that the state is measured before it is far beyond.
pub(super) fn log_allowance(snapshot_bytes: usize) -> usize {
    match snapshot_bytes {
        ..LARGE_STATE_BYTES => 0,
        bytes => bytes.min(MAX_STATE_BYTES.saturating_sub(bytes)) / 8,
    }
}

fn timelines(state: &State) -> usize {
    state.tenants.values().map(|tenant| tenant.timelines.len()).sum()
}

/// Whether it adds a timeline or an endpoint.
fn grows(entry: &LogEntry) -> bool {
    fn adds(command: &Command) -> bool {
        match command {
            Command::CreateTenant { .. } | Command::CreateBranch { .. } | Command::RestoreBranch { .. } => {
                true
            }
            Command::Change(Change::Tagged { command, .. }) => adds(command),
            Command::Change(Change::Encryption(EncryptionChange::Create { .. })) => true,
            Command::Change(Change::ResetBranch { .. } | Change::Endpoint(EndpointChange::Create { .. })) => {
                true
            }
            _ => false,
        }
    }
    match entry {
        LogEntry::Command(stamped) => adds(&stamped.command),
        LogEntry::Upgrade { step, .. } => matches!(step, UpgradeStep::Begin { .. }),
        LogEntry::Records { change, .. } => matches!(change, RecordChange::Snapshot(..)),
        LogEntry::Tables { change, .. } => match change {
            TableChange::Branch(_) | TableChange::Follower(FollowerChange::Create(..)) => true,
            TableChange::Policy(change) => change.adds_endpoints(),
            TableChange::PastLimit(recall) => matches!(**recall, Recall::Branch(_)),
            TableChange::Operation(change) => {
                change.effect.clone().is_some_and(|it| grows(&it.into_entry(0)))
            }
            _ => false,
        },
        _ => false,
    }
}
