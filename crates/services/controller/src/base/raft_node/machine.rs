//! The applied state and tables, which the driver writes and the rest of the controller reads.
//!
//! The tables change only under the state's write lock, so a reader that holds the state gets the tables of the same entry.

use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use lakebed_placement::entry::LogEntry;
use lakebed_placement::replicated::{Replicated, Tables};
use lakebed_placement::{Outcome, Rejection, State};

use crate::lock;

#[derive(Default)]
pub(super) struct StateMachine {
    state: RwLock<State>,
    /// No guard of this lock leaves the module, so callers have no lock order to keep.
    tables: Mutex<Arc<Tables>>,
}

impl StateMachine {
    pub fn state(&self) -> RwLockReadGuard<'_, State> {
        // The state machine does not panic; were it to, the driver stops and nothing new is applied.
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn tables(&self) -> Arc<Tables> {
        lock(&self.tables).clone()
    }

    pub fn apply(&self, entry: &LogEntry) -> Result<Outcome, Rejection> {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        Arc::make_mut(&mut lock(&self.tables)).apply(&mut state, entry)
    }

    pub fn install(&self, snapshot: Replicated) {
        let (new, tables) = snapshot.into_parts();
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        *state = new;
        *lock(&self.tables) = Arc::new(tables);
    }

    pub fn encode(&self) -> Result<Vec<u8>, serde_json::Error> {
        let state = self.state();
        self.tables().encode(&state)
    }
}
