//! Starts and ends the backends of a pool.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use lakebed_pgwire::message::Authentication;
use lakebed_pgwire::raw::RawMessage;
use lakebed_pgwire::scram::ClientKey;
use lakebed_pgwire::startup::{CancelKey, Startup};
use lakebed_pgwire::{Backend as Message, frontend};
use tokio::time::timeout;

use super::freshness::Freshness;
use super::initial_values::Overrides;
use super::protocol::{ABANDON, UNUSED};
use super::queue::{Class, REVIEW_INTERVAL};
use super::{InitialValues, Origin};
use crate::backend::Scram;
use crate::cancel::Target;
use crate::endpoints::Environment;
use crate::link::PoolMember;
use crate::login::MAX_GREETING_BYTES;
use crate::metrics::Counted;
use crate::statements::protocol::{KIND, put};
use crate::wire::BackendWire;

/// The pauses between cancel requests for a departed client double from this, and add up to 82 seconds.
const CANCEL_PAUSE: Duration = Duration::from_millis(20);
const MAX_CANCELS: u32 = 12;

/// The settings of a login, as the shim describes them.
#[derive(Clone)]
pub struct Profile {
    pub(super) text: Arc<str>,
    pub(super) class: Class,
    /// When the server's configuration was last read.
    pub(super) reload_time: u64,
    /// Two logins with one startup packet differ in this only if a default has changed that no claim can set.
    pub(super) fixed: u64,
}

impl Profile {
    /// It reads no catalog, so even a short startup `statement_timeout` allows it.
    pub const QUERY: &str = "SHOW lakebed.pool";

    /// Reads the row of [`Profile::QUERY`]. `None` if the database has a login trigger.
    pub fn read(message: &RawMessage) -> Option<Profile> {
        let text = value(message)?;
        let mut numbers = text.split(' ').map(|word| u64::from_str_radix(word, 16).ok());
        let (fixed, configured, reload_time) = (numbers.next()??, numbers.next()??, numbers.next()??);
        Some(Profile {
            text: text.into(),
            class: (Class::from(fixed) << 64) | Class::from(configured),
            reload_time,
            fixed,
        })
    }
}

/// Of a row with one column.
fn value(message: &RawMessage) -> Option<&str> {
    str::from_utf8(message.body().get(6..).filter(|_| message.kind() == b'D')?).ok()
}

pub enum OpenError {
    /// A connection limit of the server, database or role.
    Limit,
    Other(String),
}

impl From<io::Error> for OpenError {
    fn from(error: io::Error) -> OpenError {
        OpenError::Other(error.to_string())
    }
}

/// What a backend has of its last client.
#[derive(Default)]
pub struct Occupant {
    /// Identifies the client and its loan.
    pub loan: u64,
    pub profile: Arc<str>,
    pub names: String,
    pub settings: Vec<u8>,
}

pub struct Backend {
    /// Vacant during a loan.
    pub wire: BackendWire,
    key: CancelKey,
    /// Of its own login.
    pub profile: Profile,
    /// The compute's count when it was already visible in `pg_stat_activity`.
    pub terminations: Option<u64>,
    pub freshness: Freshness,
    pub occupant: Occupant,
    pub is_clean: bool,
    /// Its client has left during a request.
    pub is_abandoned: bool,
    pub member: PoolMember,
    may_linger: bool,
    last_asked: Instant,
    _counted: Counted,
}

impl Backend {
    /// Repeats a session's login, with the defaults of that time. The caller limits the time.
    pub(super) async fn open(
        origin: &Origin,
        password: &ClientKey,
        member: PoolMember,
    ) -> Result<Box<Backend>, OpenError> {
        let (link, startup) = (member.link.clone(), &origin.account.startup);
        // Postgres usually trusts the gateway's address, and an older compute does not tell whether a role's sessions were ended.
        if origin.terminations.is_none()
            && origin.account.has_stale_password(&link.route()).await == Some(true)
        {
            return Err(OpenError::Other("its password is no longer valid".to_owned()));
        }
        let mut backend = Backend::log_in(origin, startup, password, member).await?;
        let mut overrides = Overrides::default();
        // A migration may change a further default between two attempts.
        while backend.profile.fixed != origin.admitted.profile.fixed {
            backend.freshness.is_substitute = true;
            let found = InitialValues::read(&mut backend.wire).await?;
            let differs = origin.admitted.values.keep(&found, &mut overrides);
            if differs == Ok(false) {
                break;
            }
            backend.close(&origin.environment).await;
            differs.map_err(OpenError::Other)?;
            let startup = overrides
                .added_to(startup, origin.terminations.is_some())
                .map_err(OpenError::Other)?;
            let member = PoolMember::new(link.clone());
            backend = Backend::log_in(origin, &startup, password, member).await?;
        }
        Ok(backend)
    }

