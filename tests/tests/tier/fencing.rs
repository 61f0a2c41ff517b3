//! Of two computes on a branch the newer one has it, and the older one is gone before anybody can be confused.

use std::time::Instant;

use lakebed_pgtest::{Installation, wait_until};
use lakebed_tests::{Compute, Shape, Tier};
use postgres::Client;
use postgres::error::SqlState;

use crate::load::{Load, check, prepare, wait_for_end};

/// Highest term that a quorum of three safekeepers has promised.
fn term(tier: &Tier) -> u64 {
    let mut terms: Vec<u64> = tier
        .names("safekeeper")
        .iter()
        .filter_map(|name| tier.status(name)["timelines"][0]["term"].as_u64())
        .collect();
    terms.sort_unstable();
    terms.get(terms.len() / 2).copied().unwrap_or(0)
}

#[test]
fn a_second_compute_fences_the_first() {
    let tier = Tier::start(&Shape::default());
    let mut first = tier.compute("main", "first");
    prepare(&first);
    let load = Load::start(&first);
    let processes = first.processes();
    let old = term(&tier);
    let (second, fenced) = std::thread::scope(|scope| {
        let watch = scope.spawn(|| {
            wait_until("the second compute's term", || term(&tier) > old);
            wait_for_end(&processes, Instant::now())
        });
        // Here and not in a thread, with whose end the compute would end.
        let second = tier.compute("main", "second");
        (second, watch.join().expect("a measurement"))
    });
    println!("the first compute's Postgres was gone {fenced:?} after the second had its term");
    let records = load.lost();
    check(&second, &records);
    assert!(!first.sidecar.wait().success());
    let log = first.sidecar.log();
    let told = format!(
        "fenced: another compute took over this branch in term {}",
        term(&tier)
    );
    assert!(log.contains(&told), "`{told}` is not in the log:\n{log}");
    // The second one works, and goes on without the first.
    let load = Load::start(&second);
    let records = load.stop(&second);
    check(&second, &records);
    second.stop();
}

/// The older compute's sidecar is frozen while it loses the branch, so nobody can tell it.
#[test]
fn a_compute_that_slept_through_its_fencing_acknowledges_nothing_more() {
    let tier = Tier::start(&Shape::default());
    let mut first = tier.compute("main", "first");
    prepare(&first);
    let load = Load::start(&first);
    let processes = first.processes();
    first.sidecar.pause();
    let second = tier.compute("main", "second");
    let acknowledged = load.acknowledged();
    first.sidecar.resume();
    let took = wait_for_end(&processes, Instant::now());
    println!("the first compute's Postgres was gone {took:?} after it woke");
    assert!(!first.sidecar.wait().success());
    let records = load.lost();
    let after: Vec<u64> = records.iter().map(|record| record.acknowledged).collect();
    println!("acknowledged before it woke {acknowledged:?}, in the end {after:?}");
    check(&second, &records);
    second.stop();
}

/// Repeats a query until its rows are held back for so long that it times out.
fn await_hold(session: &mut Client) {
    wait_until("rows to be held", || {
        let code = session
            .simple_query("table t")
            .err()
            .map(|error| error.code().cloned());
        code.inspect(|code| assert_eq!(*code, Some(SqlState::QUERY_CANCELED)))
            .is_some()
    });
}

#[test]
fn a_compute_without_a_quorum_holds_results_until_it_has_one() {
    let tier = Tier::start(&Shape::default());
    let mut first = tier.compute("main", "first");
    first.sql(&["create table t as select 'old' as v"]);
    let [mut probe, mut rows, mut tag, mut error] = [(); 4].map(|()| first.connection());
    probe
        .batch_execute("set statement_timeout = '1s'; table t")
        .unwrap();
    let value = |session: &mut Client| {
        session
            .query_one("table t", &[])
            .map(|row| row.get::<_, String>(0))
    };
    let deleted = |session: &mut Client| session.execute("delete from t where v = 'new'", &[]);
    let missing = |session: &mut Client| session.batch_execute("table u").unwrap_err().code().cloned();

    let safekeepers = tier.names("safekeeper");
    safekeepers[1..].iter().for_each(|name| tier.pause_role(name));
    await_hold(&mut probe);
    std::thread::scope(|scope| {
        let rows = scope.spawn(|| value(&mut rows));
        let (tag, error) = (
            scope.spawn(|| deleted(&mut tag)),
            scope.spawn(|| missing(&mut error)),
        );
        await_hold(&mut probe);
        let finished = [rows.is_finished(), tag.is_finished(), error.is_finished()];
        safekeepers[1..].iter().for_each(|name| tier.resume_role(name));
        assert_eq!(finished, [false; 3]);
        assert_eq!(rows.join().unwrap().unwrap(), "old");
        assert_eq!(tag.join().unwrap().unwrap(), 0);
        assert_eq!(error.join().unwrap(), Some(SqlState::UNDEFINED_TABLE));
    });

    // Postgres itself keeps the time, so a sidecar that cannot tell it changes nothing.
    first.sidecar.pause();
    await_hold(&mut probe);
    let second = tier.compute("main", "second");
    second.sql(&["update t set v = 'new'"]);
    std::thread::scope(|scope| {
        let rows = scope.spawn(|| value(&mut rows));
        await_hold(&mut probe);
        first.sidecar.resume();
        rows.join().unwrap().expect_err("the old row");
    });
    assert!(!first.sidecar.wait().success());
    second.stop();
}

/// As a machine starts it that was away while another took its place.
#[test]
fn a_compute_that_is_told_to_leaves_the_branch_to_another() {
    let mut tier = Tier::start(&Shape::default());
    let first = tier.compute("main", "first");
    first.sql(&["create table t as select 1 as n"]);
    let polite = |tier: &Tier, directory: &str| {
        let directory = tier.home().join(directory);
        let arguments = ["--if-unused", "--lease-ms=8000"];
        Compute::try_start(
            &Installation::default_15(),
            &tier.connect("main"),
            &directory,
            &arguments,
        )
    };
    let refused = polite(&tier, "second").expect_err("a refusal");
    assert!(refused.contains("runs on branch"), "{refused}");
    // It has not even asked for a term.
    assert_eq!(first.sql(&["select n from t"]), "1");
    first.kill();
    let mut second = polite(&tier, "third").unwrap_or_else(|why| panic!("{why}"));
    assert_eq!(second.sql(&["select n from t"]), "1");
    // Without a quorum it ends so that it is started again.
    let safekeepers = tier.names("safekeeper");
    safekeepers.iter().skip(1).for_each(|name| tier.kill_role(name));
    assert_eq!(second.sidecar.wait().code(), Some(75));
}
