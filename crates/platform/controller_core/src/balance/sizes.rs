//! The sizes that agents have chosen for endpoints with a range, and the handovers that follow from them.
//!
//! Only the bottom of a range is a minimum that placement guarantees. Growth steers placement, and yields to any start that has no other place.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_placement::endpoint::Located;
use lakebed_placement::replicated::Tables;
use lakebed_placement::{Name, State};
use lakebed_proto::resources::Resources;
use lakebed_proto::v1::{self, EndpointState};
use lakebed_types::TimelineId;
use tonic::Status;

use super::hosts::{Move, Purpose, suits};
use crate::Leader;
use crate::agents::Agents;
use crate::platforms::is_pinned;

/// A report counts for so many rounds, which covers a move.
const FRESH_ROUNDS: u32 = 8;
/// How long a stopped endpoint's next start gets the shared buffers of its last size.
const MEMORY: Duration = Duration::from_secs(86_400);
/// Older reports are removed so often, since most are of suspended endpoints.
const SWEEP: Duration = Duration::from_secs(3600);
/// The share of its size that a compute is expected to use.
const FILL: f64 = 0.75;
/// After a move, both hosts report so many times before their sizes are believed.
const SETTLING_ROUNDS: usize = 3;
const QUEUED: &str = "other moves come first";

struct Report {
    endpoint_id: u64,
    agent: Name,
    at: Duration,
    size: v1::ComputeSize,
    /// Why an endpoint that has outgrown its host stays there.
    obstacle: Option<String>,
}

/// What the agents have reported.
#[derive(Default)]
pub(crate) struct Sizes {
    /// By endpoint.
    reports: BTreeMap<String, Report>,
    swept: Duration,
    /// The endpoints whose reports of the last round call for a handover.
    due: BTreeSet<String>,
    /// What each agent's sizes may add up to; nothing if it is of an earlier release.
    capacities: BTreeMap<Name, Resources>,
}

impl Sizes {
    /// Ignores the report of a deleted endpoint that had the same name.
    fn of(&self, found: Located<'_>) -> Option<&Report> {
        let report = self.reports.get(found.name.as_str());
        report.filter(|it| it.endpoint_id == found.endpoint.id)
    }
}

fn granted(size: &v1::ComputeSize) -> Resources {
    Resources::new(size.cpu_millis, size.memory_bytes)
}

fn wanted(size: &v1::ComputeSize) -> Resources {
    Resources::new(size.wanted_cpu_millis, size.wanted_memory_bytes)
}

/// Records the sizes of a round. `reports` has the agents that responded.
pub fn record(
    Leader { agents, index, .. }: &mut Leader,
    state: &State,
    reports: &BTreeMap<Name, v1::HostLoad>,
) {
    let (sizes, peers, now) = (&mut agents.sizes, &agents.peers, agents.peers.now());
    if now - sizes.swept >= SWEEP {
        sizes.reports.retain(|_, report| now - report.at < MEMORY);
        sizes.swept = now;
    }
    sizes.due.clear();
    sizes.capacities.retain(|agent, _| peers.get(agent).is_some());
    for (agent, load) in reports {
        let capacity = Resources::new(load.sizing_cpu_millis, load.sizing_memory_bytes);
        sizes.capacities.insert(agent.clone(), capacity);
        for (endpoint, size) in &load.sizes {
            let Ok(found) = index.find(state, endpoint) else {
                continue;
            };
            let report = Report {
                endpoint_id: found.endpoint.id,
                agent: agent.clone(),
                at: now,
                size: *size,
                obstacle: None,
            };
            sizes.reports.insert(endpoint.clone(), report);
            if size.has_outgrown_host || size.needs_buffers {
                sizes.due.insert(endpoint.clone());
            }
        }
    }
}

impl Agents {
    fn fresh_size(&self, endpoint: &str) -> Option<&Report> {
        let report = self.sizes.reports.get(endpoint);
        report.filter(|it| self.peers.now() - it.at < FRESH_ROUNDS * self.loads.interval)
    }

    /// What an endpoint with this minimum takes on an agent, or would take there.
    pub(crate) fn size_on(&self, agent: &Name, endpoint: &str, minimum: Resources) -> Resources {
        let size = self.fresh_size(endpoint).map(|it| match it.agent == *agent {
            true => granted(&it.size),
            false => wanted(&it.size),
        });
        size.unwrap_or_default().combine(minimum, u64::max)
    }

