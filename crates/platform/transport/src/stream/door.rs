//! The door: one address for gRPC and for a stream, told apart by the first byte that arrives.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

use super::{Preamble, end, settle};
use crate::{Listener, Protocol, Socket};

/// Connections that were accepted and have not said yet what they are; further ones are closed.
const MAX_UNKNOWN: usize = 1024;
/// How long a connection may take to say what it is.
pub const PATIENCE: Duration = Duration::from_secs(10);
/// Connections that wait for the gRPC server.
const WAITING: usize = 64;

/// What a door is opened with.
#[derive(Clone, Debug)]
pub struct Door {
    /// Of the streams that are served here.
    pub stream: Preamble,
    /// When nobody is let in any more.
    pub ending: CancellationToken,
    /// Where its tasks, and those that serve streams, are waited for.
    pub tasks: TaskTracker,
}

/// What a connection is.
enum Told {
    Stream,
    Grpc,
    /// The peer was wrong, and is to hear why.
    Neither(Status),
}

impl Door {
    /// Accepts connections until the end. `serve` gets each stream behind its preamble, in a task of its own, and must check its
    /// peer; the others are returned.
    pub fn admit<F>(
        self,
        listener: TcpListener,
        serve: impl Fn(Socket) -> F + Clone + Send + Sync + 'static,
    ) -> ReceiverStream<io::Result<Socket>>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.start(listener, Some, serve)
    }

    /// As [`admit`](Self::admit), for servers that know nothing of TLS: connections that have or need it are closed.
    pub fn open<F>(
        self,
        listener: TcpListener,
        serve: impl Fn(TcpStream) -> F + Clone + Send + Sync + 'static,
    ) -> ReceiverStream<io::Result<TcpStream>>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.start(listener, Socket::into_unrestricted, serve)
    }

    fn start<S: Send + 'static, F>(
        self,
        listener: TcpListener,
        convert: fn(Socket) -> Option<S>,
        serve: impl Fn(S) -> F + Clone + Send + Sync + 'static,
    ) -> ReceiverStream<io::Result<S>>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (grpc, others) = mpsc::channel(WAITING);
        self.tasks.spawn(
            self.clone()
                .accept(Listener::new(listener, Protocol::Node), convert, grpc, serve),
        );
        ReceiverStream::new(others)
    }

    async fn accept<S: Send + 'static, F>(
        self,
        mut listener: Listener,
        convert: fn(Socket) -> Option<S>,
        grpc: mpsc::Sender<io::Result<S>>,
        serve: impl Fn(S) -> F + Clone + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let unknown = Arc::new(Semaphore::new(MAX_UNKNOWN));
        loop {
            let mut socket = tokio::select! {
                socket = listener.accept() => socket,
                () = self.ending.cancelled() => return,
            };
            let peer = socket.peer().address;
            let Ok(one) = unknown.clone().try_acquire_owned() else {
                tracing::warn!(%peer, "too many connections without a handshake: closing one");
                continue;
            };
            let (grpc, serve) = (grpc.clone(), serve.clone());
            let (stream, ending) = (self.stream, self.ending.clone());
            self.tasks.spawn(async move {
                let told = tokio::select! {
                    told = tokio::time::timeout(PATIENCE, tell_apart(&mut socket, &stream)) => told,
                    () = ending.cancelled() => return,
                };
                drop(one);
                match told {
                    Ok(Ok(told @ (Told::Stream | Told::Grpc))) => match (told, convert(socket)) {
                        (Told::Stream, Some(socket)) => serve(socket).await,
                        // The server has ended when it takes none.
                        (_, Some(socket)) => drop(grpc.send(Ok(socket)).await),
                        (_, None) => tracing::info!(%peer, "closing a connection: this server has no TLS"),
                    },
                    Ok(Ok(Told::Neither(status))) => {
                        tracing::info!(%peer, %status, "a connection is refused");
                        end(&mut socket, &status).await;
                    }
                    Ok(Err(error)) => {
                        tracing::debug!(%peer, %error, "connection closed before the handshake")
                    }
                    Err(_) => tracing::debug!(%peer, "handshake timed out"),
                }
            });
        }
    }
}

async fn tell_apart(socket: &mut Socket, stream: &Preamble) -> io::Result<Told> {
    settle(socket.tcp())?;
    if !stream.begins_with(socket.peek().await?.ok_or(io::ErrorKind::UnexpectedEof)?) {
        return Ok(Told::Grpc);
    }
    let mut preamble = [0; 8];
    socket.read_exact(&mut preamble).await?;
    Ok(stream
        .check(preamble)
        .map_or_else(Told::Neither, |()| Told::Stream))
}
