//! Encryption under a customer's key, as an operator uses it. `docs/operate/encryption.md` makes the claims.

pub mod search;
mod up;
mod usage;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use lakebed_pgtest::{Installation, free_port, wait_until};
use lakebed_proto::v1;
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::{Compute, lakebed};
use serde_json::{Value, json};

use crate::http_api::Api;
use crate::load::{self, Load};

const ROW: &str = "kumquat-Zr7Qx2Lw9Vb4";
const SETTING: &str = "tamarind-Hy5Jd8Ns3Fc6";
const NODES: [&str; 5] = ["s1", "s2", "s3", "p101", "p102"];

fn start(nodes: &[&str]) -> Deployment {
    let settings = Settings {
        controllers: 1,
        ..Settings::default()
    };
    Deployment::start(settings, nodes)
}

/// Makes a key file; returns its path and the option that names it.
fn new_key(cluster: &Deployment, name: &str) -> (PathBuf, String) {
    let path = cluster.path(name);
    let uri = lakebed(&["key", "generate", path.to_str().unwrap()]);
    (path, format!("--encryption-key={uri}"))
}

fn create(cluster: &Deployment, key: &str, shards: &str) {
    let pg_bin = format!("--pg-bin={}", Installation::default_15().bin_dir.display());
    cluster.run(&["tenant", "create", "acme", key, shards, &pg_bin]);
}

fn encryption(cluster: &Deployment) -> Value {
    cluster.json(&["key", "status", "acme"])[0]["encryption"].take()
}

fn wait_for_key(cluster: &Deployment, state: &str) {
    wait_until(&format!("the key to be {state}"), || {
        encryption(cluster)["key_state"] == state
    });
}

/// Writes both markers, and enough after them that they reach layers.
fn write_markers(compute: &Compute) {
    compute.sql(&[
        "create table if not exists secrets (n int, v text)",
        &format!("insert into secrets select n, '{ROW}' || n from generate_series(1, 100000) n"),
        &format!("alter system set cluster_name = '{SETTING}'"),
        "select pg_reload_conf()",
    ]);
}

fn assert_markers(compute: &Compute, rows: u32) {
    let count = format!("select count(*) from secrets where v = '{ROW}' || n");
    assert_eq!(
        compute.sql(&[&count, "show cluster_name"]),
        format!("{rows}\n{SETTING}")
    );
}

/// Everything but the computes' own directories and logs: data directories, logs and the bucket.
#[track_caller]
fn assert_no_marker(cluster: &Deployment) {
    let entries = fs::read_dir(cluster.path("")).unwrap().flatten();
    for entry in entries.filter(|entry| !entry.file_name().to_string_lossy().starts_with("compute-")) {
        for marker in [ROW, SETTING] {
            let found = search::containing(&entry.path(), marker);
            assert!(found.is_empty(), "{marker} is in {found:#?}");
        }
    }
}

fn aside(path: &Path) -> PathBuf {
    path.with_extension("aside")
}

#[test]
fn an_existing_tenant_is_encrypted_and_its_key_rotated_under_load() {
    let cluster = start(&NODES);
    cluster.create_tenant("acme", 2);
    let compute = cluster.compute("acme/main");
    write_markers(&compute);
    load::prepare(&compute);
    cluster.run(&["branch", "create", "acme/dormant"]);

    // The search finds plaintext wherever it is kept.
    let is_wal = |path: &PathBuf| path.to_string_lossy().contains("/wal/");
    wait_until("the markers to reach the bucket", || {
        let rows = search::containing(&cluster.path("objects"), ROW);
        rows.iter().any(is_wal)
            && !rows.iter().all(is_wal)
            && !search::containing(&cluster.path("objects"), SETTING).is_empty()
    });
    for node in ["s1", "s2", "s3"] {
        wait_until(node, || !search::containing(&cluster.path(node), ROW).is_empty());
    }
    let has_layers = |node: &&str| !search::containing(&cluster.path(node), ROW).is_empty();
    assert!(["p101", "p102"].iter().any(has_layers));

    let ((first, key), (_, second)) = (new_key(&cluster, "first.key"), new_key(&cluster, "second.key"));
    let encrypt = |key| ["tenant", "encrypt", "acme", key];
    cluster.refuses(&["key", "generate", first.to_str().unwrap()], "never overwritten");
    cluster.refuses(&encrypt("--encryption-key=first.key"), "expected file:///PATH");
    let missing = format!("{key}.missing");
    cluster.refuses(&encrypt(&missing), "cannot read the key file");
    cluster.refuses(&["tenant", "rotate-key", "acme", &key], "is not encrypted");
    assert_eq!(encryption(&cluster), Value::Null);

    let load = Load::start(&compute);
    assert_eq!(
        cluster.json(&encrypt(&key))[0]["encryption"]["phase"],
        "encrypted"
    );
    assert_no_marker(&cluster);
    cluster.run(&encrypt(&key));
    cluster.refuses(&encrypt(&second), "already encrypted under another key");
    cluster.refuses(&["tenant", "rotate-key", "acme"], "a key file has no versions");

    let before = search::encrypted_objects(&cluster.path("objects"));
    cluster.run(&["tenant", "rotate-key", "acme", &second]);
    fs::remove_file(first).unwrap();
    let kept = before
        .iter()
        .filter_map(|(path, bytes)| Some(fs::read(path).ok()? == *bytes));
    assert_eq!(kept.min(), Some(true), "the rotation rewrote data");
    load.advance(200);
    let records = load.stop(&compute);
    compute.stop();

    // The nodes need neither the first key nor a controller to start.
    let mut cluster = cluster;
    cluster.take("c1").kill();
    for node in NODES {
        cluster.take(node).kill();
        cluster.up(node);
        wait_until(node, || cluster.process(node).health().0 == 200);
    }
    cluster.up("c1");
    load::check(&cluster.compute("acme/main"), &records);
    assert_markers(&cluster.compute("acme/dormant"), 100_000);
    wait_for_key(&cluster, "available");
    let shown = Api(cluster.process("c1").admin.clone()).get("/v1/tenants/acme/encryption");
    assert_eq!((&shown, &shown["version"]), (&encryption(&cluster), &json!(2)));
    assert_no_marker(&cluster);
}

