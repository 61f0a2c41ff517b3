//! The applied state and tables, which the driver writes and the rest of the controller reads.
//!
//! The tables change only under the state's write lock, so a reader that holds the state gets the tables of the same entry.

use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use bytes::Bytes;
use lakebed_placement::entry::LogEntry;
use lakebed_placement::index::Index;
use lakebed_placement::replicated::{Replicated, Tables};
use lakebed_placement::{Outcome, Rejection, State, StateVersion, Tenant};
use lakebed_types::TenantId;

use super::journal::Journal;
use crate::lock;

#[derive(Default)]
pub(super) struct StateMachine {
    state: RwLock<State>,
    /// Written only under the state's write lock, so a reader of the state never waits for it.
    pub index: Arc<RwLock<Index>>,
    /// No guard of this lock leaves the module, so callers have no lock order to keep.
    tables: Mutex<Arc<Tables>>,
    /// It matches the state for a caller that holds that.
    pub journal: Mutex<Journal>,
}

/// The state with its index. To be held briefly: the driver waits for it.
pub(crate) struct Applied<'a> {
    // Dropped first.
    pub index: RwLockReadGuard<'a, Index>,
    state: RwLockReadGuard<'a, State>,
}

impl std::ops::Deref for Applied<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

impl Applied<'_> {
    /// For [`Agenda::select`](lakebed_placement::index::Agenda::select).
    pub fn parts(&self) -> (&State, &Index) {
        (&self.state, &self.index)
    }

    pub fn find_tenant(&self, name_or_id: &str) -> Option<(TenantId, &Tenant)> {
        self.index.find_tenant(&self.state, name_or_id)
    }
}

impl StateMachine {
    pub fn applied(&self) -> Applied<'_> {
        let state = self.state();
        let index = self.index.read().unwrap_or_else(PoisonError::into_inner);
        Applied { index, state }
    }

    pub fn state(&self) -> RwLockReadGuard<'_, State> {
        // The state machine does not panic; were it to, the driver stops and nothing new is applied.
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn tables(&self) -> Arc<Tables> {
        lock(&self.tables).clone()
    }

    pub fn apply(&self, entry: &LogEntry, encoded: Bytes) -> Result<Outcome, Rejection> {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        lock(&self.journal).push(&state, entry, encoded);
        let mut index = self.index.write().unwrap_or_else(PoisonError::into_inner);
        Arc::make_mut(&mut lock(&self.tables)).apply_indexed(&mut state, &mut index, entry)
    }

    pub fn install(&self, snapshot: Replicated, encoded: Option<Bytes>) {
        let (new, tables) = snapshot.into_parts();
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        *state = new;
        lock(&self.journal).restart(&state, encoded);
        self.index
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .replace(&state);
        *lock(&self.tables) = Arc::new(tables);
    }

    /// Encodes the state, and restarts the journal from that.
    pub fn encode(&self) -> Result<(Option<StateVersion>, Bytes), serde_json::Error> {
        let state = self.state();
        let encoded = Bytes::from(self.tables().encode(&state)?);
        lock(&self.journal).restart(&state, Some(encoded.clone()));
        Ok((state.version().cloned(), encoded))
    }
}
