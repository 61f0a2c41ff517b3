//! A connection, with or without TLS.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use tonic::transport::server::Connected;

use crate::peer::Peer;

/// A connection whose credential is refused stays open this long, so that its client can be told why.
const REFUSAL_GRACE: Duration = Duration::from_secs(1);
/// The most that is read from under TLS at once.
const READ_BYTES: usize = 128 << 10;

thread_local! {
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES]);
}

/// A connection. As with any [`AsyncWrite`], written bytes may wait until it is flushed.
///
/// Reads fail soon after the peer's token has expired or was revoked, which ends streams that would otherwise last for ever.
#[derive(Debug)]
pub struct Socket {
    stream: Stream,
    peer: Peer,
    refused_since: Option<Instant>,
}

#[derive(Debug)]
enum Stream {
    Plain(Tcp),
    Tls(Box<TlsStream<Tcp>>),
}

/// A connection on its way to another runtime.
#[derive(Debug)]
pub struct Detached(Socket, std::net::TcpStream);

impl Socket {
    pub(crate) fn plain(tcp: TcpStream, peer: Peer) -> Socket {
        Socket {
            stream: Stream::Plain(Tcp::new(tcp)),
            peer,
            refused_since: None,
        }
    }

    pub(crate) fn tls(tls: TlsStream<Tcp>, peer: Peer) -> Socket {
        Socket {
            stream: Stream::Tls(Box::new(tls)),
            peer,
            refused_since: None,
        }
    }

    /// The other end.
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Lets an accepted TLS connection encrypt this much for one system call, instead of 64 KiB.
    pub fn set_write_limit(&mut self, bytes: usize) {
        if let Stream::Tls(tls) = &mut self.stream
            && let TlsStream::Server(tls) = &mut **tls
        {
            tls.get_mut().1.set_buffer_limit(Some(bytes));
        }
    }

    pub(crate) fn tcp(&self) -> &TcpStream {
        let tcp = match &self.stream {
            Stream::Plain(tcp) => tcp,
            Stream::Tls(tls) => tls.get_ref().0,
        };
        tcp.stream.as_ref().expect(ATTACHED)
    }

    fn slot(&mut self) -> &mut Option<TcpStream> {
        match &mut self.stream {
            Stream::Plain(tcp) => &mut tcp.stream,
            Stream::Tls(tls) => &mut tls.get_mut().0.stream,
        }
    }

    /// The TCP stream of a connection that has no TLS and needs no credential.
    pub(crate) fn into_unrestricted(mut self) -> Option<TcpStream> {
        let is_open = matches!(self.stream, Stream::Plain(_)) && !self.peer.is_refused();
        self.slot().take().filter(|_| is_open)
    }

    /// Takes it out of its runtime, with its TLS session.
    ///
    /// # Errors
    /// What the operating system said.
    pub fn detach(mut self) -> io::Result<Detached> {
        let tcp = self.slot().take().expect(ATTACHED).into_std()?;
        Ok(Detached(self, tcp))
    }

    /// The next byte, without consuming it; none at the end.
    pub(crate) async fn peek(&mut self) -> io::Result<Option<u8>> {
        if let Stream::Tls(tls) = &mut self.stream {
            return Ok(tls.fill_buf().await?.first().copied());
        }
        let mut first = [0];
        Ok((self.tcp().peek(&mut first).await? > 0).then_some(first[0]))
    }

    fn writer(&mut self) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        match &mut self.stream {
            Stream::Plain(tcp) => Pin::new(tcp.attached().get_mut()),
            Stream::Tls(tls) => Pin::new(&mut **tls),
        }
    }
}

impl Detached {
    /// Adds it to the current runtime.
    ///
    /// # Errors
    /// What the operating system said.
    pub fn attach(self) -> io::Result<Socket> {
        let Detached(mut socket, tcp) = self;
        *socket.slot() = Some(TcpStream::from_std(tcp)?);
        Ok(socket)
    }
}

impl From<TcpStream> for Socket {
    /// A plain connection whose peer is not restricted.
    fn from(tcp: TcpStream) -> Socket {
        let address = tcp.peer_addr().unwrap_or(([0; 4], 0).into());
        Socket::plain(tcp, Peer::unrestricted(address))
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.tcp().as_fd()
    }
}

impl Connected for Socket {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.peer.is_refused()
            && self.refused_since.get_or_insert_with(Instant::now).elapsed() > REFUSAL_GRACE
        {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the peer's credential is not valid",
            )));
        }
        match &mut self.stream {
            Stream::Plain(tcp) => tcp.attached().poll_read(cx, buffer),
            Stream::Tls(tls) => match ready!(Pin::new(&mut **tls).poll_read(cx, buffer)) {
                // A process that exits sends no close_notify, and every protocol here detects a truncated message.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
                read => Poll::Ready(read),
            },
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.writer().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_shutdown(cx)
    }
}

const ATTACHED: &str = "only `Detached` holds a socket without its stream";

/// The stream under TLS. It can be replaced, and it reads ahead, because rustls asks for 4 KiB at a time.
#[derive(Debug)]
pub(crate) struct Tcp {
    stream: Option<TcpStream>,
    /// Holds memory only while it holds bytes: a gateway has thousands of idle connections.
    ahead: Bytes,
}

impl Tcp {
    pub fn new(stream: TcpStream) -> Tcp {
        Tcp {
            stream: Some(stream),
            ahead: Bytes::new(),
        }
    }

    fn attached(&mut self) -> Pin<&mut TcpStream> {
        Pin::new(self.stream.as_mut().expect(ATTACHED))
    }
}

impl AsyncRead for Tcp {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.ahead.is_empty() {
            return SCRATCH.with_borrow_mut(|scratch| {
                let mut read = ReadBuf::new(scratch);
                ready!(self.attached().poll_read(cx, &mut read))?;
                let (now, later) = read
                    .filled()
                    .split_at(read.filled().len().min(buffer.remaining()));
                buffer.put_slice(now);
                self.ahead = Bytes::copy_from_slice(later);
                Poll::Ready(Ok(()))
            });
        }
        let length = self.ahead.len().min(buffer.remaining());
        buffer.put_slice(&self.ahead[..length]);
        match length == self.ahead.len() {
            true => self.ahead = Bytes::new(),
            false => self.ahead.advance(length),
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Tcp {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.attached().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.attached().poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.attached().poll_shutdown(cx)
    }
}
