//! The heartbeats of safekeepers and pageservers, and what they prove about the controllers' state.

use std::collections::BTreeSet;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use lakebed_placement::liveness::{Heartbeat, Timeouts};
use lakebed_placement::recovery::relocation::uses_epochs;
use lakebed_placement::{Command, Condition, Conditions, NodeRole, State, StateVersion};
use lakebed_proto::v1::{self, RegisterNodeRequest};
use lakebed_transport::version::{
    BRANCH_VERSION_PROTOCOL, CLUSTER_PROTOCOL, EPOCH_PROTOCOL, OLDEST_PROTOCOL, negotiate,
};
use lakebed_types::NodeId;
use tonic::Status;

use crate::peers::Peers;

const MAX_NODES: usize = 10_000;
/// How many processes that took over one pageserver ID are remembered.
const MAX_TAKEOVERS: usize = 8;

/// The nodes by ID, registered or not.
pub struct Nodes {
    pub(crate) peers: Peers<NodeId, RegisterNodeRequest>,
    /// The best condition that each can have, by its health.
    pub(crate) ceilings: BTreeMap<NodeId, Condition>,
    /// Those that have ignored the probes for a [standby](crate::standby). They get no shards.
    pub(crate) unresponsive: BTreeSet<NodeId>,
    timeout: Duration,
    /// Nodes whose last heartbeat showed that the state is outdated, and how.
    objections: BTreeMap<NodeId, String>,
    /// Of the state that they object to.
    epoch: u64,
    /// When and from which address a second process last claimed a pageserver's ID.
    duplicates: BTreeMap<NodeId, (Duration, String)>,
    /// The incarnations that took a pageserver's ID from a process that was still up.
    takeovers: BTreeMap<NodeId, VecDeque<u64>>,
}

/// What follows from a heartbeat.
#[non_exhaustive]
pub struct Admission {
    /// To be proposed, unless the state needs a recovery.
    pub registration: Option<Command>,
    /// It is not the node that has this ID, and its registration will be rejected.
    pub is_impostor: bool,
}

impl Nodes {
    pub(crate) fn new(timeouts: Timeouts) -> Nodes {
        Nodes {
            peers: Peers::new(timeouts),
            ceilings: BTreeMap::new(),
            unresponsive: BTreeSet::new(),
            timeout: timeouts.down,
            objections: BTreeMap::new(),
            epoch: 0,
            duplicates: BTreeMap::new(),
            takeovers: BTreeMap::new(),
        }
    }

    /// Takes a well-formed heartbeat, which says that the node has `seen` a state.
    pub fn heartbeat(
        &mut self,
        state: &State,
        report: RegisterNodeRequest,
        seen: Option<&StateVersion>,
        needs_recovery: bool,
    ) -> Result<Admission, Status> {
        if report.protocol < BRANCH_VERSION_PROTOCOL && state.has_branch_versions() {
            return Err(Status::failed_precondition(
                "that release does not support this cluster's branches of another Postgres version; upgrade the node",
            ));
        }
        if report.protocol < EPOCH_PROTOCOL && protocol_in_use(state) >= EPOCH_PROTOCOL {
            return Err(Status::failed_precondition(
                "a recovery has moved this cluster's objects to where that release does not look; upgrade the node",
            ));
        }
        self.check_rival(&report)?;
        let (node, incarnation) = (NodeId(report.node_id), report.incarnation);
        let (role, address, known) = (role_of(&report), report.address.clone(), state.nodes.get(&node));
        let is_impostor = known.is_some_and(|known| {
            known.lost
                || known.role != role
                || role == NodeRole::Safekeeper && known.incarnation != incarnation
        });
        self.follow_epoch(state);
        let objection = objection(state, &report, seen);
        // A node that is about to be refused must not keep the real one alive.
        if !is_impostor || objection.is_some() || needs_recovery {
            self.peers.check_room(&node, MAX_NODES, "nodes")?;
            let heartbeat = Heartbeat {
                // A safekeeper's commits do not depend on its store.
                impaired: !report.problem.is_empty() && role == NodeRole::Pageserver,
                slow: report.protocol < 2,
            };
            self.peers.record(node, report, heartbeat);
            self.objections.remove(&node);
            self.objections.extend(objection.map(|text| (node, text)));
        }
        let known = known.map(|known| (known.role, &known.address, known.incarnation));
        let is_new = known != Some((role, &address, incarnation)) || state.shares_address(node);
        Ok(Admission {
            registration: is_new.then_some(Command::RegisterNode {
                node,
                role,
                address,
                incarnation,
            }),
            is_impostor,
        })
    }

