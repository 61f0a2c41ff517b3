//! A client's session after its login: relaying, answering rounds, parking and resuming.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use lakebed_pgwire::probe::{Script, SessionState};
use lakebed_pgwire::tracker::Activity;
use lakebed_pgwire::{frontend, reply};
use lakebed_proto::v1::{self, IdlePolicy};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use crate::cancel::{Registration, Target};
use crate::endpoint::Route;
use crate::handshake::Client;
use crate::link::Phase;
use crate::login::{Account, Backend, Login};
use crate::metrics::Counted;
use crate::refusal::{Failure, Reason, Refusal};
use crate::relay::{Event, Relay};
use crate::server::Shared;
use crate::wire::BackendWire;

/// After a link has ended, the time for the backend's last messages and its own error to arrive.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// The time for a probe during a forced suspension.
const LATE_PROBE: Duration = Duration::from_secs(1);

/// A probe's result. It is valid until the client sends something.
struct Probe {
    /// The custom settings that were read; `None` if the probe was not for parking.
    custom_settings: Option<Vec<String>>,
    state: SessionState,
    /// Of the prepared statements; `None` if the state cannot be restored.
    shapes: Option<u64>,
}

/// How a session loses its backend.
enum Parting {
    /// With an error for the client, if the gateway has one.
    Close(Option<Refusal>),
    Park(Box<Probe>),
}

pub struct Session {
    shared: Arc<Shared>,
    account: Account,
    relay: Relay,
    cancel: Registration,
    probe: Option<Box<Probe>>,
    _place: (OwnedSemaphorePermit, Counted),
}

impl Session {
    /// Completes the client's greeting.
    pub fn new(
        shared: Arc<Shared>,
        account: Account,
        mut client: Client,
        permit: OwnedSemaphorePermit,
    ) -> Session {
        let (key, cancel) = shared.cancels.issue(account.startup.cancel_secret_bytes());
        reply::key_data(&mut client.wire.output, key.process, &key.secret);
        reply::ready(&mut client.wire.output);
        if client.wire.input.is_empty() {
            client.wire.input = BytesMut::new();
        }
        let _place = (permit, Counted::new(&shared.environment.metrics.sessions));
        Session {
            shared,
            account,
            relay: Relay::new(client),
            cancel,
            probe: None,
            _place,
        }
    }

    /// Rare steps are boxed, so that an idle session does not carry their futures.
    pub async fn run(mut self, mut backend: Backend) {
        let error = loop {
            let parting = self.serve(&mut backend).await;
            let route = backend.member.link.route();
            self.cancel.point_at(None);
            if self.relay.activity(&backend.wire) == Activity::Idle {
                frontend::terminate(&mut backend.wire.output);
                let _ = backend
                    .wire
                    .poll_flush(&mut std::task::Context::from_waker(std::task::Waker::noop()));
            }
            drop(backend);
            let probe = match parting {
                Parting::Close(error) => break error,
                Parting::Park(probe) => probe,
            };
            match self.park(&route, &probe).await {
                Ok(resumed) => backend = resumed,
                Err(error) => break error,
            }
        };
        if let Some(error) = error.filter(|_| self.relay.tracker.can_report_error()) {
            error.write(&mut self.relay.client.wire.output);
        }
        self.relay.client.wire.close().await;
    }

