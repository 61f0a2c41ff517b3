//! Moves prepared statements to another backend without changing their meaning.
//!
//! Correctness rests on the comparison after the restore. The rehearsal before the move only avoids foreseeable errors.

use std::io;

use lakebed_pgwire::probe::{Meaning, Script, SessionState};

use crate::relay::Relay;
use crate::wire::BackendWire;

/// Why a session's statements cannot move.
pub enum Obstacle {
    Invalid,
    /// A literal would have another value.
    Literal,
}

impl Obstacle {
    pub fn reason(&self) -> String {
        match self {
            Obstacle::Invalid => "a prepared statement that is no longer valid",
            Obstacle::Literal => {
                "a statement whose literals would change, such as 'now' or a date prepared under another time zone"
            }
        }
        .to_owned()
    }
}

/// A session's statements as its client knows them.
pub struct Statements {
    named: Vec<Meaning>,
    unnamed: Option<Meaning>,
}

impl Statements {
    pub async fn examine(
        relay: &mut Relay,
        wire: &mut BackendWire,
        state: &SessionState,
    ) -> io::Result<Result<Statements, Obstacle>> {
        let described = relay.run(wire, Script::describe(state)).await?;
        if described.error().is_some() {
            return Ok(Err(Obstacle::Invalid));
        }
        let named = described.meanings().to_vec();
        if !named.is_empty() {
            let rehearsed = relay.run(wire, Script::rehearse(state)).await?;
            if has_invalid_literal(&rehearsed)
                || named
                    .iter()
                    .zip(rehearsed.meanings())
                    .any(|(own, copy)| !own.has_literals_of(copy))
            {
                return Ok(Err(Obstacle::Literal));
            }
        }
        let unnamed = match relay.tracker.unnamed_statement().map(Script::rehearse_unnamed) {
            None => None,
            Some(script) => {
                let rehearsed = relay.run(wire, script).await?;
                match rehearsed.meanings() {
                    [_] if has_invalid_literal(&rehearsed) => return Ok(Err(Obstacle::Literal)),
                    [own, copy] if !own.has_literals_of(copy) => return Ok(Err(Obstacle::Literal)),
                    meanings => meanings.first().copied(),
                }
            }
        };
        Ok(Ok(Statements { named, unnamed }))
    }

    /// Gives the named statements and the rest of `state` to another backend.
    pub async fn restore(
        &self,
        relay: &mut Relay,
        wire: &mut BackendWire,
        state: &SessionState,
    ) -> io::Result<()> {
        let restored = require(relay, wire, Script::restore(state)).await?;
        if restored.meanings() != self.named {
            require(
                relay,
                wire,
                Script::invalidate(state, &self.named, restored.meanings()),
            )
            .await?;
        }
        match restored.has_roles_of(state) {
            true => Ok(()),
            false => Err(io::Error::other("another role now has the name of its role")),
        }
    }

    /// The statement may be long obsolete, so it is dropped if it fails or differs. A client that still uses it gets an error.
    pub async fn restore_unnamed(&self, relay: &mut Relay, wire: &mut BackendWire) -> io::Result<()> {
        let is_replaced = matches!(
            relay.client.wire.input[..],
            [b'Q', ..] | [b'P', _, _, _, _, 0, ..]
        );
        if !is_replaced
            && let Some(meaning) = self.unnamed
            && let Some(script) = relay.tracker.unnamed_statement().map(Script::restore_unnamed)
        {
            if relay.run(wire, script).await?.meanings() == [meaning] {
                return Ok(());
            }
            require(relay, wire, Script::close_unnamed()).await?;
        }
        relay.tracker.forget_unnamed();
        Ok(())
    }
}

/// Whether it failed with a data exception, as a date does that was prepared under another `DateStyle`.
fn has_invalid_literal(rehearsed: &Script) -> bool {
    rehearsed
        .error()
        .is_some_and(|error| error.code.starts_with("22"))
}

async fn require(relay: &mut Relay, wire: &mut BackendWire, script: Script) -> io::Result<Script> {
    let script = relay.run(wire, script).await?;
    match script.error() {
        Some(error) => Err(io::Error::other(error.message.clone())),
        None => Ok(script),
    }
}
