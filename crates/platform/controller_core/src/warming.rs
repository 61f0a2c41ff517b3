//! Before a primary moves, its next agent warms a cache as a [standby](crate::standby) would.
//!
//! Nothing is stored. A new leader begins again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_placement::endpoint::Located;
use lakebed_placement::operation::Kind;
use lakebed_placement::replicated::Tables;
use lakebed_placement::{Name, State};
use lakebed_proto::v1::{self, EndpointState, StandbyState};

use crate::Leader;
use crate::endpoints::minimum;
use crate::operations::View;

/// A smaller cache refills sooner than a warmer starts.
pub const MIN_BYTES: u64 = 64 << 20;
/// A move waits for the warmer's start, and for its pages at half of its rate, up to a limit.
const START_TIME: Duration = Duration::from_secs(10);
const BYTES_PER_SECOND: u64 = 32 << 20;
const MAX_WAIT: Duration = Duration::from_secs(60);
/// A warmer outlasts a blocked move for this long, or for as long as a drain will try again.
const LINGER: Duration = Duration::from_secs(30);

struct Warming {
    to: Name,
    state: StandbyState,
    deadline: Duration,
    /// When its move was last under way, or due.
    needed: Duration,
}

/// By endpoint.
#[derive(Default)]
pub(crate) struct Warmings(BTreeMap<String, Warming>);

/// Whether a move off the endpoint's agent has time to spare. A stopped compute may have sessions that wait for the next.
pub fn may_wait(core: &Leader, found: Located<'_>) -> bool {
    let (agents, owner) = (&core.agents, found.endpoint.agent.as_ref());
    agents.status(owner, found.name.as_str()).state() == EndpointState::Running
        && owner.is_some_and(|it| !agents.drains.is_urgent(it, agents.peers.now()))
}

/// Has `to` warm an endpoint whose compute caches `bytes`. A repeated move keeps its first deadline.
pub fn begin(core: &mut Leader, endpoint: &str, to: &Name, bytes: u64) {
    let (all, now) = (&mut core.warmings.0, core.agents.peers.now());
    if all.get(endpoint).is_none_or(|known| known.to != *to) {
        let warming = Warming {
            to: to.clone(),
            state: StandbyState::Warming,
            deadline: now + MAX_WAIT.min(START_TIME + Duration::from_secs(bytes / BYTES_PER_SECOND)),
            needed: now,
        };
        all.insert(endpoint.to_owned(), warming);
    }
}

/// Takes an agent's report on an endpoint.
pub fn record(core: &mut Leader, endpoint: &str, status: &v1::StandbyStatus) {
    if let Some(known) = core
        .warmings
        .0
        .get_mut(endpoint)
        .filter(|it| it.to.as_str() == status.agent)
    {
        known.state = status.state();
    }
}

/// Whether the move should still wait.
pub fn is_pending(core: &Leader, found: Located<'_>) -> bool {
    core.warmings.0.get(found.name.as_str()).is_some_and(|it| {
        it.state == StandbyState::Warming
            && core.agents.peers.now() < it.deadline
            && core.agents.address(&it.to).is_some()
            && may_wait(core, found)
    })
}

/// Reserves the room of these moves, and returns the endpoints that each agent is to warm.
pub(crate) fn plan(core: &mut Leader, state: &State, tables: &Tables) -> BTreeMap<Name, BTreeSet<String>> {
    let running = View::new(tables.operations(), &core.operations).running();
    let moves = BTreeMap::from_iter(running.filter_map(|operation| match &operation.kind {
        Kind::Handover(own) => Some((own.endpoint.as_str(), own.destination()?)),
        _ => None,
    }));
    let (now, mut orders) = (core.agents.peers.now(), BTreeMap::<Name, BTreeSet<String>>::new());
    core.warmings.0.retain(|name, warming| {
        let Ok(found) = core.index.find(state, name) else {
            return false;
        };
        let (agents, owner) = (&core.agents, found.endpoint.agent.as_ref());
        let is_draining = owner.is_some_and(|it| agents.drains.contains(it) && agents.is_active(it, name));
        if is_draining && agents.accepts(&warming.to, name, minimum(found)) {
            warming.needed = now;
        }
        match moves.get(name.as_str()) {
            Some(to) if **to == warming.to => warming.needed = now,
            None if owner != Some(&warming.to) && now < warming.needed + LINGER => {}
            _ => return false,
        }
        if !core.agents.can_take(&warming.to, name, minimum(found)) {
            return false;
        }
        core.agents.stand_by(&warming.to, name, minimum(found));
        orders.entry(warming.to.clone()).or_default().insert(name.clone());
        true
    });
    orders
}
