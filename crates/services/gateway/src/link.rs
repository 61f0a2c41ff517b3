//! A gateway's attachment to a running compute, and its side of the rounds that precede a suspension.
//!
//! ```text
//!  Open ──Quiesce──► Quiescing ──Suspend──► Suspending ──all members have left──► Ended
//!    ▲                   │
//!    └───────────────────┘ a blocker, Resume, or 15 seconds
//! ```
//!
//! Every connection to the compute belongs to a [`Member`]. None joins outside `Open`, and a member that has consented
//! forwards nothing of its client until the round is over. So no statement can reach a compute that is being suspended.
//!
//! A handover has `Draining` in place of `Quiescing`: each member answers at its next transaction boundary, and a waiting
//! client does not end the round. Members may join during a survey, which never leads to `Suspending`.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use lakebed_proto::metadata::{LAST_CRASH, PINNING};
use lakebed_proto::round::{EXAMINE_TIME, HANDOVER_HEADER, HOLD_TIME, Handover, Kind};
use lakebed_proto::v1;
use lakebed_proto::v1::agent_client::AgentClient;
use lakebed_proto::v1::agent_message::Message as FromAgent;
use lakebed_proto::v1::gateway_message::Message as ToAgent;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use crate::directory::cause;
use crate::endpoint::Route;
use crate::endpoints::Environment;
use crate::liveness::Liveness;
use crate::lock;
use crate::metrics::Counted;
use crate::pool::Pools;
use crate::refusal::{Reason, Refusal};

/// Time for sessions to answer. The agent waits for 5 seconds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
/// The longest that clients are held back after the gateway has consented.
const HOLD_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for sessions to close or park, and for the agent to end the stream afterwards.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_BLOCKERS: usize = 16;

#[derive(Clone, Debug)]
pub enum Phase {
    Open,
    Quiescing(u64),
    Draining(u64, Handover),
    Suspending,
    /// With the error for sessions that remain.
    Ended(Arc<Refusal>),
}

/// A member that has logged in.
struct Session {
    role: String,
    /// `None` for a pooled session.
    pid: Option<u32>,
}

#[derive(Default)]
struct Members {
    next_id: u64,
    all: HashMap<u64, Option<Session>>,
    /// The process IDs of pooled backends.
    pooled: HashSet<u32>,
    /// Pooled backends whose process ID is not known yet. The agent would take them for direct connections.
    starting: usize,
    /// Counts rounds. The agent's numbers need not be unique.
    round: u64,
    unanswered: HashSet<u64>,
    blockers: Vec<String>,
    /// Blockers beyond the limit, or with the same description as another.
    unlisted: usize,
    /// A client is being held back.
    disturbed: bool,
}

impl Members {
    fn block(&mut self, id: u64, reason: &str) {
        let blocker = match self.all.get(&id) {
            Some(Some(Session { role, pid: Some(pid) })) => format!("{reason} (role {role}, pid {pid})"),
            Some(Some(Session { role, pid: None })) => format!("{reason} (role {role}, pooled)"),
            _ => reason.to_owned(),
        };
        if self.blockers.len() < MAX_BLOCKERS && !self.blockers.contains(&blocker) {
            self.blockers.push(blocker);
        } else {
            self.unlisted += 1;
        }
    }

    fn is_complete(&self) -> bool {
        self.unanswered.is_empty() && self.starting == 0
    }

    fn block_unanswered(&mut self) {
        for id in std::mem::take(&mut self.unanswered) {
            self.block(id, "a session that was not examined in time");
        }
    }

    /// Ends the collection of answers.
    fn report(&mut self, round: u64) -> v1::Quiesced {
        self.unanswered.clear();
        v1::Quiesced {
            round,
            blockers: std::mem::take(&mut self.blockers),
            backend_pids: self
                .all
                .values()
                .flatten()
                .filter_map(|session| session.pid)
                .chain(self.pooled.iter().copied())
                .collect(),
        }
    }
}

const MAX_ADMISSIONS: usize = 4;
const MAX_SURVEYS: usize = 4;