#[test]
fn a_revocation_stops_the_tenant_and_a_grant_brings_every_commit_back() {
    let mut cluster = start(&["s1", "s2", "s3", "p101"]);
    let (path, key) = new_key(&cluster, "acme.key");
    create(&cluster, &key, "--shards=1");
    let mut compute = cluster.compute("acme/main");
    write_markers(&compute);
    load::prepare(&compute);
    let mut replica = cluster.compute_with("acme/main", &["--replica"]);
    let load = Load::start(&compute);

    // An I/O error says nothing about the key.
    fs::copy(&path, aside(&path)).unwrap();
    std::os::unix::fs::symlink(&path, path.with_extension("loop")).unwrap();
    fs::rename(path.with_extension("loop"), &path).unwrap();
    wait_for_key(&cluster, "cached");
    for node in ["s1", "p101"] {
        wait_until(node, || cluster.process(node).health().1.contains("cached key"));
        wait_until("the node to be ready", || {
            cluster.process(node).readiness().0 == 200
        });
    }
    load.advance(50);

    // No controller is needed to stop the computes.
    cluster.take("c1").kill();
    fs::remove_file(&path).unwrap();
    let revoked = Instant::now();
    for stopped in [&mut compute, &mut replica] {
        assert!(!stopped.sidecar.wait().success());
        let log = stopped.sidecar.log();
        let error = log.lines().rfind(|line| line.starts_with("error: "));
        assert!(error.is_some_and(|line| line.contains("key is revoked")), "{log}");
    }
    assert!(revoked.elapsed() < Duration::from_secs(60));
    let records = load.lost();

    cluster.up("c1");
    cluster.wait_for("the reason in the status", |status| {
        let problems = status["problems"].to_string();
        problems.contains("is revoked") && problems.contains("acme.key")
    });
    let (postgres, directory) = (Installation::default_15(), cluster.path("compute-refused"));
    let refused = Compute::try_start(&postgres, &cluster.connect("acme/main"), &directory, &[]);
    assert!(refused.unwrap_err().contains("key is revoked"));
    // Nodes that start without the key must not take their files for corrupt.
    for node in ["s1", "p101"] {
        cluster.take(node).kill();
        cluster.up(node);
    }

    fs::rename(aside(&path), &path).unwrap();
    wait_for_key(&cluster, "available");
    cluster.wait_until_healthy();
    let compute = cluster.compute("acme/main");
    load::check(&compute, &records);
    assert_markers(&compute, 100_000);
    assert_no_marker(&cluster);
}

