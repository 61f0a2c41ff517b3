//! Writes the records of operations: to the Raft log, or to the leader's memory while a controller cannot read them.

use lakebed_controller_core::operations::{Context, admit, compat};
use lakebed_placement::Outcome;
use lakebed_placement::entry::LogEntry;
use lakebed_placement::operation::{Effect, Operation, OperationChange, OperationId};
use lakebed_placement::replicated::TableChange;
use tonic::Status;

use super::{decide, get};
use crate::base::controller::{Controller, PROPOSE_TIMEOUT};
use crate::base::environment::unix_micros;
use crate::base::raft_node::ProposeError;
use crate::base::{Result, wire};
use crate::work::Log;

/// It writes only as the leader of the term in which it was made.
#[derive(Clone, Copy)]
pub(super) struct Journal<'a> {
    pub controller: &'a Controller,
    term: u64,
}

impl<'a> Journal<'a> {
    pub fn of(controller: &'a Controller) -> Self {
        Journal {
            controller,
            term: controller.raft_status().term,
        }
    }

    /// `effect` is the change of an operation that begins with it.
    pub async fn begin(self, mut operation: Operation, effect: Option<Effect>) -> Result<OperationId> {
        let (log, format) = (Log::of(self.controller), operation.kind.format());
        log.begin_tables_if_possible().await?;
        self.adopt();
        // Limits, and conflicts with unstored operations, are checked only here.
        let _beginning = self.controller.beginning_operation.write().await;
        operation.term = self.term;
        // No older controller may join between the check and the entry.
        let members = match log.has_tables() && log.format() < format {
            true => Some(self.controller.changing_members.lock().await),
            false => None,
        };
        let is_stored =
            log.format() >= format || members.is_some() && log.controllers_before(format).is_empty();
        let operation = decide(self.controller, |context| admit(context, operation))?;
        let id = operation.id;
        let is_begun = match is_stored {
            true => self
                .replicate(OperationChange::new(operation, effect))
                .await
                .map_err(wire::not_proposed)?,
            false => {
                if let Some(effect) = effect {
                    self.propose(effect).await.map_err(wire::not_proposed)?;
                }
                self.remember(operation)
            }
        };
        is_begun
            .then_some(id)
            .ok_or_else(|| Status::aborted("another operation has just begun on this branch; try again"))
    }

    /// Makes operations of the restores and renames that earlier leaders recorded only in settings.
    pub fn adopt(self) {
        let (state, tables) = (self.controller.raft.applied(), self.controller.raft.tables());
        let has_any = |id, _: &_| compat::unfinished_in(&state, id, self.term).next().is_some();
        let tenants = crate::lock(&self.controller.unfinished).select(state.parts(), has_any);
        // There is seldom any, and heartbeats wait for the core.
        if !tenants.is_empty()
            && compat::adopt(
                &mut self.controller.core(),
                &state,
                tables.operations(),
                self.term,
                unix_micros(),
            )
        {
            self.controller.waiters.wake();
        }
    }

    /// Fails unless a quorum confirms that its term has not ended.
    pub async fn confirm(self) -> Result<()> {
        self.controller.read_barrier().await?;
        match self.controller.raft_status().term == self.term {
            true => Ok(()),
            false => Err(wire::not_proposed(ProposeError::NoLeader)),
        }
    }

    pub async fn propose(self, effect: Effect) -> Result<Outcome, ProposeError> {
        self.controller
            .raft
            .propose_entry(Some(self.term), |at| effect.into_entry(at), PROPOSE_TIMEOUT)
            .await
    }

    /// Returns false if the record has changed meanwhile.
    pub async fn store(self, change: OperationChange) -> Result<bool, ProposeError> {
        if !self
            .controller
            .operations(|view| view.is_unstored(change.operation.id))
        {
            // An unstored record is gone with its leader's core, and must not raise the format.
            if Log::of(self.controller).format() < change.operation.kind.format() {
                return Err(ProposeError::NoLeader);
            }
            return self.replicate(change).await;
        }
        if let Some(effect) = change.effect {
            self.propose(effect).await?;
        }
        Ok(self.remember(change.operation))
    }

    async fn replicate(self, mut change: OperationChange) -> Result<bool, ProposeError> {
        let branch = &change.operation.branch;
        change.clock_skew_micros = self
            .controller
            .decide(|core, state| core.roster.skew_of_primary(state, branch))
            .unwrap_or(0);
        let change = TableChange::Operation(Box::new(change));
        let entry = |at_unix_micros| LogEntry::Tables {
            at_unix_micros,
            change,
        };
        Ok(self
            .controller
            .raft
            .propose_entry(Some(self.term), entry, PROPOSE_TIMEOUT)
            .await?
            == Outcome::Applied)
    }

    fn remember(self, operation: Operation) -> bool {
        let mut core = self.controller.core();
        let is_accepted = core.operations.accepts(&operation);
        if is_accepted {
            core.operations.put(operation, unix_micros());
        }
        drop(core);
        self.controller.waiters.wake();
        is_accepted
    }

    /// Stores what `edit` makes of the latest revision, if anything.
    pub async fn revise(
        self,
        id: OperationId,
        edit: impl Fn(Context<'_>, &Operation) -> Result<Option<Operation>>,
    ) -> Result<()> {
        loop {
            let (known, is_attended) = (get(self.controller, id)?, self.controller.waiters.see_notices(id));
            let next = decide(self.controller, |mut context| {
                context.is_attended = is_attended;
                edit(context, &known)
            })?;
            let Some(next) = next.filter(|next| *next != known && known.is_running()) else {
                return Ok(());
            };
            if self
                .store(OperationChange::new(next, None))
                .await
                .map_err(wire::not_proposed)?
            {
                return Ok(());
            }
        }
    }

    /// Asks `find` after each change of the state, of a record or of the waiting requests. `None` once the term is over.
    pub async fn wait_for<T>(self, mut find: impl FnMut() -> Option<T>) -> Option<T> {
        let (mut status, mut waiters) = (self.controller.raft.status(), self.controller.waiters.subscribe());
        loop {
            let leads = {
                let status = status.borrow_and_update();
                status.in_charge && status.term == self.term
            };
            waiters.mark_unchanged();
            if !leads {
                return None;
            } else if let Some(found) = find() {
                return Some(found);
            }
            tokio::select! {
                changed = status.changed() => changed.ok()?,
                changed = waiters.changed() => changed.ok()?,
                () = self.controller.ending.cancelled() => return None,
            }
        }
    }
}
