//! Reboots and shutdowns in the order of the shipped systemd units keep unlogged tables.

use std::fs;
use std::path::Path;

use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::{Deployment, Settings};

use super::Hosted;

const ENDPOINT: &str = "acme-main";
/// Without an order in the units, they stop in this one, which is the worst.
const ROLES: [&str; 5] = ["safekeeper", "pageserver", "controller", "agent", "gateway"];

fn is_after(role: &str, other: &str) -> bool {
    let unit = format!("../deploy/systemd/lakebed-{role}.service");
    let unit = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(unit)).unwrap();
    let lists = unit.lines().filter_map(|line| line.strip_prefix("After="));
    lists
        .flat_map(str::split_whitespace)
        .any(|unit| unit == format!("lakebed-{other}.service"))
}

/// Calls `stopped` after each node.
fn shut_down(cluster: &mut Hosted, nodes: &[&str], stopped: impl Fn(&Hosted, &str)) {
    let mut roles = ROLES.to_vec();
    while !roles.is_empty() {
        let next = roles
            .iter()
            .position(|role| !roles.iter().any(|other| is_after(other, role)));
        let role = roles.remove(next.expect("an order without a cycle"));
        for node in nodes.iter().filter(|node| node[..1] == role[..1]) {
            cluster.0.stop(node);
            stopped(cluster, node);
        }
    }
}

#[track_caller]
fn check_rows(cluster: &Hosted) {
    let mut rows = None;
    wait_until("the endpoint", || {
        let client = cluster.try_client(ENDPOINT).ok();
        rows = client.and_then(|mut client| client.query_one("select count(*) from scratch", &[]).ok());
        rows.is_some()
    });
    assert_eq!(rows.unwrap().get::<_, i64>(0), 1000);
}

#[test]
fn a_reboot_without_a_quorum_and_a_shutdown_of_the_cluster_keep_unlogged_tables() {
    let settings = Settings {
        controllers: 1,
        ..Settings::default()
    };
    let mut cluster = Hosted::on(Deployment::start(
        settings,
        &["s1", "s2", "s3", "p101", "g1", "a1"],
    ));
    cluster.sql(
        ENDPOINT,
        "create unlogged table scratch as select generate_series(1, 1000) n",
    );
    cluster.0.add(&["a2"]);
    cluster.0.take("s3").kill();

    // A client wakes the endpoint on the other agent just before the host's safekeeper stops.
    let host = ["s1", "p101", "a1"];
    shut_down(&mut cluster, &host, |cluster, node| {
        if node == "a1" {
            check_rows(cluster);
        }
    });
    let computes = cluster.path("a2/computes");
    wait_until("the lease to expire", || {
        let log = |entry: fs::DirEntry| fs::read_to_string(entry.path().join("postgres.log")).ok();
        let mut logs = fs::read_dir(&computes).unwrap().flatten().filter_map(log);
        logs.any(|log| log.contains("shutdown request"))
    });
    cluster.0.up_all(&host);
    check_rows(&cluster);

    // The controllers start the endpoint on the second agent while the first one stops.
    let all = ["c1", "s1", "s2", "p101", "g1", "a2", "a1"];
    shut_down(&mut cluster, &all, |cluster, node| {
        if node == "a2" {
            cluster.wait_for_endpoint(ENDPOINT, "a move", |row| {
                row["agent"] == "a1" && row["state"] != "suspended"
            });
        }
    });
    cluster.0.up_all(&all);
    check_rows(&cluster);
}