    async fn log_in(
        origin: &Origin,
        startup: &Startup,
        password: &ClientKey,
        mut member: PoolMember,
    ) -> Result<Box<Backend>, OpenError> {
        let (environment, started) = (&origin.environment, Instant::now());
        environment.metrics.pool_backend_starts.inc();
        let mut wire = crate::backend::connect(environment, &member.link, false).await?;
        crate::backend::confirm(environment, &member.link).await?;
        startup.encode(&mut wire.output);
        authenticate(&mut wire, password).await?;
        let more = origin.terminations.map_or("", |_| "; SHOW lakebed.terminations");
        frontend::query(&mut wire.output, &[Profile::QUERY, more].concat());
        let (mut key, mut profile, mut terminations, mut due) = (None, None, None, 2);
        while due > 0 {
            let message = receive(&mut wire).await?;
            match message.kind() {
                b'K' => key = CancelKey::parse(message.body()),
                b'D' if profile.is_none() => profile = Profile::read(&message),
                b'D' => {
                    terminations = Some(
                        value(&message)
                            .and_then(|count| count.parse().ok())
                            .ok_or_else(unexpected)?,
                    )
                }
                b'Z' => due -= 1,
                _ => {}
            }
        }
        let Some(profile) = profile else {
            wire.close().await;
            return Err(OpenError::Other("a login trigger was added".to_owned()));
        };
        let key = key.ok_or_else(unexpected)?;
        member.establish(key.process);
        Ok(Box::new(Backend {
            wire,
            key,
            profile,
            terminations,
            freshness: Freshness::new(started, rand::random_range(0.5..1.0)),
            occupant: Occupant::default(),
            is_clean: true,
            is_abandoned: false,
            member,
            may_linger: !origin.admitted.values.has_connection_limit,
            last_asked: Instant::now(),
            _counted: Counted::new(&environment.metrics.pool_backends),
        }))
    }

    pub fn target(&self) -> Target {
        Target::new(self.member.link.clone(), false, self.key.clone())
    }

    /// Postgres closes the connection only when the process exits.
    pub async fn close(&mut self, environment: &Environment) {
        self.wire.output.clear();
        if std::mem::take(&mut self.is_clean) {
            frontend::terminate(&mut self.wire.output);
        }
        if !self.is_abandoned {
            return self.wire.close().await;
        }
        // Postgres ignores a cancel request that overtakes its statement.
        for attempt in 0..MAX_CANCELS {
            let pause = CANCEL_PAUSE * (1 << attempt);
            let _ = timeout(crate::cancel::DELIVERY_TIMEOUT, self.abort(environment)).await;
            if timeout(pause, self.wire.finish()).await.is_ok() {
                return;
            }
        }
    }

    async fn abort(&self, environment: &Environment) {
        if self.terminations.is_some()
            && let Ok(mut wire) = crate::backend::connect(environment, &self.member.link, false).await
        {
            wire.output
                .extend([ABANDON, &self.key.process.to_be_bytes()].concat());
            wire.close().await;
        }
        let _ = self.target().cancel(environment).await;
    }

    /// Whether this unused backend wants to stay, so far. Asks it again if that is due.
    pub fn lingers(&mut self) -> bool {
        if self.last_asked.elapsed() >= REVIEW_INTERVAL {
            self.last_asked = Instant::now();
            put(&mut self.wire.output, KIND, &[UNUSED]);
            let sent = self.wire.poll_flush(&mut Context::from_waker(Waker::noop()));
            if !matches!(sent, Poll::Ready(Ok(()))) {
                return false;
            }
        }
        self.may_linger && self.is_silent()
    }

    /// A free backend sends something only when it ends, or wants to.
    pub fn is_silent(&mut self) -> bool {
        self.wire
            .poll_fill(&mut Context::from_waker(Waker::noop()))
            .is_pending()
    }
}

async fn authenticate(wire: &mut BackendWire, password: &ClientKey) -> Result<(), OpenError> {
    match request(wire).await? {
        Authentication::Ok => return Ok(()),
        Authentication::Sasl(_) => {}
        _ => return Err(unexpected()),
    }
    let mut scram = Scram::start(password, &mut wire.output);
    while !matches!(scram, Scram::Done) {
        let request = request(wire).await?;
        scram = scram.step(request, &mut wire.output).ok_or_else(unexpected)?;
    }
    Ok(())
}

async fn request(wire: &mut BackendWire) -> Result<Authentication, OpenError> {
    loop {
        if let Ok(Message::Authentication(request)) = receive(wire).await?.decode() {
            return Ok(request);
        }
    }
}

async fn receive(wire: &mut BackendWire) -> Result<RawMessage, OpenError> {
    let message = wire.message(MAX_GREETING_BYTES).await?;
    match message.decode() {
        Ok(Message::Error(error)) if error.code == "53300" => Err(OpenError::Limit),
        Ok(Message::Error(error)) => Err(OpenError::Other(error.message)),
        _ => Ok(message),
    }
}

fn unexpected() -> OpenError {
    OpenError::Other("the compute sent an unexpected message during the login".to_owned())
}
