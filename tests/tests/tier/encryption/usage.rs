//! Retiring a key.

use std::fs;
use std::process::Command;

use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::Deployment;
use serde_json::{Value, json};

use super::{create, new_key, start};

/// The kinds of use that need a key, or may. The exit status must agree.
fn needing(cluster: &Deployment, arguments: &[&str]) -> Vec<Value> {
    let output = cluster
        .command(&["key", "usage", "--json", "--allow-unknown"])
        .args(arguments)
        .output()
        .unwrap();
    let uses = serde_json::Deserializer::from_slice(&output.stdout)
        .into_iter::<Value>()
        .map(Result::unwrap);
    let kinds: Vec<_> = uses
        .filter(|found| found["needed"] != "no")
        .map(|mut found| found["used_by"].take())
        .collect();
    assert_eq!(output.status.success(), kinds.is_empty(), "{output:?}");
    kinds
}

#[test]
fn a_deleted_tenant_survives_the_destruction_of_a_key_that_nothing_needs() {
    let mut cluster = start(&["s1", "s2", "s3", "p101"]);
    let ((path, first), (_, second)) = (new_key(&cluster, "first.key"), new_key(&cluster, "second.key"));
    let old = first.split_once('=').unwrap().1;
    create(&cluster, &first, "--shards=1");
    let compute = cluster.compute("acme/main");
    compute.sql(&["create table t as select 42 n"]);
    compute.stop();
    assert_eq!(needing(&cluster, &[old]), ["backup", "tenant"]);
    cluster.run(&["tenant", "delete", "acme", "--yes"]);
    assert_eq!(needing(&cluster, &[old]), ["backup", "deleted_tenant"]);
    assert_eq!(cluster.json(&["key", "status"])[0]["deleted"], true);

    cluster.refuses(&["key", "usage", &format!("{old}x")], "check its spelling");

    let copy = format!("--store=file://{}", cluster.path("copy").display());
    cluster.refuses(&["key", "usage", old, &copy], "does not exist");
    fs::create_dir(cluster.path("copy")).unwrap();
    cluster.refuses(&["key", "usage", old, &copy], "has none");
    wait_until("a copy of the backups", || {
        let paths = [cluster.path("objects/control"), cluster.path("copy")];
        Command::new("cp")
            .arg("-r")
            .args(paths)
            .status()
            .unwrap()
            .success()
    });

    cluster.take("s3").kill();
    cluster.wait_for("s3 to be down", |status| {
        status["problems"].to_string().contains("safekeeper 3 is down")
    });
    let rotated = &cluster.json(&["tenant", "rotate-key", "acme", &second])[0]["encryption"];
    assert_eq!(
        (&rotated["version"], &rotated["phase"]),
        (&json!(2), &json!("encrypted"))
    );
    assert_eq!(needing(&cluster, &[old]), ["node"]);
    cluster.up("s3");
    wait_until("nothing to need the key", || needing(&cluster, &[old]).is_empty());
    assert_eq!(needing(&cluster, &[old, &copy]), ["backup"]);

    fs::remove_file(path).unwrap();
    cluster.take("p101").kill();
    cluster.up("p101");
    cluster.run(&["tenant", "undelete", "acme"]);
    assert_eq!(cluster.compute("acme/main").sql(&["select n from t"]), "42");
}
