//! The listener, the threads that serve connections, and periodic work.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
use bytes::BytesMut;
use futures::FutureExt;
use futures::future::BoxFuture;
use lakebed_admin::AdminServer;
use lakebed_control_client::health::Checks;
use lakebed_pgwire::route::{self, Route, RouteError};
use lakebed_pgwire::startup::Startup;
use lakebed_proto::v1;
use prometheus_client::registry::Registry;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::account::Account;
use crate::cancel::Cancels;
use crate::departure::Departure;
use crate::directory::{Directory, cause};
use crate::endpoints::{Endpoints, Environment};
use crate::handshake::{self, Client, Opening};
use crate::limit::{Failures, Limits, MINUTE, SECOND};
use crate::login::{Backend, Login};
use crate::metrics::Counted;
use crate::proxy::{self, Origin};
use crate::refusal::{Failure, Reason, Refusal};
use crate::session::Session;
use crate::tls::Tls;
use crate::{GatewayConfig, GatewayOptions, lock, sockets};

const REGISTER_INTERVAL: Duration = Duration::from_secs(2);
const REGISTER_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before a failed registration or accept is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Time for sessions to get their error when the gateway stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// Endpoints that the status lists.
const MAX_LISTED: usize = 1000;

/// What all connections use.
pub(crate) struct Shared {
    pub environment: Arc<Environment>,
    pub endpoints: Endpoints,
    pub cancels: Arc<Cancels>,
    pub failures: Failures,
    pub unknown_names: Limits<IpAddr>,
    tls: Option<Tls>,
    sessions: Arc<Semaphore>,
    pub info: v1::GatewayInfo,
    options: GatewayOptions,
    pub departure: Departure,
    /// The number of sessions by process ID.
    pub old_processes: Mutex<BTreeMap<u32, u64>>,
    registration_problem: Mutex<Option<String>>,
}

/// A gateway's place in the cluster.
#[derive(Clone, Debug, Default)]
pub struct Node {
    /// Address at which other gateways reach this one. If unset, the address that it listens on.
    pub advertise: Option<String>,
    /// Its failure domain.
    pub zone: String,
}

/// Further arguments of [`Gateway::launch`].
#[derive(Default)]
#[non_exhaustive]
pub struct Launch {
    /// The rest of the configuration.
    pub options: GatewayOptions,
    /// The [socket](crate::Sockets) for clients, if it is bound already.
    pub listener: Option<std::net::TcpListener>,
    /// Time that a stop allows for closing the sessions between transactions.
    pub drain_on_stop: Duration,
    /// The first part of that time, in which logins are still accepted. By default, it grows with `drain_on_stop`.
    pub stop_notice: Option<Duration>,
}

/// A gateway that listens, and does not accept connections yet.
pub struct Gateway {
    shared: Arc<Shared>,
    listener: TcpListener,
    address: SocketAddr,
    workers: Vec<Handle>,
    drain_on_stop: Duration,
    _stop_workers: DropGuard,
}

async fn prepare(config: &GatewayConfig) -> anyhow::Result<Option<Tls>> {
    config.validate().context("table [gateway]")?;
    match (&config.tls_certificate, &config.tls_key) {
        (Some(certificate), Some(key)) => Tls::load(certificate, key).await.map(Some),
        _ => Ok(None),
    }
}

impl Gateway {
    /// Validates as [`Gateway::start`] does.
    ///
    /// # Errors
    /// The configuration or the certificate is unusable.
    pub async fn check(config: &GatewayConfig) -> anyhow::Result<()> {
        prepare(config).await.map(drop)
    }

