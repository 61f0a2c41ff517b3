//! The runbook of `docs/operate/recovery.md`, and the mistakes that an operator makes in a panic.

mod deletions;
mod drill;
mod incomplete;
pub mod manual;
mod sites;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use lakebed_pgtest::{run, wait_until};
use lakebed_s3test::S3Server;
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::{Compute, lakebed};
use serde_json::{Value, json};

use manual::Manual;

const NODES: [&str; 5] = ["s1", "s2", "s3", "p101", "p102"];
const SMALL: [&str; 3] = ["c1", "s1", "p101"];

/// One node of each role.
fn small() -> Settings {
    Settings {
        controllers: 1,
        controller: "default_safekeepers = 1\n".to_owned(),
        ..Settings::default()
    }
}

fn small_cluster() -> Deployment {
    let cluster = Deployment::start(small(), &SMALL[1..]);
    cluster.create_tenant("acme", 1);
    cluster
}

pub fn lose_all(cluster: &mut Deployment) {
    SMALL.iter().for_each(|name| cluster.destroy(name));
    forget_pulse(cluster);
}

pub fn start_all(cluster: &mut Deployment) {
    SMALL.iter().for_each(|name| cluster.up(name));
}

/// Spares a recovery the time for which it watches a recent pulse.
pub fn forget_pulse(cluster: &Deployment) {
    let variables = lakebed_s3test::CREDENTIALS.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let store =
        lakebed_blobstore::BlobStore::open_as(&cluster.store(), Default::default(), variables).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut paths = store.list("control").await.unwrap();
        paths.retain(|path| path.ends_with("/pulse"));
        store.delete_all(paths).await.unwrap();
    });
}

pub fn recover(cluster: &Deployment, more: &[&str]) -> Value {
    cluster
        .json(&Manual::of(cluster, &[]).recover.and(more))
        .remove(0)
}

pub fn tenant_directory(cluster: &Deployment, name: &str) -> PathBuf {
    let tenants = cluster.json(&["tenant", "list"]);
    let tenant = tenants.iter().find(|tenant| tenant["name"] == name).unwrap();
    cluster
        .path("objects/tenants")
        .join(tenant["tenant"].as_str().unwrap())
}

/// The files below a directory, sorted.
fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let mut all: Vec<_> = entries
        .flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] })
        .collect();
    all.sort();
    all
}

pub fn copy(from: &Path, to: &Path) {
    run(Command::new("cp").arg("-a").arg(from).arg(to));
}

fn digest(compute: &Compute) -> String {
    compute.sql(&["select count(*), md5(string_agg(t::text, '' order by n)) from t"])
}

fn insert(compute: &Compute, from: u32, to: u32) {
    compute.sql(&[
        "create table if not exists t (n int primary key, v text)",
        &format!("insert into t select n, md5(n::text) from generate_series({from}, {to}) n"),
    ]);
}

/// What users have named and set, without what a recovery may change.
fn catalogue(cluster: &Deployment) -> Vec<Value> {
    let mut all = cluster.json(&["tenant", "list"]);
    for tenant in all.clone() {
        let connect = format!("--connect={}", cluster.connect(tenant["name"].as_str().unwrap()));
        all.extend(cluster.json(&["branch", "list", &connect]));
        all.extend(cluster.json(&["branch", "list", "--deleted", &connect]));
    }
    for item in &mut all {
        item.as_object_mut().unwrap().retain(|key, _| {
            !["pageservers", "secondaries", "attached", "logical_bytes"].contains(&key.as_str())
        });
    }
    all
}

fn generations(cluster: &Deployment) -> Vec<u64> {
    let status = cluster.process(&cluster.leader()).status();
    let shards = status["state"]["tenants"]
        .as_object()
        .unwrap()
        .values()
        .flat_map(|tenant| tenant["shards"].as_array().unwrap());
    shards
        .map(|shard| shard["generation"].as_u64().unwrap())
        .collect()
}

fn wait_until_it_refuses(cluster: &Deployment) {
    cluster.wait_for("the controller to ask for a recovery", |status| {
        status["problems"].to_string().contains("lakebed recover --from")
    });
    cluster.refuses(&["branch", "create", "acme/late"], "lakebed recover");
}

