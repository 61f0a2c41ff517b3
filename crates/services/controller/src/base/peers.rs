//! What a controller knows about the others: their addresses, their releases and whether they respond.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use lakebed_placement::Member;
use raft::eraftpb::Message;
use tokio::sync::mpsc;

use crate::base::config::Identity;
use crate::base::nodes::Nodes;
use crate::base::raft_node::Outgoing;
use crate::lock;

/// Messages that wait for any peer.
const DISPATCH_QUEUE: usize = 4096;

/// A peer that has not been in contact for this long is down.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(3);

const CLAIM_MEMORY: Duration = Duration::from_secs(60);

pub(crate) struct Peers {
    pub identity: Mutex<Identity>,
    pub outgoing: Mutex<Option<mpsc::Receiver<Message>>>,
    /// What peers say of themselves, which is newer than the replicated state.
    pub announced: Mutex<BTreeMap<u64, Member>>,
    pub contact: Mutex<BTreeMap<u64, Instant>>,
    pub senders: Mutex<BTreeSet<u64>>,
    /// The newest stored format that each peer reads, from its last response.
    pub formats: Mutex<BTreeMap<u64, u32>>,
    join_obstacle: Mutex<String>,
    /// Why the process at a peer's address rejects this group's messages.
    pub refusals: Mutex<BTreeMap<u64, String>>,
    /// When another group last addressed this controller, which has no tenants, as one of its members.
    pub claimed: Mutex<Option<Instant>>,
    /// Connections to the other controllers.
    pub connections: Nodes,
}

impl Peers {
    pub fn new(identity: Identity) -> (Peers, Outgoing) {
        let (queue, outgoing) = mpsc::channel(DISPATCH_QUEUE);
        let peers = Peers {
            identity: Mutex::new(identity),
            outgoing: Mutex::new(Some(outgoing)),
            announced: Mutex::default(),
            contact: Mutex::default(),
            senders: Mutex::default(),
            formats: Mutex::default(),
            refusals: Mutex::default(),
            claimed: Mutex::default(),
            join_obstacle: Mutex::new("it is contacting its peers".to_owned()),
            connections: Nodes::default(),
        };
        (peers, Box::new(move |message| drop(queue.try_send(message))))
    }

    /// Takes this controller's entry in `peers` as its address, unless one is configured.
    pub fn found_self(&self, address: &str) {
        lock(&self.identity)
            .advertise
            .get_or_insert_with(|| address.to_owned());
    }

    pub fn knows_self(&self) -> bool {
        lock(&self.identity).advertise.is_some()
    }

    /// Notes where a peer answered.
    pub fn found(&self, id: u64, address: &str) {
        let mut announced = lock(&self.announced);
        let zone = announced
            .remove(&id)
            .map(|member| member.zone)
            .unwrap_or_default();
        announced.insert(
            id,
            Member {
                address: address.to_owned(),
                zone,
            },
        );
    }

    pub fn forget(&self, id: u64) {
        lock(&self.announced).remove(&id);
        lock(&self.contact).remove(&id);
        lock(&self.formats).remove(&id);
    }

    pub fn format(&self, id: u64) -> Option<u32> {
        lock(&self.formats).get(&id).copied()
    }

    pub fn is_reachable(&self, id: u64) -> bool {
        lock(&self.contact)
            .get(&id)
            .is_some_and(|at| at.elapsed() < CONTACT_TIMEOUT)
    }

    /// The peers whose messages have arrived since the last call.
    pub fn take_senders(&self) -> BTreeSet<u64> {
        std::mem::take(&mut lock(&self.senders))
    }

    pub fn refusal(&self, id: u64) -> Option<String> {
        lock(&self.refusals).get(&id).cloned()
    }

    /// Why this controller serves nothing, if it was started without `peers` in the place of another group's member.
    pub fn stray(&self) -> Option<String> {
        lock(&self.claimed).filter(|at| at.elapsed() < CLAIM_MEMORY).map(|_| {
            "this controller has founded a group of its own, but the other controllers count it as their member; set `peers`, empty its directory and restart it".to_owned()
        })
    }

    pub fn join_obstacle(&self) -> String {
        lock(&self.join_obstacle).clone()
    }

    /// Returns whether it is a new one.
    pub fn set_join_obstacle(&self, obstacle: &str) -> bool {
        std::mem::replace(&mut *lock(&self.join_obstacle), obstacle.to_owned()) != obstacle
    }
}
