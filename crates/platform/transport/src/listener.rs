//! Accepting connections.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::peer::{Peer, warn_of_refusal};
use crate::security::Security;
use crate::socket::Socket;
use crate::stream::door::PATIENCE;

/// Connections in their handshake; further ones are closed.
const MAX_HANDSHAKES: usize = 1024;
/// Pause after an accept that failed: there are too many open files.
const PAUSE: Duration = Duration::from_millis(100);

/// What a port serves.
#[derive(Clone, Copy, Debug)]
pub enum Protocol {
    /// gRPC and the framed streams.
    Node,
    /// HTTP/1.1.
    Http,
}

/// A port whose connections are authenticated. A slow handshake does not hold up others.
pub struct Listener {
    tcp: TcpListener,
    protocol: Protocol,
    security: Option<Arc<Security>>,
    handshakes: JoinSet<Option<Socket>>,
}

impl Listener {
    /// With the security of this process.
    pub fn new(tcp: TcpListener, protocol: Protocol) -> Listener {
        Listener::with_security(tcp, protocol, Security::installed().cloned())
    }

    pub(crate) fn with_security(
        tcp: TcpListener,
        protocol: Protocol,
        security: Option<Arc<Security>>,
    ) -> Listener {
        Listener {
            tcp,
            protocol,
            security,
            handshakes: JoinSet::new(),
        }
    }

    /// Its address.
    ///
    /// # Errors
    /// What the operating system said.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// The next connection. Its [`Peer`] must be checked before it is served. Cancel-safe.
    pub async fn accept(&mut self) -> Socket {
        loop {
            let accepted = tokio::select! {
                accepted = self.tcp.accept() => accepted,
                Some(done) = self.handshakes.join_next() => match done {
                    Ok(Some(socket)) => return socket,
                    _ => continue,
                },
            };
            let (tcp, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            };
            // It fails only for a connection that is closed, which the first read shows.
            let _ = tcp.set_nodelay(true);
            let Some(security) = self.security.clone() else {
                return Socket::plain(tcp, Peer::unrestricted(address));
            };
            if self.handshakes.len() >= MAX_HANDSHAKES {
                warn_of_refusal(address, "too many connections are in their handshake");
                continue;
            }
            let handshake = tokio::time::timeout(PATIENCE, security.accept(tcp, address, self.protocol));
            let serves_nodes = !matches!(self.protocol, Protocol::Http);
            self.handshakes.spawn(async move {
                let failed = |error: &io::Error| {
                    let reason = format!("the TLS handshake failed: {error}");
                    // A load balancer's probe just closes the connection.
                    if serves_nodes && error.kind() == io::ErrorKind::InvalidData {
                        crate::refusals::record(address.ip(), &reason);
                    }
                    warn_of_refusal(address, &reason)
                };
                handshake.await.ok()?.inspect_err(failed).ok()
            });
        }
    }
}
