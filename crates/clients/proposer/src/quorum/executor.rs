//! Steps the proposer's state machine and executes its commands, for one election and the term that it wins.
//!
//! A commit takes two calls. [`Executor::append`] sends new WAL to the safekeepers. [`Executor::on_link_event`] receives
//! their acknowledgements, and releases the waiting flushes once a quorum has the WAL.
//!
//! No method blocks, because the thread that reads Postgres's WAL calls the executor too.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use lakebed_quorum::message::Request;
use lakebed_quorum::proposer::{Command, Input, Phase, Proposer, Source};
use lakebed_types::{Lsn, NodeId, Term};
use tokio::sync::watch;

use super::link::LinkEvent;
use super::links::Links;
use super::members::{Members, Reconfiguration};
use super::read_lease::{self, ReadLease};
use super::read_wal::WalRead;
use super::rpcs::{Reply, Rpcs, Status};
use super::spare::Spare;
use super::timers::{HeartbeatDelay, TimeSlice};
use super::{Committed, Lost, PeerView, Standing, Won};
use crate::local_wal::LocalWal;
use crate::spans::Spans;

/// How an election, or the term that it won, ended.
#[derive(Debug)]
pub(super) enum Outcome {
    /// The election was lost. The next one needs a higher term than this.
    Retry(Term),
    Lost(Lost),
}

/// The parts of a [`Driver`](super::Driver) that pass from one election to the next.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) local: Arc<LocalWal>,
    pub(super) acks: Arc<dyn Committed>,
    pub(super) spans: Arc<Spans>,
    pub(super) standing: watch::Sender<Standing>,
    pub(super) members: Members,
    pub(super) allows_spare: bool,
}

/// Dropping it closes its streams and cancels its RPCs, so a proposer never receives a response that was meant for another.
#[derive(Debug)]
pub(super) struct Executor {
    context: Context,
    proposer: Proposer,
    links: Links,
    rpcs: Rpcs,
    reconfiguration: Reconfiguration,
    read_lease: ReadLease,
    /// The read lease's clock at the last [`Executor::resume`].
    resumed_ms: u64,
    /// The lapse of the read lease has been logged.
    has_lapsed: bool,
    spare: Spare,
    heartbeats: HeartbeatDelay,
    slice: TimeSlice,
    outcome: Option<Outcome>,
    saw_ingest_lag: bool,
}

impl Executor {
    /// Connects to the safekeepers, which begins the election.
    pub(super) fn start(context: Context, proposer: Proposer, mut links: Links, rpcs: Rpcs) -> Executor {
        let resumed_ms = read_lease::now_ms();
        links.reconcile(&context.members.current().addresses);
        let mut executor = Executor {
            context,
            proposer,
            links,
            rpcs,
            reconfiguration: Reconfiguration::default(),
            read_lease: ReadLease::new(resumed_ms),
            resumed_ms,
            has_lapsed: false,
            spare: Spare::new(Instant::now()),
            heartbeats: HeartbeatDelay::default(),
            slice: TimeSlice::new(Instant::now()),
            outcome: None,
            saw_ingest_lag: false,
        };
        executor.update_learners();
        executor
    }

    pub(super) fn into_context(self) -> Context {
        self.context
    }

    pub(super) fn has_ended(&self) -> bool {
        self.outcome.is_some()
    }

    pub(super) fn take_outcome(&mut self) -> Option<Outcome> {
        self.outcome.take().inspect(|_| self.publish())
    }

    /// Replicates the local WAL up to `end`. Returns whether the driver's task must wake, for a timer or the outcome.
    pub(super) fn append(&mut self, end: Lsn) -> bool {
        let (now, deadline) = (self.context.spans.taken(), self.heartbeats.deadline());
        self.slice.begin(now);
        self.heartbeats.on_append(now);
        self.step(Input::LocalWal { end });
        let sent = self.context.spans.sent_since(now, end);
        let spare_armed = self.spare.on_append(sent, end);
        spare_armed || self.heartbeats.deadline() != deadline || self.slice.has_deferred() || self.has_ended()
    }

    /// The driver's task has locked the executor at `now_ms` on the proposer's clock.
    pub(super) fn resume(&mut self, now_ms: u64) {
        self.slice.begin(Instant::now());
        self.proposer.clock(now_ms);
        self.resumed_ms = read_lease::now_ms();
    }

