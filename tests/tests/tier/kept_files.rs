//! Files that outlast a clean stop: what a compute adopts, and when an agent deletes them.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use lakebed_pgtest::{Installation, SmallDisk, free_port, run, temp_dir, wait_long, wait_until};
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::{Compute, KEPT_FILES_VARIABLE, lakebed, sandbox};
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate, syncfs};

use crate::endpoints::Hosted;
use crate::prewarm::metric;
use crate::security::neighbours::in_prepared_sandbox;
use crate::up::{Up, sql, up_command};

/// 1,000 pages.
const CREATE: &str =
    "create table t with (fillfactor = 10) as select 1 n, repeat('x', 900) from generate_series(1, 1000)";
const BOOT_ID: &str = "/run/boot_id";
const SUM: &str = "select sum(n) from t";

/// The directories of kept files in an agent's `data_dir`.
pub fn sets(data_dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data_dir.join("computes/+kept+files"))
        .into_iter()
        .flatten()
        .flatten();
    entries
        .map(|entry| entry.path())
        .filter(|path| path.join("record").exists())
        .collect()
}

/// The worst that a power cut can do: all metadata has reached the disk, and no page has.
pub fn lose_writes(set: &Path) {
    for entry in fs::read_dir(set)
        .unwrap()
        .flatten()
        .filter(|entry| entry.file_name() != "record")
    {
        let (status, file) = (entry.metadata().unwrap(), File::create(entry.path()).unwrap());
        file.set_len(status.len()).unwrap();
        file.set_modified(status.modified().unwrap()).unwrap();
    }
}

/// Runs the calling test in a sandbox with a boot ID of its own. It gets the first of 16 user IDs.
pub fn on_own_host(test: impl FnOnce(u32)) {
    let prepare = || {
        reboot();
        run(Command::new("mount").args(["--bind", BOOT_ID, "/proc/sys/kernel/random/boot_id"]));
    };
    in_prepared_sandbox(prepare, test);
}

/// Changes that boot ID.
pub fn reboot() {
    assert!(sandbox::is_inside());
    fs::write(BOOT_ID, rand::random::<u64>().to_string()).unwrap();
}

fn settings() -> Settings {
    Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        ..Settings::default()
    }
}

fn storage() -> Deployment {
    let cluster = Deployment::start(settings(), &["s1", "p101"]);
    cluster.create_tenant("acme", 1);
    cluster
}

fn hosted() -> Deployment {
    let agent = format!(
        "pg_bin = '{}'\nkept_files_bytes = '1GiB'",
        Installation::default_15().bin_dir.display()
    );
    let gateway = "trust_loopback = true".to_owned();
    Hosted::on(Deployment::start(
        Settings {
            agent,
            gateway,
            ..settings()
        },
        &["s1", "p101", "g1", "a1"],
    ))
    .0
}

fn start(cluster: &Deployment, branch: &str, more: &[&str]) -> Compute {
    let connect = cluster.connect(&format!("acme/{branch}"));
    let more = [more, &["--set=autovacuum=off"]].concat();
    Compute::start_keeping_files(
        &cluster.settings.postgres,
        &connect,
        &cluster.path("compute"),
        &more,
    )
}

#[test]
fn unopened_files_stay_until_they_are_replaced_or_evicted() {
    let cluster = storage();
    let restart = |compute: Compute, more: &[&str]| {
        compute.stop();
        start(&cluster, "main", more)
    };
    let compute = start(&cluster, "main", &[]);
    compute.sql(&[
        CREATE,
        "create database copy template postgres oid 50000",
        "update t set n = 2 where ctid < '(10,0)'",
    ]);

    // The new database's files have the same names and sizes.
    let compute = restart(compute, &[]);
    compute.sql(&[
        "drop database copy",
        "create database copy template postgres oid 50000",
    ]);
    let compute = restart(restart(compute, &[]), &[]);
    assert_eq!(compute.sql(&[SUM, r"\c copy", SUM]), "1010\n1010");
    let [adopted, fetched] =
        ["pages_adopted_total", "pages_received_total"].map(|name| metric(&compute, name));
    assert!(
        adopted >= 2000 && fetched < 200,
        "{adopted} adopted, {fetched} fetched"
    );

    let compute = restart(compute, &["--local-cache=4MiB"]);
    compute.sql(&["update t set n = n + 1", "checkpoint"]);
    wait_until("eviction", || {
        let status = compute.status();
        status["kept_files"]["unopened_bytes"] == 0 && status["local_cache"]["bytes"].as_u64() < Some(5 << 20)
    });
    assert_eq!(restart(compute, &[]).sql(&[SUM, r"\c copy", SUM]), "2010\n1010");
}

