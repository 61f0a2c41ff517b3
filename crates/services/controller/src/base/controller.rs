//! The state that the requests and tasks of one controller share. It imports none of them.

pub(crate) mod creations;
mod problems;
mod refusals;
mod waiters;
pub(crate) mod work;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use anyhow::Context;
use lakebed_admin::Health;
use lakebed_blobstore::BlobStore;
use lakebed_controller_core::Leader;
use lakebed_controller_core::balance::shard_loads::ShardLoads;
use lakebed_controller_core::fitness::Verdict;
use lakebed_controller_core::operations::View;
use lakebed_controller_core::standing::Standing;
use lakebed_keys::Providers;
use lakebed_placement::{Change, Condition, Conditions, Member, Observed, Outcome, State};
use lakebed_types::NodeId;
use prometheus_client::registry::Registry;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::base::config::{ControllerConfig, Identity};
use crate::base::mask_keys::MaskKeys;
use crate::base::metrics::Metrics;
use crate::base::nodes::Nodes;
use crate::base::peers::Peers;
use crate::base::raft_node::{Applied, RaftConfig, RaftNode, RaftStatus};
use crate::base::wire;
use crate::{lock, random};
use refusals::Refusals;
use work::{BackupStatus, Claims, Endpoints, Keys, Signing, Waiting};

/// The largest request: every message of the schema is small.
pub(crate) const MAX_REQUEST_BYTES: usize = 1 << 20;

/// How long a proposal may take, an election included.
pub(crate) const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a call waits for a leader.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a leader that is stopping waits for its successor.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);

/// A controller; see [`server`](crate::adapters::server).
pub struct Controller {
    pub(crate) config: ControllerConfig,
    pub(crate) raft: RaftNode,
    pub(crate) nodes: Nodes,
    pub(crate) peers: Peers,
    /// Random; tells this process from another with the same ID.
    pub(crate) process: u64,
    /// Where it listens, once it does.
    pub(crate) bound: OnceLock<SocketAddr>,
    pub(crate) standing: watch::Sender<Standing>,
    pub(crate) fitness: watch::Sender<Verdict>,
    /// What nodes confirmed to this member since it took charge.
    pub(crate) observed: watch::Sender<Observed>,
    /// What the reconciler could not do yet, and why.
    pub(crate) waiting: Mutex<Waiting>,
    /// When `core` was created.
    elected: Mutex<Instant>,
    core: Mutex<Leader>,
    /// Follows `core` for the background work.
    pub(crate) conditions: watch::Sender<Conditions>,
    pub(crate) maintenance: Claims,
    pub(crate) endpoints: Endpoints,
    pub(crate) waiters: waiters::Waiters,
    /// The tenants in which an earlier release may have left an operation unfinished.
    pub(crate) unfinished: Mutex<lakebed_placement::index::Agenda>,
    /// Held from the admission of an operation, or of a new branch's request ID, until it is recorded.
    pub(crate) beginning_operation: tokio::sync::RwLock<()>,
    pub(crate) accounting: crate::base::accounting::shared::Accounting,
    pub(crate) keys: Keys,
    pub(crate) mask_keys: MaskKeys,
    pub(crate) password_keys: crate::base::mask_keys::PasswordKeys,
    /// Wakes the leader's task for followers before its next tick.
    pub(crate) follower_news: tokio::sync::Notify,
    /// Wakes the leader's task for repairs, even from its pause.
    pub(crate) repair_news: tokio::sync::Notify,
    pub(crate) providers: Providers,
    pub(crate) backup: watch::Sender<BackupStatus>,
    /// Held across the steps of a change of the Raft group.
    pub(crate) changing_members: tokio::sync::Mutex<()>,
    pub(crate) signing: Signing,
    /// When it last gave up the leadership because it could not reach nodes.
    pub(crate) resigned: Mutex<Option<Instant>>,
    pub(crate) refusals: Refusals,
    pub(crate) credential_problems: problems::Problems,
    pub(crate) metrics: Metrics,
    pub(crate) api_load: work::ApiLoad,
    pub(crate) ending: CancellationToken,
}

