//! `lakebed drill`, and the stores of released versions.

use std::fs;
use std::path::Path;
use std::process::Command;

use lakebed_pgtest::{Installation, run};
use lakebed_tests::deployment::Deployment;
use serde_json::{Value, json};

use super::{files, insert, recover, small, small_cluster, start_all, tenant_directory};

/// Whether it exits with 0, and its checks.
fn drill(cluster: &Deployment) -> (bool, Vec<Value>) {
    let mut command = cluster.command(&["drill", "--json", "--from", &cluster.store(), "--dir"]);
    command
        .arg(cluster.path(""))
        .arg("--pg-bin")
        .arg(Installation::default_15().bin_dir);
    let output = command.output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    (
        output.status.success(),
        report["checks"].as_array().unwrap().clone(),
    )
}

fn rows(checks: &[Value]) -> Value {
    checks
        .iter()
        .map(|check| json!([check["branch"], check["rows"], check["error"]]))
        .collect()
}

#[test]
fn a_drill_reads_every_branch_of_a_running_cluster_and_has_no_effect_outside() {
    let cluster = small_cluster();
    let publisher = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = publisher.local_addr().unwrap().port();
    let compute = cluster.compute_with("acme/main", &["--set=max_logical_replication_workers=0"]);
    insert(&compute, 1, 100);
    cluster.run(&["branch", "create", "acme/dev"]);
    compute.sql(&[
        "create table \"odd \"\" name\" as select 1",
        &format!("create subscription s connection 'host=127.0.0.1 port={port}' publication p with (connect = false)"),
        "alter subscription s enable",
        "create database closed template postgres allow_connections false",
        "alter role postgres in database template1 set role = pg_monitor",
    ]);
    cluster.wait_until_uploaded();

    let (passed, checks) = drill(&cluster);
    assert_eq!(
        (passed, rows(&checks)),
        (true, json!([["dev", 100, null], ["main", 202, null]]))
    );
    publisher.set_nonblocking(true).unwrap();
    assert!(publisher.accept().is_err());
    let written = format!("{:?}", files(&cluster.path("")));
    assert!(
        ["lakebed-drill", "epochs", "claim-", "superseded"]
            .iter()
            .all(|name| !written.contains(name))
    );
    insert(&compute, 101, 101);
    compute.stop();
    cluster.wait_until_healthy();

    let mut layers = files(&tenant_directory(&cluster, "acme").join("shards"));
    layers.sort_by_key(|path| path.metadata().map_or(0, |found| found.len()));
    let largest = layers.pop().unwrap();
    let mut bytes = fs::read(&largest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&largest, bytes).unwrap();
    let unknown = cluster.path("objects/tenants").join("f".repeat(32));
    fs::create_dir(&unknown).unwrap();
    fs::write(unknown.join("object"), "").unwrap();
    let (passed, checks) = drill(&cluster);
    assert!(
        checks[0]["error"]
            .to_string()
            .contains("no backup of the controllers knows"),
        "{checks:?}"
    );
    let name = largest.file_name().unwrap().to_str().unwrap();
    assert!(
        !passed && checks[1]["error"].to_string().contains(name),
        "{checks:?}"
    );
}

#[test]
fn a_bucket_that_1dda518_has_recovered_before_is_recovered_whole() {
    let mut cluster = Deployment::new(small());
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/bucket-1dda518.tar.xz");
    run(Command::new("tar")
        .arg("-xf")
        .arg(archive)
        .current_dir(cluster.path("")));
    start_all(&mut cluster);
    recover(&cluster, &[]);
    let count = "select count(*) from t where v = md5(n::text)";
    assert_eq!(cluster.compute("acme/main").sql(&[count]), "1500");
    let (passed, checks) = drill(&cluster);
    assert_eq!(
        (passed, rows(&checks)),
        (true, json!([["dev", 1000, null], ["main", 1500, null]]))
    );
}