pub struct Link {
    /// The latest Awake, and its endpoint with the agent's address.
    current: Mutex<(Arc<v1::Awake>, Route)>,
    phase: watch::Sender<Phase>,
    members: Mutex<Members>,
    /// Wakes the driver when `members` has changed.
    changed: Notify,
    /// Limits the direct logins of pooled clients, so that a burst does not exhaust `max_connections`.
    pub admissions: tokio::sync::Semaphore,
    /// Limits the idle sessions that a survey examines at once.
    pub surveys: Arc<tokio::sync::Semaphore>,
    pub agent: Channel,
    pub liveness: Liveness,
    pools: OnceLock<Arc<Pools>>,
    handed_over: OnceLock<Instant>,
    /// Of a replica that was suspended: no session has read beyond it.
    pub last_visible_lsn: OnceLock<u64>,
    /// Of a replica: it has replayed at least this far.
    pub replay_lsn: tokio::sync::Mutex<u64>,
    /// Differs between two computes of a branch if a crash separates them.
    pub last_crash: Option<u64>,
    /// Set once the agent has announced the stop.
    announced: OnceLock<()>,
    /// Set by [`Link::succeed`].
    unclean_stops: OnceLock<u64>,
}

fn describe(mut awake: v1::Awake, resolved: &v1::EndpointInfo) -> (Arc<v1::Awake>, Route) {
    let mut route = awake.endpoint.take().unwrap_or_else(|| resolved.clone());
    route.agent_address.clone_from(&resolved.agent_address);
    (Arc::new(awake), Arc::new(route))
}

impl Link {
    /// Returns once the compute accepts connections.
    pub async fn attach(
        environment: Arc<Environment>,
        agent: Channel,
        route: Route,
    ) -> Result<Arc<Link>, Status> {
        let (requests, receiver) = mpsc::channel(16);
        send(&requests, ToAgent::Open(route.name.clone()));
        let mut request = Request::new(ReceiverStream::new(receiver));
        for header in [PINNING, HANDOVER_HEADER] {
            request
                .metadata_mut()
                .insert(header, MetadataValue::from_static("1"));
        }
        let (metadata, mut responses, _) = AgentClient::new(agent.clone())
            .attach(request)
            .await?
            .into_parts();
        let Some(FromAgent::Awake(awake)) = responses.message().await?.and_then(|first| first.message) else {
            return Err(Status::unavailable("the compute stopped while it was starting"));
        };
        let link = Arc::new(Link {
            current: Mutex::new(describe(awake, &route)),
            phase: watch::Sender::new(Phase::Open),
            members: Mutex::default(),
            admissions: tokio::sync::Semaphore::new(MAX_ADMISSIONS),
            surveys: Arc::new(tokio::sync::Semaphore::new(MAX_SURVEYS)),
            agent,
            liveness: Liveness::default(),
            pools: OnceLock::new(),
            handed_over: OnceLock::new(),
            announced: OnceLock::new(),
            unclean_stops: OnceLock::new(),
            last_visible_lsn: OnceLock::new(),
            replay_lsn: Default::default(),
            last_crash: metadata
                .get(LAST_CRASH)
                .and_then(|value| value.to_str().ok()?.parse().ok()),
            changed: Notify::new(),
        });
        let cancels = environment.cancels.clone();
        tokio::spawn(crate::listing::report(cancels, link.clone(), link.agent.clone()));
        let driver = Driver {
            link: link.clone(),
            environment,
            requests,
            round: None,
        };
        tokio::spawn(driver.run(responses));
        Ok(link)
    }

    pub fn awake(&self) -> Arc<v1::Awake> {
        lock(&self.current).0.clone()
    }

    pub fn route(&self) -> Route {
        lock(&self.current).1.clone()
    }

    pub fn is_replica(&self) -> bool {
        matches!(
            self.route().mode(),
            v1::EndpointMode::Replica | v1::EndpointMode::Fixed
        )
    }

    /// Continues the count of the endpoint's previous link. An agent forgets a replica's crash at a move or a restart.
    pub fn succeed(&self, previous: &Link) {
        let is_reported = self.last_crash.is_some() && self.last_crash != previous.last_crash;
        let is_unclean = is_reported || previous.announced.get().is_none();
        self.unclean_stops
            .get_or_init(|| previous.unclean_stops() + u64::from(is_unclean));
    }

