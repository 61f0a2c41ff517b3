//! One endpoint name: its cached route, and the wake that all its waiting clients share.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use lakebed_proto::v1;
use lakebed_transport::Backoff;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tonic::{Code, Status};

use crate::directory::{cause, is_unknown_name};
use crate::endpoints::Environment;
use crate::limit::{Bucket, MINUTE};
use crate::link::{Link, Member};
use crate::liveness::ping;
use crate::lock;
use crate::readers::group;
use crate::readers::health::Health;
use crate::refusal::{Failure, Reason, Refusal};

/// The least time between two requests about one name.
pub const RESOLVE_GAP: Duration = Duration::from_millis(50);
/// How long an answer of the controllers is reused, unless it leads to a refusal.
pub const FRESH: Duration = Duration::from_millis(250);
pub const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the controllers may take before a cached route is used.
pub const CACHED_AFTER: Duration = Duration::from_secs(1);
/// Once an agent has not answered for this long, the controllers are asked whether the endpoint has moved.
const AGENT_SILENCE: Duration = Duration::from_millis(500);
/// The interval of further checks. They share an answer while it is [`FRESH`].
const MOVE_POLL: Duration = Duration::from_millis(90);
/// The connection's keep-alive has ended the link by then.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// A failed login wakes an endpoint at most once in this time, to replace a snapshot of verifiers that may be stale.
const RECHECK_INTERVAL: Duration = Duration::from_secs(300);

pub type Route = Arc<v1::EndpointInfo>;
type Wake = Shared<BoxFuture<'static, Result<Arc<Link>, Failure>>>;

pub struct Endpoint {
    pub name: String,
    /// Of a read-only name.
    pub group: group::Cache,
    /// Of a reader.
    pub health: Health,
    environment: Arc<Environment>,
    /// Held during a call to the controllers, so that clients share it.
    resolving: tokio::sync::Mutex<()>,
    state: Mutex<State>,
}

struct State {
    route: Option<Route>,
    answer: Option<(Instant, Result<Route, Failure>)>,
    link: Option<Arc<Link>>,
    /// Of a replica. Unlike `link`, it outlasts a failed wake.
    last_link: Option<Arc<Link>>,
    wake: Option<Wake>,
    /// The last failure of the wake in progress.
    wake_problem: Option<String>,
    unverified_wakes: Bucket,
    rechecks: Bucket,
}

impl Endpoint {
    pub fn new(name: &str, environment: Arc<Environment>) -> Arc<Endpoint> {
        let state = State {
            route: None,
            answer: None,
            link: None,
            last_link: None,
            wake: None,
            wake_problem: None,
            unverified_wakes: Bucket::new(environment.config.unverified_wakes_per_minute, MINUTE),
            rechecks: Bucket::new(1, RECHECK_INTERVAL),
        };
        Arc::new(Endpoint {
            name: name.to_owned(),
            group: Default::default(),
            health: Health::default(),
            environment,
            resolving: tokio::sync::Mutex::new(()),
            state: Mutex::new(state),
        })
    }

    pub fn has_route(&self) -> bool {
        self.group.has_readers() || lock(&self.state).route.is_some()
    }

    /// The link to the running compute.
    pub fn link(&self) -> Option<Arc<Link>> {
        lock(&self.state).link.clone().filter(|link| !link.has_ended())
    }

    /// Where the endpoint is, as far as can be known now.
    pub async fn route(&self) -> Result<Route, Failure> {
        if let Some(link) = self.link() {
            return Ok(link.route());
        }
        let Some(cached) = lock(&self.state).route.clone() else {
            return self.resolve().await;
        };
        if !self.environment.controllers_answer.load(Ordering::Relaxed) {
            return Ok(cached);
        }
        match timeout(CACHED_AFTER, self.resolve()).await {
            Err(_) | Ok(Err(Failure::Transient(_))) => Ok(cached),
            Ok(answer) => answer,
        }
    }

    /// The controllers' answer to a request that is sent after this call, unless they are slow or down.
    pub async fn current_route(&self) -> Option<Route> {
        if !self.environment.controllers_answer.load(Ordering::Relaxed) {
            return None;
        }
        timeout(CACHED_AFTER, self.resolve_within(Duration::ZERO))
            .await
            .ok()?
            .ok()
    }

    async fn resolve(&self) -> Result<Route, Failure> {
        self.resolve_within(FRESH).await
    }

