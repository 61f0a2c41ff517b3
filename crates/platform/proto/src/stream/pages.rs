//! A reader's side of a stream of pages.
//!
//! Requests ([`v1::GetPagesRequest`]) go out and answers ([`v1::GetPagesResponse`]) come back in any order; `request_id`
//! tells which is whose. A request has at most [`MAX_KEYS`] keys. Requests are pipelined: while many are under way the pageserver
//! stops reading, so what [`PageStream::ask`] takes may wait here, and who asks bounds how much that is.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use lakebed_transport::Socket;
use tokio::io::AsyncWrite;
use tonic::Status;

use super::packed::{PackedResponse, PageRequest};
use super::{PAGES, open};
use crate::frame::{self, Frame, FrameError, Inbound};
use crate::v1;

/// Most keys in one request: the answer is a frame.
pub const MAX_KEYS: usize = 512;
/// Room for requests is given back when it was more.
const KEPT_BYTES: usize = 1 << 20;

/// Why no answer comes any more.
#[derive(Debug, thiserror::Error)]
pub enum PageStreamError {
    /// The connection broke, or could not be made.
    #[error("the connection to the pageserver: {0}")]
    Connection(#[from] io::Error),
    /// What came is not valid.
    #[error("from the pageserver: {0}")]
    Frame(#[from] FrameError),
    /// The pageserver says why.
    #[error("the pageserver ended the stream: {}", .0.message())]
    Ended(Box<Status>),
}

/// A stream of pages, see the module header.
#[derive(Debug)]
pub struct PageStream {
    socket: Socket,
    inbound: Inbound,
    out: BytesMut,
}

impl PageStream {
    /// Connects to a pageserver at `host:port`.
    ///
    /// # Errors
    /// Nobody answers in time.
    pub async fn connect(address: &str) -> Result<PageStream, PageStreamError> {
        Ok(PageStream::over(open(address).await?))
    }

    /// Uses a new connection.
    pub fn over(socket: Socket) -> PageStream {
        PageStream {
            socket,
            inbound: Inbound::default(),
            out: BytesMut::from(PAGES.bytes().as_slice()),
        }
    }

    /// Takes a request, which goes out while [`PageStream::answer`] is waited for.
    ///
    /// # Errors
    /// It is too long to be sent.
    pub fn ask(&mut self, request: &v1::GetPagesRequest) -> Result<(), FrameError> {
        frame::put(request, &mut self.out)
    }

    /// The next answer; none when the pageserver has closed the connection. Nothing is lost when this is given up.
    ///
    /// # Errors
    /// See [`PageStreamError`]; the stream is of no use any more.
    pub async fn answer(&mut self) -> Result<Option<v1::GetPagesResponse>, PageStreamError> {
        self.receive(next_plain).await
    }

    /// As [`PageStream::ask`], for [`PageStream::packed_response`].
    ///
    /// # Errors
    /// It is too long to be sent.
    pub fn request_packed(&mut self, request: v1::GetPagesRequest) -> Result<(), FrameError> {
        frame::put(&PageRequest::packed(request), &mut self.out)
    }

    /// As [`PageStream::answer`], from a pageserver of any release. The caller verifies the pages.
    ///
    /// # Errors
    /// See [`PageStreamError`]; the stream cannot be used afterwards.
    pub async fn packed_response(&mut self) -> Result<Option<PackedResponse>, PageStreamError> {
        self.receive(next_packed).await
    }

    async fn receive<T>(&mut self, next: fn(&mut Inbound) -> Next<T>) -> Next<T> {
        let PageStream { socket, inbound, out } = self;
        loop {
            if let Some(response) = next(inbound)? {
                return Ok(Some(response));
            }
            let received = poll_fn(|cx| {
                if let Poll::Ready(Err(error)) = poll_send(socket, out, cx) {
                    return Poll::Ready(Err(error));
                }
                pin!(inbound.read(socket)).poll(cx)
            });
            if received.await? == 0 {
                return Ok(None);
            }
        }
    }
}

type Next<T> = Result<Option<T>, PageStreamError>;

fn next_plain(inbound: &mut Inbound) -> Next<v1::GetPagesResponse> {
    match inbound.next()? {
        Some(Frame::Message(response)) => Ok(Some(response)),
        Some(Frame::End(end)) => Err(PageStreamError::Ended(Box::new(frame::status(end)))),
        None => Ok(None),
    }
}

fn next_packed(inbound: &mut Inbound) -> Next<PackedResponse> {
    let Some((table, payload)) = inbound.next_with_payload()? else {
        return Ok(next_plain(inbound)?.map(PackedResponse::from));
    };
    let invalid = || {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "a response does not match its table of pages",
        )
    };
    Ok(Some(
        PackedResponse::of_table(table, payload).ok_or_else(invalid)?,
    ))
}

fn poll_send(socket: &mut Socket, out: &mut BytesMut, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
    while out.has_remaining() {
        match ready!(Pin::new(&mut *socket).poll_write(cx, out))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            written => out.advance(written),
        }
        if out.is_empty() && out.capacity() > KEPT_BYTES {
            *out = BytesMut::new();
        }
    }
    Pin::new(socket).poll_flush(cx)
}
