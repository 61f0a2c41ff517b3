//! Cancel keys. A session keeps its key when its backend changes.
//!
//! The process ID is that of the session's first backend, because drivers use it in SQL. It is not unique, so the secret
//! identifies the session. That leaves no room to name the gateway: one that does not know a key asks all others.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use futures::StreamExt;
use lakebed_pgwire::startup::CancelKey;
use lakebed_proto::v1;
use lakebed_transport::stream;
use subtle::ConstantTimeEq;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::endpoints::Environment;
use crate::limit::{Limits, SECOND, source};
use crate::link::Link;
use crate::listing::Description;
use crate::pool::FIRST_CLIENT_ID;
use crate::siblings::{Request, Siblings};
use crate::wire::{BackendWire, Wire};
use crate::{backend, lock};

/// For sessions without a backend of their own.
const UNUSED_PROCESS_IDS: std::ops::Range<u32> = FIRST_CLIENT_ID..2 * FIRST_CLIENT_ID;
/// Follows the secret in a request from another gateway, which is not forwarded again.
const FORWARDED: &[u8] = b"lakebed forwarded";
/// The response to such a request from the gateway that has the session.
const FOUND: u8 = b'Y';
/// Other gateways that are asked at a time.
const MAX_FORWARDS: usize = 16;
pub const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The backend that a session has now.
#[derive(Clone)]
pub struct Target {
    link: Arc<Link>,
    pooler: bool,
    key: CancelKey,
    /// A request was sent to it, or is on its way.
    pub is_hit: bool,
}

impl Target {
    pub fn new(link: Arc<Link>, pooler: bool, key: CancelKey) -> Target {
        Target {
            link,
            pooler,
            key,
            is_hit: false,
        }
    }

    /// The caller limits the time.
    pub async fn cancel(&self, environment: &Environment) -> io::Result<bool> {
        deliver(
            backend::connect(environment, &self.link, self.pooler).await?,
            &self.key,
        )
        .await
    }
}

struct Issued {
    secret: Vec<u8>,
    description: Arc<Description>,
    target: Option<Target>,
    is_requested: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    /// 0 until the gateway has registered.
    id: u32,
    peers: Vec<String>,
    issued: HashMap<u32, Vec<Issued>>,
}

impl State {
    fn find(&mut self, key: &CancelKey) -> Option<&mut Issued> {
        let sessions = self.issued.get_mut(&key.process)?;
        sessions
            .iter_mut()
            .find(|issued| issued.secret.ct_eq(&key.secret).into())
    }
}

pub struct Cancels {
    state: Mutex<State>,
    pub limits: Limits<IpAddr>,
    pub siblings: OnceLock<Siblings>,
}

impl Cancels {
    pub fn new(per_second: u32) -> Arc<Cancels> {
        Arc::new(Cancels {
            state: Mutex::default(),
            siblings: OnceLock::new(),
            limits: Limits::new(per_second, SECOND),
        })
    }

    pub fn gateway_id(&self) -> u32 {
        lock(&self.state).id
    }

    pub fn registered(&self, response: v1::RegisterGatewayResponse) {
        let mut state = lock(&self.state);
        state.id = response.id;
        let peers = response
            .gateways
            .into_iter()
            .filter(|peer| peer.id != response.id);
        state.peers = peers.map(|peer| peer.address).collect();
    }

    pub fn issue(
        self: &Arc<Self>,
        process: Option<u32>,
        secret_bytes: usize,
        description: Description,
    ) -> (CancelKey, Registration) {
        let mut state = lock(&self.state);
        // A compute finds a pooled session by this alone.
        let mut drawn = std::iter::repeat_with(|| rand::random_range(UNUSED_PROCESS_IDS));
        let process = process
            .or_else(|| drawn.find(|id| !state.issued.contains_key(id)))
            .expect("the draws never end");
        loop {
            let secret = rand::random::<[u8; 32]>()[..secret_bytes].to_vec();
            let key = CancelKey {
                process,
                secret: secret.clone(),
            };
            if state.find(&key).is_none() {
                let is_requested = watch::Sender::new(false);
                state.issued.entry(process).or_default().push(Issued {
                    secret,
                    description: Arc::new(description),
                    target: None,
                    is_requested: is_requested.clone(),
                });
                return (
                    key.clone(),
                    Registration {
                        cancels: self.clone(),
                        is_requested,
                        key,
                    },
                );
            }
        }
    }

