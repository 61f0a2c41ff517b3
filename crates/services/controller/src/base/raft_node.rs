//! One member of the raft group: the driver around raft-rs, and the handle that the rest of the daemon holds.
//!
//! ```text
//!  RaftNode::propose ─► bounded queue ─► driver thread: RawNode ─► log file, fsync ─► messages, apply ─► answer
//! ```
//!
//! * [`driver`]: the thread that owns raft. Nothing is sent or applied before it is durable.
//! * [`storage`], [`log_file`], [`snapshot_file`]: what survives a crash, and the checks when it is read.
//! * `machine`: the applied state and tables.
//! * `journal`: the same in stored form, and the limit on its size.
//! * [`stamps`]: the clock that commands carry.
//!
//! Members exchange [`Message`]s through [`Outgoing`] and [`RaftNode::step`]; [`messages`] converts them for the network.
//! A member that starts without voters is *empty*: it takes no part until it [founds](RaftNode::found) a group or is
//! [admitted](RaftNode::admit) to one.

pub mod disk;
mod driver;
pub(crate) mod journal;
pub mod log_file;
mod machine;
mod membership;
pub(crate) mod messages;
pub(crate) mod modelled;
mod slog_bridge;
pub mod snapshot_file;
mod stamps;
pub mod storage;

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, RwLockReadGuard, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use lakebed_placement::entry::LogEntry;
use lakebed_placement::records::RecordChange;
use lakebed_placement::replicated::Tables;
use lakebed_placement::{Change, Command, Outcome, Rejection, Stamped, State, StateVersion};
use raft::eraftpb::Message;
use tokio::sync::{oneshot, watch};

use crate::base::environment::{blocking, unix_micros};
use crate::lock;
use disk::DiskError;
use driver::{Driver, Input};
use journal::{Journal, MAX_STATE_BYTES};
pub(crate) use machine::Applied;
use machine::StateMachine;
pub use membership::MemberChange;
use stamps::Stamps;

/// The shortest election timeout.
pub(crate) const ELECTION_TICKS: usize = 10;

/// Inputs that wait for the driver; when it is full, callers are told so.
const MAX_QUEUED_INPUTS: usize = 1024;

/// The largest encoded command.
const MAX_COMMAND_BYTES: usize = 256 << 10;

/// The largest command about a lake job, which may carry a policy with every character escaped.
const MAX_LAKE_COMMAND_BYTES: usize = 1 << 20;

/// The largest command that carries a recovered state, which is escaped there.
const MAX_RECOVERY_BYTES: usize = 2 * MAX_STATE_BYTES;

const STATE_IS_FULL: Rejection = Rejection::Invalid(
    "the controllers' state has reached 1.5 GiB, and a larger one could not be recovered; purge branches or tenants",
);

/// How a member takes part.
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// This member, not zero.
    pub node_id: u64,
    /// The members of a group that starts for the first time; the same on each. None makes an empty member.
    pub voters: Vec<u64>,
    /// Where log and snapshot lie.
    pub directory: PathBuf,
    /// raft's unit of time.
    pub tick: Duration,
    /// Applied entries after which the log is replaced by a snapshot. A large state also waits for a log of an eighth of its size.
    pub snapshot_every_entries: u64,
}

/// Where messages to other members go. It must not block; a lost message is repeated by raft.
pub type Outgoing = Box<dyn Fn(Message) + Send>;

/// Where the member stands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The leader it knows of; 0 for none.
    pub leader: u64,
    /// Whether it leads and has applied everything that earlier leaders committed.
    pub in_charge: bool,
    /// raft's term.
    pub term: u64,
    /// The last entry that it applied.
    pub applied: u64,
    /// Why the driver stopped, if it did.
    pub failed: Option<String>,
    /// The members that vote; none while this member is empty.
    pub voters: Vec<u64>,
    /// The members that only follow the log.
    pub learners: Vec<u64>,
    /// The learners that have everything this leader has applied.
    pub caught_up: Vec<u64>,
}

