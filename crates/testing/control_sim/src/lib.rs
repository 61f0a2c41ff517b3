//! A seeded simulation of the control plane.
//!
//! The state machine, the planners, the leader's core and the fences are the real ones. Nodes, agents, object storage, proposers and
//! the Raft log are models. Clients change the cluster while calls are lost, repeated or delayed, processes restart, links fail in
//! either direction, nodes fall sick, leaders freeze and are replaced, and the log is lost. Safety is checked after every event, and the cluster must
//! settle once the faults end.
#![forbid(unsafe_code)]

mod agents;
mod checks;
mod clients;
mod leader;
mod log;
mod network;
mod nodes;
mod pageserver;
mod proposers;
mod recovery;
mod safekeeper;
pub mod scale;
mod sickness;
mod world;

/// A rule that is left out, to show that the simulation notices.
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
}

/// Runs one seed, and returns the kinds of commands and calls that took effect, in order.
///
/// # Errors
/// The rule that was violated.
pub fn run(seed: u64, mutant: Option<Mutant>, trace: bool) -> Result<Vec<String>, String> {
    world::World::new(seed, mutant, trace).run()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// `LAKEBED_CONTROL_SEEDS=FIRST..END` selects other seeds. A single one prints its events.
    #[test]
    fn the_control_plane_is_safe_and_settles() {
        let seeds = std::env::var("LAKEBED_CONTROL_SEEDS").unwrap_or("0..60".to_owned());
        let (first, end) = seeds.split_once("..").expect("FIRST..END");
        let (first, end): (u64, u64) = (first.parse().unwrap(), end.parse().unwrap());
        let (mut seen, mut failures) = (BTreeSet::new(), Vec::new());
        for seed in first..end {
            match run(seed, None, end == first + 1) {
                Ok(events) => seen.extend(events),
                Err(violation) => failures.push(format!("seed {seed}: {violation}")),
            }
        }
        assert!(failures.is_empty(), "{}", failures.join("\n"));
        let expected = "SplitFinished AbortSplit ShardDropped BranchDetached RestoreBranch ResetBranch UndeleteBranch \
                        TimelineDeleted TenantDeleted LeftSafekeeper JoinTimedOut ReplaceSafekeeper MoveShards \
                        ExpireBranch Purge Recover Release Endpoint(Assign Endpoint(Unassign Compute";
        for kind in expected.split(' ') {
            assert!(end < first + 60 || seen.contains(kind), "no {kind} in {seen:?}");
        }
    }

    #[test]
    fn a_seed_replays_exactly() {
        assert_eq!(run(1, None, false), run(1, None, false));
        assert_ne!(run(1, None, false), run(2, None, false));
    }

    #[test]
    fn every_mutant_is_caught() {
        use Mutant::*;
        for (mutant, rule) in [
            (UnfencedSafekeepers, "a member has lost"),
            (UnfencedPageservers, "does not hold"),
            (UnconfirmedLeader, ""),
            (TokenOutlivesTimeout, ""),
            (MoveKeepsGeneration, "higher generation"),
            (ProgressIsCompletion, "unreadable"),
            (SettlesWithoutQuorum, "commit"),
            (UnconfirmedRelease, "releases"),
            (DeposedLeaderAnswers, "its own compute"),
            (StartIgnoresWriter, "by hand"),
            (DeletesBeforeBackup, "unreadable"),
            (IgnoresObjections, "outdated"),
            (RecoveryTrustsBackup, "commit"),
            (RefusalIsSilence, "heard yet"),
        ] {
            let is_caught =
                |seed: &u64| run(*seed, Some(mutant), false).is_err_and(|violation| violation.contains(rule));
            let seed = (0..1000)
                .find(is_caught)
                .unwrap_or_else(|| panic!("{mutant:?} survives"));
            println!("{mutant:?}: seed {seed}");
            assert!(
                run(seed, None, false).is_ok(),
                "seed {seed} fails without {mutant:?}"
            );
        }
    }
}