impl Controller {
    /// As [`open_as`](Self::open_as), without a zone.
    ///
    /// # Errors
    /// The configuration is not valid; the directory belongs to another process, or its files fail their checks.
    pub fn open(config: ControllerConfig) -> anyhow::Result<Arc<Controller>> {
        Controller::open_as(config, Identity::default())
    }

    /// Takes the data directory and starts the raft member in it.
    ///
    /// # Errors
    /// The configuration is not valid; the directory belongs to another process, or its files fail their checks.
    pub fn open_as(config: ControllerConfig, identity: Identity) -> anyhow::Result<Arc<Controller>> {
        Controller::check_config(&config)?;
        if let Some(store) = &config.store {
            BlobStore::open(store)?;
        }
        let mask_keys = MaskKeys::from_environment()?;
        let raft = RaftConfig {
            node_id: config.node_id,
            voters: if config.peers.is_empty() {
                vec![config.node_id]
            } else {
                Vec::new()
            },
            directory: config.data_dir.join("raft"),
            tick: Duration::from_millis(config.raft_tick_ms),
            snapshot_every_entries: config.snapshot_every_entries,
        };
        let (peers, outgoing) = Peers::new(identity);
        let raft = RaftNode::start(raft, outgoing)
            .with_context(|| format!("opening the controller in {}", config.data_dir.display()))?;
        Controller::new(config, raft, peers, mask_keys)
    }

    pub(crate) fn new(
        config: ControllerConfig,
        raft: RaftNode,
        peers: Peers,
        mask_keys: MaskKeys,
    ) -> anyhow::Result<Arc<Controller>> {
        let mut core = Leader::new(config.timeouts());
        core.index = raft.index();
        Ok(Arc::new(Controller {
            elected: Mutex::new(Instant::now()),
            core: Mutex::new(core),
            endpoints: Endpoints::default(),
            config,
            raft,
            nodes: Nodes::default(),
            peers,
            process: random::number()?,
            bound: OnceLock::new(),
            standing: watch::Sender::new(Standing::Follower),
            fitness: watch::Sender::default(),
            observed: watch::Sender::default(),
            waiting: Mutex::default(),
            conditions: watch::Sender::default(),
            maintenance: Claims::default(),
            waiters: Default::default(),
            unfinished: Default::default(),
            beginning_operation: Default::default(),
            accounting: Default::default(),
            keys: Keys::default(),
            mask_keys,
            password_keys: Default::default(),
            follower_news: Default::default(),
            repair_news: Default::default(),
            providers: Providers::from_environment(),
            backup: watch::Sender::default(),
            changing_members: tokio::sync::Mutex::default(),
            signing: Signing::default(),
            resigned: Mutex::default(),
            refusals: Refusals::default(),
            credential_problems: Default::default(),
            metrics: Metrics::default(),
            api_load: Default::default(),
            ending: CancellationToken::new(),
        }))
    }

    /// Validates a configuration, without opening its directory or store.
    ///
    /// # Errors
    /// A value is invalid.
    pub fn check_config(config: &ControllerConfig) -> anyhow::Result<()> {
        config.validate()?;
        for peer in &config.peers {
            wire::address(peer).map_err(|status| anyhow::anyhow!("`peers`: {}", status.message()))?;
        }
        Ok(())
    }

