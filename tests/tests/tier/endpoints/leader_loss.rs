//! Another leader finishes an operation whose leader and client were killed.

use lakebed_control_client::controller::Client;
use lakebed_control_client::operations::{RequestId, with_request_id};
use lakebed_pgtest::wait_until;
use lakebed_proto::v1;
use lakebed_tests::deployment::{Deployment, Settings};
use serde_json::json;

use super::Hosted;
use super::continuity::{admits, has_branch, issue, spawn};

const WORKERS: &str = "show max_logical_replication_workers";

#[test]
fn a_rename_continues_and_its_primary_runs_again() {
    let mut cluster = Hosted::start(&["a1"]);
    // The rename reads the isolation from there, after it has stopped the primary.
    cluster.sql("acme-main", "checkpoint");
    cluster.process("p101").pause();
    let mut client = spawn(&cluster, &["branch", "rename", "acme/main", "live"]);
    wait_until("the stop", || {
        let operations = cluster.json(&["operation", "list"]);
        operations
            .iter()
            .any(|found| matches!(found["change"]["phase"].as_str(), Some("stopping" | "preparing")))
    });
    client.kill().unwrap();
    client.wait().unwrap();
    cluster.0.take("c1").kill();
    cluster.process("p101").resume();
    cluster.0.up("c1");
    cluster.wait_until_healthy();
    cluster.wait_for_endpoint("acme-main", "its start", |row| {
        row["branch"] == "live" && row["state"] == "running"
    });
    assert_eq!(cluster.sql("acme-main", WORKERS), "4");
}

#[test]
fn a_replay_of_a_forgotten_request_changes_nothing() {
    let cluster = Hosted::start(&["a1"]);
    cluster.run(&["branch", "create", "acme/dev"]);
    let reset = async |is_replay| {
        let mut id = RequestId::from("once");
        id.is_replay = is_replay;
        let request = v1::ResetBranchRequest {
            tenant: "acme".to_owned(),
            branch: "dev".to_owned(),
            ..Default::default()
        };
        let mut client = Client::new(lakebed_transport::connect(&cluster.address("c1")).await.unwrap());
        client.reset_branch(with_request_id(request, id).unwrap()).await
    };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        assert_eq!(reset(true).await.unwrap_err().code(), tonic::Code::NotFound);
        reset(false).await.unwrap();
        reset(true).await.unwrap();
    });
    assert_eq!(cluster.json(&["operation", "list"]).len(), 1);
}

fn three_controllers(settings: Settings) -> Hosted {
    let settings = Settings {
        controllers: 3,
        controller: "default_safekeepers = 1".to_owned(),
        ..settings
    };
    let cluster = Deployment::start(settings, &["s1", "p101", "a1", "g1"]);
    cluster.wait_until_healthy();
    let cluster = Hosted::on(cluster);
    // This raises the state to format 8.
    cluster.run(&["branch", "create", "acme/new"]);
    cluster.run(&["branch", "create", "acme/dev", "--from=new"]);
    cluster
}

/// Restarts two controllers, which then do not know what the third one reads.
fn lose_all_and_start_two(cluster: &mut Hosted) {
    cluster.0.take("c1").kill();
    cluster.0.take("c2").kill();
    cluster.process("p101").resume();
    cluster.0.up_all(&["c1", "c2"]);
    wait_until("a leader", || cluster.try_run(&["endpoint", "list"]).is_ok());
}

/// Interrupts a restore after its change, and has controllers of this release finish it.
fn finish_restore(mut cluster: Hosted) {
    cluster.0.take("c3").kill();
    lose_all_and_start_two(&mut cluster);
    wait_until("the endpoint", || cluster.try_client("acme-dev").is_ok());
    cluster.sql("acme-dev", "create role app login; create table t as select 1 n");
    let earlier = issue(&cluster, "acme-dev", "app");
    let lsn = cluster.sql("acme-dev", "select pg_current_wal_flush_lsn()");
    cluster.sql("acme-dev", "drop table t");
    let password = issue(&cluster, "acme-dev", "app");
    cluster.run(&["endpoint", "suspend", "acme-dev", "--force"]);

    // The new timeline cannot become active meanwhile.
    cluster.process("p101").pause();
    let mut client = spawn(
        &cluster,
        &["restore", "acme/dev", "--at", &lsn, "--activate", "--keep-as=old"],
    );
    wait_until("the change", || has_branch(&cluster, "old"));
    client.kill().unwrap();
    assert!(!client.wait().unwrap().success());
    let state = |cluster: &Hosted| cluster.process(&cluster.leader()).status().to_string();
    assert!(state(&cluster).contains("lakebed.activation_"));
    cluster.0.settings.released = None;
    lose_all_and_start_two(&mut cluster);

    wait_until("the endpoint", || {
        assert!(!admits(&cluster, "app", &earlier));
        admits(&cluster, "app", &password)
    });
    assert_eq!(cluster.sql("acme-dev", "table t"), "1");
    assert_eq!(cluster.sql("acme-dev", WORKERS), "4");
    wait_until("the end", || !state(&cluster).contains("lakebed.handover_"));
    assert_eq!(cluster.show("acme-dev")["settings"], json!({}));
}

#[test]
fn a_restore_is_finished_while_a_controller_may_be_of_an_earlier_release() {
    finish_restore(three_controllers(Settings::default()));
}

#[test]
#[ignore = "compiles the third release: run ./test --full"]
fn a_restore_that_the_third_release_began_is_finished() {
    let released = Some(lakebed_tests::released_build("4170961"));
    finish_restore(three_controllers(Settings {
        released,
        ..Settings::default()
    }));
}
