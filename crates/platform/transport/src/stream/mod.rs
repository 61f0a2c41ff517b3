//! Streams beside gRPC, for what every commit and every read of a page waits for.
//!
//! A TCP connection to the port of gRPC that begins with eight bytes of its own, a [`Preamble`]: connections of HTTP/2 begin
//! with others, so that [`door`] can tell them apart. Then [frames](crate::frame) both ways. The daemon that serves a stream
//! ends it with a frame that says why.
//!
//! Not gRPC calls, because HTTP/2 hands each message from the task of the connection to that of the stream, copies it on the
//! way, and has windows and frames of its own, for nothing that one stream on one connection needs.

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Status;

use crate::connect::CONNECT_TIMEOUT;
use crate::{Security, Socket, frame};

pub mod door;
pub mod first;

/// The consensus stream between a proposer and a safekeeper: `ProposerMessage` one way and
/// `AcceptorMessage` the other.
pub const PROPOSE: Preamble = Preamble::new(*b"LKBDPRO", 2, "a proposer");
/// Reads of pages from a pageserver.
pub const PAGES: Preamble = Preamble::new(*b"LKBDPAG", 2, "a reader of pages");
/// A client's connection from a gateway to a compute, through the compute's agent.
pub const TUNNEL: Preamble = Preamble::new(*b"LKBDTUN", 1, "a gateway");

/// A connection is idle for this long before its peer is asked whether it is there.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// Questions without an answer after which it is not, a second each.
const KEEPALIVE_PROBES: u32 = 5;
/// What was sent may be unacknowledged for this long.
const UNACKNOWLEDGED_MS: u32 = 10_000;
/// How long a peer may take to read why its stream ends.
const END_PATIENCE: Duration = Duration::from_secs(1);

/// First bytes of a stream: seven that say what it is for, then the version of frames and of what begins a connection. What the
/// messages mean has a version of its own where it needs one.
#[derive(Clone, Copy, Debug)]
pub struct Preamble {
    bytes: [u8; 8],
    peer: &'static str,
}

impl Preamble {
    /// No connection of HTTP/2 begins with `L`.
    const fn new(magic: [u8; 7], version: u8, peer: &'static str) -> Preamble {
        let [a, b, c, d, e, f, g] = magic;
        Preamble {
            bytes: [a, b, c, d, e, f, g, version],
            peer,
        }
    }

    /// What the peer sends first.
    pub const fn bytes(&self) -> &[u8; 8] {
        &self.bytes
    }

    /// Whether a connection that begins with this byte is such a stream, or another that is not gRPC.
    pub fn begins_with(&self, first: u8) -> bool {
        first == self.bytes[0]
    }

    /// Checks what a peer sent first.
    ///
    /// # Errors
    /// It speaks another version, or wants something else.
    pub fn check(&self, received: [u8; 8]) -> Result<(), Status> {
        let ([magic @ .., version], [own @ .., own_version]) = (received, self.bytes);
        let peer = self.peer;
        if magic != own {
            return Err(Status::invalid_argument(format!(
                "expected the handshake of {peer}: check whether the address belongs to another kind of daemon"
            )));
        }
        if version != own_version {
            return Err(Status::failed_precondition(format!(
                "{peer} speaks version {version} of the stream, this daemon {own_version}: use programs of one release"
            )));
        }
        Ok(())
    }
}

/// Connects to a daemon at `host:port`, with the security of this process. The preamble was not sent yet.
///
/// # Errors
/// Nobody answers in time, or the TLS handshake fails.
pub async fn open(address: &str) -> io::Result<Socket> {
    match Security::for_connecting() {
        Some(security) => security.open(address, None).await,
        None => connect(address).await.map(Socket::from),
    }
}

/// Connects to `host:port` without TLS. Nothing was sent yet, not even the preamble.
///
/// # Errors
/// Nobody answers in time.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
    settle(&stream)?;
    Ok(stream)
}

/// What both ends ask of the connection: nothing waits to be sent, and a dead peer is noticed within seconds.
///
/// # Errors
/// The connection is closed already.
pub fn settle(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    sockopt::set_tcp_user_timeout(stream, UNACKNOWLEDGED_MS)?;
    Ok(())
}

/// Tells the peer why its stream ends, and waits for a moment until it has heard.
pub async fn end(socket: &mut (impl AsyncRead + AsyncWrite + Unpin), why: &Status) {
    let mut out = BytesMut::new();
    frame::put_end(why, &mut out);
    part(socket, &out).await;
}

/// Sends the last bytes of a stream, and reads what is on its way from there: closing a socket with unread bytes in it takes
/// back what was sent. Whether the peer reads them makes no difference here.
pub async fn part(socket: &mut (impl AsyncRead + AsyncWrite + Unpin), last: &[u8]) {
    let parting = async {
        socket.write_all(last).await?;
        socket.shutdown().await?;
        let mut rest = vec![0; 1 << 14];
        while socket.read(&mut rest).await? > 0 {}
        io::Result::Ok(())
    };
    let _ = tokio::time::timeout(END_PATIENCE, parting).await;
}

/// Identifies this process's network stack: processes with equal values share a loopback interface.
pub fn network_id() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::read_link("/proc/self/ns/net").ok()?;
    Some(format!("{} {}", boot.trim(), namespace.display()))
}