    pub(super) fn on_link_event(&mut self, event: LinkEvent) {
        let ingested = |node, lsn| {
            self.saw_ingest_lag |= lsn < self.proposer.commit();
            self.context.acks.ingested(node, lsn, self.proposer.commit());
        };
        let Some(input) = self.links.on_event(event, ingested) else {
            return;
        };
        // First, because the step may release commits, whose acknowledgements need the read lease.
        if let Input::Received { from, msg } = &input
            && self.is_own(msg.term)
        {
            self.read_lease.on_response(*from, self.resumed_ms);
            self.publish_read_lease();
        }
        self.step(input);
    }

    fn is_own(&self, term: Term) -> bool {
        self.proposer.term() == Some(term) && !self.proposer.is_stopped()
    }

    fn publish_read_lease(&self) {
        let end_ms = self.read_lease.end_ms(self.proposer.membership());
        self.context.acks.read_lease(end_ms);
    }

    /// The members whose status would renew a lease.
    fn overdue(&self) -> Vec<NodeId> {
        let mut nodes = self
            .read_lease
            .overdue(self.proposer.membership(), self.resumed_ms);
        nodes.extend(self.proposer.silent());
        nodes
    }

    fn log_read_lease(&mut self) {
        let has_lapsed = self.proposer.commit().is_valid()
            && self.read_lease.end_ms(self.proposer.membership()) <= self.resumed_ms;
        match (std::mem::replace(&mut self.has_lapsed, has_lapsed), has_lapsed) {
            (false, true) => tracing::warn!("no quorum of safekeepers responds; clients wait until one does"),
            (true, false) => tracing::info!("a quorum of safekeepers responds again"),
            _ => {}
        }
    }

    /// Applies an input, and every input that results from executing its commands.
    fn step(&mut self, input: Input) {
        let had_commit = self.proposer.commit().is_valid();
        let (mut first, mut results) = (Some(input), VecDeque::new());
        while let Some(input) = first.take().or_else(|| results.pop_front()) {
            for command in self.proposer.handle(input) {
                results.extend(self.execute(command));
            }
        }
        if self.proposer.commit().is_valid() != had_commit {
            // A starting compute needs the members' flush LSNs now, not at the next tick.
            self.publish();
        }
    }

    fn execute(&mut self, command: Command) -> Option<Input> {
        match command {
            Command::Send { to, msg } => {
                if !matches!(&msg, Request::Append { bytes, .. } if bytes.is_empty())
                    || self.links.has_replicas(to)
                {
                    return self.links.send(to, msg);
                }
                self.links.delay_heartbeat(to, msg);
                self.heartbeats.arm(Instant::now());
            }
            Command::ReadWal {
                acceptor,
                source,
                term,
                begin,
                end,
            } => {
                let read = WalRead { acceptor, begin, end };
                match source {
                    Source::Local if self.slice.is_over(Instant::now()) => self.slice.defer(read),
                    Source::Local => return Some(read.result(self.context.local.read(begin, end))),
                    Source::Acceptor(donor) => match self.links.client(donor) {
                        Some(client) => self.rpcs.read_wal(donor, client, term, read),
                        None => return Some(read.result(None)),
                    },
                }
            }
            Command::CommitAdvanced(commit) => return self.on_commit(commit),
            Command::ElectionWon { term, start, donor } => {
                tracing::info!(term = term.0, %start, donor = donor.0, "election won");
                let won = Some(Won { term, start });
                self.context.standing.send_modify(|standing| standing.won = won);
            }
            Command::Settled(generation) => self.reconfiguration.accepted(generation, self.proposer.commit()),
            Command::Rejected { acceptor, refusal } => {
                tracing::error!(safekeeper = acceptor.0, %refusal, "safekeeper rejected this compute and does not count towards the quorum");
                self.links.set_error(acceptor, refusal.to_string());
            }
            Command::StaleMembership(generation) => {
                tracing::info!(%generation, "safekeeper membership is changing");
                self.reconfiguration.observed(generation);
                self.poll_membership();
            }
            Command::ElectionLost(term) => self.outcome = Some(Outcome::Retry(term)),
            Command::Fenced(term) => {
                self.context.acks.read_lease(0);
                self.outcome = Some(Outcome::Lost(Lost::Fenced(term)));
            }
            Command::LeaseExpired => self.outcome = Some(Outcome::Lost(Lost::LeaseExpired)),
        }
        None
    }