    /// Registers this controller's counters.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.metrics.register(registry);
    }

    /// Whether it is ready, manages the cluster if it leads, and backs up its state.
    pub fn health(&self) -> Health {
        match (self.readiness(), self.fault().or_else(|| self.needs_recovery())) {
            (Health::Ok, None) => Health::from(self.backup.borrow().error.clone()),
            (Health::Ok, reason) => Health::from(reason),
            (unready, _) => unready,
        }
    }

    /// Whether it can take requests, which needs a leader.
    pub fn readiness(&self) -> Health {
        let status = self.raft_status();
        match (status.failed, self.known_leader()) {
            (Some(reason), _) => {
                Health::Unavailable(format!("the raft member stopped: {reason}; restart it"))
            }
            (None, 0) => Health::Unavailable(self.why_no_leader()),
            (None, _) => Health::Ok,
        }
    }

    /// Everything the control plane knows, for people and scripts.
    pub fn status_json(&self) -> serde_json::Value {
        let raft = self.raft.status().borrow().clone();
        let waiting = self.waiting();
        let mut state = json!(&*self.raft.state());
        // It has mask keys and policies.
        if let Some(serde_json::Value::Object(cluster)) = state.get_mut("cluster") {
            cluster.remove("lake");
        }
        json!({
            "role": "controller",
            "node_id": self.config.node_id,
            "leader_id": raft.leader,
            "in_charge": raft.in_charge,
            "term": raft.term,
            "applied_index": raft.applied,
            "failed": raft.failed,
            "voters": raft.voters,
            "learners": raft.learners,
            "needs_recovery": self.needs_recovery(),
            "waiting_for": waiting,
            "state": state,
        })
    }

    /// The configuration it was opened with.
    pub fn config(&self) -> &ControllerConfig {
        &self.config
    }

    /// What this member has learned as the leader. No other lock may be taken while this one is held.
    pub(crate) fn core(&self) -> MutexGuard<'_, Leader> {
        let mut core = lock(&self.core);
        core.advance(lock(&self.elected).elapsed());
        core
    }

    pub(crate) fn shard_loads(&self) -> Arc<ShardLoads> {
        self.core().shard_loads.clone()
    }

    /// Runs the core on the applied state, which must be locked first.
    pub(crate) fn decide<T>(&self, decide: impl FnOnce(&mut Leader, &State) -> T) -> T {
        let state = self.raft.state();
        decide(&mut self.core(), &state)
    }

    /// Looks at the operations. They are consistent with a state that the caller has locked.
    pub(crate) fn operations<T>(&self, look: impl FnOnce(View<'_>) -> T) -> T {
        let tables = self.raft.tables();
        look(View::new(tables.operations(), &self.core().operations))
    }

    /// Starts a new core, when this member starts or stops leading.
    pub(crate) fn replace_core(&self) {
        let mut core = lock(&self.core);
        (*core, *lock(&self.elected)) = (Leader::new(self.config.timeouts()), Instant::now());
        core.index = self.raft.index();
    }

    pub(crate) fn condition(&self, node: NodeId) -> Condition {
        self.core().nodes.condition(node)
    }

    pub(crate) fn conditions(&self, state: &State) -> Conditions {
        self.core().nodes.conditions(state)
    }

    /// Whether a node sends heartbeats to this controller.
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.condition(node).is_up()
    }

    pub(crate) fn waiting(&self) -> Vec<String> {
        lock(&self.waiting).lines.clone()
    }

    /// The address at which this process reaches its own gRPC service.
    pub(crate) fn own_address(&self) -> SocketAddr {
        let mut address = self.bound.get().copied().unwrap_or(self.config.listen);
        if address.ip().is_unspecified() {
            address.set_ip(if address.is_ipv4() {
                Ipv4Addr::LOCALHOST.into()
            } else {
                Ipv6Addr::LOCALHOST.into()
            });
        }
        address
    }

    /// Address and zone of a controller, this one included.
    pub(crate) fn member(&self, id: u64) -> Option<Member> {
        if id == self.config.node_id {
            let Identity { advertise, zone } = lock(&self.peers.identity).clone();
            return Some(Member {
                address: advertise.unwrap_or_else(|| self.own_address().to_string()),
                zone,
            });
        }
        let announced = lock(&self.peers.announced).get(&id).cloned();
        announced.or_else(|| self.raft.state().cluster.as_ref()?.controllers.get(&id).cloned())
    }

    /// The leader that clients can use through this controller; 0 if there is none.
    pub(crate) fn known_leader(&self) -> u64 {
        if self.peers.stray().is_some() {
            0
        } else {
            self.raft.status().borrow().leader
        }
    }

    pub(crate) fn group(&self) -> String {
        self.raft
            .state()
            .cluster
            .as_ref()
            .map(|cluster| cluster.group.clone())
            .unwrap_or_default()
    }

    pub(crate) fn open_store(&self, address: &str) -> anyhow::Result<BlobStore> {
        Ok(crate::base::environment::current().open_store(address)?)
    }

    /// Why this leader refuses to manage the cluster.
    pub(crate) fn needs_recovery(&self) -> Option<String> {
        match &*self.standing.borrow() {
            Standing::NeedsRecovery(reason) => Some(reason.clone()),
            _ => None,
        }
    }

    /// What the watchdog finds wrong with this member.
    pub(crate) fn fault(&self) -> Option<String> {
        let (id, verdict) = (self.config.node_id, self.fitness.borrow());
        let fault = verdict.fault.as_ref()?;
        Some(match verdict.yields_to {
            Some(_) => format!("controller {id} has stepped aside: {fault}"),
            None => format!("controller {id} is unfit: {fault}"),
        })
    }

    /// Whether another member takes this one's messages and serves requests.
    pub(crate) fn is_working(&self, id: u64) -> bool {
        self.peers.is_reachable(id) && !self.fitness.borrow().unfit_peers.contains_key(&id)
    }

    /// A deposed leader also finds its state outdated, so only a confirmed one may advise a recovery.
    pub(crate) async fn confirm_leadership(&self) -> Result<(), Status> {
        let confirmed = self.raft.confirm_leadership(LEADER_TIMEOUT).await;
        confirmed.map_err(|_| Status::unavailable("the controllers' leader is changing; try again"))
    }

    pub(crate) fn why_no_leader(&self) -> String {
        let (status, id) = (self.raft_status(), self.config.node_id);
        if let Some(reason) = self.peers.stray().or_else(|| self.fault()) {
            reason
        } else if status.voters.is_empty() {
            format!(
                "controller {id} has not joined a group yet: {}",
                self.peers.join_obstacle()
            )
        } else if !status.voters.contains(&id) && !status.learners.contains(&id) {
            format!("controller {id} was removed from its group; stop it")
        } else {
            format!(
                "the controllers have no leader at the moment; a majority of controllers {:?} must be running and connected",
                status.voters
            )
        }
    }

    /// Passes the leadership to another voter, which spares the cluster an election timeout. Returns the new leader.
    pub(crate) async fn hand_over(&self) -> Option<u64> {
        let (own, mut status) = (self.config.node_id, self.raft.status());
        let now = self.raft_status();
        if now.leader != own || now.voters.len() < 2 {
            return None;
        }
        self.raft.hand_over();
        let succeeded = status.wait_for(|status| status.leader != own && status.leader != 0);
        let status = tokio::time::timeout(HAND_OVER_TIMEOUT, succeeded)
            .await
            .ok()?
            .ok()?;
        Some(status.leader)
    }

    /// Proposes a change for the background work, whatever the standing.
    pub(crate) async fn change(&self, change: Change) -> Result<Outcome, Status> {
        self.raft
            .propose(change.into(), PROPOSE_TIMEOUT)
            .await
            .map_err(wire::not_proposed)
    }

    /// Waits until this member leads and has checked that its state is current.
    pub(crate) async fn checked_standing(&self) -> Result<Standing, Status> {
        self.standing_other_than(&[Standing::Follower, Standing::Checking])
            .await
    }

    /// Waits until this member leads, in none of these standings.
    pub(crate) async fn standing_other_than(&self, early: &[Standing]) -> Result<Standing, Status> {
        if let Some(stray) = self.peers.stray() {
            return Err(Status::unavailable(stray));
        }
        let leader = self.leader().await?;
        if leader != self.config.node_id {
            return Err(Status::unavailable(format!(
                "controller {leader} has just become the leader; try again"
            )));
        }
        let mut standing = self.standing.subscribe();
        let checked = standing.wait_for(|standing| !early.contains(standing));
        match tokio::time::timeout(LEADER_TIMEOUT, checked).await {
            Ok(Ok(standing)) => Ok(standing.clone()),
            _ => Err(Status::unavailable(
                "the controllers' leader is changing; try again",
            )),
        }
    }

    /// Refuses unless this member manages the cluster.
    pub(crate) async fn active(&self) -> Result<(), Status> {
        match self.checked_standing().await? {
            Standing::NeedsRecovery(reason) => Err(Status::failed_precondition(reason)),
            _ => Ok(()),
        }
    }

    /// Waits until `look` finds what it looks for, in the applied state and in what nodes confirmed.
    pub(crate) async fn wait_until<T>(
        &self,
        what: &str,
        mut look: impl FnMut(&Applied<'_>, &Observed) -> Result<Option<T>, Status>,
    ) -> Result<T, Status> {
        let patience = Duration::from_millis(self.config.wait_ms);
        let deadline = tokio::time::Instant::now() + patience;
        let (mut applied, mut observed) = (self.raft.status(), self.observed.subscribe());
        loop {
            // Marked as seen before the look, so that a change after it wakes the wait below.
            let failed = applied.borrow_and_update().failed.clone();
            observed.mark_unchanged();
            if let Some(found) = look(&self.raft.applied(), &observed.borrow())? {
                return Ok(found);
            }
            if let Some(reason) = failed {
                return Err(Status::unavailable(format!(
                    "the controller's raft member stopped: {reason}"
                )));
            }
            let stopping = || Status::unavailable("this controller is stopping; try again");
            tokio::select! {
                changed = applied.changed() => changed.map_err(|_| stopping())?,
                changed = observed.changed() => changed.map_err(|_| stopping())?,
                () = self.ending.cancelled() => return Err(stopping()),
                () = tokio::time::sleep_until(deadline) => {
                    let obstacles = self.waiting().join("; ");
                    return Err(Status::deadline_exceeded(format!(
                        "{what} is recorded but not ready after {patience:?}; work continues in the background \
                         ({obstacles})"
                    )));
                }
            }
        }
    }

    /// Who leads, once somebody does and, if that is this member, it is up to date: right after a start an election
    /// is under way.
    pub(crate) async fn leader(&self) -> Result<u64, Status> {
        let own = self.config.node_id;
        let mut status = self.raft.status();
        let settled = |status: &RaftStatus| {
            status.failed.is_some() || (status.leader != 0 && (status.leader != own || status.in_charge))
        };
        let settled = tokio::time::timeout(LEADER_TIMEOUT, status.wait_for(settled));
        let status = match settled.await {
            Ok(Ok(status)) => status.clone(),
            Ok(Err(_)) => self.raft_status(),
            Err(_) => return Err(Status::unavailable(self.why_no_leader())),
        };
        match status.failed {
            Some(reason) => Err(Status::unavailable(format!(
                "the controller's raft member stopped: {reason}"
            ))),
            None => Ok(status.leader),
        }
    }

    /// Everything committed before the call is applied afterwards.
    pub(crate) async fn read_barrier(&self) -> Result<(), Status> {
        self.active().await?;
        let read = self.raft.read_barrier(PROPOSE_TIMEOUT).await;
        read.map_err(|error| Status::unavailable(format!("{error}; try again")))
    }

    pub(crate) fn raft_status(&self) -> RaftStatus {
        self.raft.status().borrow().clone()
    }
}
