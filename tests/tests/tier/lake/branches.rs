//! What branches, restores and a missing worker do to an export.

use lakebed_pgtest::wait_until;
use serde_json::json;

use super::{Lake, MAIN};

const CREATE: &str = "create table t (id int primary key, v text); insert into t select n, 'old' from generate_series(1, 50) n";

#[test]
fn an_export_follows_a_restore_ignores_child_branches_and_moves() {
    let mut lake = Lake::start(None);
    lake.sql(MAIN, CREATE);
    lake.export("shop", "t", &[]);
    lake.run(&["branch", "create", "acme/child"]);
    lake.sql(
        "acme-child",
        "update t set v = 'child'; delete from t where id > 1",
    );
    assert_eq!(
        (lake.slots("acme-child"), lake.slots(MAIN)),
        ("0".into(), "1".into())
    );

    lake.sql(MAIN, "insert into t values (51, 'kept')");
    let before = lake.sql(MAIN, "select pg_current_wal_flush_lsn()");
    lake.sql(MAIN, "delete from t where id > 10");
    assert_eq!(lake.catch_up("shop")["tables"][0]["rows"], 10);
    lake.run(&["restore", "acme/main", "--at", &before, "--keep-as=oops"]);
    lake.sql(MAIN, "insert into t values (52, 'restored')");
    lake.catch_up("shop");
    assert_eq!(lake.assert_exported(&["t"]), 52);

    // The previous state starts although it has the slot, and then loses it.
    assert_eq!(lake.sql("acme-oops", "select count(*) from t"), "10");
    lake.wait_for_slots("acme-oops", "0");

    // A paused job gives up its connection, and a frozen worker loses its job.
    lake.run(&["lake", "pause", "shop"]);
    wait_until("the job to stop", || {
        lake.sql(MAIN, "select count(*) from pg_stat_replication") == "0"
    });
    lake.sql(MAIN, "delete from t where id = 1");
    lake.run(&["lake", "resume", "shop"]);
    assert_eq!(lake.catch_up("shop")["tables"][0]["rows"], 51);
    lake.cluster().up("l2");
    lake.process("l1").pause();
    lake.sql(MAIN, "delete from t where id = 2");
    let moved = lake.catch_up("shop");
    assert!(
        moved["worker"] == "l2" && moved["tables"][0]["rows"] == 50,
        "{moved:#}"
    );
    lake.process("l1").resume();
    wait_until("the first worker to give the job up", || {
        lake.process("l1").status()["jobs"] == json!([])
    });

    lake.run(&["lake", "delete", "shop"]);
    let left = "select (select count(*) from pg_publication) + (select count(*) from pg_event_trigger)";
    assert_eq!((lake.slots(MAIN), lake.sql(MAIN, left)), ("0".into(), "0".into()));
}

#[test]
fn an_export_and_a_fixed_endpoint_keep_nothing_that_a_recovery_discards() {
    use crate::disaster::{copy, lose_all, recover, start_all, tenant_directory};

    let mut lake = Lake::start(None);
    lake.sql(MAIN, CREATE);
    lake.export("shop", "t", &[]);
    // The slot is stored by then.
    lake.run(&["endpoint", "restart", MAIN]);
    lake.catch_up("shop");
    lake.wait_until_uploaded();
    let wal = tenant_directory(&lake, "acme").join("wal");
    lake.process("s1").pause();
    copy(&wal, &lake.path("archived"));
    lake.process("s1").resume();
    lake.sql(
        MAIN,
        "insert into t select n, 'discarded' from generate_series(51, 2000) n",
    );
    let late = lake.sql(MAIN, "select pg_current_wal_flush_lsn()");
    lake.run(&[
        "endpoint",
        "create",
        "late",
        "--branch=acme/main",
        "--at-lsn",
        &late,
    ]);
    assert_eq!(lake.catch_up("shop")["tables"][0]["rows"], 2000);

    let cluster = lake.cluster();
    cluster.take("l1").kill();
    assert!(cluster.take("a1").stop().success());
    lose_all(cluster);
    std::fs::remove_dir_all(&wal).unwrap();
    std::fs::rename(cluster.path("archived"), &wal).unwrap();
    start_all(cluster);
    assert!(
        recover(cluster, &[])["warnings"]
            .to_string()
            .contains("endpoint late is deleted")
    );
    cluster.refuses(&["endpoint", "show", "late"], "late");
    ["a1", "l1"].iter().for_each(|name| cluster.up(name));
    wait_until("the endpoint", || lake.try_client(MAIN).is_ok());
    lake.sql(MAIN, "insert into t values (51, 'after')");
    lake.catch_up("shop");
    assert_eq!(lake.assert_exported(&["t"]), 51);
}

#[test]
fn retained_wal_is_limited_without_a_worker() {
    let mut lake = Lake::start(None);
    lake.sql(MAIN, CREATE);
    lake.sql(MAIN, "create table other (n int)");
    lake.export("shop", "t", &["--max-wal=32MiB"]);
    lake.sql(MAIN, "select pg_create_physical_replication_slot('mine', true)");
    assert!(lake.cluster().take("l1").stop().success());

    lake.sql(MAIN, "update t set v = 'unseen'");
    // Each switch counts as a segment of 16 MiB.
    for _ in 0..4 {
        lake.sql(MAIN, "insert into other values (1); select pg_switch_wal()");
    }
    lake.wait_for_slots(MAIN, "1");
    assert_eq!(
        lake.sql(MAIN, "select slot_name from pg_replication_slots"),
        "mine"
    );

    lake.sql(MAIN, "delete from t where id > 40");
    lake.cluster().up("l1");
    let job = lake.catch_up("shop");
    assert!(job["tables"][0]["notice"].is_string(), "{job:#}");
    assert_eq!(lake.assert_exported(&["t"]), 40);

    // The slot of a job that was deleted without a worker.
    lake.cluster().take("l1").kill();
    assert_eq!(lake.slots(MAIN), "2");
    lake.run(&["lake", "delete", "shop", "--force"]);
    lake.wait_for_slots(MAIN, "1");
    // A worker that learns of the deletion late creates it again.
    let slot = lakebed_lake_spec::slot_name(job["id"].as_u64().unwrap());
    lake.sql(
        MAIN,
        &format!("select pg_create_physical_replication_slot('{slot}', true)"),
    );
    lake.wait_for_slots(MAIN, "1");
}
