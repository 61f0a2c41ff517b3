//! Three controllers: membership, and what their clients see under faults.

use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lakebed_pgtest::{run, wait_until};
use lakebed_proto::v1::{self, controller_client::ControllerClient};
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::linearizability::{Operation, check};

const NODES: [&str; 4] = ["s1", "s2", "s3", "p101"];

fn branches(cluster: &Deployment, controller: &str) -> usize {
    let status = cluster.process(controller).status();
    let tenants = status["state"]["tenants"].as_object().unwrap().values();
    tenants
        .map(|tenant| tenant["branches"].as_object().unwrap().len())
        .sum()
}

#[test]
fn one_controller_grows_to_three_whose_members_can_be_replaced_and_removed() {
    let settings = Settings {
        controllers: 1,
        controller: "snapshot_every_entries = 5".to_owned(),
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &NODES);
    cluster.create_tenant("acme", 1);
    cluster.refuses(&["controller", "remove", "1"], "no majority");
    cluster.settings.controllers = 3;
    ["c2", "c3"].iter().for_each(|name| cluster.up(name));
    cluster.wait_until_healthy();
    for name in NODES {
        assert!(cluster.take(name).stop().success());
        cluster.up(name);
    }

    // The original controller loses its disk. The log has been compacted, so it needs a snapshot.
    cluster.destroy("c1");
    cluster.wait_for("the loss to be reported", |status| {
        status["problems"].to_string().contains("controller 1 is down")
    });
    cluster.run(&["branch", "create", "acme/one"]);
    // Its replacement is first started without `peers`.
    cluster.settings.controllers = 1;
    cluster.up("c1");
    cluster.settings.controllers = 3;
    wait_until("the stray controller to be unready", || {
        cluster.process("c1").readiness().1.contains("set `peers`")
    });
    cluster.wait_for("the group to name it", |status| {
        status["problems"]
            .to_string()
            .contains("belongs to another group")
    });
    cluster.destroy("c1");
    cluster.up("c1");
    wait_until("the empty controller to catch up", || {
        branches(&cluster, "c1") == 2
    });
    cluster.wait_until_healthy();

    // A member that is restored from an old copy must not vote with it.
    let follower = cluster
        .controllers()
        .into_iter()
        .find(|name| *name != cluster.leader())
        .unwrap();
    let (directory, copy) = (cluster.path(&follower), cluster.path("copy"));
    assert!(cluster.take(&follower).stop().success());
    run(Command::new("cp").arg("-a").arg(&directory).arg(&copy));
    cluster.up(&follower);
    cluster.run(&["branch", "create", "acme/two"]);
    wait_until("the follower to have the branch", || {
        branches(&cluster, &follower) == 3
    });
    // Only acknowledged entries count as lost, and this one cannot commit without its acknowledgement.
    let leader = cluster.leader();
    let third = cluster
        .controllers()
        .into_iter()
        .find(|name| ![&leader, &follower].contains(&name))
        .unwrap();
    cluster.process(&third).pause();
    let connect = format!("--connect=lakebed://{}", cluster.address(&leader));
    cluster.run(&["branch", "protect", "acme/two", &connect]);
    cluster.process(&third).resume();
    cluster.destroy(&follower);
    fs::rename(&copy, &directory).unwrap();
    cluster.up(&follower);
    let mut outdated = cluster.take(&follower);
    assert!(
        !outdated.wait().success() && outdated.log().contains("has lost log entries"),
        "{}",
        outdated.log()
    );
    fs::remove_dir_all(&directory).unwrap();
    cluster.up(&follower);
    wait_until("it to rejoin", || branches(&cluster, &follower) == 3);
    cluster.wait_until_healthy();

    let leader = cluster.leader();
    cluster.run(&["controller", "remove", &leader[1..]]);
    wait_until("the removed controller to be unready", || {
        cluster.process(&leader).readiness().0 == 503
    });
    assert_eq!(cluster.status()["controllers"].as_array().unwrap().len(), 2);
    cluster.run(&["branch", "create", "acme/three"]);

    // Without a majority, the rest says so.
    let last = cluster.leader();
    cluster.take(&last).kill();
    cluster.wait_for("no leader", |status| {
        status["controller"]["leader_id"] == 0 && status["problems"][0].is_object()
    });
    fs::remove_dir_all(cluster.path(&last)).unwrap();
    cluster.up(&last);
    let survivor = cluster
        .controllers()
        .into_iter()
        .find(|name| ![&leader, &last].contains(&name))
        .unwrap();
    let connect = format!("--connect=lakebed://{}", cluster.address(&survivor));
    wait_until("advice to recover", || {
        cluster.run(&["status", &connect]).contains("empty the rest too")
    });
}

