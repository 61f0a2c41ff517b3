//! Sequences, free space and unlogged tables after clean stops, crashes, imports and branches, against stock Postgres.

use lakebed_pgtest::{Cluster, InitOptions, Installation, Stop};
use lakebed_tests::pages::Pages;
use lakebed_tests::recovery::{longest_wal_directory, recover};
use lakebed_tests::{Compute, Process, Shape, Tier};

const QUIET: [&str; 1] = ["--set=autovacuum=off"];
const STOCK: [&str; 2] = ["autovacuum=off", "fsync=off"];

/// A tenant, and the stock cluster that it was imported from.
struct Pair {
    compute: Compute,
    stock: Cluster,
    tier: Tier,
}

impl Pair {
    fn import(postgres: Installation, data_checksums: bool, statements: &str) -> Pair {
        let options = InitOptions {
            data_checksums,
            ..InitOptions::default()
        };
        let mut stock = Cluster::init_with(&postgres, &options);
        stock.start(&STOCK);
        stock.sql(statements);
        stock.stop(Stop::Clean);
        let shape = Shape {
            postgres,
            safekeepers: 1,
            ..Shape::default()
        };
        let tier = Tier::start_from(&shape, Some(&stock.data_dir()));
        stock.start(&STOCK);
        let compute = tier.compute_with("main", "main", &QUIET);
        Pair { compute, stock, tier }
    }

    /// Runs statements on both, which must print the same.
    #[track_caller]
    fn sql(&self, statements: &[&str]) -> String {
        let expected = self.stock.sql(&statements.join(";\n"));
        assert_eq!(self.compute.sql(statements), expected, "{statements:?}");
        expected
    }

    fn restart(mut self, how: Stop) -> Pair {
        match how {
            Stop::Clean => self.compute.stop(),
            Stop::Crash => self.compute.kill(),
        }
        self.stock.stop(how);
        self.stock.start(&STOCK);
        self.compute = self.tier.compute_with("main", "main", &QUIET);
        self
    }
}

fn stops_as_stock(postgres: Installation, data_checksums: bool) {
    let pair = Pair::import(
        postgres,
        data_checksums,
        "create unlogged table u (id serial primary key, p point, pad text);
         create index on u using gist (p);
         insert into u (p, pad) select point(n, n), repeat('x', 500) from generate_series(1, 5000) n;
         create unlogged table idle as select generate_series(1, 100) n;
         create sequence s; select nextval('s');",
    );
    let grow = "insert into u (p, pad) select point(n, -n), repeat('y', 500) from generate_series(1, 3000) n";
    let state = [
        "select count(*), md5(string_agg(u::text, '' order by id)), pg_relation_size('u') from u",
        "set enable_seqscan = off",
        "select count(*) from u where p <@ box '(0,-2000),(2000,2000)'",
        "select count(*) from u where id > 10",
        "select nextval('s'), nextval('u_id_seq')",
    ];
    assert!(pair.sql(&state).starts_with("5000|"));
    let fill = "insert into t select n, repeat('x', 200) from generate_series(1, 6000) n";
    pair.sql(&[
        grow,
        "create table t (n int, pad text)",
        fill,
        "delete from t where n % 10 > 0",
        "vacuum t",
    ]);

    // The second compute touches nothing.
    let pair = pair.restart(Stop::Clean).restart(Stop::Clean);
    assert!(pair.sql(&state).starts_with("8000|"));
    pair.sql(&[fill, "select pg_relation_size('t')"]);
    pair.sql(&[
        "delete from u where id > 1000",
        "vacuum u",
        "\\c template1",
        "create database copy template postgres strategy file_copy",
    ]);

    let pair = pair.restart(Stop::Clean);
    pair.sql(&state);
    pair.sql(&[grow]);
    pair.sql(&state);
    assert_eq!(
        pair.sql(&["select count(*) from idle", "\\c copy", "select count(*) from u"]),
        "100\n1000"
    );

    // A crash empties them for good, also those that the next compute never opens.
    let pair = pair.restart(Stop::Crash);
    assert!(pair.sql(&state).starts_with("0|"));
    pair.sql(&[grow]);
    let pair = pair.restart(Stop::Clean);
    assert!(pair.sql(&state).starts_with("3000|"));
    assert_eq!(
        pair.sql(&["select count(*) from idle", "\\c copy", "select count(*) from u"]),
        "0\n0"
    );
}

#[test]
#[ignore = "a further version: run ./test --full"]
fn imports_clean_stops_and_crashes_keep_what_stock_15_keeps() {
    stops_as_stock(Installation::default_15(), false);
}

#[test]
fn imports_clean_stops_and_crashes_keep_what_stock_18_keeps_with_checksums() {
    stops_as_stock(Installation::newest(), true);
}

