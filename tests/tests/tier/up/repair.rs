//! `lakebed up` keeps running when a setting keeps Postgres from starting, or a client starts it first.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use lakebed_pgtest::{free_port, run, temp_dir, wait_until};
use lakebed_tests::{build_dir, lakebed};

use super::{Up, failed_stop, spoil, up_command};

#[test]
fn main_has_its_port_whoever_starts_it_and_no_limit_stops_up() {
    let home = temp_dir();
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let (directory, port) = (home.path().join("up"), free_port());
    let up = Up::start(&directory, port);
    let connection = up.connection.clone();
    up.interrupt();

    // `up` starts the gateway before main, and blocks on a log that is a FIFO until that has a reader.
    let (log, output) = (directory.join("log/gateway.log"), home.path().join("output"));
    fs::remove_file(&log).unwrap();
    run(Command::new("mkfifo").arg(&log));
    let child = up_command(&directory, port)
        .stdout(File::create(&output).unwrap())
        .spawn()
        .unwrap();
    let mut up = Up { child, connection };
    wait_until("main to wake", || {
        let mut wake = Command::new(build_dir().join("lakebed"));
        wake.args(["endpoint", "start", "main", "--dir"]).arg(&directory);
        wake.output().unwrap().status.success()
    });
    assert_eq!(fs::read_to_string(&output).unwrap(), "");
    let reader = File::open(&log).unwrap();
    wait_until("the connection string", || {
        assert_eq!(up.child.try_wait().unwrap(), None);
        fs::read_to_string(&output).unwrap().contains(&up.connection)
    });
    assert_eq!(up.sql("show port"), port.to_string());

    // Another branch takes the only place for a compute.
    let dir = format!("--dir={}", directory.display());
    let run = |command: &str| lakebed(&Vec::from_iter(command.split(' ').chain([dir.as_str()])));
    for command in [
        "branch create staging",
        "compute stop main",
        "tenant limits default --computes 1",
        "endpoint update staging --idle-timeout none",
    ] {
        run(command);
    }
    up.interrupt();
    drop(reader);
    up = Up {
        child: up_command(&directory, port)
            .stdout(File::create(&output).unwrap())
            .spawn()
            .unwrap(),
        connection: String::new(),
    };
    wait_until("staging to start", || {
        let shown = Command::new(build_dir().join("lakebed"))
            .args(["endpoint", "show", "staging", &dir])
            .output();
        String::from_utf8_lossy(&shown.unwrap().stdout).contains("state: running")
    });
    let _reader = File::open(&log).unwrap();
    wait_until("the connection string", || {
        assert_eq!(up.child.try_wait().unwrap(), None);
        fs::read_to_string(&output).unwrap().contains("postgresql://")
    });
    assert!(
        run("tenant limits default")
            .trim_end()
            .ends_with("running: staging")
    );
    up.interrupt();
}

#[test]
fn a_bad_setting_is_repaired_while_up_runs() {
    let home = temp_dir();
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let (directory, log, port) = (home.path().join("up"), home.path().join("log"), free_port());
    let up = Up::start(&directory, port);
    up.sql("alter system set shared_preload_libraries = 'missing'");
    up.sql("alter system set archive_mode = on");
    let connection = up.connection.clone();
    up.interrupt();

    let child = up_command(&directory, port)
        .stderr(File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let up = Up { child, connection };
    wait_until("Postgres's error", || {
        fs::read_to_string(&log)
            .unwrap()
            .contains("FATAL:  could not access file \"missing\"")
    });
    let dir = format!("--dir={}", directory.display());
    lakebed(&["config", "unset", "main", "shared_preload_libraries", &dir]);
    let started = lakebed(&["compute", "start", "main", "--json", &dir]);
    assert!(
        started.contains("archive_mode = 'on' (postgresql.auto.conf:4) is not applied"),
        "{started}"
    );
    assert_eq!(up.sql("select 1"), "1");

    // Its stop is checked like that of a tier that has started by itself.
    spoil(&directory, "control");
    lakebed(&["branch", "create", "late", &dir]);
    let error = failed_stop(&directory);
    assert!(error.contains("may lack the newest branches"), "{error}");
}
