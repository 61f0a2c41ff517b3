//! A session's side of its pool.
//!
//! A session that gets its last backend again sends nothing of its own. Any other loan begins with a *preamble*: a claim, if the
//! backend's last client had other settings, a Close of the unnamed statement, and the rest of the session's state. A backend
//! that cannot apply the claim exits. If it may fail or be outdated, the session waits for the response, and replaces the
//! backend if necessary. Otherwise the preamble is sent together with the first message.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{io, mem};

use bytes::BytesMut;
use lakebed_pgwire::probe::MAX_RESPONSE_BYTES;
use lakebed_pgwire::raw::RawMessage;
use lakebed_pgwire::tracker::{Activity, Tracker};
use lakebed_pgwire::{Backend as Message, frontend};
use tokio::time::{sleep, timeout};

use super::backend::{Backend, OpenError};
use super::protocol::{CLAIM, CLIENT, ISOLATED, OUTDATED, RELEASE, SEQUENCES, SETTINGS, SHARED};
use super::queue::WAIT_TIMEOUT;
use super::{Admitted, Origin, Pool, Reported};
use crate::cancel::Target;
use crate::link::PoolMember;
use crate::lock;
use crate::statements::Cache;
use crate::statements::protocol::{KIND, put};
use crate::wire::BackendWire;

/// Unlike `DISCARD ALL`, it keeps cached plans, statements and sequence values.
const RESET: &str = "RESET ALL; SET SESSION AUTHORIZATION DEFAULT; RESET ROLE";
/// About the time that it takes to examine a pinned backend.
const PAUSE: Duration = Duration::from_millis(3);
const RETRY_DELAY: Duration = Duration::from_millis(250);
const CLOSE_UNNAMED: &[u8] = b"C\0\0\0\x06S\0";

/// What a session brings to a backend.
pub struct Claim<'a> {
    pub process: u32,
    pub names: &'a str,
    pub statements: &'a mut Cache,
}

/// The start of a loan.
pub struct Loan {
    pub target: Target,
    pub preamble: BytesMut,
    /// For the client.
    pub parameters: BytesMut,
}

pub struct Client {
    pool: Arc<Pool>,
    origin: Arc<Origin>,
    login: Instant,
    /// Of the configuration whose parameters the client has been sent.
    reload_time: u64,
    /// The compute's count when the password was last found valid.
    terminations: Option<u64>,
    backend: Option<Box<Backend>>,
    /// The number of the last loan that had a preamble, or zero.
    loan: u64,
    awaits_preamble: bool,
    is_pinned: bool,
    /// The next loan must start a backend, or the present one has.
    needs_new_backend: bool,
}

/// Frees the slot of a backend whose preparation was interrupted or has failed.
struct Unprepared(Arc<Pool>, Option<Box<Backend>>);

impl Drop for Unprepared {
    fn drop(&mut self) {
        self.1
            .take()
            .into_iter()
            .for_each(|backend| self.0.discard(backend));
    }
}

impl Client {
    pub(super) fn new(pool: Arc<Pool>, origin: Origin) -> Client {
        Client {
            pool,
            login: Instant::now(),
            reload_time: origin.admitted.profile.reload_time,
            terminations: origin.terminations,
            origin: Arc::new(origin),
            backend: None,
            loan: 0,
            awaits_preamble: false,
            is_pinned: false,
            needs_new_backend: false,
        }
    }

    pub fn admitted(&self) -> Arc<Admitted> {
        self.origin.admitted.clone()
    }

    pub fn has_backend(&self) -> bool {
        self.backend.is_some()
    }

    /// Whether the pool runs with `lakebed.pool_reset=off`.
    pub fn shares_state(&self) -> bool {
        lock(&self.pool.state).shares_state
    }

    /// Whether the compute knows [`Reported`] state.
    pub fn has_reports(&self) -> bool {
        self.terminations.is_some()
    }

    pub fn carries_state(&self) -> bool {
        self.has_reports() && !self.shares_state()
    }

    /// Waits until the session has paused while another needs a backend.
    pub fn contention(&self) -> impl Future<Output = ()> + use<> {
        let pool = self.pool.clone();
        async move {
            loop {
                sleep(PAUSE).await;
                if lock(&pool.state).queue.is_contended() {
                    return;
                }
            }
        }
    }

