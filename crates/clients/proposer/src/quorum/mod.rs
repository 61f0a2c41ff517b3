//! Drives the state machine of [`lakebed_quorum::proposer`] with sockets, a clock and the local WAL. In Raft's terms, the
//! proposer is the candidate and then the leader, and the safekeepers (acceptors) are its followers.
//!
//! ```text
//!  WAL thread:   Written::advance ─► Executor::append ─► Links::send ─► encoder ─► outbox ─► safekeepers
//!  driver task:  Committed::committed ◄─ Executor::on_commit ◄─ Links::on_event ◄─ link ◄───────┘
//! ```
//!
//! A lost election is retried after a random delay, in a higher term and on new streams. Being fenced and losing the lease
//! are final: [`Standing`] reports them at once, and the owner of Postgres stops it. See [`Committed::wind_down`] for the exception.

mod encoder;
mod executor;
mod handover;
mod in_flight;
mod link;
mod links;
mod members;
mod outbox;
mod read_lease;
pub mod read_wal;
mod rpcs;
mod spare;
mod timers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lakebed_control_client::branch::Branch;
use lakebed_control_client::ticks::next_tick;
use lakebed_quorum::proposer::{Config, Phase, Proposer};
use lakebed_types::{Generation, Lsn, NodeId, Term};
use rand::{Rng, SeedableRng};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::config::ProposerConfig;
use crate::local_wal::LocalWal;
use crate::spans::Spans;
use executor::{Context, Executor, Outcome};
pub use handover::{Taken, Written, written};
use links::Links;
pub(crate) use members::replace;
pub use members::{Members, Safekeepers};
pub use read_lease::DURATION_MS as READ_LEASE_MS;
use rpcs::{Reply, Rpcs};
use timers::{IdleTick, TICK, idle_tick};

/// How long a safekeeper that announced its shutdown is expected back: enough for a reboot.
pub const RESTART_TIMEOUT: Duration = Duration::from_secs(600);
/// An election without progress for this long is lost.
const ELECTION: Duration = Duration::from_secs(5);
/// Pause after a lost election, at least and at most.
const ELECTION_PAUSE_MS: std::ops::Range<u64> = 50..400;
/// Limit on unacknowledged WAL for one safekeeper.
const IN_FLIGHT_BYTES: u64 = 16 << 20;
/// Terms that remain after a fold. Twice as many still fit in one block of a control file.
const KEPT_TERMS: usize = 64;
/// Capacity of the queue of link events.
const EVENTS: usize = 1024;
/// Capacity of the queue of RPC replies.
const REPLIES: usize = 16;

/// A term that was won.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Won {
    /// The term.
    pub term: Term,
    /// Its first LSN: the compute boots here.
    pub start: Lsn,
}

/// Why the proposer stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lost {
    /// Another compute has this higher term.
    Fenced(Term),
    /// No quorum for the length of the lease.
    LeaseExpired,
    /// A stop was requested.
    Stopped,
}

/// One safekeeper as the driver sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerView {
    /// Its `host:port`.
    pub address: String,
    /// It receives WAL but does not vote.
    pub learner: bool,
    /// Its state in the protocol.
    pub phase: Option<Phase>,
    /// End of the WAL that it has acknowledged in this term.
    pub flush: Option<Lsn>,
    /// The commit LSN that it last reported on the current stream.
    pub commit: Option<Lsn>,
    /// A quorum does without it for now, and it gets WAL some milliseconds later than the others.
    pub spare: bool,
    /// The last error; empty while it works.
    pub trouble: String,
}

/// The proposer's published state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// The term, once won.
    pub won: Option<Won>,
    /// Everything below is on a quorum; zero until the term's start is.
    pub commit: Lsn,
    /// Why it ended.
    pub lost: Option<Lost>,
    /// By node.
    pub peers: BTreeMap<u64, PeerView>,
    /// Elections lost so far.
    pub elections_lost: u64,
    /// Generation of the safekeepers that this compute acts under.
    pub generation: Generation,
    /// The last generation that came into force.
    pub settled: Generation,
}

