//! Habits from stock Postgres, and typing errors, must not cost data or a running compute.

use std::process::Command;

use lakebed_pgtest::program;
use lakebed_tests::{Shape, Tier, build_dir};

use crate::settings::append;

fn small() -> Tier {
    Tier::start(&Shape {
        safekeepers: 1,
        shards: 1,
        ..Shape::default()
    })
}

/// Whether the command succeeded, and its standard error.
fn attempt(arguments: &[&str]) -> (bool, String) {
    let output = Command::new(build_dir().join("lakebed"))
        .args(arguments)
        .output()
        .expect("lakebed");
    (
        output.status.success(),
        String::from_utf8_lossy(&output.stderr).into_owned(),
    )
}

#[test]
fn the_data_directory_of_a_compute_is_neither_started_nor_imported() {
    let tier = small();
    let mut compute = tier.compute_with("main", "first", &["--keep-scratch"]);
    compute.sql(&["create table t as select generate_series(1, 1000) n"]);
    let (data, log) = (compute.data_dir(), tier.home().join("restart.log"));
    let mut restart = program("pg_ctl");
    restart
        .current_dir("/")
        .arg("restart")
        .arg("-D")
        .arg(&data)
        .arg("-l")
        .arg(&log);
    let restarted = restart.output().expect("pg_ctl").status.success();
    if restarted {
        lakebed_pgtest::run(program("pg_ctl").current_dir("/").args(["stop", "-D"]).arg(&data));
    }
    let log = std::fs::read_to_string(log).expect("the log of the restart");
    assert!(!restarted && log.contains("backup_label"), "{log}");
    assert!(!compute.sidecar.wait().success());
    assert!(
        compute.sidecar.log().contains("start the compute again"),
        "{}",
        compute.sidecar.log()
    );
    let refused = tier.refused_client(&["tenant", "create", "copy", &format!("--from={}", data.display())]);
    assert!(refused.contains("cache of a Lakebed compute"), "{refused}");
    assert_eq!(
        tier.compute("main", "first").sql(&["select count(*) from t"]),
        "1000"
    );
}

#[test]
fn a_compute_whose_port_is_taken_does_not_fence_the_running_one() {
    let tier = small();
    let compute = tier.compute("main", "first");
    let (port, directory) = (compute.port.to_string(), tier.home().join("second"));
    let directory = directory.to_str().expect("a path");
    let (started, said) = attempt(&[
        "compute",
        "--connect",
        &tier.connect("main"),
        "--dir",
        directory,
        "--pg-port",
        &port,
    ]);
    assert!(
        !started && said.contains(&format!("port {port} is in use")),
        "{said}"
    );
    compute.sql(&["create table still_writable ()"]);
    compute.stop();
}

#[test]
fn a_wrong_controller_port_is_named_as_a_possible_cause() {
    let tier = small();
    let compute = tier.compute("main", "first");
    let nodes = &tier.status("controller")["state"]["nodes"];
    let safekeeper = nodes["1"]["address"].as_str().expect("an address").to_owned();
    for address in [safekeeper, format!("127.0.0.1:{}", compute.port)] {
        let (listed, said) = attempt(&[
            "branch",
            "list",
            "--connect",
            &format!("lakebed://{address}/test"),
        ]);
        assert!(!listed && said.contains("check the address"), "{address}: {said}");
    }
    let (shown, said) = attempt(&["status", "--connect", &format!("lakebed://{}", tier.controller())]);
    assert!(shown, "{said}");
}

#[test]
fn a_restore_reports_what_it_rewinds_besides_the_data() {
    let tier = small();
    let tierwide = format!("--connect=lakebed://{}", tier.controller());
    let (created, said) = attempt(&["branch", "create", "test/ci", "--ttl=1h", &tierwide]);
    assert!(created, "{said}");
    let compute = tier.compute("ci", "ci");
    let before = compute.sql(&["create table a ()", "select pg_current_wal_flush_lsn()"]);
    compute.sql(&["create table b ()"]);
    tier.client(&["branch", "create", "ingested", "--from=test/ci"]);
    append(
        &compute.data_dir(),
        "pg_hba.conf",
        "host all eve 127.0.0.1/32 reject",
    );
    compute.stop();
    let (restored, said) = attempt(&["restore", "test/ci", "--at", &before, &tierwide]);
    assert!(
        restored && said.contains("pg_hba.conf") && said.contains("ci still expires"),
        "{said}"
    );
    assert!(!said.contains("pg_ident.conf"), "{said}");
}

#[test]
fn a_controller_that_cannot_listen_founds_no_group() {
    let (home, taken) = (
        lakebed_pgtest::temp_dir(),
        std::net::TcpListener::bind("127.0.0.1:0").unwrap(),
    );
    let (file, data) = (home.path().join("controller.toml"), home.path().join("data"));
    let listen = taken.local_addr().unwrap();
    std::fs::write(
        &file,
        format!(
            "[controller]\nnode_id = 1\nlisten = '{listen}'\ndata_dir = '{}'\n",
            data.display()
        ),
    )
    .unwrap();
    let (started, error) = attempt(&["controller", "--config", file.to_str().unwrap()]);
    assert!(!started && error.contains("cannot listen"), "{error}");
    assert!(!data.exists());
}
