//! Copies bytes between a client and its backend.
//!
//! A message costs one read and one write. Bytes are buffered only if the receiver does not take them at once, and then
//! nothing more is read from the sender.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::FutureExt;
use lakebed_pgwire::claim::Defaults;
use lakebed_pgwire::probe::{MAX_RESPONSE_BYTES, Script};
use lakebed_pgwire::tracker::{Activity, Tracker};
use lakebed_pgwire::{ServerError, reply};
use tokio::io::AsyncWrite;

use crate::cancel::Registration;
use crate::handshake::Client;
use crate::wire::{BackendWire, Stream, Wire};

/// Why [`Relay::pump`] returned.
pub enum Event {
    /// The client has sent something, which is being held back.
    Held,
    /// What was held back has been passed on.
    Forwarded,
    /// A request has ended in a pinned backend, or the next one has begun.
    PinChanged,
    /// The session has stopped at a transaction boundary, as [`Relay::stops`] asks.
    Stopped,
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
    pub cancel: Registration,
    /// Set if the session must claim a pooled backend before it sends a request.
    pub defaults: Option<Defaults>,
    /// Something was forwarded to the backend since this was last reset.
    pub has_forwarded: bool,
    /// Nothing is forwarded after the next transaction boundary.
    pub stops: bool,
    /// Nothing more goes to the backend, but its responses are still delivered.
    is_half_closed: bool,
    is_pooled: bool,
}