#[test]
fn everything_comes_back_from_the_bucket_alone() {
    let s3 = S3Server::start();
    let store = S3Server::store(&s3.address, "production");
    let mut cluster = Deployment::start(
        Settings {
            store: Some(store.clone()),
            ..Settings::default()
        },
        &NODES,
    );
    cluster.create_tenant("acme", 2);
    cluster.create_tenant("other", 1);
    let mut expected = BTreeMap::new();
    let mut write = |cluster: &Deployment, branch: &'static str, from, to| {
        let compute = cluster.compute(branch);
        insert(&compute, from, to);
        expected.insert(branch, digest(&compute));
        let lsn = compute.position();
        compute.stop();
        lsn
    };
    let early = write(&cluster, "acme/main", 1, 50_000).to_string();
    cluster.run(&["branch", "create", "acme/dev"]);
    write(&cluster, "acme/dev", 60_000, 61_000);
    write(&cluster, "acme/main", 70_000, 71_000);
    write(&cluster, "other/main", 1, 10);
    cluster.run(&["restore", "acme/main", "--at", &early, "--keep-as=before"]);
    write(&cluster, "acme/main", 80_000, 80_100);
    cluster.run(&["branch", "create", "acme/untouched"]);
    expected.insert("acme/untouched", expected["acme/main"].clone());
    let before = cluster.compute("acme/before");
    expected.insert("acme/before", digest(&before));
    before.stop();
    cluster.run(&["config", "set", "acme/main", "work_mem=17MB"]);
    cluster.run(&["tenant", "set", "acme", "--window=30d", "--image-deltas=9"]);
    cluster.run(&["branch", "protect", "acme/main"]);
    cluster.run(&["branch", "delete", "acme/dev"]);
    let (named, issued) = (catalogue(&cluster), generations(&cluster));
    cluster.wait_until_uploaded();

    let all: Vec<String> = cluster
        .controllers()
        .into_iter()
        .chain(NODES.map(str::to_owned))
        .collect();
    all.iter().for_each(|name| cluster.destroy(name));
    forget_pulse(&cluster);
    let offline: Value = serde_json::from_str(&lakebed(&[
        "recover",
        "--from",
        &store,
        "--dry-run",
        "--json",
        "--dir=/nonexistent",
    ]))
    .unwrap();
    assert_eq!(offline["branches"].as_array().unwrap().len(), 5, "{offline}");

    // One safekeeper is replaced under a new ID, and the pageservers by a single one.
    for name in ["c1", "c2", "c3", "s1", "s2", "s4", "p103"] {
        cluster.up(name);
    }
    wait_until_it_refuses(&cluster);
    cluster.refuses(&["tenant", "create", "acme"], "lakebed recover");
    wait_until("only safekeeper 3 to be missed", || {
        let refusal = cluster
            .command(&["recover", "--from", &store, "--wait=3"])
            .output()
            .unwrap();
        assert!(!refusal.status.success());
        String::from_utf8_lossy(&refusal.stderr).contains("--lost 3")
    });
    cluster.refuses(
        &["recover", "--from", &S3Server::store(&s3.address, "mistyped")],
        "has no backup",
    );
    let manual = Manual::of(&cluster, &[]);
    let recover = manual.recover.and(&["--lost=3"]);
    assert_eq!(
        cluster.json(&manual.plan.and(&["--lost=3"]))[0]["branches"],
        offline["branches"]
    );
    wait_until_it_refuses(&cluster);
    let report = cluster.json(&recover).remove(0);
    assert_eq!(
        (&report["result"], &report["branches"]),
        (&json!("recovered"), &offline["branches"])
    );
    assert_eq!(cluster.json(&recover)[0]["result"], "not_needed");

    assert_eq!(catalogue(&cluster), named);
    assert!(generations(&cluster).iter().min() > issued.iter().max());
    cluster.run(&["branch", "undelete", "acme/dev"]);
    for (branch, rows) in &expected {
        let compute = cluster.compute(branch);
        assert_eq!(&digest(&compute), rows, "{branch}");
        insert(&compute, 90_000, 90_010);
        compute.stop();
    }
    cluster.run(&["branch", "create", "acme/after"]);
    let after = cluster.compute("acme/after");
    assert_eq!(
        after.sql(&["select count(*) from t where n >= 90000", "show work_mem"]),
        "11\n17MB"
    );
    after.stop();
    cluster.wait_until_uploaded();
    lakebed(&["scrub", &store]);
}

