//! Local files of pages with a bound: what was taken out comes back as it was, to everybody who works meanwhile.

use std::process::Stdio;

use lakebed_pgtest::{Installation, SmallDisk, is_full_run, temp_dir, wait_until};
use lakebed_tests::{Compute, Shape, Tier};

/// Much less than what is worked on, and than Postgres would like to have in memory.
const SETTINGS: [&str; 4] = [
    "--local-cache=20MiB",
    "--set=shared_buffers=1MB",
    "--set=autovacuum_naptime=1",
    "--set=autovacuum_vacuum_scale_factor=0.01",
];

fn evicted(compute: &Compute) -> u64 {
    let cache = &compute.status()["local_cache"];
    cache["pages_evicted"].as_u64().expect("a count")
}

/// Whether there are no more local pages than there may be.
fn is_bounded(compute: &Compute) -> bool {
    let cache = &compute.status()["local_cache"];
    cache["bytes"].as_u64().expect("a size") <= 20 << 20
}

/// Has pages pushed out until `pages` more have gone.
fn push_out(compute: &Compute, pages: u64) {
    let before = evicted(compute);
    let mut session = compute.connection();
    wait_until("pages to be taken out", || {
        session
            .batch_execute("select sum(abalance) from pgbench_accounts")
            .expect("a scan");
        evicted(compute) >= before + pages
    });
}

#[test]
#[ignore = "a second version: run ./test --full"]
fn pages_that_were_taken_out_come_back_under_load() {
    come_back(Shape::default(), &[]);
}

/// Postgres 18 reads and writes several pages at a time, and by processes of their own.
#[test]
fn pages_come_back_to_processes_that_read_for_others() {
    let shape = Shape {
        postgres: Installation::newest(),
        ..Shape::lean()
    };
    come_back(shape, &["--set=io_method=worker", "--set=io_combine_limit=256kB"]);
}

fn check_indexes(compute: &Compute) {
    let there = "select count(*) from pg_available_extensions where name = 'amcheck'";
    if compute.sql(&[there]) == "1" {
        compute.run("pg_amcheck", &["--install-missing", "--heapallindexed", "--all"]);
    }
}

fn come_back(shape: Shape, more: &[&str]) {
    let tier = Tier::start(&shape);
    let settings = [&SETTINGS, more].concat();
    let compute = tier.compute_with("main", "first", &settings);
    // Either way the table is larger than the cache, and is evicted several times.
    let (scale, pages) = if is_full_run() { (4, 30_000) } else { (2, 10_000) };
    compute.run("pgbench", &["-i", "-q", "-s", &scale.to_string()]);
    compute.sql(&[
        "create unlogged table unlogged as select n, md5(n::text) t from generate_series(1, 20000) n",
        "create index on unlogged using gist (int4range(n, n + 1))",
        // These pages have positions, though not of WAL.
        "insert into unlogged select n, md5(n::text) from generate_series(20001, 40000) n",
        "create sequence numbers",
    ]);
    let unlogged = "select (select sum(hashtext(t)) from unlogged), \
                    (select count(*) from unlogged where int4range(n, n + 1) && int4range(1, 30001))";
    let unlogged = ["set enable_seqscan = off", unlogged];
    let expected = compute.sql(&unlogged);

    let mut load = compute.program("pgbench");
    load.stdout(Stdio::null()).stderr(Stdio::null());
    let mut load = load
        .args(["-n", "-c", "4", "-T", "600"])
        .args((!is_full_run()).then_some("--rate=200"))
        .spawn()
        .expect("pgbench");
    let (before, mut session) = (evicted(&compute), compute.connection());
    let sums = format!(
        "select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history), \
                (select count(abalance) from pgbench_accounts) = {scale} * 100000, nextval('numbers')"
    );
    let mut number = 0;
    wait_until("pages to be evicted beside writers", || {
        number += 1;
        let row = session.query_one(&sums, &[]).expect("sums");
        let is_right = row.get::<_, Option<bool>>(0) != Some(false) && row.get(1);
        assert!(is_right, "pgbench's sums differ in look {number}");
        assert_eq!(row.get::<_, i64>(2), number, "a sequence skips numbers");
        evicted(&compute) >= before + pages
    });
    load.kill().expect("pgbench");
    load.wait().expect("pgbench");
    assert_eq!(compute.sql(&unlogged), expected);
    wait_until("the files to keep their bound", || is_bounded(&compute));
    check_indexes(&compute);
    let history = "select sum(delta), count(*) from pgbench_history";
    let expected = compute.sql(&[history]);
    compute.kill();

    let compute = tier.compute_with("main", "second", &settings);
    assert_eq!(compute.sql(&[history]), expected);
    check_indexes(&compute);
    compute.stop();
}

