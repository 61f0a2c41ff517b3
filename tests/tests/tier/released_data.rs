//! A data directory written by a released version is served, written to and served again.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use lakebed_pgtest::{Installation, free_port, run, temp_dir};
use lakebed_tests::lakebed;
use serde_json::Value;

use crate::up::{Up, sql, up_command};

const DIGEST: &str = "select count(*), md5(string_agg(orders::text, ',' order by id)) from orders";
const MAIN: &str = "5000|2c5458923421d9683d58a8873d215d06";
const CHILD: &str = "2500|c44fb8c74359d8adccefcffb88a78e2e";
/// The branches `main`, `child` and `mistake` of the later releases.
const RESTORED: &str = "5000|b236c3f2aa29a3362d4d512c0d3470f9";
const RENAMED: &str = "2500|6918de5954ca8db574b66d0bc75616ce";
const BACKUP: &str = "10|7030caf6aafce81e785a141b2417b089";

fn json(dir: &str, command: &[&str]) -> Value {
    serde_json::from_str(&lakebed(&[command, &["--json", dir]].concat())).unwrap()
}

fn query(dir: &str, branch: &str, statement: &str) -> String {
    sql(
        json(dir, &["compute", "start", branch])["connection"]
            .as_str()
            .unwrap(),
        statement,
    )
}

fn unpack(release: &str, directory: &Path) {
    fs::create_dir_all(directory).unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/data-{release}.tar.xz"));
    run(Command::new("tar").arg("-xf").arg(archive).current_dir(directory));
    replace_ports(directory);
}

/// The recorded ports may belong to other processes, which the nodes must not contact. The digits are replaced in place, so
/// that no file passes through the current encoders.
fn replace_ports(directory: &Path) {
    let layout = fs::read_to_string(directory.join("lakebed.json")).unwrap();
    let ports: Vec<_> = layout
        .split(|c: char| !c.is_ascii_digit())
        .filter(|number| number.len() == 5)
        .map(|old| (old, free_port()))
        .collect();
    for (name, before) in [
        ("lakebed.json", " "),
        ("pageserver-1/attachments.json", "127.0.0.1:"),
        ("pageserver-2/attachments.json", "127.0.0.1:"),
        ("controller/raft/log", "127.0.0.1:"),
    ] {
        let stored = fs::read(directory.join(name)).unwrap();
        let mut bytes = stored.clone();
        for (old, new) in &ports {
            let (old, new) = (format!("{before}{old}"), format!("{before}{new}"));
            for at in (0..stored.len()).filter(|at| stored[*at..].starts_with(old.as_bytes())) {
                bytes[at..at + old.len()].copy_from_slice(new.as_bytes());
            }
        }
        if name == "controller/raft/log" {
            update_checksums(&mut bytes[16..]);
        }
        fs::write(directory.join(name), bytes).unwrap();
    }
}

/// Raft log frames of version 1: length, checksum, payload.
fn update_checksums(mut frames: &mut [u8]) {
    while let Some(length) = frames.first_chunk().copied() {
        let (frame, rest) = frames.split_at_mut(8 + u32::from_le_bytes(length) as usize);
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&length), &frame[8..]);
        frame[4..8].copy_from_slice(&checksum.to_le_bytes());
        frames = rest;
    }
}

#[test]
fn the_data_directory_of_42762df_is_served() {
    let home = temp_dir();
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let (directory, port) = (home.path().join("up"), free_port());
    unpack("42762df", &directory);
    lakebed(&[
        "scrub",
        "--deep",
        &format!("file://{}/objects", directory.display()),
    ]);

    let up = Up::start(&directory, port);
    let dir = format!("--dir={}", directory.display());
    let child: Value =
        serde_json::from_str(&lakebed(&["--json", "compute", "start", "child", &dir])).unwrap();
    for (connection, digest) in [
        (up.connection.as_str(), MAIN),
        (child["connection"].as_str().unwrap(), CHILD),
    ] {
        assert_eq!(sql(connection, DIGEST), digest);
        assert_eq!(sql(connection, "show work_mem"), "7MB");
        // A branch that ran before isolation existed stays active.
        assert_eq!(sql(connection, "show max_logical_replication_workers"), "4");
        let second = format!("{}/second", connection.rsplit_once('/').unwrap().0);
        assert_eq!(sql(&second, "select current_database()"), "second");
    }
    sql(&up.connection, "create table later as table orders");
    up.interrupt();

    // Without the local layers, old and new data come from object storage.
    for pageserver in ["pageserver-1", "pageserver-2"] {
        fs::remove_dir_all(directory.join(pageserver).join("shards")).unwrap();
    }
    let up = Up::start(&directory, port);
    assert_eq!(sql(&up.connection, DIGEST), MAIN);
    assert_eq!(sql(&up.connection, &DIGEST.replace("orders", "later")), MAIN);
    up.interrupt();

    // The upgrade has added a backup of the state, so its objects alone bring both branches back.
    let store = format!("--from=file://{}/objects", directory.display());
    let pg_bin = format!("--pg-bin={}", Installation::default_15().bin_dir.display());
    let report: Value = serde_json::from_str(&lakebed(&["drill", "--json", &store, &pg_bin])).unwrap();
    let rows = [0, 1].map(|at| report["checks"][at]["rows"].as_u64().unwrap());
    assert!(rows[0] >= 2500 && rows[1] >= 5000, "{report}");
}

