//! Which waiting flushes of Postgres a commit position releases.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use lakebed_proposer::quorum::Committed;
use lakebed_shim_abi::region::Region;
use lakebed_types::{Lsn, NodeId};
use tokio_util::sync::CancellationToken;

use crate::commit::pace::Pace;
use crate::shared_memory::wake;

/// WAL writes in order, with the end of the last record that is complete in them.
#[derive(Debug)]
pub struct Acks {
    region: Region,
    pace: Arc<Pace>,
    state: Mutex<State>,
    /// See [`Committed::wind_down`].
    pub(crate) winding_down: CancellationToken,
}

#[derive(Debug, Default)]
struct State {
    waiting: VecDeque<(u64, Lsn)>,
    committed: Lsn,
}

impl Acks {
    /// None yet.
    pub fn new(region: Region, pace: Arc<Pace>) -> Acks {
        region.control().read_lease.set_end(0);
        Acks {
            region,
            pace,
            state: Mutex::default(),
            winding_down: CancellationToken::new(),
        }
    }

    /// All writes up to `sequence` have been read, and the records in them end at `end`.
    pub fn written(&self, sequence: u64, end: Lsn) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if end <= state.committed && state.waiting.is_empty() {
            self.release(sequence, end);
        } else {
            state.waiting.push_back((sequence, end));
        }
    }

    /// The order matters: walsenders take a flush LSN beyond the durable LSN to be inside a record.
    fn release(&self, sequence: u64, end: Lsn) {
        wake(self.region.wal_raise_durable(end.0));
        wake(self.region.wal_acked(sequence));
    }

    /// Writes that wait.
    pub fn waiting(&self) -> usize {
        self.state
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .waiting
            .len()
    }
}

impl Committed for Acks {
    fn committed(&self, committed: Lsn) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.committed = state.committed.max(committed);
        let mut acked = None;
        while let Some((sequence, end)) = state.waiting.front().copied() {
            if end > state.committed {
                break;
            }
            acked = Some((sequence, end));
            state.waiting.pop_front();
        }
        if let Some((sequence, end)) = acked {
            self.release(sequence, end);
        }
    }

    fn read_lease(&self, end_ms: u64) {
        self.region.control().read_lease.set_end(end_ms);
    }

    fn wind_down(&self) -> bool {
        self.winding_down.cancel();
        true
    }

    fn ingested(&self, by: NodeId, upto: Lsn, commit: Lsn) {
        self.pace.ingested(by, upto, commit);
    }
}