    /// A quorum has flushed the WAL below `commit`: releases the flushes that wait for it, and trims the local WAL.
    fn on_commit(&mut self, commit: Lsn) -> Option<Input> {
        let (context, proposer) = (&self.context, &self.proposer);
        let now = context.spans.committed(commit);
        context.acks.committed(commit);
        context.spans.released_since(now, commit);
        self.heartbeats.on_commit(now);
        let members = proposer.membership().old.iter().copied();
        let lagging = members
            .filter(|node| flush_lsn(proposer, *node) < Some(commit) && !self.links.has_replicas(*node));
        self.spare.on_commit(now, commit, lagging);
        // Watchers only wait for the term's start to be committed, so later commits do not wake them.
        context.standing.send_if_modified(|standing| {
            let booting = standing.won.is_none_or(|won| standing.commit < won.start);
            standing.commit = commit;
            booting
        });
        let start = context.local.trim(proposer.needed_from(), commit)?;
        Some(Input::LocalTrimmed { start })
    }

    /// Does the work that is due, and returns the next deadline.
    pub(super) fn run_timers(&mut self) -> Option<Instant> {
        // One read even if the slice is over, which guarantees progress.
        if let Some(read) = self.slice.next_deferred() {
            self.step(read.result(self.context.local.read(read.begin, read.end)));
        }
        let now = Instant::now();
        if self.spare.poll(now) {
            self.step(Input::Refill);
        }
        if self.heartbeats.poll(now) {
            for disconnected in self.links.send_heartbeats() {
                self.step(disconnected);
            }
        }
        let deferred = self.slice.has_deferred().then_some(now);
        let deadlines = [self.heartbeats.deadline(), self.spare.deadline(), deferred];
        deadlines.into_iter().flatten().min()
    }

    pub(super) fn on_tick(&mut self, now_ms: u64) {
        self.proposer.clock(now_ms);
        self.excuse_restarting();
        self.step(Input::Tick { now_ms });
        self.review_spare();
        self.report_reconfiguration();
        self.poll_membership();
        for node in self.overdue() {
            self.rpcs.request_status(node, &self.links);
        }
        self.log_read_lease();
        self.publish();
    }

    /// Whether every member responds, and has flushed and reported the commit LSN, so that ticks only send heartbeats.
    pub(super) fn is_idle(&self) -> bool {
        let (members, commit) = (self.proposer.membership(), Some(self.proposer.commit()));
        let is_current = |node: &NodeId| {
            self.proposer.progress(*node) == Some((Phase::Streaming, commit))
                && self.links.reported_commit(*node) == commit
        };
        members.new.is_none()
            && self.context.members.current().joining.is_none()
            && members.old.iter().all(is_current)
            && self.overdue().is_empty()
    }

    /// Whether a pageserver has lagged since the last call.
    pub(super) fn take_ingest_lag(&mut self) -> bool {
        std::mem::take(&mut self.saw_ingest_lag)
    }

    /// See [`Committed::wind_down`]. A commit still needs a quorum in this term, and so does the read lease.
    fn excuse_restarting(&mut self) {
        if self.proposer.has_lease(|_| false) {
            return;
        }
        let (restarting, won) = (self.links.restarting(), self.context.standing.borrow().won);
        if let Some(Won { term, .. }) = won
            && self.proposer.has_lease(|node| restarting.contains(&node))
            && self.context.acks.wind_down()
        {
            let generation = self.proposer.membership().generation;
            for from in restarting {
                self.step(Input::Alive {
                    from,
                    generation,
                    term,
                });
            }
        }
    }

    fn review_spare(&mut self) {
        let members = self.proposer.membership();
        let streams = |node: &NodeId| matches!(self.proposer.progress(*node), Some((Phase::Streaming, _)));
        let steady = self.context.allows_spare
            && members.new.is_none()
            && members.old.len() > 2
            && members.old.iter().all(streams)
            && self
                .proposer
                .spare()
                .is_none_or(|node| !self.links.has_replicas(node))
            && self.context.members.current().joining.is_none();
        if let Some(spare) = self.spare.review(Instant::now(), steady) {
            tracing::debug!(?spare, "the spare safekeeper changed");
            self.step(Input::Spare(spare));
        }
    }