#[test]
fn a_controller_with_a_wrong_clock_or_a_stalled_disk_steps_aside() {
    let settings = Settings {
        faults: true,
        ..Settings::default()
    };
    let cluster = Deployment::start(settings, &["p101"]);
    let steps_aside = |name: &str, cause: &str| {
        let all = cluster
            .controllers()
            .into_iter()
            .map(|name| cluster.address(&name));
        let connect = format!(
            "--connect=lakebed://{},{}",
            cluster.address(name),
            Vec::from_iter(all).join(",")
        );
        wait_until("a change with that controller first in the list", || {
            cluster
                .try_run(&["node", "drain", "101", "--undo", &connect])
                .is_ok()
        });
        wait_until("it to be unready", || {
            let (code, reason) = cluster.process(name).readiness();
            code == 503 && reason.contains(cause)
        });
        let named = format!("controller {} has stepped aside: {cause}", &name[1..]);
        cluster.wait_for("the leader to name it", |status| {
            status["problems"].to_string().contains(&named)
        });
        assert!(!cluster.process(name).log().contains("lakebed recover"));
    };

    cluster.wait_until_healthy();
    let leader = cluster.leader();
    cluster.faults(&leader).set_clock_wrong(-3600);
    steps_aside(&leader, "its clock");
    cluster.faults(&leader).set_clock_wrong(0);

    cluster.wait_until_healthy();
    let leader = cluster.leader();
    cluster.faults(&leader).slow_fsync(Duration::from_secs(3600));
    steps_aside(&leader, "its Raft log is stalled");
}

/// Reads and writes a tenant's retention period through one controller until `stop`.
fn client(
    address: &str,
    origin: Instant,
    (values, answered, stop): (&AtomicU64, &AtomicU64, &AtomicBool),
) -> Vec<Operation> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let pause = Duration::from_millis(if lakebed_pgtest::is_full_run() { 10 } else { 50 });
    let mut history = Vec::new();
    for turn in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let (written, start) = (
            (turn % 3 == 0).then(|| values.fetch_add(1, Ordering::Relaxed)),
            origin.elapsed(),
        );
        let request = async {
            let (mut client, tenant) = (
                ControllerClient::new(lakebed_proto::connect(address).await.ok()?),
                "acme".to_owned(),
            );
            let Some(seconds) = written else {
                return client
                    .get_tenant(v1::GetTenantRequest { tenant })
                    .await
                    .ok()?
                    .into_inner()
                    .retention?
                    .window_seconds;
            };
            let retention = Some(v1::Retention {
                window_seconds: Some(seconds),
                window_bytes: None,
            });
            client
                .set_retention(v1::SetRetentionRequest { tenant, retention })
                .await
                .ok()
                .map(|_| seconds)
        };
        let value = runtime.block_on(async {
            tokio::time::timeout(Duration::from_secs(8), request)
                .await
                .ok()
                .flatten()
        });
        let end = if value.is_some() {
            origin.elapsed()
        } else {
            Duration::MAX
        };
        history.extend(value.or(written).map(|value| Operation {
            is_write: written.is_some(),
            value,
            start,
            end,
        }));
        answered.fetch_add(u64::from(value.is_some() && written.is_some()), Ordering::Relaxed);
        // Paces the client; it waits for nothing.
        std::thread::sleep(pause);
    }
    history
}

#[test]
fn clients_see_one_history_through_partitions_and_leader_changes() {
    const FIRST: u64 = 7 * 86_400;
    let mut cluster = Deployment::start(
        Settings {
            faults: true,
            ..Settings::default()
        },
        &NODES,
    );
    cluster.create_tenant("acme", 1);
    let addresses: Vec<String> = cluster
        .controllers()
        .iter()
        .map(|name| cluster.address(name))
        .collect();
    let (values, answered, stop, origin) = (
        AtomicU64::new(FIRST + 1),
        AtomicU64::new(0),
        AtomicBool::new(false),
        Instant::now(),
    );
    let progress = |what: &str| {
        let before = answered.load(Ordering::Relaxed);
        wait_until(what, || answered.load(Ordering::Relaxed) >= before + 10);
    };
    let (mut history, mut terms) = (
        vec![Operation {
            is_write: true,
            value: FIRST,
            start: Duration::ZERO,
            end: Duration::ZERO,
        }],
        Vec::new(),
    );
    std::thread::scope(|scope| {
        let shared = (&values, &answered, &stop);
        let clients: Vec<_> = addresses
            .iter()
            .chain(&addresses)
            .map(|address| scope.spawn(move || client(address, origin, shared)))
            .collect();
        let faults = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let rounds = if lakebed_pgtest::is_full_run() { 2 } else { 1 };
            for fault in ["freeze", "partition", "kill", "stop"].repeat(rounds) {
                let leader = cluster.leader();
                match fault {
                    "freeze" => cluster.process(&leader).pause(),
                    "partition" => cluster.cut_off(&leader, true),
                    "kill" => cluster.take(&leader).kill(),
                    _ => assert!(cluster.take(&leader).stop().success()),
                }
                progress("writes under a new leader");
                match fault {
                    "freeze" => cluster.process(&leader).resume(),
                    "partition" => cluster.cut_off(&leader, false),
                    _ => cluster.up(&leader),
                }
                terms.push(
                    cluster.wait_until_healthy()["controller"]["term"]
                        .as_u64()
                        .unwrap(),
                );
                progress("writes after the repair");
            }
        }));
        stop.store(true, Ordering::Relaxed);
        history.extend(clients.into_iter().flat_map(|client| client.join().unwrap()));
        faults.unwrap();
    });
    assert!(
        terms.windows(2).all(|pair| pair[0] < pair[1]),
        "every fault changed the leader: {terms:?}"
    );
    println!("{} operations", history.len());
    assert_eq!(check(&history), Ok(()));
}
