//! Does what the proposer core says: sends, reads, tells.
//!
//! Nothing here waits, so that whoever has something for the core can give it: the task of the driver, and the thread that
//! reads Postgres's WAL. What takes time is a task of its own, whose [`Answer`] comes back through a channel.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lakebed_control_client::branch::Branch;
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_quorum::message::{Body, Request};
use lakebed_quorum::proposer::{Command, Input, Phase, Proposer, Source};
use lakebed_types::{Generation, Lsn, NodeId, Term};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::link::{LinkEvent, LinkEventKind, StreamId};
use super::links::Links;
use super::members::{self, Members};
use super::outbox::Outbox;
use super::pack::Pack;
use super::spare::Spare;
use super::{Committed, Lost, PeerView, Standing, Won, read_wal};
use crate::local_wal::LocalWal;
use crate::spans::Spans;

/// WAL in one message.
pub(super) const CHUNK_BYTES: u64 = 1 << 20;
/// A safekeeper is told the commit position with the next WAL, or after this time when there is none. If WAL usually
/// takes longer to come, it is told at once: read replicas wait for it, and timers add up to a millisecond.
const COMMIT_NOTICE: Duration = Duration::from_millis(1);
/// Who has the core for longer than this sends the rest of the WAL in later turns. To code what may be on its way to three
/// safekeepers can take seconds, and meanwhile nobody would hear that they answer.
const TURN: Duration = Duration::from_millis(20);
/// Pause between two questions to safekeepers that know a later generation.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// How one attempt at a term ended.
#[derive(Debug)]
pub(super) enum Attempt {
    /// Try above this term.
    Again(Term),
    Lost(Lost),
}

#[derive(Debug)]
pub(super) struct Link {
    stream: StreamId,
    outbox: Outbox,
    client: SafekeeperClient<Channel>,
    pack: Pack,
}

/// What was asked beside the streams.
pub(super) enum Answer {
    /// Of a donor.
    Read {
        acceptor: NodeId,
        begin: Lsn,
        bytes: Option<Bytes>,
    },
    /// Of a safekeeper that knows a later generation, or is silent.
    Said(NodeId, Option<members::Said>),
}

/// WAL that an acceptor is to get.
#[derive(Clone, Copy, Debug)]
struct Wanted {
    acceptor: NodeId,
    begin: Lsn,
    end: Lsn,
}

/// A generation that a quorum has, and the commit position then: who joins must reach it.
#[derive(Clone, Copy, Debug)]
struct Settling {
    generation: Generation,
    commit: Lsn,
}

/// The proposer and what belongs to its attempt. Streams and tasks end with it.
#[derive(Debug)]
pub(super) struct Core {
    proposer: Proposer,
    /// The tasks that keep streams open.
    pub(super) kept: Links,
    links: BTreeMap<NodeId, Link>,
    trouble: BTreeMap<NodeId, String>,
    /// What each safekeeper knows to be committed, as it said last.
    told: BTreeMap<NodeId, Lsn>,
    /// Commit positions that wait for the WAL that will carry them.
    notices: BTreeMap<NodeId, Request>,
    /// When they no longer wait.
    pub(super) notices_due: Option<Instant>,
    /// When the commit LSN last advanced, until more WAL is written.
    committed_at: Option<Instant>,
    /// Moving average of the time from a commit to the next WAL.
    pause: Duration,
    /// Who gets WAL later than the others.
    pub(super) spare: Spare,
    may_spare: bool,
    settling: Option<Settling>,
    /// A safekeeper has this generation, which is later than ours.
    later: Option<Generation>,
    asked_at: Option<Instant>,
    /// Since when who has it now has it.
    pub(super) turn: Instant,
    /// What did not fit into a [turn](TURN), at most one for each safekeeper.
    postponed: VecDeque<Wanted>,
    /// How it ended, for the task to see.
    pub(super) ended: Option<Attempt>,
    /// Who has not yet said how it is.
    asked: BTreeSet<NodeId>,
    /// What runs beside: reads from donors, and questions to safekeepers.
    beside: JoinSet<()>,
    answers: mpsc::Sender<Answer>,
    runtime: Handle,
}