#[test]
fn an_empty_or_outdated_controller_takes_nothing_over_and_running_computes_continue() {
    let mut cluster = Deployment::start(
        Settings {
            controllers: 1,
            ..Settings::default()
        },
        &NODES,
    );
    let (store, directory, copy) = (cluster.store(), cluster.path("c1"), cluster.path("copy"));
    cluster.create_tenant("acme", 2);
    let compute = cluster.compute("acme/main");
    insert(&compute, 1, 1000);
    assert!(cluster.take("c1").stop().success());
    self::copy(&directory, &copy);
    cluster.up("c1");
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster.run(&["tenant", "move-shard", "acme", "0", "102"]);
    let named = catalogue(&cluster);

    for is_copy in [true, false] {
        let issued = generations(&cluster);
        cluster.destroy("c1");
        forget_pulse(&cluster);
        if is_copy {
            fs::rename(&copy, &directory).unwrap();
        }
        cluster.up("c1");
        wait_until_it_refuses(&cluster);
        assert_eq!(
            (
                cluster.process("c1").health().0,
                cluster.process("c1").readiness().0
            ),
            (503, 200)
        );
        insert(&compute, 2000 + u32::from(is_copy), 2000 + u32::from(is_copy));
        let report = cluster.json(&["recover", "--from", &store]).remove(0);
        assert!(
            report["branches"]
                .as_array()
                .unwrap()
                .iter()
                .all(|branch| branch["wal"] == "safekeepers"),
            "{report}"
        );
        cluster.wait_until_healthy();
        assert_eq!(catalogue(&cluster), named);
        assert!(generations(&cluster).iter().min() > issued.iter().max());
    }
    let rows = digest(&compute);
    compute.kill();
    assert_eq!(digest(&cluster.compute("acme/main")), rows);

    // A corrupt end of the log may have held a generation that was issued.
    let issued = generations(&cluster);
    cluster.take("c1").kill();
    let log = directory.join("raft/log");
    fs::write(&log, [fs::read(&log).unwrap(), b"torn".to_vec()].concat()).unwrap();
    cluster.up("c1");
    wait_until("the generations to be skipped", || {
        generations(&cluster)
            .iter()
            .zip(&issued)
            .all(|(now, before)| *now > before + 1000)
    });
    cluster.wait_until_healthy();
}

#[test]
fn layers_and_branches_beyond_the_uploaded_wal_are_given_up_and_reported() {
    let mut cluster = Deployment::start(
        Settings {
            controllers: 1,
            ..Settings::default()
        },
        &NODES,
    );
    cluster.create_tenant("acme", 2);
    let compute = cluster.compute("acme/main");
    insert(&compute, 1, 1000);
    let uploaded = digest(&compute);
    compute.stop();
    cluster.wait_until_uploaded();
    let (wal, saved) = (
        cluster
            .path("objects/tenants")
            .read_dir()
            .unwrap()
            .next()
            .unwrap()
            .unwrap()
            .path()
            .join("wal"),
        cluster.path("wal"),
    );
    // An uploader may still be deleting superseded objects.
    let safekeepers = cluster.names("s");
    safekeepers.iter().for_each(|name| cluster.process(name).pause());
    copy(&wal, &saved);
    safekeepers.iter().for_each(|name| cluster.process(name).resume());
    let compute = cluster.compute("acme/main");
    insert(&compute, 2000, 60_000);
    cluster.run(&["branch", "create", "acme/late"]);
    compute.kill();

    // The pageservers survive, with pages that the WAL in the store lacks.
    ["c1", "s1", "s2"].iter().for_each(|name| cluster.destroy(name));
    forget_pulse(&cluster);
    ["c1", "s1", "s2"].iter().for_each(|name| cluster.up(name));
    let store = cluster.store();
    cluster.refuses(&["recover", "--from", &store], "safekeeper 3 still has WAL");
    cluster.take("s3").kill();
    fs::rename(cluster.path("s3"), cluster.path("aside")).unwrap();
    fs::remove_dir_all(&wal).unwrap();
    fs::rename(&saved, &wal).unwrap();
    cluster.up("s3");
    let mut report = Err(String::new());
    wait_until("the empty safekeeper's heartbeat", || {
        report = cluster.try_run(&["recover", "--from", &store, "--json"]);
        !report
            .as_ref()
            .is_err_and(|error| error.contains("still has WAL"))
    });
    let report: Value = serde_json::from_str(&report.unwrap()).unwrap();
    assert_eq!(
        [0, 1].map(|at| &report["branches"][at]["wal"]),
        ["lost", "object_store"],
        "{report}"
    );
    let compute = cluster.compute("acme/main");
    assert_eq!(digest(&compute), uploaded);
    insert(&compute, 2000, 30_000);
    let rows = digest(&compute);
    compute.kill();
    assert_eq!(digest(&cluster.compute("acme/main")), rows);

    cluster.destroy("s3");
    fs::rename(cluster.path("aside"), cluster.path("s3")).unwrap();
    cluster.refuses(
        &[
            "safekeeper",
            &format!("--config={}", cluster.path("s3.toml").display()),
        ],
        "its WAL is obsolete",
    );
}

