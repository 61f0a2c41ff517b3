//! Authenticates a client and opens its backend session.
//!
//! By default Postgres sees every connection of a gateway as coming from loopback, which it usually trusts. So a backend gets a
//! client's startup packet only if one of these holds:
//!
//! * the gateway has verified the client's SCRAM proof against the role's current verifier;
//! * the backend is known to challenge this role and database;
//! * the client is on the compute's own loopback interface, and `trust_loopback` is set.

mod pooling;

use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use lakebed_pgwire::claim::Defaults;
use lakebed_pgwire::message::Authentication;
use lakebed_pgwire::raw::RawMessage;
use lakebed_pgwire::scram::{self, Challenge, ClientKey, ScramError, Verifier};
use lakebed_pgwire::startup::{CancelKey, Startup};
use lakebed_pgwire::{Backend as Message, pooled, reply};
use lakebed_proto::v1;
use lakebed_proto::v1::verifier::Source;
use tokio::time::{Instant, timeout};

use self::pooling::Admission;
use crate::account::Account;
use crate::backend::{self, Scram};
use crate::endpoint::Retry;
use crate::handshake::Client;
use crate::link::{Link, Member};
use crate::pool;
use crate::readers::Selection;
use crate::refusal::{Failure, Reason, Refusal};
use crate::server::Shared;
use crate::wire::BackendWire;

/// The longest authentication message of a client, as in Postgres.
const MAX_TOKEN_BYTES: usize = 65_535;
/// The most that a backend may send before it is ready.
pub const MAX_GREETING_BYTES: usize = 1 << 20;
/// Messages in a relayed authentication. SCRAM needs three.
const MAX_CHALLENGES: usize = 8;

/// A backend that is ready for a query.
pub struct Backend {
    pub wire: BackendWire,
    pub member: Member,
    pub key: Option<CancelKey>,
    /// Of a session that shares backends.
    pub defaults: Option<Defaults>,
    /// If this is set, `wire` is vacant.
    pub pooled: Option<pool::Client>,
}

/// Who shares a session's backends with other sessions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pooling {
    None,
    Gateway,
    /// That of an agent of release 0.2.0.
    PgBouncer,
}

/// What the agent knows about a role's password.
struct Password {
    source: Source,
    scram: Option<Verifier>,
}

/// One login. It queues the backend's greeting for the client, except for BackendKeyData and ReadyForQuery.
pub struct Login<'a> {
    shared: &'a Shared,
    account: &'a mut Account,
    client: &'a mut Client,
    /// The session was parked, so the client takes no part.
    is_resuming: bool,
    deadline: Instant,
    /// The link on which the client's key was checked against a live verifier.
    confirmed: Option<Arc<Link>>,
    /// For PgBouncer, once the database is known to have no login trigger that PgBouncer's own login would fire.
    withheld_key: Option<ClientKey>,
    pooling: Pooling,
    /// What came with a pooled client's verifier.
    check: Option<v1::LoginCheck>,
}

