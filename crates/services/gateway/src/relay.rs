//! Copies bytes between a client and its backend.
//!
//! A message costs one read and one write. Bytes are buffered only if the receiver does not take them at once, and then
//! nothing more is read from the sender. A pooled client is read ahead, so that nothing of it runs after it has left.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, BytesMut};
use futures::FutureExt;
use lakebed_pgwire::claim::Defaults;
use lakebed_pgwire::probe::{MAX_RESPONSE_BYTES, Script};
use lakebed_pgwire::tracker::{Activity, Tracker};
use lakebed_pgwire::{ServerError, reply};
use tokio::io::AsyncWrite;

use crate::cancel::Registration;
use crate::handshake::Client;
use crate::pool;
use crate::read_ahead::{READ_AHEAD_BYTES, ReadAhead};
use crate::refusal::Reason;
use crate::statements::{Cache, protocol};
use crate::wire::{BackendWire, Stream, Wire};

/// Why [`Relay::pump`] returned.
pub enum Event {
    /// The client has sent something, which is being held back.
    Held,
    /// What was held back has been passed on.
    Forwarded,
    /// A request has ended in a pinned backend, or the next one has begun.
    PinChanged,
    /// A request has left the borrowed backend clean.
    Finished,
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
    /// Set if the gateway pools the session's backends. With only `defaults`, an older agent's PgBouncer does.
    pub pooled: Option<pool::Client>,
    /// The named statements of a session that the gateway pools.
    pub statements: Cache,
    /// Goes to the borrowed backend together with the first message.
    preamble: BytesMut,
    /// The borrowed backend has had no request of the client yet.
    is_loan_unused: bool,
    /// Something was forwarded to the backend since this was last reset.
    pub has_forwarded: bool,
    /// Nothing is forwarded after the next transaction boundary.
    pub stops: bool,
    /// Nothing more goes to the backend, but its responses are still delivered.
    is_half_closed: bool,
    is_pooled: bool,
    read_ahead: ReadAhead,
}