#[test]
fn a_loss_right_after_a_split_and_a_detach_is_recovered_and_a_broken_tenant_can_be_left_out() {
    let mut cluster = Deployment::start(
        Settings {
            controllers: 1,
            upload_interval_ms: 8000,
            ..Settings::default()
        },
        &NODES,
    );
    cluster.create_tenant("acme", 1);
    cluster.create_tenant("broken", 1);
    let broken = cluster.json(&["tenant", "list"])[1]["tenant"]
        .as_str()
        .unwrap()
        .to_owned();
    cluster.run(&["branch", "create", "acme/dev"]);
    let compute = cluster.compute("acme/dev");
    insert(&compute, 1, 60_000);
    let rows = digest(&compute);
    // Branching stores everything so far in layers.
    cluster.run(&["branch", "create", "acme/flush", "--from=dev"]);
    cluster.run(&["branch", "detach", "acme/dev", "--no-wait"]);
    cluster.run(&["tenant", "split", "acme", "2"]);
    cluster.run(&["branch", "detach", "acme/dev"]);
    let all = ["c1", "s1", "s2", "s3", "p101", "p102"];
    all.iter().for_each(|name| cluster.destroy(name));
    forget_pulse(&cluster);
    compute.kill();
    for object in
        fs::read_dir(cluster.path(&format!("objects/tenants/{broken}/shards/0-1/timelines"))).unwrap()
    {
        for manifest in fs::read_dir(object.unwrap().path().join("manifests")).unwrap() {
            fs::write(manifest.unwrap().path(), "corrupt").unwrap();
        }
    }

    all.iter().for_each(|name| cluster.up(name));
    let store = cluster.store();
    cluster.refuses(&["recover", "--from", &store], "--without broken");
    let manual = Manual::of(&cluster, &[("acme", "broken"), ("TENANT_ID", &broken)]);
    cluster.run(&manual.leave_out.and(&[]));
    assert_eq!(cluster.wait_until_healthy()["tenants"][0]["shards"], 2);
    cluster.run(&manual.abandon.and(&[]));
    cluster.run(&manual.end_hold.and(&[]));
    cluster.run(&manual.delete_abandoned.and(&["--grace-s=0"]));
    let left = files(&cluster.path(&format!("objects/tenants/{broken}")));
    assert!(left.is_empty(), "{left:?}");
    assert_eq!(recover(&cluster, &[])["result"], "not_needed");
    for branch in ["acme/dev", "acme/flush"] {
        assert_eq!(digest(&cluster.compute(branch)), rows, "{branch}");
    }
}

