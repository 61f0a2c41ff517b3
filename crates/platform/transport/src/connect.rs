//! Connecting to another node.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint, Error, Uri};

use crate::peer::Caller;
use crate::security::Security;
use crate::socket::Socket;

/// How long a connection may take.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for gRPC over TLS, if the peer's host responds. Keep-alive gives a slow process as long.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Largest HTTP/2 frame that we accept: pages and WAL come in few large frames instead of many of 16 KiB.
pub(crate) const MAX_FRAME_BYTES: u32 = 1 << 20;
/// Flow-control window: bytes in flight on a connection.
pub(crate) const WINDOW_BYTES: u32 = 16 << 20;

/// Connects to `host:port`, with keep-alive, so that a dead peer is noticed within seconds.
///
/// # Errors
/// The address is not one, or nobody answers in time.
pub async fn connect(address: &str) -> Result<Channel, Error> {
    connect_with_window(address, WINDOW_BYTES).await
}

/// As [`connect`]. The peer can send only `window_bytes` of a response ahead of its reader.
///
/// # Errors
/// As [`connect`].
pub async fn connect_with_window(address: &str, window_bytes: u32) -> Result<Channel, Error> {
    open(
        endpoint(address)?.initial_stream_window_size(window_bytes),
        address,
    )
    .await
}

/// Connects to an address in a simulation.
pub type Network = fn(&str) -> BoxFuture<'static, Result<Channel, Error>>;

thread_local! {
    static SIMULATED: Cell<Option<Network>> = const { Cell::new(None) };
}

/// Makes [`connect`] use `network` instead of sockets, on this thread. Not a stable interface.
#[doc(hidden)]
pub fn simulate(network: Option<Network>) {
    SIMULATED.set(network);
}

/// Neither `async` nor inlined, so that the HTTP/2 client is compiled once, here, and not in every caller.
#[inline(never)]
fn open(endpoint: Endpoint, address: &str) -> BoxFuture<'static, Result<Channel, Error>> {
    if let Some(network) = SIMULATED.get() {
        return network(address);
    }
    let connector = Connector::of_process(address);
    Box::pin(async move {
        match connector {
            Some(connector) => {
                endpoint
                    .connect_timeout(HANDSHAKE_TIMEOUT)
                    .connect_with_connector(connector)
                    .await
            }
            None => endpoint.connect().await,
        }
    })
}

/// As [`connect`], when the first call is made.
///
/// # Errors
/// The address is not one.
pub fn connect_lazy(address: &str) -> Result<Channel, Error> {
    Ok(match Connector::of_process(address) {
        Some(connector) => endpoint(address)?
            .connect_timeout(HANDSHAKE_TIMEOUT)
            .connect_with_connector_lazy(connector),
        None => endpoint(address)?.connect_lazy(),
    })
}

tokio::task_local! {
    static DELEGATED: Option<Caller>;
}

/// Runs `work` so that the gRPC channels it opens have the rights of `caller`, if any, and not those of this controller. Such a
/// channel must not be kept for other work.
pub async fn on_behalf_of<F: Future>(caller: Option<Caller>, work: F) -> F::Output {
    DELEGATED.scope(caller, work).await
}

/// The caller for whom this task works, to be passed on to the tasks that it spawns.
pub fn delegated() -> Option<Caller> {
    DELEGATED.try_with(Option::clone).ok().flatten()
}

impl Security {
    /// As [`connect_lazy`], with these credentials.
    ///
    /// # Errors
    /// The address is not one.
    pub fn channel(self: &Arc<Self>, address: &str) -> Result<Channel, Error> {
        let connector = Connector {
            security: self.clone(),
            address: address.to_owned(),
            on_behalf_of: None,
        };
        Ok(endpoint(address)?
            .connect_timeout(HANDSHAKE_TIMEOUT)
            .connect_with_connector_lazy(connector))
    }
}

#[derive(Clone)]
struct Connector {
    security: Arc<Security>,
    address: String,
    on_behalf_of: Option<Caller>,
}

impl Connector {
    fn of_process(address: &str) -> Option<Connector> {
        let on_behalf_of = delegated();
        // Only TLS can carry the other caller.
        let security = on_behalf_of
            .as_ref()
            .map_or(Security::for_connecting(), |_| Security::installed())?;
        Some(Connector {
            security: security.clone(),
            address: address.to_owned(),
            on_behalf_of,
        })
    }
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<Socket>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<Socket>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let Connector {
            security,
            address,
            on_behalf_of,
        } = self.clone();
        Box::pin(async move {
            security
                .open_within(&address, on_behalf_of, HANDSHAKE_TIMEOUT)
                .await
                .map(TokioIo::new)
        })
    }
}

fn endpoint(address: &str) -> Result<Endpoint, Error> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(5))
        .keep_alive_timeout(Duration::from_secs(5))
        .keep_alive_while_idle(true)
        .initial_connection_window_size(WINDOW_BYTES)
        .initial_stream_window_size(WINDOW_BYTES)
        .max_frame_size(MAX_FRAME_BYTES))
}

/// The transport's own text is "transport error"; the reason lies below.
pub fn with_causes(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let mut causes: Vec<String> = causes.map(ToString::to_string).collect();
    causes.dedup();
    causes.join(": ")
}
