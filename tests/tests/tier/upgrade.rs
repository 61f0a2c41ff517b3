//! A cluster of each release is upgraded node by node under load.

use std::path::PathBuf;
use std::process::Stdio;

use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::recorder::{Recorder, TABLE};
use lakebed_tests::{Compute, released_build};

use crate::endpoints::Hosted;

const NODES: [&str; 5] = ["s1", "s2", "s3", "p101", "p102"];
const COUNT: &str = "select count(*) from recorded";
const BALANCED: &str =
    "select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history)";

/// Restarts a node with a release's program, or with the one under test.
fn replace(cluster: &mut Deployment, name: &str, release: Option<&PathBuf>) {
    assert!(cluster.take(name).stop().success(), "{name}");
    cluster.settings.released = release.cloned();
    cluster.up(name);
    wait_until("the node to be healthy", || {
        cluster.process(name).health().0 == 200
    });
}

/// Works in a mixed cluster too, and leaves the way back open.
fn change_two_settings(cluster: &Deployment) {
    let tenant = &cluster.json(&["tenant", "set", "acme", "--window=30d", "--image-deltas=9"])[0];
    assert!(
        tenant["window"] == "30d" && tenant["image_deltas"] == 9,
        "{tenant}"
    );
}

#[test]
#[ignore = "compiles the fourth release: run ./test --full"]
fn computes_and_safekeepers_of_the_fourth_release_work_with_current_ones() {
    mix_computes_and_safekeepers("eb0d878d");
}

#[test]
#[ignore = "compiles the fifth release: run ./test --full"]
fn computes_and_safekeepers_of_the_fifth_release_work_with_current_ones() {
    mix_computes_and_safekeepers("ee1b79c0");
}

fn mix_computes_and_safekeepers(commit: &str) {
    let released = released_build(commit);
    let settings = Settings {
        controllers: 1,
        released: Some(released.clone()),
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &NODES);
    cluster.create_tenant("acme", 2);
    for (safekeepers, computes) in [(Some(&released), None), (None, Some(released.clone()))] {
        ["s1", "s2", "s3"]
            .iter()
            .for_each(|name| replace(&mut cluster, name, safekeepers));
        cluster.settings.released = computes;
        // Small caches, so that pages come from the release's pageservers in every way.
        let primary = cluster.compute_with("acme/main", &["--local-cache=4MiB", "--set=shared_buffers=1MB"]);
        primary.run("pgbench", &["-i"]);
        let replica = cluster.compute_with("acme/main", &["--replica"]);
        primary.run("pgbench", &["-n", "-c", "4", "-t", "250"]);
        let state = |compute: &Compute| compute.sql(&["select count(*) from pgbench_history", BALANCED]);
        wait_until("the replica to have every commit", || {
            state(&replica) == "1000\nt"
        });
        replica.stop();
        primary.kill();
        let successor = cluster.compute("acme/main");
        assert_eq!(state(&successor), "1000\nt");
        successor.stop();
    }
}

#[test]
#[ignore = "compiles the first release: run ./test --full"]
fn the_first_release_is_upgraded_node_by_node_under_load() {
    let released = released_build("42762df");
    let mut cluster = Deployment::start(
        Settings {
            controllers: 1,
            released: Some(released.clone()),
            ..Settings::default()
        },
        &NODES,
    );
    cluster.create_tenant("acme", 2);
    let loader = cluster.compute("acme/main");
    loader.run("pgbench", &["-i", "-s", "2"]);
    loader.sql(&[TABLE]);
    loader.stop();
    // This compute of the first release starts cold, and runs throughout.
    let compute = cluster.compute("acme/main");
    let mut pgbench = compute
        .program("pgbench")
        .args(["-n", "-c", "2", "-R", "50", "-T", "3600"])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let recorder = Recorder::start(&compute.url(), 0, 0);
    let restart = |cluster: &mut Deployment, name: &str, release: Option<&PathBuf>| {
        replace(cluster, name, release);
        let before = recorder.acknowledged();
        wait_until("more commits", || recorder.acknowledged() > before + 100);
    };

    // Until the last node is upgraded, the controller writes the old format and can be rolled back.
    restart(&mut cluster, "c1", None);
    restart(&mut cluster, "s1", None);
    wait_until("a transaction of pgbench", || compute.sql(&[BALANCED]) == "t");
    let before_branch = recorder.acknowledged();
    cluster.run(&["branch", "create", "acme/mixed"]);
    cluster.refuses(
        &["branch", "protect", "acme/main"],
        "needs every node to run the new release",
    );
    assert!(cluster.run(&["status"]).contains("the upgrade is incomplete"));
    change_two_settings(&cluster);
    restart(&mut cluster, "c1", Some(&released));
    assert!(
        cluster
            .run(&[
                "branch",
                "list",
                &format!("--connect={}", cluster.connect("acme"))
            ])
            .contains("mixed")
    );
    for name in ["c1", "p101", "s2", "s3"] {
        restart(&mut cluster, name, None);
        assert_eq!(cluster.status()["protocol"], 1);
    }
    restart(&mut cluster, "p102", None);
    cluster.wait_for("the first backup", |status| {
        status["protocol"] == 2 && status["backup"]["stored_revision"] == status["backup"]["revision"]
    });
    cluster.run(&["branch", "protect", "acme/main"]);
    cluster.settings.controllers = 3;
    ["c2", "c3"].iter().for_each(|name| cluster.up(name));
    cluster.wait_until_healthy();

    assert!(pgbench.try_wait().unwrap().is_none(), "pgbench has failed");
    pgbench.kill().unwrap();
    pgbench.wait().unwrap();
    let record = recorder.stop();
    println!("{record:?}");
    assert_eq!(record.error, None);
    compute.stop();
    assert_eq!(
        cluster.compute("acme/main").sql(&[COUNT, BALANCED]),
        format!("{}\nt", record.acknowledged)
    );
    let has_all = format!("select count(*) >= {before_branch} from recorded");
    assert_eq!(cluster.compute("acme/mixed").sql(&[&has_all, BALANCED]), "t\nt");
}

