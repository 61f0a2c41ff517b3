//! `lakebed doctor` on a deployment with real faults.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use lakebed_pgtest::{SmallDisk, wait_until};
use lakebed_tests::build_dir;
use lakebed_tests::deployment::{Deployment, Settings};
use serde_json::Value;

/// The exit code, and one line `CHECK STATUS: TEXT` for each finding and for each check without one.
fn doctor(cluster: &Deployment, more: &[&str], token: Option<&str>) -> (i32, String) {
    let mut command = cluster.command(&[&["doctor", "--json"], more].concat());
    let output = command
        .envs(token.map(|token| ("LAKEBED_TOKEN", token)))
        .output()
        .unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let mut lines = String::new();
    for check in report["checks"].as_array().unwrap() {
        let mut add = |of: &Value, text: &str| {
            let [name, status, text] =
                [&check["check"], &of["status"], &of[text]].map(|value| value.as_str().unwrap());
            lines += &format!("{name} {status}: {text}\n");
        };
        check["findings"]
            .as_array()
            .unwrap()
            .iter()
            .for_each(|finding| add(finding, "what"));
        if check["summary"].is_string() {
            add(check, "summary");
        }
    }
    (output.status.code().unwrap(), lines)
}

#[track_caller]
fn expect(cluster: &Deployment, code: i32, lines: &[&str]) {
    let mut last = (0, String::new());
    let waited = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        wait_until("the doctor's findings", || {
            // Each run asks every node, and most findings wait for a timer.
            if !last.1.is_empty() {
                std::thread::sleep(Duration::from_secs(1));
            }
            last = doctor(cluster, &[], None);
            last.0 == code && lines.iter().all(|line| last.1.contains(line))
        });
    }));
    assert!(
        waited.is_ok(),
        "expected {code}, {lines:#?}; got {}:\n{}",
        last.0,
        last.1
    );
}

/// Starts a node with a `/dev/shm` of its own, of 16 MiB.
fn up_with_little_shared_memory(cluster: &mut Deployment, name: &str) {
    let (programs, real) = (cluster.path("wrapper"), build_dir().join("lakebed"));
    let inner = r#"mount -t tmpfs -o size=16m tmpfs /dev/shm && exec "$0" "$@""#;
    fs::create_dir(&programs).unwrap();
    fs::write(
        programs.join("lakebed"),
        format!(
            "#!/bin/sh\nexec unshare --mount sh -c '{inner}' '{}' \"$@\"\n",
            real.display()
        ),
    )
    .unwrap();
    fs::set_permissions(programs.join("lakebed"), fs::Permissions::from_mode(0o755)).unwrap();
    cluster.settings.released = Some(programs);
    cluster.up(name);
    cluster.settings.released = None;
}

