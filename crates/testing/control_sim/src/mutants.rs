//! Deliberate faults. The controller has no switch for any: each is in a model, or between a model and the controller.

use std::time::Duration;

use lakebed_controller_core::operations::{Context, View, admit};
use lakebed_controller_core::{Leader, endpoints, expiry};
use lakebed_placement::entry::LogEntry;
use lakebed_placement::operation::{Operation, OperationId, Operations, Phase};
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Change, Command};
use rand::Rng;

use crate::agents::{self, AGENTS};
use crate::group::TIMEOUTS;
use crate::log;
use crate::rules::Rule;
use crate::site::Site;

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
    /// The log does not begin to record which timelines have a token's data.
    ExposureIsNotRecorded,
    /// An agent is not told to remove a token's passwords before a start.
    StartKeepsTokenPasswords,
    /// An agent that has had a standby offers one place less.
    StandbyKeepsItsPlace,
    /// A start that fails because of its host is reported as the branch's fault.
    HostBlamesTheBranch,
}

/// Each mutant, the rule that it must break, and the seed with which it last did.
#[rustfmt::skip]
pub const MUTANTS: [(Mutant, Rule, u64); 40] = [
    (Mutant::UnfencedSafekeepers, Rule::MembersKeepTimelines, 4294967308),
    (Mutant::UnfencedPageservers, Rule::PageserversMatchState, 60 + (15 << 32)),
    (Mutant::UnconfirmedLeader, Rule::MembersKeepTimelines, 28 + (5 << 32)),
    (Mutant::TokenOutlivesTimeout, Rule::MembersKeepTimelines, 28 + (8 << 32)),
    (Mutant::MoveKeepsGeneration, Rule::Invariant("a new owner has a higher generation"), 0),
    (Mutant::ProgressIsCompletion, Rule::BranchesAreReadable, 64 + (2 << 32)),
    (Mutant::SettlesWithoutQuorum, Rule::QuorumsHaveCommits, 72),
    (Mutant::UnconfirmedRelease, Rule::OwnersKeepShards, 164 + (26 << 32)),
    (Mutant::DeposedLeaderAnswers, Rule::AgentsKeepOwnComputes, 10 + (3 << 32)),
    (Mutant::StartIgnoresWriter, Rule::OnlyTakeoverFences, 6 + (12 << 32)),
    (Mutant::StartIgnoresAssignment, Rule::TakeoverFencesPredecessors, 12 + (7 << 32)),
    (Mutant::DeletesBeforeBackup, Rule::BackupPrecedesDeletion, 0),
    (Mutant::IgnoresObjections, Rule::OutdatedLeaderRests, 4 + (4 << 32)),
    (Mutant::RecoveryTrustsBackup, Rule::QuorumsHaveCommits, 80 + (2 << 32)),
    (Mutant::RefusalIsSilence, Rule::AgentsGetTheirTimeout, 2 + (1 << 32)),
    (Mutant::LeaderForgetsOperations, Rule::OperationsEnd, 2),
    (Mutant::RequestLosesItsId, Rule::RequestsActOnce, 54),
    (Mutant::AdmissionSeesNoOperations, Rule::OperationsExcludeEachOther, 3),
    (Mutant::ExpirySeesNoOperations, Rule::OperationsExcludeExpiry, 15 + (33 << 32)),
    (Mutant::SwitchSkipsFence, Rule::SwitchKeepsCommits, 170 + (3 << 32)),
    (Mutant::WriterIgnoresSeal, Rule::SwitchKeepsCommits, 134 + (18 << 32)),
    (Mutant::ClaimIgnoresHold, Rule::ComputesStopBeforeChange, 10 + (9 << 32)),
    (Mutant::StartSkipsPasswords, Rule::PasswordsPrecedeClients, 2 + (7 << 32)),
    (Mutant::InheritanceIsDropped, Rule::SettingsPrecedeClients, 46),
    (Mutant::FailedActivationIsDone, Rule::IsolationPrecedesClients, 2),
    (Mutant::PauseReportsSuspended, Rule::StoppedComputesResume, 10 + (1 << 32)),
    (Mutant::RollbackIsDropped, Rule::StoppedComputesResume, 350 + (15 << 32)),
    (Mutant::UndoIsDropped, Rule::FailureChangesNothing, 130 + (43 << 32)),
    (Mutant::PromotionSkipsFence, Rule::OnlyTheFeedWrites, 5),
    (Mutant::WriterIgnoresReservation, Rule::OnlyTheFeedWrites, 1),
    (Mutant::FeedLeavesItsEpoch, Rule::PromotionEndsElections, 9 + (1 << 32)),
    (Mutant::FenceTakesAnyTerm, Rule::PromotionEndsElections, 13 + (3 << 32)),
    (Mutant::FeedConfirmsEarly, Rule::FollowerKeepsCommits, 9 + (4 << 32)),
    (Mutant::PreviousStateIsDropped, Rule::FollowerKeepsCommits, 17),
    (Mutant::SilenceIsProof, Rule::CutOverIsComplete, 1 + (2 << 32)),
    (Mutant::HeadIsTakenFromProof, Rule::CutOverIsComplete, 9 + (2 << 32)),
    (Mutant::ExposureIsNotRecorded, Rule::TokenPasswordsOpenOnlyTheirBranches, 1),
    (Mutant::StartKeepsTokenPasswords, Rule::TokenPasswordsOpenOnlyTheirBranches, 0),
    (Mutant::StandbyKeepsItsPlace, Rule::StandbysYield, 0),
    (Mutant::HostBlamesTheBranch, Rule::FailedStartsMoveOn, 2),
];