#[test]
fn a_second_cluster_cannot_take_over_the_bucket_of_one_that_still_exists() {
    let mut production = Deployment::start(
        Settings {
            controllers: 1,
            ..Settings::default()
        },
        &NODES,
    );
    production.create_tenant("acme", 1);
    let store = production.store();
    let mut drill = Deployment::new(Settings {
        controllers: 1,
        store: Some(store.clone()),
        ..Settings::default()
    });
    ["c1", "s1", "s2", "s3", "p101"]
        .iter()
        .for_each(|name| drill.up(name));
    drill.refuses(&["recover", "--from", &store], "still has WAL of timeline");
    // Where its safekeepers cannot be reached, its controller's pulse shows it.
    ["s1", "s2", "s3"]
        .iter()
        .for_each(|name| production.take(name).kill());
    // A backup that it stores just then shows it earlier, with another message.
    drill.refuses(&["recover", "--from", &store], "other controllers ");
    ["s1", "s2", "s3"].iter().for_each(|name| production.up(name));
    production.wait_until_healthy();

    production.settings.store = Some(format!("{store}-mistyped"));
    production.up("p103");
    production.wait_for("the wrong store to be reported", |status| {
        status["problems"].to_string().contains("correct its `store`")
    });
    production.refuses(
        &["tenant", "move-shard", "acme", "0", "103"],
        "cannot take a shard",
    );
    assert_eq!(production.compute("acme/main").sql(&["select 1"]), "1");
}

#[test]
fn a_site_that_was_cut_off_cannot_upload_after_a_recovery() {
    let settings = Settings {
        controllers: 1,
        ..Settings::default()
    };
    let mut old = Deployment::start(settings, &NODES);
    old.create_tenant("acme", 1);
    let compute = old.compute("acme/main");
    insert(&compute, 1, 100);
    old.wait_until_uploaded();
    let mut writer = compute.connection();
    writer
        .batch_execute("insert into t values (101, 'warms the caches')")
        .unwrap();
    old.take("c1").kill();
    forget_pulse(&old);
    let mut safekeepers = ["s1", "s2", "s3"].map(|name| old.take(name));
    safekeepers.iter().for_each(|node| node.pause());

    let store = old.store();
    let mut new = Deployment::new(Settings {
        controllers: 1,
        store: Some(store.clone()),
        ..Settings::default()
    });
    ["c1", "s1", "s2", "s3", "p101", "p102"]
        .iter()
        .for_each(|name| new.up(name));
    new.run(&["recover", "--from", &store]);
    let before = wal_objects(&old.path("objects/epochs"));

    safekeepers.iter().for_each(|node| node.resume());
    // The commit may never be acknowledged.
    std::thread::spawn(move || writer.batch_execute("insert into t values (102, 'old site')"));
    wait_until("an old safekeeper to exit", || {
        safekeepers.iter_mut().any(|node| !node.is_running())
    });
    assert!(
        safekeepers
            .iter()
            .any(|node| node.log().contains("its WAL is obsolete"))
    );
    compute.kill();
    // The new site has written nothing yet, and both use the same node IDs.
    let ends = |objects: Vec<PathBuf>| {
        objects
            .iter()
            .map(|path| {
                path.file_name()
                    .unwrap()
                    .to_str()
                    .unwrap()
                    .split('-')
                    .nth(1)
                    .unwrap()
                    .to_owned()
            })
            .max()
    };
    assert_eq!(ends(wal_objects(&old.path("objects/epochs"))), ends(before));
    assert_eq!(
        new.compute("acme/main")
            .sql(&["select count(*) from t where n <> 101"]),
        "100"
    );
}

#[test]
fn the_archive_is_complete_although_a_safekeeper_has_a_mistyped_store() {
    let settings = Settings {
        controllers: 1,
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "s2", "p101"]);
    let mistyped = format!("{}-mistyped", cluster.store());
    cluster.settings.store = Some(mistyped);
    cluster.up("s3");
    cluster.settings.store = None;
    cluster.wait_for("the wrong store to be reported", |status| {
        status["problems"].to_string().contains("correct its `store`")
    });
    cluster.create_tenant("acme", 1);
    // Each new branch gets an object, from a member that is drawn by its ID.
    for number in 0..15 {
        cluster.run(&["branch", "create", &format!("acme/b{number}")]);
    }
    wait_until("an object of every branch", || {
        let objects = wal_objects(&cluster.path("objects"));
        objects
            .iter()
            .map(|path| path.parent())
            .collect::<BTreeSet<_>>()
            .len()
            == 16
    });
}

fn wal_objects(directory: &Path) -> Vec<PathBuf> {
    let is_wal = |path: &PathBuf| {
        path.ancestors()
            .nth(2)
            .is_some_and(|above| above.ends_with("wal"))
    };
    files(directory).into_iter().filter(is_wal).collect()
}