impl Login<'_> {
    pub async fn run(
        shared: &Shared,
        account: &mut Account,
        client: &mut Client,
        is_resuming: bool,
    ) -> Result<Backend, Failure> {
        let (endpoint, mut retry) = (account.endpoint.clone(), Retry::new(&shared.environment));
        let mut login = Login {
            shared,
            account,
            client,
            is_resuming,
            deadline: retry.deadline,
            confirmed: None,
            withheld_key: None,
            pooling: Pooling::None,
            check: None,
        };
        let (mut selection, mut is_admitted) = (Selection::new(shared, endpoint.clone()), false);
        let (wire, member) = loop {
            let attempt = async {
                if !is_resuming && let Some(deadline) = selection.next(login.account).await? {
                    (login.deadline, is_admitted) =
                        (deadline.min(retry.deadline), login.account.key.is_some());
                }
                if !is_admitted {
                    login.before_wake().await?;
                    is_admitted = true;
                }
                login.attempt().await
            };
            match attempt.await {
                Ok(authenticated) => break authenticated,
                Err(failure) => {
                    let failure = selection.failed(login.account, failure);
                    retry.after(&endpoint, failure).await?;
                }
            }
        };
        selection.succeeded();
        login.deadline = retry.deadline;
        login.account.endpoint.note_login();
        login.greet(wire, member).await.map_err(final_failure)
    }

    fn may_be_local(&self) -> bool {
        self.shared.environment.config.trust_loopback && self.client.origin.is_local
    }

    /// Everything that can be decided without the compute.
    async fn before_wake(&mut self) -> Result<(), Failure> {
        let endpoint = self.account.endpoint.clone();
        let link = endpoint.link();
        let mut route = endpoint.route().await?;
        if let Err(refusal) = self.account.check(&route) {
            // The options may have just changed.
            route = endpoint.current_route().await.ok_or(refusal)?;
            self.account.check(&route)?;
        }
        if self.is_resuming || self.may_be_local() {
            return Ok(());
        }
        let password = self.password(&route).await?;
        let Some(verifier) = password.scram else {
            return Ok(endpoint.admit_unverified()?);
        };
        let proved = self.prove(verifier).await;
        match password.source {
            Source::Live => self.confirmed = link,
            // The proof is for the old salt, so only the client's next attempt can succeed.
            _ if matches!(&proved, Err(Failure::Refused(refusal)) if refusal.reason == Reason::Password)
                && endpoint.may_recheck() =>
            {
                let _ = endpoint.join(self.deadline).await;
            }
            _ => {}
        }
        proved
    }

    async fn password(&mut self, route: &v1::EndpointInfo) -> Result<Password, Failure> {
        let Ok(role) = str::from_utf8(self.account.startup.user()) else {
            return Ok(Password {
                source: Source::Unspecified,
                scram: None,
            });
        };
        if self.account.pooler {
            self.check = self.check_login(route).await?;
        }
        let verifier = match self.check.as_mut().and_then(|check| check.verifier.take()) {
            Some(verifier) => verifier,
            None => self.account.endpoint.verifier(route, role, self.deadline).await?,
        };
        let source = verifier.source();
        Ok(Password {
            source,
            scram: Verifier::parse(&verifier.scram).filter(|_| source != Source::Unspecified),
        })
    }

    /// Wakes the compute, and returns a connection that is authenticated or awaits `withheld_key`, or a vacant one.
    async fn attempt(&mut self) -> Result<(BackendWire, Member), Failure> {
        let member = self.account.endpoint.join(self.deadline).await?;
        let link = &member.link;
        self.account.check(&link.route())?;
        let awake = link.awake();
        if self.account.pooler && awake.pooler_port == 0 {
            let name = &self.account.endpoint.name;
            return Err(match &awake.pooler_error[..] {
                "" => Failure::Transient("its pooler has not started yet".to_owned()),
                error => Reason::Unavailable
                    .because(format!(
                        "the pooler of endpoint \"{name}\" is not running: {error}"
                    ))
                    .into(),
            });
        }
        self.pooling = match awake.pooler_port == awake.port {
            _ if !self.account.pooler || self.account.startup.is_replication() => Pooling::None,
            true if awake.pooler_error.is_empty() => Pooling::Gateway,
            true => Pooling::None,
            false => Pooling::PgBouncer,
        };
        if self.pooling == Pooling::PgBouncer {
            pooled::adapt(&mut self.account.startup).map_err(|error| {
                Reason::Route
                    .because(error)
                    .hint("Upgrade the endpoint's agent, or connect without the pool.")
            })?;
        }
        let is_for_postgres = !self.account.pooler || awake.pooler_port == awake.port;
        let origin = (self.account.address, self.client.tls.is_some());
        self.account.startup.set_origin(is_for_postgres.then_some(origin));
        let is_trusted = self.may_be_local() && link.is_local(&self.shared.environment);
        let wire = match is_trusted && self.pooling != Pooling::Gateway {
            true => self.follow_backend(link).await?,
            false => self.guard_backend(link).await?,
        };
        Ok((wire, member))
    }

    /// For a client that could as well connect to the compute's own port.
    async fn follow_backend(&mut self, link: &Link) -> Result<BackendWire, Failure> {
        // Asking for the verifier also makes an older agent refresh PgBouncer's password file.
        if self.account.pooler {
            self.password(&link.route()).await?;
        }
        let (wire, request) = self.dial(link, Startup::encode).await?;
        if let Authentication::Sasl(_) = request.kind
            && self.account.key.is_none()
            && let Some(verifier) = self.password(&link.route()).await?.scram
        {
            self.prove(verifier).await?;
        }
        self.answer_or_withhold(link, wire, request).await
    }

    async fn guard_backend(&mut self, link: &Arc<Link>) -> Result<BackendWire, Failure> {
        let route = link.route();
        if !self
            .confirmed
            .as_ref()
            .is_some_and(|confirmed| Arc::ptr_eq(confirmed, link))
        {
            let password = self.password(&route).await?;
            match (password.source, password.scram, &self.account.key) {
                (Source::Live, Some(verifier), None) => self.prove(verifier).await?,
                (Source::Live, Some(verifier), Some(key)) if verifier.accepts(key) => {}
                (Source::Live, _, Some(_)) => return Err(self.wrong_password()),
                (source, ..) => return self.require_challenge(link, source == Source::Live).await,
            }
        }
        if self.pooling == Pooling::Gateway {
            if self
                .check
                .as_ref()
                .is_some_and(|check| check.ticket != link.awake().ticket)
            {
                self.confirmed = None;
                return Err(Failure::Transient(
                    "its agent cannot read the catalogs, which the pool needs".to_owned(),
                ));
            }
            return Ok(BackendWire::vacant());
        }
        let (wire, request) = self.dial(link, Startup::encode).await?;
        self.answer_or_withhold(link, wire, request).await
    }

    /// For a client that the gateway cannot verify. `lacks_verifier`: the role is known to have none, or not to exist.
    async fn require_challenge(&mut self, link: &Link, lacks_verifier: bool) -> Result<BackendWire, Failure> {
        // A pool needs SCRAM, and another error would tell whether the role exists.
        if lacks_verifier && self.account.pooler {
            return Err(self.mock(link).await);
        }
        if self.pooling == Pooling::Gateway {
            return Err(Failure::Transient(
                "its agent cannot read the role's password, which the pool needs".to_owned(),
            ));
        }
        let (_, request) = self.dial(link, Startup::encode_without_settings).await?;
        match request.kind {
            Authentication::Ok | Authentication::Sasl(_) if lacks_verifier => {
                return Err(self.mock(link).await);
            }
            Authentication::Ok => return Err(self.unchallenged()),
            _ => {}
        }
        let (wire, request) = self.dial(link, Startup::encode).await?;
        if request.kind == Authentication::Ok {
            return Err(self.unchallenged());
        }
        self.answer(link, wire, request).await
    }

    /// Fails exactly as a wrong password does, which hides whether the role exists.
    async fn mock(&mut self, link: &Link) -> Failure {
        // A real salt is the same on all readers.
        let id = self
            .account
            .group()
            .map_or(link.route().id, |group| group.primary_id);
        let verifier = Verifier::mock(&id.to_be_bytes(), self.account.startup.user());
        self.prove(verifier)
            .await
            .err()
            .unwrap_or_else(|| self.wrong_password())
    }

    fn role(&self) -> String {
        String::from_utf8_lossy(self.account.startup.user()).into_owned()
    }

    fn count_failure(&self) {
        if !self.is_resuming {
            let account = &self.account;
            self.shared
                .failures
                .count(account.address, account.name(), account.startup.user());
        }
    }

    fn wrong_password(&self) -> Failure {
        self.count_failure();
        let message = format!("password authentication failed for user \"{}\"", self.role());
        Reason::Password
            .because(message)
            .hint(self.account.password_hint())
            .into()
    }

    fn unchallenged(&self) -> Failure {
        self.count_failure();
        let message = format!(
            "the gateway cannot authenticate user \"{}\", because Postgres asks for no password",
            self.role()
        );
        Reason::Forbidden
            .because(message)
            .hint(self.account.password_hint())
            .into()
    }

    /// The client's answer to the authentication request that was just queued.
    async fn client_token(&mut self) -> Result<RawMessage, Failure> {
        let limit = self.shared.environment.config.startup_timeout();
        match timeout(limit, self.client.wire.message(MAX_TOKEN_BYTES)).await {
            Ok(Ok(message)) if message.kind() == b'p' => Ok(message),
            Ok(Ok(message)) if message.kind() == b'X' => Err(Failure::ClientGone),
            Ok(Ok(_)) => Err(Reason::Protocol.because("expected a password response").into()),
            Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                Err(Reason::Protocol.because(error).into())
            }
            Ok(Err(_)) => Err(Failure::ClientGone),
            Err(_) => Err(Reason::Protocol
                .because(format!("no password response within {limit:?}"))
                .into()),
        }
    }

    /// Whether the client can still be asked for a password.
    fn require_client(&self) -> Result<(), Refusal> {
        if !self.is_resuming && self.account.key.is_none() {
            return Ok(());
        }
        let message = format!(
            "Postgres asks user \"{}\" for a password in a form that the gateway does not have",
            self.role()
        );
        Err(Reason::Forbidden
            .because(message)
            .hint("Use scram-sha-256 in pg_hba.conf, and connect again."))
    }

    /// SCRAM with the client.
    async fn prove(&mut self, verifier: Verifier) -> Result<(), Failure> {
        self.require_client()?;
        let end_point = self
            .client
            .tls
            .as_ref()
            .and_then(|identity| identity.end_point.clone());
        reply::sasl(
            &mut self.client.wire.output,
            scram::mechanisms(end_point.as_deref()),
        );
        let initial = self.client_token().await?;
        let challenge = Challenge::new(verifier, end_point.as_deref(), initial.body(), rand::random());
        let challenge = challenge.map_err(|error| Reason::Protocol.because(error))?;
        reply::sasl_continue(&mut self.client.wire.output, challenge.message());
        match challenge.verify(self.client_token().await?.body()) {
            Ok((key, last)) => {
                reply::sasl_final(&mut self.client.wire.output, &last);
                self.account.key = Some(key);
                Ok(())
            }
            Err(ScramError::Mismatch) => Err(self.wrong_password()),
            Err(error) => Err(Reason::Protocol.because(error).into()),
        }
    }

    /// Sends a startup packet on a new connection.
    async fn dial(
        &mut self,
        link: &Link,
        encode: fn(&Startup, &mut BytesMut),
    ) -> Result<(BackendWire, Request), Failure> {
        self.dial_at(link, self.account.pooler, encode).await
    }

    async fn dial_at(
        &mut self,
        link: &Link,
        pooler: bool,
        encode: fn(&Startup, &mut BytesMut),
    ) -> Result<(BackendWire, Request), Failure> {
        let connecting = async {
            let wire = backend::connect(&self.shared.environment, link, pooler).await;
            wire.map_err(|error| Failure::Transient(format!("cannot connect to its compute: {error}")))
        };
        let mut wire = self
            .account
            .endpoint
            .guard(&link.route(), self.deadline, connecting)
            .await?;
        encode(&self.account.startup, &mut wire.output);
        let request = self.backend_request(link, &mut wire).await?;
        Ok((wire, request))
    }

    async fn backend_message(&self, link: &Link, wire: &mut BackendWire) -> Result<RawMessage, Failure> {
        let reading = async {
            let message = wire.message(MAX_GREETING_BYTES).await;
            message
                .map_err(|error| Failure::Transient(format!("the connection to its compute failed: {error}")))
        };
        self.account
            .endpoint
            .guard(&link.route(), self.deadline, reading)
            .await
    }

    async fn backend_request(&mut self, link: &Link, wire: &mut BackendWire) -> Result<Request, Failure> {
        loop {
            let message = self.backend_message(link, wire).await?;
            match message.decode() {
                Ok(Message::Authentication(kind)) => return Ok(Request { kind, message }),
                Ok(Message::Notice(_)) => {}
                // The compute ignores the client's origin.
                _ if message.kind() == b'v' => {}
                // Postgres is starting or stopping.
                Ok(Message::Error(error)) if error.code == "57P03" => {
                    return Err(Failure::Transient(error.message));
                }
                Ok(Message::Error(error)) => {
                    if error.code.starts_with("28") {
                        self.count_failure();
                    }
                    self.client.wire.output.extend_from_slice(message.bytes());
                    return Err(Failure::Forwarded);
                }
                _ => return Err(unexpected()),
            }
        }
    }

    async fn answer_or_withhold(
        &mut self,
        link: &Link,
        wire: BackendWire,
        request: Request,
    ) -> Result<BackendWire, Failure> {
        let can_wait = self.pooling == Pooling::PgBouncer && matches!(request.kind, Authentication::Sasl(_));
        self.withheld_key = self.account.key.clone().filter(|_| can_wait);
        match self.withheld_key {
            Some(_) => Ok(wire),
            None => self.answer(link, wire, request).await,
        }
    }

    /// Takes the backend from its first request to AuthenticationOk.
    async fn answer(
        &mut self,
        link: &Link,
        mut wire: BackendWire,
        request: Request,
    ) -> Result<BackendWire, Failure> {
        match (&request.kind, self.account.key.clone()) {
            (Authentication::Ok, _) => {}
            (Authentication::Sasl(_), Some(key)) => self.log_in_with(&key, link, &mut wire).await?,
            _ => self
                .relay(link, &mut wire, request)
                .await
                .map_err(final_failure)?,
        }
        Ok(wire)
    }

    async fn log_in_with(
        &mut self,
        key: &ClientKey,
        link: &Link,
        wire: &mut BackendWire,
    ) -> Result<(), Failure> {
        let mut scram = Scram::start(key, &mut wire.output);
        while !matches!(scram, Scram::Done) {
            let request = self.backend_request(link, wire).await?.kind;
            scram = scram.step(request, &mut wire.output).ok_or_else(unexpected)?;
        }
        Ok(())
    }

    async fn relay(
        &mut self,
        link: &Link,
        wire: &mut BackendWire,
        mut request: Request,
    ) -> Result<(), Failure> {
        self.require_client()?;
        self.account.was_relayed = true;
        for _ in 0..MAX_CHALLENGES {
            match request.kind {
                Authentication::Ok => return Ok(()),
                Authentication::Cleartext if self.client.tls.is_none() && !self.client.origin.is_local => {
                    return Err(Reason::Forbidden
                        .because("Postgres asks for a cleartext password, which requires TLS")
                        .into());
                }
                Authentication::Md5 { .. } if self.account.is_routed_by_user => {
                    return Err(Refusal::md5_with_endpoint().into());
                }
                Authentication::Other(_) => {
                    return Err(Reason::Forbidden
                        .because("the gateway does not support GSSAPI or SSPI authentication")
                        .into());
                }
                _ => self.client.wire.output.extend_from_slice(request.message.bytes()),
            }
            if !matches!(request.kind, Authentication::SaslFinal(_)) {
                wire.output.extend_from_slice(self.client_token().await?.bytes());
            }
            request = self.backend_request(link, wire).await?;
        }
        Err(unexpected())
    }

    async fn greet(&mut self, wire: BackendWire, member: Member) -> Result<Backend, Failure> {
        let link = &member.link.clone();
        let mut backend = Backend {
            wire,
            member,
            key: None,
            defaults: None,
            pooled: None,
        };
        let is_shared = self.pooling != Pooling::None;
        if is_shared {
            match Box::pin(self.admit(link)).await? {
                Admission::Pooled(defaults, pooled) => {
                    (backend.defaults, backend.pooled) = (Some(defaults), pooled)
                }
                Admission::Direct(wire, key) => {
                    (self.account.pooler, backend.wire, backend.key) = (false, *wire, key);
                    return Ok(backend);
                }
            }
        } else if !self.is_resuming {
            reply::authentication_ok(&mut self.client.wire.output);
        }
        if let Some(key) = self
            .withheld_key
            .take()
            .filter(|_| self.pooling == Pooling::PgBouncer)
        {
            self.log_in_with(&key, link, &mut backend.wire).await?;
        }
        if backend.pooled.is_none() {
            // PgBouncer reports the parameters of its first backend, which may be outdated.
            backend.key = self.until_ready(link, &mut backend.wire, |_| !is_shared).await?;
        }
        Ok(backend)
    }

    /// `note` sees each message, and says whether the client gets it if it is a parameter or notice.
    async fn until_ready(
        &mut self,
        link: &Link,
        wire: &mut BackendWire,
        mut note: impl FnMut(&RawMessage) -> bool,
    ) -> Result<Option<CancelKey>, Failure> {
        let mut key = None;
        while self.client.wire.output.len() < MAX_GREETING_BYTES {
            let message = self.backend_message(link, wire).await?;
            let is_wanted = note(&message);
            match message.kind() {
                b'Z' => return Ok(key),
                b'K' => key = CancelKey::parse(message.body()),
                b'N' if self.is_resuming => {}
                b'S' | b'N' if is_wanted => self.client.wire.output.extend_from_slice(message.bytes()),
                b'S' | b'N' | b'T' | b'D' | b'C' => {}
                b'E' => {
                    self.client.wire.output.extend_from_slice(message.bytes());
                    return Err(Failure::Forwarded);
                }
                _ => break,
            }
        }
        Err(unexpected())
    }
}

/// An authentication message of the backend.
struct Request {
    kind: Authentication,
    message: RawMessage,
}

fn unexpected() -> Failure {
    Reason::Protocol
        .because("the compute sent an unexpected message during the login")
        .into()
}

/// For a step that the client has seen part of, and that therefore cannot be repeated.
fn final_failure(failure: Failure) -> Failure {
    match failure {
        Failure::Transient(problem) => Reason::Unavailable
            .because(format!("the endpoint failed during the login: {problem}"))
            .into(),
        other => other,
    }
}
