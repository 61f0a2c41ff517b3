//! The Raft group as one state, which only the current leader can change, and the record of a run.

use std::fmt::{self, Debug, Write};
use std::time::Duration;

use lakebed_placement::{Command, Outcome, Stamped, State, invariants};

use crate::Mutant;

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

#[derive(Default)]
pub struct Log {
    pub state: State,
    /// The newest state in object storage.
    pub backup: State,
    /// The last state of a log that was lost, until the recovery.
    pub lost: Option<State>,
    /// Virtual time.
    pub now: Duration,
    pub mutant: Option<Mutant>,
    pub trace: bool,
    pub events: Vec<String>,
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

    /// Applies a command and checks its effect. Returns false if it was rejected.
    pub fn apply(&mut self, command: Command) -> Result<bool, String> {
        let stamped = Stamped {
            at_unix_micros: self.unix_micros(),
            command,
        };
        let before = State {
            clock_unix_micros: stamped.at_unix_micros,
            ..self.state.clone()
        };
        let outcome = self.state.apply(&stamped);
        if outcome != Ok(Outcome::Applied) {
            if self.trace {
                println!("{:?} {outcome:?} {:?}", self.now, stamped.command);
            }
            // A repeated drop still reserves its generation.
            let may_change = matches!(stamped.command, Command::ShardDropped { .. }) && outcome.is_ok();
            return match may_change || before == self.state {
                true => Ok(outcome.is_ok()),
                false => Err(format!("{outcome:?} has changed the state: {stamped:?}")),
            };
        }
        if let (Some(Mutant::MoveKeepsGeneration), Command::MoveShard { tenant, shard, .. }) =
            (self.mutant, &stamped.command)
        {
            self.state.tenants.get_mut(tenant).expect("the tenant").shards[usize::from(*shard)]
                .generation
                .0 -= 1;
        }
        match &stamped.command {
            Command::Change(change) => self.record(change, &"log"),
            command => self.record(command, &"log"),
        }
        let transition = match &self.lost {
            Some(lost) => crate::checks::recovery(lost, &self.state),
            None => invariants::check_transition(&before, &self.state),
        };
        invariants::check(&self.state)
            .and(transition)
            .map(|()| true)
            .map_err(|rule| format!("{rule}, but not after {stamped:?}"))
    }
}