    /// Reuses an answer that is at most `age` old. "No such endpoint" is shared only by callers that were already waiting.
    async fn resolve_within(&self, age: Duration) -> Result<Route, Failure> {
        let called = Instant::now();
        let _resolving = self.resolving.lock().await;
        let last = lock(&self.state).answer.clone();
        if let Some((sent, answer)) = last {
            let age = if matches!(answer, Err(Failure::Refused(_))) {
                Duration::ZERO
            } else {
                age
            };
            if sent + age > called {
                return answer;
            }
            if sent.elapsed() < RESOLVE_GAP {
                sleep_until(sent + RESOLVE_GAP).await;
            }
        }
        let sent = Instant::now();
        let answer = match timeout(RESOLVE_TIMEOUT, self.environment.directory.resolve(&self.name)).await {
            Ok(Ok(route)) => Ok(Arc::new(route)),
            Ok(Err(status)) if is_unknown_name(&status) => Err(self.unknown().into()),
            Ok(Err(status)) => Err(Failure::Transient(format!(
                "the controllers cannot place it: {}",
                cause(&status)
            ))),
            Err(_) => Err(Failure::Transient(
                "no controller answers, or they wait for a silent agent".to_owned(),
            )),
        };
        let mut state = lock(&self.state);
        match &answer {
            Ok(route) => {
                if let Some(link) = state
                    .link
                    .as_ref()
                    .filter(|link| supersedes(route, &link.route()))
                {
                    link.end(Reason::Shutdown.because(format!(
                        "terminating connection because endpoint \"{}\" has another compute now",
                        self.name
                    )));
                }
                state.route = Some(route.clone());
            }
            Err(Failure::Refused(_)) => state.route = None,
            Err(_) => {}
        }
        state.answer = Some((sent, answer.clone()));
        answer
    }

    fn unknown(&self) -> Refusal {
        let refusal = Reason::Route.because(format!("endpoint \"{}\" does not exist", self.name));
        refusal.hint("`lakebed endpoint list` shows the endpoints.")
    }

    /// Runs a step that depends on the agent of `route`. A host that drops packets gives no error, so the step is
    /// abandoned when the controllers name another agent.
    pub async fn guard<T>(
        &self,
        route: &v1::EndpointInfo,
        deadline: Instant,
        step: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let moved = async {
            sleep(AGENT_SILENCE).await;
            while !self
                .resolve()
                .await
                .is_ok_and(|current| supersedes(&current, route))
            {
                sleep(MOVE_POLL).await;
            }
        };
        let silent = || Failure::Transient(format!("agent {} or its compute did not answer", route.agent));
        tokio::select! {
            biased;
            result = timeout_at(deadline, step) => result.unwrap_or_else(|_| Err(silent())),
            () = moved => Err(silent()),
        }
    }

    /// The controllers know why a start has failed on the other hosts too.
    async fn with_all_hosts(&self, failure: Status) -> Status {
        if failure.code() == Code::Aborted
            && v1::Reason::of(&failure).may_be_host()
            && let Some(status) = self.current_route().await.and_then(|route| route.status.clone())
            && status.state() == v1::EndpointState::Failed
        {
            return Status::aborted(status.message);
        }
        failure
    }

    fn agent_failure(&self, route: &v1::EndpointInfo, status: &Status) -> Failure {
        match status.code() {
            Code::NotFound => self.unknown().into(),
            Code::ResourceExhausted if std::error::Error::source(status).is_none() => {
                let message = format!("endpoint \"{}\" cannot start: {}", self.name, status.message());
                Reason::Limit.because(message).into()
            }
            Code::Aborted => {
                let message = format!("endpoint \"{}\" failed to start: {}", self.name, status.message());
                Reason::Unavailable.because(message).into()
            }
            _ => Failure::Transient(format!("agent {}: {}", route.agent, cause(status))),
        }
    }

    /// Asks the agent for the verifier of a role. This wakes nothing.
    pub async fn verifier(
        &self,
        route: &v1::EndpointInfo,
        role: &str,
        deadline: Instant,
    ) -> Result<v1::Verifier, Failure> {
        let request = v1::GetVerifierRequest {
            endpoint: self.name.clone(),
            role: role.to_owned(),
        };
        let mut agent = v1::agent_client::AgentClient::new(self.environment.agent(&route.agent_address)?);
        let asking = async {
            let response = agent.get_verifier(request).await;
            Ok(response
                .map_err(|status| self.agent_failure(route, &status))?
                .into_inner())
        };
        self.guard(route, deadline, asking).await
    }