impl Core {
    /// Must be called in the task's runtime.
    pub(super) fn new(
        proposer: Proposer,
        kept: Links,
        answers: mpsc::Sender<Answer>,
        may_spare: bool,
    ) -> Core {
        Core {
            proposer,
            kept,
            links: BTreeMap::new(),
            trouble: BTreeMap::new(),
            told: BTreeMap::new(),
            notices: BTreeMap::new(),
            notices_due: None,
            committed_at: None,
            pause: Duration::ZERO,
            spare: Spare::new(Instant::now()),
            may_spare,
            settling: None,
            later: None,
            asked_at: None,
            turn: Instant::now(),
            postponed: VecDeque::new(),
            ended: None,
            asked: BTreeSet::new(),
            beside: JoinSet::new(),
            answers,
            runtime: Handle::current(),
        }
    }

    /// There is WAL to send that waits for another turn.
    pub(super) fn has_postponed(&self) -> bool {
        !self.postponed.is_empty()
    }
}

/// What the commands need, and what lasts from one attempt to the next.
#[derive(Debug)]
pub(super) struct Executor {
    pub(super) branch: Branch,
    pub(super) local: Arc<LocalWal>,
    pub(super) acks: Arc<dyn Committed>,
    pub(super) spans: Arc<Spans>,
    pub(super) standing: watch::Sender<Standing>,
    pub(super) members: Members,
}

impl Executor {
    /// Gives the core what happened, and does all that it says.
    pub(super) fn input(&self, core: &mut Core, input: Input) {
        let known = core.proposer.commit().is_valid();
        if matches!(input, Input::LocalWal { .. })
            && let Some(committed) = core.committed_at.take()
        {
            // Capped, so that one idle period does not outweigh the load after it.
            core.pause = (core.pause * 7 + committed.elapsed().min(10 * COMMIT_NOTICE)) / 8;
        }
        self.handle(core, input);
        if core.proposer.commit().is_valid() != known {
            // The boot goes on from here, and asks those that count: not only at the next tick.
            self.publish(core);
        }
    }

    /// What is heard from now on is heard at this time, in the core's milliseconds.
    pub(super) fn clock(&self, core: &mut Core, now_ms: u64) {
        core.proposer.clock(now_ms);
    }

    /// What is looked after now and then.
    pub(super) fn tick(&self, core: &mut Core) {
        while core.beside.try_join_next().is_some() {}
        self.settle(core);
        self.review_spare(core);
        self.report_caught_up(core);
        self.ask_members(core);
        let silent: Vec<NodeId> = core.proposer.silent().collect();
        for node in silent {
            self.ask(core, node);
        }
        self.publish(core);
    }

    /// Does what is due; returns when something will be again, if nothing happens before.
    pub(super) fn look_after(&self, core: &mut Core) -> Option<tokio::time::Instant> {
        // One in each turn, however long that is already.
        if let Some(wanted) = core.postponed.pop_front() {
            let read = self.read_local(wanted);
            self.handle(core, read);
        }
        let now = Instant::now();
        if core.spare.look(now) {
            self.handle(core, Input::Refill);
        }
        if core.notices_due.is_some_and(|due| due <= now) {
            self.send_notices(core);
        }
        let at_once = core.has_postponed().then_some(now);
        let next = core
            .notices_due
            .into_iter()
            .chain(core.spare.due())
            .chain(at_once)
            .min();
        next.map(tokio::time::Instant::from_std)
    }

    /// Tells commit positions that no WAL took along.
    fn send_notices(&self, core: &mut Core) {
        core.notices_due = None;
        for (to, notice) in std::mem::take(&mut core.notices) {
            if let Some(input) = self.send(core, to, notice) {
                self.handle(core, input);
            }
        }
    }

