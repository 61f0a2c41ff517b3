//! The send buffer of one stream. The executor writes to the socket directly; if that would block, the link's task
//! drains the remainder.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, BytesMut};
use lakebed_proto::{frame, stream, v1};
use lakebed_transport::Socket;
use tokio::io::{AsyncWrite, WriteHalf};
use tokio::sync::Notify;

/// Limit on buffered bytes, above the proposer's limit on WAL in flight. A safekeeper that lags further is reconnected.
const MAX_BYTES: usize = 32 << 20;
/// Capacity that an empty buffer keeps.
const KEPT_BYTES: usize = 64 << 10;

#[derive(Debug)]
struct Shared {
    buffer: Mutex<Buffer>,
    /// Signals that `blocked` or `closed` was set.
    changed: Notify,
}

#[derive(Debug)]
struct Buffer {
    socket: WriteHalf<Socket>,
    bytes: BytesMut,
    /// The task has something to send, here or inside TLS. Only it polls the socket then, since a poll replaces the waker.
    blocked: bool,
    closed: bool,
}

/// The executor's handle. Dropping it closes the stream.
#[derive(Debug)]
pub(super) struct Outbox(Arc<Shared>);

/// The handle of the link's task.
#[derive(Debug)]
pub(super) struct Drainer(Arc<Shared>);

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Buffer {
    /// Writes as much as the socket takes.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.blocked = true;
        while !self.bytes.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.bytes))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.bytes.advance(written),
            }
        }
        if self.bytes.capacity() > KEPT_BYTES {
            self.bytes = BytesMut::new();
        }
        ready!(Pin::new(&mut self.socket).poll_flush(cx))?;
        self.blocked = false;
        Poll::Ready(Ok(()))
    }
}

impl Outbox {
    pub(super) fn new(socket: WriteHalf<Socket>) -> Outbox {
        let buffer = Buffer {
            socket,
            blocked: false,
            bytes: BytesMut::from(stream::PROPOSE.bytes().as_slice()),
            closed: false,
        };
        Outbox(Arc::new(Shared {
            buffer: Mutex::new(buffer),
            changed: Notify::new(),
        }))
    }

    pub(super) fn drainer(&self) -> Drainer {
        Drainer(self.0.clone())
    }

    /// Sends the messages of one request. Returns false if the stream is broken or the buffer was already full. The
    /// request itself does not count towards the limit, or a larger record could never be sent.
    pub(super) fn send(&self, request: impl IntoIterator<Item = v1::ProposerMessage>) -> bool {
        let has_room = self.0.lock().bytes.len() <= MAX_BYTES;
        has_room && request.into_iter().all(|message| self.put(&message))
    }

    fn put(&self, message: &v1::ProposerMessage) -> bool {
        let mut buffer = self.0.lock();
        if buffer.closed || frame::put(message, &mut buffer.bytes).is_err() {
            return false;
        }
        if buffer.blocked {
            return true;
        }
        match buffer.poll_send(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(sent) => sent.is_ok(),
            Poll::Pending => {
                self.0.changed.notify_one();
                true
            }
        }
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        self.0.lock().closed = true;
        self.0.changed.notify_one();
    }
}

impl Drainer {
    /// Writes buffered bytes whenever the socket is writable, until the [`Outbox`] is dropped.
    pub(super) async fn run(self) {
        loop {
            if self.0.lock().closed {
                return;
            }
            tokio::select! {
                biased;
                () = self.0.changed.notified() => continue,
                sent = poll_fn(|cx| self.0.lock().poll_send(cx)) => if sent.is_err() { break },
            }
            self.0.changed.notified().await;
        }
        // The reading half reports the error.
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use lakebed_proto::frame::{Frame, Inbound};
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpStream};
    use v1::proposer_message::Message;

    use super::*;

    const PIECE_BYTES: usize = 1 << 20;

    fn piece(number: usize) -> v1::ProposerMessage {
        let append = v1::Append {
            begin_lsn: number as u64,
            wal: vec![7; PIECE_BYTES].into(),
            ..Default::default()
        };
        v1::ProposerMessage {
            message: Some(Message::Append(append)),
        }
    }

    #[tokio::test]
    async fn a_record_beyond_the_bound_reaches_a_slow_safekeeper_and_no_more_waits_behind_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut safekeeper, _) = listener.accept().await.unwrap();
        let (_read, write) = tokio::io::split(Socket::from(socket));
        let outbox = Outbox::new(write);
        let pieces = 2 * MAX_BYTES / PIECE_BYTES;
        // It reads nothing yet.
        assert!(outbox.send((0..pieces).map(piece)));
        assert!(
            !outbox.send([piece(pieces)]),
            "the bound holds for what comes next"
        );
        let sending = tokio::spawn(outbox.drainer().run());
        let mut preamble = vec![0; stream::PROPOSE.bytes().len()];
        safekeeper.read_exact(&mut preamble).await.unwrap();
        let mut inbound = Inbound::default();
        for number in 0..pieces {
            let received = loop {
                match inbound.next::<v1::ProposerMessage>().unwrap() {
                    Some(Frame::Message(message)) => break message,
                    Some(Frame::End(end)) => panic!("{end:?}"),
                    None => assert!(inbound.read(&mut safekeeper).await.unwrap() > 0),
                }
            };
            assert!(received == piece(number), "piece {number}");
        }
        assert!(outbox.send([piece(pieces)]), "there is room again");
        drop(outbox);
        sending.await.unwrap();
    }
}