    /// Waits for a backend, and moves its connection to `wire`. Cancel-safe.
    pub async fn borrow(&mut self, wire: &mut BackendWire, mut claim: Claim<'_>) -> io::Result<Loan> {
        assert!(self.backend.is_none(), "a session has one backend");
        let (mut preamble, mut parameters) = (BytesMut::new(), BytesMut::new());
        let mut backend = loop {
            let mut backend = self
                .pool
                .borrow(&self.origin, self.loan)
                .await
                .map_err(io::Error::other)?;
            if self.has_reports() && self.loan != 0 && backend.occupant.loan == self.loan {
                break backend;
            }
            if !self.needs_preparing(&backend, &claim) {
                (preamble, self.awaits_preamble) = (self.preamble(&mut backend, &mut claim, false), true);
                break backend;
            }
            let mut held = Unprepared(self.pool.clone(), Some(backend));
            let backend = held.1.as_mut().expect("it was just set");
            match Box::pin(timeout(WAIT_TIMEOUT, self.prepare(backend, &mut claim))).await? {
                Ok(changed) => parameters = changed,
                Err(OpenError::Limit) => continue,
                Err(OpenError::Other(cause)) => return Err(io::Error::other(cause)),
            }
            break held.1.take().expect("it was just set");
        };
        // After a handover, this compute would not keep them current.
        let sequences = &mut claim.statements.reported.sequences;
        if !sequences.is_empty() && !self.carries_state() {
            sequences.clear();
        }
        (self.loan, self.reload_time) = (backend.occupant.loan, backend.profile.reload_time);
        mem::swap(wire, &mut backend.wire);
        let target = self.backend.insert(backend).target();
        Ok(Loan {
            target,
            preamble,
            parameters,
        })
    }

    fn needs_claim(&self, backend: &Backend, claim: &Claim<'_>) -> bool {
        let last = &backend.occupant;
        last.profile != self.origin.admitted.profile.text
            || last.names != claim.names
            || last.settings != claim.statements.reported.settings
            || backend.profile.reload_time != self.reload_time
    }

    fn needs_preparing(&self, backend: &Backend, claim: &Claim<'_>) -> bool {
        let (now, has_settings) = (
            Instant::now(),
            backend.occupant.settings.len() + claim.statements.reported.settings.len() > 0,
        );
        self.loan == 0
            || self.needs_new_backend
            || backend.terminations > self.terminations
            || backend.freshness.needs_check(self.login, now)
            || !backend.freshness.suits(self.login, now)
            || has_settings && self.needs_claim(backend, claim)
    }

