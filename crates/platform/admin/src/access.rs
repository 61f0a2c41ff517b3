//! Who may use an admin port.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::Response;
use axum::serve::IncomingStream;
use lakebed_auth::{Role, Target};
use lakebed_transport::{Peer, Socket};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::error::{ApiError, ErrorCode};
use crate::preamble;

/// Connections that may still send a preamble; further ones are closed.
const MAX_OPENING: usize = 256;
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);

/// The connection of a request: its `ConnectInfo`.
#[derive(Clone, Debug)]
pub struct Client(pub Peer);

pub(crate) struct Listener {
    pub port: lakebed_transport::Listener,
    pub preamble: Option<preamble::Reader>,
    /// Tasks, so that a slow preamble delays no other connection.
    pub opening: JoinSet<io::Result<Socket>>,
}

impl axum::serve::Listener for Listener {
    type Io = Socket;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Socket, SocketAddr) {
        let socket = loop {
            let socket = tokio::select! {
                socket = self.port.accept() => socket,
                Some(opened) = self.opening.join_next() => match opened {
                    Ok(Ok(socket)) => break socket,
                    _ => continue,
                },
            };
            let Some(reader) = self.preamble.clone().filter(|_| !socket.peer().has_tls()) else {
                break socket;
            };
            if self.opening.len() < MAX_OPENING {
                let opening = timeout(OPENING_TIMEOUT, preamble::skip(socket, reader));
                self.opening.spawn(async move { opening.await? });
            }
        };
        let address = socket.peer().address;
        (socket, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.port.local_addr()
    }
}

impl Connected<IncomingStream<'_, Listener>> for Client {
    fn connect_info(stream: IncomingStream<'_, Listener>) -> Client {
        Client(stream.io().peer().clone())
    }
}

pub(crate) async fn authorize(
    ConnectInfo(Client(peer)): ConnectInfo<Client>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    check(&peer, request.method(), request.headers()).await?;
    Ok(next.run(request).await)
}

/// Reads need a viewer of the whole cluster, and changes an admin.
pub(crate) async fn check(peer: &Peer, method: &Method, headers: &HeaderMap) -> Result<(), ApiError> {
    crate::hosts::check(peer, headers).map_err(|reason| ApiError::new(ErrorCode::Forbidden, reason))?;
    let authorization = headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
    let caller = peer.caller_with(authorization).await;
    let caller = caller.map_err(|status| ApiError::new(ErrorCode::Unauthenticated, status.message()))?;
    let roles: &[Role] = if method.is_safe() {
        &[Role::Admin, Role::Viewer]
    } else {
        &[Role::Admin]
    };
    // A browser sends its client certificate with the requests of any page.
    if peer.has_tls() && !method.is_safe() && headers.contains_key(header::ORIGIN) {
        return Err(ApiError::new(
            ErrorCode::Forbidden,
            "changes from web pages are refused",
        ));
    }
    let allowed = caller.require("this admin route", roles, Target::Cluster);
    allowed.map_err(|status| ApiError::new(ErrorCode::Forbidden, status.message()))?;
    Ok(())
}