    /// How many earlier links of the endpoint ended without an announcement, or were followed by a reported crash.
    pub fn unclean_stops(&self) -> u64 {
        self.unclean_stops.get().copied().unwrap_or_default()
    }

    /// Whether the compute shares this gateway's loopback interface.
    pub fn is_local(&self, environment: &Environment) -> bool {
        environment.network.as_ref() == Some(&self.awake().network)
    }

    pub fn pools(self: &Arc<Self>, environment: &Arc<Environment>) -> &Pools {
        self.pools
            .get_or_init(|| Pools::start(environment.clone(), self.clone(), self.agent.clone()))
    }

    pub async fn ended(&self) {
        let _ = self
            .phase
            .subscribe()
            .wait_for(|phase| matches!(phase, Phase::Ended(_)))
            .await;
    }

    pub fn connections(&self) -> usize {
        lock(&self.members).all.len()
    }

    pub fn has_ended(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Ended(_))
    }

    pub fn end(&self, why: Refusal) {
        self.enter(Phase::Ended(Arc::new(why)));
        self.changed.notify_one();
    }

    fn enter(&self, next: Phase) {
        self.phase.send_if_modified(|phase| {
            let is_live = !matches!(phase, Phase::Ended(_));
            if is_live {
                *phase = next;
            }
            is_live
        });
    }

    /// When the sessions were parked for a handover.
    pub fn handed_over(&self) -> Option<Instant> {
        self.handed_over.get().copied()
    }

    /// The error for a session that a handover closes.
    pub fn restarted(&self, blocker: &str) -> Refusal {
        let message = format!(
            "terminating connection because endpoint \"{}\" is restarting and cannot carry over {blocker}",
            self.route().name
        );
        Reason::Shutdown.because(message).hint("Connect again.")
    }

    /// The error for a session that a suspension closes.
    pub fn suspended(&self) -> Refusal {
        if self.handed_over().is_some() {
            return self.restarted("this session");
        }
        let message = format!(
            "terminating connection because endpoint \"{}\" is being suspended",
            self.route().name
        );
        Reason::Shutdown
            .because(message)
            .hint("Connect again to wake it.")
    }

    /// Waits for the end of a round in progress. `None`: the link has ended.
    pub async fn join(self: Arc<Self>) -> Option<Member> {
        let mut phase = self.phase.subscribe();
        loop {
            {
                let mut members = lock(&self.members);
                let current = phase.borrow_and_update().clone();
                match current {
                    Phase::Open
                    | Phase::Draining(
                        _,
                        Handover {
                            kind: Kind::Survey, ..
                        },
                    ) => {
                        members.next_id += 1;
                        let id = members.next_id;
                        members.all.insert(id, None);
                        return Some(Member {
                            link: self.clone(),
                            id,
                            phase,
                        });
                    }
                    Phase::Ended(_) => return None,
                    Phase::Quiescing(_) | Phase::Draining(..) | Phase::Suspending => members.disturbed = true,
                }
            }
            self.changed.notify_one();
            phase.changed().await.ok()?;
        }
    }
}

/// One connection's place in a link.
pub struct Member {
    pub link: Arc<Link>,
    id: u64,
    phase: watch::Receiver<Phase>,
}

impl Member {
    /// From now on the member answers rounds. Until now it blocked them.
    pub fn establish(&self, role: &[u8], pid: Option<u32>) {
        let role = String::from_utf8_lossy(role).into_owned();
        lock(&self.link.members)
            .all
            .insert(self.id, Some(Session { role, pid }));
    }

    pub async fn next_phase(&mut self) -> Phase {
        // The link, which this member keeps, has the sender.
        let _ = self.phase.changed().await;
        self.phase.borrow_and_update().clone()
    }

    /// Waits until the compute is stopping, and returns the error for the client.
    pub async fn stopping(&self) -> Refusal {
        let mut phase = self.phase.clone();
        let stopping = phase.wait_for(|phase| matches!(phase, Phase::Suspending | Phase::Ended(_)));
        match stopping.await.map(|phase| phase.clone()) {
            Ok(Phase::Ended(why)) => (*why).clone(),
            _ => self.link.suspended(),
        }
    }