/// Why a member stopped or did not start.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// Its files cannot be used.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Stored data that this version does not read.
    #[error("entry {index} of the controller's log: {source}")]
    Decode {
        /// Which entry; for a snapshot, its last one.
        index: u64,
        /// Why.
        source: lakebed_placement::state::DecodeError,
    },
    /// A membership change of a kind that this version does not know.
    #[error("entry {0} changes the members of the controllers in an unknown way; run a newer version")]
    MembershipChange(u64),
    /// The log lacks entries that this member had acknowledged.
    #[error(
        "this controller has lost log entries that it had acknowledged, so its directory is corrupt or an old copy; empty the directory and list the controllers in `peers`, and it rejoins"
    )]
    LostEntries,
    /// The directory is not that of this member.
    #[error("the directory cannot be used by controller {0}: {1}")]
    OtherMember(u64, String),
    /// raft-rs refused.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
    /// The state cannot be encoded.
    #[error("encoding the state: {0}")]
    Encode(#[from] serde_json::Error),
    /// The operating system gave no random numbers.
    #[error("cannot get random numbers from the operating system: {0}")]
    Random(std::io::Error),
    /// No thread could be started.
    #[error("starting the raft thread: {0}")]
    Thread(std::io::Error),
}

/// What became of a proposal or a read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Applied, and refused by the state machine.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// Certainly not done: there is no leader.
    #[error("the controllers have no leader at the moment; try again")]
    NoLeader,
    /// Certainly not done: too much is under way.
    #[error("the controller has too many requests under way; try again")]
    Busy,
    /// It may or may not be done, now or later.
    #[error("the controllers did not respond within {0:?}; the request may or may not have been applied")]
    Unknown(Duration),
    /// The member stopped; what was under way may or may not be done.
    #[error("this controller is stopping; the request may or may not have been applied")]
    Stopped,
    /// Certainly not done: the command is too large or cannot be encoded.
    #[error("the command cannot be stored: {0}")]
    Unstorable(String),
}

/// What the driver publishes. It ends with the driver, which closes the status channel.
#[derive(Default)]
struct Published {
    status: watch::Sender<RaftStatus>,
    turns: AtomicU64,
    /// The leader that the driver knows, even if it is hidden.
    leader: AtomicU64,
    hidden_leader: AtomicU64,
    /// The last term that this member campaigned for at once.
    term_without_timeout: AtomicU64,
}

impl Published {
    fn update(&self, change: impl FnOnce(&mut RaftStatus)) {
        self.status.send_if_modified(|status| {
            let before = status.clone();
            change(status);
            if status.leader != 0 && status.leader == self.hidden_leader.load(Ordering::Relaxed) {
                (status.leader, status.in_charge) = (0, false);
            }
            *status != before
        });
    }
}

enum Inputs {
    Driver(SyncSender<Input>),
    Model(tokio::sync::mpsc::UnboundedSender<modelled::LogRequest>),
}

impl Inputs {
    fn try_send(&self, input: Input) -> Result<(), ProposeError> {
        match self {
            Inputs::Driver(queue) => queue.try_send(input).map_err(|error| match error {
                TrySendError::Full(_) => ProposeError::Busy,
                TrySendError::Disconnected(_) => ProposeError::Stopped,
            }),
            Inputs::Model(queue) => modelled::LogRequest::of(input)
                .and_then(|it| queue.send(it).ok())
                .ok_or(ProposeError::Stopped),
        }
    }
}

/// A running member.
pub struct RaftNode {
    inputs: Inputs,
    machine: Arc<StateMachine>,
    status: watch::Receiver<RaftStatus>,
    published: Weak<Published>,
    stamps: Stamps,
    thread: Option<JoinHandle<()>>,
}

impl RaftNode {
    /// Opens the member's directory and starts its driver.
    pub fn start(config: RaftConfig, outgoing: Outgoing) -> Result<RaftNode, RaftError> {
        let (inputs, received) = sync_channel(MAX_QUEUED_INPUTS);
        let machine = Arc::new(StateMachine::default());
        let publish = Arc::new(Published::default());
        let (status, published) = (publish.status.subscribe(), Arc::downgrade(&publish));
        let mut driver = Driver::open(config, received, outgoing, machine.clone(), publish)?;
        driver.publish_status();
        let thread = std::thread::Builder::new()
            .name("raft".to_owned())
            .spawn(move || driver.run_and_report())
            .map_err(RaftError::Thread)?;
        Ok(RaftNode {
            inputs: Inputs::Driver(inputs),
            machine,
            status,
            published,
            stamps: Stamps::new(),
            thread: Some(thread),
        })
    }

    /// Proposes a command and waits until it is applied.
    pub async fn propose(&self, command: Command, timeout: Duration) -> Result<Outcome, ProposeError> {
        self.propose_in(None, command, timeout).await
    }