    /// Whether the present sizes of an agent's endpoints and standbys leave room for this one's.
    pub(crate) fn has_headroom(&self, agent: &Name, endpoint: &str, minimum: Resources) -> bool {
        self.sizes.reports.is_empty()
            || self
                .size_on(agent, endpoint, minimum)
                .fits(self.headroom(agent, endpoint))
    }

    fn headroom(&self, agent: &Name, endpoint: &str) -> Resources {
        // A pod's requests bound only growth.
        let capacity = match self.sizes.reports.contains_key(endpoint) {
            true => self.sizing_capacity(agent),
            false => self.capacity(agent),
        };
        let others = self.minimums(agent).filter(|(name, _)| *name != endpoint);
        let others = others.map(|(name, minimum)| self.size_on(agent, name, minimum));
        others.fold(capacity, |room, size| room.combine(size, u64::saturating_sub))
    }

    fn sizing_capacity(&self, agent: &Name) -> Resources {
        let reported = self.sizes.capacities.get(agent).copied();
        reported
            .filter(|it| *it != Resources::NONE)
            .unwrap_or_else(|| self.capacity(agent))
    }
}

/// Refuses a range whose top no agent could ever grant.
pub fn check_top(core: &Leader, top: Resources) -> Result<(), Status> {
    let all = core
        .agents
        .peers
        .iter()
        .map(|(name, _)| (name, core.agents.sizing_capacity(name)));
    let known = Vec::from_iter(all.filter(|(_, capacity)| *capacity != Resources::NONE));
    let largest = known
        .iter()
        .max_by_key(|(_, it)| (it.cpu_millis, it.memory_bytes));
    match largest.filter(|_| !known.iter().any(|(_, capacity)| top.fits(*capacity))) {
        None => Ok(()),
        Some((name, capacity)) => Err(Status::failed_precondition(format!(
            "no agent can hold the top of this range, which is {top}: the largest, {name}, has {capacity}; lower the top, or start a larger agent"
        ))),
    }
}

/// The memory from which an endpoint's next start derives its shared buffers; 0 if its size is not known.
///
/// Buffers cannot be reclaimed, so they take only memory that nobody else has reserved.
pub fn buffers_for(core: &Leader, found: Located<'_>) -> u64 {
    let (agents, name) = (&core.agents, found.name.as_str());
    let known = agents.sizes.of(found).zip(found.endpoint.agent.as_ref());
    known.map_or(0, |(report, agent)| {
        let room = agents.headroom(agent, name).memory_bytes;
        report.size.buffers_for_bytes.min(room)
    })
}

fn notice(report: &Report) -> Option<String> {
    let Report { agent, size, .. } = report;
    let obstacle = report.obstacle.as_deref().unwrap_or("no move is planned yet");
    size.has_outgrown_host.then(|| {
        let wanted = wanted(size);
        format!("needs {wanted}, for which agent {agent} has no room, and {obstacle}")
    })
}

/// The size of a running endpoint that has a range, and what keeps it from following the demand.
pub fn status(core: &Leader, found: Located<'_>) -> (Option<v1::ComputeSize>, Option<String>) {
    let (agents, name) = (&core.agents, found.name.as_str());
    let Some(agent) = found
        .endpoint
        .agent
        .as_ref()
        .filter(|agent| agents.is_active(agent, name))
    else {
        return (None, None);
    };
    if agents.sizes.capacities.get(agent) == Some(&Resources::NONE) {
        let notice = format!(
            "agent {agent} is too old for a range of sizes, and reserves only its bottom; upgrade it"
        );
        return (None, Some(notice));
    }
    let report = agents.sizes.of(found).and(agents.fresh_size(name));
    let report = report.filter(|it| it.agent == *agent);
    (
        report.map(|it| it.size),
        report.and_then(notice).map(|text| format!("it {text}")),
    )
}

/// One round of planning.
pub(super) struct Round<'a> {
    pub state: &'a State,
    pub tables: &'a Tables,
    pub unix_micros: i64,
    /// The timelines that have a running operation.
    pub changing: &'a BTreeSet<TimelineId>,
}

