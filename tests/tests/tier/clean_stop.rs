//! Sequences, free space and unlogged tables after clean stops, crashes, imports and branches, against stock Postgres.

use std::os::unix::fs::MetadataExt;

use lakebed_pgtest::{Cluster, InitOptions, Installation, Stop, wait_until};
use lakebed_tests::pages::Pages;
use lakebed_tests::recovery::{longest_wal_directory, recover};
use lakebed_tests::{Compute, Process, Shape, Tier};

use crate::prewarm::metric;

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

/// The first page of such an index has the LSN of its init fork, and keeps it when it changes.
#[test]
fn an_unlogged_index_that_a_crash_has_reset_is_saved_again() {
    let tier = Tier::start(&Shape::lean());
    let compute = tier.compute("main", "main");
    compute.sql(&["create unlogged table u (k int primary key)"]);
    compute.kill();
    let by_index = "set enable_seqscan = off; select count(*) from u where k > 0";
    for (statement, expected) in [
        ("select", "0"),
        ("insert into u values (1)", "1"),
        ("select", "1"),
    ] {
        let compute = tier.compute("main", "main");
        compute.sql(&[statement]);
        assert_eq!(compute.sql(&[by_index]), expected);
        compute.stop();
    }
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

/// The sizes of all maps, and what they say.
const MAPS: &str = "select relname, pg_relation_size(oid), pg_relation_size(oid, 'fsm'), pg_relation_size(oid, 'vm'),
                           (select md5(string_agg(avail::text, ',' order by blkno)) from pg_freespace(oid))
                    from pg_class where relnamespace = 'public'::regnamespace and relpersistence = 'p' order by 1";

#[test]
fn branches_and_the_compute_after_a_crash_have_the_free_space_maps_without_reading_tables() {
    for postgres in [Installation::default_15(), Installation::newest()] {
        let tier = Tier::start(&Shape {
            postgres,
            ..Shape::lean()
        });
        let fill = |table: &str, rows: u32| {
            format!("insert into {table} select n, repeat('x', 1800) from generate_series(1, {rows}) n")
        };
        let compute = tier.compute_with("main", "main", &QUIET);
        compute.sql(&[
            "create extension pg_freespacemap",
            "create table stale (n int primary key, pad text)",
            &fill("stale", 2000),
            "vacuum stale",
            // Only the shutdown checkpoint writes this map.
            "create table inserted (like stale)",
            &fill("inserted", 99),
        ]);
        let stopped = compute.sql(&[MAPS]);
        compute.stop();

        let compute = tier.compute_with("main", "main", &[QUIET[0], "--set=max_prepared_transactions=1"]);
        assert_eq!(compute.sql(&[MAPS]), stopped);
        compute.sql(&[
            "delete from stale where n % 40 between 1 and 4 or n > 1000",
            // It needs two leaves.
            "create table new (like stale)",
            &fill("new", 17_000),
            "delete from new where n % 10 = 1",
            "create table without_map as select 1 n",
            // From Postgres 16, these end in empty pages, which come from a write and from an allocation.
            "create table bulk as select n, repeat('x', 1800) from generate_series(1, 18) n",
            "create table larger_bulk as select n, repeat('x', 1800) from generate_series(1, 300) n",
            // Its vacuum marks no page, and leaves an empty visibility map.
            "begin; select txid_current(); prepare transaction 'old'",
            "create table recent as table bulk",
            "vacuum (truncate false) recent",
            "commit prepared 'old'",
            "create unlogged table unlogged (like stale)",
            &fill("unlogged", 100),
            // Only a commit or a map's record can then flush WAL soon.
            "alter system set wal_writer_delay = '10s'",
            "select pg_reload_conf()",
            "vacuum (freeze) stale, new, unlogged",
        ]);
        let sizes = "select pg_relation_size('new')";
        let (maps, size) = (compute.sql(&[MAPS]), compute.sql(&[sizes]));
        tier.client(&["branch", "create", "b"]);
        compute.kill();
        for branch in ["b", "main"] {
            let compute = tier.compute_with(branch, branch, &QUIET);
            assert_eq!(compute.sql(&[MAPS]), maps, "{branch}");
            compute.sql(&["vacuum new"]);
            let received = metric(&compute, "pages_received_total");
            assert!(
                received < 1000,
                "{received} pages on {branch}, and the table has 4,250"
            );
            assert_eq!(compute.sql(&[&fill("new", 1700), sizes]), size, "{branch}");
        }
    }
}

#[test]
fn the_maps_of_autovacuum_and_of_checkpoints_survive_a_crash_and_an_eviction() {
    let tier = Tier::start(&Shape::lean());
    let settings = [
        "--set=autovacuum_naptime=1",
        "--local-cache=1MiB",
        "--set=shared_buffers=16MB",
    ];
    let compute = tier.compute_with("main", "main", &settings);
    compute.sql(&[
        "create extension pg_freespacemap",
        "create table inserted (n int, pad text) with (autovacuum_enabled = off)",
        "insert into inserted select n, repeat('x', 1800) from generate_series(1, 99) n",
        "checkpoint",
        "create table purged (n int, pad text)",
        "begin; insert into purged select n, repeat('x', 1800) from generate_series(1, 999) n; delete from purged where n % 2 = 0; commit",
    ]);
    let is_vacuumed = "select autovacuum_count > 0 from pg_stat_user_tables where relname = 'purged'";
    wait_until("autovacuum", || compute.sql(&[is_vacuumed]) == "t");
    compute.sql(&["alter system set autovacuum = off", "select pg_reload_conf()"]);
    let workers = "select count(*) from pg_stat_activity where backend_type like 'autovacuum%'";
    wait_until("its exit", || compute.sql(&[workers]) == "0");
    let maps = compute.sql(&["create table flushed ()", "drop table flushed", MAPS]);
    compute.kill();

    let compute = tier.compute_with(
        "main",
        "main",
        &["--local-cache=1MiB", "--set=shared_buffers=128kB"],
    );
    assert_eq!(compute.sql(&[MAPS]), maps);
    // The table grows beyond its size at the start, and its map leaves the disk.
    let maps = compute.sql(&[
        "insert into purged select n, repeat('x', 1800) from generate_series(1, 2999) n",
        "delete from purged where n % 3 = 0",
        "vacuum purged",
        MAPS,
    ]);
    let map = compute
        .data_dir()
        .join(compute.sql(&["select pg_relation_filepath('purged') || '_fsm'"]));
    wait_until("the map's eviction", || {
        compute.sql(&[
            "select count(*) from purged",
            "select count(a::text) from pg_attribute a",
        ]);
        map.metadata().unwrap().blocks() == 0
    });
    assert_eq!(compute.sql(&[MAPS]), maps);
}

#[test]
fn a_branch_has_the_free_space_that_an_unfinished_vacuum_has_found() {
    let tier = Tier::start(&Shape::lean());
    let compute = tier.compute_with("main", "main", &QUIET);
    compute.sql(&[
        "create extension pg_freespacemap",
        "create table t as select n, repeat('x', 1800) from generate_series(1, 2000) n",
        "delete from t where n % 2 = 0",
        "checkpoint",
    ]);
    let mut vacuum = compute.connection();
    // It sleeps after each page.
    let slow = "set vacuum_cost_delay = 20; set vacuum_cost_limit = 1; set statement_timeout = '2s'";
    vacuum.batch_execute(slow).unwrap();
    vacuum.batch_execute("vacuum t").unwrap_err();
    let free = "select count(*) from pg_freespace('t') where avail > 2000";
    let found = compute.sql(&["create table flushed ()", free]);
    assert_ne!(found, "0");
    let mut branches = (0..).map(|number| format!("b{number}"));
    let mut seen = String::new();
    wait_until("the map's records", || {
        let position = compute.sql(&["select pg_current_wal_flush_lsn()"]);
        position != std::mem::replace(&mut seen, position.clone()) && {
            let branch = branches.next().unwrap();
            tier.client(&["branch", "create", &branch]);
            tier.compute_with(&branch, &branch, &QUIET).sql(&[free]) == found
        }
    });
}

#[test]
fn a_map_that_a_failed_statement_writes_back_is_flushed_without_other_wal() {
    let tier = Tier::start(&Shape::lean());
    let compute = tier.compute_with("main", "main", &[QUIET[0], "--set=shared_buffers=256kB"]);
    let mut client = compute.connection();
    let failing = "select count(pg_get_viewdef(oid)) / 0 from pg_class where relkind = 'v'";
    let positions = "select pg_current_wal_insert_lsn()::text, pg_current_wal_flush_lsn()::text";
    // Every 15 seconds, Postgres logs the running transactions, which flushes all WAL.
    let is_flushed_alone = (0..3).any(|table| {
        let fill = format!("create table t{table} (pad text); insert into t{table} select repeat('x', 1800) from generate_series(1, 9)");
        client.batch_execute(&fill).unwrap();
        client.batch_execute("insert into t0 select repeat('x', 1800) from generate_series(1, 9)").unwrap();
        client.batch_execute(failing).unwrap_err();
        let mut read = || {
            let row = client.query_one(positions, &[]).unwrap();
            (row.get::<_, String>(0), row.get::<_, String>(1))
        };
        let (end, _) = read();
        let mut last = read();
        wait_until("a flush", || {
            last = read();
            last.0 == last.1
        });
        last.0 == end
    });
    assert!(is_flushed_alone);
}
