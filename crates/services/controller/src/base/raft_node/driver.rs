//! The thread that owns raft.
//!
//! One turn: take the inputs that are there, let time pass, then handle what raft has ready, in raft's own order:
//! messages that need no disk, snapshot, entries and hard state made durable, messages that needed the disk, commands
//! applied, proposers answered. Proposals that arrive during one fsync share the next.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use lakebed_placement::Outcome;
use lakebed_placement::entry::LogEntry;
use lakebed_placement::replicated::Replicated;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{Config, RawNode, SnapshotStatus, StateRole, Storage};
use tokio::sync::oneshot;

use super::journal::{LARGE_STATE_BYTES, log_allowance, may_drop_keys, needs_snapshot};
use super::machine::StateMachine;
use super::storage::{DurableLog, first_snapshot};
use super::{
    ELECTION_TICKS, MemberChange, Outgoing, ProposeError, Published, RaftConfig, RaftError, RaftStatus,
    slog_bridge,
};

/// Proposals and reads that wait for their answer.
const MAX_WAITING: usize = 4096;

/// Inputs taken in one turn.
const MAX_INPUTS_A_TURN: usize = 256;

/// Entries of one message to a follower, in bytes.
const MAX_MESSAGE_BYTES: u64 = 1 << 20;

const HEARTBEAT_TICKS: usize = 2;
/// A log that took longer to apply is replaced, because a restart applies it again: five seconds by default.
const REPLAY_TICKS: u32 = 50;
/// How long the snapshot of a large state keeps a dropped key: ten minutes by default.
const KEY_TICKS: u32 = 6000;

pub(super) enum Input {
    Propose {
        data: Vec<u8>,
        /// Refuse unless this member leads in this term.
        term: Option<u64>,
        answer: oneshot::Sender<Result<Outcome, ProposeError>>,
    },
    Read {
        answer: oneshot::Sender<Result<(), ProposeError>>,
    },
    ChangeMembers {
        change: MemberChange,
        answer: oneshot::Sender<Result<Outcome, ProposeError>>,
    },
    Step(Box<Message>),
    Delivery {
        to: u64,
        delivered: bool,
        snapshot: bool,
    },
    Found,
    Admit,
    HandOver(Option<u64>),
    Stop,
}

struct WaitingRead {
    answer: oneshot::Sender<Result<(), ProposeError>>,
    /// Known once the leader confirmed that it leads.
    index: Option<u64>,
}

pub(super) struct Driver {
    raw: RawNode<DurableLog>,
    inputs: Receiver<Input>,
    outgoing: Outgoing,
    machine: Arc<StateMachine>,
    publish: Arc<Published>,
    tick: Duration,
    snapshot_every_entries: u64,
    /// Whether an empty member may listen to a leader.
    admitted: bool,
    /// The last snapshot lacks a new member, which must find itself there, or an entry [asks for one](needs_snapshot).
    needs_snapshot: bool,
    /// When the snapshot is replaced because it may have dropped keys.
    keys_expire: Option<Instant>,
    /// The time that applying the log has taken, and that the last snapshot took.
    replay_time: Duration,
    snapshot_time: Duration,
    applied: u64,
    /// Tells this process's proposals and reads from those of former ones.
    session: u64,
    sequence: u64,
    proposals: BTreeMap<u64, oneshot::Sender<Result<Outcome, ProposeError>>>,
    reads: BTreeMap<u64, WaitingRead>,
}

