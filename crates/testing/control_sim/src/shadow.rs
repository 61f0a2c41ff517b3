//! Applies each entry a second time, with an index as a controller does. The log's own result, without one, is the oracle.

use lakebed_placement::State;
use lakebed_placement::entry::LogEntry;
use lakebed_placement::index::{Agenda, Index};
use lakebed_placement::replicated::{Replicated, Tables};
use lakebed_placement::{Outcome, Rejection};

use crate::rules::{Checked, Rule};

/// The entries that may visit several tenants.
const WIDE: [&str; 16] = [
    "Initialize",
    "Recover",
    "SkipGenerations",
    "RegisterNode",
    "DrainSafekeeper",
    "SetZone",
    "Evacuate",
    "RemoveNode",
    "SetRebalancing",
    "MoveShards",
    "PlaceSecondaries",
    "Token(",
    "Unassign",
    "ReleaseLease",
    "Lake(",
    "Renewal(",
];

#[derive(Default)]
pub struct Shadow {
    state: State,
    tables: Tables,
    index: Index,
    agenda: Agenda,
}

impl Shadow {
    /// Call it before the entry, because a scenario may have replaced the log's state.
    pub fn follow(&mut self, log: &Replicated) {
        if (&self.state, &self.tables) != (log.state(), log.tables()) {
            (self.state, self.tables) = log.clone().into_parts();
            self.index.replace(&self.state);
            self.agenda.take(&self.index, 0, usize::MAX);
        }
    }

    pub fn check(
        &mut self,
        (before, after): (&State, &Replicated),
        entry: &LogEntry,
        expected: &Result<Outcome, Rejection>,
    ) -> Checked {
        let format = |own: &Shadow| (own.tables.format(&own.state), own.state.records_since());
        let earlier = format(self);
        let outcome = self.tables.apply_indexed(&mut self.state, &mut self.index, entry);
        let is_equal = (&outcome, &self.state, &self.tables) == (expected, after.state(), after.tables());
        Rule::IndexChangesNoResult.require(is_equal, entry)?;
        Rule::IndexMatchesState.require(self.index.agrees_with(&Index::of(&self.state)), entry)?;
        let reported = self.agenda.take(&self.index, 0, usize::MAX);
        let mut all = before.tenants.keys().chain(self.state.tenants.keys());
        let is_reported = |id| reported.contains(id) || before.tenants.get(id) == self.state.tenants.get(id);
        Rule::ChangesAreReported.require(all.all(is_reported), entry)?;
        let is_wide = || WIDE.iter().any(|kind| format!("{entry:?}").contains(kind));
        Rule::CommandsVisitOneTenant
            .require(reported.len() <= 1 || format(self) != earlier || is_wide(), entry)
    }
}
