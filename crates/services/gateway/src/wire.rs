//! A connection with buffers that hold memory only while they hold bytes.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use lakebed_pgwire::raw::RawMessage;
use lakebed_transport::Socket;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, Join, ReadBuf, Sink};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

/// The most that is read at once.
const READ_BYTES: usize = 64 << 10;
/// How long a peer may take to read its last message.
const LINGER: Duration = Duration::from_secs(2);

thread_local! {
    /// Shared by all connections of a thread.
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES]);
}

/// TCP or TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for S {}

pub trait ClientStream: Stream {
    fn socket(&self) -> &TcpStream;
}

impl ClientStream for TcpStream {
    fn socket(&self) -> &TcpStream {
        self
    }
}

impl ClientStream for TlsStream<TcpStream> {
    fn socket(&self) -> &TcpStream {
        self.get_ref().0
    }
}

pub type ClientWire = Wire<Box<dyn ClientStream>>;
/// The right side stands in for a pooled session's backend between two loans.
pub type BackendWire = Wire<Either<Socket, Join<Silence, Sink>>>;

/// Never has anything to read.
pub struct Silence;

impl AsyncRead for Silence {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Poll::Pending
    }
}

impl BackendWire {
    pub fn over(socket: Socket) -> BackendWire {
        Wire::new(Either::Left(socket))
    }

    pub fn vacant() -> BackendWire {
        Wire::new(Either::Right(tokio::io::join(Silence, tokio::io::sink())))
    }
}

/// Methods are cancel-safe unless they say otherwise.
pub struct Wire<S> {
    pub stream: S,
    /// Read, and not consumed yet.
    pub input: BytesMut,
    /// Not written yet.
    pub output: BytesMut,
    /// TLS may still hold written bytes.
    unflushed: bool,
}

impl<S: Stream> Wire<S> {
    pub fn new(stream: S) -> Wire<S> {
        Wire {
            stream,
            input: BytesMut::new(),
            output: BytesMut::new(),
            unflushed: false,
        }
    }

    pub fn is_flushed(&self) -> bool {
        self.output.is_empty() && !self.unflushed
    }

    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.output))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written if written == self.output.len() => self.output = BytesMut::new(),
                written => self.output.advance(written),
            }
            self.unflushed = true;
        }
        if self.unflushed {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.unflushed = false;
        }
        Poll::Ready(Ok(()))
    }

    pub async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_flush(cx)).await
    }

    /// Writes what the socket takes now, and queues the rest. The caller has flushed before and flushes afterwards.
    pub fn send(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> io::Result<()> {
        debug_assert!(self.output.is_empty());
        let written = match Pin::new(&mut self.stream).poll_write(cx, bytes) {
            Poll::Ready(written) => written?,
            Poll::Pending => 0,
        };
        self.unflushed = true;
        self.output.extend_from_slice(&bytes[written..]);
        Ok(())
    }

    /// Reads past `input`, and lends the bytes to `consume`. The end of the stream is an error.
    pub fn poll_read<T>(
        &mut self,
        cx: &mut Context<'_>,
        consume: impl FnOnce(&mut Context<'_>, &mut [u8]) -> T,
    ) -> Poll<io::Result<T>> {
        SCRATCH.with_borrow_mut(|scratch| {
            let mut buffer = ReadBuf::new(scratch);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer))?;
            Poll::Ready(match buffer.filled_mut() {
                [] => Err(io::ErrorKind::UnexpectedEof.into()),
                bytes => Ok(consume(cx, bytes)),
            })
        })
    }

    /// Adds at least one byte to `input`, and writes meanwhile.
    pub fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A peer that has closed may have said why, which the read will find.
        let _ = self.poll_flush(cx);
        let mut input = std::mem::take(&mut self.input);
        let read = self.poll_read(cx, |_, bytes| input.extend_from_slice(bytes));
        if !input.is_empty() {
            self.input = input;
        }
        read
    }

    pub async fn fill(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_fill(cx)).await
    }

    /// The next message. One of more than `limit` bytes is an error of the kind `InvalidData`.
    pub async fn message(&mut self, limit: usize) -> io::Result<RawMessage> {
        loop {
            let message = RawMessage::split(&mut self.input, limit);
            if let Some(message) =
                message.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?
            {
                if self.input.is_empty() {
                    self.input = BytesMut::new();
                }
                return Ok(message);
            }
            self.fill().await?;
        }
    }

    /// Discards the next message, of any length, and returns its type. Not cancel-safe.
    pub async fn skip_message(&mut self) -> io::Result<u8> {
        while self.input.len() < 5 {
            self.fill().await?;
        }
        let kind = self.input.get_u8();
        let mut rest = (self.input.get_u32() as usize).saturating_sub(4);
        while rest > self.input.len() {
            rest -= std::mem::take(&mut self.input).len();
            self.fill().await?;
        }
        self.input.advance(rest);
        Ok(kind)
    }

    /// Sends what is queued, and waits for the peer to close. Closing with unread bytes would reset the connection, and
    /// the peer might never see its error.
    pub async fn close(&mut self) {
        let _ = tokio::time::timeout(LINGER, self.finish()).await;
    }

    /// As [`Wire::close`], for however long it takes.
    pub async fn finish(&mut self) -> io::Result<()> {
        self.flush().await?;
        self.stream.shutdown().await?;
        while poll_fn(|cx| self.poll_read(cx, |_, _| ())).await.is_ok() {}
        Ok(())
    }
}