    fn review_spare(&self, core: &mut Core) {
        let members = core.proposer.membership();
        let works = |node: &NodeId| {
            core.proposer
                .progress(*node)
                .is_some_and(|(phase, _)| phase == Phase::Streaming)
        };
        let steady = core.may_spare
            && members.new.is_none()
            && members.old.len() > 2
            && members.old.iter().all(works)
            && self.members.now().joining.is_none();
        if let Some(spare) = core.spare.review(Instant::now(), steady) {
            tracing::debug!(?spare, "the safekeeper that a quorum does without");
            self.handle(core, Input::Spare(spare));
        }
    }

    pub(super) fn answered(&mut self, core: &mut Core, answer: Answer) {
        match answer {
            Answer::Read {
                acceptor,
                begin,
                bytes: Some(bytes),
            } => self.input(
                core,
                Input::WalRead {
                    acceptor,
                    begin,
                    bytes,
                },
            ),
            Answer::Read { acceptor, begin, .. } => {
                self.input(core, Input::WalReadFailed { acceptor, begin });
            }
            Answer::Said(node, said) => {
                core.asked.remove(&node);
                let Some(said) = said else { return };
                let generation = said.membership.generation;
                if said.works {
                    if core.proposer.silent().any(|silent| silent == node) {
                        tracing::warn!(
                            safekeeper = node.0,
                            "safekeeper is connected but does not acknowledge WAL; check its disk and load"
                        );
                    }
                    let (from, term) = (node, said.term);
                    self.input(
                        core,
                        Input::Alive {
                            from,
                            generation,
                            term,
                        },
                    );
                }
                if generation > self.members.now().membership.generation {
                    let changed = self.members.adopt(said.membership);
                    self.open_links(core, changed);
                }
            }
        }
    }

    pub(super) fn link_event(&self, core: &mut Core, event: LinkEvent) {
        if let Some(input) = self.input_of(core, event) {
            self.input(core, input);
        }
    }

    fn input_of(&self, core: &mut Core, event: LinkEvent) -> Option<Input> {
        let LinkEvent { node, stream, kind } = event;
        if !core.kept.keeps(node, stream.0) {
            // It left, or moved.
            return None;
        }
        match kind {
            LinkEventKind::Open { outbox, client, wire } => {
                core.notices.remove(&node);
                core.links.insert(
                    node,
                    Link {
                        stream,
                        outbox,
                        client,
                        pack: Pack::new(&self.branch, wire),
                    },
                );
                core.trouble.remove(&node);
                core.told.remove(&node);
                Some(Input::Connected(node))
            }
            LinkEventKind::Codec(codec) => {
                if let Some(link) = core.links.get_mut(&node).filter(|link| link.stream == stream) {
                    link.pack.greeted(codec);
                }
                None
            }
            LinkEventKind::Ingested(lsn) => {
                self.acks.ingested(node, lsn, core.proposer.commit());
                None
            }
            LinkEventKind::Received(msg) => {
                let link = core.links.get_mut(&node).filter(|link| link.stream == stream);
                let current = link.is_some();
                if let Body::Appended { commit, flush } = msg.body
                    && let Some(link) = link
                {
                    link.pack.answered(flush);
                    core.told.insert(node, commit);
                }
                current.then_some(Input::Received {
                    from: node,
                    msg: *msg,
                })
            }
            LinkEventKind::Closed(error) => {
                if core.trouble.get(&node) != Some(&error) {
                    tracing::warn!(
                        safekeeper = node.0,
                        error,
                        "connection to safekeeper lost; reconnecting"
                    );
                }
                core.trouble.insert(node, error);
                let known = core.links.get(&node).is_some_and(|link| link.stream == stream);
                if known {
                    core.notices.remove(&node);
                    core.links.remove(&node);
                }
                known.then_some(Input::Disconnected(node))
            }
        }
    }

