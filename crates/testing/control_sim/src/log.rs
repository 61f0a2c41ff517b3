//! The Raft group as one state, which only the current leader can change, and the record of a run.

use std::fmt::Debug;
use std::time::Duration;

use lakebed_placement::{Command, Outcome, Stamped, State, invariants};

use crate::Mutant;

#[derive(Default)]
pub struct Log {
    pub state: State,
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

    /// Records an event under the name of its variant.
    pub fn record(&mut self, event: &dyn Debug, detail: &dyn Debug) {
        let mut text = format!("{event:?}");
        if self.trace {
            println!("{:?} {detail:?} {text}", self.now);
        }
        text.truncate(text.find(' ').unwrap_or(text.len()));
        self.events.push(text);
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
        let checked = invariants::check(&self.state).and(invariants::check_transition(&before, &self.state));
        checked
            .map(|()| true)
            .map_err(|rule| format!("{rule}, but not after {stamped:?}"))
    }
}