    /// Waits until every earlier proposal is applied or lost, even one whose proposer has stopped waiting. Returns the term
    /// in which this member leads.
    pub(crate) async fn flush(&self, timeout: Duration) -> Result<u64, ProposeError> {
        let (data, term) = (Vec::new(), self.status.borrow().term);
        let propose = |answer| Input::Propose {
            data,
            term: Some(term),
            answer,
        };
        self.ask(propose, timeout).await.map(|_| term)
    }

    /// With a `term`, proposes only as the leader of that term, so no other leader has changed the state since.
    pub(crate) async fn propose_in(
        &self,
        term: Option<u64>,
        command: Command,
        timeout: Duration,
    ) -> Result<Outcome, ProposeError> {
        // The entry would keep the previous release from opening the log.
        if matches!(command, Command::Change(_)) && self.state().cluster.is_none() {
            return Err(Rejection::UpgradeIncomplete.into());
        }
        let entry = |at_unix_micros| {
            LogEntry::Command(Box::new(Stamped {
                at_unix_micros,
                command,
            }))
        };
        self.propose_entry(term, entry, timeout).await
    }

    /// As [`propose_in`](Self::propose_in), for the entry that `entry` makes of a timestamp. Every member must read its format.
    pub(crate) async fn propose_entry(
        &self,
        term: Option<u64>,
        entry: impl FnOnce(i64) -> LogEntry,
        timeout: Duration,
    ) -> Result<Outcome, ProposeError> {
        let known = self.state().clock_unix_micros;
        let entry = entry(self.stamps.next(known, unix_micros()));
        if self.journal(|state, journal| journal.exceeds(MAX_STATE_BYTES, state, &entry)) {
            return Err(STATE_IS_FULL.into());
        }
        let data = entry
            .encode()
            .map_err(|error| ProposeError::Unstorable(error.to_string()))?;
        if data.len() > max_bytes(&entry) {
            return Err(ProposeError::Unstorable(format!(
                "{} bytes are too many",
                data.len()
            )));
        }
        self.ask(|answer| Input::Propose { data, term, answer }, timeout)
            .await
    }

    /// Waits until this member has applied everything that was committed before the call. A read of [`state`]
    /// after it is as new as any answer that was given before.
    ///
    /// [`state`]: Self::state
    pub async fn read_barrier(&self, timeout: Duration) -> Result<(), ProposeError> {
        // Nobody else can have committed anything, and what this one answers it has applied before.
        let leads_alone = |status: &RaftStatus| status.in_charge && status.voters.len() == 1;
        if self.status.has_changed().is_ok() && leads_alone(&self.status.borrow()) {
            return Ok(());
        }
        self.ask(|answer| Input::Read { answer }, timeout).await
    }

