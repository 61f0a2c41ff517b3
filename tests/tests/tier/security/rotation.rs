//! Changes of credentials on a running cluster.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lakebed_pgtest::{is_full_run, wait_until};
use lakebed_tests::deployment::{Deployment, Settings};
use postgres::Client;

use super::{assert_fails, settings, token};
use crate::endpoints::{Hosted, value};

/// Runs `work` while a client commits rows, none of which may fail. `work` gets a function that waits for more commits.
fn under_load(mut client: Client, work: impl FnOnce(&dyn Fn())) -> u64 {
    client
        .batch_execute("create table if not exists load (filler text)")
        .unwrap();
    let pause = if is_full_run() { "0.005" } else { "0.025" };
    let insert = format!("insert into load values (repeat('x', 500)); select pg_sleep({pause})");
    let (commits, done) = (AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                client.batch_execute(&insert).unwrap();
                commits.fetch_add(1, Ordering::Relaxed);
            }
        });
        let progress = || {
            let target = commits.load(Ordering::Relaxed) + 5;
            wait_until("commits", || {
                assert!(!writer.is_finished(), "a transaction failed");
                commits.load(Ordering::Relaxed) >= target
            });
        };
        let worked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(&progress)));
        done.store(true, Ordering::Relaxed);
        worked.unwrap();
    });
    commits.into_inner()
}

fn restart(cluster: &mut Deployment, name: &str) {
    assert!(cluster.take(name).stop().success(), "{name}");
    cluster.up(name);
}

#[test]
fn certificates_and_keys_rotate_without_a_failed_transaction() {
    let nodes = [
        ("controller", "c1"),
        ("safekeeper", "s1"),
        ("pageserver", "p101"),
        ("agent", "a1"),
        ("gateway", "g1"),
        ("admin", "test"),
    ];
    let tunnelled = Settings {
        gateway: "direct = false".to_owned(),
        ..settings(1, 1)
    };
    let mut hosted = Hosted::on(Deployment::start(tunnelled, &["s1", "p101", "a1", "g1"]));
    hosted.run(&["endpoint", "create", "reports", "--branch=acme/main", "--replica"]);
    hosted.update("acme-main", &["--pool-size=2"]);
    let mut replica = hosted.client("reports");
    let old = token(&hosted, "old --role viewer");
    let commits = under_load(hosted.client("acme-main"), |progress| {
        let cluster = &mut hosted.0;
        nodes
            .iter()
            .for_each(|(role, name)| cluster.issue("next", role, name));
        let read = |path: &str| fs::read(cluster.path(path)).unwrap();
        let (new_ca, both) = (
            read("next/ca/ca.crt"),
            [read("pki/ca/ca.crt"), read("next/ca/ca.crt")].concat(),
        );
        let replace = |cluster: &Deployment, file: &str, content: Option<&[u8]>| {
            for (role, name) in nodes {
                let new = fs::read(cluster.path(&format!("next/{role}-{name}/{file}"))).unwrap();
                fs::write(
                    cluster.credentials(role, name).join(file),
                    content.unwrap_or(&new),
                )
                .unwrap();
            }
        };
        replace(cluster, "ca.crt", Some(&both));
        cluster.run(&["token", "rotate-key"]);
        for (command, file) in [("encrypt", "first.key"), ("rotate-key", "second.key")] {
            let path = cluster.path(file).display().to_string();
            cluster.run(&["key", "generate", &path]);
            cluster.run(&[
                "tenant",
                command,
                "acme",
                &format!("--encryption-key=file://{path}"),
            ]);
        }
        progress();
        replace(cluster, "tls.key", None);
        replace(cluster, "tls.crt", None);
        fs::write(old.directory.join("ca.crt"), &new_ca).unwrap();
        wait_until("the controller's new certificate", || {
            old.run(cluster, "status").is_ok()
        });
        replace(cluster, "ca.crt", Some(&new_ca));
        // New connections are made by processes that have reloaded their files.
        for name in ["s1", "p101"] {
            restart(cluster, name);
            progress();
        }
        let renewals = |cluster: &Deployment| {
            cluster
                .process("a1")
                .log()
                .matches("renewed the compute's token")
                .count()
        };
        let before = renewals(cluster);
        cluster.run(&["token", "rotate-key", "--revoke"]);
        assert_fails(old.run(cluster, "status"), "signing key is unknown");
        wait_until("new tokens for both computes", || renewals(cluster) >= before + 2);
        restart(cluster, "s1");
        progress();
        // A safekeeper admits computes by its stored keys.
        assert!(cluster.take("c1").stop().success());
        restart(cluster, "s1");
        progress();
        cluster.up("c1");
    });
    wait_until("the replica to follow", || {
        value(&mut replica, "select count(*) from load") == commits.to_string()
    });

    hosted.wait_for("the agent", |status| status["agents"][0]["liveness"] == "up");
    hosted.run(&["branch", "create", "acme/dev"]);
    assert_eq!(
        hosted.sql("acme-dev", "select count(*) from load"),
        commits.to_string()
    );
    for file in [
        hosted.path("a1/credentials/acme-dev/token"),
        hosted.credentials("agent", "a1").join("tls.key"),
    ] {
        assert!(file.exists());
        let read = hosted
            .client("acme-dev")
            .simple_query(&format!("select pg_read_file('{}')", file.display()));
        // Only root can run Postgres as another user.
        match rustix::process::geteuid().is_root() {
            true => assert!(format!("{read:?}").contains("Permission denied"), "{read:?}"),
            false => assert!(hosted.process("a1").log().contains("Postgres can read")),
        }
    }
    // The compute's own process reads files in the data directory, so it must have no more rights than Postgres.
    let users = hosted.sql("acme-dev", "select string_agg(substring(status from 'Uid:[^\\n]*'), ',') from (select pg_read_file('/proc/' || pid || '/status') status from (select substring(pg_read_file('/proc/' || split_part(pg_read_file('postmaster.pid'), e'\\n', 1) || '/status') from 'PPid:\\s*(\\d+)') pid union all select 'self') p) s");
    let (sidecar, postgres) = users.split_once(',').unwrap();
    assert_eq!(sidecar, postgres);
    hosted.run(&["endpoint", "suspend", "acme-dev", "--force"]);
    wait_until("the token's removal", || {
        !hosted.path("a1/credentials/acme-dev").exists()
    });
}

