//! What goes out on one stream: written at once, by whoever has it.
//!
//! The driver writes an append into the socket itself, as long as that takes it. What it does not take waits here, and
//! the task of the stream sends it when there is room again.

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

/// Bytes that may wait when more is to be sent, more than the core lets be on the way. A safekeeper that is further
/// behind gets a new stream, and then larger messages.
const MAX_BYTES: usize = 32 << 20;
/// Room that is kept when nothing waits.
const KEPT_BYTES: usize = 64 << 10;

#[derive(Debug)]
struct Shared {
    waiting: Mutex<Waiting>,
    /// Something waits that did not before, or it is over.
    changed: Notify,
}

#[derive(Debug)]
struct Waiting {
    socket: WriteHalf<Socket>,
    bytes: BytesMut,
    /// The task has something to send, here or inside TLS. Only it polls the socket then, since a poll replaces the waker.
    blocked: bool,
    over: bool,
}

/// The driver's end; the stream ends with it.
#[derive(Debug)]
pub(super) struct Outbox(Arc<Shared>);

/// The end of the task of the stream.
#[derive(Debug)]
pub(super) struct Rest(Arc<Shared>);

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Waiting {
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
    /// For a new connection.
    pub(super) fn new(socket: WriteHalf<Socket>) -> Outbox {
        let waiting = Waiting {
            socket,
            blocked: false,
            bytes: BytesMut::from(stream::PROPOSE.bytes().as_slice()),
            over: false,
        };
        Outbox(Arc::new(Shared {
            waiting: Mutex::new(waiting),
            changed: Notify::new(),
        }))
    }

    /// What the task of the stream needs.
    pub(super) fn rest(&self) -> Rest {
        Rest(self.0.clone())
    }

    /// Sends a request, which may be several messages; false when that cannot be done any more, or too much waits
    /// from before. What the request itself brings does not count: a record that is longer than what may wait would
    /// never arrive.
    pub(super) fn send(&self, request: impl IntoIterator<Item = v1::ProposerMessage>) -> bool {
        let has_room = self.0.lock().bytes.len() <= MAX_BYTES;
        has_room && request.into_iter().all(|message| self.put(&message))
    }

    fn put(&self, message: &v1::ProposerMessage) -> bool {
        let mut waiting = self.0.lock();
        if waiting.over || frame::put(message, &mut waiting.bytes).is_err() {
            return false;
        }
        if waiting.blocked {
            return true;
        }
        match waiting.poll_send(&mut Context::from_waker(Waker::noop())) {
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
        self.0.lock().over = true;
        self.0.changed.notify_one();
    }
}

impl Rest {
    /// Sends what waits whenever there is room, until the driver wants no more.
    pub(super) async fn send(self) {
        loop {
            if self.0.lock().over {
                return;
            }
            tokio::select! {
                biased;
                () = self.0.changed.notified() => continue,
                sent = poll_fn(|cx| self.0.lock().poll_send(cx)) => if sent.is_err() { break },
            }
            self.0.changed.notified().await;
        }
        // Who reads learns why.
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
        let sending = tokio::spawn(outbox.rest().send());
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