impl Mutant {
    pub(crate) fn rule(self) -> Rule {
        MUTANTS
            .iter()
            .find(|row| row.0 == self)
            .expect("a row for each mutant")
            .1
    }
}

/// Changes an entry on its way to the log. Returns false if it is lost.
pub fn alter(s: &Site, entry: &mut LogEntry) -> bool {
    let Some(mutant) = s.log.mutant else { return true };
    if mutant == Mutant::ExposureIsNotRecorded {
        return log::table_change(entry) != Some(&TableChange::TrackExposure);
    }
    let LogEntry::Tables {
        change: TableChange::Operation(change),
        ..
    } = entry
    else {
        // A cluster without a store waits for no backup.
        return !matches!(
            (mutant, log::command(entry)),
            (
                Mutant::DeletesBeforeBackup,
                Some(Command::Change(Change::SetStore { .. }))
            )
        );
    };
    match (
        mutant,
        s.running(|it| it.id == change.operation.id).map(|it| it.phase),
    ) {
        (Mutant::RequestLosesItsId, _) => change.operation.request = None,
        (Mutant::InheritanceIsDropped, Some(Phase::Inheriting))
        | (Mutant::RollbackIsDropped, Some(Phase::Reverting))
        | (Mutant::UndoIsDropped, Some(Phase::Undoing)) => change.effect = None,
        _ => {}
    }
    true
}

/// Whether the log never responds to this proposal.
pub fn is_ignored(s: &Site, data: &[u8]) -> bool {
    s.is(Mutant::LeaderForgetsOperations)
        && LogEntry::decode(data)
            .is_ok_and(|entry| log::operation(&entry).is_some_and(|it| it.term != s.group.term))
}

/// Acts as a leader would that has lost part of what it knows.
pub fn tick(s: &mut Site) -> Option<()> {
    let now = s.log.unix_micros();
    match s.log.mutant? {
        Mutant::RefusalIsSilence
            if s.group.term > 1 && s.log.now - s.group.active_since < Duration::from_secs(1) =>
        {
            let mut deaf = Leader::new(TIMEOUTS);
            (0..10).for_each(|second| deaf.advance(Duration::from_secs(second)));
            endpoints::heartbeat(
                &mut deaf,
                &s.log.state,
                &agents::name(AGENTS[2]),
                agents::heartbeat(0, std::iter::empty()),
            )
            .ok()?;
            s.group.leader().core().agents = deaf.agents;
        }
        Mutant::AdmissionSeesNoOperations => {
            let (first, none) = (s.running(|it| it.phase < Phase::Changing)?, Operations::default());
            let second = Operation::new(
                OperationId(s.random.random()),
                first.branch,
                first.kind,
                s.group.term,
            );
            let mut core = s.group.leader().core();
            let context = Context::new(
                &s.log.state,
                View::new(&none, &none),
                &core.agents,
                s.group.term,
                now,
            );
            let admitted = admit(context, second).ok()?;
            core.operations.put(admitted, now);
        }
        Mutant::ExpirySeesNoOperations => {
            for due in expiry::permitted(&s.log.state, now, Duration::MAX).0 {
                let data = due
                    .must_be_unused(&s.log.state)
                    .and_then(|timeline| s.timelines.all.get(&timeline));
                if data.is_some_and(|it| !it.is_connected()) {
                    s.apply(due.command);
                }
            }
        }
        _ => {}
    }
    Some(())
}
