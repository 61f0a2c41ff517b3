//! What is new in Postgres 19, with a small cache and without checksums, through crashes and on a replica.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use lakebed_pgtest::{Cluster, InitOptions, Installation, Stop, wait_until};
use lakebed_tests::{Compute, Shape, Tier};
use lakebed_types::Lsn;
use lakebed_wal::control::ControlFile;

use crate::comparison::quiet_position;
use crate::regression_suite::assert_equals_recovery;
use crate::replica::catch_up;

const SMALL: [&str; 3] = [
    "--set=shared_buffers=2MB",
    "--local-cache=8MiB",
    "--set=autovacuum=off",
];

/// Each row gets a multixact of two members, which alone tells that its first version is dead.
fn lock_and_update(compute: &Compute, rows: &str) {
    compute.sql(&[&format!(
        "do $$ begin for i in {rows} loop
           perform from locked where id = i for key share;
           begin update locked set v = v + 1 where id = i; exception when division_by_zero then null; end;
         end loop; end $$"
    )]);
}

/// A scan marks pages all-visible without a new LSN. If the map's bits outlived that flag, later deletes would leave them set.
fn scan_and_delete(compute: &Compute) {
    compute.sql(&[
        "create table wide (id int primary key, t text)",
        "insert into wide select g, repeat('x', 200) from generate_series(1, 80000) g",
    ]);
    wait_until("a scan to mark the pages", || {
        let marked = "select all_visible > 2000 from pg_visibility_map_summary('wide')";
        compute.sql(&["select max(t) = '' from wide", marked]) == "f\nt"
    });
    let left_out = |name: &str| compute.status()["local_cache"][name].as_u64().expect("a count");
    wait_until("pages to leave the cache", || {
        compute.sql(&["select max(t) from wide"]);
        left_out("pages_evicted") > 2000
    });
    compute.sql(&["delete from wide where id % 100 = 0"]);
}

/// Such a build has neither a transaction ID nor an init fork, so only its LSNs keep its pages from being evicted.
fn build_unlogged_index(compute: &Compute) {
    let found = compute.sql(&[
        "create unlogged table scratch as select generate_series(1, 100000) n",
        "create index concurrently hashed on scratch using hash (n)",
        "set enable_seqscan = off",
        "select count(*) from generate_series(1, 100000, 50) g where exists (select from scratch where n = g offset 0)",
        "select lsn >= '40000000/0' from page_header(get_raw_page('hashed', 1))",
        "drop table scratch",
    ]);
    assert_eq!(found, "2000\nt");
}

fn repack_under_writes(compute: &Compute) {
    let (is_done, mut writer) = (AtomicBool::new(false), compute.connection());
    let sum = "select count(*), sum(id) from wide";
    let before = compute.sql(&[sum]);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for id in (1..80000)
                .step_by(100)
                .cycle()
                .take_while(|_| !is_done.load(Relaxed))
            {
                let again = format!("delete from wide where id = {id}; insert into wide values ({id}, 'y')");
                writer.batch_execute(&again).expect("a write");
            }
        });
        let repacked = compute.connection().batch_execute("repack (concurrently) wide");
        is_done.store(true, Relaxed);
        repacked.expect("a repack");
    });
    assert_eq!(compute.sql(&[sum]), before);
}

#[test]
fn wide_multixacts_marking_scans_the_first_slot_and_a_repack() {
    let postgres = Installation::newest();
    let mut base = Cluster::init_with(&postgres, &InitOptions::default());
    base.skip_multixact_members();
    let tier = Tier::start_from(
        &Shape {
            postgres,
            ..Shape::lean()
        },
        Some(&base.data_dir()),
    );
    let compute = tier.compute_with("main", "first", &SMALL);
    compute.sql(&[
        "create extension pg_visibility; create extension pageinspect",
        "create table locked (id int primary key, v int)",
        "insert into locked select g, 0 from generate_series(1, 8000) g",
    ]);
    lock_and_update(&compute, "1..6000");
    scan_and_delete(&compute);
    build_unlogged_index(&compute);
    compute.sql(&["select pg_create_logical_replication_slot('first', 'test_decoding')"]);
    compute.kill();

    let compute = tier.compute_with("main", "second", &SMALL);
    let offset = "select next_multi_offset::text::numeric > 2 ^ 32 from pg_control_checkpoint()";
    assert_eq!(compute.sql(&[offset]), "t");
    let replica = tier.compute_with("main", "replica", &["--replica"]);
    lock_and_update(&compute, "5001..8000");
    let state = [
        "show effective_wal_level",
        "select count(*), sum(v) from locked",
        "set enable_seqscan = off",
        "select count(id) from wide",
        "select count(*) from pg_visibility('wide') where all_visible and not pd_all_visible",
    ];
    catch_up(&replica, &compute);
    for server in [&compute, &replica] {
        assert_eq!(server.sql(&state), "logical\n8000|9000\n79200\n0");
    }
    let updates =
        "select count(*) from pg_logical_slot_get_changes('first', null, null) where data like '%UPDATE%'";
    assert_eq!(compute.sql(&[updates]), "3000");
    compute.sql(&["select pg_drop_replication_slot('first')"]);
    wait_until("logical decoding to end on the replica", || {
        replica.sql(&["show effective_wal_level"]) == "replica"
    });

    repack_under_writes(&compute);
    assert_eq!(compute.sql(&["show full_page_writes"]), "off");
    catch_up(&replica, &compute);
    assert_eq!(replica.sql(&state[1..]), "8000|9000\n79200\n0");
    replica.stop();
    let (at, _) = quiet_position(&compute);
    compute.stop();
    assert_equals_recovery(&tier, &mut base, at);
}

#[test]
fn an_import_clears_fake_lsns_that_could_pass_for_real_ones() {
    let (postgres, options) = (
        Installation::newest(),
        InitOptions {
            data_checksums: true,
            ..InitOptions::default()
        },
    );
    let mut base = Cluster::init_with(&postgres, &options);
    // As after billions of changes.
    let path = base.data_dir().join("global/pg_control");
    let mut control = ControlFile::decode(&std::fs::read(&path).unwrap()).unwrap();
    control.set_unlogged_lsn(Lsn(1 << 32));
    std::fs::write(path, control.encode()).unwrap();
    base.start(&["fsync=off"]);
    base.sql(
        "create extension pageinspect; create unlogged table u (n int primary key); insert into u values (7)",
    );
    let leaf = "select lsn >= '1/0' from page_header(get_raw_page('u_pkey', 1))";
    assert_eq!(base.sql(leaf), "t");
    base.stop(Stop::Clean);
    let tier = Tier::start_from(
        &Shape {
            postgres,
            ..Shape::lean()
        },
        Some(&base.data_dir()),
    );
    let found =
        tier.compute("main", "main")
            .sql(&["set enable_seqscan = off", "select n from u where n = 7", leaf]);
    assert_eq!(found, "7\nf");
}
