//! Scattered reads and writes stay out of a full cache, and results equal those of stock Postgres.

use std::os::unix::fs::MetadataExt;

use lakebed_pgtest::{Installation, SmallDisk, wait_until};
use lakebed_tests::{Compute, Shape, Tier, page_cache};
use postgres::error::SqlState;

use crate::differential::observe::execute;
use crate::large_transactions::{Pair, ROWS, WIDE, insert};
use crate::prewarm::metric;

/// Of `t`, with one row on each.
const PAGES: u32 = 4000;
const OPTIONS: &[&str] = &[
    "--local-cache=4MiB",
    "--set=shared_buffers=4MB",
    "--set=autovacuum=off",
];
const BY_INDEX: &str = "set enable_seqscan = off; set enable_bitmapscan = off";

fn counter(compute: &Compute, name: &str) -> u64 {
    compute.status()["local_cache"][name].as_u64().expect("a count")
}

/// A condition for 20 scattered rows, which differ from those of the 199 previous steps.
fn scattered(step: u32) -> String {
    format!("k = any (array(select 1 + ({step} * 20 + n) * 1237 % {PAGES} from generate_series(0, 19) n))")
}

fn scattered_pages_stay_out(postgres: Installation, data_checksums: bool) {
    let pair = Pair::start(postgres, data_checksums, 512 << 20, OPTIONS);
    let count = |name: &str| counter(&pair.compute, name);
    let (mut both, mut steps) = (pair.sessions(), (0..).map(scattered));
    let mut rows = || steps.next().unwrap();
    both.same(&format!("{WIDE}; {}; {BY_INDEX}", insert(1, PAGES)));
    wait_until("writes to be skipped", || {
        both.same(&format!("update t set v = v + k where {}", rows()));
        count("page_writes_skipped") > 200
    });
    both.same("vacuum t");

    // An open transaction needs the command IDs of its pages, which leave shared buffers meanwhile.
    let own = rows();
    let (update, sum) = (
        format!("update t set v = v + 1 where {own}"),
        "select sum(v) from t where",
    );
    both.same(&format!(
        "begin; {update}; declare between_updates cursor for {sum} {own}; {update}"
    ));
    let before = count("pages_bypassed");
    wait_until("reads to bypass the files", || {
        both.same(&format!("delete from t where {} and v % 10 = 3", rows()));
        count("pages_bypassed") > before + 2500
    });
    both.same(&format!(
        "fetch between_updates; commit; {ROWS}; select count(k) from t where k > 0"
    ));

    // Unlike a sequential scan, this reads one page at a time on every version.
    let before = metric(&pair.compute, "blocks_waited_for_total");
    both.same(&format!("{sum} k > 0"));
    let misses = metric(&pair.compute, "blocks_waited_for_total") - before;
    assert!(misses < u64::from(PAGES) / 4, "{misses} misses in a scan");

    // The response to a cancelled read must not be taken for a later one.
    let mut session = pair.compute.connection();
    session
        .batch_execute(&format!("{BY_INDEX}; {sum} {}", rows()))
        .unwrap();
    pair.tier.pause_role("pageserver-1");
    wait_until("a read to time out", || {
        let read = session.batch_execute(&format!("set local statement_timeout = 500; {sum} {}", rows()));
        read.inspect_err(|error| assert_eq!(error.code(), Some(&SqlState::QUERY_CANCELED)))
            .is_err()
    });
    pair.tier.resume_role("pageserver-1");
    assert_eq!(execute(&mut session, ROWS), both.same(ROWS));

    // A replica that stored its hints could not evict them while replay waits.
    let replica = pair
        .tier
        .compute_with("main", "replica", &[OPTIONS, &["--replica"]].concat());
    let mut session = replica.connection();
    // With checksums, a standby writes no hints.
    let name = if data_checksums {
        "pages_bypassed"
    } else {
        "page_writes_skipped"
    };
    wait_until("pages to stay out of the replica's cache", || {
        let query = format!("{BY_INDEX}; {sum} {}", rows());
        assert_eq!(execute(&mut session, &query), both.same(&query));
        counter(&replica, name) > 200
    });
    for _ in 0..50 {
        both.same(&format!("update t set v = v - 1 where {}", rows()));
    }
    let expected = both.same(ROWS);
    wait_until("the replica to have every row", || {
        execute(&mut session, ROWS) == expected
    });
}

#[test]
fn scattered_pages_stay_out_on_15() {
    scattered_pages_stay_out(Installation::default_15(), false);
}

/// With checksums, hints are logged and Postgres writes a copy of each buffer.
#[test]
fn scattered_pages_stay_out_on_18_with_checksums() {
    scattered_pages_stay_out(Installation::newest(), true);
}

