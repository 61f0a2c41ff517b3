//! A stock Postgres boots from nothing, commits by quorum, and comes back after its directory is gone.

use std::{fs, thread};

use lakebed_compute::Sidecar;
use lakebed_compute::control_plane::{Follower, Named};
use lakebed_pgtest::{bin_dir, free_port, temp_dir, wait_until};
use lakebed_tests::{Shape, Tier, build_dir};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::json;

const FREQUENT_VACUUM: &[&str] = &["--set=autovacuum_naptime=1"];

#[test]
fn postgres_boots_commits_and_comes_back_from_nothing() {
    let tier = Tier::start(&Shape::default());
    let compute = tier.compute_with("main", "one", FREQUENT_VACUUM);
    assert_eq!(compute.sql(&["select 40 + 2"]), "42");
    compute.sql(&["create table t as select n, md5(n::text) as m from generate_series(1, 10000) n"]);
    compute.run("pgbench", &["-i", "-q", "-s", "2"]);
    compute.run("pgbench", &["-n", "-c", "4", "-t", "200"]);
    let sums = "select (select sum(abalance) from pgbench_accounts), (select sum(tbalance) from pgbench_tellers), \
                (select sum(bbalance) from pgbench_branches), (select sum(delta) from pgbench_history), \
                (select sum(hashtext(m)) from t)";
    let before = compute.sql(&[sums]);
    for slot in ["kept", "dropped"] {
        compute.sql(&[&format!("select pg_create_physical_replication_slot('{slot}')")]);
    }
    compute.sql(&["select pg_drop_replication_slot('dropped')"]);
    compute.stop();

    let compute = tier.compute_with("main", "two", FREQUENT_VACUUM);
    assert_eq!(compute.sql(&[sums]), before);
    assert_eq!(
        compute.sql(&["select slot_name from pg_replication_slots"]),
        "kept"
    );
    compute.sql(&["update t set m = 'x' where n % 2 = 0"]);
    compute.sql(&["vacuum t"]);
    assert_eq!(compute.sql(&["select count(*) from t where m = 'x'"]), "5000");
    compute.stop();
}

#[test]
fn a_base_backup_has_the_tables_of_tablespaces() {
    let tier = Tier::start(&Shape::default());
    let compute = tier.compute_with("main", "one", FREQUENT_VACUUM);
    let place = temp_dir();
    let create = format!("create tablespace apart location '{}'", place.path().display());
    compute.sql(&[&create]);
    for table in ["looked_at", "untouched"] {
        let create = format!(
            "create table {table} with (autovacuum_enabled = off) tablespace apart \
             as select n, '{table} ' || n from generate_series(1, 5000) n"
        );
        compute.sql(&[&create]);
    }
    compute.stop();

    let compute = tier.compute_with("main", "two", FREQUENT_VACUUM);
    // Its other pages, and the other table, which no vacuum reads, are in the tier alone.
    assert_eq!(compute.sql(&["select n from looked_at limit 1"]), "1");
    let places = "select pg_tablespace_location(oid) from pg_tablespace where spcname = 'apart'";
    let (backup, moved) = (tier.home().join("backup"), tier.home().join("moved"));
    let mapping = format!("{}={}", compute.sql(&[places]), moved.display());
    let arguments = ["-X", "none", "-c", "fast", "-T", &mapping, "-D"];
    let arguments: Vec<&str> = arguments.into_iter().chain(backup.to_str()).collect();
    compute.run("pg_basebackup", &arguments);
    for table in ["looked_at", "untouched"] {
        let path = compute.sql(&[&format!("select pg_relation_filepath('{table}')")]);
        let content = fs::read(backup.join(path)).expect("the table's file");
        for row in [1, 5000] {
            let row = format!("{table} {row}");
            let there = content.windows(row.len()).any(|bytes| bytes == row.as_bytes());
            assert!(there, "{row} is not in the backup");
        }
    }
    compute.stop();
}

#[test]
fn a_checkpoint_waits_for_object_storage_and_commits_go_on() {
    let tier = Tier::start(&Shape::default());
    let compute = tier.compute_with("main", "one", FREQUENT_VACUUM);
    // A checkpoint stores slots that moved.
    compute.sql(&["select pg_create_physical_replication_slot('moving', true)"]);
    compute.sql(&["create table t (n int)"]);
    compute.sql(&["select pg_replication_slot_advance('moving', pg_current_wal_flush_lsn())"]);

    // Nothing can be written below a file. The exchange is atomic, or a node could create the directory again in between.
    let (store, file) = (tier.home().join("objects"), tier.home().join("file"));
    fs::write(&file, "").expect("a file");
    let exchange = || renameat_with(CWD, &store, CWD, &file, RenameFlags::EXCHANGE).expect("an exchange");
    let mut session = compute.connection();
    exchange();
    let checkpoint = thread::spawn(move || session.batch_execute("checkpoint"));
    wait_until("shard 0 to refuse a file", || {
        let log = compute.sidecar.log();
        log.lines()
            .any(|line| line.contains("PutFile") && line.contains("retrying"))
    });
    compute.sql(&["insert into t values (1)"]);
    assert!(!checkpoint.is_finished());

    exchange();
    checkpoint.join().unwrap().expect("the checkpoint ends");
    assert_eq!(compute.sql(&["select n from t"]), "1");
    compute.stop();
}

/// The sidecar runs in this process: from outside, a restore cannot be placed between its election and the start of Postgres.
#[tokio::test(flavor = "multi_thread")]
async fn a_compute_whose_branch_was_restored_while_it_started_ends_before_postgres_runs() {
    let tier = Tier::start(&Shape::default());
    let named = Named {
        controllers: vec![tier.controller().to_owned()],
        tenant: "test".to_owned(),
        name: "main".to_owned(),
    };
    let branch = named.first_answer().await.unwrap();
    let (_follower, placement, members) = Follower::new(named, &branch);
    let config = json!({
        "dir": tier.home().join("late"),
        "pg_bin": bin_dir(),
        "shim": build_dir().join("liblakebed_compute_shim.so"),
        "pg_port": free_port(),
        "admin_listen": "127.0.0.1:0",
        "lease_ms": 60_000,
    });
    let config = serde_json::from_value(config).unwrap();
    let restored = async { Err(std::io::Error::other("branch test/main was restored").into()) };
    let started = Box::pin(Sidecar::start(config, branch, (placement, members), restored)).await;
    let error = format!("{:#}", started.expect_err("a refusal"));
    assert!(error.contains("was restored"), "{error}");
    assert!(!tier.home().join("late/data/postmaster.pid").exists());
}
