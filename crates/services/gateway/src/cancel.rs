//! Cancel keys. A session keeps its key when its backend changes, and any gateway can find the one that issued it.
//!
//! The process ID field has the gateway's ID in bits 20 to 30, and a number for the session below.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lakebed_pgwire::startup::CancelKey;
use lakebed_proto::v1;
use lakebed_transport::stream;
use subtle::ConstantTimeEq;

use crate::endpoints::Environment;
use crate::limit::{Limits, SECOND, source};
use crate::link::Link;
use crate::wire::{BackendWire, Wire};
use crate::{backend, lock};

const SESSION_BITS: u32 = 20;
const MAX_GATEWAY_ID: u32 = 2047;
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The backend that a session has now.
#[derive(Clone)]
pub struct Target {
    pub link: Arc<Link>,
    pub pooler: bool,
    pub key: CancelKey,
}

struct Issued {
    secret: Vec<u8>,
    target: Option<Target>,
}

#[derive(Default)]
struct State {
    /// 0 until the gateway has registered.
    id: u32,
    peers: HashMap<u32, String>,
    issued: HashMap<u32, Issued>,
}

pub struct Cancels {
    state: Mutex<State>,
    pub limits: Limits<IpAddr>,
}

impl Cancels {
    pub fn new(per_second: u32) -> Arc<Cancels> {
        Arc::new(Cancels {
            state: Mutex::default(),
            limits: Limits::new(per_second, SECOND),
        })
    }

    pub fn gateway_id(&self) -> u32 {
        lock(&self.state).id
    }

    pub fn registered(&self, response: v1::RegisterGatewayResponse) {
        let mut state = lock(&self.state);
        state.id = response.id & MAX_GATEWAY_ID;
        let peers = response
            .gateways
            .into_iter()
            .filter(|peer| peer.id != response.id);
        state.peers = peers.map(|peer| (peer.id, peer.address)).collect();
    }

    pub fn issue(self: &Arc<Self>, secret_bytes: usize) -> (CancelKey, Registration) {
        let secret = rand::random::<[u8; 32]>()[..secret_bytes].to_vec();
        let mut state = lock(&self.state);
        loop {
            let process = state.id << SESSION_BITS | rand::random_range(1..1 << SESSION_BITS);
            if let Entry::Vacant(entry) = state.issued.entry(process) {
                entry.insert(Issued {
                    secret: secret.clone(),
                    target: None,
                });
                return (
                    CancelKey { process, secret },
                    Registration {
                        cancels: self.clone(),
                        process,
                    },
                );
            }
        }
    }

    /// Serves a CancelRequest, and returns its outcome for the metrics. The client learns nothing, and nothing is woken.
    pub async fn cancel(&self, environment: &Environment, client: IpAddr, key: CancelKey) -> &'static str {
        if !self.limits.take(source(client)) {
            return "limited";
        }
        let (target, peer) = {
            let state = lock(&self.state);
            let issued = state.issued.get(&key.process);
            let issued = issued.filter(|issued| issued.secret.ct_eq(&key.secret).into());
            let peer = state.peers.get(&(key.process >> SESSION_BITS)).cloned();
            (issued.map(|issued| issued.target.clone()), peer)
        };
        let delivery = async {
            io::Result::Ok(match (target, peer) {
                (Some(Some(target)), _) => {
                    deliver(
                        backend::connect(environment, &target.link, target.pooler).await?,
                        &target.key,
                    )
                    .await?;
                    "delivered"
                }
                (Some(None), _) => "parked",
                (None, Some(peer)) => {
                    deliver(Wire::new(stream::connect(&peer).await?.into()), &key).await?;
                    "forwarded"
                }
                (None, None) => "unknown",
            })
        };
        match tokio::time::timeout(DELIVERY_TIMEOUT, delivery).await {
            Ok(Ok(outcome)) => outcome,
            _ => "failed",
        }
    }
}

/// Waits for the server to close, as the client does: a request still in flight could cancel its next statement.
async fn deliver(mut wire: BackendWire, key: &CancelKey) -> io::Result<()> {
    key.request(&mut wire.output);
    wire.flush().await?;
    let _ = wire.fill().await;
    Ok(())
}

/// Keeps a key valid.
pub struct Registration {
    cancels: Arc<Cancels>,
    process: u32,
}

impl Registration {
    pub fn point_at(&self, target: Option<Target>) {
        if let Some(issued) = lock(&self.cancels.state).issued.get_mut(&self.process) {
            issued.target = target;
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        lock(&self.cancels.state).issued.remove(&self.process);
    }
}
