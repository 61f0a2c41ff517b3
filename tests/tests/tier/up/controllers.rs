//! `lakebed up` with several controllers, and with only its object store left.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use lakebed_pgtest::{free_port, run, temp_dir, wait_until};
use lakebed_tests::{build_dir, lakebed};
use serde_json::Value;

use super::{Up, refused, up_command};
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

    // A file, where the store needs a directory.
    let spoil = |pattern: &str| {
        let script = format!(
            r#"for path in "$0"/objects/{pattern}; do
                mv "$path" "$0.$((n += 1))" || exit 1
                until [ -f "$path" ]; do rm -rf "$path"; touch "$path"; done
            done"#
        );
        run(Command::new("sh").args(["-c", &script]).arg(&directory));
    };
    let down = || refused(Command::new(build_dir().join("lakebed")).args(["down", &dir]));
    spoil("control");
    lakebed(&["branch", "create", "late", &dir]);
    let error = down();
    assert!(error.contains("may lack the newest branches"), "{error}");
    drop(up);
    let control = directory.join("objects/control");
    fs::remove_file(&control).unwrap();
    fs::rename(directory.with_extension("1"), control).unwrap();

    let up = Up::start(&directory, port);
    spoil("epochs/*/tenants/*/wal");
    up.sql("insert into t values (8)");
    let error = down();
    assert!(error.contains("may lack the newest WAL"), "{error}");
    let log = fs::read_to_string(directory.with_extension("err")).unwrap();
    let (_, stop) = log.split_once("\nstopping\n").unwrap();
    let is_reported = |line: &str| line.starts_with("error: ") && line.contains("safekeeper");
    assert!(stop.lines().any(is_reported), "{stop}");
}
