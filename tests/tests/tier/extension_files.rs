//! Files in the data directory that are not Postgres's own, through stops, crashes, branches and replicas.

use std::fs;
use std::os::unix::fs::MetadataExt;

use lakebed_pgtest::{Cluster, wait_until};
use lakebed_tests::{Compute, Shape, Tier};

/// Runs a command in the data directory, as the user of Postgres.
fn shell(compute: &Compute, command: &str) {
    compute.sql(&[&format!(
        "copy (select where false) to program $$set -e; {command}$$"
    )]);
}

fn read(compute: &Compute, path: &str) -> String {
    compute.sql(&[&format!(
        "select coalesce(pg_read_file('{path}', 0, 9, true), 'absent')"
    )])
}

#[track_caller]
fn assert_notice(compute: &Compute, parts: &[&str]) {
    let notices = compute.status()["notices"].clone();
    let mut all = notices
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|notice| notice.as_str());
    assert!(
        all.any(|notice| parts.iter().all(|part| notice.contains(part))),
        "no {parts:?} in {notices:#}"
    );
}

/// Its branch has an imported file that exceeds the limits.
fn start_tier() -> Tier {
    let source = Cluster::init();
    fs::write(source.data_dir().join("imported"), vec![b'i'; 9 << 20]).unwrap();
    let shape = Shape {
        safekeepers: 1,
        ..Shape::default()
    };
    Tier::start_from(&shape, Some(&source.data_dir()))
}

#[test]
fn they_are_kept_or_reported() {
    let tier = start_tier();
    let restart = |compute: Compute| {
        compute.stop();
        tier.compute("main", "main")
    };
    let compute = tier.compute("main", "main");
    shell(&compute, "mkdir ../space");
    let in_tablespace = compute.sql(&[
        &format!(
            "create tablespace space location '{}/space'",
            compute.directory().display()
        ),
        "create table t () tablespace space",
        "create database d oid 50000 strategy file_copy",
        "select pg_relation_filepath('t') || '.own'",
    ]);
    let paths = [
        "top",
        "own/deep/file",
        "global/own",
        "pg_stat/own.stat",
        "base/50000/own",
        &in_tablespace,
    ];
    shell(
        &compute,
        &format!(
            "mkdir -p own/deep spool; printf 1 | tee {}; chmod +x top",
            paths.join(" ")
        ),
    );
    shell(
        &compute,
        "truncate -s 9M large; ln -s ../postgres.log link; ln -s .. up; mkfifo pipe; touch standby.signal origin:1",
    );

    let compute = restart(compute);
    assert_eq!(paths.map(|path| read(&compute, path)), ["1"; 6]);
    shell(
        &compute,
        "test -d spool; test -x top; test ! -x global/own; test -s imported",
    );
    for path in ["large", "link", "up", "pipe", "standby.signal", "origin:1"] {
        assert_eq!(read(&compute, path), "absent");
        assert_notice(&compute, &["were not kept", &format!("{path:?}")]);
    }
    tier.client(&["branch", "create", "before"]);
    compute.sql(&["drop database d"]);
    shell(
        &compute,
        "printf 2 >global/own; rm -r imported top own spool pg_stat/own.stat; mkdir top; printf 2 | tee own top/file",
    );

    let compute = restart(compute);
    assert_eq!(
        ["global/own", "own", "top/file"].map(|path| read(&compute, path)),
        ["2"; 3]
    );
    shell(
        &compute,
        "for path in imported spool pg_stat/own.stat base/50000; do test ! -e $path; done",
    );
    assert_eq!(compute.status()["notices"].to_string(), "[]");
    assert_eq!(read(&tier.compute("before", "before"), "global/own"), "1");

    let replica = tier.compute_with("main", "replica", &["--replica"]);
    assert_eq!(read(&replica, "own"), "2");
    shell(&replica, "printf 9 >own");
    let log = replica.directory().join("postgres.log");
    replica.stop();
    assert!(
        fs::read_to_string(log)
            .unwrap()
            .contains("when it stops: \"own\"")
    );

    shell(&compute, "rm top/file; printf 3 >late");
    wait_until("a store while Postgres runs", || {
        compute.sidecar.log().contains("\"late\"")
    });
    compute.kill();
    let compute = tier.compute("main", "main");
    assert_eq!(
        ["late", "own", "top/file"].map(|path| read(&compute, path)),
        ["3", "2", "absent"]
    );
    assert_notice(&compute, &["may lack their latest changes", "late"]);
}