    /// Gives the core an input and does what it says, and what follows from that.
    fn handle(&self, core: &mut Core, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            for command in core.proposer.handle(input) {
                inputs.extend(self.execute(core, command));
            }
        }
    }

    fn execute(&self, core: &mut Core, command: Command) -> Option<Input> {
        match command {
            Command::Send { to, msg } => {
                if is_notice(&msg) {
                    // Under load the next append follows at once, and says all that this one says.
                    core.notices.insert(to, msg);
                    let wait = match core.pause < COMMIT_NOTICE {
                        true => COMMIT_NOTICE,
                        false => Duration::ZERO,
                    };
                    core.notices_due = Some(Instant::now() + wait);
                    return None;
                }
                // Whatever goes out now says more, or begins anew.
                core.notices.remove(&to);
                return self.send(core, to, msg);
            }
            Command::ReadWal {
                acceptor,
                source,
                term,
                begin,
                end,
            } => {
                return self.read_wal(core, acceptor, source, term, (begin, end));
            }
            Command::ElectionWon { term, start, donor } => {
                tracing::info!(term = term.0, %start, donor = donor.0, "election won");
                let won = Won { term, start };
                self.standing.send_modify(|standing| standing.won = Some(won));
            }
            Command::CommitAdvanced(commit) => {
                let since = self.spans.committed(commit);
                core.committed_at = Some(since);
                self.acks.committed(commit);
                self.spans.released_since(since, commit);
                let members = core.proposer.membership().old.iter().copied();
                let flush = |node| core.proposer.progress(node).and_then(|(_, flush)| flush);
                core.spare
                    .committed(since, commit, members.filter(|node| flush(*node) < Some(commit)));
                // Whoever waits for the commit position waits for the term's start. Nobody is woken for every commit.
                self.standing.send_if_modified(|standing| {
                    let booting = standing.won.is_none_or(|won| standing.commit < won.start);
                    standing.commit = commit;
                    booting
                });
                let kept = self.local.trim(core.proposer.needed_from(), commit);
                return kept.map(|start| Input::LocalTrimmed { start });
            }
            Command::Settled(generation) => {
                let commit = core.proposer.commit();
                core.settling = Some(Settling { generation, commit });
            }
            Command::Rejected { acceptor, refusal } => {
                tracing::error!(safekeeper = acceptor.0, %refusal, "safekeeper rejected this compute and does not count towards the quorum");
                core.trouble.insert(acceptor, refusal.to_string());
            }
            Command::StaleMembership(generation) => {
                tracing::info!(%generation, "safekeeper membership is changing");
                core.later = core.later.max(Some(generation));
                self.ask_members(core);
            }
            Command::ElectionLost(term) => core.ended = Some(Attempt::Again(term)),
            Command::Fenced(term) => core.ended = Some(Attempt::Lost(Lost::Fenced(term))),
            Command::LeaseExpired => core.ended = Some(Attempt::Lost(Lost::LeaseExpired)),
        }
        None
    }

    fn send(&self, core: &mut Core, to: NodeId, msg: Request) -> Option<Input> {
        let sent = core.links.get_mut(&to).is_some_and(|Link { outbox, pack, .. }| {
            outbox.send(pieces(msg).map(|piece| pack.message(piece, &self.branch)))
        });
        if !sent && core.links.remove(&to).is_some() {
            // Too much waits or its stream has ended. Without its outbox the stream ends, and a new one is opened.
            core.trouble.insert(to, "too far behind".to_owned());
            return Some(Input::Disconnected(to));
        }
        None
    }

    fn read_local(&self, Wanted { acceptor, begin, end }: Wanted) -> Input {
        match self.local.read(begin, end) {
            Some(bytes) => Input::WalRead {
                acceptor,
                begin,
                bytes,
            },
            None => Input::WalReadFailed { acceptor, begin },
        }
    }

    fn read_wal(
        &self,
        core: &mut Core,
        acceptor: NodeId,
        source: Source,
        term: Term,
        (begin, end): (Lsn, Lsn),
    ) -> Option<Input> {
        match source {
            Source::Local => {
                let wanted = Wanted { acceptor, begin, end };
                if core.turn.elapsed() > TURN {
                    core.postponed.push_back(wanted);
                    return None;
                }
                Some(self.read_local(wanted))
            }
            Source::Acceptor(donor) => {
                let Some(link) = core.links.get(&donor) else {
                    return Some(Input::WalReadFailed { acceptor, begin });
                };
                let (client, branch) = (link.client.clone(), self.branch.clone());
                let answers = core.answers.clone();
                let read = async move {
                    let bytes = read_wal::read(client, &branch, term, begin, end).await;
                    if let Err(error) = &bytes {
                        tracing::warn!(donor = donor.0, %begin, error = format!("{error:#}"), "cannot read catch-up WAL from the donor safekeeper");
                    }
                    let answer = Answer::Read {
                        acceptor,
                        begin,
                        bytes: bytes.ok(),
                    };
                    // Nobody waits for it when the attempt is over.
                    let _ = answers.send(answer).await;
                };
                core.beside.spawn_on(read, &core.runtime);
                None
            }
        }
    }

    /// Opens streams to those who joined or moved, closes those to the ones who left, and tells the core.
    pub(super) fn open_links(&self, core: &mut Core, changed: bool) {
        let now = self.members.now();
        for node in core.kept.open(now) {
            core.notices.remove(&node);
            core.told.remove(&node);
            core.trouble.remove(&node);
            if core.links.remove(&node).is_some() {
                self.handle(core, Input::Disconnected(node));
            }
        }
        if changed {
            let membership = now.membership.clone();
            tracing::info!(?membership, "received a new safekeeper membership");
            core.settling = None;
            self.handle(core, Input::Reconfigure { membership });
        }
        self.tell_learners(core);
        self.publish(core);
    }

    pub(super) fn tell_learners(&self, core: &mut Core) {
        let (attempt, learners) = self.members.now().learners();
        self.handle(core, Input::Learners { attempt, learners });
    }

    fn report_caught_up(&self, core: &Core) {
        let joining = self.members.now().joining.as_ref();
        let attempt = joining.and_then(|joining| core.proposer.caught_up(joining.within_bytes));
        self.members.caught_up(attempt);
    }

    /// Asks the controller and the safekeepers for a later generation that is known to exist.
    fn ask_members(&self, core: &mut Core) {
        let later = core
            .later
            .is_some_and(|later| later > self.members.now().membership.generation);
        let soon = core.asked_at.is_some_and(|at| at.elapsed() < ASK_AGAIN);
        if !later || soon {
            return;
        }
        core.asked_at = Some(Instant::now());
        self.members.ask();
        let all: Vec<NodeId> = core.links.keys().copied().collect();
        for node in all {
            self.ask(core, node);
        }
    }

    /// Asks a safekeeper how it is, unless it still owes an answer.
    fn ask(&self, core: &mut Core, node: NodeId) {
        let Some(link) = core.links.get(&node) else { return };
        if !core.asked.insert(node) {
            return;
        }
        let ask = members::ask(link.client.clone(), self.branch.clone());
        let answers = core.answers.clone();
        let ask = async move {
            // Nobody waits for it when the attempt is over.
            let _ = answers.send(Answer::Said(node, ask.await)).await;
        };
        core.beside.spawn_on(ask, &core.runtime);
    }

    /// Reports a generation that is in force once all who join in it have everything that was committed by then: only
    /// so is a safekeeper that leaves really replaced.
    fn settle(&self, core: &mut Core) {
        let Some(Settling { generation, commit }) = core.settling else {
            return;
        };
        let members = core.proposer.membership();
        let caught_up = |node: &NodeId| {
            let flush = core.proposer.progress(*node).and_then(|(_, flush)| flush);
            members.old.contains(node) || flush >= Some(commit)
        };
        if members.new.iter().flatten().all(caught_up) {
            core.settling = None;
            tracing::info!(%generation, "safekeeper membership is in effect");
            self.standing
                .send_modify(|standing| standing.settled = generation);
            self.members.settled(generation);
        }
    }

    pub(super) fn publish(&self, core: &Core) {
        let now = self.members.now();
        let (membership, (_, learners)) = (&now.membership, now.learners());
        let view = |node: &NodeId| {
            let progress = core.proposer.progress(*node);
            let view = PeerView {
                address: now.addresses.get(node).cloned().unwrap_or_default(),
                learner: !membership.contains(*node),
                phase: progress.map(|(phase, _)| phase),
                flush: progress.and_then(|(_, flush)| flush),
                commit: core.told.get(node).copied(),
                spare: core.proposer.spare() == Some(*node),
                trouble: core.trouble.get(node).cloned().unwrap_or_default(),
            };
            (node.0, view)
        };
        let members = membership.old.iter().chain(membership.new.iter().flatten());
        let peers: BTreeMap<u64, PeerView> = members.chain(&learners).map(view).collect();
        self.standing.send_if_modified(|standing| {
            let changed = standing.peers != peers || standing.generation != membership.generation;
            standing.peers = peers;
            standing.generation = membership.generation;
            changed
        });
    }
}