    async fn serve(&mut self, backend: &mut Backend) -> Parting {
        let Backend { wire, member, key } = backend;
        let pooler = self.account.pooler;
        member.establish(
            self.account.startup.user(),
            key.as_ref().filter(|_| !pooler).map(|key| key.process),
        );
        self.cancel.point_at(key.take().map(|key| Target {
            link: member.link.clone(),
            pooler,
            key,
        }));
        let mut hold = false;
        loop {
            let phase = tokio::select! {
                biased;
                phase = member.next_phase() => phase,
                event = self.relay.pump(wire, hold) => match event {
                    Event::Held if self.relay.wants_to_leave() => return Parting::Close(None),
                    Event::Held => {
                        member.disturb();
                        continue;
                    }
                    Event::ClientGone => return Parting::Close(None),
                    Event::BackendGone => return self.lost(),
                },
            };
            let route = member.link.route();
            match phase {
                Phase::Open => hold = false,
                // Its departure answers the round.
                Phase::Quiescing(_) if self.relay.is_closing() => hold = false,
                Phase::Quiescing(round) => {
                    let examining = async {
                        tokio::select! {
                            biased;
                            blockers = self.blockers(wire, &route) => blockers.map_err(|_| None),
                            why = member.stopping() => Err(Some(why)),
                        }
                    };
                    let mut blockers = match Box::pin(examining).await {
                        Ok(blockers) => blockers,
                        Err(None) => return self.lost(),
                        Err(why) => return Parting::Close(why),
                    };
                    if blockers.is_empty() && !self.relay.client.wire.input.is_empty() {
                        blockers.push("a running statement".to_owned());
                    }
                    hold = blockers.is_empty();
                    member.answer(round, &blockers);
                }
                Phase::Suspending => {
                    // After a round, the probe is cached. A forced suspension has none.
                    let may_park = self.settings_to_park(&route).is_some()
                        && Box::pin(timeout(LATE_PROBE, self.blockers(wire, &route)))
                            .await
                            .is_ok_and(|found| found.is_ok_and(|found| found.is_empty()));
                    return self
                        .park_if(may_park)
                        .unwrap_or_else(|| Parting::Close(Some(member.link.suspended())));
                }
                Phase::Ended(why) => {
                    if let Some(parting) =
                        self.park_if(hold && !self.shared.environment.stopping.is_cancelled())
                    {
                        return parting;
                    }
                    let draining = async { while let Event::Held = self.relay.pump(wire, true).await {} };
                    let _ = Box::pin(timeout(LAST_WORDS, draining)).await;
                    return Parting::Close(Some((*why).clone()));
                }
            }
        }
    }

    fn lost(&self) -> Parting {
        let name = &self.account.endpoint.name;
        Parting::Close(Some(Reason::Lost.because(format!(
            "the gateway lost its connection to the compute of endpoint \"{name}\""
        ))))
    }

    fn park_if(&mut self, is_quiescent: bool) -> Option<Parting> {
        self.probe
            .take()
            .filter(|probe| is_quiescent && probe.shapes.is_some())
            .map(Parting::Park)
    }