    async fn ask<T>(
        &self,
        input: impl FnOnce(oneshot::Sender<Result<T, ProposeError>>) -> Input,
        timeout: Duration,
    ) -> Result<T, ProposeError> {
        let (answer, answered) = oneshot::channel();
        self.inputs.try_send(input(answer))?;
        match tokio::time::timeout(timeout, answered).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(ProposeError::Stopped),
            Err(_) => Err(ProposeError::Unknown(timeout)),
        }
    }

    /// Hands in a message from another member; dropped when too much is under way.
    pub fn step(&self, message: Message) {
        // raft repeats what is lost.
        let _ = self.inputs.try_send(Input::Step(Box::new(message)));
    }

    /// Changes the members, one at a time, and waits until that is applied. Only the leader can.
    pub async fn change_members(
        &self,
        change: MemberChange,
        timeout: Duration,
    ) -> Result<Outcome, ProposeError> {
        self.ask(|answer| Input::ChangeMembers { change, answer }, timeout)
            .await
    }

    /// Makes an empty member the only voter of a new group.
    pub fn found(&self) {
        let _ = self.inputs.try_send(Input::Found);
    }

    /// Lets an empty member listen to the leader, which has added it as a learner.
    pub fn admit(&self) {
        let _ = self.inputs.try_send(Input::Admit);
    }

    /// Asks the leader to pass its role to another voter.
    pub fn hand_over(&self) {
        let _ = self.inputs.try_send(Input::HandOver(None));
    }

    pub(crate) fn hand_over_to(&self, successor: u64) {
        let _ = self.inputs.try_send(Input::HandOver(Some(successor)));
    }

    /// A count that rises with each tick and each applied entry, and the leader that the driver knows.
    pub(crate) fn progress(&self) -> (u64, u64) {
        let published = self.published.upgrade().unwrap_or_default();
        (
            published.turns.load(Ordering::Relaxed),
            published.leader.load(Ordering::Relaxed),
        )
    }

    /// Whether this member got the term without an election timeout: from the previous leader, or as the only voter.
    pub(crate) fn had_no_timeout(&self, term: u64) -> bool {
        let published = self.published.upgrade().unwrap_or_default();
        published.term_without_timeout.load(Ordering::Relaxed) == term
    }

    /// Makes the status show no leader in place of this one, even while the driver is stalled; 0 ends that. The member
    /// continues to vote and replicate.
    pub(crate) fn hide_leader(&self, leader: u64) {
        if let Some(published) = self.published.upgrade() {
            published.hidden_leader.store(leader, Ordering::Relaxed);
            published.update(|_| ());
        }
    }

    /// Succeeds only if a majority confirms, after the call, that this member leads.
    pub(crate) async fn confirm_leadership(&self, timeout: Duration) -> Result<(), ProposeError> {
        let term = self.status.borrow().term;
        // A follower passes the barrier too.
        self.read_barrier(timeout).await?;
        let status = self.status.borrow();
        (status.in_charge && status.term == term)
            .then_some(())
            .ok_or(ProposeError::NoLeader)
    }

    /// Reports whether messages reached a member, and whether a snapshot was among them.
    pub fn report_delivery(&self, to: u64, delivered: bool, snapshot: bool) {
        if snapshot || !delivered {
            let _ = self.inputs.try_send(Input::Delivery {
                to,
                delivered,
                snapshot,
            });
        }
    }

    /// The state that this member has applied. To be held briefly: the driver waits for it.
    pub fn state(&self) -> RwLockReadGuard<'_, State> {
        self.machine.state()
    }

    /// As [`state`](Self::state), with its index.
    pub(crate) fn applied(&self) -> Applied<'_> {
        self.machine.applied()
    }

    /// The index of the applied state, for the leader's core.
    pub(crate) fn index(&self) -> lakebed_controller_core::index::Index {
        lakebed_controller_core::index::Index::shared(self.machine.index.clone())
    }

    /// The tables that this member has applied. They match a [`state`](Self::state) that the caller holds. Drop them soon: the
    /// driver copies tables that are still shared when it applies an entry.
    pub(crate) fn tables(&self) -> Arc<Tables> {
        self.machine.tables()
    }

    /// Looks briefly at the state and its stored form.
    pub(crate) fn journal<T>(&self, look: impl FnOnce(&State, &Journal) -> T) -> T {
        look(&self.state(), &lock(&self.machine.journal))
    }

    /// Encodes the state, from which the journal then starts. No entry is applied meanwhile.
    pub(crate) async fn encode(&self) -> anyhow::Result<(Option<StateVersion>, Bytes)> {
        let machine = self.machine.clone();
        let encoded = blocking(move || machine.encode()).await;
        Ok(encoded.ok_or_else(|| anyhow::anyhow!("encoding the state has panicked"))??)
    }

    /// Follows where the member stands; changes whenever something was applied.
    pub fn status(&self) -> watch::Receiver<RaftStatus> {
        self.status.clone()
    }
}

impl Drop for RaftNode {
    /// Stops the driver and waits for it: the directory is free afterwards.
    fn drop(&mut self) {
        if let (Inputs::Driver(inputs), Some(thread)) = (&self.inputs, self.thread.take()) {
            // This may block, but the driver empties the queue within a tick.
            let _ = inputs.send(Input::Stop);
            let _ = thread.join();
        }
    }
}

fn max_bytes(entry: &LogEntry) -> usize {
    match entry {
        LogEntry::Command(stamped) => match stamped.command {
            Command::Change(Change::Recover { .. }) => MAX_RECOVERY_BYTES,
            Command::Change(Change::Lake(_)) => MAX_LAKE_COMMAND_BYTES,
            _ => MAX_COMMAND_BYTES,
        },
        LogEntry::Records {
            change: RecordChange::Lake(_),
            ..
        } => MAX_LAKE_COMMAND_BYTES,
        _ => MAX_COMMAND_BYTES,
    }
}

#[cfg(test)]
mod tests;