#[test]
fn a_compute_says_why_it_discards_files() {
    on_own_host(|_| {
        let cluster = storage();
        let kept = cluster.path("compute/kept");
        let discards = |compute: Compute, reason: &str, sum: &str| {
            assert_eq!(compute.sql(&[SUM]), sum);
            let status = compute.status()["kept_files"].to_string();
            assert!(
                status.contains(reason) && compute.sidecar.log().contains(reason),
                "{status}"
            );
            compute.stop();
        };
        let compute = start(&cluster, "main", &[]);
        compute.sql(&[CREATE]);
        compute.stop();

        lose_writes(&kept);
        reboot();
        discards(start(&cluster, "main", &[]), "rebooted", "1000");

        let elsewhere = cluster.compute("acme/main");
        elsewhere.sql(&["update t set n = 2"]);
        elsewhere.stop();
        discards(start(&cluster, "main", &[]), "has changed", "2000");

        cluster.run(&["branch", "create", "acme/child"]);
        discards(start(&cluster, "child", &[]), "another timeline", "2000");
        discards(start(&cluster, "child", &["--replica"]), "replica", "2000");
        assert!(!kept.exists());

        // A compute that was fenced while it was frozen keeps nothing.
        let frozen = start(&cluster, "main", &[]);
        frozen.sidecar.pause();
        cluster.compute("acme/main").stop();
        frozen.sidecar.resume();
        frozen.sidecar.stop();
        assert!(!kept.exists());
    });
}

#[test]
fn an_agent_deletes_the_files_of_deleted_branches_and_revoked_keys() {
    let mut cluster = hosted();
    let (key, directory) = (cluster.path("key"), cluster.path("a1"));
    let option = format!(
        "--encryption-key={}",
        lakebed(&["key", "generate", key.to_str().unwrap()])
    );
    cluster.create_tenant_with("secret", &cluster.settings.postgres, &[&option, "--shards=1"]);
    cluster.run(&["branch", "create", "acme/dev"]);
    let keep = |cluster: &Deployment, endpoint| {
        let before = sets(&directory);
        cluster.run(&["endpoint", "start", endpoint]);
        cluster.run(&["endpoint", "suspend", endpoint, "--force"]);
        sets(&directory)
            .into_iter()
            .find(|set| !before.contains(set))
            .expect(endpoint)
    };
    let [main, dev, secret] =
        ["acme-main", "acme-dev", "secret-main"].map(|endpoint| keep(&cluster, endpoint));
    wait_until("the metric", || {
        cluster
            .process("a1")
            .metrics()
            .contains("lakebed_agent_kept_branches 3")
    });

    cluster.stop("a1");
    assert!(main.exists() && dev.exists() && !secret.exists());
    cluster.run(&["branch", "delete", "acme/dev"]);
    cluster.add(&["a1"]);
    wait_until("the deleted branch's files to go", || !dev.exists());

    keep(&cluster, "secret-main");
    fs::remove_file(key).unwrap();
    wait_until("the revocation", || {
        cluster
            .process("a1")
            .log()
            .contains("the tenant's key is revoked")
    });
    assert!(!secret.exists());
}

