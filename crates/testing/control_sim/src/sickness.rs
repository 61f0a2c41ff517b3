//! Faults that leave a process alive, and the health checks that notice them.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_controller_core::Leader;
use lakebed_controller_core::health::Process;
use lakebed_proto::health::{ROUND, TCP_ONLY};
use lakebed_proto::v1;
use lakebed_types::NodeId;
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

use crate::agents::{self, AGENTS};
use crate::network::{Link, Network};
use crate::nodes::{self, PAGESERVERS, SAFEKEEPERS};

pub const GATEWAYS: [NodeId; 2] = [NodeId(31), NodeId(32)];
pub const LEADER: NodeId = NodeId(40);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    Disk(NodeId),
    Store(NodeId),
    /// No connection to it succeeds.
    Incoming(NodeId),
    /// It reaches only the controllers.
    Outgoing(NodeId),
    /// The first cannot connect to the second.
    Between(NodeId, NodeId),
}

fn all() -> impl Iterator<Item = NodeId> {
    nodes::all().chain(AGENTS).chain(GATEWAYS).chain([LEADER])
}

pub fn process(node: NodeId) -> Process {
    match node {
        LEADER => Process::Controller(node.0),
        _ if SAFEKEEPERS.contains(&node) => Process::Safekeeper(node),
        _ if PAGESERVERS.contains(&node) => Process::Pageserver(node),
        _ if AGENTS.contains(&node) => Process::Agent(agents::name(node)),
        _ => Process::Gateway(node.to_string()),
    }
}

#[derive(Default)]
pub struct Sickness {
    /// Until when.
    pub faults: BTreeMap<Fault, Duration>,
    /// Processes of a release without health checks.
    pub old: Vec<NodeId>,
    pub orders: BTreeMap<NodeId, v1::HealthOrders>,
}

impl Sickness {
    pub fn inject(&mut self, random: &mut StdRng, now: Duration) {
        let [node, peer] = [(); 2].map(|()| all().choose(random).expect("a node"));
        let faults = [
            Fault::Disk(node),
            Fault::Store(node),
            Fault::Incoming(node),
            Fault::Outgoing(node),
            Fault::Between(node, peer),
        ];
        let until = now + Duration::from_secs(random.random_range(0..60));
        self.faults
            .extend(faults.into_iter().choose(random).map(|fault| (fault, until)));
    }

    pub fn has(&self, fault: Fault) -> bool {
        self.faults.contains_key(&fault)
    }

    pub fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        ![
            Fault::Outgoing(from),
            Fault::Incoming(to),
            Fault::Between(from, to),
        ]
        .into_iter()
        .any(|fault| self.has(fault))
    }

    /// Sends the gateways' heartbeats, and the reports of the processes whose round ends in this second.
    pub fn second(&mut self, core: &mut Leader, network: &Network, now: Duration) {
        self.faults.retain(|_, until| *until > now);
        let is_due = |node: &NodeId| (node.0 + now.as_secs()).is_multiple_of(ROUND.as_secs());
        for node in all()
            .filter(|node| is_due(node) && !self.old.contains(node) && network.is_up(Link::From(*node), now))
        {
            if GATEWAYS.contains(&node) {
                let info = v1::GatewayInfo {
                    address: node.to_string(),
                    ..Default::default()
                };
                core.gateways.heartbeat(info).expect("an ID");
            }
            let error = |fails: bool| if fails { "failed" } else { "" }.to_owned();
            let orders = self.orders.remove(&node).unwrap_or_default();
            let probe = |address: String| v1::PeerProbe {
                error: error(!self.reaches(
                    node,
                    NodeId(address.trim_start_matches(TCP_ONLY).parse().expect("an ID")),
                )),
                address,
            };
            // The others are idle, so only a probe tells them about the store.
            let uses_store = node == PAGESERVERS[0] || orders.probe_store && PAGESERVERS.contains(&node);
            let report = v1::HealthReport {
                disk_error: error(self.has(Fault::Disk(node)) && node < GATEWAYS[0]),
                store_error: error(self.has(Fault::Store(node)) && uses_store),
                peers: orders.probe.into_iter().map(probe).collect(),
                ..Default::default()
            };
            self.orders
                .insert(node, core.health.report(&process(node), report));
        }
    }
}