#[test]
fn objects_that_42762df_stored_outside_the_directory_are_found() {
    let home = temp_dir();
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let directory = home.path().join("C#/up");
    unpack("42762df", &directory);
    fs::rename(directory.join("objects"), home.path().join("C")).unwrap();
    for _ in 0..2 {
        let up = Up::start(&directory, free_port());
        assert_eq!(sql(&up.connection, DIGEST), MAIN);
        up.interrupt();
    }
}

/// `main` was restored and `mistake` is its backup, `child` was renamed from `fix`, and `newer` is an upgrade to Postgres 18.
#[test]
fn the_data_directory_of_4170961_is_served_with_its_records() {
    let home = temp_dir();
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let directory = home.path().join("up");
    unpack("4170961", &directory);
    let start = || {
        let mut command = up_command(&directory, free_port());
        command.env(
            "PATH",
            format!("{}:/usr/bin:/bin", Installation::need(18, 7).bin_dir.display()),
        );
        Up::run(command, &directory)
    };
    let dir = format!("--dir={}", directory.display());

    let up = start();
    assert_eq!(sql(&up.connection, DIGEST), RESTORED);
    assert_eq!(query(&dir, "child", DIGEST), RENAMED);
    assert_eq!(query(&dir, "child", "show work_mem"), "7MB");
    assert_eq!(query(&dir, "mistake", DIGEST), BACKUP);
    // This writes format 9. Only a record says that the source of `child` is `main`: its parent is `mistake`.
    lakebed(&["branch", "reset", "child", &dir]);
    up.interrupt();

    let up = start();
    assert_eq!(query(&dir, "child", DIGEST), RESTORED);
    assert_eq!(query(&dir, "newer", DIGEST), RESTORED);
    assert!(query(&dir, "newer", "show server_version").starts_with("18"));
    assert!(lakebed(&["endpoint", "show", "fix", &dir]).contains("child"));
    assert!(lakebed(&["snapshot", "list", "main", &dir]).contains("launch"));
    assert!(lakebed(&["snapshot", "schedule", "main", &dir]).contains("12"));
    up.interrupt();
}

#[test]
fn the_data_directory_of_eb0d878d_is_served_with_its_tables() {
    // A default disk limit needs format 10.
    serve_with_tables("eb0d878d", "--local-disk=5GiB", |_, limits| {
        assert_eq!(limits["local_disk_bytes"], 5_u64 << 30);
    });
}

#[test]
fn the_data_directory_of_ee1b79c0_is_served_with_its_standby() {
    // A default size needs format 11.
    serve_with_tables("ee1b79c0", "--size=2x8GiB", |dir, limits| {
        assert_eq!(limits["size"], "2x8GiB");
        assert_eq!(json(dir, &["endpoint", "show", "orphan"])["standby"], true);
    });
}

/// The directory is like that of 4170961, without `newer`. The parent of `orphan` was purged, and the tenant and `main` have limits.
/// `new_limit` makes the controller write a format that the release did not have. `check` gets the tenant's limits after a restart.
fn serve_with_tables(release: &str, new_limit: &str, check: impl FnOnce(&str, &Value)) {
    const ORPHAN: &str = "700|b88b8e928d273b509df9a4a99fdfc2df";
    let home = temp_dir();
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let directory = home.path().join("up");
    unpack(release, &directory);
    let dir = format!("--dir={}", directory.display());

    let up = Up::start(&directory, free_port());
    assert_eq!(query(&dir, "child", DIGEST), RENAMED);
    assert_eq!(query(&dir, "mistake", DIGEST), BACKUP);
    sql(&up.connection, "create table later as table orders");
    lakebed(&["tenant", "limits", "default", new_limit, &dir]);
    up.interrupt();

    for pageserver in ["pageserver-1", "pageserver-2"] {
        fs::remove_dir_all(directory.join(pageserver).join("shards")).unwrap();
    }
    let up = Up::start(&directory, free_port());
    assert_eq!(sql(&up.connection, DIGEST), RESTORED);
    assert_eq!(sql(&up.connection, &DIGEST.replace("orders", "later")), RESTORED);
    assert_eq!(query(&dir, "orphan", DIGEST), ORPHAN);
    let limits = json(&dir, &["tenant", "limits", "default"]);
    assert_eq!(limits["branches"], 37);
    check(&dir, &limits);
    let endpoint = json(&dir, &["endpoint", "show", "main"]);
    let options =
        ["pool_size", "local_disk_bytes", "hang_timeout_seconds"].map(|name| endpoint[name].as_u64());
    assert_eq!(options, [7, 3 << 30, 44].map(Some));
    assert!(lakebed(&["snapshot", "list", "main", &dir]).contains("launch"));
    up.interrupt();
}
