//! The HTTP service.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::extract::rejection::QueryRejection;
use axum::extract::{ConnectInfo, Query, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router, middleware};
use lakebed_transport::{Protocol, Security};
use prometheus_client::registry::Registry;
use serde::Deserialize;
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::access::{Client, Listener, authorize, check};
use crate::error::{ApiError, ErrorCode};
use crate::metrics::{Samples, process, render};
use crate::preamble;
use crate::vitals::Process;

/// How long requests under way may take once shutdown began, in milliseconds.
pub const DRAIN_MS: u64 = 2_000;
/// Scrapes in progress. On a file system that hangs, each keeps a thread.
const MAX_SCRAPES: usize = 4;
/// How long a further scrape waits for its turn.
const SCRAPE_WAIT: Duration = Duration::from_secs(10);

/// Whether the daemon can do its work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// It can.
    Ok,
    /// It cannot, for this reason.
    Unavailable(String),
}

impl From<Option<String>> for Health {
    fn from(problem: Option<String>) -> Health {
        problem.map_or(Health::Ok, Health::Unavailable)
    }
}

/// What a daemon reports about itself. The methods may be called on the runtime: they must not block.
pub trait StatusSource: Send + Sync + 'static {
    /// Any problem that needs an operator's attention, even if it affects only one timeline.
    fn health(&self) -> Health;

    /// Everything an operator may want to know.
    fn status(&self) -> serde_json::Value;

    /// Whether the daemon as a whole can take traffic. By default, whether it is healthy.
    fn readiness(&self) -> Health {
        self.health()
    }

    /// Separates readiness from health.
    fn with_readiness(self, readiness: impl Fn() -> Health + Send + Sync + 'static) -> impl StatusSource
    where
        Self: Sized,
    {
        WithReadiness {
            source: self,
            readiness,
        }
    }
}

struct WithReadiness<S, R> {
    source: S,
    readiness: R,
}

impl<S, R> StatusSource for WithReadiness<S, R>
where
    S: StatusSource,
    R: Fn() -> Health + Send + Sync + 'static,
{
    fn health(&self) -> Health {
        self.source.health()
    }

    fn status(&self) -> serde_json::Value {
        self.source.status()
    }

    fn readiness(&self) -> Health {
        (self.readiness)()
    }
}

/// Any pair of closures is a source.
impl<H, S> StatusSource for (H, S)
where
    H: Fn() -> Health + Send + Sync + 'static,
    S: Fn() -> serde_json::Value + Send + Sync + 'static,
{
    fn health(&self) -> Health {
        self.0()
    }

    fn status(&self) -> serde_json::Value {
        self.1()
    }
}

/// The service of one daemon, before it listens.
pub struct AdminServer {
    shared: Shared,
    more: Router,
    guarded: Router,
    preamble: Option<preamble::Reader>,
}

struct Shared {
    source: Box<dyn StatusSource>,
    registry: Registry,
    process: Process,
    samplers: Vec<Box<Sampler>>,
    scrapes: Arc<Semaphore>,
    /// The last reason that `/readyz` has withheld and logged.
    withheld: Mutex<String>,
    /// See [`AdminServer::with_serving`].
    serving: Option<Box<dyn Fn() -> Health + Send + Sync>>,
}

type Sampler = dyn Fn(&mut Samples) + Send + Sync;

impl Shared {
    fn problem(&self) -> Option<String> {
        match self.source.health() {
            Health::Ok => Security::installed().and_then(|security| security.problem()),
            Health::Unavailable(problem) => Some(problem),
        }
    }

    /// Blocks on the file system.
    fn scrape(&self, legacy: bool) -> Result<String, std::fmt::Error> {
        let (mut registered, mut samples) = (String::new(), Samples::default());
        prometheus_client::encoding::text::encode(&mut registered, &self.registry)?;
        for sampler in &self.samplers {
            sampler(&mut samples);
        }
        samples.flag("lakebed_ready", self.source.readiness() == Health::Ok);
        process::add_vitals(&mut samples, &self.process.measure(None, self.problem()));
        process::add_usage(&mut samples);
        Ok(render(&registered, &samples, legacy))
    }
}

impl AdminServer {
    /// A service for one daemon and its metrics.
    pub fn new(source: impl StatusSource, registry: Registry) -> AdminServer {
        let source = Box::new(source);
        AdminServer {
            shared: Shared {
                source,
                registry,
                process: Process::default(),
                samplers: Vec::new(),
                scrapes: Arc::new(Semaphore::new(MAX_SCRAPES)),
                withheld: Mutex::default(),
                serving: None,
            },
            more: Router::new(),
            guarded: Router::new(),
            preamble: None,
        }
    }

    /// Says what there is to measure in this process.
    pub fn with_process(mut self, process: Process) -> AdminServer {
        self.shared.process = process;
        self
    }

    /// Answers `/readyz?serving`, for a daemon that still takes traffic after it has announced its stop.
    pub fn with_serving(mut self, serving: impl Fn() -> Health + Send + Sync + 'static) -> AdminServer {
        self.shared.serving = Some(Box::new(serving));
        self
    }

    /// Adds metrics that are computed at each scrape, on a thread that may block.
    pub fn with_samples(mut self, sampler: impl Fn(&mut Samples) + Send + Sync + 'static) -> AdminServer {
        self.shared.samplers.push(Box::new(sampler));
        self
    }

    /// Adds the daemon's own paths.
    pub fn with_routes(self, more: Router) -> AdminServer {
        AdminServer {
            more: self.more.merge(more),
            ..self
        }
    }

    /// Adds paths that check their callers themselves.
    pub fn with_guarded_routes(self, more: Router) -> AdminServer {
        AdminServer {
            guarded: self.guarded.merge(more),
            ..self
        }
    }