#[test]
fn a_database_larger_than_the_disk_needs_no_option() {
    const DISK_BYTES: u64 = 160 << 20;
    let tier = Tier::start(&Shape {
        safekeepers: 1,
        shards: 1,
        ..Shape::default()
    });
    let writer = tier.compute_with("main", "writer", &["--local-cache=none"]);
    assert!(writer.status()["local_cache"].is_null());
    // One row in each page, so that the table is large and its WAL small.
    writer.sql(&[
        "create table t (n int, v char(500)) with (fillfactor = 10, autovacuum_enabled = off)",
        "insert into t select n, '' from generate_series(1, 40000) n",
    ]);
    let bytes: u64 = writer.sql(&["select pg_relation_size('t')"]).parse().unwrap();
    assert!(bytes > DISK_BYTES * 3 / 2, "{bytes}");
    writer.stop();

    let _disk = SmallDisk::ext4(&tier.home().join("disk"), DISK_BYTES);
    let compute = tier.compute_with("main", "disk/compute", &["--set=shared_buffers=8MB"]);
    // A writing transaction, whose scan sets hint bits on every page.
    compute.sql(&["create index on t (n)"]);
    assert_eq!(compute.sql(&["select sum(length(v) + n) from t"]), "800020000");
    compute.sql(&["update t set n = -n where n % 20 = 0"]);
    assert_eq!(compute.sql(&["select count(*) from t where n < 0"]), "2000");
    let cache = &compute.status()["local_cache"];
    assert!(
        cache["bound_bytes"].as_u64().unwrap() <= DISK_BYTES / 2,
        "{cache}"
    );
    compute.stop();
}

/// Postgres copies all files before it writes the record of that, and has no transaction meanwhile.
#[test]
fn a_database_that_moves_takes_all_its_pages_along() {
    let tier = Tier::start(&Shape::lean());
    let compute = tier.compute_with("main", "first", &SETTINGS);
    let directory = temp_dir();
    let tablespace = format!(
        "create tablespace other location '{}'",
        directory.path().display()
    );
    compute.sql(&["create database large", &tablespace]);
    // At least twice the cache.
    let scale = if is_full_run() { "10" } else { "3" };
    compute.run("pgbench", &["-i", "-q", "-s", scale, "large"]);
    let sums = "select count(*), sum(aid), sum(hashtext(filler)) from pgbench_accounts";
    let sums = || compute.run("psql", &["-XqAt", "-d", "large", "-c", sums]);
    let expected = sums();
    assert!(expected.starts_with(&format!("{scale}00000|")), "{expected}");
    for tablespace in ["other", "pg_default"] {
        let before = evicted(&compute);
        compute.sql(&[&format!("alter database large set tablespace {tablespace}")]);
        println!(
            "{} pages were taken out on the way to {tablespace}",
            evicted(&compute) - before
        );
        assert_eq!(sums(), expected, "{tablespace}");
    }
    compute.stop();
}

/// Redo does not know in which order a transaction did things.
#[test]
#[ignore = "a larger form of a case in large_transactions: run ./test --full"]
fn a_transaction_sees_its_own_rows_in_their_order() {
    let tier = Tier::start(&Shape::default());
    let compute = tier.compute_with("main", "first", &SETTINGS);
    compute.run("pgbench", &["-i", "-q", "-s", "3"]);
    compute.sql(&["create table t (n int, filler text)"]);
    let rows = |from: u32| {
        format!(
            "insert into t select n, repeat('x', 500) from generate_series({from}, {}) n",
            from + 999
        )
    };
    let mut session = compute.connection();
    let mut run = |statement: &str| session.batch_execute(statement).expect("a statement");
    run("begin");
    run(&rows(1));
    run("declare before cursor for select n from t");
    run(&rows(1001));
    run("delete from t where n <= 500");
    push_out(&compute, 10_000);
    let seen = session.query("fetch all from before", &[]).expect("rows");
    assert_eq!(
        seen.len(),
        1000,
        "a cursor sees what was there when it was opened"
    );
    let row = session.query_one("select count(*) from t", &[]).expect("a count");
    assert_eq!(row.get::<_, i64>(0), 1500);
    session.batch_execute("commit").expect("a commit");
    push_out(&compute, 10_000);
    assert_eq!(
        compute.sql(&["select count(*), min(n), max(n) from t"]),
        "1500|501|2000"
    );
    wait_until("the files to keep their bound", || is_bounded(&compute));
    compute.stop();
}

#[test]
fn evicted_pages_take_no_space_on_xfs_and_btrfs() {
    use std::io::Write;

    use lakebed_scratch::space;
    use rustix::fs::{FallocateFlags, fallocate, fstatvfs, syncfs};

    const MIB: u64 = 1 << 20;
    for kind in ["xfs", "btrfs"] {
        let home = lakebed_pgtest::temp_dir();
        let _disk = lakebed_pgtest::SmallDisk::of_kind(kind, &home.path().join("disk"), 1024 * MIB);
        let mut file = std::fs::File::create_new(home.path().join("disk/table")).unwrap();
        (0..40).for_each(|_| file.write_all(&vec![1; MIB as usize]).unwrap());
        let measure = || {
            syncfs(&file).and_then(|()| syncfs(&file)).unwrap();
            let disk = fstatvfs(&file).unwrap();
            [
                space::used(&file.metadata().unwrap(), || Some(&file)),
                disk.f_bfree * disk.f_frsize,
            ]
            .map(|bytes| bytes / MIB)
        };
        let [full, free] = measure();
        for start in 0..40 {
            fallocate(
                &file,
                FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                start * MIB,
                MIB - 8192,
            )
            .unwrap();
        }
        space::release_holes(&file, 0..40 * MIB).unwrap();
        let [rest, now_free] = measure();
        assert_eq!((full, rest), (40, 0), "{kind}");
        assert!(now_free >= free + 38, "{kind}: {free} and {now_free} MiB free");
    }
}