impl Driver {
    pub(super) fn open(
        config: RaftConfig,
        inputs: Receiver<Input>,
        outgoing: Outgoing,
        machine: Arc<StateMachine>,
        publish: Arc<Published>,
    ) -> Result<Driver, RaftError> {
        let storage = DurableLog::open(&config.directory, &config.voters)?;
        let snapshot = storage.last_snapshot();
        let applied = snapshot.get_metadata().index;
        let restored = Replicated::decode(&snapshot.data).map_err(|source| RaftError::Decode {
            index: applied,
            source,
        })?;
        machine.install(restored, Some(snapshot.data.clone()));
        let conf = snapshot.get_metadata().get_conf_state();
        if conf.voters.len() == 1 && conf.voters != [config.node_id] && conf.learners.is_empty() {
            let reason = format!(
                "it belongs to controller {}, or this controller was removed from its group",
                conf.voters[0]
            );
            return Err(RaftError::OtherMember(config.node_id, reason));
        }
        let raft_config = Config {
            id: config.node_id,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            max_size_per_msg: MAX_MESSAGE_BYTES,
            max_inflight_msgs: 64,
            check_quorum: true,
            pre_vote: true,
            applied,
            ..Config::default()
        };
        raft_config.validate()?;
        Ok(Driver {
            raw: RawNode::new(&raft_config, storage, &slog_bridge::logger())?,
            admitted: false,
            needs_snapshot: false,
            keys_expire: None,
            replay_time: Duration::ZERO,
            snapshot_time: Duration::ZERO,
            inputs,
            outgoing,
            machine,
            publish,
            tick: config.tick,
            snapshot_every_entries: config.snapshot_every_entries,
            applied,
            session: crate::random::number().map_err(RaftError::Random)?,
            sequence: 0,
            proposals: BTreeMap::new(),
            reads: BTreeMap::new(),
        })
    }

    /// Runs until it is told to stop. A failure is logged and published: after a failed write this process cannot
    /// know what is durable.
    pub(super) fn run_and_report(&mut self) {
        if let Err(error) = self.run() {
            tracing::error!(%error, "the raft member stopped");
            self.publish.update(|status| {
                status.in_charge = false;
                status.failed = Some(error.to_string());
            });
        }
    }

