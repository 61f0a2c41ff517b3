//! The drains of agents. Agents themselves are not in the state.

use crate::compat::{self, DRAIN, FORCED_DRAIN};
use crate::index::Draft;
use crate::{Name, Outcome, State};

/// Whether a lease stands for a drain.
pub fn is_reserved(lease: &Name) -> bool {
    compat::is_drain(lease)
}

/// The draining agents, and whether each drain is forced.
pub fn all(state: &State) -> impl Iterator<Item = (Name, bool)> {
    compat::draining_agents(state).map(|agent| (agent.clone(), FORCED_DRAIN.contains(state, agent)))
}

/// False for an agent whose name begins like that of a record.
pub fn is_possible(agent: &Name) -> bool {
    compat::past_timeline_records(agent).is_none()
}

pub(crate) fn set(state: &mut Draft<'_>, agent: &Name, draining: bool, force: bool) -> Outcome {
    for (kind, is_set) in [(DRAIN, draining), (FORCED_DRAIN, draining && force)] {
        if is_set {
            kind.set(state, agent.clone(), agent);
        } else {
            kind.remove(state, agent.clone());
        }
    }
    Outcome::Applied
}
