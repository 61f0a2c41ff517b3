//! The state that the committed entries give, and the record of a run.

use std::borrow::Cow;
use std::fmt::{self, Debug, Write};
use std::time::Duration;

use lakebed_placement::entry::LogEntry;
use lakebed_placement::limits::LimitChange;
use lakebed_placement::operation::Operation;
use lakebed_placement::records::RecordChange;
use lakebed_placement::replicated::{Replicated, TableChange};
use lakebed_placement::{Change, Command, Outcome, Rejection, Stamped, State, invariants};
use lakebed_types::TenantId;

use crate::rules::{Checked, Rule};
use crate::{Mutant, checks};

/// Stops the formatting at the first space.
struct FirstWord(String);

impl Write for FirstWord {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if text.contains(' ') {
            return Err(fmt::Error);
        }
        self.0.write_str(text)
    }
}

/// The replicated value. Most models read only its [`State`].
#[derive(Clone, Default)]
pub struct Contents(pub Replicated);

impl std::ops::Deref for Contents {
    type Target = State;

    fn deref(&self) -> &State {
        self.0.state()
    }
}

pub fn command(entry: &LogEntry) -> Option<&Command> {
    match entry {
        LogEntry::Command(stamped) => Some(&stamped.command),
        _ => None,
    }
}

pub fn table_change(entry: &LogEntry) -> Option<&TableChange> {
    match entry {
        LogEntry::Tables { change, .. } => Some(change),
        _ => None,
    }
}

pub fn operation(entry: &LogEntry) -> Option<&Operation> {
    match table_change(entry)? {
        TableChange::Operation(change) => Some(&change.operation),
        _ => None,
    }
}

#[derive(Default)]
pub struct Log {
    pub state: Contents,
    /// The last state of a log that was lost, until the recovery.
    pub lost: Option<Contents>,
    /// Virtual time.
    pub now: Duration,
    pub mutant: Option<Mutant>,
    pub trace: bool,
    /// Saves time by encoding nothing and not copying the tables.
    pub is_quick: bool,
    pub events: Vec<String>,
    pub shadow: crate::shadow::Shadow,
}

impl Log {
    pub fn unix_micros(&self) -> i64 {
        self.now.as_micros() as i64
    }

    /// The state that the nodes must fit.
    pub fn truth(&self) -> &State {
        self.lost.as_ref().unwrap_or(&self.state)
    }

    /// Records an event under the name of its variant.
    pub fn record(&mut self, event: &dyn Debug, detail: &dyn Debug) {
        if self.trace {
            println!("{:?} {detail:?} {event:?}", self.now);
        }
        let mut name = FirstWord(String::new());
        let _ = write!(name, "{event:?}");
        self.events.push(name.0);
    }

    pub fn stamp(&self, command: Command) -> LogEntry {
        LogEntry::Command(Box::new(Stamped {
            at_unix_micros: self.unix_micros(),
            command,
        }))
    }

    pub fn records(&self, change: RecordChange) -> LogEntry {
        LogEntry::Records {
            at_unix_micros: self.unix_micros(),
            change,
        }
    }

    pub fn tables(&self, change: TableChange) -> LogEntry {
        LogEntry::Tables {
            at_unix_micros: self.unix_micros(),
            change,
        }
    }

    #[cfg(test)]
    pub fn apply(&mut self, command: Command) -> Checked<bool> {
        self.append(self.stamp(command))
    }

    /// Returns false if the entry was rejected.
    #[cfg(test)]
    pub fn append(&mut self, entry: LogEntry) -> Checked<bool> {
        Ok(self.commit(&entry)?.is_ok())
    }

    /// Applies an entry, and checks its stored form and its effect.
    pub fn commit(&mut self, entry: &LogEntry) -> Checked<Result<Outcome, Rejection>> {
        if !self.is_quick {
            let stored = LogEntry::decode(&entry.encode().expect("JSON"));
            Rule::EncodingKeepsEverything.require(stored.as_ref().ok() == Some(entry), &(entry, &stored))?;
        }
        let mut before = State::clone(&self.state);
        let mut tables = (!self.is_quick).then(|| self.state.0.tables().clone());
        let format = self.state.0.format();
        self.shadow.follow(&self.state.0);
        let outcome = self.state.0.apply(entry);
        self.shadow.check((&before, &self.state.0), entry, &outcome)?;
        let command = command(entry);
        if outcome != Ok(Outcome::Applied) {
            if self.trace {
                println!("{:?} {outcome:?} {entry:?}", self.now);
            }
            // A change of a table that loses a race is in the log all the same, which then needs its format.
            let needs_format = matches!(entry, LogEntry::Tables { .. }) && self.state.0.format() > format;
            if let Some(tables) = tables.as_mut().filter(|_| needs_format) {
                let of_nobody = TableChange::Limits(TenantId([0; 16]), LimitChange::LocalDisk(0));
                assert!(tables.apply(&mut before, &self.tables(of_nobody)).is_err());
            }
            before.clock_unix_micros = self.state.clock_unix_micros;
            // A repeated drop still reserves its generation.
            let may_change = matches!(command, Some(Command::ShardDropped { .. })) && outcome.is_ok()
                || needs_format && self.is_quick;
            let is_unchanged =
                before == *self.state && tables.is_none_or(|tables| tables == *self.state.0.tables());
            Rule::RejectionChangesNothing.require(may_change || is_unchanged, &(&outcome, entry))?;
            return Ok(outcome);
        }
        match (entry, command) {
            (_, Some(Command::Change(change))) => self.record(change, &"log"),
            (_, Some(command)) => self.record(command, &"log"),
            (LogEntry::Upgrade { step, timeline, .. }, _) => {
                self.record(&format_args!("Upgrade({step:?})"), timeline)
            }
            (LogEntry::Records { change, .. }, _) => {
                self.record(&format_args!("Records({change:?})"), &"log")
            }
            (LogEntry::Tables { change, .. }, _) => self.record(&format_args!("Tables({change:?})"), &"log"),
            _ => self.record(entry, &"log"),
        }
        let mut after = Cow::<State>::Borrowed(&self.state);
        if let (Some(Mutant::MoveKeepsGeneration), Some(Command::MoveShard { tenant, shard, .. })) =
            (self.mutant, command)
        {
            let moved = after.to_mut().tenants.get_mut(tenant).expect("the tenant");
            moved.shards[usize::from(*shard)].generation.0 -= 1;
        }
        let transition = match command {
            Some(Command::Change(Change::Recover { .. })) => Ok(checks::recovery(
                self.lost.take().as_deref().unwrap_or(&before),
                &after,
            )?),
            _ => invariants::check_transition(&before, &after),
        };
        match invariants::check(&after).and(transition) {
            Ok(()) => Ok(outcome),
            Err(rule) => Rule::Invariant(rule).broken(format!("{entry:?}")),
        }
    }

    /// A member that starts from a snapshot must get the same state.
    pub fn check_snapshot(&self) -> Checked {
        if self.is_quick {
            return Ok(());
        }
        let decoded = Replicated::decode(&self.state.0.encode().expect("JSON"));
        Rule::EncodingKeepsEverything.require(decoded.as_ref().ok() == Some(&self.state.0), &decoded)
    }
}
