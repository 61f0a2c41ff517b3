//! A compute fetches what its predecessors used.

use lakebed_pgtest::wait_until;
use lakebed_tests::{Compute, Shape, Tier};
use serde_json::Value;

const ON: [&str; 2] = ["--prewarm=on", "--set=autovacuum=off"];
const HOT: &str = "select count(*), sum(n) from hot";
/// Each table has this many pages, with one row on each.
const PAGES: u64 = 1500;
/// More than a query fetches of the catalogs, with read-ahead.
const CATALOG_PAGES: u64 = 400;

fn create(compute: &Compute, table: &str) {
    compute.sql(&[
        &format!("create table {table} (n int, pad text) with (fillfactor = 10)"),
        &format!("insert into {table} select n, repeat('x', 900) from generate_series(1, {PAGES}) n"),
    ]);
}

pub(crate) fn metric(compute: &Compute, name: &str) -> u64 {
    let (metrics, name) = (compute.sidecar.metrics(), format!("lakebed_compute_{name} "));
    let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
    value.unwrap_or_else(|| panic!("no {name}")).parse().unwrap()
}

/// Waits until prewarming has ended, and returns its status.
fn prewarmed(compute: &Compute) -> Value {
    wait_until("prewarming to end", || {
        compute.status()["prewarm"]["state"] != "running"
    });
    compute.status()["prewarm"].clone()
}

/// The result of a query, and the pages that were fetched while it ran.
fn fetched_by(compute: &Compute, query: &str) -> (String, u64) {
    let before = metric(compute, "pages_filled_total");
    let result = compute.sql(&[query]);
    let fetched = metric(compute, "pages_filled_total") - before;
    println!("{query}: {fetched} pages");
    (result, fetched)
}

#[test]
fn the_next_compute_fetches_what_was_used_within_its_cache_limit() {
    let tier = Tier::start(&Shape::default());
    let loader = tier.compute_with("main", "loader", &ON[1..]);
    create(&loader, "hot");
    create(&loader, "cold");
    assert_eq!(loader.status()["prewarm"]["state"], "off");
    loader.stop();

    let first = tier.compute_with("main", "first", &ON);
    assert_eq!(prewarmed(&first)["pages_listed"], 0);
    let (rows, fetched) = fetched_by(&first, HOT);
    assert!(fetched >= PAGES, "{fetched}");
    let before_the_list = format!("--at-lsn={}", first.position());
    // These pages never leave shared buffers before the stop.
    create(&first, "written");
    first.stop();
    tier.client(&["branch", "create", "past", &before_the_list]);
    for (branch, options) in [("past", ON), ("main", [ON[0], &before_the_list])] {
        let earlier = tier.compute_with(branch, &format!("earlier-{branch}"), &options);
        let status = prewarmed(&earlier);
        assert!(
            status["pages_fetched"].as_u64() >= Some(PAGES),
            "{branch}: {status}"
        );
        assert_eq!(earlier.sql(&[HOT]), rows);
        earlier.stop();
    }
    // A wake that reads nothing passes the list on.
    tier.compute_with("main", "brief", &ON).stop();

    let second = tier.compute_with("main", "second", &ON);
    let status = prewarmed(&second);
    assert_eq!(
        (&status["state"], &status["pages_remaining"]),
        (&"done".into(), &0.into()),
        "{status}"
    );
    assert_eq!(
        status["pages_fetched"],
        metric(&second, "prewarm_pages_fetched_total")
    );
    for query in [HOT, "select count(*), sum(n) from written"] {
        let (found, fetched) = fetched_by(&second, query);
        assert!(
            found == rows && fetched < CATALOG_PAGES,
            "{query}: {found}, {fetched} pages"
        );
    }
    assert!(fetched_by(&second, "select count(*) from cold").1 >= PAGES);
    second.stop();

    // This compute makes the list stale.
    let other = tier.compute("main", "other");
    other.sql(&[
        "drop table cold",
        "delete from written where n > 10",
        "vacuum written",
    ]);
    other.sql(&["update hot set n = 0 where n > 1000"]);
    other.stop();
    let stale = tier.compute_with("main", "stale", &ON);
    assert_eq!(prewarmed(&stale)["state"], "done");
    assert_eq!(
        stale.sql(&[HOT, "select count(*) from written"]),
        "1500|500500\n10"
    );
    stale.stop();

    let small = tier.compute_with("main", "small", &[&ON[..], &["--local-cache=8MiB"]].concat());
    let status = prewarmed(&small);
    assert_eq!(status["state"], "cache_full", "{status}");
    let (local, fetched) = (
        metric(&small, "pages_filled_total"),
        status["pages_fetched"].as_u64(),
    );
    assert!(local >= 500 && fetched <= Some(768), "{local}, {status}");
    assert_eq!(small.sql(&[HOT]), "1500|500500");
}

#[test]
fn pages_that_were_only_prewarmed_give_way_and_a_crash_keeps_the_last_list() {
    let tier = Tier::start(&Shape::default());
    let first = tier.compute_with("main", "first", &ON);
    create(&first, "hot");
    first.stop();
    let loader = tier.compute("main", "loader");
    create(&loader, "new");
    loader.stop();

    // Its list has room for one table and the catalogs.
    let file = tier.home().join("often.toml");
    std::fs::write(
        &file,
        "[compute]\nprewarm_save_s = 1\nlocal_cache_bytes = '24MiB'\n",
    )
    .unwrap();
    let config = format!("--config={}", file.display());
    let second = tier.compute_with("main", "second", &[&ON[..], &[&config]].concat());
    assert!(prewarmed(&second)["pages_fetched"].as_u64() >= Some(PAGES));
    let saves = || metric(&second, "prewarm_lists_saved_total");
    let query = "select count(*) from new";
    second.sql(&[query]);
    // A save may be under way with an older picture, so each round adds a page and forces another.
    for round in 0..2 {
        let before = saves();
        second.sql(&[&format!("create table t{round} as select 1")]);
        wait_until("the list to be saved", || saves() > before);
    }
    second.kill();

    let third = tier.compute_with("main", "third", &ON);
    prewarmed(&third);
    assert!(fetched_by(&third, query).1 < CATALOG_PAGES);
    assert!(fetched_by(&third, HOT).1 > CATALOG_PAGES);
}