/// Receives each commit LSN, at once and in order. It is called with the executor locked and must not block.
pub trait Committed: std::fmt::Debug + Send + Sync {
    /// A quorum has everything below `lsn`.
    fn committed(&self, lsn: Lsn);

    /// Of what is committed up to `commit`, the pageservers that this safekeeper feeds have everything below `upto`. Told several
    /// times a second while there is WAL.
    fn ingested(&self, _by: NodeId, _upto: Lsn, _commit: Lsn) {}

    /// No successor is expected before `end_ms` of `CLOCK_BOOTTIME`: [`READ_LEASE_MS`] after a quorum last responded.
    fn read_lease(&self, _end_ms: u64) {}

    /// The lease has expired, but only because safekeepers were shut down. A writer that returns true must stop serving
    /// clients now and for good. It keeps its term for up to [`RESTART_TIMEOUT`], to commit its last WAL when they return.
    fn wind_down(&self) -> bool {
        false
    }
}

/// What the driver works with.
#[derive(Debug)]
pub struct Driver {
    /// The branch.
    pub branch: Branch,
    /// Lease and heartbeat.
    pub config: ProposerConfig,
    /// This compute's WAL.
    pub local: Arc<LocalWal>,
    /// Receives the commit LSN.
    pub acks: Arc<dyn Committed>,
    /// Where this compute's WAL comes from.
    pub written: Taken,
    /// Timings of commits.
    pub spans: Arc<Spans>,
    /// Where it publishes its state.
    pub standing: watch::Sender<Standing>,
    /// The safekeepers' membership.
    pub members: Members,
    /// Ends it.
    pub stop: CancellationToken,
}

impl Standing {
    /// Whether every member that takes part knows all that is committed, and most members do. `peers` is some milliseconds older
    /// than `commit`: just after an election nobody takes part yet by it.
    pub fn all_told(&self) -> bool {
        let members = || self.peers.values().filter(|peer| !peer.learner);
        let knows = |peer: &PeerView| peer.commit >= Some(self.commit);
        let mut part = members().filter(|peer| peer.trouble.is_empty() && peer.flush.is_some());
        part.all(knows) && 2 * members().filter(|peer| knows(peer)).count() > members().count()
    }
}

impl Driver {
    /// Runs until stopped, fenced or without a quorum for the length of the lease.
    pub async fn run(self) {
        self.run_within(Term(0), Term(u64::MAX)).await;
    }

    pub(crate) async fn run_within(self, mut floor: Term, ceiling: Term) {
        let (config, standing) = (self.config, self.standing);
        let began = Instant::now();
        let mut context = Some(Context {
            local: self.local.clone(),
            acks: self.acks,
            spans: self.spans,
            standing: standing.clone(),
            members: self.members,
            allows_spare: config.spare_safekeeper,
        });
        let lost = loop {
            // A panic in the executor loses the context.
            let Some(ready) = context.take() else {
                break Lost::Stopped;
            };
            let outcome = tokio::select! {
                outcome = run_term(ready, &self.branch, config, &self.written, (floor, ceiling), began) => outcome,
                () = self.stop.cancelled() => Outcome::Lost(Lost::Stopped),
            };
            context = self.written.remove().map(Executor::into_context);
            match outcome {
                Outcome::Lost(lost) => break lost,
                Outcome::Retry(term) => {
                    tracing::info!(term = term.0, "election lost; trying again");
                    standing.send_modify(|standing| standing.elections_lost += 1);
                    floor = floor.max(term);
                    let pause = rand::rngs::StdRng::from_os_rng().random_range(ELECTION_PAUSE_MS);
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                }
            }
        };
        match &lost {
            Lost::Fenced(term) => tracing::error!(term = term.0, "fenced: another compute has this branch"),
            Lost::LeaseExpired => {
                tracing::error!(
                    lease_ms = config.lease_ms,
                    "lease expired without contact to a quorum of safekeepers; check that they are reachable and that the branch exists"
                );
            }
            Lost::Stopped => {}
        }
        self.local.close();
        if let Some(context) = &context {
            context.members.caught_up(None);
        }
        standing.send_modify(|standing| standing.lost = Some(lost));
        // Only after the reason is published, so that a waiter who sees `acks` close can read it.
        drop(context);
    }
}

