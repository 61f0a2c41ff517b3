//! The lease: how long a proposer may go without hearing from a quorum.

use lakebed_types::NodeId;

use super::Proposer;
use super::peer::Peer;

/// Silence that is looked into, as a part of the lease: there is time to ask more than once.
const SILENT_PART_OF_LEASE: u64 = 4;

impl Proposer {
    /// Acceptors that said nothing for a good part of the lease, once the term is won. An acceptor answers on its stream when
    /// its disk has done what it was told before; a disk that hangs is no reason to stop Postgres. The driver asks them in
    /// another way, and reports [`Input::Alive`].
    pub fn silent(&self) -> impl Iterator<Item = NodeId> {
        let long = self.config.lease_ms / SILENT_PART_OF_LEASE;
        let silent = move |peer: &Peer| self.won.is_some() && self.silence_ms(peer) >= long;
        let peers = self.peers.iter().filter(move |(_, peer)| silent(peer));
        peers.map(|(id, _)| *id)
    }

    /// Whether the lease holds if the `excused` acceptors count as heard. It cannot expire before the term is won.
    pub fn has_lease(&self, excused: impl Fn(NodeId) -> bool) -> bool {
        let fresh = |peer| self.silence_ms(peer) < self.config.lease_ms;
        let counts = |id| excused(id) || self.peers.get(&id).is_some_and(fresh);
        self.won.is_none() || self.is_quorum_of(counts)
    }

    fn silence_ms(&self, peer: &Peer) -> u64 {
        self.now_ms
            .saturating_sub(peer.heard_ms.unwrap_or(self.started_ms))
    }
}
