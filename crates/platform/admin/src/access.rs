//! Who may use an admin port.

use std::io;
use std::net::SocketAddr;

use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::Response;
use axum::serve::IncomingStream;
use lakebed_auth::{Role, Target};
use lakebed_transport::{Peer, Socket};

use crate::error::{ApiError, ErrorCode};

/// The connection of a request: its `ConnectInfo`.
#[derive(Clone, Debug)]
pub struct Client(pub Peer);

pub(crate) struct Listener(pub lakebed_transport::Listener);

impl axum::serve::Listener for Listener {
    type Io = Socket;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Socket, SocketAddr) {
        let socket = self.0.accept().await;
        let address = socket.peer().address;
        (socket, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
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