    /// Defers a pageserver while another with its ID is running. Admitting both would move its shards back and forth.
    ///
    /// Each process may take the ID once, so that a restart at a new address need not wait.
    fn check_rival(&mut self, report: &RegisterNodeRequest) -> Result<(), Status> {
        let node = NodeId(report.node_id);
        let is_rival = |known: &&RegisterNodeRequest| {
            [role_of(known), role_of(report)] == [NodeRole::Pageserver; 2]
                && known.incarnation != report.incarnation
                && known.address != report.address
                && self.peers.condition(&node).is_up()
        };
        let Some(rival) = self.peers.get(&node).filter(is_rival) else {
            return Ok(());
        };
        let takeovers = self.takeovers.entry(node).or_default();
        if !takeovers.contains(&report.incarnation) {
            takeovers.push_front(report.incarnation);
            takeovers.truncate(MAX_TAKEOVERS);
            return Ok(());
        }
        self.duplicates
            .insert(node, (self.peers.now(), report.address.clone()));
        Err(Status::unavailable(format!(
            "the pageserver at {} also has node_id {node}; give each node its own",
            rival.address
        )))
    }

    /// The address of a pageserver that is being turned away because this one has its ID.
    pub fn duplicate(&self, node: NodeId) -> Option<String> {
        let (at, address) = self.duplicates.get(&node)?;
        let is_admitted = self.report(node).is_some_and(|known| known.address == *address);
        (self.peers.now() - *at < self.timeout && !is_admitted).then(|| address.clone())
    }

    /// Why the state is outdated, according to a running node.
    pub fn objection(&mut self) -> Option<String> {
        self.objections
            .retain(|node, _| !self.peers.condition(node).is_down());
        self.objections.values().next().cloned()
    }

    pub(crate) fn follow_epoch(&mut self, state: &State) {
        if std::mem::replace(&mut self.epoch, state.epoch()) != self.epoch {
            self.clear_objections();
        }
    }

    /// After a recovery, the objections were to another state.
    pub fn clear_objections(&mut self) {
        self.objections.clear();
    }

    /// The condition of a node.
    pub fn condition(&self, node: NodeId) -> Condition {
        let ceiling = self.ceilings.get(&node).unwrap_or(&Condition::Steady);
        let condition = self.peers.condition(&node).max(*ceiling);
        match self.unresponsive.contains(&node) {
            true => condition.max(Condition::Unknown),
            false => condition,
        }
    }

    /// The conditions of the registered nodes.
    pub fn conditions(&self, state: &State) -> Conditions {
        Conditions(
            state
                .nodes
                .keys()
                .map(|node| (*node, self.condition(*node)))
                .collect(),
        )
    }

    /// How long a node has been silent.
    pub fn silence(&self, node: NodeId) -> Duration {
        self.peers.silence(&node)
    }

    /// A node's last heartbeat.
    pub fn report(&self, node: NodeId) -> Option<&RegisterNodeRequest> {
        self.peers.get(&node)
    }

