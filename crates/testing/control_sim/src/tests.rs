use std::collections::BTreeSet;

use lakebed_placement::entry::LogEntry;

use super::*;
use crate::rules::{Checked, Rule};

/// Whether this is `./test --full`.
pub fn is_full_run() -> bool {
    std::env::var("LAKEBED_TEST_FULL").is_ok_and(|full| full == "1")
}

/// Runs the first `quick` seeds, or those in `variable` as `FIRST..END`. A single seed prints its events. Returns what has
/// happened, unless the seeds are too few to cover everything.
pub fn explore(
    variable: &str,
    quick: u64,
    run: impl Fn(u64, bool) -> Checked<Vec<String>>,
) -> Option<BTreeSet<String>> {
    let seeds = std::env::var(variable).unwrap_or(format!("0..{quick}"));
    let (first, end) = seeds.split_once("..").expect("FIRST..END");
    let (first, end): (u64, u64) = (first.parse().unwrap(), end.parse().unwrap());
    let (mut seen, mut failures) = (BTreeSet::new(), 0);
    for seed in first..end {
        match run(seed, end == first + 1) {
            Ok(events) => seen.extend(events),
            Err(violation) => {
                println!("seed {seed}: {violation}");
                failures += 1;
            }
        }
        if (seed + 1).is_multiple_of(5000) {
            println!("seeds {first}..={seed}: {failures} violations");
        }
    }
    assert_eq!(failures, 0);
    (end >= first + quick).then_some(seen)
}

/// Each mutant must violate its rule on a seed that passes without it. The search begins at the seed that did so last.
pub fn catch(mutants: &[(Mutant, Rule, u64)], run: impl Fn(u64, Option<Mutant>) -> Checked<Vec<String>>) {
    let mut survivors = Vec::new();
    for &(mutant, rule, first) in mutants {
        let is_caught = |seed: &u64| {
            run(*seed, Some(mutant)).is_err_and(|violation| {
                println!("{mutant:?}: seed {seed} violates {:?}", violation.rule);
                violation.rule == rule
            })
        };
        match (first..first + 1000).find(is_caught) {
            Some(seed) => assert_eq!(run(seed, None).err(), None, "seed {seed} without {mutant:?}"),
            None => survivors.push(mutant),
        }
    }
    assert_eq!(survivors, []);
}

/// The variants that the decoder expects in place of the question mark, so that a new one cannot be overlooked.
fn variants(entry: &str) -> Vec<String> {
    let error = LogEntry::decode(entry.as_bytes()).unwrap_err().to_string();
    let (_, list) = error.split_once("expected one of").expect(&error);
    let capitalize = |word: &str| word[..1].to_uppercase() + &word[1..];
    list.split('`')
        .skip(1)
        .step_by(2)
        .map(|name| name.split('_').map(capitalize).collect())
        .collect()
}

#[test]
fn the_control_plane_is_safe_and_settles() {
    let run = |seed, trace| world::World::new(seed, None, trace).run();
    let Some(mut seen) = explore("LAKEBED_CONTROL_SEEDS", 60, run) else {
        return;
    };
    seen.extend(run_operations(0, None, false).unwrap());
    seen.extend(followers::run(0, None, false).unwrap());
    let mut expected = ["Release", "Endpoint(Assign", "Endpoint(Unassign", "Compute"]
        .map(String::from)
        .to_vec();
    for (prefix, entry) in [
        ("", r#"[8,"?"]"#),
        ("", r#"[4,{"command":"?"}]"#),
        ("", r#"[4,{"command":{"change":"?"}}]"#),
        ("Upgrade(", r#"[7,{"upgrade":{"step":"?"}}]"#),
        ("Tables(", r#"[9,{"tables":{"change":"?"}}]"#),
        ("Records(", r#"[8,{"records":{"change":"?"}}]"#),
    ] {
        expected.extend(variants(entry).iter().map(|kind| format!("{prefix}{kind}")));
    }
    let is_of = |event: &String, kind: &str| {
        event
            .strip_prefix(kind)
            .is_some_and(|rest| !rest.starts_with(char::is_alphabetic))
    };
    expected.retain(|kind| kind != "Change" && !seen.iter().any(|event| is_of(event, kind)));
    assert!(expected.is_empty(), "these never took effect: {expected:?}");
}

#[test]
fn a_seed_replays_exactly() {
    assert_eq!(run(1, None, false), run(1, None, false));
    assert_ne!(run(1, None, false), run(2, None, false));
}

#[test]
fn every_mutant_is_caught() {
    use Mutant::*;
    use Rule::*;
    let mutants = [
        (UnfencedSafekeepers, MembersKeepTimelines, 3),
        (UnfencedPageservers, PageserversMatchState, 11),
        (UnconfirmedLeader, MembersKeepTimelines, 20),
        (TokenOutlivesTimeout, MembersKeepTimelines, 33),
        (
            MoveKeepsGeneration,
            Invariant("a new owner has a higher generation"),
            0,
        ),
        (ProgressIsCompletion, BranchesAreReadable, 3),
        (SettlesWithoutQuorum, QuorumsHaveCommits, 163),
        (UnconfirmedRelease, OwnersKeepShards, 0),
        (DeposedLeaderAnswers, AgentsKeepOwnComputes, 0),
        (StartIgnoresWriter, OnlyTakeoverFences, 0),
        (StartIgnoresAssignment, TakeoverFencesPredecessors, 115),
        (DeletesBeforeBackup, BackupPrecedesDeletion, 2),
        (IgnoresObjections, OutdatedLeaderRests, 0),
        (RecoveryTrustsBackup, QuorumsHaveCommits, 50),
        (RefusalIsSilence, AgentsGetTheirTimeout, 1),
    ];
    catch(&mutants, |seed, mutant| {
        world::World::new(seed, mutant, false).run()
    });
}