#[test]
fn a_shedding_cache_frees_the_pages_that_postgres_writes_back() {
    let postgres = Installation::default_15();
    let pair = Pair::start_with(postgres.clone(), false, 512 << 20, |tier| {
        let (directory, shed) = (tier.home().join("disk/compute"), ("LAKEBED_TEST_SHED", 1));
        Compute::start_with_variable(&postgres, &tier.connect("main"), &directory, &OPTIONS[1..], shed)
    });
    let mut both = pair.sessions();
    both.same(&format!("{WIDE}; {}; {BY_INDEX}", insert(1, PAGES)));
    both.same("create table hot with (fillfactor = 10) as select * from t where k <= 40");
    let stored = |table: &str| {
        let path = pair
            .compute
            .sql(&[&format!("select pg_relation_filepath('{table}')")]);
        pair.compute.data_dir().join(path).metadata().unwrap().blocks() / 16
    };
    // Its changes stay in shared buffers until a round has settled `cold`, and thus them too.
    let hot = "select sum(v) from hot";
    let cold = "create table cold with (fillfactor = 10) as table t";
    for statement in ["checkpoint", "update hot set v = k", hot, hot, cold] {
        both.same(statement);
    }
    // The first read of a page sets its hints, so Postgres writes it back.
    let read = |pages: &str| {
        format!(
            "select sum(k) from cold where ctid = any (array(select ('(' || 2 * n || ',1)')::tid from {pages} n))"
        )
    };
    let mut steps = 0..;
    wait_until("a round", || {
        for step in steps.by_ref().take(20) {
            both.same(&format!(
                "update t set v = v + k where {}; {hot}",
                scattered(step)
            ));
        }
        both.same(&read(&format!("abs({})", PAGES / 2 - 100 - steps.start / 20)));
        stored("cold") < PAGES.into()
    });
    assert_eq!(stored("hot"), 40);
    both.same("checkpoint");
    assert_eq!(stored("hot"), 0);

    // Every other page leaves, and a scan still fetches them in batches.
    both.same(&format!(
        "{}; checkpoint",
        read(&format!("generate_series(0, {PAGES} / 2)"))
    ));
    let left = stored("cold");
    assert!((2000..2500).contains(&left), "{left} pages");
    let before = metric(&pair.compute, "blocks_waited_for_total");
    both.same("select sum(k) from cold");
    let misses = metric(&pair.compute, "blocks_waited_for_total") - before;
    assert!(misses < 500, "{misses} misses in a scan");
    both.same(&format!("{ROWS}; {hot}"));
    assert_eq!(pair.compute.status()["local_cache"]["disk_is_slow"], true);
    assert_eq!(counter(&pair.compute, "pages_evicted"), 0);
}

#[test]
fn a_shedding_cache_frees_the_pages_that_it_had_to_read_from_its_disk() {
    let (tier, postgres) = (Tier::start(&Shape::default()), Installation::default_15());
    let writer = tier.compute("main", "writer");
    writer.sql(&[WIDE, &insert(1, PAGES), "vacuum freeze t"]);
    writer.stop();
    let _disk = SmallDisk::ext4(&tier.home().join("disk"), 512 << 20);
    let (directory, shed) = (tier.home().join("disk/compute"), ("LAKEBED_TEST_SHED", 1));
    let compute =
        Compute::start_with_variable(&postgres, &tier.connect("main"), &directory, &OPTIONS[1..], shed);
    let path = compute
        .data_dir()
        .join(compute.sql(&["select pg_relation_filepath('t')"]));
    let stored = || path.metadata().unwrap().blocks() / 16;
    let read = |first: u32| {
        let tids = format!("select ('(' || n || ',1)')::tid from generate_series({first}, 3999, 20) n");
        let sum = compute.sql(&[&format!("select sum(k) from t where ctid = any (array({tids}))")]);
        assert_eq!(sum, (first + 1..=PAGES).step_by(20).sum::<u32>().to_string());
    };
    let scan = || assert_eq!(compute.sql(&["select sum(k + v) from t"]), "8002000");
    // A scan's first pages may bypass the cache.
    wait_until("the table to be cached", || {
        scan();
        stored() > 3500
    });
    let before = stored();
    read(0);
    assert!(stored() >= before, "pages in the kernel's cache must stay");
    assert!(page_cache::forget(path.parent().unwrap()));
    scan();
    assert!(stored() > 3990, "a scan left {} pages", stored());
    assert!(page_cache::forget(path.parent().unwrap()));
    read(10);
    assert!(stored() < before - 100, "{} of {before} pages", stored());
    scan();
}