/// Whether a message only tells the commit position and renews the lease.
fn is_notice(msg: &Request) -> bool {
    matches!(msg, Request::Append { bytes, .. } if bytes.is_empty())
}

/// Cuts an append whose one record is longer than a message. The safekeeper puts records together again, so the pieces
/// need not end at record boundaries; each is answered, and the last answer says what the append asked for.
fn pieces(request: Request) -> impl Iterator<Item = Request> {
    let (whole, cut) = match request {
        Request::Append {
            generation,
            term,
            begin,
            bytes,
            commit,
            truncate,
        } if bytes.len() as u64 > CHUNK_BYTES => {
            let offsets = (0..bytes.len() as u64).step_by(CHUNK_BYTES as usize);
            let piece = move |offset: u64| Request::Append {
                generation,
                term,
                begin: Lsn(begin.0 + offset),
                bytes: bytes.slice(offset as usize..bytes.len().min((offset + CHUNK_BYTES) as usize)),
                commit,
                truncate,
            };
            (None, Some(offsets.map(piece)))
        }
        other => (Some(other), None),
    };
    whole.into_iter().chain(cut.into_iter().flatten())
}

#[cfg(test)]
mod tests {
    use super::*;
    use lakebed_types::Generation;

    #[test]
    fn a_long_record_goes_in_pieces_without_a_gap() {
        let bytes = Bytes::from(vec![7; 2 * CHUNK_BYTES as usize + 5]);
        let append = |begin, bytes| Request::Append {
            generation: Generation(1),
            term: Term(2),
            begin: Lsn(begin),
            bytes,
            commit: Lsn(8),
            truncate: Lsn(0),
        };
        let sent: Vec<Request> = pieces(append(100, bytes.clone())).collect();
        let cut = |from: u64, to: u64| append(100 + from, bytes.slice(from as usize..to as usize));
        let (one, two) = (CHUNK_BYTES, 2 * CHUNK_BYTES);
        assert_eq!(sent, [cut(0, one), cut(one, two), cut(two, two + 5)]);
        let short = append(100, Bytes::from_static(b"short"));
        assert_eq!(pieces(short.clone()).collect::<Vec<_>>(), [short]);
        let empty = append(100, Bytes::new());
        assert_eq!(pieces(empty.clone()).collect::<Vec<_>>(), [empty]);
    }
}