    pub(super) fn on_reply(&mut self, reply: Reply) {
        match reply {
            Reply::Wal(read, bytes) => self.step(read.result(bytes)),
            Reply::Status(node, status) => {
                if let (Some(requested_ms), Some(status)) = (self.rpcs.status_received(node), status) {
                    self.on_status(node, status, requested_ms);
                }
            }
        }
    }

    fn on_status(&mut self, from: NodeId, status: Status, requested_ms: u64) {
        let (generation, term) = (status.membership.generation, status.term);
        if status.is_active && self.is_own(term) {
            self.read_lease.on_status(from, requested_ms);
            self.publish_read_lease();
        }
        if status.is_active && self.proposer.silent().any(|silent| silent == from) {
            tracing::warn!(
                safekeeper = from.0,
                "safekeeper is connected but does not acknowledge WAL; check its disk and load"
            );
            self.step(Input::Alive {
                from,
                generation,
                term,
            });
        }
        if generation > self.context.members.current().membership.generation {
            let is_new = self.context.members.adopt(status.membership);
            self.reconfigure(is_new);
        }
    }

    pub(super) fn on_controller_update(&mut self) {
        let is_new = self.context.members.refresh();
        self.reconfigure(is_new);
    }

    /// Applies the current addresses and learners, and the membership if it is new.
    fn reconfigure(&mut self, is_new: bool) {
        for node in self.links.reconcile(&self.context.members.current().addresses) {
            self.step(Input::Disconnected(node));
        }
        if is_new {
            let membership = self.context.members.current().membership.clone();
            tracing::info!(?membership, "received a new safekeeper membership");
            self.reconfiguration.superseded();
            self.step(Input::Reconfigure { membership });
        }
        self.update_learners();
        self.publish();
    }

    fn update_learners(&mut self) {
        let (attempt, learners) = self.context.members.current().learners();
        self.step(Input::Learners { attempt, learners });
    }

    /// Requests the membership from the controller and the safekeepers, if a newer one is known to exist.
    fn poll_membership(&mut self) {
        let current = self.context.members.current();
        if self.reconfiguration.should_poll(current, Instant::now()) {
            self.context.members.poll_controller();
            for node in current.addresses.keys() {
                self.rpcs.request_status(*node, &self.links);
            }
        }
    }

    /// Reports the progress of a membership change to the controller, which decides the next step.
    fn report_reconfiguration(&mut self) {
        let (members, standing) = (&self.context.members, &self.context.standing);
        let flush = |node| flush_lsn(&self.proposer, node);
        if let Some(generation) = self.reconfiguration.settle(self.proposer.membership(), flush) {
            tracing::info!(%generation, "safekeeper membership is in effect");
            standing.send_modify(|standing| standing.settled = generation);
            members.settled(generation);
        }
        let joining = members.current().joining.as_ref();
        members.caught_up(joining.and_then(|joining| self.proposer.caught_up(joining.within_bytes)));
    }

    /// Updates the safekeepers in [`Standing`].
    fn publish(&self) {
        let current = self.context.members.current();
        let (membership, (_, learners)) = (&current.membership, current.learners());
        let view = |&node: &NodeId| {
            let view = PeerView {
                address: current.addresses.get(&node).cloned().unwrap_or_default(),
                learner: !membership.contains(node),
                phase: self.proposer.progress(node).map(|(phase, _)| phase),
                flush: flush_lsn(&self.proposer, node),
                commit: self.links.reported_commit(node),
                spare: self.proposer.spare() == Some(node),
                trouble: self.links.last_error(node).unwrap_or_default(),
            };
            (node.0, view)
        };
        let members = membership.old.iter().chain(membership.new.iter().flatten());
        let peers: BTreeMap<u64, PeerView> = members.chain(&learners).map(view).collect();
        self.context.standing.send_if_modified(|standing| {
            let changed = standing.peers != peers || standing.generation != membership.generation;
            standing.peers = peers;
            standing.generation = membership.generation;
            changed
        });
    }
}

/// The end of the WAL that a safekeeper has acknowledged in this term: Raft's match index.
fn flush_lsn(proposer: &Proposer, node: NodeId) -> Option<Lsn> {
    proposer.progress(node)?.1
}