    /// As [`Endpoint::verifier`], for a pooled client. `None` if the agent is of release 0.3.0 or earlier.
    pub async fn check_login(
        &self,
        route: &v1::EndpointInfo,
        [role, database]: [&[u8]; 2],
        deadline: Instant,
    ) -> Result<Option<v1::LoginCheck>, Failure> {
        let (mut query, text) = (v1::LoginQuery::default(), |name| {
            str::from_utf8(name).unwrap_or_default().to_owned()
        });
        (query.endpoint, query.role, query.database) = (self.name.clone(), text(role), text(database));
        let mut agent =
            v1::pool_logins_client::PoolLoginsClient::new(self.environment.agent(&route.agent_address)?);
        let asking = async {
            match agent.check_login(query).await {
                Ok(response) => Ok(Some(response.into_inner())),
                Err(status) if status.code() == Code::Unimplemented => Ok(None),
                Err(status) => Err(self.agent_failure(route, &status)),
            }
        };
        self.guard(route, deadline, asking).await
    }

    /// Charges the wake, if one is needed, of a client that is not authenticated.
    pub fn admit_unverified(&self) -> Result<(), Refusal> {
        let is_awake = self.link().is_some();
        let mut state = lock(&self.state);
        if is_awake || state.wake.is_some() || state.unverified_wakes.take(Instant::now().into_std()) {
            return Ok(());
        }
        Err(Reason::Limit.because(format!(
            "endpoint \"{}\" was woken too often by clients that failed to log in; try again later",
            self.name
        )))
    }

    pub fn note_login(&self) {
        lock(&self.state).unverified_wakes.refill();
    }

    /// Whether a login that failed against a snapshot may wake the endpoint.
    pub fn may_recheck(&self) -> bool {
        lock(&self.state).rechecks.take(Instant::now().into_std())
    }

    /// Wakes the endpoint if necessary, and keeps it awake while the result exists.
    pub async fn join(self: &Arc<Self>, deadline: Instant) -> Result<Member, Failure> {
        let joining = async {
            loop {
                let link = match self.link() {
                    Some(link) => link,
                    None => self.wake().await?,
                };
                let route = link.route();
                if let Some(member) = self.guard(&route, deadline, link.join().map(Ok)).await? {
                    return Ok(member);
                }
            }
        };
        timeout_at(deadline, joining).await.unwrap_or_else(|_| {
            let problem = lock(&self.state).wake_problem.clone();
            Err(Failure::Transient(
                problem.unwrap_or_else(|| "its compute has not started yet".to_owned()),
            ))
        })
    }

    /// The wake runs in its own task, so that it does not depend on the client that began it.
    fn wake(self: &Arc<Self>) -> Wake {
        let mut state = lock(&self.state);
        if let Some(link) = state.link.clone().filter(|link| !link.has_ended()) {
            return std::future::ready(Ok(link)).boxed().shared();
        }
        let start = || {
            let endpoint = self.clone();
            let task = tokio::spawn(async move {
                let (began, metrics) = (Instant::now(), &endpoint.environment.metrics);
                let woken = endpoint.attach().await;
                metrics.wakes.count(if woken.is_ok() { "ok" } else { "failed" });
                if let Ok(link) = &woken {
                    tokio::spawn(endpoint.clone().watch_agent(link.clone()));
                    metrics.wake_seconds.observe(began.elapsed().as_secs_f64());
                }
                let mut state = lock(&endpoint.state);
                // The limit must not hide the cause of a start that keeps failing.
                if woken.is_err() {
                    state.unverified_wakes.refill();
                }
                if let Some(link) = woken.as_ref().ok().filter(|link| link.is_replica()) {
                    if let Some(previous) = state.last_link.replace(link.clone()) {
                        link.succeed(&previous);
                    }
                    endpoint.clone().follow_handover(link.clone());
                }
                (state.link, state.wake, state.wake_problem) = (woken.clone().ok(), None, None);
                woken
            });
            task.map(|joined| joined.unwrap_or_else(|_| Err(Refusal::stopping().into())))
                .boxed()
                .shared()
        };
        state.wake.get_or_insert_with(start).clone()
    }