    /// Refuses to treat a node as lost while it sends heartbeats.
    pub fn check_silent(&self, state: &State, node: NodeId) -> Result<(), Status> {
        // Another node may have taken over its address.
        let has_address = state.address(node).is_some();
        match has_address && self.report(node).is_some() && !self.condition(node).is_down() {
            true => Err(Status::failed_precondition(format!(
                "node {node} sent a heartbeat recently, so it is not lost: leave out --lost, or stop it and try again once `lakebed status` shows it as down"
            ))),
            false => Ok(()),
        }
    }

    /// The last heartbeats of the nodes that are up.
    pub fn running(&self) -> Vec<RegisterNodeRequest> {
        let up = self
            .peers
            .iter()
            .filter(|(node, _)| self.condition(**node).is_up());
        up.map(|(_, report)| report.clone()).collect()
    }

    /// The store that the nodes use. The recorded one stays until every pageserver names another.
    pub fn store(&self, state: &State) -> Option<String> {
        let recorded = state.cluster.as_ref().and_then(|cluster| cluster.store.as_ref());
        let offer = |role| {
            let mut reports = self.peers.iter().map(|(_, report)| report);
            Some(
                &reports
                    .find(|report| role_of(report) == role && !report.store.is_empty())?
                    .store,
            )
        };
        let nodes = state.nodes.iter();
        let has_moved = nodes
            .filter(|(_, node)| node.role == NodeRole::Pageserver && !node.draining)
            .all(|(id, _)| {
                self.report(*id)
                    .is_some_and(|report| Some(&report.store) != recorded)
            });
        let store = recorded
            .filter(|_| !has_moved)
            .or_else(|| offer(NodeRole::Pageserver));
        store
            .or(recorded)
            .or_else(|| offer(NodeRole::Safekeeper))
            .cloned()
    }

    /// The registered nodes that are not known to work with an initialized cluster. Those that are gone do not count.
    pub fn not_upgraded(&self, state: &State) -> Vec<NodeId> {
        self.older_than(state, CLUSTER_PROTOCOL)
    }

    /// The registered nodes that are not known to speak a protocol version. Those that are gone do not count.
    pub fn older_than(&self, state: &State, version: u32) -> Vec<NodeId> {
        let protocol = |node| {
            self.report(node)
                .and_then(|report| negotiate(report.oldest_protocol, report.protocol))
        };
        let nodes = state.nodes.keys().copied();
        nodes
            .filter(|node| state.address(*node).is_some() && self.condition(*node) != Condition::Gone)
            .filter(|node| protocol(*node) < Some(version))
            .collect()
    }
}

fn role_of(report: &RegisterNodeRequest) -> NodeRole {
    match report.role() {
        v1::NodeRole::Pageserver => NodeRole::Pageserver,
        _ => NodeRole::Safekeeper,
    }
}

/// The protocol version that the cluster's data needs.
pub fn protocol_in_use(state: &State) -> u32 {
    match state.version() {
        None => OLDEST_PROTOCOL,
        Some(_) if state.has_branch_versions() => BRANCH_VERSION_PROTOCOL,
        Some(version) if version.epoch > 0 && uses_epochs(state) => EPOCH_PROTOCOL,
        Some(_) => CLUSTER_PROTOCOL,
    }
}

/// What a heartbeat proves about a controller that is empty, or was restored from an old copy.
fn objection(state: &State, report: &RegisterNodeRequest, seen: Option<&StateVersion>) -> Option<String> {
    let node = report.node_id;
    let is_registered = state.nodes.contains_key(&NodeId(node));
    let is_outdated = seen.is_some_and(|seen| match state.version() {
        Some(own) if own.cluster == seen.cluster => seen.is_after(own),
        _ => is_registered,
    });
    if is_outdated {
        return Some(format!(
            "node {node} has seen a newer state than this controller has, so its directory is an old copy"
        ));
    }
    (state.tenants.is_empty() && !is_registered && report.timelines > 0)
        .then(|| format!("this controller knows no tenants, but node {node} holds data"))
}