    /// The endpoint's custom settings, if this session is to be parked.
    fn settings_to_park<'a>(&self, route: &'a v1::EndpointInfo) -> Option<&'a [String]> {
        let options = route.options.as_ref()?;
        let parks =
            options.idle_policy() == IdlePolicy::Park && !self.account.pooler && !self.account.was_relayed;
        parks.then_some(&options.custom_settings[..])
    }

    /// Why this session keeps the compute awake.
    async fn blockers(
        &mut self,
        wire: &mut BackendWire,
        route: &v1::EndpointInfo,
    ) -> io::Result<Vec<String>> {
        let keeps = route
            .options
            .as_ref()
            .is_some_and(|options| options.idle_policy() == IdlePolicy::Keep);
        let reason = match self.relay.activity(wire) {
            _ if self.account.startup.is_replication() => "a replication connection",
            Activity::Busy => "a running statement",
            Activity::InTransaction => "an open transaction",
            Activity::Idle if keeps => "an open connection, under the idle policy keep",
            // A probe would reach an arbitrary backend of the pool.
            Activity::Idle if self.account.pooler => return Ok(Vec::new()),
            Activity::Idle => return self.probe(wire, self.settings_to_park(route)).await,
        };
        Ok(vec![reason.to_owned()])
    }

    async fn probe(
        &mut self,
        wire: &mut BackendWire,
        custom_settings: Option<&[String]>,
    ) -> io::Result<Vec<String>> {
        let is_stale = std::mem::take(&mut self.relay.has_forwarded);
        self.probe
            .take_if(|probe| is_stale || probe.custom_settings.as_deref() != custom_settings);
        if let Some(probe) = &self.probe {
            return Ok(probe.state.held.clone());
        }
        self.shared.environment.metrics.probes.inc();
        if custom_settings.is_some() && self.relay.tracker.custom_settings().is_none() {
            return Ok(vec!["more custom settings than the gateway can track".to_owned()]);
        }
        let script = self.examination(custom_settings);
        let examined = self.relay.run(wire, script).await?;
        if let Some(error) = examined.error() {
            return Ok(vec![format!(
                "a session that cannot be examined: {}",
                error.message
            )]);
        }
        let state = examined.state(self.account.startup.user());
        let mut shapes = None;
        if custom_settings.is_some() && state.held.is_empty() {
            let described = self.relay.run(wire, Script::describe(&state)).await?;
            shapes = described.error().is_none().then(|| described.shapes());
        }
        let held = state.held.clone();
        self.probe = Some(Box::new(Probe {
            custom_settings: custom_settings.map(<[String]>::to_vec),
            state,
            shapes,
        }));
        Ok(held)
    }

    /// Covers the declared custom settings, and those that the client has named.
    fn examination(&self, declared: Option<&[String]>) -> Script {
        let mentioned = self.relay.tracker.custom_settings().unwrap_or_default();
        Script::examine(declared.map(|declared| [declared, mentioned].concat()).as_deref())
    }

    /// Waits for the client's next message, and returns a backend with the session's state.
    async fn park(&mut self, route: &Route, probe: &Probe) -> Result<Backend, Option<Refusal>> {
        let environment = self.shared.environment.clone();
        let parked = Counted::new(&environment.metrics.parked);
        let waiting = async {
            let client = &mut self.relay.client.wire;
            if client.input.is_empty() && client.fill().await.is_err() || self.relay.wants_to_leave() {
                return Err(None);
            }
            drop(parked);
            let resumed = Box::pin(self.resume(route, probe)).await;
            environment
                .metrics
                .resumes
                .count(if resumed.is_ok() { "ok" } else { "failed" });
            resumed.map_err(|failure| {
                let cause = match failure {
                    Failure::Transient(cause) => cause,
                    Failure::Refused(refusal) => refusal.message,
                    Failure::Forwarded | Failure::ClientGone => return None,
                };
                let message =
                    format!("terminating connection because its parked session cannot be restored: {cause}");
                Some(
                    Reason::Shutdown
                        .because(message)
                        .hint("The last request was not executed. Connect again."),
                )
            })
        };
        environment
            .stopping
            .run_until_cancelled(waiting)
            .await
            .unwrap_or_else(|| Err(Some(Refusal::stopping())))
    }

    async fn resume(&mut self, parked_on: &Route, probe: &Probe) -> Result<Backend, Failure> {
        let mut backend = Login::run(&self.shared, &mut self.account, &mut self.relay.client, true).await?;
        let route = backend.member.link.route();
        if (route.id, &route.timeline) != (parked_on.id, &parked_on.timeline) {
            return Err(Failure::Transient(
                "the endpoint was replaced, or its branch was reset or restored".to_owned(),
            ));
        }
        let limit = self.shared.environment.config.wake_timeout();
        let restoring = async {
            let restored = self
                .relay
                .run(&mut backend.wire, Script::restore(&probe.state))
                .await?;
            if let Some(error) = restored.error() {
                return Err(io::Error::other(error.message.clone()));
            }
            if Some(restored.shapes()) != probe.shapes {
                return Err(io::Error::other(
                    "the result type of a prepared statement has changed",
                ));
            }
            let script = self.examination(probe.custom_settings.as_deref());
            let examined = self.relay.run(&mut backend.wire, script).await?;
            if let Some(error) = examined.error() {
                return Err(io::Error::other(error.message.clone()));
            }
            if examined.state(self.account.startup.user()).origin != probe.state.origin {
                return Err(io::Error::other(
                    "the database, or a default of the database or role, has changed",
                ));
            }
            // It may be long obsolete, so its error is ignored. A client that still uses it gets one of its own.
            if let Some(script) = self
                .relay
                .tracker
                .unnamed_statement()
                .map(Script::restore_unnamed)
            {
                self.relay.run(&mut backend.wire, script).await?;
            }
            Ok(())
        };
        let restored = timeout(limit, restoring)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()));
        restored.map_err(|error| Failure::Transient(error.to_string()))?;
        Ok(backend)
    }
}