    /// Binds the port, and tries for a second to register. `stopping` ends [`Gateway::serve`].
    ///
    /// # Errors
    /// The configuration, the certificate or the port is unusable.
    pub fn start(
        config: GatewayConfig,
        node: Node,
        directory: Arc<dyn Directory>,
        registry: &mut Registry,
        stopping: CancellationToken,
    ) -> BoxFuture<'_, anyhow::Result<Gateway>> {
        Gateway::launch(config, Launch::default(), node, directory, registry, stopping)
    }

    /// As [`Gateway::start`].
    ///
    /// # Errors
    /// The configuration, the certificate or the port is unusable.
    pub fn launch(
        config: GatewayConfig,
        launch: Launch,
        node: Node,
        directory: Arc<dyn Directory>,
        registry: &mut Registry,
        stopping: CancellationToken,
    ) -> BoxFuture<'_, anyhow::Result<Gateway>> {
        Box::pin(async move {
            launch.options.validate().context("table [gateway]")?;
            let tls = prepare(&config).await?;
            let listener = launch
                .listener
                .map_or_else(|| sockets::listen_for_clients(&config), Ok)?;
            let listener = TcpListener::from_std(listener)?;
            let address = listener.local_addr()?;
            let advertised = node.advertise.unwrap_or_else(|| address.to_string());
            let info = v1::GatewayInfo {
                id: 0,
                public_address: config
                    .public_address
                    .clone()
                    .unwrap_or_else(|| advertised.clone()),
                address: advertised,
                domain: config.domain.clone().unwrap_or_default(),
                tls: tls.is_some(),
                zone: node.zone,
                vitals: None,
            };
            let stop_workers = CancellationToken::new();
            let _stop_workers = stop_workers.clone().drop_guard();
            let processors = std::thread::available_parallelism().map_or(1, usize::from);
            let workers =
                (0..config.threads.unwrap_or(processors.div_ceil(2))).map(|_| worker(stop_workers.clone()));
            let workers = workers
                .collect::<io::Result<_>>()
                .context("cannot start the gateway's threads")?;
            let environment = Arc::new(Environment::new(
                config,
                directory,
                registry,
                CancellationToken::new(),
            ));
            let config = &environment.config;
            let shared = Arc::new(Shared {
                endpoints: Endpoints::new(environment.clone()),
                cancels: environment.cancels.clone(),
                failures: Failures::new(config.auth_failures_per_minute),
                unknown_names: Limits::new(config.auth_failures_per_minute, MINUTE),
                tls,
                sessions: Arc::new(Semaphore::new(config.max_connections as usize)),
                info,
                options: launch.options,
                departure: Departure {
                    announced: stopping,
                    notice: launch.stop_notice,
                    ..Departure::default()
                },
                old_processes: Mutex::default(),
                registration_problem: Mutex::default(),
                environment,
            });
            // Other gateways forward cancel requests only to registered ones.
            shared.register(SECOND).await;
            Ok(Gateway {
                shared,
                listener,
                address,
                workers,
                drain_on_stop: launch.drain_on_stop,
                _stop_workers,
            })
        })
    }

    /// The address that it listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// For the admin pages.
    pub fn monitor(&self) -> Monitor {
        Monitor(self.shared.clone())
    }

    /// Lets the admin service accept a PROXY protocol header from `trusted_proxies`.
    #[must_use]
    pub fn behind_proxies(&self, server: AdminServer) -> AdminServer {
        proxy::accept_on_admin_port(server, &self.shared.options.trusted_proxies)
    }

    /// Cancelled when another process has taken over the listening sockets.
    pub fn replaced(&self) -> CancellationToken {
        self.shared.departure.replaced.child_token()
    }

    pub(crate) fn shared(&self) -> Arc<Shared> {
        self.shared.clone()
    }

    /// Serves until it is stopped, or has no session left after a reload.
    pub fn serve(self) -> BoxFuture<'static, ()> {
        async move {
            let Gateway {
                shared,
                listener,
                workers,
                drain_on_stop,
                _stop_workers,
                ..
            } = self;
            let tasks = TaskTracker::new();
            let accepting = async {
                let current = futures::future::join(
                    Gateway::accept(&shared, listener, &workers, &tasks),
                    shared.keep_registered(),
                );
                shared.departure.replaced.run_until_cancelled(current).await;
                // The successor registers and reports for this address, so nothing would correct these later.
                shared
                    .environment
                    .controllers_answer
                    .store(true, Ordering::Relaxed);
                lock(&shared.environment.avoided).clear();
            };
            let serving = async {
                tokio::join!(
                    accepting,
                    shared.keep_reporting_parked(),
                    shared.keep_reloading(),
                    shared.keep_sweeping()
                )
            };
            let after_reload = shared.options.drain_timeout_s * SECOND;
            tokio::select! {
                _ = serving => {}
                () = shared.departure.run(&tasks, after_reload, drain_on_stop) => {}
            }
            shared.environment.stopping.cancel();
            let _ = timeout(STOP_TIMEOUT, tasks.wait()).await;
        }
        .boxed()
    }

    async fn accept(shared: &Arc<Shared>, listener: TcpListener, workers: &[Handle], tasks: &TaskTracker) {
        let environment = &shared.environment;
        let starting = Arc::new(Semaphore::new(environment.config.max_starting as usize));
        for worker in workers.iter().cycle() {
            let accepted = listener.accept().await;
            let (mut stream, peer) = match accepted.and_then(|(stream, peer)| Ok((stream.into_std()?, peer)))
            {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            let Ok(permit) = starting.clone().try_acquire_owned() else {
                let mut out = BytesMut::new();
                Reason::Limit
                    .because("too many clients are logging in at the gateway; try again later")
                    .write(&mut out);
                environment.metrics.logins.count(Reason::Limit.label());
                // The socket is new and does not block.
                let _ = stream.write(&out);
                continue;
            };
            let (shared, origin) = (shared.clone(), Origin::direct(peer));
            let connection = async move {
                // Boxed, so that its memory is freed when the session begins.
                if let Some((session, backend)) = Box::pin(shared.admit(stream, origin, permit)).await {
                    session.run(backend).await;
                }
            };
            tasks.spawn_on(connection, worker);
        }
    }
}