    /// Consents to the round, unless there are blockers.
    pub fn answer(&self, round: u64, blockers: &[String]) {
        let mut members = lock(&self.link.members);
        if members.round == round && members.unanswered.remove(&self.id) {
            blockers.iter().for_each(|reason| members.block(self.id, reason));
            self.link.changed.notify_one();
        }
    }

    /// The client has sent something since this member consented.
    pub fn disturb(&self) {
        lock(&self.link.members).disturbed = true;
        self.link.changed.notify_one();
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let mut members = lock(&self.link.members);
        members.all.remove(&self.id);
        if members.unanswered.remove(&self.id) || members.all.is_empty() {
            self.link.changed.notify_one();
        }
    }
}

/// A pooled backend's place in a link. The session that borrows it answers the rounds.
pub struct PoolMember {
    pub link: Arc<Link>,
    pid: Option<u32>,
}

impl PoolMember {
    pub fn new(link: Arc<Link>) -> PoolMember {
        lock(&link.members).starting += 1;
        PoolMember { link, pid: None }
    }

    pub fn establish(&mut self, pid: u32) {
        let mut members = lock(&self.link.members);
        members.starting -= 1;
        members.pooled.insert(pid);
        self.pid = Some(pid);
        self.link.changed.notify_one();
    }
}

impl Drop for PoolMember {
    fn drop(&mut self) {
        let mut members = lock(&self.link.members);
        match self.pid {
            Some(pid) => _ = members.pooled.remove(&pid),
            None => members.starting -= 1,
        }
        self.link.changed.notify_one();
    }
}

/// An agent that leaves the queue full gets no answer, and so no consent.
fn send(requests: &mpsc::Sender<v1::GatewayMessage>, message: ToAgent) {
    let _ = requests.try_send(v1::GatewayMessage {
        message: Some(message),
    });
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Collecting,
    Consented,
    /// Busy was sent too.
    Objected,
}

#[derive(Clone, Copy)]
struct Round {
    number: u64,
    step: Step,
    deadline: Instant,
}

/// The task that talks to the agent.
struct Driver {
    link: Arc<Link>,
    environment: Arc<Environment>,
    requests: mpsc::Sender<v1::GatewayMessage>,
    round: Option<Round>,
}

impl Driver {
    async fn run(mut self, mut responses: Streaming<v1::AgentMessage>) {
        let attached = Counted::new(&self.environment.metrics.attached);
        let name = self.link.route().name.clone();
        let why = loop {
            let deadline = self.round.map(|round| round.deadline);
            let response = tokio::select! {
                response = responses.message() => Some(response),
                () = self.link.changed.notified() => None,
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => None,
                () = self.environment.stopping.cancelled() => break Refusal::stopping(),
            };
            match response {
                _ if self.link.has_ended() => return,
                None => {}
                Some(Ok(Some(response))) => match response.message {
                    Some(FromAgent::Awake(awake)) => {
                        let described = describe(awake, &self.link.route());
                        *lock(&self.link.current) = described;
                    }
                    Some(FromAgent::Quiesce(number)) => self.begin(number),
                    Some(FromAgent::Resume(number))
                        if self.round.is_some_and(|round| round.number == number) =>
                    {
                        self.reopen("resumed");
                    }
                    Some(FromAgent::Suspend(number)) => break self.suspend(number).await,
                    Some(FromAgent::Resume(_)) | None => {}
                },
                Some(Ok(None)) => {
                    let message = format!(
                        "terminating connection because the compute of endpoint \"{name}\" has stopped"
                    );
                    break Reason::Shutdown.because(message);
                }
                Some(Err(status)) => {
                    let cause = cause(&status);
                    tracing::warn!(endpoint = name, cause, "lost the agent");
                    break Reason::Lost.because(format!(
                        "the gateway lost the agent of endpoint \"{name}\": {cause}"
                    ));
                }
            }
            self.advance();
        };
        self.link.end(why);
        // Dropping the responses first would reset the stream, which the agent could take for a failure.
        drop((self, attached));
        let _ = timeout(LEAVE_TIMEOUT, async {
            while let Ok(Some(_)) = responses.message().await {}
        })
        .await;
    }

