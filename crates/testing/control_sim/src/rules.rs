//! The rules that a run must keep.

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// One of [`lakebed_placement::invariants`].
    Invariant(&'static str),
    EncodingKeepsEverything,
    RejectionChangesNothing,
    MembersKeepTimelines,
    QuorumsHaveCommits,
    BranchesAreReadable,
    OutdatedLeaderRests,
    CurrentLeaderNeedsNoRecovery,
    RecoveryFencesOwners,
    BackupPrecedesDeletion,
    OwnersKeepShards,
    ImportsKeepTheirShards,
    ClusterSettles,
    SafekeepersMatchState,
    PageserversMatchState,
    IndexMatchesState,
    IndexChangesNoResult,
    ChangesAreReported,
    CommandsVisitOneTenant,
    IncrementalPlansAreFull,
    MinimumsFitAgents,
    AgentsGetTheirTimeout,
    AgentsKeepOwnComputes,
    OnlyTakeoverFences,
    TakeoverFencesPredecessors,
    OperationsEnd,
    RequestsActOnce,
    OperationsExcludeEachOther,
    OperationsExcludeExpiry,
    ComputesStopBeforeChange,
    SwitchKeepsCommits,
    PasswordsPrecedeClients,
    SettingsPrecedeClients,
    IsolationPrecedesClients,
    StoppedComputesResume,
    FailureChangesNothing,
    OnlyTheFeedWrites,
    PromotionEndsElections,
    FollowerKeepsCommits,
    CutOverIsComplete,
    StandbysYield,
    FailedStartsMoveOn,
    #[cfg(test)]
    TokensStayOnTheirBranches,
    #[cfg(test)]
    TokenDataNeedsConsent,
    TokenPasswordsOpenOnlyTheirBranches,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Violation {
    pub rule: Rule,
    detail: String,
}

pub type Checked<T = ()> = Result<T, Violation>;

impl Rule {
    pub fn broken<T>(self, detail: impl Into<String>) -> Checked<T> {
        Err(Violation {
            rule: self,
            detail: detail.into(),
        })
    }

    pub fn require(self, holds: bool, detail: &dyn fmt::Debug) -> Checked {
        if holds {
            Ok(())
        } else {
            self.broken(format!("{detail:?}"))
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?}: {}", self.rule, self.detail)
    }
}