/// A thread with its own event loop. Both sockets of a session stay on it, so a message never wakes a second thread.
fn worker(stop: CancellationToken) -> io::Result<Handle> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new()
        .name("gateway".to_owned())
        .spawn(move || runtime.block_on(stop.cancelled()))?;
    Ok(handle)
}

impl Shared {
    /// Takes a connection up to the start of its session.
    async fn admit(
        self: Arc<Self>,
        stream: std::net::TcpStream,
        origin: Origin,
        _starting: OwnedSemaphorePermit,
    ) -> Option<(Session, Backend)> {
        let environment = &self.environment;
        let (config, metrics) = (&environment.config, &environment.metrics);
        let _counted = Counted::new(&metrics.starting);
        let identity = self.tls.as_ref().map(Tls::identity);
        let opening = handshake::open(
            TcpStream::from_std(stream).ok()?,
            origin,
            &self.options.trusted_proxies,
            identity,
            config.max_startup_bytes as usize,
        );
        let (mut client, opening) = timeout(config.startup_timeout(), opening).await.ok()??;
        let address = client.origin.address.ip();
        let failure = match opening {
            Opening::Cancel(key) => {
                metrics.cancels.count(
                    self.cancels
                        .cancel(environment, address, key, &mut client.wire.output)
                        .await,
                );
                client.wire.close().await;
                return None;
            }
            Opening::Refused(refusal) => refusal.into(),
            Opening::Session(startup, server_name) => {
                let login = self.log_in(&mut client, address, startup, server_name);
                match environment.stopping.run_until_cancelled(login).await {
                    Some(Ok((account, backend, permit))) => {
                        metrics.logins.count("ok");
                        return Some((
                            Session::new(self.clone(), account, client, &backend, permit),
                            backend,
                        ));
                    }
                    Some(Err(failure)) => failure,
                    None => Refusal::stopping().into(),
                }
            }
        };
        match failure {
            Failure::Refused(refusal) => {
                tracing::info!(client = %address, error = refusal.message, "refused a connection");
                metrics.logins.count(refusal.reason.label());
                refusal.write(&mut client.wire.output);
            }
            Failure::Forwarded => metrics.logins.count("postgres"),
            Failure::ClientGone | Failure::Transient(_) => metrics.logins.count("abandoned"),
        }
        client.wire.close().await;
        None
    }

