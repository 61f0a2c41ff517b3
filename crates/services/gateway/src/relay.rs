//! Copies bytes between a client and its backend.
//!
//! A message costs one read and one write. Bytes are buffered only if the receiver does not take them at once, and then
//! nothing more is read from the sender.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use lakebed_pgwire::probe::{MAX_RESPONSE_BYTES, Script};
use lakebed_pgwire::tracker::{Activity, Tracker};
use tokio::io::AsyncWrite;

use crate::handshake::Client;
use crate::wire::{BackendWire, Stream, Wire};

/// Why [`Relay::pump`] returned.
pub enum Event {
    /// The client has sent something, which is being held back.
    Held,
    ClientGone,
    BackendGone,
}

enum Broken {
    Sender,
    Receiver,
}

/// The client's half of a session, which outlives backends.
pub struct Relay {
    pub client: Client,
    pub tracker: Tracker,
    /// Something was forwarded to the backend since this was last reset.
    pub has_forwarded: bool,
    /// Nothing more goes to the backend, but its responses are still delivered.
    is_half_closed: bool,
}

impl Relay {
    pub fn new(client: Client) -> Relay {
        Relay {
            client,
            tracker: Tracker::default(),
            has_forwarded: false,
            is_half_closed: false,
        }
    }

    /// Does not count what is held back.
    pub fn activity(&self, backend: &BackendWire) -> Activity {
        match self.is_half_closed
            || !self.client.wire.is_flushed()
            || !backend.is_flushed()
            || !backend.input.is_empty()
        {
            true => Activity::Busy,
            false => self.tracker.activity(),
        }
    }

    /// Whether the client has left, and the backend has nothing to do but exit.
    pub fn is_closing(&self) -> bool {
        (self.is_half_closed || self.tracker.has_ended()) && self.tracker.activity() != Activity::Busy
    }

    /// Whether the next message of an idle client is Terminate.
    pub fn wants_to_leave(&self) -> bool {
        self.client.wire.input.first() == Some(&b'X')
    }

    /// Relays until something happens. With `hold`, nothing of the client is forwarded. Cancel-safe.
    pub fn pump(&mut self, backend: &mut BackendWire, hold: bool) -> impl Future<Output = Event> {
        poll_fn(move |cx| {
            loop {
                let up = self.poll_client(cx, backend, hold);
                if let Poll::Ready(Some(event)) = up {
                    return Poll::Ready(event);
                }
                match poll_copy(cx, backend, &mut self.client.wire, |bytes| {
                    self.tracker.server_sent(bytes)
                }) {
                    Poll::Ready(Err(Broken::Sender)) => return Poll::Ready(Event::BackendGone),
                    Poll::Ready(Err(Broken::Receiver)) => return Poll::Ready(Event::ClientGone),
                    Poll::Pending if up.is_pending() => return Poll::Pending,
                    _ => {}
                }
            }
        })
    }

    fn poll_client(
        &mut self,
        cx: &mut Context<'_>,
        backend: &mut BackendWire,
        hold: bool,
    ) -> Poll<Option<Event>> {
        let client = &mut self.client.wire;
        if self.is_half_closed || hold && !client.input.is_empty() {
            return Poll::Pending;
        }
        let note = |bytes: &[u8]| {
            self.tracker.client_sent(bytes);
            self.has_forwarded = true;
        };
        let is_open = match hold {
            true => ready!(client.poll_fill(cx)).is_ok(),
            false => ready!(poll_copy(cx, client, backend, note)).is_ok(),
        };
        if !is_open {
            self.is_half_closed = true;
            // Shutting down a TCP stream never waits.
            let _ = Pin::new(&mut backend.stream).poll_shutdown(cx);
        }
        Poll::Ready((hold && is_open).then_some(Event::Held))
    }

    /// Runs a script in the idle backend, unseen by the client. If this fails or is cancelled, the backend is unusable.
    pub async fn run(&mut self, backend: &mut BackendWire, mut script: Script) -> io::Result<Script> {
        backend.output = script.request();
        while !script.is_done() {
            let message = backend.message(MAX_RESPONSE_BYTES).await?;
            if script.read(&message) {
                self.tracker.server_sent(message.bytes());
                self.client.wire.output.extend_from_slice(message.bytes());
                self.client.wire.flush().await?;
            }
        }
        Ok(script)
    }
}

/// Moves one piece, and shows it to `note`.
fn poll_copy(
    cx: &mut Context<'_>,
    sender: &mut Wire<impl Stream>,
    receiver: &mut Wire<impl Stream>,
    note: impl FnOnce(&[u8]),
) -> Poll<Result<(), Broken>> {
    ready!(receiver.poll_flush(cx)).map_err(|_| Broken::Receiver)?;
    if !sender.input.is_empty() {
        note(&sender.input);
        receiver.output = std::mem::take(&mut sender.input);
        return Poll::Ready(Ok(()));
    }
    let sent = ready!(sender.poll_read(cx, |cx, bytes| {
        note(bytes);
        receiver.send(cx, bytes)
    }));
    Poll::Ready(sent.map_err(|_| Broken::Sender)?.map_err(|_| Broken::Receiver))
}
