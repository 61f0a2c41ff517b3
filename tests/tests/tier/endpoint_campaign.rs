//! Agents' hosts, gateways and the controllers' leader fail under load. Nobody operates the cluster: a client that reconnects with
//! the same string must get through, and no acknowledged commit may be missing.
//!
//! `LAKEBED_CAMPAIGN_SECONDS` and `LAKEBED_CAMPAIGN_SEED` make it longer and repeat its choices (`tests/fault-campaign`).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::recorder::{Recorder, TABLE};
use postgres::{Client, NoTls};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rustix::process::Signal;

use crate::campaign::number;
use crate::endpoints::{Hosted, value};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    KillHost,
    FreezeHost,
    /// Its compute goes on writing until it is fenced.
    FreezeAgent,
    StopAgent,
    KillHostAndLeader,
    KillGateway,
}

#[test]
fn one_connection_string_survives_the_loss_of_agents_and_gateways() {
    let (seed, seconds) = (
        number("LAKEBED_CAMPAIGN_SEED", 1),
        number("LAKEBED_CAMPAIGN_SECONDS", 0),
    );
    println!("seed {seed}, at least {seconds} s");
    let mut random = StdRng::seed_from_u64(seed);
    let nodes = ["s1", "s2", "s3", "p101", "a1", "a2", "g1", "g2"];
    // Through tunnels, as between hosts.
    let mut cluster = Hosted::on(Deployment::start(
        Settings {
            gateway: "direct = false".to_owned(),
            ..Settings::default()
        },
        &nodes,
    ));
    let both = format!("{},{}", cluster.address("g1"), cluster.address("g2"));
    let url = cluster
        .url_at("g1", "acme-main")
        .replace(&cluster.address("g1"), &both);
    cluster.sql("acme-main", TABLE);
    let (began, mut clients, mut commits, mut longest) = (Instant::now(), 0.., 0, BTreeMap::new());
    while longest.is_empty() || began.elapsed().as_secs() < seconds {
        use Fault::*;
        let mut round = [
            KillHost,
            FreezeHost,
            FreezeAgent,
            StopAgent,
            KillHostAndLeader,
            KillGateway,
        ];
        round.shuffle(&mut random);
        for (fault, client) in round.into_iter().zip(&mut clients) {
            let recorder = Recorder::start(&url, client, 0);
            wait_until("commits", || recorder.acknowledged() > 20);
            let (agent, leader) = (
                cluster.show("acme-main")["agent"].as_str().unwrap().to_owned(),
                cluster.leader(),
            );
            let (struck, mut down) = (Instant::now(), vec![agent.clone()]);
            match fault {
                KillHost | KillHostAndLeader => {
                    cluster.process(&agent).signal_host(Signal::KILL);
                    cluster.0.take(&agent).wait();
                    if fault == KillHostAndLeader {
                        cluster.0.take(&leader).kill();
                        down.push(leader);
                    }
                }
                FreezeHost => cluster.process(&agent).signal_host(Signal::STOP),
                FreezeAgent => cluster.process(&agent).pause(),
                StopAgent => assert!(cluster.0.take(&agent).stop().success()),
                KillGateway => {
                    cluster.0.take("g1").kill();
                    down = vec!["g1".to_owned()];
                }
            }
            // One attempt: the gateway waits for the endpoint.
            let mut again =
                Client::connect(&url, NoTls).unwrap_or_else(|error| panic!("{fault:?}: {error:?}"));
            again
                .batch_execute(&format!("insert into recorded values (-1, {client})"))
                .unwrap();
            let outage = struck.elapsed();
            println!("{fault:?}: a commit after {outage:?}");
            longest
                .entry(fault)
                .and_modify(|before: &mut Duration| *before = outage.max(*before))
                .or_insert(outage);
            match fault {
                FreezeHost | FreezeAgent => cluster.process(&agent).signal_host(Signal::CONT),
                _ => down.iter().for_each(|name| cluster.0.up(name)),
            }
            let record = recorder.stop();
            let stored = value(
                &mut again,
                &format!("select count(*) from recorded where client = {client}"),
            );
            assert!(
                (record.acknowledged..=record.attempted).contains(&stored.parse().unwrap()),
                "{fault:?}: {stored} of {record:?}"
            );
            commits += record.acknowledged;
            cluster.wait_for("one compute, on one of two agents", |status| {
                let agents = status["agents"].as_array().unwrap();
                agents.len() == 2
                    && agents
                        .iter()
                        .map(|agent| agent["computes"].as_u64().unwrap())
                        .sum::<u64>()
                        == 1
            });
            cluster.wait_until_healthy();
            // The agent that came back has not taken the branch again.
            again
                .batch_execute(&format!("insert into recorded values (-2, {client})"))
                .unwrap();
        }
    }
    println!("{commits} commits, none lost; longest outages: {longest:#?}");
}