#[test]
fn unlogged_rows_outlast_a_failed_start_and_eviction_and_do_not_disturb_stock_recovery() {
    let mut base = Cluster::init();
    let mut tier = Tier::start_from(&Shape::default(), Some(&base.data_dir()));
    let compute = tier.compute("main", "main");
    // Larger than a WAL segment.
    compute.sql(&[
        "create unlogged table u as select n, repeat('x', 1800) pad from generate_series(1, 10000) n",
        "create sequence s",
        "select nextval('s')",
    ]);
    tier.client(&["branch", "create", "running"]);
    compute.stop();
    tier.client(&["branch", "create", "stopped"]);
    let (postgres, directory) = (Installation::default_15(), tier.home().join("main"));
    let failed = Compute::try_start(
        &postgres,
        &tier.connect("main"),
        &directory,
        &["--set=shared_preload_libraries=absent"],
    );
    assert!(failed.unwrap_err().contains("absent"));
    for name in tier.names("pageserver") {
        tier.kill_role(&name);
        tier.start_role(&name);
    }
    let state = ["select count(*), sum(n) from u"];
    for (branch, expected) in [("running", "0|"), ("stopped", "10000|50005000")] {
        assert_eq!(tier.compute(branch, branch).sql(&state), expected, "{branch}");
    }
    let compute = tier.compute_with(
        "main",
        "main",
        &["--local-cache=1MiB", "--set=shared_buffers=1MB"],
    );
    compute.sql(&["update u set n = 0 where n = 5000"]);
    assert_eq!(compute.sql(&state), "10000|50000000");
    let end = compute.position();
    compute.stop();
    assert_eq!(tier.compute("main", "main").sql(&state), "10000|50000000");

    let main = Pages::of(&tier, "main");
    recover(&mut base, main.start(), &longest_wal_directory(&tier, &main), end);
    base.start(&STOCK);
    assert_eq!(base.sql("select count(*), nextval('s') from u"), "0|2");
}

#[test]
fn lock_files_that_a_power_cut_leaves_do_not_block_a_start() {
    let tier = Tier::start(&Shape {
        safekeepers: 1,
        ..Shape::default()
    });
    let compute = tier.compute("main", "main");
    let (directory, port) = (compute.directory().to_owned(), compute.port);
    compute.stop();
    let lock = directory.join(format!(".s.PGSQL.{port}.lock"));
    std::fs::write(&lock, "").unwrap();
    let arguments = [
        "compute".to_owned(),
        format!("--connect={}", tier.connect("main")),
        format!("--dir={}", directory.display()),
        format!("--pg-port={port}"),
    ];
    let log = tier.home().join("again.log");
    let _compute =
        Process::try_start_from(&lakebed_tests::build_dir(), "again", &arguments, &log, None).unwrap();
    assert_ne!(lock.metadata().unwrap().len(), 0);
}

#[test]
fn free_space_after_a_crash_and_on_a_branch_is_no_worse_than_after_a_promotion() {
    let mut standby = Cluster::init();
    let shape = Shape {
        safekeepers: 1,
        ..Shape::default()
    };
    let tier = Tier::start_from(&shape, Some(&standby.data_dir()));
    let fill = |table: &str, rows: u32| {
        format!("insert into {table} select n, repeat('x', 1800) from generate_series(1, {rows}) n")
    };
    let compute = tier.compute_with("main", "main", &QUIET);
    compute.sql(&[
        "create table stale (n int, pad text)",
        &fill("stale", 2000),
        "vacuum stale",
    ]);
    compute.stop();
    // `stale` has an outdated map in the tier; `lost` has none, and needs two leaves.
    let compute = tier.compute_with("main", "main", &QUIET);
    compute.sql(&[
        "delete from stale where n % 40 between 1 and 4",
        "create table lost (like stale)",
        &fill("lost", 17_000),
        "delete from lost where n % 10 = 1",
        "vacuum stale, lost",
        // Never vacuumed: a scan prunes it.
        "create table pruned (like stale)",
        "insert into pruned select n, repeat('x', 1900) from generate_series(1, 400) n",
        "delete from pruned",
        "select count(*) from pruned",
        "create table flushed ()",
    ]);
    let sizes = "select pg_relation_size('stale') / 8192, pg_relation_size('lost') / 8192, \
                 pg_relation_size('pruned') / 8192";
    let (before, end) = (compute.sql(&[sizes]), compute.position());
    compute.sql(&["drop table flushed"]);
    tier.client(&["branch", "create", "b"]);
    compute.kill();

    let refill = [
        &fill("stale", 200),
        "vacuum lost",
        &fill("lost", 1700),
        &fill("pruned", 300),
        sizes,
    ];
    let main = Pages::of(&tier, "main");
    recover(
        &mut standby,
        main.start(),
        &longest_wal_directory(&tier, &main),
        end,
    );
    standby.start(&STOCK);
    assert_eq!(standby.sql(&refill.join(";")), before);
    assert_eq!(tier.compute_with("b", "b", &QUIET).sql(&refill), before);
    // A clean stop in between does not make the old maps look current.
    tier.compute_with("main", "main", &QUIET).stop();
    assert_eq!(tier.compute_with("main", "main", &QUIET).sql(&refill), before);
}