    fn run(&mut self) -> Result<(), RaftError> {
        let mut next_tick = Instant::now() + self.tick;
        self.campaign_if_alone()?;
        loop {
            // What is ready may be there before the first input: a member alone elects itself at once.
            while self.raw.has_ready() {
                self.handle_ready()?;
            }
            self.snapshot_when_due()?;
            // First, so that a reader sees who led when its read was confirmed.
            self.publish_status();
            self.answer_reads();

            let mut input = match self
                .inputs
                .recv_timeout(next_tick.saturating_duration_since(Instant::now()))
            {
                Ok(input) => Some(input),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            for _ in 0..MAX_INPUTS_A_TURN {
                match input.take() {
                    Some(Input::Stop) => return Ok(()),
                    Some(input) => self.take(input)?,
                    None => break,
                }
                input = self.inputs.try_recv().ok();
            }
            if let Some(Input::Stop) = input {
                return Ok(());
            }
            if let Some(input) = input {
                self.take(input)?;
            }
            if Instant::now() >= next_tick {
                self.raw.tick();
                self.retry_reads();
                // After a pause of the machine, time goes on from now: ticks are not made up for.
                next_tick = Instant::now() + self.tick;
            }
        }
    }

    /// The only voter need not wait for an election timeout.
    fn campaign_if_alone(&mut self) -> Result<(), RaftError> {
        while self.raw.has_ready() {
            self.handle_ready()?;
        }
        if self.raw.raft.prs().conf().to_conf_state().voters == [self.raw.raft.id] {
            self.raw.campaign()?;
            let term = self.raw.raft.term;
            self.publish.term_without_timeout.store(term, Ordering::Relaxed);
        }
        Ok(())
    }

    fn is_empty(&self) -> bool {
        self.raw.raft.raft_log.last_index() == 0
    }

    fn step(&mut self, message: Message) -> Result<(), RaftError> {
        let (kind, raft) = (message.msg_type, &self.raw.raft);
        // The leader sends only a commit index that this member has acknowledged.
        let forgot = kind == MessageType::MsgHeartbeat && message.commit > raft.raft_log.last_index();
        if self.is_empty() {
            // It may have had this ID before and forgotten its votes, so it casts none until it has the leader's snapshot.
            let from_leader = matches!(
                kind,
                MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
            );
            if !self.admitted || !from_leader || forgot {
                return Ok(());
            }
        } else if forgot && message.term >= raft.term {
            return Err(RaftError::LostEntries);
        }
        if kind == MessageType::MsgTimeoutNow {
            let term = message.term.saturating_add(1);
            self.publish.term_without_timeout.store(term, Ordering::Relaxed);
        }
        if let Err(error) = self.raw.step(message) {
            tracing::debug!(%error, "message from another member refused");
        }
        Ok(())
    }

    fn change_members(
        &mut self,
        change: MemberChange,
        answer: oneshot::Sender<Result<Outcome, ProposeError>>,
    ) {
        let (sequence, mut context) = self.next_context();
        change.append_to(&mut context);
        if self.raw.raft.state != StateRole::Leader {
            let _ = answer.send(Err(ProposeError::NoLeader));
        } else if self.raw.raft.has_pending_conf()
            || self.raw.propose_conf_change(context, change.for_raft()).is_err()
        {
            let _ = answer.send(Err(ProposeError::Busy));
        } else {
            self.proposals.insert(sequence, answer);
        }
    }

    fn hand_over(&mut self, successor: Option<u64>) {
        let raft = &self.raw.raft;
        let voters = raft
            .prs()
            .conf()
            .to_conf_state()
            .voters
            .into_iter()
            .filter(|id| *id != raft.id);
        let best = voters.max_by_key(|id| {
            raft.prs()
                .get(*id)
                .map(|progress| (progress.matched, progress.recent_active))
        });
        if let (StateRole::Leader, Some(successor)) = (raft.state, successor.or(best)) {
            self.raw.transfer_leader(successor);
        }
    }

    fn take(&mut self, input: Input) -> Result<(), RaftError> {
        match input {
            Input::Propose { data, term, answer } => {
                let raft = &self.raw.raft;
                if term.is_some_and(|term| (raft.state, raft.term) != (StateRole::Leader, term)) {
                    let _ = answer.send(Err(ProposeError::NoLeader));
                    return Ok(());
                }
                if self.proposals.len() >= MAX_WAITING {
                    let _ = answer.send(Err(ProposeError::Busy));
                    return Ok(());
                }
                let (sequence, context) = self.next_context();
                match self.raw.propose(context, data) {
                    Ok(()) => drop(self.proposals.insert(sequence, answer)),
                    Err(error) => {
                        tracing::debug!(%error, "proposal dropped");
                        let _ = answer.send(Err(ProposeError::NoLeader));
                    }
                }
            }
            Input::Read { answer } => {
                if self.reads.len() >= MAX_WAITING {
                    let _ = answer.send(Err(ProposeError::Busy));
                    return Ok(());
                }
                let (sequence, context) = self.next_context();
                self.reads.insert(sequence, WaitingRead { answer, index: None });
                self.raw.read_index(context);
            }
            Input::ChangeMembers { change, answer } => self.change_members(change, answer),
            Input::Step(message) => self.step(*message)?,
            Input::Delivery {
                to,
                delivered,
                snapshot,
            } => {
                if snapshot {
                    self.raw.report_snapshot(
                        to,
                        if delivered {
                            SnapshotStatus::Finish
                        } else {
                            SnapshotStatus::Failure
                        },
                    );
                }
                if !delivered {
                    self.raw.report_unreachable(to);
                }
            }
            Input::Found if self.is_empty() && !self.admitted => {
                let (id, term) = (self.raw.raft.id, self.raw.raft.term.max(1));
                self.raw.raft.become_follower(term, raft::INVALID_ID);
                assert!(
                    self.raw.raft.restore(first_snapshot(&[id])?),
                    "an empty member takes any snapshot"
                );
                self.campaign_if_alone()?;
            }
            Input::Admit => self.admitted = true,
            Input::HandOver(successor) => self.hand_over(successor),
            Input::Found | Input::Stop => {}
        }
        Ok(())
    }

    fn next_context(&mut self) -> (u64, Vec<u8>) {
        self.sequence += 1;
        (self.sequence, self.context_of(self.sequence))
    }

    fn context_of(&self, sequence: u64) -> Vec<u8> {
        [self.session.to_le_bytes(), sequence.to_le_bytes()].concat()
    }

    /// The sequence number of a proposal or read of this process.
    fn own_sequence(&self, context: &[u8]) -> Option<u64> {
        let (session, sequence) = context.split_first_chunk::<8>()?;
        let own = u64::from_le_bytes(*session) == self.session;
        own.then_some(u64::from_le_bytes(sequence.try_into().ok()?))
    }

    /// A leader without a committed entry of its own term drops reads silently, so they are asked for again.
    fn retry_reads(&mut self) {
        self.reads.retain(|_, read| !read.answer.is_closed());
        self.proposals.retain(|_, answer| !answer.is_closed());
        let waiting: Vec<u64> = self
            .reads
            .iter()
            .filter(|(_, r)| r.index.is_none())
            .map(|(n, _)| *n)
            .collect();
        for sequence in waiting {
            self.raw.read_index(self.context_of(sequence));
        }
    }

    fn handle_ready(&mut self) -> Result<(), RaftError> {
        if self.raw.raft.state != StateRole::Leader {
            // A deposed leader must not back up its successor's entries.
            self.publish.update(|status| status.in_charge = false);
        }
        let mut ready = self.raw.ready();
        ready.take_messages().into_iter().for_each(&self.outgoing);
        if !ready.snapshot().is_empty() {
            self.install(ready.snapshot().clone())?;
        }
        if !ready.entries().is_empty() || ready.hs().is_some_and(|_| ready.must_sync()) {
            let hard_state = ready.hs().cloned();
            self.raw
                .mut_store()
                .append(hard_state.as_ref(), ready.entries())?;
        } else if let Some(hard_state) = ready.hs() {
            let commit = hard_state.commit;
            self.raw.mut_store().note_commit(commit);
        }
        for read in ready.take_read_states() {
            let sequence = self.own_sequence(&read.request_ctx);
            if let Some(waiting) = sequence.and_then(|sequence| self.reads.get_mut(&sequence)) {
                waiting.index = Some(read.index);
            }
        }
        ready
            .take_persisted_messages()
            .into_iter()
            .for_each(&self.outgoing);
        self.apply(ready.take_committed_entries())?;

        let mut light = self.raw.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            self.raw.mut_store().note_commit(commit);
        }
        light.take_messages().into_iter().for_each(&self.outgoing);
        self.apply(light.take_committed_entries())?;
        self.raw.advance_apply();
        Ok(())
    }

