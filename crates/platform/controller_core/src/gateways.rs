//! The running gateways and their IDs.

use std::time::Duration;

use lakebed_placement::liveness::{Heartbeat, Timeouts};
use lakebed_proto::v1;
use tonic::Status;

use crate::peers::{MEMORY, Peers};

/// A cancel key has 11 bits for the gateway.
const MAX_ID: u32 = 2047;
const TIMEOUT: Duration = Duration::from_secs(15);

/// The gateways by address.
pub struct Gateways {
    pub(crate) peers: Peers<String, v1::GatewayInfo>,
    last_heard: Option<Duration>,
}

impl Gateways {
    pub(crate) fn new(timeouts: Timeouts) -> Gateways {
        Gateways {
            peers: Peers::new(Timeouts {
                down: TIMEOUT,
                ..timeouts
            }),
            last_heard: None,
        }
    }

    /// Records a heartbeat and returns the gateway's ID.
    pub fn heartbeat(&mut self, info: v1::GatewayInfo) -> Result<u32, Status> {
        self.peers.forget_silent(TIMEOUT);
        let is_free = |id: &u32| (1..=MAX_ID).contains(id) && self.list().all(|other| other.id != *id);
        // Starting from the address makes it unlikely to hand out the ID of a gateway that has yet to reach a new leader.
        let first = crc32c::crc32c(info.address.as_bytes()) % MAX_ID;
        let others = (0..MAX_ID).map(|step| (first + step) % MAX_ID + 1);
        let own = self.peers.get(&info.address).map(|known| known.id);
        let id = own.or_else(|| [info.id].into_iter().chain(others).find(is_free));
        let id =
            id.ok_or_else(|| Status::resource_exhausted(format!("a cluster has at most {MAX_ID} gateways")))?;
        self.peers.record(
            info.address.clone(),
            v1::GatewayInfo { id, ..info },
            Heartbeat::default(),
        );
        self.last_heard = Some(self.peers.now());
        Ok(id)
    }

    /// Whether there is no gateway, although there was one within the last hour.
    pub fn are_lost(&self) -> bool {
        self.list().next().is_none()
            && self
                .last_heard
                .is_some_and(|last| self.peers.now() - last < MEMORY)
    }

    /// In a fixed order, so that connection strings name the same one each time.
    pub fn list(&self) -> impl Iterator<Item = &v1::GatewayInfo> {
        self.peers
            .iter()
            .filter_map(|(address, _)| self.peers.alive(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::testing::*;

    #[test]
    fn the_loss_of_the_last_gateway_is_noticed() {
        let mut gateways = Gateways::new(TIMEOUTS);
        assert!(!gateways.are_lost(), "a cluster may have none");
        gateways.heartbeat(v1::GatewayInfo::default()).unwrap();
        for (second, are_lost) in [(1, false), (20, true), (3600, false)] {
            wait(&mut gateways.peers, second);
            assert_eq!(gateways.are_lost(), are_lost);
        }
    }
}