#[test]
fn real_faults_are_named_and_what_cannot_be_checked_does_not_pass() {
    let settings = Settings {
        tls: Some("require"),
        faults: true,
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "s2", "s3", "p101", "p102", "a1", "g1"]);
    cluster.create_tenant("acme", 1);
    let healthy = [
        "cluster ok: all 10 nodes",
        "store ok",
        "clocks ok",
        "versions ok",
        "certificates ok",
        "backups ok",
        "zones warning: all nodes run on",
    ];
    expect(&cluster, 0, &healthy);
    let text = cluster.run(&["doctor", "--store", &cluster.store()]);
    assert!(
        text.contains("what to do: for production") && text.contains("11 checks: "),
        "{text}"
    );
    assert_eq!(doctor(&cluster, &["--strict"], None).0, 1);
    assert_eq!(
        doctor(&cluster, &["--strict", "--skip=zones,disks,shared-memory"], None).0,
        0
    );
    let missing = cluster.path("missing");
    let (code, lines) = doctor(
        &cluster,
        &[&format!("--store=file://{}", missing.display())],
        None,
    );
    assert!(
        code == 1 && lines.contains("store failed: this host cannot") && !missing.exists(),
        "{lines}"
    );
    let limited = cluster.run(&["token", "create", "shop", "--role=viewer", "--for=acme"]);
    let (code, lines) = doctor(&cluster, &[], Some(&limited));
    assert_eq!(
        (
            code,
            lines
                .matches("unknown: not checked: the credential is limited")
                .count()
        ),
        (3, 11),
        "{lines}"
    );

    let disk = SmallDisk::mount(&cluster.path("s4"), 128 << 20);
    cluster.up("s4");
    up_with_little_shared_memory(&mut cluster, "a2");
    // The others are measured against the leader's clock, so this one is the hardest to blame.
    let leader = cluster.leader();
    cluster.faults(&leader).set_clock_wrong(45);
    cluster.wait_until_healthy();
    let credentials = format!("--credentials={}", cluster.credentials("admin", "test").display());
    let compute = cluster.compute_with("acme/main", &[&credentials]);
    cluster.run(&["safekeeper", "change", "acme", "main", "--to=1,2,4", "--wait=60"]);
    fs::rename(cluster.path("objects"), cluster.path("objects-moved")).unwrap();
    fs::write(cluster.path("objects"), "no directory").unwrap();
    compute.sql(&["create table t as select 1"]);
    cluster.take("p102").kill();
    let pki = cluster.path("pki");
    cluster.run(&[
        "certs",
        "safekeeper:s3=127.0.0.1",
        "--valid-for=100s",
        "--out",
        pki.to_str().unwrap(),
    ]);
    let faults = [
        "cluster failed: pageserver 102 is down",
        "store failed: safekeeper-",
        "store failed: cannot back up",
        &format!("clocks failed: the clock of controller-{} is 4", &leader[1..]),
        "disks failed: safekeeper-4 has",
        "disks unknown: pageserver-102 was not checked: it is down",
        "shared-memory failed: agent-a2 has 16.00 MiB",
        "a certificate of safekeeper-3 in",
        "zones warning: the loss of zone a would stop commits on branch acme/main",
        "backups failed: the backup of the controllers' state is failing",
        "has committed WAL that has awaited upload",
    ];
    expect(&cluster, 1, &faults);

    fs::remove_file(cluster.path("objects")).unwrap();
    fs::rename(cluster.path("objects-moved"), cluster.path("objects")).unwrap();
    cluster.faults(&leader).set_clock_wrong(0);
    cluster.issue("pki", "safekeeper", "s3");
    cluster.up("p102");
    expect(&cluster, 1, &["clocks ok", "certificates ok", "backups ok"]);

    drop(compute);
    for name in ["s4", "c1", "c2", "c3"] {
        cluster.take(name).kill();
    }
    drop(disk);
    expect(
        &cluster,
        1,
        &["cluster failed: cannot connect", "backups unknown: not checked"],
    );
}

#[test]
fn a_lost_layer_is_named_and_the_remedy_restores_it() {
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        // One layer of pages, which compaction leaves alone.
        flush_bytes: 64 << 20,
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "p101"]);
    cluster.create_tenant("acme", 1);
    let timeline = &cluster.process("p101").admin("/v1/layers")["timelines"][0];
    let [tenant, id] = ["tenant", "timeline"].map(|key| timeline[key].as_str().unwrap());
    let directory = format!("tenants/{tenant}/shards/0-1/timelines/{id}/layers");
    let layer = fs::read_dir(cluster.path("objects").join(&directory))
        .unwrap()
        .next()
        .unwrap()
        .unwrap();
    let name = layer.file_name().into_string().unwrap();
    fs::remove_file(layer.path()).unwrap();
    let finding = format!("store failed: branch acme/main has lost layers: {directory} lacks {name}");
    expect(&cluster, 1, &[&finding]);

    let report = cluster
        .command(&["doctor", "--store", &cluster.store()])
        .output()
        .unwrap();
    let report = String::from_utf8(report.stdout).unwrap();
    let cache = report
        .split_whitespace()
        .find(|word| word.starts_with("shards/"))
        .expect(&report);
    fs::copy(cluster.path("p101").join(cache).join(name), layer.path()).unwrap();
    wait_until("a clean search", || {
        doctor(&cluster, &[], None).1.contains("no layer is lost")
    });
    cluster.destroy("p101");
    cluster.up("p101");
    assert_eq!(
        cluster
            .compute("acme/main")
            .sql(&["select count(*) from pg_database"]),
        "3"
    );
}
