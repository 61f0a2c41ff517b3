//! Who probes whom. The work of one process is bounded in a cluster of any size.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_proto::health::MAX_PROBES;

use super::evidence::{Evidence, Process};

/// How many peers of each role are probed in a round without a suspicion. The others have their turn in later rounds.
const SAMPLE: usize = 8;

/// The processes that send heartbeats.
#[derive(Default)]
pub(super) struct Directory {
    pub addresses: BTreeMap<Process, String>,
    pub by_address: BTreeMap<String, Process>,
    /// Each list is sorted.
    pub by_role: BTreeMap<&'static str, Vec<Process>>,
}

impl Directory {
    pub fn new(addresses: BTreeMap<Process, String>) -> Directory {
        let mut directory = Directory::default();
        for (process, address) in &addresses {
            directory.by_address.insert(address.clone(), process.clone());
            directory
                .by_role
                .entry(process.role())
                .or_default()
                .push(process.clone());
        }
        Directory {
            addresses,
            ..directory
        }
    }

    pub fn of_role(&self, role: &str) -> &[Process] {
        self.by_role.get(role).map_or(&[], Vec::as_slice)
    }

    /// The addresses for a process's next round: what it has missed, a sample, and what others have missed.
    pub fn next_round(&self, process: &Process, own: &Evidence, suspects: &BTreeSet<Process>) -> Vec<String> {
        let start = crc32c::crc32c(process.to_string().as_bytes()) as usize + own.rounds * SAMPLE;
        let sample = process.uses().iter().flat_map(|role| {
            let peers = self.of_role(role);
            (0..SAMPLE.min(peers.len())).map(move |step| &peers[(start + step) % peers.len()])
        });
        let suspects = suspects
            .iter()
            .filter(|peer| process.uses().contains(&peer.role()));
        let mut seen = BTreeSet::new();
        (own.unreached()
            .map(|(peer, _)| peer)
            .chain(sample)
            .chain(suspects))
        .filter(|peer| *peer != process && seen.insert(*peer))
        .filter_map(|peer| self.addresses.get(peer).cloned())
        .take(MAX_PROBES)
        .collect()
    }
}
