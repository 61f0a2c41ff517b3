//! One round of moves away from nodes that are down, sick or being emptied.

use std::ops::{Deref, DerefMut};

use lakebed_placement::repair::repair;
use lakebed_placement::{Change, Command, Conditions, Observed, State};

use crate::Leader;

/// The commands of a round, before the check of object storage.
pub struct Repairs(Vec<Command>);

fn moves_shards(command: &Command) -> bool {
    matches!(command, Command::Change(Change::MoveShards { .. }))
}

impl Repairs {
    /// Plans a round. That visits every shard and timeline, so `core` is locked only afterwards.
    pub fn plan<Guard: DerefMut<Target = Leader>>(
        core: impl FnOnce() -> Guard,
        state: &State,
        observed: impl Deref<Target = Observed>,
        conditions: &Conditions,
        is_automatic: bool,
    ) -> Repairs {
        let mut commands = repair(state, &observed, conditions, is_automatic);
        drop(observed);
        commands.extend(core().health.relieve(state, conditions));
        Repairs(commands)
    }

    /// Whether nothing needs repair.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the commands depend on a probe of object storage.
    pub fn needs_store(&self) -> bool {
        self.0.iter().any(moves_shards)
    }

    /// The commands to propose. While object storage may be down for all nodes, a new owner could not load its shard.
    pub fn commands(mut self, core: &mut Leader, has_probe_failed: bool) -> Vec<Command> {
        if has_probe_failed && self.needs_store() && core.health.doubt_store() {
            self.0.retain(|command| !moves_shards(command));
        }
        self.0
    }
}