impl Round<'_> {
    /// Adds handovers until `moves` has `budget`, and returns the endpoints that have outgrown their hosts and stay.
    pub fn plan(&self, core: &mut Leader, budget: usize, moves: &mut Vec<Move>) -> Vec<v1::Problem> {
        let mut problems = Vec::new();
        for name in std::mem::take(&mut core.agents.sizes.due) {
            let report = &core.agents.sizes.reports[&name];
            let (from, size) = (report.agent.clone(), report.size);
            let Ok(found) = core.index.find(self.state, &name) else {
                continue;
            };
            if found.endpoint.agent.as_ref() != Some(&from)
                || !self.tables.policies().of(found).autosize
                || core.agents.status(Some(&from), &name).state() != EndpointState::Running
            {
                continue;
            }
            let (has_turn, mut obstacle) = (moves.len() < budget, None);
            let moved = size
                .has_outgrown_host
                .then(|| self.relocate(core, found, &from, &size, has_turn));
            let order = moved.and_then(|moved| moved.map_err(|cause| obstacle = Some(cause.to_owned())).ok());
            // A move brings new buffers too.
            let has_turn = has_turn && obstacle.as_deref() != Some(QUEUED);
            let order = order.or_else(|| {
                self.replace_buffers(core, found, &from, &size)
                    .filter(|_| has_turn)
            });
            if let Some(order) = order {
                core.agents.loads.attempt(&order, self.unix_micros);
                moves.push(order);
            }
            if let Some(report) = core
                .agents
                .sizes
                .reports
                .get_mut(&name)
                .filter(|_| size.has_outgrown_host)
            {
                let stays = obstacle.is_some();
                report.obstacle = Some(obstacle.unwrap_or_else(|| "it is moving".to_owned()));
                problems.extend(notice(report).filter(|_| stays).map(|text| v1::Problem {
                    what: format!("endpoint {name} {text}"),
                    action:
                        "start another agent, allow or make a move, or lower the top of its range".to_owned(),
                }));
            }
        }
        problems
    }

    /// Why no automatic handover may begin now.
    fn check(
        &self,
        core: &Leader,
        found: Located<'_>,
        size: &v1::ComputeSize,
        purpose: Purpose,
    ) -> Result<(), &'static str> {
        let (agents, owner) = (&core.agents, found.endpoint.agent.as_ref());
        if size.is_by_hand {
            Err("a compute that was started by hand stays there")
        } else if !self
            .tables
            .policies()
            .of(found)
            .permits_handover(self.unix_micros)
        {
            Err("it waits for its maintenance window")
        } else if self.changing.contains(&found.timeline.0)
            || owner.is_some_and(|it| agents.drains.contains(it) || is_pinned(agents, it, found))
        {
            Err("another operation is in progress")
        } else if !agents
            .loads
            .may_try(found.name.as_str(), purpose, self.unix_micros)
        {
            Err("it was moved or tried recently; see `lakebed operation list`")
        } else {
            Ok(())
        }
    }

    fn relocate(
        &self,
        core: &Leader,
        found: Located<'_>,
        from: &Name,
        size: &v1::ComputeSize,
        has_turn: bool,
    ) -> Result<Move, &'static str> {
        let (agents, name) = (&core.agents, found.name.as_str());
        if !size.is_by_hand && !self.tables.policies().of(found).auto_move {
            return Err("it moves only with --auto-move on");
        }
        self.check(core, found, size, Purpose::Move)?;
        if !has_turn || agents.loads.rounds_since_move(from) < SETTLING_ROUNDS {
            return Err(QUEUED);
        }
        let need = [size.wanted_cpu_millis, size.wanted_memory_bytes].map(|amount| amount as f64 * FILL);
        let is_usable = |agent: &Name| {
            agent != from
                && agents.loads.rounds_since_move(agent) >= SETTLING_ROUNDS
                && agents.loads.can_bear(agent, need, SETTLING_ROUNDS)
                && agents
                    .sizes
                    .capacities
                    .get(agent)
                    .is_some_and(|it| *it != Resources::NONE)
                && agents.has_headroom(agent, name, wanted(size))
                && suits(core, found, from, agent)
        };
        let to = agents.choose(&[], name, crate::endpoints::minimum(found), |agent| {
            !is_usable(agent)
        });
        let to = to.filter(is_usable).ok_or("no suitable agent has room")?;
        let reason = format!("it needs {}, for which agent {from} has no room", wanted(size));
        Ok(Move::new(name, from, to, reason))
    }

    fn replace_buffers(
        &self,
        core: &Leader,
        found: Located<'_>,
        from: &Name,
        size: &v1::ComputeSize,
    ) -> Option<Move> {
        self.check(core, found, size, Purpose::Buffers).ok()?;
        (size.needs_buffers && size.buffers_for_bytes == buffers_for(core, found)).then(|| {
            let reason = format!(
                "its demand calls for {} MiB of shared buffers",
                size.buffers_for_bytes >> 22
            );
            Move::new(found.name.as_str(), from, from.clone(), reason)
        })
    }
}