impl Relay {
    pub fn new(client: Client, cancel: Registration, is_pooled: bool) -> Relay {
        Relay {
            client,
            cancel,
            defaults: None,
            tracker: Tracker::ignoring_text(),
            has_forwarded: false,
            stops: false,
            is_half_closed: false,
            is_pooled,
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

    /// Whether the client is held back because of [`Relay::stops`].
    pub fn is_stopping(&self) -> bool {
        self.stops && self.tracker.is_at_boundary() && !self.tracker.has_ended()
    }

    /// Whether the client also has all its responses.
    pub fn has_stopped(&self, backend: &BackendWire) -> bool {
        self.is_stopping() && self.activity(backend) == Activity::Idle
    }

    pub fn is_idle_and_pinned(&self, backend: &BackendWire) -> bool {
        self.tracker.is_pinned() && !self.tracker.has_ended() && self.activity(backend) == Activity::Idle
    }

    /// Whether a request would wait in PgBouncer's queue, where nothing can cancel it.
    pub fn needs_claim(&self) -> bool {
        self.defaults.is_some() && !self.tracker.is_pinned() && self.tracker.activity() == Activity::Idle
    }

    /// Fails the held request of an idle session as Postgres fails a cancelled one.
    pub async fn cancel_held(&mut self) -> io::Result<()> {
        let client = &mut self.client.wire;
        let mut kind = client.skip_message().await?;
        // Flush and the remains of a failed COPY have no response.
        if !matches!(kind, b'H' | b'd' | b'c' | b'f' | b'X') {
            let error = ServerError {
                severity: "ERROR".to_owned(),
                code: "57014".to_owned(),
                message: "canceling statement due to user request".to_owned(),
                ..ServerError::default()
            };
            reply::error(&mut client.output, &error);
            if !matches!(kind, b'Q' | b'F') {
                while !matches!(kind, b'S' | b'X') {
                    kind = client.skip_message().await?;
                }
            }
            reply::ready(&mut client.output);
            self.cancel.clear();
        }
        match kind {
            b'X' => Err(io::ErrorKind::ConnectionAborted.into()),
            _ => client.flush().await,
        }
    }

    /// Whether the client has left, and the backend has nothing to do but exit.
    pub fn is_closing(&self) -> bool {
        (self.is_half_closed || self.tracker.has_ended()) && self.tracker.activity() != Activity::Busy
    }

    /// Whether the client has sent something that is not forwarded yet.
    pub fn holds_request(&self) -> bool {
        !self.client.wire.input.is_empty()
    }

    /// Whether the next message of an idle client is Terminate.
    pub fn wants_to_leave(&self) -> bool {
        self.client.wire.input.first() == Some(&b'X')
    }

    /// Relays until something happens. With `hold`, nothing of the client is forwarded. Cancel-safe.
    pub fn pump(&mut self, backend: &mut BackendWire, hold: bool) -> impl Future<Output = Event> {
        let was_pinned = self.is_idle_and_pinned(backend);
        let was_holding = self.holds_request();
        poll_fn(move |cx| {
            loop {
                let up = self.poll_client(cx, backend, hold);
                if let Poll::Ready(Some(event)) = up {
                    return Poll::Ready(event);
                }
                if was_holding && !self.holds_request() {
                    return Poll::Ready(Event::Forwarded);
                }
                if was_pinned && !self.is_idle_and_pinned(backend) {
                    return Poll::Ready(Event::PinChanged);
                }
                let is_pipelined = self.holds_request() && self.tracker.activity() == Activity::Busy;
                match poll_copy(cx, backend, &mut self.client.wire, |bytes| {
                    self.tracker.translate(bytes)
                }) {
                    Poll::Ready(Err(Broken::Sender)) => return Poll::Ready(Event::BackendGone),
                    Poll::Ready(Err(Broken::Receiver)) => return Poll::Ready(Event::ClientGone),
                    _ if is_pipelined && self.tracker.activity() == Activity::Idle => {
                        return Poll::Ready(Event::Held);
                    }
                    _ if self.has_stopped(backend) => return Poll::Ready(Event::Stopped),
                    _ if was_pinned != self.is_idle_and_pinned(backend) => {
                        return Poll::Ready(Event::PinChanged);
                    }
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
        let hold = hold || self.needs_claim() || self.is_stopping();
        let client = &mut self.client.wire;
        if self.is_half_closed || hold && !client.input.is_empty() {
            return Poll::Pending;
        }
        let note = |bytes: &mut [u8]| {
            match self.is_pooled {
                true => _ = self.tracker.client_sent_to_pool(bytes, false),
                false => self.tracker.client_sent(bytes),
            }
            self.has_forwarded = true;
        };
        let is_open = match hold {
            true => ready!(client.poll_fill(cx)).is_ok(),
            false if self.defaults.is_some() => ready!(self.poll_request(cx, backend)).is_ok(),
            false => ready!(poll_copy(cx, client, backend, note)).is_ok(),
        };
        if !is_open {
            self.is_half_closed = true;
            // Shutting down a TCP stream never waits.
            let _ = Pin::new(&mut backend.stream).poll_shutdown(cx);
        }
        Poll::Ready((hold && is_open).then_some(Event::Held))
    }

    /// Forwards one request at a time, because the next one of a pipeline may need a claim of its own.
    fn poll_request(&mut self, cx: &mut Context<'_>, backend: &mut BackendWire) -> Poll<io::Result<()>> {
        ready!(backend.poll_flush(cx))?;
        let client = &mut self.client.wire;
        if client.input.is_empty() {
            ready!(client.poll_fill(cx))?;
        }
        backend.output = match self.tracker.client_sent_to_pool(&mut client.input, true) {
            0 => return Poll::Pending,
            all if all == client.input.len() => std::mem::take(&mut client.input),
            part => client.input.split_to(part),
        };
        self.has_forwarded = true;
        Poll::Ready(Ok(()))
    }

    /// Runs a script in the idle backend, unseen by the client. If this fails or is cancelled, the backend is unusable.
    pub async fn run(&mut self, backend: &mut BackendWire, mut script: Script) -> io::Result<Script> {
        self.client.wire.flush().await?;
        backend.output = script.request();
        while !script.is_done() {
            let holds_request = self.holds_request();
            let message = tokio::select! {
                biased;
                () = self.cancel.requested(), if self.is_pooled && holds_request => {
                    self.cancel_held().await?;
                    continue;
                }
                filled = self.client.wire.fill(), if self.is_pooled && !holds_request => {
                    filled?;
                    if self.wants_to_leave() {
                        return Err(io::ErrorKind::ConnectionAborted.into());
                    }
                    self.cancel.clear();
                    continue;
                }
                message = backend.message(MAX_RESPONSE_BYTES) => message?,
            };
            let client = script.read(&message).then_some(&mut self.client.wire.output);
            self.tracker.script_received(&message, client);
            self.client.wire.flush().await?;
        }
        // A request that arrived meanwhile was held back too, and may have been cancelled.
        if !self.holds_request() {
            let _ = self.client.wire.fill().now_or_never();
        }
        Ok(script)
    }
}

/// Moves one piece, and shows it to `note`.
fn poll_copy(
    cx: &mut Context<'_>,
    sender: &mut Wire<impl Stream>,
    receiver: &mut Wire<impl Stream>,
    note: impl FnOnce(&mut [u8]),
) -> Poll<Result<(), Broken>> {
    ready!(receiver.poll_flush(cx)).map_err(|_| Broken::Receiver)?;
    if !sender.input.is_empty() {
        note(&mut sender.input);
        receiver.output = std::mem::take(&mut sender.input);
        return Poll::Ready(Ok(()));
    }
    let sent = ready!(sender.poll_read(cx, |cx, bytes| {
        note(bytes);
        receiver.send(cx, bytes)
    }));
    Poll::Ready(sent.map_err(|_| Broken::Sender)?.map_err(|_| Broken::Receiver))
}