    fn begin(&mut self, number: u64) {
        let mut members = lock(&self.link.members);
        members.round += 1;
        members.disturbed = false;
        members.blockers.clear();
        members.unlisted = 0;
        if let Some(handover) = Handover::decode(number) {
            // A member that is logging in answers afterwards.
            members.unanswered = members.all.keys().copied().collect();
            self.link.enter(Phase::Draining(members.round, handover));
            self.round = Some(Round {
                number,
                step: Step::Collecting,
                deadline: Instant::now() + handover.wait + EXAMINE_TIME,
            });
            return;
        }
        members.unanswered = members
            .all
            .iter()
            .filter(|(_, session)| session.is_some())
            .map(|(id, _)| *id)
            .collect();
        if members.unanswered.len() < members.all.len() {
            members.blockers.push("a client that is logging in".to_owned());
        }
        // Under the lock, so that no member joins unnoticed.
        self.link.enter(Phase::Quiescing(members.round));
        self.round = Some(Round {
            number,
            step: Step::Collecting,
            deadline: Instant::now() + ANSWER_TIMEOUT,
        });
    }

    fn advance(&mut self) {
        let Some(round) = self.round else { return };
        let is_late = Instant::now() >= round.deadline;
        match Handover::decode(round.number) {
            Some(handover) if round.step == Step::Collecting => {
                return self.collect(round, handover.kind, is_late);
            }
            Some(_) if !is_late => return,
            _ => {}
        }
        let mut members = lock(&self.link.members);
        match round.step {
            Step::Collecting if members.is_complete() || members.disturbed || is_late => {
                if members.disturbed {
                    members.block(0, "a client that has just become active");
                } else {
                    members.block_unanswered();
                }
                let quiesced = members.report(round.number);
                drop(members);
                let is_blocked = !quiesced.blockers.is_empty();
                send(&self.requests, ToAgent::Quiesced(quiesced));
                match is_blocked {
                    true => self.reopen("blocked"),
                    false => {
                        self.round = Some(Round {
                            step: Step::Consented,
                            deadline: Instant::now() + HOLD_TIMEOUT,
                            ..round
                        });
                    }
                }
            }
            _ if is_late => {
                drop(members);
                // The consent has expired, and the agent must not act on it.
                send(&self.requests, ToAgent::Busy(round.number));
                self.reopen("expired");
            }
            Step::Consented if members.disturbed => {
                send(&self.requests, ToAgent::Busy(round.number));
                self.round = Some(Round {
                    step: Step::Objected,
                    ..round
                });
            }
            _ => {}
        }
    }

    /// Answers the round of a handover once its result is known.
    fn collect(&mut self, round: Round, kind: Kind, is_late: bool) {
        let mut members = lock(&self.link.members);
        if is_late {
            members.block_unanswered();
        }
        let is_blocked = kind == Kind::Hold && !members.blockers.is_empty();
        if !is_blocked && !is_late && !members.is_complete() {
            return;
        }
        let mut quiesced = members.report(round.number);
        quiesced
            .blockers
            .extend((members.unlisted > 0).then(|| format!("{} more", members.unlisted)));
        drop(members);
        send(&self.requests, ToAgent::Quiesced(quiesced));
        match kind {
            Kind::Survey => self.reopen("surveyed"),
            _ if is_blocked => self.reopen("blocked"),
            // Another gateway may need all its time.
            _ => {
                self.round = Some(Round {
                    step: Step::Consented,
                    deadline: round.deadline + HOLD_TIME,
                    ..round
                });
            }
        }
    }

    fn reopen(&mut self, outcome: &'static str) {
        self.environment.metrics.rounds.count(outcome);
        self.round = None;
        self.link.enter(Phase::Open);
    }

    async fn suspend(&self, round: u64) -> Refusal {
        let rounds = &self.environment.metrics.rounds;
        if Handover::decode(round).is_some() {
            self.link.handed_over.get_or_init(Instant::now);
            rounds.count("handed_over");
        } else {
            rounds.count("suspended");
        }
        let _ = self.link.announced.set(());
        self.link.enter(Phase::Suspending);
        let left = async {
            crate::readers::position::record(&self.link, self.link.agent.clone()).await;
            while self.link.connections() > 0 {
                self.link.changed.notified().await;
            }
        };
        let _ = timeout(LEAVE_TIMEOUT, left).await;
        self.link.suspended()
    }
}
