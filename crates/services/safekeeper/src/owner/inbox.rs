//! The messages to a timeline's owner. Each kind has its own bounded queue, so that none blocks another.

use lakebed_quorum::membership::Membership;
use lakebed_quorum::message::{Refusal, Request};
use lakebed_types::{Lsn, Term};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use super::replies::Outgoing;
use crate::storage::recovery::Boundary;
use crate::write::propose::ProposerStream;

/// Queue capacity for [`ProposerRequest`].
pub const MAX_REQUESTS: usize = 128;
/// Queue capacity for [`DonorCheck`].
pub const MAX_DONOR_CHECKS: usize = 64;
/// Queue capacity for [`RetentionUpdate`].
pub const MAX_RETENTION_UPDATES: usize = 16;
/// Queue capacity for [`MembershipChange`].
pub const MAX_MEMBERSHIP_CHANGES: usize = 4;
/// Queue capacity for the streams of newly connected proposers.
pub const MAX_NEW_STREAMS: usize = 8;
/// Queue capacity for [`Maintenance`].
pub const MAX_MAINTENANCE: usize = 1;

/// The receivers; [`Working`](crate::timeline::Working) has the senders.
pub(crate) struct Inbox {
    pub(crate) requests: mpsc::Receiver<ProposerRequest>,
    pub(crate) donor_checks: mpsc::Receiver<DonorCheck>,
    pub(crate) retention: mpsc::Receiver<RetentionUpdate>,
    pub(crate) membership: mpsc::Receiver<MembershipChange>,
    pub(crate) maintenance: mpsc::Receiver<Maintenance>,
    pub(crate) streams: mpsc::Receiver<Box<ProposerStream>>,
}

/// A proposer's request, with the resources reserved for it.
#[derive(Debug)]
pub struct ProposerRequest {
    /// The request.
    pub request: Request,
    /// A slot in the stream's send queue, so that replying never blocks.
    pub reply: mpsc::OwnedPermit<Outgoing>,
    /// Counts its WAL as in flight until it is written.
    pub room: Option<OwnedSemaphorePermit>,
}

/// Checks, after WAL was read for a proposer, that it still belongs to that proposer's log.
#[derive(Debug)]
pub struct DonorCheck {
    /// The proposer's term.
    pub term: Term,
    /// The end of the WAL that was read.
    pub end: Lsn,
    /// Receives the acceptor's decision.
    pub answer: oneshot::Sender<Result<(), Refusal>>,
}

/// A new configuration from the controller.
#[derive(Debug)]
pub struct MembershipChange {
    /// The configuration.
    pub membership: Membership,
    /// Receives `Ok` once it is durable, or the newer or conflicting configuration of this node.
    pub answer: oneshot::Sender<Result<(), Membership>>,
}

/// A replacement for corrupt WAL that the owner could truncate concurrently.
#[derive(Debug)]
pub struct Patch {
    /// The truncation count when it was read. A later truncation invalidates it.
    pub truncations: u64,
    /// The record boundary at which it starts.
    pub after: Boundary,
    /// Whole records.
    pub wal: Vec<u8>,
    /// Receives `Ok` once it is durable.
    pub answer: oneshot::Sender<Result<(), String>>,
}

/// Background work that needs exclusive use of the timeline's files.
#[derive(Debug)]
pub enum Maintenance {
    /// Repair WAL.
    Wal(Patch),
    /// Rewrite the control file with the current commit LSN, and reply once it is durable.
    Control(oneshot::Sender<Result<(), String>>),
    /// Encrypt one plaintext segment, and reply with the number that remain.
    Encrypt(oneshot::Sender<Result<usize, String>>),
    /// Stop the timeline if its key is unusable.
    CheckKey,
}

/// Progress elsewhere that allows local WAL to be removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetentionUpdate {
    /// Object storage has the WAL up to this LSN.
    BackedUp(Lsn),
    /// Every shard has it too.
    Consumed(Lsn),
    /// Every member has flushed it.
    FlushedByAll(Lsn),
}