#[test]
fn a_running_cluster_switches_to_tls_node_by_node() {
    let nodes = ["c1", "c2", "c3", "s1", "s2", "s3", "p101"];
    let mut cluster = Deployment::start(
        Settings {
            tls: None,
            ..settings(3, 3)
        },
        &nodes[3..],
    );
    cluster.create_tenant("acme", 1);
    cluster.refuses(&["token", "create", "early", "--role=admin"], "only over TLS");
    let switch = |cluster: &mut Deployment, mode, progress: &dyn Fn()| {
        cluster.settings.tls = Some(mode);
        for name in nodes {
            restart(cluster, name);
            wait_until("the node to be ready", || {
                cluster.process(name).readiness().0 == 200
            });
            progress();
        }
        cluster.wait_until_healthy();
    };
    let plain = cluster.compute("acme/main");
    let mut commits = under_load(plain.connection(), |progress| {
        switch(&mut cluster, "accept", progress);
        cluster.refuses(&["token", "create", "early", "--role=admin"], "only over TLS");
        switch(&mut cluster, "prefer", progress);
    });
    plain.stop();
    let granted = token(&cluster, "main --role compute --for acme/main");
    let credentials = format!("--credentials={}", granted.directory.display());
    let compute = cluster.compute_with("acme/main", &[&credentials]);
    commits += under_load(compute.connection(), |progress| {
        switch(&mut cluster, "require", progress)
    });
    compute.stop();
    let mut last = cluster.compute_with("acme/main", &[&credentials, "--lease-ms=10000"]);
    assert_eq!(last.sql(&["select count(*) from load"]), commits.to_string());
    cluster.run(&["token", "revoke", &granted.id]);
    assert!(
        !last.sidecar.wait().success() && last.sidecar.log().contains("was revoked"),
        "{}",
        last.sidecar.log()
    );
    let without = cluster
        .command(&["status"])
        .env_remove("LAKEBED_CREDENTIALS")
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&without.stderr).contains("this node requires TLS"),
        "{without:?}"
    );
}
