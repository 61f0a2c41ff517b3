//! Pageservers that take in less WAL than Postgres writes.

use std::collections::BTreeSet;

use lakebed_pgtest::{is_full_run, wait_until};
use lakebed_tests::{Shape, Tier};
use postgres::{Client, NoTls};

/// A transaction with so much WAL. It reads no page, once its session has had one.
fn commit(session: &mut Client, kilobytes: i32) {
    let message = "select pg_logical_emit_message(true, 'back pressure', repeat('x', $1 * 1024))";
    session.execute(message, &[&kilobytes]).expect("a commit");
}

/// The shards that a safekeeper feeds.
fn fed_shards(tier: &Tier) -> BTreeSet<String> {
    let mut fed = BTreeSet::new();
    for name in tier.names("safekeeper") {
        let status = tier.status(&name);
        let shards = status["timelines"][0]["shards"].as_array().into_iter().flatten();
        let shards = shards.filter(|shard| shard["fed"] == true);
        fed.extend(shards.map(|shard| shard["shard"].to_string()));
    }
    fed
}

#[test]
fn postgres_writes_less_for_a_pageserver_that_stands_still_and_goes_on() {
    let tier = Tier::start(&Shape::default());
    let compute = tier.compute_with("main", "first", &["--pageserver-lag=4MiB"]);
    let behind = || {
        let status = compute.status();
        let pageservers = &status["pageservers"];
        assert_eq!(pageservers["allowed_behind_bytes"], 4 << 20);
        let behind = pageservers["behind_bytes"].as_u64().expect("bytes");
        (behind, pageservers["wal_bytes_per_s_allowed"].as_u64())
    };
    let mut session = Client::connect(&compute.url(), NoTls).expect("a session");
    commit(&mut session, 1);
    assert_eq!(behind().1, None);
    // A compute starts without the feeds, and is not slowed down for a pageserver that has none.
    wait_until("both shards to be fed", || fed_shards(&tier).len() == 2);
    tier.pause_role("pageserver-1");
    wait_until("Postgres to be slowed down", || {
        commit(&mut session, 256);
        behind().1.is_some()
    });
    assert!(behind().0 > 2 << 20, "{:?}", behind());
    for _ in 0..8 {
        commit(&mut session, 64);
    }
    tier.resume_role("pageserver-1");
    wait_until("the pageserver to have all of it", || {
        commit(&mut session, 1);
        matches!(behind(), (0..100_000, None))
    });
    drop(session);
    compute.stop();
}

/// To code WAL takes much longer than to write it, and while that goes on safekeepers have to be heard.
#[test]
fn a_compute_that_codes_much_wal_keeps_its_lease() {
    let tier = Tier::start(&Shape::default());
    let compute = tier.compute_with("main", "first", &["--wire-wal=compact", "--lease-ms=3000"]);
    compute.sql(&["create table t (n int, text text)"]);
    // Either is more WAL than the 16 MiB that may be on its way to a safekeeper.
    let rows = if is_full_run() { "400000" } else { "200000" };
    compute.sql(&[&format!(
        "insert into t select n, md5(n::text) from generate_series(1, {rows}) n"
    )]);
    compute.sql(&["create index on t (text)"]);
    assert_eq!(compute.sql(&["select count(*) from t"]), rows);
    compute.stop();
}
