//! Operations as users see, repeat and cancel them, while leaders and clients fail.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use lakebed_pgtest::wait_until;
use lakebed_proto::v1::{self, compute_restarts_client::ComputeRestartsClient};
use lakebed_tests::deployment::{Deployment, Settings};
use serde_json::{Value, json};

use crate::endpoints::Hosted;
use crate::http_api::Api;

fn spawn(cluster: &Deployment, arguments: &[&str]) -> Child {
    cluster
        .command(arguments)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

fn follower(cluster: &Deployment) -> Api {
    let leader = cluster.leader();
    let name = cluster
        .controllers()
        .into_iter()
        .find(|name| *name != leader)
        .unwrap();
    Api(cluster.process(&name).admin.clone())
}

/// Waits for a running operation, and returns its ID.
fn running(cluster: &Deployment) -> String {
    let status = cluster.wait_for("an operation", |status| {
        status["operations"][0]["state"] == "running"
    });
    status["operations"][0]["id"].as_str().unwrap().to_owned()
}

#[test]
fn a_request_acts_once_and_every_view_shows_its_operation() {
    let mut cluster = Deployment::start(Settings::default(), &["s1", "s2", "s3", "p101", "a1"]);
    cluster.create_tenant("acme", 1);
    cluster.run(&["branch", "create", "acme/draft"]);
    let api = follower(&cluster);
    let twice = |line: &str, key, body| {
        let [first, second] = [(); 2].map(|()| api.send(line, &[("idempotency-key", key)], body));
        assert_eq!((first.0, &first), (200, &second));
    };
    twice(
        "PATCH /v1/tenants/acme/branches/draft",
        "k1",
        r#"{"name": "dev"}"#,
    );
    let (protect, key) = (r#"{"protected": true}"#, "k".repeat(256));
    let refused = api.send(
        "PATCH /v1/tenants/acme/branches/dev",
        &[("idempotency-key", &key)],
        protect,
    );
    assert!(refused.1.to_string().contains("1 to 255"), "{refused:?}");
    twice("POST /v1/tenants/acme/branches/dev/reset", "k2", "{}");
    let other = api.send(
        "POST /v1/tenants/acme/branches/dev/reset",
        &[("idempotency-key", "k2")],
        r#"{"keep_as": "old"}"#,
    );
    assert_eq!(other.0, 422, "{other:?}");

    // A frozen agent keeps a reset from stopping the compute.
    cluster.run(&["endpoint", "start", "acme-draft"]);
    cluster.process("a1").pause();
    let cancelled = spawn(&cluster, &["branch", "reset", "acme/dev"]);
    let id = running(&cluster);
    assert_eq!(api.get("/v1/operations")["items"][0]["id"], id);
    cluster.run(&["operation", "cancel", &id, "--wait=0"]);
    cluster.process("a1").resume();
    let output = cancelled.wait_with_output().unwrap();
    assert!(!output.status.success(), "{output:?}");

    cluster.run(&["endpoint", "start", "acme-draft"]);
    cluster.process("a1").pause();
    let interrupted = spawn(&cluster, &["branch", "reset", "acme/dev"]);
    let id = running(&cluster);
    cluster.take(&cluster.leader()).kill();
    cluster.process("a1").resume();
    let output = interrupted.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let listed = cluster.json(&["operation", "list"]);
    let results: Value = listed
        .iter()
        .map(|it| json!([it["change"]["kind"], it["state"]]))
        .collect();
    assert_eq!(
        results,
        json!([
            ["reset", "done"],
            ["reset", "aborted"],
            ["reset", "done"],
            ["rename", "done"]
        ])
    );
    assert_eq!(
        cluster
            .json(&["branch", "list", "--tenant=acme", "--deleted"])
            .len(),
        2
    );
    assert_eq!(cluster.status()["operations"], json!(listed));
    assert_eq!(api.get("/v1/cluster")["operations"], json!(listed));
    assert_eq!(api.get("/v1/operations")["recent"], json!(listed));
    assert_eq!(api.get(&format!("/v1/operations/{id}")), listed[0]);
    assert_eq!(cluster.json(&["operation", "show", &id]), listed[..1]);
    assert!(cluster.run(&["status"]).contains(&id));
    assert!(
        cluster
            .json(&["operation", "list", "--branch=acme/main"])
            .is_empty()
    );
    api.expect(409, &format!("POST /v1/operations/{id}/cancel"), Value::Null);
    cluster.refuses(&["operation", "list", "--branch=acme/nope"], "nope");
    cluster.refuses(&["operation", "show", "0123"], "no running or recent operation");
}

#[test]
fn a_decommission_outlives_its_client_and_the_leader() {
    let mut cluster = Deployment::start(Settings::default(), &["s1", "s2", "s3", "p101"]);
    cluster.create_tenant("acme", 1);
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster.refuses(
        &["safekeeper", "decommission", "1"],
        "start another one, or repeat this command with --undo",
    );
    cluster.run(&["safekeeper", "decommission", "1", "--undo"]);
    cluster.add(&["s4"]);
    // No move can finish meanwhile.
    cluster.process("s4").pause();
    let mut client = spawn(&cluster, &["safekeeper", "decommission", "1"]);
    let mut lines = BufReader::new(client.stderr.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "1 of 2: acme/dev");
    client.kill().unwrap();
    client.wait().unwrap();
    cluster.take(&cluster.leader()).kill();
    cluster.process("s4").resume();
    for branch in ["acme/dev", "acme/main"] {
        wait_until("the branch to move", || {
            let printed = cluster.try_run(&["safekeeper", "status", branch, "--json"]);
            printed.is_ok_and(|text| {
                serde_json::from_str::<Value>(&text).unwrap()["current"] == json!([2, 3, 4])
            })
        });
    }
    cluster.run(&["safekeeper", "decommission", "1"]);
}

#[test]
fn an_abandoned_move_restarts_its_compute_with_the_previous_options() {
    let cluster = Hosted::start(&["a1"]);
    // All that the agent sees of a move that is cancelled too late.
    cluster.update("acme-main", &["--set=shared_preload_libraries=/dev/null"]);
    let request = v1::HandOverRequest {
        endpoint: "acme-main".into(),
        to_agent: "a2".into(),
        force: true,
        ..Default::default()
    };
    let stopped = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let agent = lakebed_transport::connect(&cluster.address("a1")).await.unwrap();
        ComputeRestartsClient::new(agent)
            .replace_compute(request)
            .await
            .unwrap()
    });
    assert!(stopped.get_ref().previous.is_some());

    wait_until("the compute", || cluster.show("acme-main")["state"] == "running");
}

#[test]
fn a_slow_creation_shows_an_obstacle_while_its_request_still_waits() {
    let controller = "default_safekeepers = 1\nnode_timeout_ms = 600000".to_owned();
    let settings = Settings {
        controllers: 1,
        controller,
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "p101", "p102"]);
    cluster.create_tenant("acme", 2);
    cluster.run(&["branch", "create", "acme/dev"]);
    // Shard 1, which the branch point does not need.
    cluster.stop("p102");
    let reset = spawn(&cluster, &["branch", "reset", "acme/dev"]);
    wait_until("the obstacle", || {
        cluster
            .run(&["operation", "list"])
            .contains("has yet to create it")
    });
    cluster.up("p102");
    let output = reset.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