#[test]
#[ignore = "compiles the second release: run ./test --full"]
fn the_second_release_is_upgraded_node_by_node_under_load() {
    upgrade_with_endpoints("1dda518", |_| {});
}

#[test]
#[ignore = "compiles the third release: run ./test --full"]
fn the_third_release_is_upgraded_node_by_node_under_load() {
    let cluster = upgrade_with_endpoints("4170961", |cluster| {
        cluster.sql(
            "acme-main",
            "create table early as select generate_series(1, 100000) n",
        );
        cluster.run(&["snapshot", "create", "acme/main", "--name=launch"]);
        cluster.sql("acme-main", "delete from early where n > 10");
    });
    let rows = cluster.sql("acme-main", COUNT);
    // The first stored operation makes the controllers write their new format.
    cluster.run(&["snapshot", "restore", "acme/launch", "--keep-as=before"]);
    assert_eq!(cluster.sql("acme-main", "select sum(n) from early"), "5000050000");
    cluster.run(&["branch", "create", "acme/audit", "--from=before"]);
    assert_eq!(cluster.sql("acme-audit", COUNT), rows);
}

#[test]
#[ignore = "compiles the fourth release: run ./test --full"]
fn the_fourth_release_is_upgraded_node_by_node_under_load() {
    upgrade_with_endpoints("eb0d878d", |_| {});
}

#[test]
#[ignore = "compiles the fifth release: run ./test --full"]
fn the_fifth_release_is_upgraded_node_by_node_under_load() {
    const RANGE: &str = "0.25x256MiB..1x1GiB";
    let cluster = upgrade_with_endpoints("ee1b79c0", |_| {});
    // A default size makes the controllers write their new format.
    cluster.run(&["tenant", "limits", "acme", "--size", RANGE]);
    cluster.run(&["branch", "create", "acme/sized"]);
    assert_eq!(cluster.show("acme-sized")["size"], RANGE);
}

/// `prepare` runs while every node has the release's program.
fn upgrade_with_endpoints(commit: &str, prepare: impl FnOnce(&Hosted)) -> Hosted {
    let released = released_build(commit);
    let settings = Settings {
        released: Some(released.clone()),
        ..Settings::default()
    };
    let mut cluster = Hosted::on(Deployment::start(settings, &[&NODES[..], &["a1", "g1"]].concat()));
    cluster.update("acme-main", &["--pool-size=2"]);
    cluster.sql("acme-main", TABLE);
    prepare(&cluster);
    let recorder = Recorder::start(&cluster.url_at("g1", "acme-main"), 0, 0);
    let restart = |cluster: &mut Hosted, name: &str, release: Option<&PathBuf>| {
        replace(&mut cluster.0, name, release);
        let before = recorder.acknowledged();
        wait_until("more commits", || recorder.acknowledged() > before + 100);
    };

    // Each role can go back while a node of the old release remains.
    for name in ["c1", "c2", "c3", "s1", "p101"] {
        restart(&mut cluster, name, None);
        if name == "c1" {
            change_two_settings(&cluster.0);
        }
    }
    let before_branch = recorder.acknowledged();
    cluster.run(&["branch", "create", "acme/mixed"]);
    for name in ["p101", "s1", "c3", "c2", "c1"] {
        restart(&mut cluster, name, Some(&released));
    }
    let mixed = cluster.sql("acme-mixed", COUNT);
    assert!(mixed.parse::<u64>().unwrap() >= before_branch);
    // A new compute reads from old pageservers.
    cluster.run(&["branch", "create", "acme/ahead", "--from=mixed"]);
    cluster.0.settings.released = None;
    let (connect, directory) = (cluster.connect("acme/ahead"), cluster.path("ahead"));
    let keeping = Compute::start_keeping_files(&cluster.settings.postgres, &connect, &directory, &[]);
    assert_eq!(keeping.sql(&[COUNT]), mixed);
    keeping.stop();
    // They must pass over the ID of that stop.
    let ahead = cluster.compute("acme/ahead");
    assert_eq!(ahead.sql(&[COUNT]), mixed);
    ahead.stop();
    for name in ["c1", "c2", "c3"].into_iter().chain(NODES) {
        restart(&mut cluster, name, None);
    }
    let record = recorder.stop();
    assert_eq!(record.error, None);

    // These restarts end sessions. Every pairing of an old and a new gateway and agent serves.
    let mut rows = record.acknowledged;
    for (name, release) in [("g1", None), ("a1", None), ("g1", Some(&released)), ("g1", None)] {
        replace(&mut cluster.0, name, release);
        for endpoint in ["acme-main", "acme-main-pooler"] {
            rows += 1;
            let statements = format!("insert into recorded values (0, {rows}); {COUNT}");
            assert_eq!(
                cluster.sql(endpoint, &statements),
                rows.to_string(),
                "{name} {release:?}"
            );
        }
    }
    assert_eq!(cluster.sql("acme-mixed", COUNT), mixed);
    cluster.wait_until_healthy();
    cluster
}
