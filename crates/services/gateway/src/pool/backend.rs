//! Starts a backend for a pool.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use lakebed_pgwire::message::Authentication;
use lakebed_pgwire::raw::RawMessage;
use lakebed_pgwire::scram::ClientKey;
use lakebed_pgwire::startup::CancelKey;
use lakebed_pgwire::{Backend as Message, frontend};

use super::protocol::UNUSED;
use super::queue::{Class, REVIEW_INTERVAL};
use crate::account::Account;
use crate::backend::Scram;
use crate::endpoints::Environment;
use crate::link::PoolMember;
use crate::login::MAX_GREETING_BYTES;
use crate::statements::protocol::{KIND, put};
use crate::wire::BackendWire;

/// The settings of a login, as the shim describes them.
#[derive(Clone)]
pub struct Profile {
    pub(super) text: Arc<str>,
    pub(super) class: Class,
    /// When the server's configuration was last read.
    pub(super) reload_time: u64,
    /// Two logins with one startup packet differ in this only if a default has changed that no claim can set.
    fixed: u64,
}

impl Profile {
    /// It reads no catalog, so even a short startup `statement_timeout` allows it.
    pub const QUERY: &str = "SHOW lakebed.pool";

    /// Reads the row of [`Profile::QUERY`]. `None` if the database has a login trigger.
    pub fn read(message: &RawMessage) -> Option<Profile> {
        let value = message.body().get(6..).filter(|_| message.kind() == b'D')?;
        let text = str::from_utf8(value).ok()?;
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

pub struct Backend {
    /// Vacant during a loan.
    pub wire: BackendWire,
    pub key: CancelKey,
    pub reload_time: u64,
    /// The profile and the custom settings of its last client.
    pub profile: Arc<str>,
    pub names: String,
    pub is_clean: bool,
    pub member: PoolMember,
    last_asked: Instant,
}

impl Backend {
    /// Repeats the login that yielded `wanted`. The caller limits the time.
    pub async fn open(
        environment: &Environment,
        mut member: PoolMember,
        account: &Account,
        wanted: &Profile,
    ) -> Result<Box<Backend>, OpenError> {
        // Postgres usually trusts the gateway's address.
        if account.has_stale_password(&member.link.route()).await == Some(true) {
            return Err(OpenError::Other("its password is no longer valid".to_owned()));
        }
        let password = account.key.as_ref().ok_or_else(unexpected)?;
        let mut wire = crate::backend::connect(environment, &member.link, false).await?;
        crate::backend::confirm(environment, &member.link).await?;
        account.startup.encode(&mut wire.output);
        authenticate(&mut wire, password).await?;
        frontend::query(&mut wire.output, Profile::QUERY);
        let (mut key, mut profile, mut due) = (None, None, 2);
        while due > 0 {
            let message = receive(&mut wire).await?;
            match message.kind() {
                b'K' => key = CancelKey::parse(message.body()),
                b'D' => profile = Profile::read(&message),
                b'Z' => due -= 1,
                _ => {}
            }
        }
        let Some(profile) = profile.filter(|profile| profile.fixed == wanted.fixed) else {
            wire.close().await;
            return Err(OpenError::Other(
                "a default of the database or role has changed, or a login trigger was added".to_owned(),
            ));
        };
        let key = key.ok_or_else(unexpected)?;
        member.establish(key.process);
        Ok(Box::new(Backend {
            wire,
            key,
            reload_time: profile.reload_time,
            profile: Arc::default(),
            names: String::new(),
            is_clean: true,
            member,
            last_asked: Instant::now(),
        }))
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
        self.is_silent()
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
