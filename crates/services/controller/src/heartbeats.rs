//! What the leader knows of the nodes from their heartbeats. It is kept in memory and starts empty with each leader.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use lakebed_control_client::controller::version_from_wire;
use lakebed_placement::liveness::{Heartbeat, Liveness, Timeouts};
use lakebed_placement::recovery::relocation::uses_epochs;
use lakebed_placement::{Condition, Conditions, State};
use lakebed_proto::v1::{NodeRole, RegisterNodeRequest};
use lakebed_transport::version::{CLUSTER_PROTOCOL, EPOCH_PROTOCOL, OLDEST_PROTOCOL, negotiate};
use lakebed_types::NodeId;

use crate::lock;

/// Heartbeats of more nodes than this are refused.
pub(crate) const MAX_NODES: usize = 10_000;
/// How many processes that took over one pageserver ID are remembered.
const MAX_TAKEOVERS: usize = 8;
/// A gap between two looks at the clock that means this process was stalled.
const STALL: Duration = Duration::from_secs(1);

pub(crate) struct Heartbeats {
    timeouts: Timeouts,
    origin: Instant,
    inner: Mutex<Inner>,
}

struct Inner {
    liveness: Liveness,
    last_look: Duration,
    reports: BTreeMap<NodeId, RegisterNodeRequest>,
    /// Nodes whose last heartbeat showed that the state is outdated, and how.
    objections: BTreeMap<NodeId, String>,
    /// When and from which address a second process last claimed a pageserver's ID.
    duplicates: BTreeMap<NodeId, (Duration, String)>,
    /// The incarnations that took a pageserver's ID from a process that was still up.
    takeovers: BTreeMap<NodeId, VecDeque<u64>>,
}

impl Inner {
    fn new(timeouts: Timeouts, now: Duration) -> Inner {
        Inner {
            liveness: Liveness::new(timeouts, now),
            last_look: now,
            reports: BTreeMap::new(),
            objections: BTreeMap::new(),
            duplicates: BTreeMap::new(),
            takeovers: BTreeMap::new(),
        }
    }
}

impl Heartbeats {
    pub fn new(timeouts: Timeouts) -> Heartbeats {
        Heartbeats {
            timeouts,
            origin: Instant::now(),
            inner: Mutex::new(Inner::new(timeouts, Duration::ZERO)),
        }
    }

    /// Forgets everything, when this member starts or stops leading.
    pub fn reset(&self) {
        *lock(&self.inner) = Inner::new(self.timeouts, self.origin.elapsed());
    }

    /// The leader calls this several times a second, so a longer gap is its own fault and not the nodes'.
    fn with<T>(&self, use_it: impl FnOnce(&mut Inner, Duration) -> T) -> T {
        let mut inner = lock(&self.inner);
        let now = self.origin.elapsed();
        let before = std::mem::replace(&mut inner.last_look, now);
        if now.saturating_sub(before) > STALL {
            inner.liveness.excuse_stall(before, now);
        }
        use_it(&mut inner, now)
    }

    /// Records a heartbeat. Returns false if there are too many nodes.
    pub fn record(&self, report: &RegisterNodeRequest, objection: Option<String>) -> bool {
        let node = NodeId(report.node_id);
        self.with(|inner, now| {
            if inner.reports.len() >= MAX_NODES && !inner.reports.contains_key(&node) {
                return false;
            }
            // A safekeeper's commits do not depend on its store.
            let impaired = !report.problem.is_empty() && report.role() == NodeRole::Pageserver;
            inner.liveness.heard(
                node,
                Heartbeat {
                    impaired,
                    slow: report.protocol < 2,
                },
                now,
            );
            inner.reports.insert(node, report.clone());
            match objection {
                Some(objection) => inner.objections.insert(node, objection),
                None => inner.objections.remove(&node),
            };
            true
        })
    }

    /// The address of another running pageserver with the ID of this one. Admitting both would move its shards back and forth.
    ///
    /// Each process may take the ID once, so that a restart at a new address need not wait.
    pub fn rival(&self, report: &RegisterNodeRequest) -> Option<String> {
        let node = NodeId(report.node_id);
        self.with(|inner, now| {
            let is_other = |known: &&RegisterNodeRequest| {
                [known.role(), report.role()] == [NodeRole::Pageserver; 2]
                    && known.incarnation != report.incarnation
                    && known.address != report.address
            };
            let rival = inner
                .reports
                .get(&node)
                .filter(is_other)
                .filter(|_| inner.liveness.condition(node, now).is_up())?
                .address
                .clone();
            let takeovers = inner.takeovers.entry(node).or_default();
            if !takeovers.contains(&report.incarnation) {
                takeovers.push_front(report.incarnation);
                takeovers.truncate(MAX_TAKEOVERS);
                return None;
            }
            inner.duplicates.insert(node, (now, report.address.clone()));
            Some(rival)
        })
    }

