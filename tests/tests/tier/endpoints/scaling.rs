//! Sizes, and moves of endpoints and shards by their load.

use std::fs;

use lakebed_pgtest::wait_until;
use lakebed_proto::v1::{self, shard_loads_client::ShardLoadsClient};
use lakebed_tests::deployment::{Deployment, Settings};

use super::{Hosted, value};

const MAIN: &str = "acme-main";
const SETTINGS: &str = "select concat_ws(' ', current_setting('shared_buffers'), current_setting('work_mem'), \
                        current_setting('max_parallel_workers'), current_setting('max_worker_processes'))";

/// Describes a host of at least 256 MiB with eight idle processors, so that the load of this machine does not matter.
fn describe_host(cluster: &Deployment, agent: &str, ticks: u64, free_mib: u64) {
    let directory = cluster.home().join(format!("host-{agent}/proc"));
    fs::create_dir_all(&directory).unwrap();
    let stat = (0..8).map(|cpu| format!("cpu{cpu} 0 0 0 {ticks} 0\n")).collect();
    let total_mib = free_mib.max(256);
    let memory = format!(
        "MemTotal: {} kB\nMemAvailable: {} kB\n",
        total_mib << 10,
        free_mib << 10
    );
    for (file, text) in [("stat", stat), ("meminfo", memory)] {
        fs::write(directory.join("next"), text).unwrap();
        fs::rename(directory.join("next"), directory.join(file)).unwrap();
    }
}

fn shard_loads(cluster: &Deployment) -> v1::ShardLoadList {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut client =
            ShardLoadsClient::new(lakebed_transport::connect_lazy(&cluster.address("p101")).unwrap());
        let list = client.list_shard_loads(v1::LoadRequest::default()).await;
        list.unwrap().into_inner()
    })
}

#[test]
fn a_size_sets_defaults_and_load_moves_an_endpoint_and_a_shard() {
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1\nsettle_s = 1".to_owned(),
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "p101", "g1"]);
    for agent in ["a1", "a2"] {
        let root = cluster.home().join(format!("host-{agent}"));
        cluster.set_variable(agent, "LAKEBED_HOST_ROOT", root.to_str().unwrap());
    }
    cluster.add(&["a1"]);
    let mut cluster = Hosted::on(cluster);
    let mut client = cluster.client(MAIN);
    let hand_over = |cluster: &Hosted| cluster.run(&["endpoint", "restart", MAIN, "--handover"]);
    let is_pending = |cluster: &Hosted| {
        cluster.show(MAIN)["notices"]
            .to_string()
            .contains("changed settings apply")
    };

    cluster.update(MAIN, &["--memory=1GiB", "--cpus=2"]);
    hand_over(&cluster);
    assert_eq!(value(&mut client, SETTINGS), "128MB 4MB 8 8");

    cluster.run(&[
        "endpoint",
        "create",
        "sized",
        "--branch=acme/main",
        "--replica",
        "--size=2x768MiB",
    ]);
    let mut reader = cluster.client("sized");
    assert_eq!(value(&mut reader, SETTINGS), "192MB 1MB 2 72");
    let started = value(&mut reader, "select pg_postmaster_start_time()");
    cluster.update(MAIN, &["--size=6x1GiB"]);
    wait_until("the notice", || is_pending(&cluster));
    hand_over(&cluster);
    assert_eq!(value(&mut client, SETTINGS), "256MB 2MB 6 72");
    assert!(!is_pending(&cluster));
    value(&mut client, "create table t as select generate_series(1, 1000)");
    wait_until("the replica", || {
        value(&mut reader, "select to_regclass('t')") == "t"
    });
    assert_eq!(value(&mut reader, "select pg_postmaster_start_time()"), started);
    cluster.run(&["endpoint", "create", "plain", "--branch=acme/main", "--replica"]);
    assert_eq!(cluster.sql("plain", SETTINGS), "128MB 4MB 8 72");

    value(&mut client, "alter system set work_mem = '7MB'");
    value(&mut client, "alter system set shared_buffers = '128MB'");
    value(&mut client, "select pg_reload_conf()");
    wait_until("the reload", || value(&mut client, SETTINGS) == "256MB 7MB 6 72");
    cluster.update(MAIN, &["--set=max_parallel_workers=3", "--auto-move=on"]);
    value(&mut client, "set my.mark = 'kept'");

    wait_until("the shard's counters", || {
        let load = shard_loads(&cluster).shards.remove(0);
        load.layer_bytes > 1 << 20 && load.pages_served > 0 && load.wal_bytes_ingested > 0
    });
    cluster.create_tenant("other", 1);
    cluster.0.add(&["a2", "p102"]);
    let audit = || cluster.run(&["audit"]);
    std::thread::scope(|scope| {
        let moved = scope.spawn(|| wait_until("the move", || audit().contains("MoveEndpoint")));
        for ticks in (1..).take_while(|_| !moved.is_finished()) {
            describe_host(&cluster, "a1", ticks, 8);
            describe_host(&cluster, "a2", ticks, 4096);
            std::thread::sleep(std::time::Duration::from_millis(25));
        }
    });
    assert_eq!(
        [MAIN, "sized", "plain"].map(|name| cluster.show(name)["agent"].clone()),
        ["a2", "a1", "a1"]
    );
    assert_eq!(value(&mut client, "show my.mark"), "kept");
    assert_eq!(value(&mut client, SETTINGS), "128MB 7MB 3 72");
    assert!(
        audit().contains("from=a1 to=a2 reason=agent a1 stayed at 97 % of its memory"),
        "{}",
        audit()
    );

    cluster.run(&["node", "rebalance"]);
    assert!(
        audit().contains("from=101 to=102 reason=size: pageserver 101 had"),
        "{}",
        audit()
    );
    assert_eq!(value(&mut client, "select count(*) from t"), "1000");
}
