//! An endpoint serves again after a hang or a failed handover, and its sessions learn of every crash.

use std::fs;
use std::path::Path;

use lakebed_pgtest::{Installation, wait_until};
use rustix::process::{Pid, Signal, kill_process};

use super::handover::{PATIENT, handover, session};
use super::pooling::{DIRECT, POOLED, hosted};
use super::rig::assert_has;
use crate::endpoints::Hosted;
use crate::sick_nodes::computes::{Part, hangs};

fn hang(cluster: &Hosted, part: Part) {
    let (before, mut witness) = (
        hangs(cluster),
        session(cluster, POOLED, "insert into kept select"),
    );
    part.freeze(cluster, &cluster.url_at("g1", DIRECT));
    wait_until(&format!("the hang of {part:?} to be found"), || {
        hangs(cluster) > before
    });
    assert_has(&witness.responses(), "has stopped");
    wait_until("the next compute", || cluster.try_client(DIRECT).is_ok());
}

#[test]
fn a_hung_compute_is_replaced_and_all_its_sessions_get_an_error() {
    let mut cluster = hosted(&Installation::default_15());
    cluster.0.add(&["a2"]);
    cluster.update(
        DIRECT,
        &[
            "--pool-size=2",
            "--idle-policy=park",
            "--hang-timeout=4s",
            "--set=log_connections=on",
        ],
    );
    let mut parked = session(
        &cluster,
        DIRECT,
        "create table kept (); create unlogged table t as select 7",
    );
    let output = |arguments: &[&str]| cluster.command(arguments).output().unwrap();
    wait_until("the suspension", || {
        output(&["endpoint", "suspend", DIRECT]).status.success()
    });

    let first = cluster.json(&["endpoint", "start", DIRECT]).remove(0)["agent"].clone();
    hang(&cluster, Part::Postmaster);
    assert_has(
        &cluster.process(first.as_str().unwrap()).metrics(),
        "lakebed_agent_hangs_total 1\n",
    );
    assert_has(&parked.query("table t"), "did not stop cleanly");
    assert_has(
        &cluster.show(DIRECT)["notices"].to_string(),
        "no response from Postgres",
    );

    hang(&cluster, Part::Sidecar);
    assert_ne!(
        cluster.show(DIRECT)["agent"],
        first,
        "a second hang is blamed on the host"
    );
    assert_has(
        &String::from_utf8_lossy(&output(&["doctor"]).stdout),
        "endpoint acme-main hangs or has recently hung",
    );

    hang(&cluster, Part::WalFlush);
    assert_eq!(cluster.sql(DIRECT, "select count(*) from kept"), "3");

    let pid = cluster.sql(
        DIRECT,
        "select pid from pg_stat_activity where backend_type = 'checkpointer'",
    );
    kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::STOP).unwrap();
    wait_until("the checkpointer to freeze", || {
        fs::read_to_string(format!("/proc/{pid}/stat"))
            .unwrap()
            .contains(") T ")
    });
    let before = hangs(&cluster);
    cluster.refuses(&handover(&[]), "is frozen");
    let forced = cluster.json(&handover(&[&["--force"]])).remove(0);
    assert_has(&forced["ended"].to_string(), "did not stop cleanly");
    assert_eq!(hangs(&cluster), before + 1);
}

#[test]
fn a_bad_configuration_is_refused_or_undone_by_a_handover() {
    let mut cluster = hosted(&Installation::default_15());
    cluster.0.add(&["a2"]);
    wait_until("a2", || cluster.process("a2").health().0 == 200);
    let mut kept = session(
        &cluster,
        DIRECT,
        "create unlogged table t as select 7; create role other login",
    );
    let fails = |options: &[&str], text| cluster.refuses(&handover(&[PATIENT, options]), text);

    let rules = Path::new(&cluster.sql(DIRECT, "show data_directory")).join("pg_hba.conf");
    let valid = fs::read_to_string(&rules).unwrap();
    for (rule, refusal) in [
        ("junk", "error in line 1"),
        ("local all all reject", "needs a `local` rule"),
    ] {
        fs::write(&rules, format!("{rule}\n{valid}")).unwrap();
        fails(&[], refusal);
    }
    fs::write(&rules, valid).unwrap();
    for (holder, setting, refusal) in [
        ("system", "shared_preload_libraries", "is not installed"),
        ("system", "session_preload_libraries", "could not log in again"),
        (
            "role other",
            "session_preload_libraries",
            "could not log in again",
        ),
    ] {
        assert_eq!(
            kept.query(&format!("alter {holder} set {setting} = absent")),
            "C Z"
        );
        fails(&[], refusal);
        kept.query(&format!("alter {holder} reset {setting}"));
    }

    kept.query("alter system set work_mem = '9MB'");
    cluster.update(DIRECT, &["--size=8x1GiB"]);
    for (setting, value, options) in [
        ("ssl", "on", &[][..]),
        // Postgres starts, but admits no role.
        ("db_user_namespace", "on", &[]),
        ("max_connections", "1", &["--to-agent=a2"]),
    ] {
        assert_eq!(
            kept.query(&format!("alter system set {setting} = {value}")),
            "C Z"
        );
        if setting == "db_user_namespace" {
            fails(&["--to-agent=a2"], "a move cannot roll back");
        }
        fails(options, "runs again on agent a1");
        if options.is_empty() {
            // The new size might have been the cause.
            assert_has(&kept.query("show max_worker_processes"), "(8)");
        }
        assert_has(
            &kept.query("select *, current_setting('work_mem') from t"),
            "(7,9MB)",
        );
        assert_has(
            &cluster.show(DIRECT)["notices"].to_string(),
            &format!("undid the changes of {setting} in"),
        );
    }
    // The repair is stored.
    cluster.run(&["endpoint", "restart", DIRECT]);
    assert_eq!(cluster.sql(DIRECT, "table t"), "7");
}