/// Why the driver's task woke.
enum Wake {
    Tick,
    Controller,
    Reply(Reply),
    /// A link, a timer or the writer. Every wake-up serves these.
    Other,
}

/// The event loop of one election above `floor`, and of the term that it wins. It leaves the executor in `shared`.
async fn run_term(
    context: Context,
    branch: &Branch,
    config: ProposerConfig,
    shared: &Taken,
    (floor, ceiling): (Term, Term),
    began: Instant,
) -> Outcome {
    let now_ms = || u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    let core_config = Config {
        membership: context.members.current().membership.clone(),
        system_id: branch.system_id,
        pg_version: branch.version,
        segment_bytes: u64::from(branch.segment_bytes),
        lease_ms: config.lease_ms,
        heartbeat_ms: config.heartbeat_ms,
        election_ms: ELECTION.as_millis() as u64,
        chunk_bytes: links::CHUNK_BYTES,
        in_flight_bytes: IN_FLIGHT_BYTES,
        kept_terms: Some(KEPT_TERMS),
    };
    let (event_sender, mut events) = mpsc::channel(EVENTS);
    let (reply_sender, mut replies) = mpsc::channel(REPLIES);
    let mut controller = context.members.told();
    let proposer = Proposer::new(core_config, floor, now_ms()).with_ceiling(ceiling);
    let links = Links::new(branch.clone(), config.wire_wal, event_sender);
    let rpcs = Rpcs::new(branch.clone(), reply_sender);
    shared.install(Executor::start(context, proposer, links, rpcs));
    let mut clock = tokio::time::interval(TICK);
    clock.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut deadline, mut idle_ticks) = (None, 0);
    loop {
        // Not biased: if an iteration takes longer than a tick, a tick is always due.
        let (wake, event) = tokio::select! {
            _ = clock.tick() => (Wake::Tick, None),
            Ok(()) = controller.changed() => (Wake::Controller, None),
            Some(reply) = replies.recv() => (Wake::Reply(reply), None),
            Some(event) = events.recv() => (Wake::Other, Some(event)),
            () = shared.changed() => (Wake::Other, None),
            () = sleep_until(deadline) => (Wake::Other, None),
        };
        let outcome = shared.with(|executor| {
            executor.resume(now_ms());
            // Responses first: after a long wait for the lock, a tick would take their senders to be silent.
            let queued = std::iter::from_fn(|| events.try_recv().ok());
            for event in event.into_iter().chain(queued).take(EVENTS) {
                executor.on_link_event(event);
                if executor.has_ended() {
                    break;
                }
            }
            match wake {
                _ if executor.has_ended() => {}
                Wake::Tick => {
                    while let Ok(reply) = replies.try_recv() {
                        executor.on_reply(reply);
                    }
                    executor.on_tick(now_ms());
                    if executor.is_idle() {
                        // Eviction may be waiting for the pageservers' progress, which only responses bring.
                        if executor.take_ingest_lag() {
                            idle_ticks = 0;
                        }
                        match idle_tick(config.heartbeat_ms, config.lease_ms, idle_ticks) {
                            IdleTick::After(pause) => clock.reset_after(pause),
                            IdleTick::Aligned(period) => clock.reset_at(next_tick(period).deadline()),
                        }
                        idle_ticks += 1;
                    }
                }
                Wake::Controller => executor.on_controller_update(),
                Wake::Reply(reply) => executor.on_reply(reply),
                Wake::Other => {}
            }
            if idle_ticks > 0 && !executor.is_idle() {
                idle_ticks = 0;
                clock.reset_immediately();
            }
            deadline = executor.run_timers();
            executor.take_outcome()
        });
        match outcome {
            Some(Some(outcome)) => return outcome,
            Some(None) if !shared.is_closed() => {}
            // The writer is gone, or the executor panicked.
            Some(None) | None => return Outcome::Lost(Lost::Stopped),
        }
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}