#[test]
fn an_encrypted_tenant_moves_splits_and_comes_back_from_the_bucket_and_the_key() {
    let mut cluster = start(&["s1", "s2", "s3", "p101"]);
    let ((path, key), store) = (new_key(&cluster, "acme.key"), cluster.store());
    let api = Api(cluster.process("c1").admin.clone());
    let uri = key.split_once('=').unwrap().1;
    let body = json!({ "name": "acme", "shards": 1, "encryption_key": uri });
    let created = api.expect(201, "POST /v1/tenants", body);
    assert_eq!(created["encryption"]["phase"], "encrypted");
    api.expect(200, "PUT /v1/tenants/acme/encryption", json!({ "key": uri }));
    api.expect(
        422,
        "POST /v1/tenants/acme/encryption/rotate",
        json!({ "key": "x" }),
    );
    let compute = cluster.compute("acme/main");
    write_markers(&compute);

    // Nodes that have never heard of the key get the tenant's data.
    for node in ["s4", "p102"] {
        cluster.up(node);
    }
    cluster.wait_for("the new nodes", |status| {
        status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 6)
    });
    cluster.run(&["safekeeper", "change", "acme", "main", "--to=2,3,4", "--wait=60"]);
    cluster.run(&["tenant", "move-shard", "acme", "0", "102"]);
    cluster.run(&["tenant", "set", "acme", "--secondaries=on"]);
    write_markers(&compute);
    cluster.run(&["tenant", "split", "acme", "2"]);
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster.run(&["branch", "detach", "acme/dev"]);
    write_markers(&compute);
    compute.stop();
    cluster.wait_until_uploaded();
    assert_no_marker(&cluster);
    cluster.run(&["scrub", &store, "--deep"]);

    let connect = format!("--connect={}", cluster.connect("acme"));
    let branches = cluster.json(&["branch", "list", &connect]);
    let main = branches.iter().find(|branch| branch["name"] == "main").unwrap();
    let (tenant, timeline) = (
        created["id"].as_str().unwrap(),
        main["timeline"].as_str().unwrap(),
    );
    let to = cluster.path("compute-wal");
    let restore = [
        "wal",
        "restore",
        "--from",
        &store,
        "--tenant",
        tenant,
        "--timeline",
        timeline,
    ];
    let restore = [&restore[..], &["--to", to.to_str().unwrap()]].concat();
    for name in ["c1", "s1", "s2", "s3", "s4", "p101", "p102"] {
        cluster.destroy(name);
    }
    crate::disaster::forget_pulse(&cluster);
    for name in ["c1", "s2", "s3", "s4", "p103"] {
        cluster.up(name);
    }
    let recover = ["recover", "--from", &store];
    fs::rename(&path, aside(&path)).unwrap();
    cluster.refuses(&restore, "key is revoked");
    cluster.refuses(&recover, "key is revoked");
    assert!(cluster.try_run(&["scrub", &store, "--deep"]).is_err());
    fs::rename(aside(&path), &path).unwrap();

    cluster.run(&restore);
    assert!(!search::containing(&to, ROW).is_empty());
    cluster.run(&recover);
    assert_markers(&cluster.compute("acme/dev"), 200_000);
    let compute = cluster.compute("acme/main");
    write_markers(&compute);
    assert_markers(&compute, 400_000);
    assert_no_marker(&cluster);
}

#[test]
fn encryption_does_not_end_while_a_node_with_plaintext_is_down() {
    let mut cluster = start(&["s1", "s2", "s3", "p101"]);
    cluster.create_tenant("acme", 1);
    let compute = cluster.compute("acme/main");
    write_markers(&compute);
    wait_until("s3", || !search::containing(&cluster.path("s3"), ROW).is_empty());
    cluster.take("s3").kill();
    cluster.wait_for("s3 to be down", |status| {
        status["problems"].to_string().contains("safekeeper 3 is down")
    });
    let (_, key) = new_key(&cluster, "acme.key");
    cluster.run(&["tenant", "encrypt", "acme", &key, "--no-wait"]);
    wait_until("the other nodes to finish", || {
        let now = encryption(&cluster);
        assert_eq!(now["phase"], "encrypting");
        now["plaintext_remaining"] == 0 && now["waiting_for"] == "node 3 has not reported"
    });

    // The next leader continues the work.
    cluster.take("c1").kill();
    cluster.up("c1");
    write_markers(&compute);
    assert_eq!(encryption(&cluster)["phase"], "encrypting");
    cluster.up("s3");
    cluster.run(&["tenant", "encrypt", "acme", &key]);
    assert_no_marker(&cluster);
    compute.stop();
    assert_markers(&cluster.compute("acme/main"), 200_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn encryption_is_refused_while_a_node_of_the_first_release_is_registered() {
    let cluster = start(&["s1", "p101"]);
    let channel = lakebed_transport::connect(&cluster.address("c1")).await.unwrap();
    let mut controller = v1::controller_client::ControllerClient::new(channel);
    // The first release sends no protocol version.
    let old = v1::RegisterNodeRequest {
        node_id: 2,
        role: v1::NodeRole::Safekeeper.into(),
        address: format!("127.0.0.1:{}", free_port()),
        incarnation: 1,
        ..Default::default()
    };
    controller.register_node(old).await.unwrap();
    let request = v1::CreateTenantRequest {
        name: "acme".to_owned(),
        safekeepers: 1,
        encryption_key: format!("file://{}", new_key(&cluster, "acme.key").0.display()),
        ..Default::default()
    };
    let refusal = controller.create_tenant(request).await.unwrap_err();
    assert!(
        refusal.message().contains("node 2 is not known to run"),
        "{refusal}"
    );
    assert_eq!(cluster.json(&["tenant", "list"]), Vec::<Value>::new());
}