/// Makes the kernel fail to write the first block of a file, as on a full thin volume. The block then reads as zeros.
fn fail_write(volume: &SmallDisk, image: &Path, path: &Path) {
    let [image, file] = [image, path].map(|path| File::options().read(true).write(true).open(path).unwrap());
    let modified = file.metadata().unwrap().modified().unwrap();
    let extents = run(Command::new("filefrag").args(["-es", "-b4096"]).arg(path));
    let first = extents
        .lines()
        .find(|line| line.trim().starts_with("0:"))
        .unwrap();
    let physical = first.split(':').nth(2).and_then(|range| range.split("..").next());
    let offset = physical.unwrap().trim().parse::<u64>().unwrap() * 4096;
    fallocate(
        &image,
        FallocateFlags::empty(),
        0,
        image.metadata().unwrap().len(),
    )
    .unwrap();
    fallocate(
        &image,
        FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
        offset,
        4096,
    )
    .unwrap();
    volume.fill();
    file.write_all_at(&[0; 4096], 0).unwrap();
    syncfs(&file).unwrap_err();
    volume.make_room();
    file.set_modified(modified).unwrap();
    fadvise(&file, 0, None, Advice::DontNeed).unwrap();
}

#[test]
fn pages_are_fetched_again_after_the_disk_has_lost_a_write() {
    let home = temp_dir();
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let path = |name: &str| home.path().join("volume").join(name);
    let volume = SmallDisk::mount(&path(""), 513 << 20);
    let _disk = SmallDisk::ext4(&path("disk"), 512 << 20);
    // The kernel would otherwise punch holes in the image, to clear the inode tables.
    run(Command::new("mount")
        .arg("-oremount,noinit_itable")
        .arg(path("disk")));
    let agent = format!(
        "pg_bin = '{}'\nkept_files_bytes = '1GiB'",
        Installation::default_15().bin_dir.display()
    );
    let mut cluster = Deployment::start(Settings { agent, ..settings() }, &["s1", "p101", "g1"]);
    fs::create_dir(path("disk/a1")).unwrap();
    std::os::unix::fs::symlink(path("disk/a1"), cluster.path("a1")).unwrap();
    cluster.add(&["a1"]);
    let cluster = Hosted::on(cluster);
    let query = |statement| cluster.sql("acme-main", statement);
    query(CREATE);
    cluster.run(&["endpoint", "suspend", "acme-main", "--force"]);
    let files = fs::read_dir(&sets(&path("disk/a1"))[0]).unwrap().flatten();
    let table = files.max_by_key(|file| file.metadata().unwrap().len()).unwrap();
    fail_write(&volume, &path("disk.ext4"), &table.path());
    assert_eq!(query(SUM), "1000");

    let table = query("select current_setting('data_directory') || '/' || pg_relation_filepath('t')");
    let mut session = cluster.client("acme-main");
    fail_write(&volume, &path("disk.ext4"), Path::new(&table));
    wait_long("the agent's sync", Duration::from_secs(150), || {
        session.batch_execute("select").is_err()
    });
    assert!(cluster.process("a1").log().contains("disk has lost a write"));
    wait_until("the restart", || cluster.try_client("acme-main").is_ok());
    assert_eq!(query(SUM), "1000");
    let (status, problem) = cluster.process("a1").health();
    assert!(status == 503 && problem.contains("lost a write"), "{problem}");
    wait_until("readiness", || cluster.process("a1").readiness().0 == 200);
    cluster.run(&["endpoint", "suspend", "acme-main", "--force"]);
    assert!(sets(&path("disk/a1")).is_empty());
}

#[test]
fn up_keeps_files_by_default() {
    let home = temp_dir();
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let (directory, port) = (home.path().join("up"), free_port());
    let start = |more: &[&str]| {
        let mut command = up_command(&directory, port);
        command
            .args(["--safekeepers=1", "--shards=1"])
            .args(more)
            .env_remove(KEPT_FILES_VARIABLE);
        Up::run(command, &directory)
    };
    let adoptions = |up: Up| {
        assert_eq!(sql(&up.connection, SUM), "1000");
        up.interrupt();
        let log = fs::read_to_string(directory.join("log/compute-main.log")).unwrap();
        log.matches("adopted the kept files").count()
    };
    let up = start(&[]);
    sql(&up.connection, CREATE);
    for action in ["stop", "start"] {
        lakebed(&["compute", action, "main", "--dir", directory.to_str().unwrap()]);
    }
    assert_eq!(adoptions(up), 1);
    // It is empty before Linux 6.8.
    let mount = fs::read(directory.join("computes/+kept+files/mount")).unwrap();
    let expected = if mount.is_empty() { 1 } else { 2 };
    assert_eq!(adoptions(start(&[])), expected);
    let mut limited = up_command(&directory, port);
    limited.env(KEPT_FILES_VARIABLE, "0GiB");
    assert_eq!(adoptions(Up::run(limited, &directory)), expected);
    assert_eq!(adoptions(start(&[])), expected);
    assert_eq!(adoptions(start(&["--kept-files=0"])), expected);
    // The limit and the number of safekeepers are remembered.
    let mut plain = up_command(&directory, port);
    plain.env_remove(KEPT_FILES_VARIABLE);
    let up = Up::run(plain, &directory);
    let usage = lakebed(&["usage", "--dir", directory.to_str().unwrap()]);
    assert!(usage.contains("safekeepers' recent WAL"), "{usage}");
    assert_eq!(adoptions(up), expected);
    assert!(!directory.join("safekeeper-2").exists());
    assert!(sets(&directory).is_empty());
}

