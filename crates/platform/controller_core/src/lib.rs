//! The decisions of the leading controller, as functions of the replicated state, heartbeats and time.
//!
//! [`lakebed_placement`] has that state and the planners that need nothing else. This crate adds what a leader learns during its
//! term. It uses the messages of the gRPC schema as data, but has no I/O, clock or randomness: the controller service
//! supplies those.
#![forbid(unsafe_code)]

pub mod agents;
pub mod balance;
pub mod drain;
pub mod endpoints;
pub mod expiry;
pub mod fitness;
pub mod followers;
pub mod gateways;
pub mod handover;
pub mod health;
pub mod hidden_settings;
pub mod horizons;
pub mod index;
pub mod inheritance;
pub mod inventory;
pub mod jobs;
pub mod leftovers;
pub mod limits;
pub mod look_back;
pub mod nodes;
pub mod operation_info;
pub mod operations;
mod overload;
mod peers;
pub mod platforms;
pub mod progress;
pub mod repairs;
pub mod residents;
pub mod roster;
pub mod safekeepers;
pub mod snapshots;
pub mod standby;
pub mod standing;
pub mod status;
pub mod steps;
pub mod tenants;
pub mod warming;
pub mod workers;
pub mod writers;

use std::sync::Arc;
use std::time::Duration;

use lakebed_placement::State;
use lakebed_placement::liveness::Timeouts;
use lakebed_proto::health::TCP_ONLY;
use lakebed_proto::v1;

use health::Process;
use standing::Standing;

/// What one leader knows beyond the replicated state. Each election starts a new one.
#[non_exhaustive]
pub struct Leader {
    /// Safekeepers and pageservers.
    pub nodes: nodes::Nodes,
    /// Agents and their computes.
    pub agents: agents::Agents,
    /// The standbys of primaries.
    pub standbys: standby::Standbys,
    /// Gateways.
    pub gateways: gateways::Gateways,
    /// The processes that are alive but cannot work.
    pub health: health::Health,
    /// Lake workers and their jobs.
    pub workers: workers::Workers,
    /// The feeds of followers.
    pub feeds: followers::Feeds,
    /// The vitals of all processes.
    pub roster: roster::Roster,
    /// The timelines that computes use.
    pub writers: writers::Writers,
    /// Endpoints by name.
    pub index: index::Index,
    /// Scheduled snapshots that fail.
    pub snapshots: snapshots::Attempts,
    /// The operations that are [not replicated](operations::compat).
    pub operations: lakebed_placement::operation::Operations,
    /// Replaced in each round, so that planning needs no lock.
    pub shard_loads: Arc<balance::shard_loads::ShardLoads>,
    /// The earlier states of tokens' branches.
    pub leftovers: leftovers::Leftovers,
    warmings: warming::Warmings,
    uses: expiry::Uses,
    sizes: limits::Sizes,
    /// The epoch of recovery for which the background work runs.
    managed_epoch: Option<u64>,
}

impl Leader {
    /// Starts to listen, at time zero.
    pub fn new(timeouts: Timeouts) -> Leader {
        Leader {
            nodes: nodes::Nodes::new(timeouts),
            agents: agents::Agents::new(timeouts),
            gateways: gateways::Gateways::new(timeouts),
            health: health::Health::new(timeouts),
            workers: workers::Workers::new(timeouts),
            feeds: followers::Feeds::new(timeouts),
            standbys: Default::default(),
            roster: Default::default(),
            writers: Default::default(),
            index: Default::default(),
            snapshots: Default::default(),
            operations: Default::default(),
            shard_loads: Default::default(),
            leftovers: Default::default(),
            warmings: Default::default(),
            uses: Default::default(),
            sizes: Default::default(),
            managed_epoch: None,
        }
    }

    /// The standing by what the nodes have reported, and by any objection of the backups in `store`.
    pub fn judge(
        &mut self,
        state: &State,
        objection: Option<String>,
        store: Option<&str>,
        is_store_checked: bool,
    ) -> Standing {
        self.nodes.follow_epoch(state);
        let objection = objection.or_else(|| self.nodes.objection());
        Standing::of(state, objection, store, is_store_checked)
    }

    /// Whether the background work does not suit this standing. If so, stop it and call [`restart_work`](Self::restart_work).
    pub fn is_work_outdated(&self, standing: &Standing) -> bool {
        self.managed_epoch != standing.epoch()
    }

    /// Returns whether the background work is to run in this standing.
    pub fn restart_work(&mut self, standing: &Standing) -> bool {
        self.managed_epoch = standing.epoch();
        self.managed_epoch.inspect(|_| self.activate()).is_some()
    }

    /// Call it when the standing becomes active. Until then, only nodes could be heard.
    pub fn activate(&mut self) {
        self.agents.peers.listen_again();
        // The moves of an earlier active period were cancelled with it.
        self.agents.drains.forget_moves();
        self.shard_loads = Default::default();
        self.workers.peers.listen_again();
        self.feeds.peers.listen_again();
    }

    /// Sets the time since the election. Call it before each use, and several times a second: a longer gap is taken for a stall
    /// of the leader, which is not held against its peers.
    pub fn advance(&mut self, now: Duration) {
        self.nodes.peers.advance(now);
        self.agents.peers.advance(now);
        self.gateways.peers.advance(now);
        self.workers.peers.advance(now);
        self.feeds.peers.advance(now);
        (self.roster.now, self.writers.now, self.health.now) = (now, now, now);
    }

    /// Judges the health reports. Call it at least once a second. Unless `is_automatic`, no work is moved.
    pub fn assess_health(&mut self, state: &State, is_automatic: bool) {
        let nodes = || {
            state
                .nodes
                .iter()
                .map(|(id, node)| (*id, health::node_process(*id, node.role)))
        };
        let alive = nodes().filter(|(id, _)| self.nodes.peers.alive(id).is_some());
        let running = alive
            .filter_map(|(id, process)| Some((process, state.address(id)?)))
            .chain(
                self.agents
                    .peers
                    .iter()
                    .filter_map(|(name, _)| Some((Process::Agent(name.clone()), self.agents.address(name)?))),
            )
            .chain(
                self.gateways
                    .list()
                    .map(|info| (Process::Gateway(info.address.clone()), &*info.address)),
            )
            .map(|(process, address)| match process {
                Process::Gateway(_) => (process, format!("{TCP_ONLY}{address}")),
                _ => (process, address.to_owned()),
            });
        self.health.assess(running.collect(), state, is_automatic);
        self.nodes.ceilings = nodes()
            .map(|(id, process)| (id, self.health.ceiling(&process)))
            .collect();
    }

    /// The gateway to name in connection strings.
    pub fn gateway(&self) -> Option<&v1::GatewayInfo> {
        let is_healthy = |info: &&v1::GatewayInfo| {
            self.health
                .finding(&Process::Gateway(info.address.clone()))
                .is_none()
        };
        self.gateways
            .list()
            .find(is_healthy)
            .or_else(|| self.gateways.list().next())
    }
}
