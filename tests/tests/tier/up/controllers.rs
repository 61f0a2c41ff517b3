//! `lakebed up` with several controllers, and with only its object store left.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use lakebed_pgtest::{free_port, run, temp_dir, wait_until};
use lakebed_tests::{build_dir, lakebed};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{Up, children_of, failed_stop, refused, spoil, up_command};
use crate::disaster::manual::Manual;

#[test]
fn a_local_tier_recovers_from_its_objects_and_grows_to_three() {
    let home = temp_dir();
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let (directory, port) = (home.path().join("tier"), free_port());
    let dir = format!("--dir={}", directory.display());
    let store = format!("--from=file://{}/objects", directory.display());
    let up = Up::start(&directory, port);
    up.sql("create table t as select 7 n");
    up.interrupt();

    let manual = Manual::with(&[("/srv/tier", directory.to_str().unwrap())]);
    let key = fs::read(directory.join("mask.key")).unwrap();
    run(Command::new("cp").args(manual.copy_local.and(&[])));

    // Without its controller's state, it does not get ready.
    fs::remove_dir_all(directory.join("controller")).unwrap();
    let log = home.path().join("log");
    let mut command = up_command(&directory, port);
    let child = command.stderr(fs::File::create(&log).unwrap()).spawn().unwrap();
    let up = Up {
        child,
        connection: String::new(),
    };
    wait_until("up to wait", || {
        fs::read_to_string(&log).unwrap().contains("stays up")
    });
    let error = failed_stop(&directory);
    assert!(error.contains("was not ready yet"), "{error}");
    drop(up);

    run(Command::new("find").args(manual.clear_local.and(&[])));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_until("up to name the command", || {
                fs::read_to_string(directory.with_extension("err"))
                    .unwrap()
                    .contains("lakebed recover --from")
            });
            lakebed(&["recover", &store, &dir, "--without=default"]);
            wait_until("up to wait for its tenant", || {
                fs::read_to_string(directory.with_extension("err"))
                    .unwrap()
                    .contains("not recovered yet")
            });
            lakebed(&manual.recover_local.and(&[]));
        });
        let up = Up::start(&directory, port);
        assert_eq!(up.sql("table t"), "7");
        up.interrupt();
    });
    assert_eq!(fs::read(directory.join("mask.key")).unwrap(), key);

    let mut command = up_command(&directory, port);
    command.arg("--controllers=3");
    let up = Up::run(command, &directory);
    wait_until("three voters", || {
        let status: Value = serde_json::from_str(&lakebed(&["status", "--json", &dir])).unwrap();
        status["controllers"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|member| member["voter"] == true)
            .count()
            == 3
    });
    up.interrupt();
    let up = Up::start(&directory, port);
    lakebed(&["branch", "create", "dev", &dir]);
    assert_eq!(up.sql("table t"), "7");

    let [objects, aside] = [directory.join("objects"), home.path().join("aside")];
    fs::rename(&objects, &aside).unwrap();
    up.sql("create table u as select 9 n");
    // The controller reopens the store for this.
    let error = refused(Command::new(build_dir().join("lakebed")).args(["audit", &dir]));
    assert!(error.contains("directory does not exist"), "{error}");
    let error = failed_stop(&directory);
    assert!(error.contains("the store's directory is gone"), "{error}");
    drop(up);
    for _ in ["missing", "empty"] {
        let error = refused(&mut up_command(&directory, port));
        assert!(error.contains("objects is missing or empty"), "{error}");
        fs::create_dir_all(&objects).unwrap();
    }
    fs::rename(&aside, &objects).unwrap();

    let up = Up::start(&directory, port);
    assert_eq!(up.sql("table u"), "9");
    // Without its configuration, it cannot start again.
    fs::remove_file(directory.join("config/safekeeper-2.toml")).unwrap();
    let children = children_of(up.child.id());
    let (pid, _) = children
        .iter()
        .find(|it| it.1.contains("safekeeper-2.toml"))
        .unwrap();
    kill_process(Pid::from_raw(*pid).unwrap(), Signal::KILL).unwrap();
    wait_until("up to notice", || {
        let log = fs::read_to_string(directory.with_extension("err")).unwrap();
        log.contains("safekeeper-2 exited")
    });
    let error = failed_stop(&directory);
    assert!(error.contains("safekeeper-2 was not running"), "{error}");
    drop(up);

    let up = Up::start(&directory, port);
    spoil(&directory, "epochs/*/tenants/*/wal");
    up.sql("insert into t values (8)");
    let error = failed_stop(&directory);
    assert!(error.contains("may lack the newest WAL"), "{error}");
    let log = fs::read_to_string(directory.with_extension("err")).unwrap();
    let (_, stop) = log.split_once("\nstopping\n").unwrap();
    let is_reported = |line: &str| line.starts_with("error: ") && line.contains("safekeeper");
    assert!(stop.lines().any(is_reported), "{stop}");
}