    /// Lets `read` consume what a load balancer sends before HTTP or TLS. It returns the stream if there was such a
    /// preamble. An error closes the connection.
    #[must_use]
    pub fn with_preamble<F>(mut self, read: impl Fn(TcpStream) -> F + Send + Sync + 'static) -> AdminServer
    where
        F: Future<Output = io::Result<Option<TcpStream>>> + Send + 'static,
    {
        let reader: preamble::Reader = Arc::new(move |stream| Box::pin(read(stream)));
        self.preamble = Some(reader);
        self
    }

    /// Serves every caller that can reach the socket, without the guarded routes.
    pub async fn serve_socket(self, listener: UnixListener) -> io::Result<()> {
        let shared = Arc::new(self.shared);
        let router = reports(&shared).merge(self.more).merge(probes(&shared));
        axum::serve(listener, router.fallback(no_such_path)).await
    }

    /// Serves until `shutdown`, then lets requests under way finish for at most [`DRAIN_MS`].
    pub async fn serve(self, listener: TcpListener, shutdown: CancellationToken) -> io::Result<()> {
        let (shared, address) = (Arc::new(self.shared), listener.local_addr()?);
        let watched = shared.clone();
        let watching = async move {
            if watched.process.has_heartbeats {
                let process = watched.process.clone();
                process.watch(Some(address), move || watched.problem()).await;
            }
            std::future::pending::<()>().await;
        };
        let router = reports(&shared)
            .merge(self.more)
            .route_layer(middleware::from_fn(authorize))
            .merge(probes(&shared))
            .merge(self.guarded)
            .fallback(no_such_path);
        let drained = {
            let shutdown = shutdown.clone();
            async move {
                shutdown.cancelled().await;
                tokio::time::sleep(Duration::from_millis(DRAIN_MS)).await;
            }
        };
        let serving = axum::serve(
            Listener {
                port: lakebed_transport::Listener::new(listener, Protocol::Http),
                preamble: self.preamble,
                opening: JoinSet::new(),
            },
            router.into_make_service_with_connect_info::<Client>(),
        )
        .with_graceful_shutdown(async move { shutdown.cancelled().await });
        tokio::select! {
            result = serving.into_future() => result,
            () = drained => Ok(()),
            () = watching => Ok(()),
        }
    }
}

fn probes(shared: &Arc<Shared>) -> Router {
    Router::new()
        .route("/livez", get(async || respond(Health::Ok)))
        .route("/readyz", get(readyz))
        .with_state(shared.clone())
}

fn reports(shared: &Arc<Shared>) -> Router {
    Router::new()
        .route("/healthz", get(healthz))
        .route("/metrics", get(metrics))
        .route("/v1/status", get(status))
        .with_state(shared.clone())
}

async fn readyz(State(shared): State<Arc<Shared>>, request: Parts) -> Response {
    let mut readiness = match &shared.serving {
        // The kubelet may add `=`.
        Some(serving) if matches!(request.uri.query(), Some("serving" | "serving=")) => serving(),
        _ => shared.source.readiness(),
    };
    let has_token = request.headers.contains_key("authorization");
    // The reason can have addresses and TLS errors. A probe without credentials is no refusal to be logged.
    if let (Health::Unavailable(reason), Some(ConnectInfo(Client(peer)))) =
        (&mut readiness, request.extensions.get())
        && (!has_token && !peer.is_identified()
            || check(peer, &request.method, &request.headers).await.is_err())
    {
        let reason = std::mem::replace(reason, "not ready; the node's log has the reason".to_owned());
        let mut withheld = shared.withheld.lock().unwrap_or_else(PoisonError::into_inner);
        if *withheld != reason {
            tracing::warn!("not ready: {reason}");
            *withheld = reason;
        }
    }
    respond(readiness)
}

async fn healthz(State(shared): State<Arc<Shared>>) -> Response {
    respond(shared.problem().into())
}

fn respond(health: Health) -> Response {
    match health {
        Health::Ok => "ok\n".into_response(),
        Health::Unavailable(reason) => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response()
        }
    }
}

#[derive(Deserialize)]
struct Scrape {
    /// Whether to serve the earlier names too. Default: true.
    legacy: Option<bool>,
}

async fn metrics(
    State(shared): State<Arc<Shared>>,
    query: Result<Query<Scrape>, QueryRejection>,
) -> Result<Response, ApiError> {
    let Query(scrape) =
        query.map_err(|_| ApiError::new(ErrorCode::InvalidRequest, "`legacy` must be true or false"))?;
    let legacy = scrape.legacy.unwrap_or(true);
    let format = match legacy {
        true => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        false => "text/plain; version=0.0.4; charset=utf-8",
    };
    let turn = tokio::time::timeout(SCRAPE_WAIT, shared.scrapes.clone().acquire_owned()).await;
    let turn = turn.map_err(|_| {
        ApiError::new(
            ErrorCode::Unavailable,
            "earlier scrapes have not finished; check whether a disk hangs",
        )
    })?;
    let scrape = move || {
        let _turn = turn;
        shared.scrape(legacy)
    };
    match tokio::task::spawn_blocking(scrape).await {
        Ok(Ok(text)) => Ok(([(header::CONTENT_TYPE, format)], text).into_response()),
        _ => Err(ApiError::new(ErrorCode::Internal, "cannot encode the metrics")),
    }
}

async fn status(State(shared): State<Arc<Shared>>) -> Json<serde_json::Value> {
    Json(shared.source.status())
}

async fn no_such_path() -> ApiError {
    ApiError::new(
        ErrorCode::NotFound,
        "no such path; try /livez, /readyz, /healthz, /metrics or /v1/status",
    )
}