    /// Serves a CancelRequest, and returns its outcome for the metrics. Nothing is woken.
    pub async fn cancel(
        &self,
        environment: &Environment,
        client: IpAddr,
        mut key: CancelKey,
        response: &mut BytesMut,
    ) -> &'static str {
        let is_forwarded = key.secret.ends_with(FORWARDED);
        if is_forwarded {
            key.secret.truncate(key.secret.len() - FORWARDED.len());
        }
        if (!is_forwarded || self.has_process(&key)) && !self.limits.take(source(client)) {
            return "limited";
        }
        let delivery = async {
            let outcome = match self.cancel_own(environment, &key).await {
                Some(outcome) => outcome,
                None if !is_forwarded => return self.search(client, &key).await,
                None if self.ask_siblings(client, &key).await => "forwarded",
                None => return "unknown",
            };
            if is_forwarded {
                response.put_u8(FOUND);
            }
            outcome
        };
        timeout(DELIVERY_TIMEOUT, delivery).await.unwrap_or("failed")
    }

    /// Returns whether this process has the session.
    pub async fn cancel_for_sibling(
        &self,
        environment: &Environment,
        client: IpAddr,
        key: &CancelKey,
    ) -> bool {
        self.has_process(key)
            && self.limits.take(source(client))
            && timeout(DELIVERY_TIMEOUT, self.cancel_own(environment, key)).await != Ok(None)
    }

    /// Most broadcasts are for other processes. They test no secret here, and must not use up the sender's allowance.
    fn has_process(&self, key: &CancelKey) -> bool {
        lock(&self.state).issued.contains_key(&key.process)
    }

    /// `None` if this process has not issued the key.
    async fn cancel_own(&self, environment: &Environment, key: &CancelKey) -> Option<&'static str> {
        let target = lock(&self.state).find(key).map(|issued| {
            issued.is_requested.send_replace(true);
            issued.target.iter_mut().for_each(|target| target.is_hit = true);
            issued.target.clone()
        })?;
        let Some(target) = target else {
            return Some("parked");
        };
        Some(target.cancel(environment).await.map_or("failed", |_| "delivered"))
    }

    /// Asks old processes and other gateways at the same time, because any of them may be frozen.
    async fn search(&self, client: IpAddr, key: &CancelKey) -> &'static str {
        let mut siblings = pin!(self.ask_siblings(client, key));
        let mut peers = pin!(self.forward(key.clone()));
        tokio::select! {
            is_found = &mut siblings => if is_found { "forwarded" } else { peers.await },
            outcome = &mut peers => if outcome == "forwarded" || siblings.await { "forwarded" } else { outcome },
        }
    }

    async fn ask_siblings(&self, client: IpAddr, key: &CancelKey) -> bool {
        let Some(siblings) = self.siblings.get() else {
            return false;
        };
        let request = Request::Cancel {
            client,
            process: key.process,
            secret: key.secret.clone(),
        };
        siblings
            .ask(&request)
            .any(|(_, is_found)| std::future::ready(is_found))
            .await
    }

    /// The sessions of an endpoint, each with the process ID of its present backend, or 0.
    pub fn sessions(&self, endpoint: &v1::EndpointInfo) -> Vec<(u32, Arc<Description>)> {
        let state = lock(&self.state);
        let all = state.issued.values().flatten();
        all.filter(|issued| issued.description.is_of(endpoint))
            .map(|issued| {
                let backend = issued.target.as_ref().filter(|target| !target.pooler);
                (
                    backend.map_or(0, |target| target.key.process),
                    issued.description.clone(),
                )
            })
            .collect()
    }

    /// Ends as soon as a gateway has served the request, so that an unreachable one does not delay the client.
    async fn forward(&self, mut key: CancelKey) -> &'static str {
        key.secret.extend_from_slice(FORWARDED);
        let peers = lock(&self.state).peers.clone();
        let requests = futures::stream::iter(peers).map(move |peer: String| {
            let key = key.clone();
            async move { deliver(Wire::over(stream::connect(&peer).await?.into()), &key).await }
        });
        let (mut responses, mut outcome) = (requests.buffer_unordered(MAX_FORWARDS), "unknown");
        while let Some(response) = responses.next().await {
            match response {
                Ok(true) => return "forwarded",
                Ok(false) => {}
                Err(_) => outcome = "failed",
            }
        }
        outcome
    }
}

/// Waits for the server to close, as the client does: a request still in flight could cancel its next statement.
/// Returns whether it responded with [`FOUND`].
async fn deliver(mut wire: BackendWire, key: &CancelKey) -> io::Result<bool> {
    key.request(&mut wire.output);
    wire.flush().await?;
    let _ = wire.fill().await;
    Ok(wire.input[..] == [FOUND])
}

/// Keeps a key valid.
pub struct Registration {
    cancels: Arc<Cancels>,
    key: CancelKey,
    is_requested: watch::Sender<bool>,
}

impl Registration {
    pub fn process(&self) -> u32 {
        self.key.process
    }

    /// Forgets the cancel requests so far, which were for earlier statements.
    pub fn clear(&self) {
        self.is_requested.send_replace(false);
    }

    /// Waits for a cancel request. No backend can serve one for a statement that the gateway holds back.
    pub fn requested(&self) -> impl Future<Output = ()> + use<> {
        let is_requested = self.is_requested.clone();
        async move {
            let _ = Box::pin(is_requested.subscribe().wait_for(|is_requested| *is_requested)).await;
        }
    }

    pub fn is_requested(&self) -> bool {
        *self.is_requested.borrow()
    }

    /// Returns the previous target.
    pub fn point_at(&self, target: Option<Target>) -> Option<Target> {
        std::mem::replace(&mut lock(&self.cancels.state).find(&self.key)?.target, target)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let issued = &mut lock(&self.cancels.state).issued;
        let sessions = issued.entry(self.key.process).or_default();
        sessions.retain(|issued| issued.secret != self.key.secret);
        if sessions.is_empty() {
            issued.remove(&self.key.process);
        }
    }
}
