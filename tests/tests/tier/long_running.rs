//! A compute that runs for months keeps nothing from expiring.

use lakebed_pgtest::wait_until;
use lakebed_tests::{Shape, Tier};

#[test]
fn a_table_dropped_since_the_start_of_a_compute_is_reclaimed_while_it_runs() {
    let tier = Tier::start(&Shape {
        safekeepers: 1,
        shards: 1,
        flush_bytes: 1 << 20,
        lease_s: 1,
        ..Shape::default()
    });
    let first = tier.compute("main", "first");
    first.sql(&[
        "create extension pgcrypto",
        "create table dropped as select gen_random_bytes(1000) from generate_series(1, 20000)",
        "set allow_in_place_tablespaces = on",
        "create tablespace apart location ''",
        "create database other",
        // Without later commits, the horizon never passes the short lease.
        "alter system set autovacuum = off",
    ]);
    let in_other = |query| ["-XAt", "-d", "other", "-c", query];
    first.run(
        "psql",
        &in_other("create table unread tablespace apart as select generate_series(1, 5000) n"),
    );
    first.stop();

    let compute = tier.compute("main", "second");
    compute.sql(&["drop table dropped"]);
    let stored = || {
        tier.status("pageserver-1")["timelines"][0]["layer_bytes"]
            .as_u64()
            .unwrap()
    };
    let before = stored();
    wait_until("the lease of the start LSN is released", || {
        compute.status()["history_lease"]["released"] == true
    });
    tier.client(&["tenant", "set", "test", "--window", "1s"]);
    wait_until("the table is reclaimed", || stored() < before - 19_000_000);
    assert_eq!(
        compute.run("psql", &in_other("select sum(n) from unread")),
        "12502500"
    );
}
