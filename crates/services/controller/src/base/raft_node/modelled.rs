//! A member whose log is a simulation's, without a thread or files.

use std::sync::Arc;

use lakebed_placement::Outcome;
use lakebed_placement::entry::LogEntry;
use lakebed_placement::replicated::Replicated;
use tokio::sync::{mpsc, oneshot};

use super::journal::log_allowance;
use super::{Input, Inputs, ProposeError, Published, RaftNode, RaftStatus, Stamps, StateMachine};
use crate::lock;

/// What a controller asks of its log.
pub enum LogRequest {
    /// An encoded entry or nothing, and perhaps the term in which this member must lead.
    Propose(
        Vec<u8>,
        Option<u64>,
        oneshot::Sender<Result<Outcome, ProposeError>>,
    ),
    /// A read barrier.
    Read(oneshot::Sender<Result<(), ProposeError>>),
    /// Another member is to lead.
    HandOver,
}

impl LogRequest {
    pub(super) fn of(input: Input) -> Option<LogRequest> {
        match input {
            Input::Propose { data, term, answer } => Some(LogRequest::Propose(data, term, answer)),
            Input::Read { answer } => Some(LogRequest::Read(answer)),
            Input::HandOver(_) => Some(LogRequest::HandOver),
            _ => None,
        }
    }
}

/// What the log does to a controller.
#[derive(Default)]
pub struct ModelledLog {
    machine: Arc<StateMachine>,
    published: Arc<Published>,
}

impl ModelledLog {
    pub(crate) fn node(&self, requests: mpsc::UnboundedSender<LogRequest>) -> RaftNode {
        RaftNode {
            inputs: Inputs::Model(requests),
            machine: self.machine.clone(),
            status: self.published.status.subscribe(),
            published: Arc::downgrade(&self.published),
            stamps: Stamps::new(),
            thread: None,
        }
    }

    /// Applies a committed entry.
    pub fn apply(&self, entry: &LogEntry) {
        let _ = self
            .machine
            .apply(entry, entry.encode().unwrap_or_default().into());
        // Where the driver would write a snapshot by default, the next backup takes one.
        let (state, mut journal) = (self.machine.state(), lock(&self.machine.journal));
        let allowance = log_allowance(journal.snapshot.as_ref().map_or(0, |it| it.len()));
        if journal.entries.len() >= 10_000 && journal.bytes >= allowance {
            journal.restart(&state, None);
        }
        drop((state, journal));
        self.publish(|status| status.applied += 1);
    }

    /// Replaces the state.
    pub fn install(&self, snapshot: Replicated) {
        self.machine.install(snapshot, None);
        self.publish(|status| status.applied += 1);
    }

    /// Encodes the state. A real member has done that before it leads.
    pub fn take_snapshot(&self) {
        let _ = self.machine.encode();
    }

    /// Changes the status.
    pub fn publish(&self, change: impl FnOnce(&mut RaftStatus)) {
        self.published.update(change);
    }
}