    async fn log_in(
        &self,
        client: &mut Client,
        address: IpAddr,
        mut startup: Startup,
        server_name: Option<String>,
    ) -> Result<(Account, Backend, OwnedSemaphorePermit), Failure> {
        let config = &self.environment.config;
        startup.negotiate(&mut client.wire.output);
        client.origin.admit_session()?;
        if self.departure.closing.is_cancelled() {
            // With this SQLSTATE, libpq tries the next host of its connection string.
            return Err(Reason::Unavailable.because("the gateway is stopping").into());
        }
        if client.tls.is_none() && config.requires_tls(client.origin.is_local) {
            return Err(Reason::Forbidden
                .because("the gateway requires TLS")
                .hint("Connect with sslmode=require or stricter.")
                .into());
        }
        let mut is_routed_by_user = false;
        let route = match (
            route::take(&mut startup, server_name.as_deref(), config.domain.as_deref()),
            &config.default_endpoint,
        ) {
            (Err(RouteError::Missing), Some(default)) => Route::parse(default.as_bytes()),
            (Err(RouteError::Missing), None) => {
                is_routed_by_user = true;
                route::take_from_user(&mut startup).ok_or(RouteError::Missing)
            }
            (route, _) => route,
        };
        let route = route.map_err(|error| {
            let host = config.domain.as_ref().map(|domain| format!("the host name NAME.{domain}, "));
            Reason::Route.because(error).hint(format!(
                "Name one endpoint, with {}the option \"-c lakebed.endpoint=NAME\", the database name DATABASE@NAME or the \
                 user name ROLE@NAME.",
                host.unwrap_or_default()
            ))
        })?;
        let permit = self.sessions.clone().try_acquire_owned().map_err(|_| {
            Reason::Limit.because(format!(
                "the gateway has reached its limit of {} connections",
                config.max_connections
            ))
        })?;
        let mut account = Account::new(self, route, startup, address).await?;
        account.is_routed_by_user = is_routed_by_user;
        let backend = Login::run(self, &mut account, client, false).await?;
        Ok((account, backend, permit))
    }

    async fn register(&self, limit: Duration) {
        let info = v1::GatewayInfo {
            id: self.cancels.gateway_id(),
            vitals: lakebed_admin::vitals::current(),
            ..self.info.clone()
        };
        let problem = match timeout(limit, self.environment.directory.register(info)).await {
            Ok(Ok(response)) => {
                self.cancels.registered(response);
                None
            }
            Ok(Err(status)) => Some(cause(&status)),
            Err(_) => Some("no answer".to_owned()),
        };
        let problem = problem.map(|cause| {
            format!("cannot register with the controllers ({cause}); only cached routes are served")
        });
        self.environment
            .controllers_answer
            .store(problem.is_none(), Ordering::Relaxed);
        match (
            std::mem::replace(&mut *lock(&self.registration_problem), problem.clone()),
            problem,
        ) {
            (None, Some(problem)) => tracing::warn!("{problem}"),
            (Some(_), None) => tracing::info!("registered with the controllers"),
            _ => {}
        }
    }

    pub async fn register_until_accepted(&self) {
        while !self.environment.controllers_answer.load(Ordering::Relaxed) {
            sleep(RETRY_DELAY).await;
            self.register(REGISTER_TIMEOUT).await;
        }
    }