fn query(cluster: &Deployment, branch: &str, statement: &str) -> String {
    sql(cluster.run(&["connection-string", branch]).trim(), statement)
}

/// To a compute, wrong redo and a wrong kept page look the same.
#[test]
fn pages_that_differ_from_the_tiers_are_reported() {
    let cluster = hosted();
    query(&cluster, "acme/main", CREATE);
    cluster.run(&["endpoint", "suspend", "acme-main", "--force"]);
    let files = fs::read_dir(&sets(&cluster.path("a1"))[0]).unwrap().flatten();
    let table = files.max_by_key(|file| file.metadata().unwrap().len()).unwrap();
    let modified = table.metadata().unwrap().modified().unwrap();
    let file = File::options().write(true).open(table.path()).unwrap();
    for end in 1..=1000 {
        file.write_all_at(b"y", end * 8192 - 100).unwrap();
    }
    file.set_modified(modified).unwrap();
    assert_eq!(query(&cluster, "acme/main", SUM), "1000");
    wait_until("the doctor's finding", || {
        let report = cluster.command(&["doctor"]).output().unwrap().stdout;
        String::from_utf8_lossy(&report).contains("kept pages of endpoint acme-main differ")
    });
}

#[test]
fn logs_outlast_a_deletion_but_not_a_purge() {
    let cluster = hosted();
    let is_logged = |branch: &str| {
        let mut grep = Command::new("grep");
        grep.args(["-rqs", &format!("row of {branch}")])
            .arg(cluster.path("a1"))
            .status()
            .unwrap()
            .success()
    };
    for (branch, option) in [("acme/deleted", "--yes"), ("acme/purged", "--purge")] {
        cluster.run(&["branch", "create", branch]);
        query(
            &cluster,
            branch,
            &format!("do $$ begin raise log 'row of {branch}'; end $$"),
        );
        assert!(is_logged(branch));
        cluster.run(&["branch", "delete", branch, option]);
    }
    wait_until("the purge", || !is_logged("acme/purged"));
    assert!(is_logged("acme/deleted"));
}

#[test]
fn a_killed_postmaster_leaves_no_shared_memory() {
    for postgres in Installation::newest().or_all_majors() {
        let cluster = Deployment::start(
            Settings {
                postgres,
                ..settings()
            },
            &["s1", "p101"],
        );
        cluster.create_tenant("acme", 1);
        let compute = start(&cluster, "main", &[]);
        let maps = compute.sql(&["select pg_read_file('/proc/self/maps')"]);
        let files = Vec::from_iter(
            maps.split_whitespace()
                .filter(|it| it.starts_with("/dev/shm/PostgreSQL.")),
        );
        let creator = compute.postmaster().to_string();
        let left = || {
            let table = fs::read_to_string("/proc/sysvipc/shm").unwrap();
            let segments = table
                .lines()
                .filter(|row| row.split_whitespace().nth(4) == Some(&creator));
            segments.count() + files.iter().filter(|file| Path::new(file).exists()).count()
        };
        assert!(left() >= 3, "{maps}");
        run(Command::new("sh").args(["-c", &format!("kill -KILL {creator}")]));
        wait_until("their removal", || left() == 0);
    }
}
