//! Faults that leave a process alive, and the health checks that notice them.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_controller_core::health::Process;
use lakebed_proto::health::{ROUND, TCP_ONLY};
use lakebed_proto::v1;
use lakebed_types::NodeId;
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use tokio::time::{sleep, timeout};
use tonic::{Request, Status};

use crate::agents::{self, AGENTS};
use crate::network::{self, Link};
use crate::nodes::{self, PAGESERVERS, SAFEKEEPERS};
use crate::site::{site, wait};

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
        LEADER => Process::Controller(1),
        _ if SAFEKEEPERS.contains(&node) => Process::Safekeeper(node),
        _ if PAGESERVERS.contains(&node) => Process::Pageserver(node),
        _ if AGENTS.contains(&node) => Process::Agent(agents::name(node)),
        _ => Process::Gateway(network::address(node)),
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

    /// The results of a process's checks.
    pub fn report(&self, node: NodeId, orders: v1::HealthOrders) -> v1::HealthReport {
        let error = |fails: bool| if fails { "failed" } else { "" }.to_owned();
        let probe = |address: String| v1::PeerProbe {
            error: error(
                network::node(address.trim_start_matches(TCP_ONLY))
                    .is_none_or(|peer| !self.reaches(node, peer)),
            ),
            address,
        };
        // The others are idle, so only a probe tells them about the store.
        let uses_store = node == PAGESERVERS[0] || orders.probe_store && PAGESERVERS.contains(&node);
        v1::HealthReport {
            role: process(node).role().to_owned(),
            id: match process(node) {
                Process::Agent(name) => name.to_string(),
                Process::Gateway(address) => address,
                _ => node.to_string(),
            },
            disk_error: error(self.has(Fault::Disk(node)) && node < GATEWAYS[0]),
            store_error: error(self.has(Fault::Store(node)) && uses_store),
            peers: orders.probe.into_iter().map(probe).collect(),
        }
    }
}

/// Starts the gateways' heartbeats, and the rounds of checks.
pub fn start() {
    for node in all().filter(|node| *node != LEADER) {
        tokio::spawn(async move {
            wait(node.0 % ROUND.as_secs()).await;
            loop {
                let _ = futures::future::join(timeout(ROUND, round(node)), sleep(ROUND)).await;
            }
        });
    }
}

async fn round(node: NodeId) -> Result<(), Status> {
    if site(|s| s.sickness.old.contains(&node) || !s.is_up(Link::From(node))) {
        return Ok(());
    }
    if GATEWAYS.contains(&node) {
        rpc!(
            register_gateway,
            GatewayInfo {
                address: network::address(node),
                public_address: network::address(node)
            }
        )
        .await?;
    }
    let report = site(|s| {
        s.sickness
            .report(node, s.sickness.orders.get(&node).cloned().unwrap_or_default())
    });
    let orders = rpc!(report_health, Request::new(report)).await?;
    site(|s| s.sickness.orders.insert(node, orders));
    Ok(())
}
