//! `hot_standby_feedback`: it protects queries, and a replica that is gone holds nothing back.

use lakebed_pgtest::{Installation, wait_until};
use lakebed_tests::Compute;

use super::{assert_follows, catch_up, tier_of};
use crate::differential::observe::execute;

const FEEDBACK: &[&str] = &[
    "--replica",
    "--set=hot_standby_feedback=on",
    "--set=max_standby_streaming_delay=0",
    "--set=wal_receiver_status_interval=1s",
];
/// Not `CREATE TABLE AS`, whose empty pages no vacuum marks all-visible.
const TABLE: &str =
    "create table t (i int) with (vacuum_truncate = off); insert into t select generate_series(1, 1000)";
const COUNT: &str = "select count(*) from t";
const BEGIN: &str = "begin isolation level repeatable read; select";

fn is_held(primary: &Compute) -> bool {
    primary.sql(&["select count(backend_xmin) from pg_stat_replication"]) == "1"
}

#[test]
fn a_report_outlasts_vacuum_and_a_restart_of_the_primary() {
    Installation::need(17, 10).or_each(|postgres| {
        let tier = tier_of(postgres);
        let primary = tier.compute("main", "primary");
        primary.sql(&[TABLE]);
        let mut open = primary.connection();
        execute(&mut open, "begin; delete from t where i % 2 = 0");
        primary.sql(&["create table later ()"]);
        let replica = tier.compute_with("main", "replica", FEEDBACK);
        let mut report = replica.connection();
        execute(&mut report, BEGIN);
        execute(&mut open, "commit");
        primary.sql(&["vacuum t"]);
        primary.stop();
        let primary = tier.compute("main", "primary");
        primary.sql(&["vacuum t"]);
        assert_follows(&replica, &primary, COUNT);
        assert_eq!(execute(&mut report, COUNT)[0], "1000");

        drop(report);
        let all_visible = "select relallvisible = relpages from pg_class where relname = 't'";
        wait_until("vacuum to remove the rows", || {
            primary.sql(&["vacuum t", all_visible]) == "t"
        });
        assert!(is_held(&primary));
        replica.stop();
        wait_until("the xmin to be withdrawn", || !is_held(&primary));
    });
}

#[test]
fn feedback_outlasts_a_pageserver_but_not_its_replica() {
    let mut tier = tier_of(&Installation::default_15());
    let primary = tier.compute("main", "primary");
    primary.sql(&[TABLE]);
    let replica = tier.compute_with("main", "replica", FEEDBACK);
    let mut report = replica.connection();
    execute(&mut report, BEGIN);
    for pageserver in tier.names("pageserver") {
        tier.kill_role(&pageserver);
        tier.start_role(&pageserver);
    }
    primary.sql(&["delete from t", "vacuum t"]);
    catch_up(&replica, &primary);
    assert_eq!(execute(&mut report, COUNT)[0], "1000");

    primary.sql(&["alter system set wal_sender_timeout = '3s'"]);
    primary.stop();
    let primary = tier.compute("main", "primary");
    wait_until("the new pageserver to relay the xmin", || is_held(&primary));
    replica.kill();
    wait_until("the xmin to expire", || !is_held(&primary));
}

#[test]
fn both_computes_report_a_refused_login_until_a_password_is_configured() {
    let tier = tier_of(&Installation::default_15());
    let primary = tier.compute("main", "primary");
    primary.sql(&[
        "set password_encryption = 'scram-sha-256'",
        "create role holder login replication password 'secret'",
        "alter system set lakebed.hba_sees_clients = off",
    ]);
    let rules = "host all all 127.0.0.1/32 trust\nlocal replication all scram-sha-256\n";
    std::fs::write(primary.data_dir().join("pg_hba.conf"), rules).unwrap();
    primary.stop();
    let primary = tier.compute("main", "primary");
    let replica = tier.compute_with("main", "replica", FEEDBACK);
    let complains = |compute: &Compute| {
        compute.status()["notices"]
            .to_string()
            .contains("`local replication` rule")
    };
    wait_until("the notices", || complains(&primary) && complains(&replica));
    primary.stop();

    let file = tier.home().join("primary.toml");
    std::fs::write(
        &file,
        "[compute]\nlocal_cache_connection = 'user=holder password=secret'\n",
    )
    .unwrap();
    let primary = tier.compute_with("main", "primary", &[&format!("--config={}", file.display())]);
    wait_until("feedback to work", || is_held(&primary) && !complains(&replica));
}
