//! `deploy/package`, with the program under test. `tests/install` also installs the result in a fresh Debian root.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};

use lakebed_pgtest::{free_port, is_full_run, run, temp_dir};
use lakebed_tests::{build_dir, lakebed};

use crate::up::{Up, sql};

#[test]
fn the_packaged_program_serves_by_itself() {
    let home = temp_dir();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/package");
    // The worker is not run here, and compressing it takes long.
    let worker = if is_full_run() {
        build_dir().join("lakebed-lake")
    } else {
        "/bin/true".into()
    };
    let programs = temp_dir();
    symlink(worker, programs.path().join("lakebed-lake")).expect("a link");
    symlink(build_dir().join("lakebed"), programs.path().join("lakebed")).expect("a link");
    let made = run(Command::new(script)
        .env("LAKEBED_GZIP_LEVEL", "1")
        .arg("--program")
        .arg(programs.path().join("lakebed"))
        .arg(home.path()));
    let (tarball, deb) = made.trim_end().split_once('\n').expect("two paths");
    let unpacked = home.path().join("unpacked");
    run(Command::new("dpkg-deb").args(["--extract", deb]).arg(&unpacked));
    let listing = run(Command::new("tar").args(["-tzf", tarball]));
    for file in [
        "bin/lakebed",
        "bin/lakebed-lake",
        "lib/systemd/system/lakebed-lake.service",
        "lib/systemd/system/lakebed-safekeeper.service",
        "share/doc/lakebed/examples/compute.toml",
        "share/doc/lakebed/deploy/monitoring/alerts.yml",
        "share/doc/lakebed/deploy/monitoring/dashboard.json",
        "share/doc/lakebed/CHANGELOG.md",
        "share/doc/lakebed/docs/runbook.md",
        "share/man/man1/lakebed-branch-create.1.gz",
        "share/bash-completion/completions/lakebed",
    ] {
        let size = fs::metadata(unpacked.join("usr").join(file)).map(|file| file.len());
        assert!(
            size.is_ok_and(|size| size > 100) && listing.contains(file),
            "{file}"
        );
    }

    // Neither --shim nor --pg-bin, and no library next to the program.
    let mut command = Command::new(unpacked.join("usr/bin/lakebed"));
    command.args([
        "up",
        "--safekeepers=1",
        "--shards=1",
        &format!("--pg-port={}", free_port()),
        "--dir",
    ]);
    let mut child = command
        .arg(home.path().join("data"))
        .stdout(Stdio::piped())
        .spawn()
        .expect("lakebed up");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("its output"))
        .read_line(&mut line)
        .expect("a line");
    let connection = line.trim_end().trim_start_matches("connection: ").to_owned();
    let up = Up { child, connection };
    assert_eq!(
        sql(&up.connection, "create table t as select 7 n; select n from t"),
        "7"
    );
    let shim = fs::metadata(home.path().join("data/computes/main/shim.so")).expect("the shim");
    assert_eq!(
        std::os::unix::fs::MetadataExt::mode(&shim) & 0o022,
        0,
        "others can change the shim"
    );

    // As an upgrade of the package does, under a running tier.
    fs::remove_file(unpacked.join("usr/bin/lakebed")).expect("the program");
    let dir = format!("--dir={}", home.path().join("data").display());
    lakebed(&["tenant", "create", "second", &dir]);
    let started = lakebed(&["compute", "start", "second/main", &dir]);
    assert_eq!(sql(started.trim_start_matches("connection: "), "select 1"), "1");
    up.interrupt();
}