    /// The address of a pageserver that is being turned away because this one has its ID.
    pub fn duplicate(&self, node: NodeId) -> Option<String> {
        self.with(|inner, now| {
            let (at, address) = inner.duplicates.get(&node)?;
            let is_admitted = inner
                .reports
                .get(&node)
                .is_some_and(|known| known.address == *address);
            (now.saturating_sub(*at) < self.timeouts.down && !is_admitted).then(|| address.clone())
        })
    }

    /// Why the state is outdated, according to a running node.
    pub fn objection(&self) -> Option<String> {
        self.with(|inner, now| {
            inner
                .objections
                .retain(|node, _| inner.liveness.condition(*node, now).is_up());
            inner.objections.values().next().cloned()
        })
    }

    /// After a recovery, the objections were to another state.
    pub fn clear_objections(&self) {
        lock(&self.inner).objections.clear();
    }

    pub fn condition(&self, node: NodeId) -> Condition {
        self.with(|inner, now| inner.liveness.condition(node, now))
    }

    pub fn conditions(&self, state: &State) -> Conditions {
        self.with(|inner, now| inner.liveness.conditions(state.nodes.keys().copied(), now))
    }

    /// A node's silence and last heartbeat.
    pub fn last(&self, node: NodeId) -> (Duration, Option<RegisterNodeRequest>) {
        self.with(|inner, now| {
            (
                inner.liveness.silence(node, now),
                inner.reports.get(&node).cloned(),
            )
        })
    }

    /// The last heartbeats of the nodes that are up, registered or not.
    pub fn running(&self) -> Vec<RegisterNodeRequest> {
        self.with(|inner, now| {
            let up = inner
                .reports
                .iter()
                .filter(|(node, _)| inner.liveness.condition(**node, now).is_up());
            up.map(|(_, report)| report.clone()).collect()
        })
    }

    /// The store that the nodes use. The recorded one stays until every pageserver names another.
    pub fn store(&self, state: &State) -> Option<String> {
        let (inner, recorded) = (
            lock(&self.inner),
            state
                .cluster
                .as_ref()
                .and_then(|cluster| cluster.store.as_deref()),
        );
        let offers = |role| {
            let of_role = inner.reports.values().filter(move |report| report.role() == role);
            of_role
                .map(|report| report.store.as_str())
                .filter(|store| !store.is_empty())
        };
        let mut pageservers = state
            .nodes
            .iter()
            .filter(|(_, node)| node.role == lakebed_placement::NodeRole::Pageserver && !node.draining);
        let has_moved = pageservers.all(|(id, _)| {
            inner
                .reports
                .get(id)
                .is_some_and(|report| Some(report.store.as_str()) != recorded)
        });
        let store = recorded
            .filter(|_| !has_moved)
            .or_else(|| offers(NodeRole::Pageserver).next())
            .or(recorded);
        store
            .or_else(|| offers(NodeRole::Safekeeper).next())
            .map(str::to_owned)
    }

    /// The registered nodes that are not known to work with an initialized cluster. Those that are gone do not count.
    pub fn not_upgraded(&self, state: &State) -> Vec<NodeId> {
        self.with(|inner, now| {
            let is_upgraded = |node: &NodeId| {
                let report = inner.reports.get(node);
                report.is_some_and(|report| {
                    negotiate(report.oldest_protocol, report.protocol) >= Some(CLUSTER_PROTOCOL)
                })
            };
            let reachable = state.nodes.keys().filter(|node| state.address(**node).is_some());
            reachable
                .filter(|node| !is_upgraded(node) && inner.liveness.condition(**node, now) != Condition::Gone)
                .copied()
                .collect()
        })
    }
}

/// The protocol version that the cluster's data needs.
pub(crate) fn protocol_in_use(state: &State) -> u32 {
    match state.version() {
        None => OLDEST_PROTOCOL,
        Some(version) if version.epoch > 0 && uses_epochs(state) => EPOCH_PROTOCOL,
        Some(_) => CLUSTER_PROTOCOL,
    }
}

/// What a heartbeat proves about a controller that is empty, or was restored from an old copy.
pub(crate) fn objection(state: &State, report: &RegisterNodeRequest) -> Option<String> {
    let (node, seen) = (report.node_id, report.seen.as_ref().map(version_from_wire));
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
