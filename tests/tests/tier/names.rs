//! Commands take names where they take IDs, and long ones show progress.

use std::fs;

use lakebed_tests::deployment::{Deployment, Settings};

#[test]
fn names_stand_for_ids() {
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "p101"]);
    cluster.create_tenant("acme", 2);
    cluster.create_tenant("other", 1);
    let dev = cluster.json(&["branch", "create", "acme/dev"]).remove(0);
    let main = cluster
        .json(&["branch", "list", "--connect", &cluster.connect("acme")])
        .pop()
        .unwrap();
    assert_ne!(dev["timeline"], main["timeline"]);

    let live = cluster.run(&["draw", "layers", "--branch=acme/main", "--shard=1"]);
    assert!(live.contains("branch acme/main, shard 1of2"), "{live}");
    cluster.refuses(&["draw", "layers", "--branch=acme/main"], "--shard, from 0 to 1");
    let file = cluster.path("layers.json");
    fs::write(&file, cluster.process("p101").admin("/v1/layers").to_string()).unwrap();
    let draw = |timeline: &str| {
        cluster.run(&[
            "draw",
            "layers",
            file.to_str().unwrap(),
            "--shard=1of2",
            "--timeline",
            timeline,
        ])
    };
    let by_id = draw(main["timeline"].as_str().unwrap());
    assert_eq!(draw("acme/main"), by_id);
    let areas = |svg: &str| {
        svg.lines()
            .filter(|line| line.contains("pages, "))
            .map(str::to_owned)
            .collect::<std::collections::BTreeSet<_>>()
    };
    assert!(
        !areas(&live).is_empty() && areas(&live) == areas(&by_id),
        "{live}\n{by_id}"
    );

    let compute = cluster.compute("acme/main");
    compute.sql(&["create table t as select 1"]);
    compute.stop();
    cluster.wait_until_uploaded();
    let (store, wal) = (cluster.store(), cluster.path("wal"));
    assert_eq!(
        cluster.json(&["scrub", &store, "--tenant=other"])[0]["timelines"],
        1
    );
    cluster.refuses(&["scrub", &store, "--tenant=nobody"], "has no tenant 'nobody'");
    let mistyped = cluster.path("mistyped");
    let address = format!("file://{}", mistyped.display());
    cluster.refuses(&["scrub", &address], "does not exist");
    assert!(!mistyped.exists());
    let restore = [
        "wal",
        "restore",
        "--from",
        &store,
        "--tenant=acme",
        "--to",
        wal.to_str().unwrap(),
    ];
    cluster.refuses(
        &[&restore[..], &["--branch=none"]].concat(),
        "has no branch 'none'",
    );
    let restored = cluster
        .json(&[&restore[..], &["--branch=main"]].concat())
        .remove(0);
    assert_ne!(restored["start_lsn"], restored["end_lsn"]);
    cluster.refuses(
        &["recover", "--from", &store, "--cluster=nobody"],
        "no cluster with that ID or tenant",
    );
    assert_eq!(
        cluster.json(&["recover", "--from", &store, "--cluster=acme"])[0]["result"],
        "not_needed"
    );

    // Nothing can take its shards yet, so the command waits, and says so on standard error.
    let waited = cluster
        .try_run(&["node", "drain", "pageserver-101", "--wait=3"])
        .unwrap_err();
    assert!(
        waited.contains(" s]\n") && waited.contains("3 shards left"),
        "{waited}"
    );
    cluster.run(&["node", "drain", &cluster.address("p101"), "--undo"]);
    cluster.up("p102");
    cluster.up("s2");
    cluster.wait_for("new nodes", |status| {
        status["nodes"].as_array().unwrap().len() == 4
    });
    cluster.refuses(&["node", "drain", "127.0.0.1"], "matches several nodes");
    cluster.refuses(
        &["tenant", "move-shard", "other", "0", "safekeeper-1"],
        "no suitable node",
    );
    cluster.run(&["tenant", "move-shard", "other", "0", "pageserver-102"]);
    assert!(cluster.run(&["tenant", "list", "--json"]).contains("[102]"));
    cluster.run(&[
        "safekeeper",
        "change",
        "other",
        "main",
        "--to=safekeeper-2",
        "--wait=60",
    ]);
    assert!(
        cluster
            .run(&["safekeeper", "status", "other", "main", "--json"])
            .contains("[2]")
    );
}

#[test]
fn a_token_is_revoked_by_a_name_that_is_unique() {
    let cluster = Deployment::start(
        Settings {
            controllers: 1,
            tls: Some("require"),
            ..Settings::default()
        },
        &[],
    );
    let create = |name| {
        cluster
            .json(&["token", "create", name, "--role=viewer"])
            .remove(0)["id"]
            .clone()
    };
    let [ci, first, second] = ["ci", "twin", "twin"].map(create);
    assert_eq!(cluster.json(&["token", "revoke", "ci"])[0]["id"], ci);
    cluster.refuses(&["token", "revoke", "twin"], "several tokens are named twin");
    cluster.run(&["token", "revoke", first.as_str().unwrap()]);
    assert_eq!(cluster.json(&["token", "revoke", "twin"])[0]["id"], second);
}