impl Relay {
    pub fn new(client: Client, cancel: Registration, is_pooled: bool) -> Relay {
        Relay {
            client,
            cancel,
            defaults: None,
            pooled: None,
            statements: Cache::default(),
            preamble: BytesMut::new(),
            is_loan_unused: false,
            tracker: Tracker::ignoring_text(),
            has_forwarded: false,
            stops: false,
            is_half_closed: false,
            is_pooled,
            read_ahead: ReadAhead::default(),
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

    /// Whether a pooled session's next request must wait for a backend.
    pub fn needs_claim(&self) -> bool {
        self.defaults.is_some() && !self.is_loan_unused && self.is_idle_and_clean()
    }

    fn is_idle_and_clean(&self) -> bool {
        !self.tracker.is_pinned() && self.tracker.activity() == Activity::Idle
    }

    /// Whether the session's pool pins backends.
    pub fn tracks_state(&self) -> bool {
        self.defaults.is_some() && !self.pooled.as_ref().is_some_and(pool::Client::shares_state)
    }

    /// Whether a handover has led to a pool whose claims do not apply the session's settings.
    pub fn has_unclaimable_settings(&self) -> bool {
        !self.statements.reported.settings.is_empty()
            && !self.pooled.as_ref().is_some_and(pool::Client::carries_state)
    }

    pub fn lacks_backend(&self) -> bool {
        self.pooled.as_ref().is_some_and(|pooled| !pooled.has_backend())
    }

    /// Whether the session has a borrowed backend that it does not need. With `hold`, it will send no request.
    pub fn has_finished(&self, hold: bool) -> bool {
        self.pooled.as_ref().is_some_and(pool::Client::has_backend)
            && self.is_idle_and_clean()
            && (!self.is_loan_unused || hold || self.is_stopping() || !self.holds_request())
    }

    /// Borrows a backend for the held request, unless that is cancelled first or needs none.
    pub async fn begin_loan(&mut self, wire: &mut BackendWire) -> io::Result<()> {
        if has_no_response(self.client.wire.input[0]) || self.cancel.is_requested() {
            return self.cancel_held().await;
        }
        // A pipeline's earlier responses must not wait for the pool.
        if !self.client.wire.is_flushed() {
            self.client.wire.flush().await?;
        }
        let pooled = self.pooled.as_mut().expect("the session lacks a backend");
        let claim = pool::Claim {
            process: self.cancel.process(),
            names: self.tracker.reported_names(),
            statements: &mut self.statements,
        };
        let loan = tokio::select! {
            biased;
            loan = pooled.borrow(wire, claim) => loan?,
            () = self.cancel.requested() => return self.cancel_held().await,
            error = poll_fn(|cx| self.read_ahead.poll_departure(cx, &mut self.client.wire, &self.tracker)) => return Err(error),
        };
        self.cancel.point_at(Some(loan.target));
        self.client.wire.output.unsplit(loan.parameters);
        self.preamble = loan.preamble;
        self.is_loan_unused = true;
        Ok(())
    }

    /// Sends the held request to the backend that was just borrowed, as far as that needs no wait. [`Relay::pump`] does the rest,
    /// and notices any error.
    pub fn forward_now(&mut self, wire: &mut BackendWire) {
        let cx = &mut Context::from_waker(Waker::noop());
        if self.is_loan_unused
            && !self.cancel.is_requested()
            && self
                .read_ahead
                .poll_departure(cx, &mut self.client.wire, &self.tracker)
                .is_pending()
        {
            let _ = (self.poll_request(cx, wire), wire.poll_flush(cx));
        }
    }

    /// Gives up the borrowed backend, if there is one. Unless it `is_clean`, it ends.
    pub fn end_loan(&mut self, wire: &mut BackendWire, is_clean: bool) {
        let Some(pooled) = &mut self.pooled else { return };
        // A cancel request can take effect at any later time.
        let is_hit = self.cancel.point_at(None).is_none_or(|target| target.is_hit);
        let is_clean = is_clean && !is_hit && !self.is_half_closed && !self.tracker.has_ended();
        // An older shim takes no further claim before a request.
        let is_clean = is_clean && (pooled.has_reports() || !self.is_loan_unused);
        pooled.give_back(wire, &self.tracker, &mut self.statements.reported, is_clean);
        (self.preamble, self.is_loan_unused) = (BytesMut::new(), false);
        self.tracker.unpin();
    }

    fn after_preamble(&mut self, bytes: BytesMut) -> BytesMut {
        let mut all = std::mem::take(&mut self.preamble);
        all.unsplit(bytes);
        all
    }

    /// Consumes the responses to the preamble.
    fn poll_preamble(&mut self, cx: &mut Context<'_>, backend: &mut BackendWire) -> Poll<io::Result<()>> {
        while let Some(pooled) = self.pooled.as_mut().filter(|pooled| pooled.awaits_preamble()) {
            let message = ready!(pin!(backend.message(MAX_RESPONSE_BYTES)).poll(cx))?;
            let output = &mut self.client.wire.output;
            pooled.read_preamble(&message, output).inspect_err(|error| {
                Reason::Shutdown
                    .because(error)
                    .hint("The last request was not executed. Connect again.")
                    .write(output)
            })?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_backend(&mut self, cx: &mut Context<'_>, backend: &mut BackendWire) -> Poll<Result<(), Broken>> {
        ready!(self.poll_preamble(cx, backend)).map_err(|_| Broken::Sender)?;
        poll_copy(cx, backend, &mut self.client.wire, |bytes| {
            let kept = match self.pooled {
                Some(_) => self.statements.extract(bytes)?,
                None => bytes.len(),
            };
            self.tracker.translate(&mut bytes[..kept]);
            if self.pooled.is_some() {
                self.statements.correct(&mut self.tracker);
            }
            Ok(kept)
        })
    }

    /// Fails the held request of an idle session as Postgres fails a cancelled one.
    pub async fn cancel_held(&mut self) -> io::Result<()> {
        let client = &mut self.client.wire;
        let mut kind = client.skip_message().await?;
        if !has_no_response(kind) {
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
                match self.poll_backend(cx, backend) {
                    Poll::Ready(Err(Broken::Sender)) => return Poll::Ready(Event::BackendGone),
                    Poll::Ready(Err(Broken::Receiver)) => return Poll::Ready(Event::ClientGone),
                    _ if is_pipelined && self.tracker.activity() == Activity::Idle => {
                        return Poll::Ready(Event::Held);
                    }
                    _ if self.has_finished(false) => return Poll::Ready(Event::Finished),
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
        if self.is_half_closed && self.lacks_backend() {
            return Poll::Ready(Some(Event::ClientGone));
        }
        let client = &mut self.client.wire;
        if self.pooled.is_some() {
            let was_empty = client.input.is_empty();
            if self
                .read_ahead
                .poll_departure(cx, client, &self.tracker)
                .is_ready()
            {
                return Poll::Ready(Some(Event::ClientGone));
            } else if hold && client.input.is_empty() {
                return Poll::Pending;
            } else if hold && was_empty {
                return Poll::Ready(Some(Event::Held));
            }
        }
        if self.is_half_closed || hold && !client.input.is_empty() {
            return Poll::Pending;
        }
        let note = |bytes: &mut [u8]| {
            match self.is_pooled {
                true => _ = self.tracker.client_sent_to_pool(bytes, false),
                false => self.tracker.client_sent(bytes),
            }
            self.has_forwarded = true;
            Ok(bytes.len())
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
        if client.input.is_empty() && self.pooled.is_none() {
            ready!(client.poll_fill(cx))?;
        }
        if client.input.is_empty() || self.tracker.awaits_response() {
            return Poll::Pending;
        }
        if self.pooled.is_some() {
            backend.output = std::mem::take(&mut self.preamble);
            backend.output.reserve(client.input.len());
            // The end of the stream may follow unseen, so the last message must stay incomplete.
            let withheld = usize::from(client.input.len() >= READ_AHEAD_BYTES);
            while client.input.len() > withheld && !self.tracker.awaits_response() {
                let piece = &client.input[..client.input.len() - withheld];
                let piece = &piece[..self.statements.message_bytes(piece)];
                self.tracker.client_sent(piece);
                self.statements
                    .complete(piece, |bytes| backend.output.extend_from_slice(bytes));
                client.input.advance(piece.len());
                self.statements.correct(&mut self.tracker);
            }
        } else {
            let length = self.tracker.client_sent_to_pool(&mut client.input, true);
            backend.output = client.input.split_to(length);
        }
        // An idle session keeps no buffer.
        if client.input.is_empty() {
            client.input = BytesMut::new();
        }
        (self.has_forwarded, self.is_loan_unused) = (true, false);
        Poll::Ready(Ok(()))
    }

    /// Runs a script in the idle backend, unseen by the client. If this fails or is cancelled, the backend is unusable.
    pub async fn run(&mut self, backend: &mut BackendWire, script: Script) -> io::Result<Script> {
        self.run_watched(backend, script, |_, _| Ok(())).await
    }

    /// As [`Relay::run`], and shows the type and body of each response to `watch`.
    pub async fn run_watched(
        &mut self,
        backend: &mut BackendWire,
        mut script: Script,
        mut watch: impl FnMut(u8, &[u8]) -> io::Result<()>,
    ) -> io::Result<Script> {
        self.client.wire.flush().await?;
        backend.output = self.after_preamble(script.request());
        poll_fn(|cx| self.poll_preamble(cx, backend)).await?;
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
            watch(message.kind(), message.body())?;
            if message.kind() == protocol::KIND {
                if self.pooled.is_some() {
                    self.statements.read(message.body())?;
                }
                continue;
            }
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

/// Flush, the remains of a failed COPY, and Terminate.
fn has_no_response(kind: u8) -> bool {
    matches!(kind, b'H' | b'd' | b'c' | b'f' | b'X')
}

/// Moves one piece, which `note` may edit and shorten.
fn poll_copy(
    cx: &mut Context<'_>,
    sender: &mut Wire<impl Stream>,
    receiver: &mut Wire<impl Stream>,
    note: impl FnOnce(&mut [u8]) -> io::Result<usize>,
) -> Poll<Result<(), Broken>> {
    ready!(receiver.poll_flush(cx)).map_err(|_| Broken::Receiver)?;
    if !sender.input.is_empty() {
        let kept = note(&mut sender.input).map_err(|_| Broken::Sender)?;
        sender.input.truncate(kept);
        receiver.output = std::mem::take(&mut sender.input);
        return Poll::Ready(Ok(()));
    }
    let sent = ready!(sender.poll_read(cx, |cx, bytes| {
        match note(bytes).map_err(|_| Broken::Sender)? {
            0 => Ok(()),
            kept => receiver.send(cx, &bytes[..kept]).map_err(|_| Broken::Receiver),
        }
    }));
    Poll::Ready(sent.map_err(|_| Broken::Sender)?)
}