    /// Resolves the endpoint while its agent is silent. That ends the link if the endpoint has moved.
    async fn watch_agent(self: Arc<Self>, link: Arc<Link>) {
        let (endpoint, link) = (&*self, &*link);
        let check = || async move {
            let (route, response) = (link.route(), ping(link.agent.clone()).map(Ok));
            endpoint
                .guard(&route, Instant::now() + PING_TIMEOUT, response)
                .await
                .is_ok()
        };
        tokio::select! {
            () = link.ended() => {}
            () = link.liveness.watch(check) => {}
        }
    }

    /// Attaches to a replica's successor even if all sessions stay parked, in order to see how that compute ends.
    fn follow_handover(self: Arc<Self>, link: Arc<Link>) {
        tokio::spawn(async move {
            link.ended().await;
            if link.handed_over().is_some() {
                let _ = self.wake().await;
            }
        });
    }

    async fn attach(&self) -> Result<Arc<Link>, Failure> {
        let (environment, mut retry) = (&self.environment, Retry::new(&self.environment));
        let admission = async {
            let permit = environment.waking.acquire().await;
            while !lock(&environment.wakes).take(Instant::now().into_std()) {
                sleep(Duration::from_millis(10)).await;
            }
            permit
        };
        let Ok(_permit) = timeout_at(retry.deadline, admission).await else {
            return Err(Reason::Limit
                .because("the gateway is waking too many endpoints; try again later")
                .into());
        };
        let handed_over = lock(&self.state)
            .link
            .as_ref()
            .and_then(|link| link.handed_over());
        let is_handover = handed_over.is_some_and(|at| at.elapsed() < environment.config.wake_timeout());
        loop {
            let attempt = async {
                if is_handover {
                    // A cached route would prolong the pause of a move.
                    self.current_route().await;
                }
                let route = self.route().await?;
                let agent = environment.agent(&route.agent_address)?;
                let attaching = Link::attach(environment.clone(), agent, route.clone());
                let attaching = async {
                    match attaching.await {
                        Ok(link) => Ok(link),
                        // The controllers are about to roll back.
                        Err(status) if status.code() == Code::Aborted && is_handover => Err(
                            Failure::Transient(format!("it failed to start: {}", status.message())),
                        ),
                        Err(status) => Err(self.agent_failure(&route, &self.with_all_hosts(status).await)),
                    }
                };
                self.guard(&route, retry.deadline, attaching).await
            };
            match attempt.await {
                Ok(link) => return Ok(link),
                Err(failure) => {
                    if let Failure::Transient(problem) = &failure {
                        lock(&self.state).wake_problem = Some(problem.clone());
                    }
                    retry.after(self, failure).await?;
                }
            }
        }
    }

    fn timed_out(&self, mut problem: String) -> Refusal {
        if let Some((_, Err(Failure::Transient(controllers)))) = &lock(&self.state).answer
            && *controllers != problem
        {
            problem = format!("{problem}; {controllers}");
        }
        let (name, wait) = (&self.name, self.environment.config.wake_timeout());
        let refusal = Reason::Unavailable.because(format!(
            "endpoint \"{name}\" is not available after {wait:?}: {problem}"
        ));
        refusal.hint("`lakebed endpoint list` shows its state.")
    }
}

/// Whether the compute of `old` is no longer the endpoint's.
fn supersedes(new: &v1::EndpointInfo, old: &v1::EndpointInfo) -> bool {
    let has_moved = !new.agent_address.is_empty() && new.agent_address != old.agent_address;
    new.id != old.id || new.generation > old.generation || new.generation == old.generation && has_moved
}

/// Repeats a step after transient failures, for as long as a connection may wait.
pub struct Retry {
    pub deadline: Instant,
    backoff: Backoff,
}

impl Retry {
    pub fn new(environment: &Environment) -> Retry {
        Retry {
            deadline: Instant::now() + environment.config.wake_timeout(),
            backoff: Backoff::new(Duration::from_millis(10), FRESH),
        }
    }

    /// Waits for the next attempt, or returns the final failure.
    pub async fn after(&mut self, endpoint: &Endpoint, failure: Failure) -> Result<(), Failure> {
        let Failure::Transient(problem) = failure else {
            return Err(failure);
        };
        let delay = self.backoff.next_delay();
        // An attempt without time to finish would replace the cause by a timeout.
        if Instant::now() + 2 * delay >= self.deadline {
            return Err(endpoint.timed_out(problem).into());
        }
        sleep(delay).await;
        // A link to an agent that only refuses would otherwise never be checked against the controllers.
        if delay >= FRESH {
            let _ = timeout(CACHED_AFTER, endpoint.resolve()).await;
        }
        Ok(())
    }
}
