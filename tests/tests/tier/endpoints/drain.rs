//! Draining an agent.

use lakebed_pgtest::wait_until;
use serde_json::{Value, json};

use super::{Hosted, value};
use crate::http_api::Api;

#[test]
fn a_drain_waits_for_room_and_sessions_and_outlasts_the_leader() {
    let mut cluster = Hosted::start(&["a1"]);
    cluster.sql("acme-main", "create table t as select 7 as n");
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster.sql("acme-dev", "select 1");
    cluster.run(&["endpoint", "suspend", "acme-dev", "--force"]);
    let mut busy = cluster.client("acme-main");
    busy.batch_execute("begin; insert into t values (1)").unwrap();

    cluster.refuses(&["node", "drain", "agent-absent"], "agent absent");
    cluster.refuses(&["node", "drain", "101", "--force"], "only to an agent");
    cluster.refuses(
        &["node", "drain", "a1", "--wait=1"],
        "no other healthy agent has room",
    );
    cluster.0.stop("c1");
    cluster.0.up("c1");
    cluster.0.add(&["a2"]);
    cluster.wait_for("the blocker", |status| {
        status["waiting_for"].to_string().contains("transaction")
    });
    assert_eq!(value(&mut busy, "select sum(n) from t"), "8");

    let api = Api(cluster.process("c1").admin.clone());
    assert_eq!(api.get("/v1/agents/a1")["drained"], false);
    api.expect(200, "POST /v1/agents/a1/drain", json!({ "force": true }));
    assert_eq!(
        cluster.json(&["node", "drain", "agent-a1", "--force", "--wait=2m"])[0]["drained"],
        true
    );
    cluster.wait_for_endpoint("acme-main", "a start", |row| row["state"] == "running");
    for endpoint in ["acme-main", "acme-dev"] {
        assert_eq!(cluster.sql(endpoint, "select sum(n) from t"), "7");
        cluster.wait_for_endpoint(endpoint, "its move", |row| row["agent"] == "a2");
    }

    // The drain also outlasts the agent, whose host is being upgraded.
    cluster.0.stop("a1");
    cluster.0.up("a1");
    wait_until("a1", || api.get("/v1/agents/a1")["liveness"] == "up");
    assert_eq!(api.get("/v1/agents/a1")["draining"], true);
    assert_eq!(
        api.expect(200, "POST /v1/agents/a1/undrain", Value::Null)["draining"],
        false
    );
    let mut kept = cluster.client("acme-main");
    cluster.run(&["node", "drain", "a2", "--wait=2m"]);
    assert_eq!(value(&mut kept, "select sum(n) from t"), "7");
    cluster.refuses(
        &["endpoint", "restart", "acme-main", "--handover", "--to-agent=a2"],
        "is draining",
    );
    assert_eq!(cluster.show("acme-main")["agent"], "a1");
    assert_eq!(
        cluster.json(&["node", "drain", "a2", "--undo"])[0]["draining"],
        false
    );
}
