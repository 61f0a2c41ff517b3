//! Moves prepared statements to another backend without changing their meaning.
//!
//! The shim restores named statements from their definitions, each at its next use. The unnamed statement, and the named
//! ones of a compute of release 4170961, are parsed again at once and compared. Their rehearsal before the move only avoids
//! foreseeable errors.

mod cache;
mod outstanding;
pub mod protocol;
mod transfer;

use std::io;

use lakebed_pgwire::probe::{Meaning, Script, SessionState};

pub use self::cache::Cache;
pub use self::transfer::{export, import};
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
    exported: Option<Cache>,
    /// Of the statements in the [`SessionState`].
    named: Vec<Meaning>,
    unnamed: Option<Meaning>,
}

impl Statements {
    pub async fn examine(
        relay: &mut Relay,
        wire: &mut BackendWire,
        state: &SessionState,
        exported: Option<Cache>,
    ) -> io::Result<Result<Statements, Obstacle>> {
        let mut named = Vec::new();
        if exported.is_none() && relay.pooled.is_none() {
            let described = relay.run(wire, Script::describe(state)).await?;
            if described.error().is_some() {
                return Ok(Err(Obstacle::Invalid));
            }
            named = described.meanings().to_vec();
        }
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
        // Drivers parse it again for each execution, and a rehearsal would wait for the locks of a finished query.
        if relay.pooled.is_some()
            && relay.tracker.unnamed_statement().is_some()
            && transfer::has_run_unnamed(relay, wire).await?
        {
            relay.tracker.forget_unnamed();
        }
        let unnamed = match relay.tracker.unnamed_statement().map(Script::rehearse_unnamed) {
            None => None,
            Some(script) => {
                let rehearsed = relay.run(wire, script).await?;
                let differs = match rehearsed.meanings() {
                    [_] => has_invalid_literal(&rehearsed),
                    [own, copy] => !own.has_literals_of(copy),
                    _ => false,
                };
                // Drivers parse it again for each execution, so one that has run need not keep its backend.
                if differs && !transfer::has_run_unnamed(relay, wire).await? {
                    return Ok(Err(Obstacle::Literal));
                }
                rehearsed.meanings().first().copied()
            }
        };
        Ok(Ok(Statements {
            exported,
            named,
            unnamed,
        }))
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
        if let Some(exported) = &self.exported {
            import(relay, wire, exported).await?;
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

pub async fn require(relay: &mut Relay, wire: &mut BackendWire, script: Script) -> io::Result<Script> {
    let script = relay.run(wire, script).await?;
    match script.error() {
        Some(error) => Err(io::Error::other(error.message.clone())),
        None => Ok(script),
    }
}
