//! A cold compute fetches ahead for every plan, and does not when that would waste its cache.

use lakebed_tests::{Compute, Shape, Tier};

use crate::prewarm::metric;

/// Each table has this many pages, with one row on each.
const PAGES: u64 = 2000;
const QUIET: [&str; 2] = ["--set=autovacuum=off", "--set=jit=off"];

/// The result of a query that has this `plan`, the pages that it waited for one request at a time, and all pages fetched.
fn cost(compute: &Compute, settings: &str, query: &str, plan: &str) -> (String, u64, u64) {
    let explained = compute.sql(&[settings, &format!("explain {query}")]);
    assert!(explained.contains(plan), "{explained}");
    let counts = || ["blocks_waited_for_total", "pages_received_total"].map(|name| metric(compute, name));
    let (before, result, after) = (counts(), compute.sql(&[settings, query]), counts());
    let (misses, pages) = (after[0] - before[0], after[1] - before[1]);
    println!("{plan}: {misses} misses, {pages} pages");
    (result, misses, pages)
}

#[test]
fn scans_rarely_miss_and_random_reads_beyond_the_cache_fetch_little_else() {
    let tier = Tier::start(&Shape::default());
    let loader = tier.compute_with("main", "loader", &QUIET);
    for table in ["a", "b", "c"] {
        loader.sql(&[
            &format!("create table {table} (id int primary key, n int, pad text) with (fillfactor = 10)"),
            &format!("insert into {table} select n, 1, repeat('x', 900) from generate_series(1, {PAGES}) n"),
            &format!("analyze {table}"),
        ]);
    }
    loader.stop();

    let compute = tier.compute_with("main", "scans", &QUIET);
    let parallel = "set parallel_setup_cost = 0; set cpu_tuple_cost = 1";
    let indexed = "set enable_seqscan = off; set enable_bitmapscan = off";
    for (settings, rows, plan, expected) in [
        (parallel, "a", "Parallel Seq Scan", PAGES),
        (indexed, "(select n from b order by id desc) b", "Backward", PAGES),
        (
            indexed,
            "(select (select n from c where id = i * 4 / 3) from generate_series(1, 1500) i) c",
            "Index Scan",
            1500,
        ),
    ] {
        let (sum, misses, _) = cost(&compute, settings, &format!("select sum(n) from {rows}"), plan);
        assert_eq!(sum, expected.to_string());
        assert!(misses < PAGES / 8, "{plan}: {misses} misses");
    }
    compute.stop();

    // A fifth of the pages: with room in the cache, the rest would follow.
    let small = tier.compute_with(
        "main",
        "small",
        &[&QUIET[..], &["--local-cache=1600KiB"]].concat(),
    );
    lakebed_pgtest::wait_until("the cache to fill", || {
        small.sql(&["select sum(n) from b"]);
        metric(&small, "pages_evicted_total") > 0
    });
    let points = format!(
        "select sum((select n from a where id = 1 + abs(hashint4(i) % {PAGES}))) from generate_series(1, 400) i"
    );
    let (sum, misses, pages) = cost(&small, indexed, &points, "Index Scan");
    assert_eq!(sum, "400");
    assert!(pages <= 2 * misses, "{pages} pages for {misses} misses");

    small.sql(&["update c set n = 2", "vacuum c"]);
    small.stop();
    let fresh = tier.compute_with("main", "vacuumed", &QUIET);
    let plan = fresh.sql(&["explain (analyze, buffers) select sum(n) from c"]);
    let execution = plan.split("Planning").next().unwrap();
    let scan = execution.split_once("Seq Scan").unwrap().1;
    assert!(scan.contains("read=") && !scan.contains("dirtied="), "{plan}");
}
