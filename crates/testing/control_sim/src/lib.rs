//! A seeded simulation of the control plane.
//!
//! The state machine, the planners, the leader's core and the fences are the real ones. Nodes, agents, object storage, proposers and
//! the Raft log are models. Clients change the cluster while calls are lost, repeated or delayed, processes restart, links fail in
//! either direction, nodes fall sick, leaders freeze and are replaced, and the log is lost. Safety is checked after every event, and the cluster must
//! settle once the faults end.
#![forbid(unsafe_code)]

mod agents;
#[cfg(test)]
mod balance;
mod checks;
mod clients;
#[cfg(test)]
mod followers;
#[cfg(test)]
mod history;
mod leader;
mod log;
mod network;
mod nodes;
mod operations;
mod pageserver;
mod proposers;
mod recovery;
mod rules;
mod safekeeper;
pub mod scale;
mod sickness;
mod starts;
mod world;

/// A false input or an ignored output of the real code, to show that the simulation notices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mutant {
    /// Safekeepers accept any fencing token.
    UnfencedSafekeepers,
    /// Pageservers accept any fencing token.
    UnfencedPageservers,
    /// A controller uses a token without confirming that it leads.
    UnconfirmedLeader,
    /// A token stays in use after a call with it went unanswered.
    TokenOutlivesTimeout,
    /// A shard moves at the same generation.
    MoveKeepsGeneration,
    /// A detach or a copy that is in progress counts as done.
    ProgressIsCompletion,
    /// A membership is reported as settled without its quorums.
    SettlesWithoutQuorum,
    /// A controller has a shard released without confirming that it leads.
    UnconfirmedRelease,
    /// A deposed leader answers agents.
    DeposedLeaderAnswers,
    /// An endpoint starts although its branch has a writer.
    StartIgnoresWriter,
    /// Data is deleted before the backup records that.
    DeletesBeforeBackup,
    /// A leader ignores the nodes that have seen a newer state.
    IgnoresObjections,
    /// A recovery takes the safekeepers of a timeline from the backup.
    RecoveryTrustsBackup,
    /// Agents count as silent while the leader refuses their heartbeats.
    RefusalIsSilence,
    /// A leader drives only the operations that it began.
    LeaderForgetsOperations,
    /// An operation is stored without its request ID.
    RequestLosesItsId,
    /// A request is admitted as if no operation ran.
    AdmissionSeesNoOperations,
    /// A branch expires as if no operation ran.
    ExpirySeesNoOperations,
    /// A switch leaves a frozen writer its term.
    SwitchSkipsFence,
    /// A writer starts on a sealed branch.
    WriterIgnoresSeal,
    /// An endpoint starts on a held branch.
    ClaimIgnoresHold,
    /// An agent is not told to copy passwords before a start.
    StartSkipsPasswords,
    /// A reset stores its progress without the inherited settings.
    InheritanceIsDropped,
    /// An activation that has failed is reported as done.
    FailedActivationIsDone,
    /// A running primary is reported as suspended.
    PauseReportsSuspended,
    /// A handover stores its progress without the previous options.
    RollbackIsDropped,
    /// A failed upgrade keeps its import.
    UndoIsDropped,
    /// A compute serves although its assignment ended before its election.
    StartIgnoresAssignment,
    /// A promotion leaves the feed its term.
    PromotionSkipsFence,
    /// A primary starts on a follower.
    WriterIgnoresReservation,
    /// A feed stands for a term of a later epoch.
    FeedLeavesItsEpoch,
    /// A deposed leader's fence stands for whichever term is next.
    FenceTakesAnyTerm,
    /// A feed confirms WAL that is on no quorum.
    FeedConfirmsEarly,
    /// A rewind or refresh keeps no backup.
    PreviousStateIsDropped,
    /// A feed takes its own position for the source's end.
    SilenceIsProof,
    /// A promotion does not read the final head.
    HeadIsTakenFromProof,
}

/// Runs one seed, and returns the kinds of commands and calls that took effect, in order.
///
/// # Errors
/// The rule that was violated.
pub fn run(seed: u64, mutant: Option<Mutant>, trace: bool) -> Result<Vec<String>, String> {
    world::World::new(seed, mutant, trace)
        .run()
        .map_err(|violation| violation.to_string())
}

/// As [`run`], in the scenario of operations on branches.
///
/// # Errors
/// The rule that was violated.
pub fn run_operations(seed: u64, mutant: Option<Mutant>, trace: bool) -> Result<Vec<String>, String> {
    operations::Scenario::new(seed, mutant, trace)
        .run()
        .map_err(|violation| violation.to_string())
}

#[cfg(test)]
mod tests;
