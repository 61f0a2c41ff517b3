use std::collections::BTreeSet;

use lakebed_placement::entry::LogEntry;

use crate::mutants::MUTANTS;
use crate::rules::{Checked, Rule};
use crate::site::simulate;
use crate::users::{self, requests};
use crate::{Mutant, world};

/// Whether this is `./test --full`.
pub fn is_full_run() -> bool {
    std::env::var("LAKEBED_TEST_FULL").is_ok_and(|full| full == "1")
}

fn is_traced() -> bool {
    std::env::var_os("LAKEBED_CONTROL_TRACE").is_some()
}

/// Runs the first `quick` seeds, the first `full` in a full run, or those in `variable` as `FIRST..END`. A single seed prints its events.
/// Returns what has happened, unless the seeds are too few to cover everything.
pub fn explore(
    variable: &str,
    [quick, full]: [u64; 2],
    run: impl Fn(u64, bool) -> Checked<Vec<String>>,
) -> Option<BTreeSet<String>> {
    let seeds = std::env::var(variable).unwrap_or(format!("0..{}", if is_full_run() { full } else { quick }));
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
        if (seed + 1).is_multiple_of(100) {
            println!("seeds {first}..={seed}: {failures} violations");
        }
    }
    assert_eq!(failures, 0);
    (end >= first + full).then_some(seen)
}

/// Runs a scenario on a cluster with the default timeouts and no faults but its own.
pub fn scenario(seed: u64, work: impl Future<Output = ()>) {
    assert_eq!(
        simulate(seed, None, is_traced(), Box::pin(work)).err(),
        None,
        "seed {seed}"
    );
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
    let Some(mut seen) = explore(
        "LAKEBED_CONTROL_SEEDS",
        [12, 8 * requests::aims().count() as u64],
        |seed, trace| world::run(seed, None, trace),
    ) else {
        return;
    };
    let events = "ReleaseShard,Endpoint(Assign,Endpoint(Unassign,Compute,promotion,proven promotion,demotion,rewind,refresh,fenced feed,late fence";
    let mut expected = Vec::from_iter(events.split(',').map(String::from));
    expected.extend(
        requests::aims()
            .flat_map(|aim| ["client", "stored", "unstored"].map(|of| users::interruption(of, aim))),
    );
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
    // Without a stored record, these phases seldom leave the leader's memory, so nothing can come between.
    let is_instant = |kind: &str| {
        kind.starts_with("unstored:")
            && (kind.ends_with(":undoing")
                || kind.starts_with("unstored:res") && kind.ends_with(":preparing"))
    };
    // The world has no limit on branches and no Postgres versions, and tokens have a world of their own.
    expected.retain(|kind| {
        ![
            "Change",
            "Tables(AdmitPostgres19",
            "Tables(Owner",
            "Tables(TrackExposure",
            "Tables(PastLimit",
        ]
        .contains(&kind.as_str())
            && !is_instant(kind)
    });
    // A phase that was missed gets more seeds that aim at it.
    for (index, aim) in requests::aims().enumerate() {
        for (of, focus) in [("client", 2), ("stored", 2), ("unstored", 3)] {
            let event = users::interruption(of, aim);
            for round in 2..40 {
                if !seen.contains(&event) && expected.contains(&event) {
                    let seed = 4 * (round * requests::aims().count() + index) + focus;
                    seen.extend(world::run(seed as u64, None, false).expect(&event));
                }
            }
        }
    }
    expected.retain(|kind| !seen.iter().any(|event| is_of(event, kind)));
    assert!(expected.is_empty(), "these never took effect: {expected:?}");
}

#[test]
fn a_seed_replays_exactly() {
    let [first, second] = [(); 2].map(|()| [0, 2].map(|seed| crate::run(seed, None, false)));
    assert!(first == second && first[0] != first[1]);
}

/// Each mutant must break its rule. A change of the controller changes what a seed does, so other seeds with the same workload are
/// tried too. `LAKEBED_MUTANTS` names some, and searches other workloads for them.
fn catch(mutants: &[(Mutant, Rule, u64)], run: fn(u64, Option<Mutant>, bool) -> Checked<Vec<String>>) {
    let wanted = std::env::var("LAKEBED_MUTANTS").ok();
    let (step, mut survivors) = (if wanted.is_some() { 4 } else { 1 << 32 }, Vec::new());
    for &(mutant, _, first) in mutants.iter().filter(|row| {
        wanted
            .as_ref()
            .is_none_or(|names| names.contains(&format!("{:?}", row.0)))
    }) {
        match (first..)
            .step_by(step)
            .take(60)
            .find(|seed| run(*seed, Some(mutant), is_traced()).is_err())
        {
            Some(seed) if seed == first && !is_full_run() => {}
            Some(seed) => {
                println!("{mutant:?}: seed {seed}");
                assert_eq!(
                    run(seed, None, false).err(),
                    None,
                    "seed {seed} without {mutant:?}"
                );
            }
            None => survivors.push(mutant),
        }
    }
    assert_eq!(survivors, []);
}

#[test]
#[ignore = "it tests the simulation, not the product: run ./test --full"]
fn every_mutant_of_storage_is_caught() {
    catch(&MUTANTS[..8], world::run);
}

#[test]
fn every_mutant_of_agents_and_recovery_is_caught() {
    catch(&MUTANTS[8..15], world::run);
}

#[test]
#[ignore = "it tests the simulation, not the product: run ./test --full"]
fn every_mutant_of_operations_is_caught() {
    catch(&MUTANTS[15..28], world::run);
}

#[test]
#[ignore = "it tests the simulation, not the product: run ./test --full"]
fn every_mutant_of_followers_is_caught() {
    catch(&MUTANTS[28..36], world::run);
}

#[test]
fn every_mutant_of_tokens_is_caught() {
    catch(&MUTANTS[36..38], world::tokens::run);
}

#[test]
fn every_mutant_of_full_agents_is_caught() {
    catch(&MUTANTS[38..], world::full_agents::run);
}
