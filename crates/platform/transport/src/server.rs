//! Serving gRPC.

use std::io;
use std::pin::Pin;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio_stream::{Stream, StreamExt};
use tonic::service::Routes;
use tonic::transport::{Error, Server};

use crate::connect::{MAX_FRAME_BYTES, WINDOW_BYTES};
use crate::{Listener, Protocol, Socket};

/// Interval between pings to a client.
const KEEPALIVE: Duration = Duration::from_secs(5);

type Connections = Pin<Box<dyn Stream<Item = io::Result<Socket>> + Send>>;
type Shutdown = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A gRPC server that has not started yet. Each request has its [`Peer`](crate::Peer) as an extension, which its routes must check.
pub struct GrpcServer {
    builder: Server,
    connections: Connections,
}

impl GrpcServer {
    /// Serves every connection of `listener`.
    pub fn on(listener: TcpListener) -> GrpcServer {
        let next = |mut listener: Listener| async move { Some((Ok(listener.accept().await), listener)) };
        GrpcServer::with_connections(futures::stream::unfold(
            Listener::new(listener, Protocol::Node),
            next,
        ))
    }

    /// Serves connections that were accepted elsewhere, such as by a [`Door`](crate::stream::door::Door).
    pub fn with_connections<S: Into<Socket>>(
        connections: impl Stream<Item = io::Result<S>> + Send + 'static,
    ) -> GrpcServer {
        let builder = Server::builder()
            .http2_keepalive_interval(Some(KEEPALIVE))
            .initial_connection_window_size(WINDOW_BYTES)
            .initial_stream_window_size(WINDOW_BYTES)
            .max_frame_size(MAX_FRAME_BYTES);
        GrpcServer {
            builder,
            connections: Box::pin(connections.map(|connection| connection.map(Into::into))),
        }
    }

    /// Closes a connection whose client does not answer a ping within `timeout`. The default is 20 seconds.
    pub fn ping_timeout(mut self, timeout: Duration) -> GrpcServer {
        self.builder = self.builder.http2_keepalive_timeout(Some(timeout));
        self
    }

    /// Serves until the future is dropped.
    ///
    /// # Errors
    /// The transport failed.
    pub async fn serve(self, routes: Routes) -> Result<(), Error> {
        self.serve_until(routes, std::future::pending()).await
    }

    /// Serves until `shutdown` completes, then waits for the calls in progress.
    ///
    /// # Errors
    /// The transport failed.
    pub async fn serve_until(
        self,
        routes: Routes,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), Error> {
        self.run(routes, Box::pin(shutdown)).await
    }

    /// Neither generic nor `async`, so that the HTTP/2 server is compiled once, here, and not in every service.
    fn run(
        mut self,
        routes: Routes,
        shutdown: Shutdown,
    ) -> Pin<Box<dyn Future<Output = Result<(), Error>> + Send>> {
        Box::pin(
            self.builder
                .add_routes(routes)
                .serve_with_incoming_shutdown(self.connections, shutdown),
        )
    }
}