    fn install(&mut self, snapshot: raft::eraftpb::Snapshot) -> Result<(), RaftError> {
        let index = snapshot.get_metadata().index;
        let state =
            Replicated::decode(&snapshot.data).map_err(|source| RaftError::Decode { index, source })?;
        let encoded = snapshot.data.clone();
        self.raw.mut_store().install(snapshot)?;
        self.machine.install(state, Some(encoded));
        self.applied = index;
        self.replay_time = Duration::ZERO;
        Ok(())
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<(), RaftError> {
        for entry in entries {
            let index = entry.index;
            if entry.get_entry_type() != EntryType::EntryNormal {
                let (proposal, change) =
                    MemberChange::split(&entry.context).ok_or(RaftError::MembershipChange(index))?;
                let result = self.raw.apply_conf_change(&change.for_raft());
                tracing::info!(?change, ?result, "the controllers' membership changed");
                self.needs_snapshot = true;
                // Whoever proposed it decides on the next change by the status.
                self.publish_status();
                if let Some(answer) = self
                    .own_sequence(proposal)
                    .and_then(|sequence| self.proposals.remove(&sequence))
                {
                    let _ = answer.send(
                        result
                            .map(|_| Outcome::Applied)
                            .map_err(|error| ProposeError::Unstorable(error.to_string())),
                    );
                }
            } else {
                let result = match entry.data.is_empty() {
                    // A new leader's first entry, or a flush.
                    true => Ok(Outcome::Unchanged),
                    false => {
                        let decoded = LogEntry::decode(&entry.data)
                            .map_err(|source| RaftError::Decode { index, source })?;
                        self.needs_snapshot |= needs_snapshot(&decoded);
                        if may_drop_keys(&decoded)
                            && self.raw.store().last_snapshot().data.len() >= LARGE_STATE_BYTES
                        {
                            self.keys_expire
                                .get_or_insert(Instant::now() + self.tick * KEY_TICKS);
                        }
                        let began = Instant::now();
                        let result = self.machine.apply(&decoded, entry.data.clone());
                        self.replay_time += began.elapsed();
                        result
                    }
                };
                if let Err(rejection) = &result {
                    tracing::debug!(index, %rejection, "command rejected");
                }
                let sequence = self.own_sequence(&entry.context);
                if let Some(answer) = sequence.and_then(|sequence| self.proposals.remove(&sequence)) {
                    let _ = answer.send(result.map_err(ProposeError::Rejected));
                }
            }
            self.applied = index;
            // Replaying a long log takes one turn, and is no stall.
            self.publish.turns.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    fn answer_reads(&mut self) {
        let applied = self.applied;
        let reached = |_: &u64, read: &mut WaitingRead| read.index.is_some_and(|index| index <= applied);
        for (_, read) in self.reads.extract_if(.., reached) {
            let _ = read.answer.send(Ok(()));
        }
    }

    fn snapshot_when_due(&mut self) -> Result<(), RaftError> {
        let (store, bytes) = (self.raw.store(), self.raw.store().log_bytes());
        let is_due = self.applied + 1 >= store.first_index()? + self.snapshot_every_entries
            && bytes >= log_allowance(store.last_snapshot().data.len()) as u64;
        let has_old_keys = self.keys_expire.is_some_and(|at| at <= Instant::now());
        // An entry visits all timelines of its tenant, so a short log can take long.
        let is_slow = self.replay_time > (self.tick * REPLAY_TICKS).max(self.snapshot_time * 8);
        if !std::mem::take(&mut self.needs_snapshot) && !is_due && !has_old_keys && !is_slow {
            return Ok(());
        }
        let began = Instant::now();
        self.keys_expire = None;
        let conf = self.raw.raft.prs().conf().to_conf_state();
        let mut snapshot = store.make_snapshot(self.applied, conf, Vec::new())?;
        (_, snapshot.data) = self.machine.encode()?;
        self.publish.turns.fetch_add(1, Ordering::Relaxed);
        self.raw.mut_store().install(snapshot)?;
        self.replay_time = Duration::ZERO;
        self.snapshot_time = began.elapsed();
        tracing::info!(
            index = self.applied,
            log_bytes = bytes,
            "snapshot written, log replaced"
        );
        Ok(())
    }

    pub(super) fn publish_status(&self) {
        let raft = &self.raw.raft;
        let mut conf = raft.prs().conf().to_conf_state();
        conf.voters.sort_unstable();
        conf.learners.sort_unstable();
        let has_all = |id: &u64| {
            raft.prs()
                .get(*id)
                .is_some_and(|progress| progress.matched >= self.applied)
        };
        let is_member = conf.voters.contains(&raft.id) || conf.learners.contains(&raft.id);
        let status = RaftStatus {
            // A removed member hears of no later leader.
            leader: if is_member { raft.leader_id } else { 0 },
            caught_up: conf.learners.iter().copied().filter(has_all).collect(),
            voters: conf.voters,
            learners: conf.learners,
            // Everything of earlier leaders lies before this one's first entry.
            in_charge: raft.state == StateRole::Leader
                && raft
                    .raft_log
                    .term(self.applied)
                    .is_ok_and(|term| term == raft.term),
            term: raft.term,
            applied: self.applied,
            failed: None,
        };
        self.publish.turns.fetch_add(1, Ordering::Relaxed);
        self.publish.leader.store(status.leader, Ordering::Relaxed);
        self.publish.update(|known| *known = status);
    }
}
