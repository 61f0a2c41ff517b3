//! Controllers, pageservers and whole zones are killed, frozen and partitioned under load. Nobody operates the cluster: each fault
//! lasts until clients have committed and read cold pages in spite of it. No query may fail, and no commit may be missing.
//!
//! `LAKEBED_CAMPAIGN_SECONDS` and `LAKEBED_CAMPAIGN_SEED` make it longer and repeat its choices (`tests/fault-campaign`).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use lakebed_pgtest::{is_full_run, wait_until};
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::recorder::{Recorder, TABLE};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};

use crate::campaign::number;

/// Each fault reads this many small tables that the compute has not read yet, so that it almost surely needs every shard.
const COLD_TABLES: usize = 16;
const FAULTS: usize = 9;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Kill,
    Freeze,
    Partition,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Victim {
    Leader,
    Pageserver,
    /// That of the leader: its controller, safekeeper and pageserver.
    Zone,
}

#[test]
fn the_cluster_survives_random_faults_without_an_operator() {
    let (seed, seconds) = (
        number("LAKEBED_CAMPAIGN_SEED", 1),
        number("LAKEBED_CAMPAIGN_SECONDS", 0),
    );
    println!("seed {seed}, at least {seconds} s");
    let mut random = StdRng::seed_from_u64(seed);
    let settings = Settings {
        faults: true,
        controller: "settle_s = 1".to_owned(),
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "s2", "s3", "p101", "p102", "p103"]);
    cluster.create_tenant("acme", 3);
    let mut compute = cluster.compute("acme/main");
    compute.sql(&[TABLE]);
    let tables: Vec<String> = (0..FAULTS * COLD_TABLES)
        .map(|table| format!("create table cold{table} as select 1 n"))
        .collect();
    compute.sql(&[&tables.join(";")]);
    let (began, mut acknowledged) = (Instant::now(), [0; 2]);
    let (mut longest_commit, mut longest_read) = (Duration::ZERO, BTreeMap::new());
    loop {
        compute.kill();
        compute = cluster.compute("acme/main");
        for (client, expected) in acknowledged.iter().enumerate() {
            assert_eq!(
                compute.sql(&[&format!("select count(*) from recorded where client = {client}")]),
                expected.to_string()
            );
        }
        if !longest_read.is_empty() && began.elapsed().as_secs() >= seconds {
            break;
        }
        let clients =
            [0, 1].map(|client| Recorder::start(&compute.url(), client, acknowledged[client as usize]));
        let mut reader = compute.connection();
        let faults = [Fault::Kill, Fault::Freeze, Fault::Partition];
        let mut round: Vec<_> = [Victim::Leader, Victim::Pageserver, Victim::Zone]
            .into_iter()
            .flat_map(|victim| faults.map(|fault| (victim, fault)))
            // A short run has each victim and each fault once, instead of every pair.
            .step_by(if is_full_run() || seconds > 0 {
                1
            } else {
                faults.len() + 1
            })
            .collect();
        round.shuffle(&mut random);
        for (turn, (victim, fault)) in round.into_iter().enumerate() {
            let (leader, status) = (cluster.leader(), cluster.status());
            let names = match victim {
                Victim::Leader => vec![leader],
                Victim::Pageserver => vec![format!(
                    "p{}",
                    status["tenants"][0]["pageservers"][random.random_range(0..3)]
                )],
                Victim::Zone => vec![
                    format!("s{}", &leader[1..]),
                    format!("p10{}", &leader[1..]),
                    leader,
                ],
            };
            let struck = Instant::now();
            for name in &names {
                match fault {
                    Fault::Kill => cluster.take(name).kill(),
                    Fault::Freeze => cluster.process(name).pause(),
                    Fault::Partition => cluster.cut_off(name, true),
                }
            }
            for table in turn * COLD_TABLES..(turn + 1) * COLD_TABLES {
                assert_eq!(
                    reader
                        .query_one(&format!("table cold{table}"), &[])
                        .expect("a query")
                        .get::<_, i32>(0),
                    1
                );
            }
            let stall = struck.elapsed();
            println!("{fault:?} {names:?}: read after {stall:?}");
            let longest: &mut Duration = longest_read.entry((victim, fault)).or_default();
            *longest = stall.max(*longest);
            let before = clients.each_ref().map(Recorder::acknowledged);
            wait_until("commits during the fault", || {
                clients
                    .iter()
                    .zip(before)
                    .all(|(client, before)| client.acknowledged() > before + 20)
            });
            cluster.wait_for("the others to take over", |status| {
                let nodes = status["nodes"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .filter(|node| node["role"] == "pageserver" && node["load"] != 0);
                let mut in_use = nodes
                    .map(|node| format!("p{}", node["node_id"]))
                    .chain([format!("c{}", status["controller"]["leader_id"])]);
                in_use.all(|name| name != "c0" && !names.contains(&name))
            });
            for name in &names {
                match fault {
                    Fault::Kill => cluster.up(name),
                    Fault::Freeze => cluster.process(name).resume(),
                    Fault::Partition => cluster.cut_off(name, false),
                }
            }
            // So that the next victim has a shard.
            cluster.wait_for("one shard on each pageserver", |status| {
                status["nodes"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .all(|node| node["load"] == 1)
            });
            cluster.wait_until_healthy();
        }
        for (client, total) in clients.into_iter().zip(&mut acknowledged) {
            let record = client.stop();
            assert_eq!(record.error, None);
            (*total, longest_commit) = (record.acknowledged, record.longest.max(longest_commit));
        }
    }
    println!(
        "{} commits, none lost; longest commit {longest_commit:?}; longest read stalls: {longest_read:#?}",
        acknowledged.iter().sum::<u64>()
    );
}