#[test]
fn earlier_contents_do_not_return_unless_postgres_needs_them() {
    let tier = start_tier();
    let compute = tier.compute("main", "main");
    compute.sql(&["alter system set logging_collector = on"]);
    shell(
        &compute,
        "mkdir k; printf '#' | tee k/a.conf d.conf huge.key large.key link.key run.key used.conf",
    );
    shell(
        &compute,
        "chmod +x run.key; echo \"include 'used.conf'\" >>postgresql.conf",
    );
    compute.stop();

    let compute = tier.compute("main", "main");
    for command in [
        "rm -r k d.conf; mkdir d.conf; printf new | tee k d.conf/a",
        "truncate -s 9M huge.key; yes n | tr -d '[:space:]' | head -c 2M >large.key",
        "ln -sf run.key link.key; ln -sf run.key used.conf",
        "mkdir ext log/sub; touch ext/pg_internal.init pg_logical/mappings/mine log/ext.dat log/sub/x",
    ] {
        shell(&compute, command);
    }
    compute.stop();

    let compute = tier.compute("main", "main");
    assert_eq!(
        ["k", "d.conf/a", "huge.key", "link.key", "large.key", "used.conf"].map(|path| read(&compute, path)),
        ["new", "new", "absent", "absent", "nnnnnnnnn", "#"]
    );
    shell(&compute, "test -x run.key");
    assert_notice(
        &compute,
        &[
            "were not kept",
            "huge.key",
            "link.key",
            "ext/pg_internal.init",
            "mappings/mine",
            "log/ext.dat",
            "log/sub",
        ],
    );
    assert!(!compute.status()["notices"].to_string().contains("log/postgresql"));

    let replica = tier.compute_with("main", "replica", &["--replica"]);
    shell(&replica, "printf 9 >run.key");
    let log = replica.directory().join("postgres.log");
    replica.stop();
    let log = fs::read_to_string(log).unwrap();
    assert!(log.contains("when it stops: \"run.key\"\n"), "{log}");
}

#[test]
fn a_failed_store_is_reported_by_the_next_start() {
    let tier = start_tier();
    let compute = tier.compute("main", "main");
    // The store refuses this link at once. An outage would take 30 seconds.
    shell(&compute, "cd ..; mv data moved; ln -s moved data");
    let home = compute.directory().to_owned();
    compute.stop();
    fs::remove_dir_all(home.join("moved")).unwrap();
    let compute = tier.compute("main", "main");
    assert_notice(&compute, &["the last stop", "could not store"]);
    compute.stop();
    assert_eq!(tier.compute("main", "main").status()["notices"].to_string(), "[]");
}

#[test]
fn a_restart_is_not_misled_by_times_owners_links_or_tablespaces() {
    let tier = start_tier();
    let compute = tier.compute("main", "main");
    let home = compute.directory().to_owned();
    let (data, log) = (home.join("data"), home.join("postgres.log"));
    shell(
        &compute,
        "touch imported; chmod +x imported; mkdir -p space run log/link/new ../log; mkfifo run/pipe",
    );
    compute.sql(&[
        &format!("create tablespace space location '{}/space'", data.display()),
        "create table t tablespace space as select 7",
        "alter system set logging_collector = on",
    ]);
    // If the sidecar is root, Postgres cannot write here.
    let foreign = home.with_file_name("foreign");
    fs::create_dir(&foreign).unwrap();
    shell(&compute, &format!("ln -s {} ../log/link", foreign.display()));
    compute.stop();
    // As an earlier release left it.
    fs::remove_file(&log).unwrap();
    fs::write(&log, "").unwrap();

    let compute = tier.compute("main", "main");
    assert_eq!(compute.sql(&["table t"]), "7");
    let [of_data, of_log, of_foreign] = [&data, &log, &foreign].map(|path| path.metadata().unwrap().uid());
    let imported = data.join("imported").metadata();
    let checks = [
        (
            "imported file",
            imported.is_ok_and(|status| status.mode() & 0o100 != 0),
        ),
        ("no copy of the table", fs::remove_dir(data.join("space")).is_ok()),
        ("directory of a pipe", data.join("run").is_dir()),
        ("link", foreign.join("new").exists() == (of_foreign == of_data)),
        ("owner of the log", of_log == of_data),
    ];
    assert!(checks.iter().all(|(_, holds)| *holds), "{checks:?}");
}