    /// Makes this backend fit the session, or else a new one in its slot. Returns the parameters that have changed.
    async fn prepare(
        &mut self,
        backend: &mut Box<Backend>,
        claim: &mut Claim<'_>,
    ) -> Result<BytesMut, OpenError> {
        // The statements know only of the latest preamble, so the last backend cannot continue.
        self.loan = 0;
        let suits = |backend: &Backend, login| backend.freshness.suits(login, Instant::now());
        if !self.needs_new_backend && suits(backend, self.login) {
            self.check_password(backend).await?;
            match self.apply(backend, claim).await {
                Ok(parameters) if suits(backend, self.login) => return Ok(parameters),
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "a pooled backend does not fit a session"),
            }
        }
        let (member, password) = (
            PoolMember::new(backend.member.link.clone()),
            lock(&self.pool.state).password.clone(),
        );
        backend.close(&self.origin.environment).await;
        *backend = Backend::open(&self.origin, &password, member).await?;
        self.check_password(backend).await?;
        Ok(self.apply(backend, claim).await?)
    }

    /// After a leak, the password is changed and the role's backends are ended. A session without one must end too.
    async fn check_password(&mut self, backend: &Backend) -> io::Result<()> {
        while backend.terminations > self.terminations {
            match self
                .origin
                .account
                .has_stale_password(&backend.member.link.route())
                .await
            {
                Some(true) => {
                    return Err(io::Error::other(
                        "its password is no longer valid, and pg_terminate_backend() was called",
                    ));
                }
                Some(false) => self.terminations = backend.terminations,
                None => sleep(RETRY_DELAY).await,
            }
        }
        Ok(())
    }

    async fn apply(&self, backend: &mut Backend, claim: &mut Claim<'_>) -> io::Result<BytesMut> {
        let (now, mut parameters) = (Instant::now(), BytesMut::new());
        backend.wire.output = self.preamble(backend, claim, true);
        put(&mut backend.wire.output, b'H', &[]);
        while !read_response(
            &backend.wire.message(MAX_RESPONSE_BYTES).await?,
            backend,
            &mut parameters,
        )? {}
        backend.freshness.checked = now;
        Ok(parameters)
    }

    fn preamble(&self, backend: &mut Backend, claim: &mut Claim<'_>, is_check: bool) -> BytesMut {
        static LOANS: AtomicU64 = AtomicU64::new(1);
        let (mut out, profile) = (BytesMut::with_capacity(256), &self.origin.admitted.profile.text);
        if is_check || self.needs_claim(backend, claim) {
            if self.has_reports() {
                put(
                    &mut out,
                    KIND,
                    &[&[SETTINGS], &claim.statements.reported.settings],
                );
            }
            let mode = if self.shares_state() { SHARED } else { ISOLATED };
            // The first word of a substitute differs from that of its sessions.
            let (_, rest) = profile.split_once(' ').unwrap_or_default();
            let words = format!("{:x} {rest} {}", backend.profile.fixed, claim.names);
            put(&mut out, KIND, &[CLAIM, mode, words.as_bytes()]);
            backend.occupant.profile = profile.clone();
        }
        backend.occupant.loan = LOANS.fetch_add(1, Relaxed);
        out.extend_from_slice(CLOSE_UNNAMED);
        out.extend_from_slice(&claim.statements.attach());
        if self.has_reports() {
            put(&mut out, KIND, &[&[CLIENT], &claim.process.to_be_bytes()]);
            if let values @ [_, ..] = &claim.statements.reported.sequences[..] {
                put(&mut out, KIND, &[&[SEQUENCES], values]);
            }
        }
        out
    }

    /// Whether the backend's next message is for [`Client::read_preamble`].
    pub fn awaits_preamble(&self) -> bool {
        self.awaits_preamble
    }

    pub fn read_preamble(&mut self, message: &RawMessage, client: &mut BytesMut) -> io::Result<()> {
        let backend = self.backend.as_mut().expect("a preamble belongs to a loan");
        self.awaits_preamble = !read_response(message, backend, client)?;
        Ok(())
    }

    /// Notes whether saved state was restored. Returns whether a new backend is still to be tried.
    pub fn note_restore(&mut self, has_failed: bool) -> bool {
        self.needs_new_backend = has_failed && !self.needs_new_backend;
        self.needs_new_backend
    }

    /// Notes that the borrowed backend has state that cannot move.
    pub fn note_pin(&mut self) {
        if !mem::replace(&mut self.is_pinned, true) {
            lock(&self.pool.state)
                .queue
                .pins
                .insert(self.loan, Instant::now());
        }
    }

    /// Tells a pinned backend that it holds at most settings, and returns whether it is clean then.
    pub async fn release(
        wire: &mut BackendWire,
        statements: &mut Cache,
        resets_settings: bool,
    ) -> io::Result<bool> {
        put(&mut wire.output, KIND, &[RELEASE]);
        match resets_settings {
            true => frontend::query(&mut wire.output, RESET),
            false => put(&mut wire.output, b'S', &[]),
        }
        loop {
            let message = wire.message(MAX_RESPONSE_BYTES).await?;
            match message.kind() {
                b'Z' => return Ok(message.body() == b"I"),
                KIND => statements.read(message.body())?,
                _ => {}
            }
        }
    }

    /// Ends the loan, if there is one. The backend serves others only if it `is_clean` and nothing is in transit.
    pub fn give_back(
        &mut self,
        wire: &mut BackendWire,
        tracker: &Tracker,
        reported: &mut Reported,
        is_clean: bool,
    ) {
        let Some(mut backend) = self.backend.take() else {
            return;
        };
        if mem::take(&mut self.is_pinned) {
            lock(&self.pool.state).queue.pins.remove(&self.loan);
        }
        let is_settled = !mem::take(&mut self.awaits_preamble) && wire.is_flushed() && wire.input.is_empty();
        mem::swap(wire, &mut backend.wire);
        tracker.reported_names().clone_into(&mut backend.occupant.names);
        backend.occupant.settings.clone_from(&reported.settings);
        backend.freshness.is_outdated |= mem::take(&mut reported.is_outdated);
        (backend.is_clean, backend.is_abandoned) =
            (is_clean && is_settled, tracker.activity() == Activity::Busy);
        match backend.is_clean {
            true => self.pool.put(self.origin.admitted.profile.class, backend),
            false => self.pool.discard(backend),
        }
    }
}

/// Returns whether this response to a preamble is the last.
fn read_response(message: &RawMessage, backend: &mut Backend, client: &mut BytesMut) -> io::Result<bool> {
    match (message.kind(), message.body()) {
        (b'S', _) if client.len() < MAX_RESPONSE_BYTES => client.extend_from_slice(message.bytes()),
        (KIND, [OUTDATED]) => backend.freshness.is_outdated = true,
        (b'E' | b'S', _) => match message.decode() {
            Ok(Message::Error(error)) => return Err(io::Error::other(error.message)),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        },
        _ => {}
    }
    Ok(message.kind() == b'3')
}

impl Drop for Client {
    /// Frees the slot of a session that has panicked.
    fn drop(&mut self) {
        self.give_back(
            &mut BackendWire::vacant(),
            &Tracker::default(),
            &mut Reported::default(),
            false,
        );
    }
}
