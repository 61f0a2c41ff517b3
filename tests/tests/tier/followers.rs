//! Standbys, WAL archives and logical consumers get through restarts and crashes of computes.

use lakebed_pgtest::{Cluster, InitOptions, Installation};
use lakebed_tests::followers::Followers;
use lakebed_tests::{Compute, Shape, Tier};
use lakebed_types::Lsn;

/// A stopped stock cluster with WAL segments of 1 MiB.
pub(crate) fn small_segments(postgres: &Installation) -> Cluster {
    let options = InitOptions {
        arguments: vec!["--wal-segsize=1".to_owned()],
        ..InitOptions::default()
    };
    Cluster::init_with(postgres, &options)
}

pub(crate) fn import(stock: &Cluster) -> Tier {
    let shape = Shape {
        postgres: stock.installation().clone(),
        ..Shape::default()
    };
    Tier::start_from(&shape, Some(&stock.data_dir()))
}

#[test]
fn wal_that_followers_received_is_never_replaced() {
    // From 17 on, walsenders read from WAL buffers as well as from files.
    Installation::newest()
        .or_all_majors()
        .iter()
        .for_each(follow_without_slots);
}

fn follow_without_slots(postgres: &Installation) {
    const SETTINGS: &[&str] = &[
        "--set=wal_buffers=256kB",
        "--set=wal_writer_delay=10ms",
        "--set=wal_keep_size=64MB",
    ];
    // Postgres flushes a non-transactional message only up to its last page boundary.
    type Round = (&'static str, &'static str, fn(Compute));
    let rounds: [Round; 4] = [
        (
            "across pages",
            "pg_logical_emit_message(false, '', repeat('x', 30000))",
            Compute::kill,
        ),
        (
            "across segments",
            "pg_logical_emit_message(false, '', repeat('y', 2200000))",
            Compute::kill,
        ),
        (
            "clean stop",
            "pg_logical_emit_message(false, '', repeat('z', 30000))",
            Compute::stop,
        ),
        ("segment switch", "pg_switch_wal()", Compute::kill),
    ];
    let tier = import(&small_segments(postgres));
    let mut compute = tier.compute_with("main", "compute", SETTINGS);
    compute.sql(&["create table marks (round text)"]);
    let mut followers = Followers::attach(postgres, &compute, false);
    for (round, record, end) in rounds {
        let lsn: Lsn = compute
            .sql(&[&format!("select {record}")])
            .parse()
            .expect("an LSN");
        followers.wait_received(&compute, Lsn(lsn.0 - lsn.0 % 8192));
        end(compute);
        let received = followers.archived();
        assert!(!received.is_empty());
        compute = tier.compute_with("main", "compute", SETTINGS);
        compute.sql(&[&format!("insert into marks values ('{round}')")]);
        let mut session = compute.connection();
        for (name, before) in received {
            let row = session.query_one("select pg_read_binary_file('pg_wal/' || $1)", &[&name]);
            let now: Vec<u8> = row.expect("a segment").get(0);
            let changed = before.iter().zip(&now).position(|(before, now)| before != now);
            assert_eq!(
                changed, None,
                "Postgres {postgres}, {round}: a byte of {name} was replaced"
            );
        }
        followers.follow(&compute);
    }
    followers.catch_up(&compute);
    let expected = rounds.map(|(round, ..)| round).join("\n");
    assert_eq!(followers.standby.sql("table marks"), expected);
    assert_eq!(followers.restore().sql("table marks"), expected);
}

/// Decoding a transaction that changed a catalog needs `pg_logical/mappings` once that catalog has been rewritten.
#[test]
fn a_logical_consumer_resumes_after_catalog_rewrites_and_crashes() {
    const SETTINGS: &[&str] = &["--set=wal_level=logical"];
    let tier = import(&small_segments(&Installation::default_15()));
    let mut compute = tier.compute_with("main", "compute", SETTINGS);
    compute.sql(&["select pg_create_logical_replication_slot('s', 'test_decoding')"]);
    for (round, end) in [Compute::kill, Compute::stop, Compute::kill]
        .into_iter()
        .enumerate()
    {
        compute.sql(&[
            &format!(
                "create table t{round} (a int); insert into t{round} values (1); \
                 alter table t{round} add b int; insert into t{round} values (2, 3)"
            ),
            "vacuum full pg_attribute",
            "checkpoint",
            "vacuum full pg_class",
        ]);
        end(compute);
        compute = tier.compute_with("main", "compute", SETTINGS);
        assert_ne!(compute.sql(&["select count(*) from pg_ls_logicalmapdir()"]), "0");
        let changes =
            "select data from pg_logical_slot_get_changes('s', null, null) where data like 'table%'";
        let expected = format!(
            "table public.t{round}: INSERT: a[integer]:1\ntable public.t{round}: INSERT: a[integer]:2 b[integer]:3"
        );
        assert_eq!(compute.sql(&[changes]), expected);
    }
    compute.sql(&["insert into t0 values (4, 5)"]);
    let end = format!("--endpos={}", compute.position());
    compute.kill();
    let compute = tier.compute_with("main", "compute", SETTINGS);
    let streamed = compute.run(
        "pg_recvlogical",
        &["-d", "postgres", "-S", "s", "--start", "-n", "-f", "-", &end],
    );
    assert!(streamed.contains("a[integer]:4 b[integer]:5"), "{streamed}");
}