    async fn keep_registered(&self) {
        loop {
            let is_registered = self.environment.controllers_answer.load(Ordering::Relaxed);
            sleep(if is_registered {
                REGISTER_INTERVAL
            } else {
                RETRY_DELAY
            })
            .await;
            self.register(REGISTER_TIMEOUT).await;
        }
    }

    async fn keep_reporting_parked(&self) {
        loop {
            sleep(REGISTER_INTERVAL).await;
            for report in self.environment.parked.reports() {
                // The registration reports an outage.
                let _ = timeout(REGISTER_TIMEOUT, self.environment.directory.report_parked(report)).await;
            }
        }
    }

    async fn keep_reloading(&self) {
        let Some(tls) = &self.tls else { return };
        loop {
            sleep(SECOND).await;
            tls.reload().await;
        }
    }

    async fn keep_sweeping(&self) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            self.endpoints.sweep();
            self.failures.sweep();
            self.unknown_names.sweep();
            self.cancels.limits.sweep();
        }
    }
}

/// What a gateway reports about itself.
#[derive(Clone)]
pub struct Monitor(Arc<Shared>);

impl Monitor {
    /// What needs an operator's attention. The gateway still serves.
    pub fn problem(&self) -> Option<String> {
        let registration = lock(&self.0.registration_problem).clone();
        registration.or_else(|| self.0.tls.as_ref()?.problem())
    }

    /// Why other gateways should get the clients.
    pub fn unready(&self) -> Option<String> {
        self.unready_after(&self.0.departure.announced)
    }

    /// As [`Monitor::unready`], but without the notice of a stop, during which it still accepts logins.
    pub fn not_serving(&self) -> Option<String> {
        self.unready_after(&self.0.departure.closing)
    }

    fn unready_after(&self, stage: &CancellationToken) -> Option<String> {
        if stage.is_cancelled() {
            return Some("it is stopping".to_owned());
        }
        let address = lock(&self.0.environment.avoided).first()?.clone();
        Some(format!(
            "it cannot reach the agent at {address}, which other gateways can"
        ))
    }

    /// Notices endpoints that have moved away from an agent that still responds, until it is dropped.
    pub async fn follow_moves(self) {
        for turn in 0.. {
            sleep(3 * SECOND).await;
            self.0.endpoints.end_superseded(turn).await;
        }
    }

    /// Probes agents and reports to the controllers, until it is dropped or the process is replaced.
    pub async fn report_health(self, controllers: Vec<String>) {
        let avoid = |orders: &v1::HealthOrders| lock(&self.0.environment.avoided).clone_from(&orders.avoid);
        let reporting = Checks::default().report(controllers, "gateway", self.0.info.address.clone(), avoid);
        self.0.departure.replaced.run_until_cancelled(reporting).await;
    }

    /// For `/v1/status`.
    pub fn status(&self) -> serde_json::Value {
        let (info, metrics) = (&self.0.info, &self.0.environment.metrics);
        let mut links: Vec<_> = self
            .0
            .endpoints
            .all()
            .iter()
            .filter_map(|endpoint| endpoint.link())
            .collect();
        links.sort_by_cached_key(|link| link.route().name.clone());
        let endpoints = links.iter().take(MAX_LISTED).map(|link| {
            let route = link.route();
            json!({ "name": route.name, "agent": route.agent, "connections": link.connections() })
        });
        let old = lock(&self.0.old_processes).clone().into_iter();
        let old = old.map(|(pid, sessions)| json!({ "pid": pid, "sessions": sessions }));
        json!({
            "role": "gateway",
            "id": self.0.cancels.gateway_id(),
            "address": info.address,
            "public_address": info.public_address,
            "domain": info.domain,
            "tls": info.tls,
            "problem": self.problem(),
            "sessions": metrics.sessions.get(),
            "old_processes": old.collect::<Vec<_>>(),
            "parked_sessions": metrics.parked.get(),
            "starting_connections": metrics.starting.get(),
            "endpoints": endpoints.collect::<Vec<_>>(),
        })
    }
}
